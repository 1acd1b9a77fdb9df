//! Validation of runs with a `[privacy]` section. Any setting that would invalidate the guarantee is
//! rejected.
//!
//! The denominator of a private mean comes from `cohort.population`, which is declared and not counted at
//! submission. The run file alone therefore determines ε, the noise scale and the model, in simulations too.

use super::{ModelSpec, RunSpec, SpecError, check::require, noise_shares};
use algorithms::{Algorithm, fold::Scale};
use privacy::{Adjacency, PrivacySpec, Sampling, spec::MechanismKind};

pub(super) fn check(spec: &RunSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    let population = spec.cohort.population;
    let Some(privacy) = &spec.privacy else {
        return require(population.is_none(), "cohort.population", || {
            "only a private run (one with a `[privacy]` section) uses this key".into()
        });
    };
    if spec.has_local_noise() {
        require(population.is_none(), "cohort.population", || {
            "when workers add the noise, the mean is divided by the number of updates received; leave \
             the key out"
                .into()
        })?;
        return match privacy.mechanism() {
            MechanismKind::DpSgd => check_dp_sgd(spec, privacy),
            _ => check_algorithm(spec, algorithm),
        };
    }
    require(population.is_some_and(|n| (1..=1_000_000_000).contains(&n)), "cohort.population", || {
        "expected the number of clients of the federation, 1 to 1,000,000,000: a private mean is divided by \
         a number that is fixed before the run"
            .into()
    })?;
    check_mechanism(spec, privacy)?;
    check_algorithm(spec, algorithm)
}

/// Validates a DP-SGD run, which must not use a worker's records outside the accounted steps.
pub(super) fn check_dp_sgd(spec: &RunSpec, privacy: &PrivacySpec) -> Result<(), SpecError> {
    let drawn = matches!(privacy.sampling(), Sampling::Poisson { .. } | Sampling::Everyone);
    require(drawn, "privacy.sampling", || {
        "`dp_sgd` samples the records of each step; expected `poisson` or `everyone`".into()
    })?;
    require(privacy.adjacency() != Adjacency::AddRemove, "privacy.adjacency", || {
        "each step is divided by the worker's number of records, so that number is treated as public; \
         expected `zero_out` or `replace_one`"
            .into()
    })?;
    require(spec.local.steps.is_some(), "local.steps", || {
        "`dp_sgd` charges the privacy budget per step; expected `steps`".into()
    })?;
    require(!matches!(spec.model, ModelSpec::Flat { .. }), "model.kind", || {
        "`flat` has no gradient that `dp_sgd` could clip".into()
    })
}

fn check_mechanism(spec: &RunSpec, privacy: &PrivacySpec) -> Result<(), SpecError> {
    noise_shares::check(spec, privacy)?;
    let sampling = privacy.sampling();
    let drawn = matches!(sampling, Sampling::Poisson { .. });
    require(drawn || sampling == Sampling::Everyone, "privacy.sampling", || {
        "expected `poisson` or `everyone`; `starling privacy` can account for fixed-size sampling, \
         but the coordinator does not implement it"
            .into()
    })?;
    if spec.secret_rate().is_none() {
        return Ok(());
    }
    let cohort = &spec.cohort;
    require(cohort.fraction.is_none() && cohort.size.is_none(), "cohort", || {
        "`privacy.sampling` selects the cohort; leave `fraction` and `size` out".into()
    })?;
    require(cohort.min_updates == 1, "cohort.min_updates", || {
        "a round with a secretly sampled cohort must close with any number of updates, or \
         availability would bias the sample; leave the key out"
            .into()
    })
}

fn check_algorithm(spec: &RunSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    let kind = &spec.algorithm.kind;
    let folds = algorithm.folds();
    let by_steps = folds.iter().any(|fold| fold.scale != Scale::One);
    require(!by_steps || spec.local.steps.is_some(), "local.steps", || {
        format!(
            "`{kind}` divides by the number of steps, which must be the same for all clients: expected `steps`"
        )
    })?;
    Ok(())
}

/// Returns whether a private run's guarantee treats the sites' sizes as public. DP-SGD does, unless it hides whether a record
/// exists.
pub(crate) fn has_public_sizes(spec: &crate::RunSpec) -> bool {
    spec.privacy.as_ref().is_some_and(|privacy| {
        privacy.mechanism() == privacy::spec::MechanismKind::DpSgd
            && privacy.adjacency() != privacy::Adjacency::AddRemove
    })
}

/// The largest δ of a run on real records. A mechanism with this δ may publish each record with that probability.
const REAL_DELTA_MAX: f64 = 1e-3;

