//! The scores of a final model, and the skill that they show within sampling error and privacy noise.

use algorithms::evaluation::{
    ACCURACY, ConfusionMatrix, EvaluationSummary, LOSS, ScoreCurves, ScoreTask, skill_sums::BRIER_SKILL,
};
use proto::event::RoundMetrics;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::collections::BTreeMap;

/// The half-width of an interval, in standard errors.
pub(crate) const Z: f64 = 2.0;
/// A model is clearly better than a constant with this Brier skill, or with an AUROC this many standard errors above 0.5.
/// That is more than [`Z`], because early stopping and the best round pick the luckiest model on the same rows.
const CLEAR_GAIN: f64 = 0.08;
const CLEAR_ERRORS: f64 = 3.0;
/// With this many held-out rows of each class, the few that some site withholds do not change its share.
const MANY_CASES: u64 = 20;
/// The fraction of the spread around the schema's mean that may be due to that mean being off.
const OFF_CENTRE: f64 = 0.1;

/// A score of the final model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Score {
    /// The name of the metric.
    pub metric: String,
    /// The model's value.
    pub value: f64,
    /// The value of a constant prediction, if it is known.
    pub constant: Option<f64>,
}

impl Score {
    /// Formats a value in the unit of this score.
    pub fn format(&self, value: f64) -> String {
        crate::text::format_score(&self.metric, value)
    }
}

/// What is known about the final model on held-out rows.
#[derive(Debug, Clone, Default)]
pub struct FinalScores {
    /// The figures by name, including loss and accuracy.
    pub figures: BTreeMap<String, f64>,
    /// The number of predictions.
    pub rows: Option<u64>,
    /// The standard deviation of the privacy noise in the accuracy, if the sums are noised.
    pub noise: Option<f64>,
    /// The standard deviation of the privacy noise in each figure.
    pub figure_noise: BTreeMap<String, f64>,
    /// The confusion matrix.
    pub confusion: Option<ConfusionMatrix>,
    /// The rows of each class, if there is no confusion matrix.
    pub class_rows: Vec<u64>,
    /// The ROC and calibration curves.
    pub curves: Option<ScoreCurves>,
    /// The names of the classes.
    pub classes: Vec<String>,
}

/// Returns the names of a run's classes: those of its pretrained model, or else those of its schema.
pub fn class_names(spec: &RunSpec) -> Vec<String> {
    if let Some(model) = spec.external().and_then(spec::ExternalModel::fine_tuning) {
        return model.classes;
    }
    spec.data.schema.as_ref().map_or_default(spec::schema::Schema::classes)
}

/// Returns the round whose scores describe a run's result: the `selected` one, or else the last that has any.
pub fn scored_round(lines: &[RoundMetrics], selected: Option<u64>) -> Option<&RoundMetrics> {
    lines.iter().filter(|line| selected.is_none_or(|round| line.round == round)).rfind(|line| {
        line.has_federated_scores()
            || line.eval_loss.or(line.eval_accuracy).is_some()
            || !line.eval_metrics.is_empty()
    })
}

impl FinalScores {
    /// Returns the scores of the models that a run delivers, or `None` if the round has scored only another model.
    pub fn for_result(
        spec: &RunSpec,
        line: &RoundMetrics,
        evaluation: Option<&EvaluationSummary>,
    ) -> Option<Self> {
        // Only the sites have their personalised models.
        let is_scored = !spec.is_personalised() || evaluation.is_some_and(|found| !found.figures.is_empty());
        is_scored.then(|| Self::from_round(line, evaluation))
    }

    /// Reads a round's record. The workers' figures are preferred if `evaluation` describes them.
    pub fn from_round(line: &RoundMetrics, evaluation: Option<&EvaluationSummary>) -> Self {
        let mut scores = if let Some(evaluation) =
            evaluation.filter(|evaluation| !evaluation.figures.is_empty())
        {
            Self::from_evaluation(evaluation)
        } else {
            let standard = [
                (LOSS, line.eval_loss.or(line.federated_loss)),
                (ACCURACY, line.eval_accuracy.or(line.federated_accuracy)),
            ];
            let standard = standard.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
            Self {
                figures: line.eval_metrics.clone().into_iter().chain(standard).collect(),
                ..Self::default()
            }
        };
        scores.confusion = scores.confusion.or_else(|| line.clients.as_ref()?.confusion.clone());
        scores
    }

    /// Returns an interval for the skill in balanced accuracy, which a run with class weights aims at.
    pub(crate) fn balanced_skill(&self) -> Option<[f64; 2]> {
        let matrix = self.confusion.as_ref().filter(|_| self.noise.is_none())?;
        let classes = self.rows_by_class().into_iter().enumerate().filter(|(_, rows)| *rows > 0);
        let recalls: Vec<(f64, f64)> = classes
            .map(|(class, rows)| (matrix.row(class)[class] as f64 / rows as f64, rows as f64))
            .collect();
        let count = recalls.len() as f64;
        let sum: f64 = recalls.iter().map(|(recall, _)| recall).sum();
        let error = recalls.iter().map(|(_, rows)| 0.25 / rows).sum::<f64>().sqrt();
        (count > 1.0).then(|| [-Z, Z].map(|z| (sum + z * error - 1.0) / (count - 1.0)))
    }

