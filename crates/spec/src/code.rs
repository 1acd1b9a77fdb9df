//! `model.code`: the digest of the code that a run delivers to its sites.

use crate::{RunSpec, SpecError, check::require, pretrained::is_pretrained};

pub(crate) const KEY: &str = "model.code";
const NOT_CUSTOM: &str = "only a custom model has code; set `model.kind = \"custom\"` and `model.name`";
const DIGEST_DIGITS: usize = 64;

/// Returns the digest of the run's code, or `None` if the run delivers none.
pub fn digest(spec: &RunSpec) -> Option<&str> {
    spec.external()?.code.as_deref()
}

/// Returns the run with this code.
///
/// # Errors
/// Fails if the run cannot deliver code.
pub fn with_digest(mut spec: RunSpec, digest: &str) -> Result<RunSpec, SpecError> {
    let crate::ModelSpec::External(model) = &mut spec.model else {
        return Err(SpecError::new(KEY, NOT_CUSTOM));
    };
    model.code = Some(digest.to_owned());
    spec.check().map(|()| spec)
}

/// Returns whether a text has the form of a digest, and is therefore safe to print and to use as a file name.
pub fn is_digest(text: &str) -> bool {
    text.len() == DIGEST_DIGITS && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(digest) = digest(spec) else { return Ok(()) };
    require(!is_pretrained(spec), KEY, || NOT_CUSTOM.into())?;
    require(is_digest(digest), KEY, || {
        "expected a digest of 64 hexadecimal digits; to deliver a folder, leave the key out and use `--code DIR`".into()
    })
}

/// The name under which a model reports a hash of its data's class numbers, among its fixed buffers.
pub const CLASS_NUMBERS: &str = "dataset.class_to_idx";

/// The hexadecimal digits of that hash.
const CLASS_DIGITS: usize = 8;

/// Returns the hash of the class numbers in a list of frozen tensors.
pub fn class_hash(frozen: &[(String, String)]) -> Option<&str> {
    let is_classes = |name: &str| name.strip_prefix(crate::FIXED_BUFFER_PREFIX) == Some(CLASS_NUMBERS);
    frozen
        .iter()
        .find(|(name, hash)| is_classes(name) && hash.len() == CLASS_DIGITS)
        .map(|(_, hash)| hash.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{RunPlan, Target};

    const RUN: &str = "name='r'\nrounds=1\nmodel={kind='external',name='m'}\n";

    fn with_code(text: &str) -> Result<RunSpec, SpecError> {
        with_digest(RunSpec::from_toml(text).unwrap(), &"a".repeat(64))
    }

    #[test]
    fn the_digest_is_part_of_what_workers_receive() {
        let received = RunSpec::from_json(&with_code(RUN).unwrap().for_workers().to_job_json()).unwrap();
        assert_eq!(digest(&received), Some("a".repeat(64).as_str()));
        assert_eq!(RunSpec::from_toml(&toml::to_string(&received).unwrap()).unwrap(), received);
    }

    #[test]
    fn code_needs_a_digest_a_custom_model_and_real_workers() {
        let error = RunSpec::from_toml(&RUN.replace('}', ",code='../x'}")).unwrap_err();
        assert!(error.to_string().contains("--code DIR"), "{error}");
        assert!(with_code("name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'").is_err());
        let error = RunPlan::compile(with_code(RUN).unwrap(), Target::Simulator).unwrap_err();
        assert!(error.to_string().contains("--code"), "{error}");
        let peers =
            format!("{RUN}mode='decentralised'\nalgorithm.kind='dpsgd'\ntopology={{kind='ring',nodes=3}}");
        let error = with_code(&peers).unwrap_err();
        assert!(error.to_string().contains("install the script at each peer"), "{error}");
    }
}
