//! Records whether a run file omits `local.lr`, in which case a custom optimiser keeps its own learning rate.
//!
//! The key is left out again when such a run is stored or assigned. Older versions then use the default, as they
//! always did. Comparisons, hashes and signatures use the default too, so that all versions agree on them.

use super::{LocalSpec, RunSpec};
use algorithms::rules::diloco;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The default rate of algorithms that always use AdamW, as in PyTorch.
const ADAMW_LR: f32 = 0.001;
/// Bits of a NaN that no parser produces. It represents an absent `lr` during (de)serialisation only.
const ABSENT: u32 = 0x7fc0_0001;

/// Whether the run file omits `local.lr`. All values compare equal, because older versions drop this information.
#[derive(Debug, Clone, Copy)]
pub struct OmittedLr(pub bool);

impl PartialEq for OmittedLr {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

pub(super) fn absent() -> f32 {
    f32::from_bits(ABSENT)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) fn is_absent(lr: &f32) -> bool {
    lr.to_bits() == ABSENT
}

impl LocalSpec {
    /// Returns whether `lr` is only the default, because neither the run file nor other code has set it.
    pub fn omits_lr(&self) -> bool {
        self.omitted_lr.0 && self.lr == Self::default().lr
    }
}

impl Serialize for LocalSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let lr = if self.omits_lr() { absent() } else { self.lr };
        Self::serialize(&Self { lr, ..self.clone() }, serializer)
    }
}

impl<'de> Deserialize<'de> for LocalSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let local = Self::deserialize(deserializer)?;
        let is_omitted = is_absent(&local.lr);
        let lr = if is_omitted { Self::default().lr } else { local.lr };
        Ok(Self { lr, omitted_lr: OmittedLr(is_omitted), ..local })
    }
}

impl RunSpec {
    /// Returns a copy that states its learning rate, even if the run file omits it.
    #[must_use]
    pub fn with_explicit_lr(&self) -> Self {
        let mut spec = self.clone();
        spec.local.omitted_lr = OmittedLr(false);
        spec
    }

    /// Serialises the specification for a worker's job. Unlike [`Self::to_json`], it preserves an omitted `local.lr`.
    ///
    /// # Panics
    /// Never: a run file has string keys only.
    pub fn to_job_json(&self) -> String {
        serde_json::to_string(&self.for_workers()).expect("a run file has string keys only")
    }

    /// Returns the factor for a custom optimiser's own learning rates in a round with the rate `lr`, or `None` if the
    /// run file sets the rate.
    pub fn lr_scale(&self, lr: f32) -> Option<f64> {
        self.local.omits_lr().then(|| f64::from(lr) / f64::from(self.local.lr))
    }
}

/// Only a custom model can have its own learning rate, so every other run states the default.
pub(super) fn state_unless_custom(spec: &mut RunSpec) {
    let uses_adamw = spec.algorithm.uses(diloco::RULE.name) || spec.peer_outer_optimizer().is_some();
    if spec.local.omits_lr() && uses_adamw {
        (spec.local.lr, spec.local.omitted_lr) = (ADAMW_LR, OmittedLr(false));
    }
    spec.local.omitted_lr.0 &= spec.external().is_some();
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::personal::PersonalTraining;

    fn custom(rest: &str) -> RunSpec {
        RunSpec::from_toml(&format!("name='r'\nrounds=4\nmodel={{kind='external',name='m'}}\n{rest}"))
            .unwrap()
    }

    #[test]
    fn an_omitted_rate_stays_omitted_in_jobs_and_in_storage() {
        for (rest, want) in [("", Some(1.0)), ("[local]\nbatch=4", Some(1.0)), ("[local]\nlr=0.05", None)] {
            let spec = custom(rest);
            let copies = [
                RunSpec::from_json(&spec.to_job_json()).unwrap(),
                RunSpec::from_toml(&toml::to_string(&spec).unwrap()).unwrap(),
                serde_json::from_value(serde_json::to_value(&spec).unwrap()).unwrap(),
            ];
            for copy in copies {
                assert_eq!((copy.lr(0), copy.lr_scale(copy.lr(0))), (0.05, want), "{rest}");
            }
        }
    }

    #[test]
    fn hashes_and_signatures_do_not_depend_on_an_omitted_rate() {
        let (omitted, stated) = (custom(""), custom("[local]\nlr=0.05"));
        assert_eq!(omitted, stated);
        assert_eq!(omitted.to_json(), stated.to_json());
        assert!(omitted.to_json().contains("\"lr\":0.05"));
    }

    #[test]
    fn a_schedule_scales_a_custom_rate_and_a_personal_rate_replaces_it() {
        let spec = custom("[local]\nlr_decay=0.5");
        assert_eq!(spec.lr_scale(spec.lr(2)), Some(0.25));
        let personal = spec.for_effort(&PersonalTraining { lr: Some(0.05), ..PersonalTraining::default() });
        assert_eq!(personal.lr_scale(0.05), None);
    }

    #[test]
    fn a_built_in_model_always_states_its_rate() {
        let spec = RunSpec::from_toml("name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='d'}").unwrap();
        assert_eq!(spec.to_job_json(), spec.to_json());
    }

    #[test]
    fn a_rate_that_is_not_a_number_is_refused() {
        let error =
            RunSpec::from_toml("name='r'\nrounds=1\nmodel={kind='external',name='m'}\nlocal={lr=nan}");
        assert_eq!(error.unwrap_err().key, "local.lr");
    }
}
