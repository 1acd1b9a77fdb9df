//! Hashes of a custom model's fixed buffers, such as index tables and masks, which are neither trained nor averaged.
//!
//! They are listed among the frozen tensors, under names with a prefix. Messages carry them in a separate field. The
//! record of a pretrained model's base is sent to workers in the same field.

use super::{ModelSpec, RunSpec, pretrained::is_base_record};

/// Prefix that distinguishes a fixed buffer from a frozen parameter in a list of frozen tensors.
pub const FIXED_BUFFER_PREFIX: &str = "buffer:";

/// Returns whether an entry of a list of frozen tensors is the hash of a fixed buffer.
pub fn is_buffer_hash(entry: &(String, String)) -> bool {
    entry.0.starts_with(FIXED_BUFFER_PREFIX)
}

fn is_sent_separately(entry: &(String, String)) -> bool {
    is_buffer_hash(entry) || is_base_record(entry)
}

/// Returns the names and hashes of the custom model's fixed buffers, or the record of a pretrained model's base.
pub fn buffer_hashes(spec: &RunSpec) -> impl Iterator<Item = &(String, String)> {
    spec.external().into_iter().flat_map(|model| &model.frozen).filter(|entry| is_sent_separately(entry))
}

/// Replaces the entries that [`buffer_hashes`] returns. Entries of another kind are ignored.
#[must_use]
pub fn with_buffer_hashes(mut spec: RunSpec, hashes: impl IntoIterator<Item = (String, String)>) -> RunSpec {
    if let ModelSpec::External(model) = &mut spec.model {
        model.frozen.retain(|entry| !is_sent_separately(entry));
        model.frozen.extend(hashes.into_iter().filter(is_sent_separately));
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_specification_for_workers_lists_only_frozen_parameters() {
        let text = "name='r'\nrounds=1\n[model]\nkind='external'\nname='m'\ntensors=[['w',[1]]]\n\
                    frozen=[['base','0a'],['buffer:order','0b']]";
        let spec = RunSpec::from_toml(text).unwrap();
        let sent = RunSpec::from_json(&spec.to_job_json()).unwrap();
        assert_eq!(sent.external().unwrap().frozen, [("base".to_owned(), "0a".to_owned())]);
        assert_eq!(with_buffer_hashes(sent, buffer_hashes(&spec).cloned()), spec);
    }
}
