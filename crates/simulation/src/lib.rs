//! `starling simulate`: federated training in one process, thousands of clients on a virtual clock, without faults.
//!
//! [`training`] has the coordinator's machine, its store and its closing of a round, and the worker's local rounds;
//! [`peers`] does without a coordinator. [`evaluation`] says how good a model is, [`unlearning`] what one still knows of
//! a client. What goes wrong in a real federation is for the fault schedules of the crate `starling-tests`.

pub mod evaluation;
pub mod parallel;
pub mod peers;
mod snapshot;
pub mod training;
pub mod unlearning;
