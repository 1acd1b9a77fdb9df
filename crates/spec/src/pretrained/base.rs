//! What a run records about its base model apart from the digests: above all, the commit that its revision named.
//!
//! The record is a JSON object from `starling-pretrained`. In memory and in a stored run, it is an entry among the frozen
//! tensors. It is never compared, signed or approved, and messages carry it where older versions ignore it.

use super::PRETRAINED;
use crate::ExternalModel;
use serde_json::Value;

/// Name of the record in a list of frozen tensors.
pub const BASE_RECORD: &str = "$base";

/// Returns whether an entry of a list of frozen tensors is the record of the base.
pub fn is_base_record(entry: &(String, String)) -> bool {
    entry.0 == BASE_RECORD
}

/// Returns a list of frozen tensors without the record of the base.
pub fn without_base_record(frozen: &[(String, String)]) -> Vec<(String, String)> {
    frozen.iter().filter(|entry| !is_base_record(entry)).cloned().collect()
}

/// Returns whether a revision is a full commit hash.
pub fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the base's commit from a list of frozen tensors. A base from a folder has none.
pub fn recorded_commit(frozen: &[(String, String)]) -> Option<String> {
    let (_, record) = frozen.iter().find(|entry| is_base_record(entry))?;
    let record: Value = serde_json::from_str(record).ok()?;
    record["commit"].as_str().filter(|commit| is_commit(commit)).map(str::to_owned)
}

impl ExternalModel {
    /// Returns the model as its process opens it: with the recorded commit, or else `fallback`, as `resolved_commit`.
    ///
    /// A commit in the run file is never replaced, because signatures and approvals cover only that one.
    #[must_use]
    pub fn at_recorded_commit(&self, fallback: Option<&str>) -> Self {
        let mut model = self.clone();
        let is_stated = self.options.get("revision").and_then(Value::as_str).is_some_and(is_commit);
        let recorded = recorded_commit(&self.frozen);
        if let Some(commit) = recorded.as_deref().or(fallback)
            && self.name == PRETRAINED
            && is_commit(commit)
            && !is_stated
        {
            model.options.insert("resolved_commit".to_owned(), commit.into());
        }
        model
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RunSpec, with_buffer_hashes};

    #[test]
    fn a_recorded_commit_replaces_only_a_branch_and_is_not_signed() {
        let (old, new) = ("a".repeat(40), "b".repeat(40));
        for (stated, recorded, used) in [("v1", &*old, true), (&*new, &*old, false), ("v1", "../x", false)] {
            let model = format!("{{kind='pretrained',base='a/b',task='text',revision='{stated}'}}");
            let file =
                RunSpec::from_toml(&format!("name='r'\nrounds=1\ndata.name='d'\nmodel={model}")).unwrap();
            let record = (BASE_RECORD.to_owned(), serde_json::json!({ "commit": recorded }).to_string());
            let run = with_buffer_hashes(file.clone(), [record]);
            assert_eq!(
                run.external().unwrap().at_recorded_commit(None).options.contains_key("resolved_commit"),
                used
            );
            assert_eq!(run.to_job_json(), file.to_job_json());
        }
    }
}
