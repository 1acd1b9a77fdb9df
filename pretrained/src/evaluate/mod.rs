//! Measures a fine-tuned model on labelled data, with the text and the JSON fields of `starling evaluate`.

mod f1;

use crate::{
    checkpoint::Checkpoint,
    dataset::{self, Dataset, Item},
    error::{Failure, Result},
    model_file::TrainedModel,
    output,
    records::{self, ReadMode},
    runtime::Runtime,
    sampling::{log_sum_exp, most_likely},
};
use algorithms::evaluation::{
    CalibrationEstimate, ClassMetrics, MAIN_SCORES, PredictionSummary, ScoreCounts, assess_logits, bins_for,
};
use data::TableOptions;
use f1::SetMetrics;
use page::table::{self, or_dash, percent};
use serde::Serialize;
use serde_json::{Value, json};
use spec::pretrained::{EvaluatedRows, FineTuningTask};
use std::path::Path;
use transformer::{Model, Totals};

/// Examples per call of the model. It bounds the memory of decoded images.
pub(crate) const BATCH: usize = 64;
/// Maximum number of classes for which the confusion matrix is printed.
const CLASSES_SHOWN: usize = 20;

#[derive(Debug)]
pub(crate) struct EvaluateInput<'a> {
    pub(crate) path: &'a Path,
    pub(crate) options: TableOptions,
    pub(crate) rows: EvaluatedRows,
}

#[derive(Debug, Serialize)]
struct ClassReport<'a> {
    name: &'a str,
    #[serde(flatten)]
    rates: ClassMetrics,
    auc: Option<f64>,
}

pub(crate) fn run(
    runtime: &Runtime,
    trained: &TrainedModel,
    input: EvaluateInput<'_>,
    plot: Option<&Path>,
    json: bool,
) -> Result<()> {
    let checkpoint = &trained.checkpoint;
    let classes = checkpoint.settings.classes.len();
    if plot.is_some() && (has_several_labels(checkpoint) || !(1..=CLASSES_SHOWN).contains(&classes)) {
        return Err(Failure::usage(format!(
            "--plot needs a single-label classifier with at most {CLASSES_SHOWN} classes"
        )));
    }
    let source = records::source_at(input.path, input.options, checkpoint.settings.task)?;
    let mode = if input.rows == EvaluatedRows::All { ReadMode::Unseen } else { ReadMode::Training };
    let load = || Dataset::load_observed(&source, checkpoint, mode, &mut |_, _| {});
    let data = runtime.thread_pool()?.install(load)?;
    data.report.iter().for_each(output::note);
    let items: Vec<&Item> = match input.rows {
        EvaluatedRows::Training => data.train.iter().collect(),
        EvaluatedRows::All if !data.has_own_test => data.train.iter().chain(&data.test).collect(),
        EvaluatedRows::All | EvaluatedRows::HeldOut => data.test.iter().collect(),
    };
    if items.is_empty() {
        let hint =
            if input.rows == EvaluatedRows::HeldOut { " (every tenth record is held out)" } else { "" };
        return Err(Failure::damaged(input.path, format!("no examples to evaluate{hint}")));
    }
    let model = checkpoint.load(runtime, trained.seed)?;
    if has_several_labels(checkpoint) {
        let metrics = set_metrics(&model, &trained.values, checkpoint, &items)?;
        return output::line(if json { metrics.to_json(items.len()).to_string() } else { metrics.to_text() });
    }
    if classes > 0 {
        return evaluate_classifier(&model, trained, &items, plot, json);
    }
    let totals = totals(&model, &trained.values, checkpoint, &items)?;
    let (loss, accuracy) = (totals.mean_loss(), totals.correct as f64 / totals.targets as f64);
    if json {
        return output::line(json!({
            "examples": items.len(), "tokens": totals.targets, "accuracy": accuracy, "loss": loss,
            "perplexity": loss.exp(),
        }));
    }
    output::line(table::pairs(&[
        ("examples", items.len().to_string()),
        ("predictions", totals.targets.to_string()),
        ("accuracy", percent(accuracy)),
        ("loss", format!("{loss:.4}")),
        ("perplexity", format!("{:.2}", loss.exp())),
    ]))
}