    /// Reads a pooled evaluation.
    pub fn from_evaluation(evaluation: &EvaluationSummary) -> Self {
        let figures = &evaluation.figures;
        let main =
            [ACCURACY, "rmse", LOSS].iter().find_map(|name| figures.get(*name)).or(figures.values().next());
        Self {
            figures: figures.iter().map(|(name, figure)| (name.clone(), figure.value)).collect(),
            rows: main.map(|figure| figure.coverage.rows).filter(|rows| *rows > 0),
            noise: evaluation.noised.then(|| main.and_then(|figure| figure.noise_std).unwrap_or(0.0)),
            figure_noise: figures
                .iter()
                .filter_map(|(name, it)| Some((name.clone(), it.noise_std?)))
                .collect(),
            confusion: evaluation.curves.as_ref().and_then(|curves| curves.confusion.clone()),
            curves: evaluation.curves.clone(),
            ..Self::default()
        }
    }

    /// Takes the names of the classes from the report of an analysis.
    #[must_use]
    pub fn with_classes_of(self, report: Option<&analyses::Report>) -> Self {
        let evaluation = report.and_then(analyses::report::evaluation::ModelEvaluation::from_report);
        Self { classes: evaluation.map_or_default(|evaluation| evaluation.classes), ..self }
    }

    /// Returns R² around the held-out mean if the schema's mean, on which the metric `r2` rests, is clearly another one.
    pub(crate) fn recentred_r2(&self, spec: &RunSpec) -> Option<f64> {
        let schema =
            spec.data.schema.as_ref().filter(|_| !spec.pipeline().is_analysis() && self.noise.is_none())?;
        let offset = self.figure("mean_outcome")? - schema.quantity()?.mean;
        let squared_error = self.figure("rmse")?.powi(2);
        let spread = squared_error / (1.0 - self.figure("r2")?);
        let is_off = offset.powi(2) > spread * (OFF_CENTRE + (3.0 * self.unit_error()).powi(2));
        // A constant outcome has no variance to explain.
        let variance = spread - offset.powi(2);
        is_off.then(|| if variance > 1e-9 * spread { 1.0 - squared_error / variance } else { 0.0 })
    }

    pub(crate) fn figure(&self, name: &str) -> Option<f64> {
        self.figures.get(name).copied().filter(|value| value.is_finite())
    }

    /// Returns 1 / √rows, or 0 if the number of rows is unknown.
    pub(crate) fn unit_error(&self) -> f64 {
        self.rows.map_or(0.0, |rows| 1.0 / (rows.max(1) as f64).sqrt())
    }

    pub(crate) fn rows_by_class(&self) -> Vec<u64> {
        let of_matrix = |matrix: &ConfusionMatrix| {
            (0..matrix.classes).map(|class| matrix.row(class).iter().sum()).collect()
        };
        self.confusion.as_ref().map_or_else(|| self.class_rows.clone(), of_matrix)
    }

    pub(crate) fn class_name(&self, class: usize) -> String {
        format!("`{}`", self.classes.get(class).cloned().unwrap_or_else(|| class.to_string()))
    }

    /// Returns whether the sites that sent results by class may have been selected by their few cases. A site without any
    /// passes `policy.min_records`, and one with a few does not.
    pub(crate) fn is_selected_by_outcome(&self) -> bool {
        self.lacks_classes_of_some_rows() && self.rows_by_class().iter().any(|rows| *rows < MANY_CASES)
    }

    /// Returns whether some, but not all, of the scored rows are in the results by class.
    pub(crate) fn lacks_classes_of_some_rows(&self) -> bool {
        let rows = self.rows_by_class();
        !rows.is_empty() && self.rows.is_some_and(|all| rows.iter().sum::<u64>() < all)
    }

    pub(crate) fn has_one_class(&self) -> bool {
        self.noise.is_none() && self.constant_accuracy().is_some_and(|accuracy| accuracy >= 1.0)
    }

    /// Returns the accuracy of predicting the most common class.
    pub(crate) fn constant_accuracy(&self) -> Option<f64> {
        let rows = self.rows_by_class();
        let (most, all) = (*rows.iter().max()?, rows.iter().sum::<u64>());
        // Per-class results may lack sites, whose classes may differ.
        let is_whole = self.noise.is_some() || self.rows.is_none_or(|rows| rows == all);
        (all > 0 && is_whole).then(|| most as f64 / all as f64)
    }

