//! Tests of the public interface, in one binary so that shared code is compiled and linked once.

mod pages;
mod results;
mod serving;
