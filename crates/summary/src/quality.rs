//! Compares the final model with a constant prediction, allowing for sampling error and privacy noise.

use crate::{ResultSummary, text::shorten};
use algorithms::evaluation::{ACCURACY, ConfusionMatrix, EvaluationSummary, LOSS, ScoreCurves, ScoreTask};
use causes::Code;
use proto::{event::RoundMetrics, spec::RunSpec};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, collections::BTreeMap};

/// The half-width of an interval, in standard errors.
const Z: f64 = 2.0;
/// A model is no better than a constant if it may have no skill, and cannot have this much. A perfect model has 1.
const USEFUL_SKILL: f64 = 0.3;
/// With fewer held-out rows, single rows can decide a score.
const FEW_ROWS: u64 = 100;
/// How far below 0 the R² of a diverged model is.
const DIVERGED_SKILL: f64 = 3.0;
/// The held-out rows that a class needs before it is surprising that it is never predicted.
const CLASS_ROWS: u64 = 10;
/// The bias that is tolerated beyond sampling error, as a fraction of the outcome's deviation or of the rarer class.
const TOLERATED_BIAS: f64 = 0.15;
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

/// What is known about the final model on held-out rows.
#[derive(Debug, Clone, Default)]
pub struct FinalScores {
    /// The figures by name, including loss and accuracy.
    pub figures: BTreeMap<String, f64>,
    /// The number of predictions.
    pub rows: Option<u64>,
    /// The standard deviation of the privacy noise in the accuracy, if the sums are noised.
    pub noise: Option<f64>,
    /// The confusion matrix.
    pub confusion: Option<ConfusionMatrix>,
    /// The rows of each class, if there is no confusion matrix.
    pub class_rows: Vec<u64>,
    /// The ROC and calibration curves.
    pub curves: Option<ScoreCurves>,
    /// The names of the classes.
    pub classes: Vec<String>,
}

impl FinalScores {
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
        scores.or_personal(line)
    }

    /// Returns the scores of the personalised models instead, if the round has any. They are the run's result.
    #[must_use]
    pub fn or_personal(self, line: &RoundMetrics) -> Self {
        let Some(own) = line.clients.as_ref().and_then(|clients| clients.personal.as_ref()) else {
            return self;
        };
        let figures = [(ACCURACY, own.mean_accuracy), (LOSS, own.mean_loss)];
        let figures = figures.into_iter().filter(|(name, _)| self.figures.contains_key(*name));
        Self {
            figures: figures.map(|(name, value)| (name.to_owned(), value)).collect(),
            class_rows: self.rows_by_class(),
            confusion: None,
            curves: None,
            ..self
        }
    }

    /// Returns an interval for the skill in balanced accuracy, which a run with class weights aims at.
    fn balanced_skill(&self) -> Option<[f64; 2]> {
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
            confusion: evaluation.curves.as_ref().and_then(|curves| curves.confusion.clone()),
            curves: evaluation.curves.clone(),
            ..Self::default()
        }
    }

    /// Returns R² around the held-out mean if the schema's mean, on which the metric `r2` rests, is clearly another one.
    fn recentred_r2(&self, spec: &RunSpec) -> Option<f64> {
        let offset = self.figure("mean_outcome")? - spec.data.schema.as_ref()?.quantity()?.mean;
        let squared_error = self.figure("rmse")?.powi(2);
        let spread = squared_error / (1.0 - self.figure("r2")?);
        let is_off = offset.powi(2) > spread * (OFF_CENTRE + (3.0 * self.unit_error()).powi(2));
        // A constant outcome has no variance to explain.
        let variance = spread - offset.powi(2);
        is_off.then(|| if variance > 1e-9 * spread { 1.0 - squared_error / variance } else { 0.0 })
    }

    fn figure(&self, name: &str) -> Option<f64> {
        self.figures.get(name).copied().filter(|value| value.is_finite())
    }

    /// Returns 1 / √rows, or 0 if the number of rows is unknown.
    pub(crate) fn unit_error(&self) -> f64 {
        self.rows.map_or(0.0, |rows| 1.0 / (rows.max(1) as f64).sqrt())
    }

    fn rows_by_class(&self) -> Vec<u64> {
        let of_matrix = |matrix: &ConfusionMatrix| {
            (0..matrix.classes).map(|class| matrix.row(class).iter().sum()).collect()
        };
        self.confusion.as_ref().map_or_else(|| self.class_rows.clone(), of_matrix)
    }

    fn class_name(&self, class: usize) -> String {
        format!("`{}`", self.classes.get(class).cloned().unwrap_or_else(|| class.to_string()))
    }

    /// Returns the accuracy of predicting the most common class.
    fn constant_accuracy(&self) -> Option<f64> {
        let rows = self.rows_by_class();
        let (most, all) = (*rows.iter().max()?, rows.iter().sum::<u64>());
        // Per-class results may lack sites, whose classes may differ.
        let is_whole = self.noise.is_some() || self.rows.is_none_or(|rows| rows == all);
        (all > 0 && is_whole).then(|| most as f64 / all as f64)
    }

    /// Returns the AUROC of a binary classifier, with its interval.
    fn binary_auroc(&self) -> Option<(f64, [f64; 2])> {
        let curves = self.curves.as_ref()?;
        let is_binary = curves.task == ScoreTask::Binary
            || curves.confusion.as_ref().is_some_and(|matrix| matrix.classes == 2);
        let curve = curves.roc.last().filter(|_| is_binary)?;
        Some((curve.auroc, curve.interval?))
    }

    /// Returns an interval for the model's skill, which is 0 for a constant and 1 for a perfect model.
    fn skill(&self) -> Option<[f64; 2]> {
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

    fn main_scores(&self) -> Vec<Score> {
        let score = |metric: &str, constant| {
            Some(Score { metric: metric.to_owned(), value: self.figure(metric)?, constant })
        };
        let constant_rmse =
            self.figure("rmse").zip(self.figure("r2")).map(|(rmse, r2)| rmse / (1.0 - r2).sqrt());
        let known = [
            score(ACCURACY, self.constant_accuracy()),
            score("auroc", Some(0.5)),
            score("r2", Some(0.0)),
            score("rmse", constant_rmse.filter(|rmse| rmse.is_finite())),
        ];
        let known: Vec<Score> = known.into_iter().flatten().collect();
        let other = || self.figures.keys().find(|name| *name != LOSS).map_or(LOSS, String::as_str);
        if known.is_empty() { Vec::from_iter(score(other(), None)) } else { known }
    }
}

