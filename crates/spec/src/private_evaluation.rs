//! Federated evaluation in a run with `[secure]` or `[privacy]`: its keys, its metrics and its share of the budget.

use crate::{RunSpec, SpecError, check::require, plan::Noise};
use algorithms::evaluation::{
    ACCURACY, BoundedLayout, LOSS, MAIN_SCORES, ScoreMetric, TRAIN_LOSS, is_metric_name,
    skill_sums::SkillSums,
};
use privacy::{NoisePlan, PrivacySpec, RunDimensions, spec::EvaluationNoise};
use std::num::NonZeroU64;

pub(crate) const SHARE: &str = "evaluation.budget_share";
pub(crate) const BOUNDS: &str = "evaluation.bounds";
pub(crate) const CLASSES: &str = "evaluation.classes";
const DEFAULT_SHARE: f64 = 0.2;
/// The share of a survey in a run without evaluations.
const SURVEY_SHARE: f64 = 0.1;
/// The same, if the survey also finds values.
const VALUE_SURVEY_SHARE: f64 = 0.15;
const BOUNDS_MAX: usize = 32;
const CLASSES_MAX: usize = 20;

/// Returns whether sites send their metrics as masked or noised sums.
pub fn is_protected(spec: &RunSpec) -> bool {
    let pipeline = spec.pipeline();
    spec.evaluation.federated
        && spec.evaluation.every > 0
        && pipeline.hides_site_metrics()
        && (!pipeline.is_gossip() || crate::peer_sum::shares_scores(spec))
}

/// The settings of a private run's federated evaluation.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PrivateEvaluation {
    /// The metrics and their bounds.
    pub layout: BoundedLayout,
    /// Number of evaluations in the whole run.
    pub count: NonZeroU64,
    /// Their fraction of the run's privacy cost.
    pub share: f64,
}

impl PrivateEvaluation {
    /// Returns the settings, or `None` if the sites of this run send no noised metrics.
    pub fn from_spec(spec: &RunSpec) -> Option<Self> {
        let keys = &spec.evaluation;
        if !is_protected(spec) || spec.pipeline().noise() != Some(Noise::Records) {
            return None;
        }
        let is_regression = spec.data.schema.as_ref().is_some_and(|schema| schema.quantity().is_some());
        let ranges = keys.bounds.clone().unwrap_or_else(|| {
            let accuracy = (!is_regression).then(|| (ACCURACY.to_owned(), [0.0, 1.0]));
            accuracy.into_iter().chain([(LOSS.to_owned(), [0.0, 5.0])]).collect()
        });
        let classes = keys.classes.or_else(|| schema_classes(spec));
        let classes = classes.filter(|classes| spec.evaluation.details && *classes <= CLASSES_MAX);
        // Gossip has no common model before the final one.
        let count = if spec.pipeline().is_gossip() { 1 } else { spec.rounds.div_ceil(spec.evaluation.every) };
        Some(Self {
            layout: skill_sums(spec)
                .map_or_else(|| BoundedLayout::new(ranges, classes), BoundedLayout::from_skill_sums),
            count: NonZeroU64::new(count)?,
            share: keys.budget_share.unwrap_or(DEFAULT_SHARE),
        })
    }

    /// Returns the noise of one site under the run's [`noise_plan`].
    ///
    /// # Errors
    /// Fails if the noise exceeds the sampler's range.
    pub fn noise(&self, plan: &NoisePlan) -> Result<EvaluationNoise, SpecError> {
        EvaluationNoise::new(plan, self.layout.sensitivity())
            .map_err(|error| SpecError::new(SHARE, error.to_string()))
    }
}

/// Returns the sums of a run that chooses no metrics.
fn skill_sums(spec: &RunSpec) -> Option<SkillSums> {
    let keys = &spec.evaluation;
    let is_default = crate::survey::has_survey(spec) && keys.bounds.is_none() && keys.classes.is_none();
    let schema = spec.data.schema.as_ref().filter(|_| is_default && !spec.evaluation.details)?;
    let number = schema.quantity().map(|scale| SkillSums::Number([scale.mean, scale.std]));
    number.or(Some(schema.classes().len()).filter(|classes| *classes > 1).map(SkillSums::Classes))
}

fn schema_classes(spec: &RunSpec) -> Option<usize> {
    spec.data.schema.as_ref().map(|schema| schema.classes().len())
}