/// Refuses a new run at real sites whose δ gives no useful guarantee. A stored run keeps the δ that was approved.
///
/// # Errors
/// Fails if δ is above 0.001.
pub fn check_real_delta(spec: &RunSpec) -> Result<(), SpecError> {
    let delta = spec.privacy.as_ref().map_or(0.0, privacy::PrivacySpec::delta);
    require(delta <= REAL_DELTA_MAX, "privacy.delta", || {
        format!(
            "{delta} would allow the run to reveal records with that probability; expected at most {REAL_DELTA_MAX} outside a \
             simulation, and well below one over the number of records, such as 1e-5"
        )
    })
}

/// Returns whether the sites of a DP-SGD run send their sizes as weights.
pub fn weights_private_sites(spec: &crate::RunSpec) -> bool {
    has_public_sizes(spec)
        && spec.algorithm.params.get("weighting").is_some_and(|weighting| weighting == "examples")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const STEPS: &str = "name='p'\nrounds=5\nmodel={kind='linear'}\ndata={name='d'}\nlocal={steps=3}\n\
        [algorithm]\nkind='fedavg'\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
        clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

    #[test]
    fn algorithms_not_covered_by_dp_sgd_accounting_are_refused() {
        let mut refused = BTreeSet::new();
        for rule in algorithms::rules::RULES {
            let text = STEPS.replace("'fedavg'", &format!("'{}'", rule.name));
            if let Err(error) = RunSpec::from_toml(&text) {
                assert!(error.to_string().contains(&format!("`{}`", rule.name)), "{error}");
                refused.insert(rule.name);
            }
        }
        for kind in ["afedpdsam", "ditto", "fedgamma", "fedsam", "fedslr", "fedsmoo", "fedspeed", "qfedavg"] {
            assert!(refused.contains(kind), "{kind}");
        }
        for kind in ["fedadam", "fedavg", "feddyn", "fedprox", "scaffold"] {
            assert!(!refused.contains(kind), "{kind}");
        }
    }

    #[test]
    fn settings_that_weaken_local_noise_are_refused() {
        let local = STEPS.replace("'record'", "'client'").replace("'dp_sgd'", "'local_gaussian'");
        let local = local
            .replace("'zero_out'", "'replace_one'")
            .replace("kind='poisson',rate=0.1", "kind='everyone'");
        RunSpec::from_toml(&local).unwrap();
        for (text, from, to, want) in [
            (STEPS, "local={steps=3}", "local={epochs=3}", "local.steps"),
            (STEPS, "'zero_out'", "'add_remove'", "privacy.adjacency"),
            (STEPS, "data={name='d'}", "data={name='d',augment=true}", "data.augment"),
            (STEPS, "{kind='linear'}", "{kind='flat',parameters=3}", "model.kind"),
            (STEPS, "[algorithm]", "[cohort]\npopulation=9\n[algorithm]", "cohort.population"),
            (
                STEPS,
                "[algorithm]",
                "[evaluation]\nfederated=true\nbudget_share=1.0\n[algorithm]",
                "evaluation.budget_share",
            ),
            (&local, "kind='fedavg'", "kind='fedavg'\nweighting='examples'", "algorithm.weighting"),
            (STEPS, "kind='poisson',rate=0.1", "kind='fixed_size',population=9,sample=2", "privacy.sampling"),
            (&local, "'fedavg'", "'scaffold'", "algorithm.kind"),
            (&local, "'fedavg'", "'fednova'", "algorithm.kind"),
            (&local, "'fedavg'", "'fedlada'", "algorithm.kind"),
            (&local, "kind='fedavg'", "kind='fedinit'\nbase='fedlada'", "algorithm.kind"),
        ] {
            let changed = text.replace(from, to);
            assert_ne!(changed, text);
            let error = RunSpec::from_toml(&changed).unwrap_err().to_string();
            assert!(error.starts_with(want), "{to}: {error}");
        }
        // The accounting covers both a client's repeated participation and the sampling of records in a step.
        let capped = STEPS.to_owned() + "participation={most=2,separation=2}\n";
        let spec = RunSpec::from_toml(&capped).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let algorithm = spec.algorithm.make().unwrap();
        let plan = spec.privacy.as_ref().unwrap().plan(spec.privacy_facts(algorithm.as_ref(), 10)).unwrap();
        let count = |event: Option<privacy::PrivacyEvent>| event.map(|event| event.count.get());
        assert_eq!((count(plan.before), count(plan.own)), (Some(6), Some(3)));
    }
}
