//! Custom algorithms written in Python: loading them, checking them on a toy problem, and translating them to Rust.

mod python;
pub mod rust;
pub mod toy_problem;

pub use python::CustomAlgorithmLoader;
