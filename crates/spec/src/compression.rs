//! The `[compression]` section: compression of the updates that workers upload.

use super::{RunSpec, SpecError, check::require};
use algorithms::compress::Compressor;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

type Keys = serde_json::Map<String, serde_json::Value>;

/// Update compression: the compressor's `kind`, the parameters of that kind, and `feedback`.
///
/// Sizes are given for a model with d parameters. Decentralised runs support only `bf16`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "Keys", into = "Keys")]
#[schemars(!try_from, !into)]
pub struct CompressionSpec {
    /// The compressor applied to each model-sized vector of an update.
    #[schemars(flatten)]
    pub compressor: Compressor,
    /// Enables error feedback: each worker adds its compression error to its next update. Default: `true` for
    /// lossy compressors, except `random-k` with `unbiased`.
    #[schemars(with = "Option<bool>")]
    pub feedback: bool,
}

impl TryFrom<Keys> for CompressionSpec {
    type Error = SpecError;

    fn try_from(mut keys: Keys) -> Result<Self, SpecError> {
        let wrong = |detail: String| SpecError::new("compression", detail);
        let feedback = match keys.remove("feedback") {
            None => None,
            Some(serde_json::Value::Bool(feedback)) => Some(feedback),
            Some(other) => return Err(wrong(format!("`feedback` is {other}, expected true or false"))),
        };
        let compressor: Compressor =
            serde_json::from_value(keys.into()).map_err(|error| wrong(error.to_string()))?;
        let lossy = !matches!(compressor, Compressor::None {} | Compressor::RandomK { unbiased: true, .. });
        Ok(Self { compressor, feedback: feedback.unwrap_or(lossy) })
    }
}

impl From<CompressionSpec> for Keys {
    fn from(spec: CompressionSpec) -> Self {
        let keys = serde_json::to_value(spec.compressor);
        let mut keys = keys.ok().and_then(|keys| keys.as_object().cloned()).unwrap_or_default();
        keys.insert("feedback".into(), spec.feedback.into());
        keys
    }
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(CompressionSpec { compressor, feedback }) = spec.compression else { return Ok(()) };
    compressor.check().map_err(|error| SpecError::new("compression", error.to_string()))?;
    let unbiased = matches!(compressor, Compressor::RandomK { unbiased: true, .. });
    require(!(unbiased && feedback), "compression.feedback", || {
        "`unbiased` already compensates by scaling with d/k, so error feedback would compensate a \
         second time; leave one of them out"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(section: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!(
            "name='c'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='digits'\n{section}"
        ))
    }

    #[test]
    fn a_section_survives_the_wire() {
        for (section, compressor, feedback) in [
            ("kind='int8'", Compressor::Int8 { block: 256 }, true),
            ("kind='top-k'\nratio=0.1\nfeedback=false", Compressor::TopK { ratio: 0.1 }, false),
            (
                "kind='random-k'\nratio=0.1\nunbiased=true",
                Compressor::RandomK { ratio: 0.1, unbiased: true },
                false,
            ),
            ("kind='none'", Compressor::None {}, false),
        ] {
            let spec = read(&format!("[compression]\n{section}")).unwrap();
            assert_eq!(spec.compression, Some(CompressionSpec { compressor, feedback }));
            assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        }
        assert!(!read("").unwrap().to_json().contains("compression"), "stored run files keep their bytes");
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (section, want) in [
            ("[compression]\nkind='lowrank'", "did you mean `low-rank`"),
            ("[compression]\nkind='int8'\nblok=3", "did you mean `block`"),
            ("[compression]\nkind='int8'\nblock=0", "`block`"),
            ("[compression]\nkind='top-k'", "ratio"),
            ("[compression]\nkind='top-k'\nratio=0.1\nfeedback='yes'", "expected true or false"),
            ("[compression]\nkind='random-k'\nratio=0.1\nunbiased=true\nfeedback=true", "second time"),
            ("[compression]\nkind='sign'\n[algorithm]\nkind='fedlada'", "second moments"),
            ("[compression]\nkind='sign'\n[algorithm]\nkind='fedinit'\nbase='fedlada'", "second moments"),
            (
                "[compression]\nkind='f16'\n[cohort]\npopulation=9\n[privacy]\nunit='client'\nadjacency='zero_out'\n\
                 mechanism='central_gaussian'\nclip_norm=0.5\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.2}",
                "remove one of the two",
            ),
        ] {
            let error = read(section).unwrap_err().to_string();
            assert!(error.contains(want), "{section}: {error}");
        }
    }
}
