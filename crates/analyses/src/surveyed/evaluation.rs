//! The noised evaluation of private trees or of a private regression.
//!
//! **Sensitivity.** An answer has the [`SkillSums`] of the training rows, and then those of the held-out rows. A row adds
//! a vector with a norm of at most 1 to one of the halves, so both together cost as much as one.
//!
//! On a tenth of the rows, noise often hides whether a model beats a constant. The training rows have a ninth of that
//! noise, but flatter the model by up to 2·df/n of its loss (Efron 2004). The figures therefore combine both halves, each
//! weighted by its precision, and are corrected by half of that bound. The more flexible the model and the smaller the
//! noise, the more they rest on the held-out rows.

use std::collections::BTreeMap;

use algorithms::evaluation::{
    ACCURACY, Coverage, EvaluationSummary, Metric, Metrics, SitePanel,
    skill_sums::{BRIER_SKILL, DISCRIMINATION, SkillSums},
};
use privacy::survey::Scale;

use super::{Findings, split::PARTS};
use crate::{
    AnalysisError, Columns, Report,
    noised::{add_clipped, to_count},
    report::{Cell, Table, evaluation::ModelEvaluation},
};

/// A typical variance of one row's contribution to the skill. It only sets the weights of the halves.
const ROW_VARIANCE: f64 = 0.5;

/// Each row's outcome and prediction. Either is NaN in a row that the model cannot score.
pub(crate) struct Predictions {
    /// The number, or the index of the class.
    pub(crate) outcomes: Vec<f64>,
    /// The expected number, or the probability of each class.
    pub(crate) predicted: Vec<f64>,
}

/// Sends the model of a private analysis to the sites, and predicts their rows with it.
pub(crate) trait Scorer {
    /// Returns the names of the classes. A numeric outcome has none.
    fn classes(&self) -> Vec<String>;

    /// Returns the surveyed column of a numeric outcome.
    fn numeric_outcome(&self) -> Option<usize>;

    /// Returns an upper bound on the model's effective number of parameters for each output.
    fn degrees_of_freedom(&self, findings: &Findings) -> f64;

    /// Serialises the exported model of a report.
    fn block(&self, report: &Report) -> Option<Vec<u8>>;

    /// Bounds the length of [`Self::block`].
    fn block_bytes(&self) -> usize;

    /// Each prediction must depend only on its own row, and a failure only on `block`.
    fn predict(&self, block: &[u8], rows: &Columns) -> Result<Predictions, AnalysisError>;
}

fn layout(scorer: &dyn Scorer, scale: Scale) -> SkillSums {
    match scorer.classes().len() {
        0 => SkillSums::Number([scale.centre, scale.spread]),
        classes => SkillSums::Classes(classes),
    }
}

pub(super) fn words(scorer: &dyn Scorer) -> usize {
    2 * layout(scorer, Scale::IDENTITY).length()
}

/// Returns one half of an answer.
pub(super) fn answer(
    scorer: &dyn Scorer,
    block: &[u8],
    scale: Scale,
    rows: &Columns,
) -> Result<Vec<i64>, AnalysisError> {
    let (layout, classes) = (layout(scorer, scale), scorer.classes().len());
    let Predictions { mut outcomes, mut predicted } = scorer.predict(block, rows)?;
    if classes == 0 {
        outcomes.iter_mut().chain(&mut predicted).for_each(|value| *value = scale.apply(*value));
    }
    let mut words = vec![0; layout.length()];
    for (prediction, outcome) in predicted.chunks_exact(classes.max(1)).zip(outcomes) {
        add_clipped(&mut words, &layout.row(prediction, outcome));
    }
    Ok(words)
}

pub(super) fn add_failure(report: &mut Report, reason: &str) {
    report.notes.push(format!("The model was not evaluated, because {reason}."));
    report.evaluation = Some(ModelEvaluation::new(Err(reason.to_owned())));
}

/// Makes a figure of the training rows as much worse as a loss that grows by the fraction `optimism`.
fn corrected(name: &str, value: f64, optimism: f64) -> f64 {
    match name {
        "r2" | BRIER_SKILL | DISCRIMINATION | ACCURACY => 1.0 - (1.0 - value) * (1.0 + optimism),
        "rmse" => value * libm::sqrt(1.0 + optimism),
        "mean_error" | "mean_outcome" => value,
        _ => value * (1.0 + optimism),
    }
}

/// The sum of all sites' answers.
pub(super) struct NoisedSums {
    layout: SkillSums,
    training: Vec<f64>,
    held_out: Vec<f64>,
    /// The standard deviation of the noise in each value.
    noise: f64,
}