impl ResultSummary {
    /// Adds the final model's scores, and warns if they show that it is of no use.
    pub fn assess(&mut self, spec: &RunSpec, scores: &FinalScores) {
        let mut scores = Cow::Borrowed(scores);
        if let Some(r2) = scores.recentred_r2(spec) {
            scores.to_mut().figures.insert("r2".to_owned(), r2);
            let text = "the schema's mean is far from that of the held-out rows, so the rounds' `r2` is too high; this score uses the held-out mean";
            self.note(Code::DataSuspect, text);
        }
        let scores = &*scores;
        self.scores = scores.main_scores();
        if self.scores.is_empty() && proto::spec::internal::computes_sums(spec) {
            return;
        }
        if self.scores.is_empty() {
            let text = if spec.pipeline().is_gossip() && spec.pipeline().is_private() {
                "peers share no scores of a private run, so only each site's own show whether the model is any good"
            } else {
                "the model was not evaluated, so nothing shows whether it is any good; use `starling evaluate`"
            };
            return self.note(Code::NotEvaluated, text);
        }
        let is_weighted = !spec.data.class_weights.is_empty() && scores.binary_auroc().is_none();
        match if is_weighted { scores.balanced_skill() } else { scores.skill() } {
            Some([low, high]) if low <= 0.0 && high < USEFUL_SKILL => {
                let keys = if spec.pipeline().is_gossip() {
                    "`local.lr`, `topology.weighting`"
                } else {
                    "`local.lr`"
                };
                let is_evaluation = spec.pipeline().is_evaluation();
                let advice = if is_evaluation {
                    "check that every site has the units and codes that the model was trained on".to_owned()
                } else {
                    format!("check the inputs, {keys} and `rounds`")
                };
                let text = match scores.figure("r2").filter(|_| high < -DIVERGED_SKILL && !is_evaluation) {
                    Some(r2) => format!(
                        "the model is far worse than a constant prediction (R² {r2:.1}), so training has probably diverged"
                    ),
                    None if low + high > 0.0 => {
                        "the model is not clearly better than a constant prediction".to_owned()
                    }
                    None => "the model is no better than a constant prediction".to_owned(),
                };
                let doubt = scores.rows.filter(|rows| *rows < FEW_ROWS).map(|rows| {
                    format!(". Only {rows} rows were held out, so a few outliers can cause this")
                });
                self.warn(
                    Code::NoBetterThanConstant,
                    format!("{text}; {advice}{}", doubt.unwrap_or_default()),
                );
            }
            Some([low, _]) if low <= 0.0 => {
                self.note(
                    Code::QualityUnknown,
                    "the evaluation is too imprecise to tell the model from a constant prediction",
                );
            }
            _ if scores.figure(ACCURACY).is_some() && scores.constant_accuracy().is_none() => {
                let advice = if spec.evaluation.details {
                    "per-class results, which a site's `policy.score_histograms` or `policy.min_records` withholds"
                } else {
                    "`evaluation.details = true`"
                };
                let text = format!(
                    "a high accuracy may only reflect a rare class; comparing it with a constant needs {advice}"
                );
                self.note(Code::QualityUnknown, text);
            }
            _ if scores.figure("r2").is_some()
                && scores.figure("mean_outcome").is_none()
                && spec.external().is_none() =>
            {
                let has_details =
                    !spec.pipeline().is_gossip() && scores.noise.is_none() && !spec.evaluation.details;
                let advice = if has_details { "; `evaluation.details = true` checks it" } else { "" };
                self.note(Code::QualityUnknown, format!("the constant is the schema's mean, which is too weak a comparison if it was not measured{advice}"));
            }
            _ => {}
        }
        if scores.noise.is_none() {
            self.check_classes(spec, scores);
            if spec.data.class_weights.is_empty() {
                self.check_bias(spec, scores);
            }
        }
    }

