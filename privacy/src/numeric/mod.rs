//! Internal numerical routines for the accountants: special functions that stay accurate in the tails,
//! complex arithmetic, the Fourier transform and root finding.

pub(crate) mod complex;
pub(crate) mod fft;
pub(crate) mod search;
pub(crate) mod special;
pub(crate) mod trigonometry;