/// The figures of one weighted sum.
struct Figures {
    rows: f64,
    /// Each value, with the standard deviation that the noise gives it.
    values: BTreeMap<String, [f64; 2]>,
}

impl NoisedSums {
    pub(super) fn new(scorer: &dyn Scorer, scale: Scale, mut sum: Vec<f64>, noise: f64) -> Self {
        let held_out = sum.split_off(sum.len() / 2);
        Self { layout: layout(scorer, scale), training: sum, held_out, noise }
    }

    /// Decodes a weighted sum of the halves, and applies the delta method. Returns `None` if noise hides the rows.
    fn figures(&self, [of_training, of_held_out]: [f64; 2]) -> Option<Figures> {
        let halves = self.training.iter().zip(&self.held_out);
        let sum: Vec<f64> = halves.map(|(a, b)| of_training * a + of_held_out * b).collect();
        let noise = self.noise * libm::hypot(of_training, of_held_out);
        let metrics = self.layout.decode(&sum, noise);
        let rows = metrics.iter().next()?.1.weight;
        let mut values: BTreeMap<_, _> =
            metrics.values().into_iter().map(|(name, x)| (name, [x, 0.0])).collect();
        for (word, step) in (0..sum.len()).flat_map(|word| [(word, noise), (word, -noise)]) {
            let mut moved = sum.clone();
            moved[word] += step;
            let moved = self.layout.decode(&moved, noise).values();
            for (name, [value, deviation]) in &mut values {
                *deviation = libm::hypot(*deviation, (moved.get(name)? - *value) / std::f64::consts::SQRT_2);
            }
        }
        Some(Figures { rows, values })
    }

    /// Returns the figures for new rows, and the number of training rows.
    fn combined(&self, degrees: f64) -> Option<(Figures, f64)> {
        let training = self.figures([1.0, 0.0])?;
        let (rows, ratio) = (training.rows, (PARTS - 1) as f64);
        let [_, noise] = *["r2", BRIER_SKILL].iter().find_map(|name| training.values.get(*name))?;
        // The optimism is between 0 and twice this.
        let optimism = (degrees / rows).min(1.0);
        let of_training = noise * noise + ROW_VARIANCE / rows + optimism * optimism / 4.0;
        let of_held_out = ratio * ratio * noise * noise + ratio * ROW_VARIANCE / rows;
        let share = of_held_out / (of_training + of_held_out);
        let mut figures = self.figures([share, (1.0 - share) * ratio])?;
        for (name, [value, deviation]) in &mut figures.values {
            let expected = corrected(name, *value, share * optimism);
            (*value, *deviation) = (expected, libm::hypot(*deviation, (expected - *value) / 2.0));
        }
        // A plain mean of this many rows has the same sampling error.
        figures.rows = rows / (share * share + ratio * (1.0 - share) * (1.0 - share));
        Some((figures, rows))
    }

    /// Adds the figures to a report, or the reason why there are none.
    pub(super) fn add_to(&self, report: &mut Report, scorer: &dyn Scorer, degrees: f64) {
        let Some((figures, training_rows)) = self.combined(degrees) else {
            return add_failure(report, "the noise hides the number of rows; raise ε, or add sites");
        };
        let held_out = self.figures([0.0, 1.0]);
        let mut metrics = Metrics::default();
        for (name, [value, _]) in &figures.values {
            metrics.insert_or_omit(name, Metric::new(*value, 1.0));
        }
        // `ModelEvaluation::from_report` adds the number of sites.
        let coverage = Coverage::new(SitePanel::from_count(0), to_count(figures.rows));
        let mut summary = EvaluationSummary::new(&metrics, |_| coverage);
        summary.noised = true;
        let headings = ["metric", "value", "noise_sd", "held_out_value", "held_out_noise_sd"];
        let mut table = Table::new("evaluation", "Evaluation", &headings);
        for (name, figure) in &mut summary.figures {
            let [value, deviation] = figures.values[name];
            figure.noise_std = Some(deviation);
            let alone = held_out.as_ref().and_then(|figures| figures.values.get(name));
            let [alone, its_deviation] =
                alone.map_or([Cell::Empty, Cell::Empty], |pair| pair.map(Cell::from));
            table.rows.push(vec![name.as_str().into(), value.into(), deviation.into(), alone, its_deviation]);
        }
        report.tables.push(table);
        let rows = to_count(training_rows / (PARTS - 1) as f64);
        crate::study::held_out::add_unfitted_rows(report, Cell::Count(rows));
        let note = "Each value of the evaluation estimates the score on new rows. It combines the held-out rows with the \
                    training rows, which have less noise and are corrected for overfitting.";
        report.notes.push(note.to_owned());
        report.evaluation = Some(ModelEvaluation::new(Ok((summary, scorer.classes()))));
    }
}
