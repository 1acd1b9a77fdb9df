//! Tests of the expression language.

mod language;
