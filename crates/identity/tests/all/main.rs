//! Tests of the public interface, in one binary so that shared code is compiled and linked once.

mod handshake;
mod other_authorities;
mod revocation;
