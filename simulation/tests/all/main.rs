//! Tests of the public interface, in one binary so that shared code is compiled and linked once.

mod client_results;
mod graphs;
mod training;
