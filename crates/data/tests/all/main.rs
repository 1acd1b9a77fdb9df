//! Tests of the public interface, in one program: separate ones would each compile the same generic code.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod clients;
mod digits;
mod disclosure;
mod excluded_columns;
mod layouts;
mod parquet;
mod partition;
mod saved_images;
mod sources;
mod tables;
mod tolerant;
mod workbooks;
