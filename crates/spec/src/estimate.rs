//! `[local.estimate]`: gradients from losses alone, and the price of asking for them.
//!
//! A model that only answers (`black-box`) is often paid for by the query, so that the number of queries of a run follows
//! from its file, before anybody asks.

use super::{LocalSpec, Mode, ModelSpec, PromptSpec, RunSpec, SpecError, check::require};
use algorithms::estimate::{Estimator, Law};
use privacy::spec::MechanismKind;
use serde::{Deserialize, Serialize};

/// How gradients are estimated.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EstimateSpec {
    /// Random directions of a step; two losses of its mini-batch are asked for along each.
    pub draws: u32,
    /// How far along a direction the two lie from the weights.
    pub reach: f64,
    /// Distribution of the directions.
    #[serde(skip_serializing_if = "is_usual")]
    pub law: Law,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_usual(law: &Law) -> bool {
    *law == Law::default()
}

impl Default for EstimateSpec {
    fn default() -> Self {
        Self { draws: 1, reach: 0.01, law: Law::default() }
    }
}

impl From<EstimateSpec> for Estimator {
    fn from(EstimateSpec { draws, reach, law }: EstimateSpec) -> Self {
        Self { draws, reach, law }
    }
}

/// Queries of a run of a model that only answers. A query is one example.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Queries {
    /// Most queries of one update, over the rounds.
    pub update: u64,
    /// Queries of all updates of the run; `None`: the number of workers decides.
    pub run: Option<u64>,
    /// Queries of a worker that takes part in all rounds.
    pub always: u64,
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let LocalSpec { estimate, steps, .. } = spec.local;
    let is_asked = spec.provider().is_some();
    let Some(EstimateSpec { draws, reach, .. }) = estimate else {
        return require(!is_asked, "local.estimate", || {
            "a model that only answers has no gradients; expected the section, e.g. `[local.estimate]` with \
             `draws = 1` and `reach = 0.01`"
                .into()
        });
    };
    require((1..=10_000).contains(&draws), "local.estimate.draws", || {
        format!("{draws}, expected 1 to 10,000")
    })?;
    require(reach.is_finite() && (1e-6..=1e3).contains(&reach), "local.estimate.reach", || {
        format!("{reach}, expected a number from 1e-6 to 1000")
    })?;
    let mechanism = spec.privacy.as_ref().map(privacy::PrivacySpec::mechanism);
    require(mechanism != Some(MechanismKind::DpSgd), "privacy.mechanism", || {
        "`dp_sgd` clips the gradient of each example, and an estimate from losses of a whole batch has none; use a \
         mechanism for whole updates, such as `central_gaussian` or `local_gaussian`"
            .into()
    })?;
    let has_losses = !matches!(spec.model, ModelSpec::External(_) | ModelSpec::Flat { .. });
    require(has_losses, "local.estimate", || {
        "estimates are for built-in models and for `black-box`; leave the section out".into()
    })?;
    require(!is_asked || steps.is_some(), "local.steps", || {
        "expected a number of steps: what a run asks of a provider must be known before it begins".into()
    })
}

