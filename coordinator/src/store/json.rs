//! JSON encoding of a run's state machine and record, for crates that embed them in their own files.
//!
//! Serde code is compiled into every crate that uses it, and for these two types it is about a megabyte.
//! These functions compile it only once.

use crate::{machine::RoundMachine, store::RunRecord};
use serde_json::{
    Error,
    value::{RawValue, to_raw_value},
};

/// Parses the output of [`write_machine`].
///
/// # Errors
/// Fails if the JSON is not a state machine.
pub fn read_machine(json: &RawValue) -> Result<RoundMachine, Error> {
    serde_json::from_slice(json.get().as_bytes())
}

/// Parses the output of [`write_record`].
///
/// # Errors
/// Fails if the JSON is not a run record.
pub fn read_record(json: &RawValue) -> Result<RunRecord, Error> {
    serde_json::from_slice(json.get().as_bytes())
}

/// Serialises a state machine as JSON.
///
/// # Errors
/// Never fails, because all map keys are valid JSON keys.
pub fn write_machine(machine: &RoundMachine) -> Result<Box<RawValue>, Error> {
    to_raw_value(machine)
}

/// Serialises a run record as JSON.
///
/// # Errors
/// Never fails, because all map keys are valid JSON keys.
pub fn write_record(record: &RunRecord) -> Result<Box<RawValue>, Error> {
    to_raw_value(record)
}
