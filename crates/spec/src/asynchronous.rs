//! The `[async]` section: asynchronous training, in which the coordinator does not wait for a cohort.
//!
//! Each worker trains on the model that was newest when it received its assignment. The coordinator commits a
//! new model version whenever enough updates have arrived.

use super::{RunSpec, SpecError, check::require};
use algorithms::{fold, staleness::StalenessWeight};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How updates are aggregated in asynchronous training.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum AsyncSpec {
    /// FedBuff: updates are buffered, and each full buffer moves the model by the mean of its
    /// staleness-weighted updates (Nguyen et al., "Federated Learning with Buffered Asynchronous
    /// Aggregation", 2022).
    FedBuff {
        /// Number of updates aggregated into each model version (K in the paper). Default: 10.
        #[serde(default = "ten")]
        buffer_size: usize,
        /// Maximum number of workers that train at the same time. Default: all connected workers.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        concurrency: Option<usize>,
        /// Function that down-weights an update trained on an older model version.
        #[serde(default)]
        staleness: StalenessWeight,
        /// Updates more than this many model versions old are rejected. Default: 100.
        #[serde(default = "default_max_staleness")]
        max_staleness: u64,
    },
    /// FedAsync: each update is mixed into the model as soon as it arrives (Xie, Koyejo and Gupta,
    /// "Asynchronous Federated Optimization", 2019).
    FedAsync {
        /// Mixing weight of a local model that is not stale: above 0 and at most 1. Default: 0.6.
        #[serde(default = "alpha")]
        alpha: f64,
        /// Maximum number of workers that train at the same time. Default: all connected workers.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        concurrency: Option<usize>,
        /// Function that scales `alpha` down for a local model trained on an older model version.
        #[serde(default)]
        staleness: StalenessWeight,
        /// Updates more than this many model versions old are rejected. Default: 100.
        #[serde(default = "default_max_staleness")]
        max_staleness: u64,
    },
}

fn ten() -> usize {
    10
}
pub(crate) fn default_max_staleness() -> u64 {
    100
}
fn alpha() -> f64 {
    0.6
}

impl AsyncSpec {
    /// Returns the number of updates aggregated into each model version.
    pub fn buffer_size(&self) -> usize {
        match *self {
            Self::FedBuff { buffer_size, .. } => buffer_size,
            Self::FedAsync { .. } => 1,
        }
    }

    /// Returns the maximum number of workers that train at the same time, if there is a limit.
    pub fn concurrency(&self) -> Option<usize> {
        let (Self::FedBuff { concurrency, .. } | Self::FedAsync { concurrency, .. }) = *self;
        concurrency
    }

    /// Returns the maximum age of an accepted update, in model versions.
    pub fn max_staleness(&self) -> u64 {
        let (Self::FedBuff { max_staleness, .. } | Self::FedAsync { max_staleness, .. }) = *self;
        max_staleness
    }

    /// Returns the weight of an update that is `staleness` versions old: `s(τ)` for FedBuff, `α s(τ)` for
    /// FedAsync.
    pub fn weight(&self, staleness: u64) -> f64 {
        match *self {
            Self::FedBuff { staleness: of, .. } => of.weight(staleness),
            Self::FedAsync { alpha, staleness: of, .. } => alpha * of.weight(staleness),
        }
    }

