//! Key streams of ChaCha20 (RFC 8439): 32 blocks at a time where the machine has registers for eight or sixteen of its
//! words, and the same bytes from `rand_chacha` on every other machine.
//!
//! A round with noise or masks takes gigabytes of them. `privacy` draws noise from [`Wide`] and [`Columns`]; `masks`
//! adds whole streams to vectors with [`Word::apply`], and neither crate knows the other.

mod apply;
mod wide;

pub use apply::{Sign, Word};
pub use wide::{Columns, SHEAF, Wide};
