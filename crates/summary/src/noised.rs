//! Checks the noised skill and bias of a private model, allowing for both privacy noise and sampling error.

use crate::{
    FinalScores, ResultSummary,
    quality::{TOLERATED_BIAS, USEFUL_SKILL},
    scores::Z,
};
use algorithms::evaluation::{
    ACCURACY,
    skill_sums::{BRIER_SKILL, DISCRIMINATION},
};
use causes::Code;
use spec::{RunSpec, schema::DeclaredVariables};

/// A model counts as better than a constant this many standard errors above it. Noise alone gets there once in 160 runs.
const CLEAR: f64 = 2.5;
/// The summary mentions noise in the skill with a larger standard deviation.
const NOTABLE_NOISE: f64 = 0.025;

impl FinalScores {
    /// Returns the name of the figure that is 0 for a constant and 1 for a perfect model, if the scores are noised and have one.
    pub(crate) fn noised_skill(&self) -> Option<&'static str> {
        ["r2", BRIER_SKILL].into_iter().find(|name| self.noise.is_some() && self.figure(name).is_some())
    }

    /// Returns a figure and its standard error. `deviation` returns that of one row's value, given the figure.
    fn estimate(&self, name: &str, deviation: impl Fn(f64) -> f64) -> Option<(f64, f64)> {
        let value = self.figure(name)?;
        let noise = self.figure_noise.get(name).copied().unwrap_or(f64::INFINITY);
        Some((value, noise.hypot(deviation(value) * self.unit_error())))
    }
}

/// Warns unless the figure `name` or a more precise one shows that the model beats a constant, and warns about a bias.
pub(crate) fn check(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    scores: &FinalScores,
    name: &str,
    bias_advice: &str,
) {
    let root = |value: f64| value.abs().clamp(0.01, 1.0).sqrt();
    let Some((skill, error)) = scores.estimate(name, |skill| 2.0 * root(skill) * (1.0 - skill).min(2.0))
    else {
        return;
    };
    let (evidence, evidence_error) = scores.estimate(DISCRIMINATION, root).unwrap_or((skill, error));
    let is_worse = skill + Z * error < 0.0;
    let figure = format!("`{name}` is {skill:.2} ± {:.2} (95 %)", Z * error);
    if is_worse || evidence <= CLEAR * evidence_error {
        let text = if is_worse {
            format!(
                "the model is worse than a constant prediction ({figure}); use fewer columns or a larger ε"
            )
        } else if evidence + Z * evidence_error < USEFUL_SKILL {
            format!(
                "the model is not clearly better than a constant prediction ({figure}); check the inputs and the outcome"
            )
        } else {
            format!(
                "the noised evaluation cannot tell the model from a constant prediction ({figure}); that needs more rows or \
                 a larger ε, or {} on other data",
                crate::quality::other_evaluation(spec)
            )
        };
        summary.warn(Code::NoBetterThanConstant, text);
    } else if skill <= Z * error {
        let text = format!(
            "the noise hides how good the model is ({figure}), but `{DISCRIMINATION}` shows that it separates the classes"
        );
        summary.note(Code::QualityUnknown, text);
    } else if name != BRIER_SKILL {
        let text = format!(
            "the scores have privacy noise, and are too good if a few errors are very large: {figure}"
        );
        summary.note(Code::QualityUnknown, text);
    } else if scores.figure_noise.get(name).is_some_and(|noise| *noise > NOTABLE_NOISE) {
        summary.note(Code::QualityUnknown, format!("the scores have privacy noise: {figure}"));
    }
    if name == BRIER_SKILL || scores.figure(ACCURACY).is_some() {
        summary.skip(Code::ClassNeverPredicted, "the scores have privacy noise");
    }
    if spec.data.class_weights.is_empty() {
        check_bias(summary, spec, scores, skill, bias_advice);
    }
}

fn check_bias(summary: &mut ResultSummary, spec: &RunSpec, scores: &FinalScores, skill: f64, advice: &str) {
    let rmse = scores.figure("rmse");
    let Some(deviation) = rmse.or(scores.figure("brier").map(f64::sqrt)) else { return };
    let Some(((bias, error), outcome)) =
        scores.estimate("mean_error", |_| deviation).zip(scores.figure("mean_outcome"))
    else {
        return;
    };
    let size = rmse.map_or(outcome.min(1.0 - outcome), |rmse| rmse / (1.0 - skill).max(0.01).sqrt());
    // The mean of a skewed amount can be far below its deviation. The evaluation clips large outcomes, which raises the
    // measured bias, so only a negative one is compared with the mean.
    let declared = DeclaredVariables::from_spec(spec);
    let range = declared.target().and_then(|name| declared.get(name)?.range());
    let is_amount = range.is_some_and(|[low, _]| low >= 0.0);
    let size = if is_amount && bias < 0.0 && outcome > 0.0 { size.min(outcome) } else { size };
    if bias.abs() - Z * error <= TOLERATED_BIAS * size {
        return;
    }
    let text = if rmse.is_some() {
        format!("the predictions are off by about {bias:+.4} on average")
    } else {
        let [predicted, observed] = [outcome + bias, outcome].map(|share| 100.0 * share);
        format!(
            "the mean predicted probability of {} is about {predicted:.1} %, but its share is about {observed:.1} %",
            scores.class_name(1)
        )
    };
    summary.warn(Code::BiasedPredictions, format!("{text}; {advice}"));
}