    fn check(&self) -> Result<(), SpecError> {
        let uploads = 1..=fold::UPLOADS_MAX;
        require(uploads.contains(&self.buffer_size()), "async.buffer_size", || {
            format!("expected 1 to {}", fold::UPLOADS_MAX)
        })?;
        require(self.concurrency().is_none_or(|n| n >= 1), "async.concurrency", || {
            "expected at least 1; leave the key out to let all train".into()
        })?;
        let (Self::FedBuff { staleness, .. } | Self::FedAsync { staleness, .. }) = self;
        staleness.check().map_err(|(key, expected)| {
            SpecError::new("async.staleness", format!("`{key}`: expected {expected}"))
        })?;
        if let Self::FedAsync { alpha, .. } = *self {
            require(alpha > 0.0 && alpha <= 1.0, "async.alpha", || "expected above 0, at most 1".into())?;
        }
        Ok(())
    }
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(section) = &spec.asynchronous else { return Ok(()) };
    section.check()?;
    let cohort = &spec.cohort;
    require(cohort.min_updates <= section.buffer_size(), "cohort.min_updates", || {
        format!("more than the buffer's {}: no version could ever be committed", section.buffer_size())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(section: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!(
            "name='a'\nrounds=9\n[model]\nkind='linear'\n[data]\nname='digits'\n{section}"
        ))
    }

    #[test]
    fn a_section_survives_the_wire() {
        let given = "[async]\nkind='fedbuff'\nbuffer_size=3\nconcurrency=5\nmax_staleness=7\n\
                     staleness={kind='hinge',a=10.0,b=4}";
        let spec = read(given).unwrap();
        let staleness = StalenessWeight::Hinge { a: 10.0, b: 4 };
        let want = AsyncSpec::FedBuff { buffer_size: 3, concurrency: Some(5), staleness, max_staleness: 7 };
        assert_eq!(spec.asynchronous, Some(want));
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let bare = read("[async]\nkind='fedasync'").unwrap().asynchronous.unwrap();
        assert_eq!((bare.buffer_size(), bare.concurrency(), bare.max_staleness()), (1, None, 100));
        assert!((bare.weight(3) - 0.3).abs() < 1e-12);
        let polynomial = read("[async]\nkind='fedbuff'\nstaleness={kind='polynomial',exponent=1.0}").unwrap();
        assert_eq!(polynomial.asynchronous.unwrap().weight(3), 0.25);
        assert!(!read("").unwrap().to_json().contains("async"), "stored run files keep their bytes");
    }

    #[test]
    fn what_does_not_combine_is_refused_by_name() {
        for (section, want) in [
            ("kind='fedbuf'", "did you mean `fedbuff`"),
            ("kind='fedbuff'\nbuffersize=3", "unknown field `buffersize`"),
            ("kind='fedbuff'\nbuffer_size=0", "async.buffer_size"),
            ("kind='fedbuff'\nconcurrency=0", "async.concurrency"),
            ("kind='fedbuff'\nstaleness={kind='polynomial',exponent=-1.0}", "`exponent`"),
            ("kind='fedasync'\nalpha=0.0", "async.alpha"),
            ("kind='fedasync'\nbuffer_size=2", "unknown field `buffer_size`"),
            ("kind='fedbuff'\n[cohort]\nsize=3", "async.concurrency"),
            ("kind='fedbuff'\nbuffer_size=2\n[cohort]\nmin_updates=3", "no version could ever"),
            ("kind='fedbuff'\n[algorithm]\nkind='scaffold'", "`scaffold` sends workers extra"),
            ("kind='fedbuff'\n[algorithm]\nkind='fedcm'", "`fedcm` sends workers extra"),
            ("kind='fedbuff'\n[algorithm]\nkind='fednova'", "`fednova` uploads more"),
            ("kind='fedbuff'\n[algorithm]\nkind='fedpd'", "`fedpd` needs every worker"),
            ("kind='fedasync'\n[algorithm]\nkind='fedadam'", "use `fedbuff`"),
            ("kind='fedbuff'\n[combiner]\nkind='median'", "different models"),
            ("kind='fedasync'\n[combiner]\nkind='norm-bounded'\nbound=1.0", "one model at a time"),
            ("kind='fedbuff'\n[compression]\nkind='int8'", "feedback = false"),
            ("kind='fedbuff'\n[attack]\nkind='alie'\nfraction=0.2", "a round"),
            ("kind='fedbuff'\n[evaluation]\nfederated=true", "pauses all workers"),
            (
                "kind='fedbuff'\n[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\n\
                 clip_norm=0.5\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.2}",
                "[privacy]",
            ),
        ] {
            let error = read(&format!("[async]\n{section}")).unwrap_err().to_string();
            assert!(error.contains(want), "{section}: {error}");
        }
        for section in [
            "kind='fedbuff'\n[algorithm]\nkind='fedadam'",
            "kind='fedbuff'\n[algorithm]\nkind='fedsam'",
            "kind='fedbuff'\n[combiner]\nkind='norm-bounded'\nbound=1.0",
            "kind='fedbuff'\n[compression]\nkind='int8'\nfeedback=false",
            "kind='fedasync'\n[algorithm]\nkind='fedprox'",
        ] {
            read(&format!("[async]\n{section}")).unwrap();
        }
    }
}
