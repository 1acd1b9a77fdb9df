//! Typed failures, declines and notes.
//!
//! | Type | Contents | May leave the site |
//! |---|---|---|
//! | [`Message`] | A [`Code`], with public and local arguments | No |
//! | [`PublicMessage`] | A sentence and its [`Cause`] | Yes |
//! | [`Cause`] | A code, and the arguments that the sentence names | Yes |
//! | [`Note`] | A code, a severity, a sentence and lists of arguments | Its code and columns |
//!
//! Programs branch on the code, and people read the sentence. Only [`legacy`] reads sentences.
//!
//! This crate is for Starling's own crates, and is outside the compatibility promise. The names of codes and of their
//! arguments are part of the protocol and of JSON output, so they never change.
#![doc(hidden)]

mod cause;
mod code;
mod command;
mod escape;
pub mod legacy;
mod message;
mod note;
mod rows;

pub use cause::Cause;
pub use code::Code;
pub use command::{CommandError, FailureCode};
pub use escape::EscapeName;
pub use message::{Message, PublicMessage};
pub use note::{Note, Severity};
pub use rows::{LeftOutRows, RowTally};

/// The gRPC metadata key that holds the code of a failed call.
pub const STATUS_HEADER: &str = "starling-cause";