/// Returns the response to the model socket's `evaluate`. Each metric is a sum and a count, so that sites can be pooled.
pub(crate) fn metrics(
    model: &Model,
    values: &[f32],
    checkpoint: &Checkpoint,
    items: &[&Item],
) -> Result<Value> {
    if has_several_labels(checkpoint) {
        let SetMetrics { targets, correct, loss, total, .. } = set_metrics(model, values, checkpoint, items)?;
        let f1 = [2 * total.correct, total.predicted + total.actual];
        return Ok(json!({"metrics": {"loss": [loss, targets], "accuracy": [correct, targets], "f1": f1}}));
    }
    let classes = checkpoint.settings.classes.len();
    if let Some(mut counts) = ScoreCounts::for_classes(classes).filter(|_| !items.is_empty()) {
        let (logits, labels) = classify(model, values, checkpoint, items)?;
        let logits = logits.concat();
        counts.push_logits(&logits, &labels);
        let PredictionSummary { loss_sum, correct, predictions, .. } =
            assess_logits(&logits, &labels, classes, 1);
        let metrics = json!({"loss": [loss_sum, predictions], "accuracy": [correct, predictions]});
        return Ok(json!({"metrics": metrics, "extras": {"scores": {MAIN_SCORES: counts}}}));
    }
    let totals = totals(model, values, checkpoint, items)?;
    let mut metrics =
        json!({"loss": [totals.loss, totals.targets], "accuracy": [totals.correct, totals.targets]});
    if classes == 0 {
        metrics["perplexity"] = json!([totals.loss, totals.targets, "exp"]);
    }
    Ok(json!({"metrics": metrics}))
}

fn has_several_labels(checkpoint: &Checkpoint) -> bool {
    matches!(checkpoint.settings.task, FineTuningTask::ClassifyMultiLabel | FineTuningTask::ClassifyTokens)
}

fn set_metrics<'a>(
    model: &Model,
    values: &[f32],
    checkpoint: &'a Checkpoint,
    items: &[&Item],
) -> Result<SetMetrics<'a>> {
    let (classes, mut metrics) = (&checkpoint.settings.classes, SetMetrics::default());
    for batch in items.chunks(BATCH) {
        let samples = dataset::examples(batch.iter().copied(), checkpoint)?;
        for (sample, logits) in samples.iter().zip(model.with_adapter(values).logits(&samples)?) {
            match sample.token_labels() {
                Some(labels) => metrics.add_tags(classes, &logits, labels),
                None => metrics.add_set(classes, &logits, &dataset::labels(sample)),
            }
        }
    }
    Ok(metrics)
}

/// Sums the loss and the correct predictions over examples.
fn totals(model: &Model, values: &[f32], checkpoint: &Checkpoint, items: &[&Item]) -> Result<Totals> {
    let mut totals = Totals::default();
    for batch in items.chunks(BATCH) {
        totals +=
            model.with_adapter(values).evaluate(&dataset::examples(batch.iter().copied(), checkpoint)?)?;
    }
    Ok(totals)
}

/// Returns a classifier's logits for each example, and the labels.
fn classify(
    model: &Model,
    values: &[f32],
    checkpoint: &Checkpoint,
    items: &[&Item],
) -> Result<(Vec<Vec<f32>>, Vec<u32>)> {
    let (mut logits, mut labels) = (Vec::new(), Vec::new());
    for batch in items.chunks(BATCH) {
        let samples = dataset::examples(batch.iter().copied(), checkpoint)?;
        logits.extend(model.with_adapter(values).logits(&samples)?);
        labels.extend(samples.iter().flat_map(dataset::labels));
    }
    Ok((logits, labels))
}