    fn check_classes(&mut self, spec: &RunSpec, scores: &FinalScores) {
        let Some(matrix) = &scores.confusion else { return };
        let rows = scores.rows_by_class();
        let is_predicted = |class: &usize| (0..matrix.classes).any(|label| matrix.row(label)[*class] > 0);
        let (predicted, never): (Vec<usize>, Vec<usize>) = (0..matrix.classes).partition(is_predicted);
        let missed: u64 = never.iter().map(|class| rows[*class]).sum();
        if missed == 0 {
            return;
        }
        let names: Vec<String> =
            never.iter().filter(|class| rows[**class] > 0).map(|class| scores.class_name(*class)).collect();
        let only = match predicted[..] {
            [only] => format!("predicts only one class, {}, and so ", scores.class_name(only)),
            _ => String::new(),
        };
        let is_surprising = never.iter().any(|class| rows[*class] >= CLASS_ROWS);
        let advice = if spec.pipeline().is_evaluation() {
            "check that the sites have the units and codes that it was trained on"
        } else {
            "train for more rounds, or set `data.class_weights` for rare classes"
        };
        let text =
            format!("the model {only}finds 0 of {missed} cases of {}: {advice}", shorten(&names, 5, ", "));
        self.report(is_surprising, Code::ClassNeverPredicted, text);
    }

    fn check_bias(&mut self, spec: &RunSpec, scores: &FinalScores) {
        let remedy = if spec.pipeline().is_gossip() {
            "the graph `full` with `topology.weighting = \"examples\"`"
        } else {
            "`algorithm.kind = \"scaffold\"`"
        };
        let advice = if spec.pipeline().is_evaluation() {
            "check that every site has the units and codes that the model was trained on".to_owned()
        } else {
            format!("try a lower `local.lr`; sites that differ may need fewer local steps or {remedy}")
        };
        let margin = |deviation: f64| Z * deviation * scores.unit_error();
        if let (Some(bias), Some(rmse), Some(r2)) =
            (scores.figure("mean_error"), scores.figure("rmse"), scores.figure("r2"))
            && bias.abs() - margin(rmse) > TOLERATED_BIAS * rmse / (1.0 - r2).sqrt()
        {
            self.warn(
                Code::BiasedPredictions,
                format!("the predictions are off by {bias:+.4} on average; {advice}"),
            );
        }
        let Some(curves) = scores.curves.as_ref().filter(|curves| curves.task == ScoreTask::Binary) else {
            return;
        };
        let rows: f64 = curves.calibration.iter().map(|bin| bin.rows).sum();
        let predicted = curves.calibration.iter().map(|bin| bin.rows * bin.predicted).sum::<f64>() / rows;
        let observed = curves.calibration.iter().map(|bin| bin.rows * bin.observed).sum::<f64>() / rows;
        // The errors are paired, so their variance is at most the Brier score.
        let variance = scores
            .figure("brier")
            .unwrap_or(observed * (1.0 - observed))
            .max(0.25 * predicted * (1.0 - predicted));
        if (predicted - observed).abs() - margin(variance.sqrt())
            > TOLERATED_BIAS * observed.min(1.0 - observed)
        {
            let text = format!(
                "the mean predicted probability of {} is {:.1} %, but its share is {:.1} %; {advice}",
                scores.class_name(1),
                100.0 * predicted,
                100.0 * observed
            );
            self.warn(Code::BiasedPredictions, text);
        }
    }
}
