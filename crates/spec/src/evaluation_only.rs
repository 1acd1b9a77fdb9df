//! Validation of `evaluation.only`, with which a run evaluates a given model at the sites without training it.

use super::{ModelSpec, RunMode, RunSpec, SpecError, check::require};

const KEY: &str = "evaluation.only";

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let RunSpec { evaluation, cohort, rounds, .. } = spec;
    if !evaluation.only {
        return Ok(());
    }
    let has_peers = spec.mode == RunMode::Decentralised;
    require(*rounds == 1, "rounds", || {
        format!("{rounds}, but an evaluation-only run evaluates its model once; set `rounds = 1`")
    })?;
    require(evaluation.federated || has_peers, KEY, || {
        "the workers evaluate the model in such a run; set `federated = true`, too".into()
    })?;
    require(evaluation.every > 0, "evaluation.every", || {
        "0 disables evaluation, which contradicts `only = true`; leave the key out".into()
    })?;
    require(!matches!(spec.model, ModelSpec::Flat { .. }), KEY, || {
        "a `flat` model has no loss and no accuracy; choose another model".into()
    })?;
    require(spec.privacy.is_none(), "privacy", || {
        let masking = if has_peers { "" } else { "use [secure] instead, or " };
        format!(
            "noised evaluation takes a share of a training run's budget, and this run trains nothing; {masking}let each site \
             run `starling evaluate`"
        )
    })?;
    let has_personal_models = spec.is_personalised() && !spec.has_personal_tensors();
    let training_keys = [
        // The run file of peers always names an algorithm, and some algorithms define the sites' personal models.
        ("algorithm", !spec.algorithm.is_default() && !has_peers && !has_personal_models),
        ("compression", spec.compression.is_some()),
        ("download", spec.download.is_some()),
        ("combiner", spec.combiner.is_some()),
        ("average", spec.average.is_some()),
        ("history", spec.history.is_some()),
        ("async", spec.asynchronous.is_some()),
        ("cohort.fraction", cohort.fraction.is_some()),
        ("cohort.size", cohort.size.is_some()),
        ("evaluation.best", evaluation.best.is_some()),
        ("secure.bits", spec.secure.is_some_and(|secure| secure.bits != 64)),
    ];
    let unused: Vec<&str> = training_keys.iter().filter(|(_, is_set)| *is_set).map(|(key, _)| *key).collect();
    require(unused.is_empty(), KEY, || {
        format!(
            "the run trains nothing, so these settings would have no effect; remove `{}`",
            unused.join("`, `")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='d'}\n\
                       [evaluation]\nonly=true\nfederated=true\n";

    #[test]
    fn settings_that_contradict_an_evaluation_only_run_are_rejected() {
        let spec = RunSpec::from_toml(RUN).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert_eq!(crate::plan::check_target(&spec, crate::plan::Target::Simulator).unwrap_err().key, KEY);
        for (text, expected) in [
            (RUN.replace("rounds=1", "rounds=5"), "set `rounds = 1`"),
            (RUN.replace("rounds=1", "rounds=0"), "set `rounds = 1`"),
            (RUN.replace("rounds=1", "rounds=0").replace("only=true", ""), "`evaluation.only`"),
            (RUN.replace("federated=true", ""), "set `federated = true`"),
            (RUN.replace("kind='linear'", "kind='flat',parameters=3"), "`flat`"),
            (format!("{RUN}every=0"), "disables evaluation"),
            (format!("{RUN}[secure]\nbits=32"), "remove `secure.bits`"),
            (
                format!("{RUN}[algorithm]\nkind='scaffold'\n[cohort]\nsize=2"),
                "remove `algorithm`, `cohort.size`",
            ),
        ] {
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_custom_model_needs_to_support_only_evaluation() {
        let spec = RunSpec::from_toml(&RUN.replace("kind='linear'", "kind='external',name='cnn'")).unwrap();
        spec.check_abilities(&["evaluate".to_owned()]).unwrap();
        let error = spec.check_abilities(&["gradient".to_owned()]).unwrap_err();
        assert!(error.detail.contains("cannot be evaluated"), "{error}");
    }
}
