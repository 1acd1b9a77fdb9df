//! Privacy accountants, one per file. Each computes ε or δ for a ledger.
//!
//! An accountant returns an error when it cannot give a sound bound. The PLD accountant adds to δ any mass
//! that its window or its FFT may have lost. This matters when the tilt cannot reach the saddle point:
//! without it, ε at μ = 1e-6 and δ = 1e-300 would be four times too low. The contour accountant counts
//! cancellation as error.
//!
//! Both reject a δ as small as the tails that double precision truncates. The Rényi bound and the closed form
//! cover that range, and they are tested against 360-digit references.

pub mod calibrate;
pub mod contour;
pub mod filter;
pub mod gaussian;
pub mod pld;
pub mod pure;
pub mod rdp;
pub mod report;
pub(crate) mod saddle;
pub mod selection;
pub mod zcdp;
