//! Blank records: placeholders for unreadable records in runs where the worker adds differential privacy
//! noise.
//!
//! The noise hides what one record contributes to a sum. It does not hide an error message, a changed record
//! count or a shifted held-out split. A tolerant reader therefore keeps such a record in its position and
//! marks it as blank.

/// Label that readers give a blank record. It is neither a class nor the bits of a finite number.
pub(crate) const BLANK: u32 = u32::MAX;

/// How a reader treats a record that it cannot use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReadTolerance {
    /// The record is an error, or is left out.
    #[default]
    Strict,
    /// The record stays in its position with the label [`BLANK`].
    Tolerant,
}

impl ReadTolerance {
    /// Returns the class if it is known. Otherwise returns [`BLANK`] or the error.
    pub(crate) fn class<E>(self, class: Option<u32>, error: impl FnOnce() -> E) -> Result<u32, E> {
        class.or((self == Self::Tolerant).then_some(BLANK)).ok_or_else(error)
    }
}
