//! Help, manual pages, completions and JSON Schemas, which are generated from the other commands.

pub(crate) mod help;
mod help_groups;
pub(crate) mod json_schema;
pub(crate) mod manual;
#[cfg(test)]
mod samples;
