//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    all_keys::{AllKeys, NoKeys, with_keys_of},
    json_schema::{configuration_keys, configuration_schema, run_file_schema},
    key_faults::{Diagnosis, KeyFault, UnknownKey, line_of_key, non_finite_number, value_at},
    run_file::find_run_file_fault,
    secure::sum_format,
    worker_selection::requires_all_sites,
};