/// Calibrates the noise of a run, including that of its evaluations. A survey of scales or of values costs as much as one.
///
/// # Errors
/// Fails if no noise meets the guarantee, or no theorem covers the settings.
pub fn noise_plan(
    spec: &RunSpec,
    privacy: &PrivacySpec,
    dimensions: RunDimensions,
) -> Result<NoisePlan, SpecError> {
    let refusal = |error: privacy::PlanError| SpecError::new("privacy", error.to_string());
    let evaluation = PrivateEvaluation::from_spec(spec);
    let finds_values = crate::surveyed_values::is_needed(spec);
    let surveys = u64::from(!crate::survey::ranges(spec).is_empty()) + u64::from(finds_values);
    let alone = if finds_values { VALUE_SURVEY_SHARE * surveys as f64 } else { SURVEY_SHARE };
    let (count, share) = evaluation.as_ref().map_or((0, alone), |it| (it.count.get(), it.share));
    let Some(count) = NonZeroU64::new(count + surveys) else {
        return privacy.plan(dimensions).map_err(refusal);
    };
    let plan = privacy.plan_with_evaluations(dimensions, count, share, finds_values).map_err(refusal)?;
    evaluation.map(|evaluation| evaluation.noise(&plan)).transpose()?;
    Ok(plan)
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let crate::EvaluationSpec { budget_share, bounds, classes, .. } = spec.evaluation.clone();
    let Some(PrivateEvaluation { layout, share, .. }) = PrivateEvaluation::from_spec(spec) else {
        let keys =
            [(SHARE, budget_share.is_some()), (BOUNDS, bounds.is_some()), (CLASSES, classes.is_some())];
        return keys.into_iter().try_for_each(|(key, is_set)| {
            require(!is_set, key, || "applies only to `evaluation.federated` in a run with `dp_sgd` and a coordinator, or to `evaluation.share_scores`; remove the key".into())
        });
    };
    require((0.01..=0.5).contains(&share), SHARE, || format!("is {share}, expected 0.01 to 0.5"))?;
    require(
        spec.privacy.as_ref().and_then(PrivacySpec::participation).is_none(),
        "evaluation.federated",
        || {
            "every site is charged for every evaluation, which `privacy.participation` does not limit; remove one of the two".into()
        },
    )?;
    require(!spec.evaluation.matched, "evaluation.matched", || {
        "one training record would affect which records are held out, which the noise does not cover; remove the key".into()
    })?;
    for (name, [low, high]) in bounds.iter().flatten() {
        require(
            is_metric_name(name) && name != MAIN_SCORES && low < high && low.abs().max(high.abs()) <= 1e15,
            BOUNDS,
            || {
                format!(
                    "{name:?} has the range [{low}, {high}]; expected a metric's name with its lowest and highest value, as in `loss = [0, 5]`"
                )
            },
        )?;
        require(
            spec.external().is_some() || [LOSS, ACCURACY, "mae"].contains(&name.as_str()),
            BOUNDS,
            || {
                format!(
                    "a built-in model has no `{name}` that is a mean over records; expected `loss`, `accuracy` or `mae`"
                )
            },
        )?;
    }
    require(classes.is_none() || spec.evaluation.details, CLASSES, || {
        "applies only to scores; set `details = true`, too".into()
    })?;
    require(classes.zip(schema_classes(spec)).is_none_or(|(given, known)| given == known), CLASSES, || {
        "differs from the number of classes in `[data.schema]`; remove the key".into()
    })?;
    require(layout.has_scores() == spec.evaluation.details, "evaluation.details", || {
        if schema_classes(spec) == Some(0) {
            return "a private run has no details of a number; remove the key, and set `privacy.survey = true` for its R² and bias".into();
        }
        format!(
            "a private run needs the number of classes in advance, from 2 to {CLASSES_MAX}; set `{CLASSES}`, or remove `details`"
        )
    })?;
    require((1..=BOUNDS_MAX).contains(&layout.names().count()), BOUNDS, || {
        format!("expected 1 to {BOUNDS_MAX} metrics")
    })?;
    let Some(best) = spec.evaluation.best.as_ref().filter(|best| best.metric != TRAIN_LOSS) else {
        return Ok(());
    };
    let is_sent = |wanted: &str| {
        layout.names().any(|name| name == wanted)
            || (layout.has_scores() && ScoreMetric::standard().any(|(name, _)| name == wanted))
    };
    require(best.find(|wanted| is_sent(wanted).then_some(())).is_some(), "evaluation.best", || {
        format!(
            "the sites of this private run do not send {:?}; give its range in `{BOUNDS}`, or set `details = true` for a figure such as `auroc`",
            best.metric
        )
    })
}
