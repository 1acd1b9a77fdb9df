//! Validation of keys that reproduce the experimental setups of papers: a fixed partition seed, feature
//! noise, held-out clients and accuracy after fine-tuning.

use super::{RunSpec, SpecError, check::require};

const NOISE: &str = "data.noise";
const TUNED: &str = "evaluation.tuned";
const HELD_OUT: &str = "evaluation.held_out_clients";

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let noise = spec.data.noise;
    let tuned = spec.evaluation.tuned;
    let held_out = spec.evaluation.held_out_clients;
    require((0.0..=1e3).contains(&noise), NOISE, || format!("{noise}, expected 0 to 1000"))?;
    require(tuned <= 1_000, TUNED, || format!("{tuned} epochs, expected at most 1000"))?;
    require((0.0..1.0).contains(&held_out), HELD_OUT, || {
        format!("{held_out}, expected a fraction of at least 0 and below 1")
    })?;
    let built_in = spec.model.is_built_in();
    for (key, is_set) in [(NOISE, noise > 0.0), (TUNED, tuned > 0), (HELD_OUT, held_out > 0.0)] {
        require(!is_set || built_in, key, || {
            "expected a built-in model, whose data Starling loads itself; leave the key out".into()
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "name='s'\nrounds=2\nmodel={kind='linear'}\n";

    #[test]
    fn a_coordinator_refuses_what_only_a_simulation_can_do() {
        for (keys, key) in [
            ("data={name='d',noise=0.1}", NOISE),
            ("data={name='d'}\nevaluation={tuned=1}", "evaluation.fine_tuning_epochs"),
            ("data={name='d'}\nevaluation={held_out_clients=0.1}", HELD_OUT),
        ] {
            let spec = RunSpec::from_toml(&format!("{RUN}{keys}")).unwrap();
            assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
            let error =
                crate::plan::check_target(&spec, crate::plan::Target::Coordinator).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains("starling simulate"), "{error}");
        }
        let plain = RunSpec::from_stored_toml(&format!("{RUN}data={{name='d'}}")).unwrap().to_json();
        for key in ["noise", "tuned", "held_out", "partition_seed"] {
            assert!(!plain.contains(key), "stored run files have no `{key}`: {plain}");
        }
    }

    #[test]
    fn the_partition_uses_the_run_seed_or_its_own() {
        let seed = |keys: &str| {
            RunSpec::from_toml(&format!("{RUN}seed=3\ndata={{name='d'{keys}}}")).unwrap().partition_seed()
        };
        assert_eq!((seed(""), seed(",partition_seed=20")), (3, 20));
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (keys, want) in [
            ("data={name='d',noise=-1.0}", "data.noise: -1, expected 0 to 1000"),
            ("data={name='d'}\nevaluation={held_out_clients=1.0}", "below 1"),
            ("data={name='d'}\nevaluation={tuned=2000}", "at most 1000"),
        ] {
            let error = RunSpec::from_toml(&format!("{RUN}{keys}")).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
