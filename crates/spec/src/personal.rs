//! The `[personalisation]` section (tensors that stay local to each worker), and validation of visual prompts.

use super::{ModelSpec, RunSpec, SpecError, check::require};
use algorithms::{
    evaluation::TRAIN_LOSS,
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

/// Makes a new personalised run select its best round by the sites' own models, and deliver that round.
pub(super) fn resolve_selection(spec: &mut RunSpec) -> Result<(), SpecError> {
    let Some(best) = spec.evaluation.best.as_ref().filter(|_| spec.is_personalised()) else { return Ok(()) };
    require(spec.privacy.is_none(), "evaluation.best", || {
        "only the sites can score their personalised models, and the privacy budget does not cover that; remove `best` and \
         `stop`"
            .into()
    })?;
    require(best.metric != TRAIN_LOSS, "evaluation.best", || {
        "a personalised run selects by the sites' held-out records; use a metric such as `loss`".into()
    })?;
    spec.evaluation.federated = true;
    spec.share_result.get_or_insert(true);
    spec.check()
}

/// Returns `spec` as a run in which each site starts from its own model of the run `source` with this id. It is unchanged
/// if there are no such models.
///
/// # Errors
/// Fails if the run keeps other tensors at the sites.
pub fn continuing(spec: &RunSpec, source: &RunSpec, id: &str) -> Result<RunSpec, SpecError> {
    let (mut spec, is_evaluation) = (spec.clone(), spec.evaluation.only);
    if let Some(trained) = source.personal.as_ref().filter(|_| source.has_personal_tensors()) {
        require(
            spec.personal.get_or_insert_with(|| trained.clone()).tensors == trained.tensors,
            "personal.tensors",
            || {
                format!(
                    "the sites have trained {:?} in run {id}; name the same tensors, or export the shared model and give it with \
                 `--weights`",
                    trained.tensors
                )
            },
        )?;
    } else if source.is_personalised() && is_evaluation {
        spec.algorithm = source.algorithm.clone();
    } else if !source.is_personalised() || spec.algorithm.kind != source.algorithm.kind {
        return Ok(spec);
    }
    spec.start_from = Some(id.to_owned());
    resolve_selection(&mut spec)?;
    spec.check().map(|()| spec)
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
    fn a_new_run_selects_by_the_sites_models_and_a_stored_one_ends_with_its_last_round() {
        for section in ["personal.tensors=['fc2.*']", "algorithm.kind='ditto'"] {
            let text = format!(
                "name='p'\nrounds=1\ndata.name='d'\nmodel.kind='cnn'\nevaluation.best='loss'\n{section}"
            );
            let (new, stored) =
                (RunSpec::from_toml(&text).unwrap(), RunSpec::from_stored_toml(&text).unwrap());
            assert!(
                new.evaluation.federated && crate::selects_result(&new) && !crate::selects_result(&stored)
            );
            let error = RunSpec::from_toml(&text.replace("'loss'", "'train_loss'")).unwrap_err();
            assert!(error.detail.contains("held-out records"), "{error}");
        }
    }

    #[test]
    fn a_later_run_keeps_the_same_parts_at_the_sites() {
        let run = |keys: &str| read(&format!("[model]\nkind='cnn'\n{keys}")).unwrap();
        let (layers, ditto) = (run("[personal]\ntensors=['fc2.*']"), run("[algorithm]\nkind='ditto'"));
        let check = run("[evaluation]\nonly=true\nfederated=true");
        for (spec, source, continues) in [
            (&run(""), &layers, true),
            (&check, &layers, true),
            (&check, &ditto, true),
            (&ditto, &ditto, true),
            (&run(""), &ditto, false),
            (&layers, &run(""), false),
        ] {
            let later = continuing(spec, source, "p-1").unwrap();
            assert_eq!(later.start_from.is_some(), continues);
            assert!(
                !continues || (&later.personal, &later.algorithm) == (&source.personal, &source.algorithm)
            );
        }
        let error = continuing(&run("[personal]\ntensors=[]"), &layers, "p-1").unwrap_err();
        assert!(error.detail.contains("name the same tensors"), "{error}");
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