    /// Returns the AUROC of a binary classifier, with its interval. Without histograms, class sums imply one.
    pub(crate) fn binary_auroc(&self) -> Option<(f64, [f64; 2])> {
        let by_chance = |auroc: f64| self.chance_error().map(|error| [-Z, Z].map(|z| auroc + z * error));
        let Some(curves) = &self.curves else {
            // A simulation's central evaluation of a custom model keeps the figure and the confusion matrix.
            let auroc = self.figure("auroc").filter(|_| self.confusion.is_some())?;
            return Some((auroc, by_chance(auroc)?));
        };
        let is_binary = curves.task == ScoreTask::Binary
            || curves.confusion.as_ref().is_some_and(|matrix| matrix.classes == 2);
        let curve = curves.roc.last().filter(|_| is_binary);
        let auroc = curve.map(|curve| curve.auroc).or(curves.implied_auroc)?;
        Some((auroc, curve.and_then(|curve| curve.interval).or_else(|| by_chance(auroc))?))
    }

    /// Returns the standard error of the AUROC of random scores.
    fn chance_error(&self) -> Option<f64> {
        let [others @ (1..), cases @ (1..)] = self.rows_by_class()[..] else { return None };
        Some(((1.0 / others as f64 + 1.0 / cases as f64) / 12.0).sqrt())
    }

    fn brier_skill(&self) -> Option<f64> {
        let rows = self.rows_by_class();
        let all = rows.iter().sum::<u64>() as f64;
        let impurity = 1.0 - rows.iter().map(|rows| (*rows as f64 / all).powi(2)).sum::<f64>();
        // The score of two classes counts only one of them.
        let constant = if rows.len() == 2 { impurity / 2.0 } else { impurity };
        Some(1.0 - self.figure("brier").filter(|_| rows.len() > 1)? / constant)
    }

    /// Returns whether the probabilities of three or more classes are clearly informative, whatever the accuracy is.
    pub(crate) fn ranks_many_classes(&self) -> bool {
        let least = (CLEAR_ERRORS * self.unit_error()).powi(2).max(0.02);
        self.noise.is_none() && self.rows_by_class().len() > 2 && self.brier_skill() >= Some(least)
    }

    /// Returns whether a binary classifier gains little over a constant, and chance could explain its ranking.
    pub(crate) fn is_doubtful(&self) -> bool {
        let is_doubtful = || {
            let gain = self.brier_skill()?;
            Some(gain < CLEAR_GAIN && self.binary_auroc()?.0 - 0.5 < CLEAR_ERRORS * self.chance_error()?)
        };
        self.noise.is_none() && is_doubtful() == Some(true)
    }

    /// Returns an interval for the model's skill, which is 0 for a constant and 1 for a perfect model.
    pub(crate) fn skill(&self) -> Option<[f64; 2]> {
        if let Some(r2) = self.figure("r2") {
            let spread = Z * 2.0 * r2.abs().clamp(0.01, 1.0).sqrt() * self.unit_error();
            return Some([spread, -spread].map(|step| 1.0 - (1.0 - r2) * step.exp()));
        }
        if let Some((_, interval)) = self.binary_auroc().filter(|_| self.noise.is_none()) {
            return Some(interval.map(|auroc| 2.0 * auroc - 1.0));
        }
        let accuracy = self.figure(ACCURACY)?;
        let least = (self.classes.len() > 1).then(|| 1.0 / self.classes.len() as f64);
        let constant = self.constant_accuracy().or(least).filter(|constant| *constant < 1.0)?;
        let error =
            ((constant * (1.0 - constant)).sqrt() * self.unit_error()).hypot(self.noise.unwrap_or(0.0));
        Some([-Z, Z].map(|z| (accuracy + z * error - constant) / (1.0 - constant)))
    }

    /// Returns the scores that a summary shows.
    pub fn main_scores(&self) -> Vec<Score> {
        let score = |metric: &str, constant| {
            Some(Score { metric: metric.to_owned(), value: self.figure(metric)?, constant })
        };
        let constant_rmse =
            self.figure("rmse").zip(self.figure("r2")).map(|(rmse, r2)| rmse / (1.0 - r2).sqrt());
        let known = [
            score(BRIER_SKILL, Some(0.0)),
            score(ACCURACY, self.constant_accuracy()),
            score("auroc", Some(0.5)),
            score("r2", Some(0.0)),
            // A private run clips large errors, which lowers this figure much more than it raises R².
            score("rmse", constant_rmse.filter(|rmse| rmse.is_finite())).filter(|_| self.noise.is_none()),
        ];
        let known: Vec<Score> = known.into_iter().flatten().collect();
        let other = || self.figures.keys().find(|name| *name != LOSS).map_or(LOSS, String::as_str);
        if known.is_empty() { Vec::from_iter(score(other(), None)) } else { known }
    }
}
