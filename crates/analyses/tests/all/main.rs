//! Tests of whole analyses through the public API.

mod cox;
mod describe;
mod glm;
mod kaplan_meier;
mod nearly_constant;
mod patients;
mod people;
mod predictor;
mod private_statistics;
mod private_trees;
mod protocol;
mod rendering;
mod synthetic;
mod thresholds;
mod trees;
