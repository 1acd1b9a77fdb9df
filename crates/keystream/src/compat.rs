//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::wide::{BATCH_WORDS, SimdChaCha20};

    #[doc(hidden)]
    #[deprecated(note = "use `BATCH_WORDS`")]
    pub const SHEAF: usize = BATCH_WORDS;

    #[doc(hidden)]
    #[deprecated(note = "use `SimdChaCha20`")]
    pub type Wide = SimdChaCha20;

    #[doc(hidden)]
    #[deprecated(note = "use `ColumnOrderStream`")]
    pub use crate::wide::ColumnOrderStream as Columns;
}
