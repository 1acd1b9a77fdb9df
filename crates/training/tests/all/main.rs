//! Tests of the public interface, in one binary so that shared code is compiled and linked once.

mod buffers;
mod own_model;
mod pfedpt;