/// Warns if a classifier gives the same class for all of its inputs.
pub(crate) fn warn_if_constant(mut predicted: impl ExactSizeIterator<Item = usize>, classes: &[String]) {
    let count = predicted.len();
    if let Some(first) = predicted.next().filter(|first| predicted.all(|other| other == *first)) {
        output::note(format!(
            "warning: the model predicts `{}` for all {count} examples; it may need more rounds or another learning rate",
            classes[first]
        ));
    }
}

fn evaluate_classifier(
    model: &Model,
    trained: &TrainedModel,
    items: &[&Item],
    plot: Option<&Path>,
    json: bool,
) -> Result<()> {
    let names = &trained.checkpoint.settings.classes;
    let (logits, labels) = classify(model, &trained.values, &trained.checkpoint, items)?;
    if labels.iter().any(|label| *label != labels[0]) {
        warn_if_constant(logits.iter().map(|row| most_likely(row)), names);
    }
    let logits = logits.concat();
    let summary = assess_logits(&logits, &labels, names.len(), 1).with_scores(&logits, &labels);
    let calibration = summary.sample.calibration(bins_for(summary.sample.len(), 1));
    let areas = summary.areas();
    let area = |class: usize| areas.get(class).copied().flatten();
    let rates = if names.len() > CLASSES_SHOWN { Vec::new() } else { summary.confusion.by_class() };
    let report =
        |(class, rates): (usize, ClassMetrics)| ClassReport { name: &names[class], rates, auc: area(class) };
    let classes: Vec<ClassReport<'_>> = rates.into_iter().enumerate().map(report).collect();
    if let Some(plot) = plot {
        output::replace_file(
            plot,
            page::confusion::svg(&trained.name, names, &summary.confusion.counts).as_bytes(),
        )?;
    }
    if json {
        return output::line(json!({
            "examples": items.len(), "accuracy": summary.accuracy(), "loss": summary.loss(), "calibration": calibration,
            "recalls": summary.confusion.recalls(), "confusion": summary.confusion, "by_class": classes,
        }));
    }
    output::line(overview(&summary, calibration))?;
    if classes.is_empty() { Ok(()) } else { output::line(class_tables(&summary, &classes)) }
}

fn overview(summary: &PredictionSummary, calibration: Option<CalibrationEstimate>) -> String {
    let calibration =
        or_dash(calibration, |CalibrationEstimate { ece, low, high, bins, calibrated, .. }| {
            let verdict = if calibrated { "; no evidence against calibration" } else { "" };
            format!("{ece:.4} (95 %: {low:.4} to {high:.4}{verdict}), top 1, {bins} bins per axis")
        });
    table::pairs(&[
        ("predictions", summary.predictions.to_string()),
        ("accuracy", or_dash(summary.accuracy(), percent)),
        ("loss", or_dash(summary.loss(), |loss| format!("{loss:.4}"))),
        ("calibration error", calibration),
    ])
}

fn class_tables(summary: &PredictionSummary, classes: &[ClassReport<'_>]) -> String {
    let (mut heading, mut counts, mut metrics) = (vec!["label"], Vec::new(), Vec::new());
    for (label, ClassReport { name, rates, auc }) in classes.iter().enumerate() {
        heading.push(name);
        let row = |cells: Vec<String>| [vec![(*name).to_owned()], cells].concat();
        counts.push(row(summary.confusion.row(label).iter().map(u64::to_string).collect()));
        let shares = [rates.sensitivity, rates.specificity, rates.precision, rates.f1];
        let cells = shares.into_iter().map(|share| or_dash(share, percent));
        metrics.push(row(cells.chain([or_dash(*auc, |auc| format!("{auc:.4}"))]).collect()));
    }
    let metrics = table::table(&["class", "sensitivity", "specificity", "precision", "F1", "AUC"], &metrics);
    format!("\npredicted as:\n{}\n\n{metrics}", table::table(&heading, &counts))
}
