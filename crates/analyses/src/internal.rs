//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    columns::UNREADABLE,
    forward_analysis,
    study::checked::{FIRST_MARKER, build_checked},
};
