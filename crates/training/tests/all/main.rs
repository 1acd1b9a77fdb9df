//! Tests of the public interface, in one binary so that shared code is compiled and linked once.

mod buffers;
mod own_model;
#[cfg(test)]
mod people;
mod pfedpt;
mod records_used;