/// Checks a model that only answers.
pub(super) fn check_black_box(spec: &RunSpec) -> Result<(), SpecError> {
    let ModelSpec::BlackBox { provider, prompt, classes } = &spec.model else { return Ok(()) };
    provider
        .parse::<crate::names::RunId>()
        .map_err(|error| SpecError::new("model.provider", error.to_string()))?;
    require((2..=1_000_000).contains(classes), "model.classes", || {
        format!("{classes}, expected the number of scores that the provider gives, at least 2")
    })?;
    let (key, size) = match prompt {
        PromptSpec::Frame { padding } => ("model.prompt.padding", padding),
        PromptSpec::Grid { size } => ("model.prompt.size", size),
    };
    require((1..=64).contains(size), key, || format!("{size}, expected 1 to 64"))?;
    require(spec.mode == Mode::Federated, "mode", || {
        "peers have no providers; `black-box` belongs to federated runs".into()
    })?;
    let known = spec.queries_of_update().and_then(|update| update(0)).is_some();
    let says_enough = spec.local.steps.is_some() && spec.local.estimate.is_some();
    require(known || !says_enough, "local.steps", || {
        let kind = &spec.algorithm.kind;
        format!(
            "`{kind}` or [personal] trains for whole epochs beside them; give those a number of steps, too"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "name='p'\nrounds=33\n[model]\nkind='black-box'\nprovider='ward'\n\
        prompt={kind='grid',size=7}\nclasses=10\n[data]\nname='d'\n[cohort]\nsize=3\n\
        [local]\nsteps=10\nbatch=20\n[local.estimate]\n";

    #[test]
    fn a_run_file_has_its_price() {
        let spec = RunSpec::from_toml(GOOD).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert_eq!(spec.queries(), Some(Queries { update: 400, run: Some(39_600), always: 13_200 }));
        let sam = RunSpec::from_toml(&format!("{GOOD}draws=5\n[algorithm]\nkind='fedsam'\n")).unwrap();
        assert_eq!(sam.queries().unwrap().update, 4_000, "two gradients a step");
        let grown = GOOD.replace("batch=20", "batch=20\ngrowth={kind='step',every=30,factor=2.0,max=40}");
        let grown = RunSpec::from_toml(&grown).unwrap().queries().unwrap();
        assert_eq!((grown.update, grown.always), (800, 30 * 400 + 3 * 800));
    }

    #[test]
    fn a_long_run_with_growing_batches_has_its_price_at_once() {
        let text = GOOD.replace("rounds=33", "rounds=10000000");
        let text = text.replace("batch=20", "batch=20\ngrowth={kind='linear',every=3,add=10,max=40}");
        let queries = RunSpec::from_toml(&text).unwrap().queries().unwrap();
        assert_eq!(queries.always, 3 * 400 + 3 * 600 + 9_999_994 * 800);
    }

    #[test]
    fn whoever_is_sure_to_be_in_all_rounds_has_the_queries_for_them_first() {
        let everybody = GOOD.replace("size=3\n", "");
        let due = |text: &str, round| RunSpec::from_toml(text).unwrap().queries_due(round, 1, 0);
        assert_eq!([due(&everybody, 0), due(&everybody, 1)], [Some(13_200), Some(400)]);
        assert_eq!(due(GOOD, 0), Some(400));
        let besides = |round| RunSpec::from_toml(&everybody).unwrap().queries_due(round, 1, 50);
        assert_eq!([besides(0), besides(1)], [Some(13_200 + 33 * 50), Some(450)]);
        // Its personal run comes first, and has used a part of the price when the other begins.
        let twice = format!("{everybody}[algorithm]\nkind='ditto'\n");
        assert_eq!(RunSpec::from_toml(&twice).unwrap().queries().unwrap().always, 26_400);
        assert_eq!(due(&twice, 0), Some(400));
    }

    #[test]
    fn an_older_worker_reads_runs_without_estimates() {
        let plain = RunSpec::from_toml("name='p'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='d'\n");
        assert!(!plain.unwrap().to_json().contains("estimate"));
    }

    #[test]
    fn what_cannot_be_estimated_or_paid_is_named() {
        let private = "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\n\
            epsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";
        for (from, to, want) in [
            ("[local.estimate]", "", "local.estimate: a model that only answers"),
            ("steps=10", "epochs=1", "local.steps: expected a number"),
            ("[local.estimate]", "[local.estimate]\ndraws=0", "local.estimate.draws: 0"),
            ("[local.estimate]", "[local.estimate]\nreach=0.0", "local.estimate.reach: 0"),
            ("[local.estimate]", "[local.estimate]\nreech=0.1", "did you mean `reach`"),
            ("classes=10", "classes=1", "model.classes: 1"),
            ("size=7", "size=0", "model.prompt.size: 0"),
            ("'grid'", "'gird'", "did you mean `grid`"),
            ("provider='ward'", "provider='../x'", "model.provider"),
            ("[cohort]\nsize=3\n", private, "`dp_sgd` clips the gradient of each example"),
            (
                "[cohort]\nsize=3\n",
                "[algorithm]\nkind='ditto'\npersonal_epochs=2\n",
                "trains for whole epochs",
            ),
        ] {
            let text = GOOD.replacen(from, to, 1);
            assert_ne!(text, GOOD);
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(want), "{to}: {error}");
        }
    }
}
