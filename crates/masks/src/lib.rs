//! Secure aggregation: the coordinator learns the sum of a round's updates, but no individual update.
//!
//! Each worker encodes its update as integers and adds masks before uploading. Pairwise masks, which two
//! workers share, cancel in the sum. A self mask protects an update that arrives late. After the last upload,
//! a helper committee of workers releases the shares that remove the remaining masks, for exactly one
//! survivor set per round. Keys are exchanged once per run, so a worker still uploads only once per round.
//!
//! The building blocks are published: per-run keys with a helper committee (Ma et al., Flamingo, S&P 2023), a
//! sparse neighbour graph (Bell et al., CCS 2020) and double masking (Bonawitz et al., CCS 2017). Their
//! combination, the vote and the requirement that ¾ of each member's neighbours survive are new, and no
//! cryptographer has reviewed them. `docs/concepts/secure-aggregation.md` specifies the protocol, and a test
//! compares that page with this crate.
//!
//! The crate is pure: it uses no files, clocks, threads or network. The caller supplies all randomness from
//! the operating system. Start with [`Circle`] (the masking group of a round), then read [`Participant`] (the
//! worker's state machine) and [`Closing`] (the coordinator's unmasking phase).

mod circle;
pub mod closing;
mod hash;
mod helper;
mod keys;
mod mask;
mod objection;
pub mod participant;
mod sealed;
mod seat;
mod shares;
mod sizes;
mod text;
mod unmask;

pub use circle::{Circle, Salt, Secret, Terms, Vectors, task};
pub use closing::Closing;
pub use hash::Digest;
pub use helper::Opening;
pub use keys::{FederationSecret, Identity, Introduction, MaskKey, Signature, VouchingKey};
pub use keystream::{Sign, Word};
pub use mask::{Masks, Width};
pub use objection::Objection;
pub use participant::Participant;
pub use sealed::{Receipt, Sealed, bundle};
pub use seat::{Masked, UploadSecret};
pub use sizes::Sizes;
pub use text::{Fingerprint, TextError};
pub use unmask::{Unmasked, differing, outlier, unmask};
