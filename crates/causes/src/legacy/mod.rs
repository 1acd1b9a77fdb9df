//! Reads the sentences that earlier releases stored without a code. No other Rust code may match on Starling's messages.
//!
//! The literals here are those of released versions, so they never change. The tidy test lists the files that may call
//! this module, each with the text that enters there.
//! Do not add a new failure here: give it a [`Code`](crate::Code).

mod failures;
mod notes;
mod reports;

pub use failures::*;
pub use notes::*;
pub use reports::*;
