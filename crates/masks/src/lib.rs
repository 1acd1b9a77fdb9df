//! Secure aggregation: a coordinator gets the sum of a round's updates and no single one.
//!
//! Each worker adds masks to the integers of its update before it uploads it. Masks that two workers share cancel in the
//! sum; a mask of its own keeps an update safe that arrives late. After the last upload, helpers among the workers give
//! the coordinator what takes the remaining masks away, for one set of updates a round and never for a second. Keys
//! are exchanged once a run, so that a worker still speaks once a round.
//!
//! The parts are known ones: masks of keys that last a run and helpers at the end (Ma et al., Flamingo, S&P 2023), a
//! sparse graph of neighbours (Bell et al., CCS 2020), double masks (Bonawitz et al., CCS 2017). How they are put
//! together, the vote and the rule that ¾ of the neighbours must be there, are new and have not been reviewed by a
//! cryptographer. `docs/concepts/secure-aggregation.md` specifies the protocol, and a test compares it with this crate.
//!
//! Pure: no file, clock, thread or message, and all randomness comes from the caller, who has it from the operating
//! system. Reading order: [`Circle`] (who is in a round, and what follows), [`Participant`] (what a worker accepts,
//! signs and opens), [`Closing`] (the coordinator's phase).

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
