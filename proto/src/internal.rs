//! Items that only Starling's own crates use. They are outside the compatibility promise, and can change in any release.

pub use crate::cause::{
    affordable_updates, confirmation_message, decline_cause, general_code, is_confirmation,
    limited_confirmation_message, status_code, with_code,
};

/// Worker capability required by runs that set `secure.range` or `secure.weight` for 64-bit sums.
pub const WIDE_BOUNDS: &str = crate::WIDE_BOUNDS;
