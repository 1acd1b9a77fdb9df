//! The `[personalisation]` section (tensors that stay local to each worker), and validation of visual prompts.

use super::{ModelSpec, RunSpec, SpecError, check::require};
use algorithms::{
    local::{LocalPlan, LocalUpdateRule},
    personal::{PersonalLayers, PersonalTraining},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Personalisation: which tensors stay local to each worker, and how they are trained.
///
/// With `order = "joint"`, every step trains both the personalised and the shared tensors. This gives FedBN
/// for normalisation layers (Li et al. 2021, arXiv:2102.07623), FedPer for the last layers (Arivazhagan et
/// al. 2019, arXiv:1912.00818) and LG-FedAvg for the first layers (Liang et al. 2020, arXiv:2001.01523).
///
/// With `order = "alternate"`, each round trains the personalised tensors first and then the shared ones.
/// This gives FedRep for the last layers (Collins et al. 2021, arXiv:2102.07078) and pFedPT for the `prompt`
/// of a `prompted` model (Li et al. 2023, arXiv:2303.08678).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PersonalSpec {
    /// Names of the tensors that stay local. `*` matches any characters. An empty list disables
    /// personalisation.
    pub tensors: Vec<String>,
    /// Order in which the personalised and shared tensors are trained. Default: `joint`.
    #[serde(default)]
    pub order: TrainingOrder,
    /// Number of epochs for the personalised tensors. Only with `alternate`. Default: as in `[local]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epochs: Option<u32>,
    /// Exact number of steps for the personalised tensors. Overrides `epochs`. Only with `alternate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steps: Option<u32>,
    /// Constant learning rate for the personalised tensors. Only with `alternate`. Default: the round's
    /// learning rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lr: Option<f32>,
    /// Heavy-ball momentum for the personalised tensors, reset in each round: at least 0 and below 1. Only
    /// with `alternate`. Default: 0, which uses the optimiser of `[local]`.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schemars(!skip_serializing_if)]
    pub momentum: f32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &f32) -> bool {
    *number == 0.0
}

/// Order in which the personalised and shared tensors are trained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TrainingOrder {
    /// Every step trains all tensors.
    #[default]
    Joint,
    /// Each round trains only the personalised tensors first, then only the shared tensors.
    Alternate,
}

impl PersonalSpec {
    /// Returns the plan for the first phase of `alternate`, which trains only the tensors in `own`.
    pub fn personal_plan(&self, own: &PersonalLayers) -> LocalPlan {
        let update = match self.momentum {
            0.0 => LocalUpdateRule::Sgd,
            momentum => LocalUpdateRule::HeavyBall { momentum },
        };
        LocalPlan { update, frozen: Some(own.shared().clone()), ..LocalPlan::default() }
    }

    /// Returns the duration and learning rate of the first phase of `alternate`.
    pub fn effort(&self) -> PersonalTraining {
        PersonalTraining { epochs: self.epochs, steps: self.steps, lr: self.lr }
    }
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    if let ModelSpec::Prompted { padding, base } = &spec.model {
        require((1..=64).contains(padding), "model.padding", || "expected 1 to 64".into())?;
        let nested = matches!(**base, ModelSpec::Prompted { .. });
        require(!nested, "model.base", || {
            "the base of a prompted model cannot itself be a prompted model".into()
        })?;
    }
    let Some(own) = &spec.personal else { return Ok(()) };
    let alone = own.epochs.is_none() && own.steps.is_none() && own.lr.is_none() && own.momentum == 0.0;
    require(alone || own.order == TrainingOrder::Alternate, "personal.order", || {
        "`epochs`, `steps`, `lr` and `momentum` are for `order = \"alternate\"`".into()
    })?;
    let counted = |count: Option<u32>| count.is_none_or(|count| count >= 1);
    require(counted(own.epochs) && counted(own.steps), "personal.steps", || "expected at least 1".into())?;
    require(own.lr.is_none_or(|lr| lr.is_finite() && lr > 0.0), "personal.lr", || {
        "expected a number above 0".into()
    })?;
    require((0.0..1.0).contains(&own.momentum), "personal.momentum", || "expected in [0, 1)".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(section: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!("name='p'\nrounds=1\n[data]\nname='digits'\n{section}"))
    }

    #[test]
    fn sections_are_read_and_survive_the_wire() {
        let spec = read(
            "[model]\nkind='prompted'\npadding=2\nbase={kind='cnn'}\n[personal]\ntensors=['prompt.*']\n\
             order='alternate'\nepochs=5\nlr=1.0\nmomentum=0.5\n",
        )
        .unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let algorithm = spec.algorithm.make().unwrap();
        assert!(spec.has_personal_models(algorithm.as_ref()) && spec.has_client_state(algorithm.as_ref()));
        let first = spec.for_effort(&spec.personal_phase().unwrap().effort());
        assert_eq!((first.local.epochs, first.local.steps), (5, None));
        let plain = read("[model]\nkind='cnn'\n[personal]\ntensors=[]\n").unwrap();
        assert!(!plain.has_client_state(plain.algorithm.make().unwrap().as_ref()));
        assert!(
            !read("[model]\nkind='cnn'\n").unwrap().to_json().contains("personal"),
            "stored run files keep their bytes"
        );
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        const CNN: &str = "[model]\nkind='cnn'\n";
        let with = |rest: &str| read(&format!("{CNN}{rest}")).unwrap_err().to_string();
        for (rest, want) in [
            ("[personal]\ntensor=[]\n", "did you mean `tensors`"),
            ("[personal]\ntensors=['*']\nlr=1.0\n", "personalisation.order"),
            ("[personal]\ntensors=['*']\norder='alternate'\nlr=-1.0\n", "personalisation.lr"),
            ("[personal]\ntensors=['*']\norder='alternate'\nsteps=0\n", "personalisation.steps"),
            ("[personal]\ntensors=['*']\norder='alternate'\nmomentum=1.0\n", "personalisation.momentum"),
            ("[personal]\ntensors=['*']\n[algorithm]\nkind='fedlada'\n", "second moments"),
            ("[personal]\ntensors=['*']\n[algorithm]\nkind='ditto'\n", "already trains personal models"),
        ] {
            let error = with(rest);
            assert!(error.contains(want), "{rest}: {error}");
        }
        let error = read("[model]\nkind='prompted'\npadding=0\nbase={kind='cnn'}\n").unwrap_err().to_string();
        assert!(error.contains("model.padding"), "{error}");
    }
}
