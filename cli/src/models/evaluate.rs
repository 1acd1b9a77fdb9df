//! `starling evaluate`: reports a saved model's accuracy, calibration and confusion matrix.

use super::{
    analysis_model,
    pretrained::{BaseModelArgs, read_options},
    provider::ProviderSourceArgs,
};
use crate::{
    inputs::{
        read_options::ReadOptionArgs, run_file::read_spec, scoring::warn_if_untrained,
        weights::read_model_bytes,
    },
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use data::{Dataset, TableOptions};
use engine::{Model, load_safetensors};
use page::{
    confusion,
    single_class::{class_name, only_predicted_class, single_class_warning},
};
use prediction::network::{embedded_spec, engine_failure, is_pretrained_file, schema_of};
use serde_json::json;
use simulation::{
    evaluation::{CalibrationEstimate, PredictionSummary, assess, bins_for, classes},
    experiments::{
        by_class::{ClassReport, by_class},
        sweep::{DataArg, DatasetCache},
    },
};
use spec::{
    ModelSpec, RunSpec,
    held_out::ContentSplit,
    pretrained::{EvaluatedRows, is_pretrained, protocol::Action},
    schema::{Schema, TextSchema},
};
use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
};
use summary::{FinalScores, format_scores};
use training::measure;

/// Maximum number of classes for which the confusion matrix is printed.
const SHOWN: usize = 20;

/// Evaluates a saved model on data that it was not trained on.
///
/// Uses all rows of a new table, and the held-out split of the training table or of any other data set. For a
/// pretrained model, uses a folder's test files or else all examples, unless --held-out or --training is given.
///
/// The JSON file of a `trees` or `glm` analysis needs no run file, and is evaluated on all rows of one table, unless
/// --held-out is given.
///
/// For classification, prints accuracy, loss, the debiased top-1-to-k calibration error with a 95 %
/// confidence interval (Sun et al. 2024), the confusion matrix, and per-class sensitivity, specificity,
/// precision, F1 and ROC AUC. For regression, prints mean absolute error, root mean squared error and R².
///
/// JSON fields for classification: examples, accuracy, loss, calibration (top, bins, predictions, ece, low,
/// high, calibrated, squared), recalls (per class), confusion (classes, and counts in row-major order by
/// label), by_class (name, examples, sensitivity, specificity, precision, f1, auc). For regression: examples,
/// loss, mae, rmse, r2.
#[derive(Debug, clap::Args)]
pub(crate) struct EvaluateArgs {
    /// Model file from `run export`, `worker export`, `demo` or `simulate`
    #[arg(value_name = "MODEL", required_unless_present = "model", conflicts_with = "model")]
    file: Option<PathBuf>,
    /// Alternative to the MODEL argument
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// Run file that the model was trained with; needed only if the model file does not describe its inputs
    #[arg(long, value_name = "FILE")]
    run: Option<PathBuf>,
    /// Data file or folder; not needed for synthetic digits
    #[arg(long, value_name = "PATH")]
    data: Vec<DataArg>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Number of synthetic digits that the model was trained on
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    examples: u32,
    #[command(flatten)]
    rows: SplitArgs,
    #[command(flatten)]
    asked: ProviderSourceArgs,
    #[command(flatten)]
    pretrained: PretrainedArgs,
    /// Number of most likely classes (k) included in the calibration error
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    top: u16,
    /// Number of threads; 0 uses one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Plots the confusion matrix to this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Overwrites the --plot file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Flags that select other examples than the default evaluation set.
#[derive(Debug, clap::Args)]
struct SplitArgs {
    /// Evaluates on the training split
    #[arg(long)]
    training: bool,
    /// Evaluates on the rows of the table that the model's run held out. Use this for one site's table from a
    /// multi-site run, which the model does not recognise as training data
    #[arg(long, conflicts_with = "training")]
    held_out: bool,
}

/// Flags for a pretrained model.
#[derive(Debug, clap::Args)]
struct PretrainedArgs {
    #[command(flatten)]
    base: BaseModelArgs,
    /// Evaluates a pretrained model as it was before fine-tuning, for comparison
    #[arg(long)]
    untuned: bool,
}

fn evaluate_pretrained(args: &EvaluateArgs) -> Result<(), CommandError> {
    let [data] = &args.data[..] else {
        return Err(CommandError::usage(
            "a pretrained model is evaluated on one data set; give it with --data PATH",
        ));
    };
    if args.top != 1 {
        return Err(CommandError::usage("--top does not apply to a pretrained model; leave the flag out"));
    }
    let rows = match args.rows {
        SplitArgs { training: true, .. } => EvaluatedRows::Training,
        SplitArgs { held_out: true, .. } => EvaluatedRows::HeldOut,
        SplitArgs { .. } => EvaluatedRows::All,
    };
    let action = Action::Evaluate {
        model: args.model().to_owned(),
        data: data.path().to_owned(),
        read: read_options(&args.reading)?,
        rows,
        untuned: args.pretrained.untuned,
        plot: args.plot.clone(),
        json: args.json,
    };
    args.pretrained.base.hand_over(action, args.threads)
}

impl EvaluateArgs {
    fn model(&self) -> &Path {
        self.file.as_deref().or(self.model.as_deref()).unwrap_or(Path::new(""))
    }

    /// Returns the number of classes in the calibration error.
    pub(crate) fn top(&self, classes: usize) -> usize {
        usize::from(self.top).min(classes)
    }

    pub(crate) fn held_out(&self) -> bool {
        self.rows.held_out
    }

    /// Returns the table and its reading options for the model of an analysis, whose file records `split`.
    pub(crate) fn one_table(
        &self,
        split: Option<ContentSplit>,
    ) -> Result<(&Path, TableOptions), CommandError> {
        match (&self.data[..], split.filter(|_| self.rows.held_out)) {
            (_, None) if self.rows.held_out => Err(CommandError::usage(
                "--held-out: without `data.held_out`, an analysis trains on all rows of its tables; give --data with another table",
            )),
            ([data], None) => Ok((data.path(), self.reading.keys()?)),
            ([data], Some(split)) => {
                let keys = data::table::loading::folds::with_content_split(self.reading.keys()?, split);
                Ok((data.path(), keys.map_err(CommandError::usage)?))
            }
            _ => Err(CommandError::usage("give --data once, with the table to evaluate the model on")),
        }
    }
}

/// A classifier's summarised predictions.
pub(crate) struct ClassifierResults<'a> {
    /// The title of the plot.
    pub(crate) title: &'a str,
    pub(crate) examples: usize,
    /// The names of the classes, if they are known.
    pub(crate) names: Vec<String>,
    pub(crate) summary: PredictionSummary,
}

/// Runs `starling evaluate`.
pub(crate) fn main(args: &EvaluateArgs) -> Result<(), CommandError> {
    if let Some(plot) = &args.plot {
        output::refuse_existing(plot, args.force)?;
    }
    let given = args.run.as_deref().map(read_spec).transpose()?.map(|(_, spec)| spec);
    if let Some(own) = given.as_ref().filter(|spec| !is_pretrained(spec)).and_then(RunSpec::external) {
        let text = format!(
            "model `{}` is a custom model, so starling does not have its network: load the file with \
             `starling.torch.load` and evaluate the model in Python",
            own.name
        );
        return Err(CommandError::usage(text));
    }
    let bytes = read_model_bytes(args.model())?;
    if is_pretrained_file(&bytes) {
        return evaluate_pretrained(args);
    }
    args.pretrained.base.refuse()?;
    if args.pretrained.untuned || given.as_ref().is_some_and(is_pretrained) {
        let text = format!("{} is not a fine-tuned pretrained model", args.model().display());
        return Err(CommandError::usage(format!(
            "{text}; give the file of a run with `kind = \"pretrained\"`"
        )));
    }
    if let Some(model) = prediction::analysis_model::parse(args.model(), &bytes)? {
        return analysis_model::evaluate(&model, &bytes, args);
    }
    let mut spec = given.map_or_else(|| embedded_spec(args.model(), &bytes), Ok)?;
    warn_if_untrained(&bytes);
    let damaged = |error: &dyn std::fmt::Display| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", args.model().display()))
    };
    let reads_text = matches!(spec.model, ModelSpec::CharLstm { .. } | ModelSpec::CharGpt { .. });
    if let Some(schema) = schema_of(args.model(), &bytes)? {
        spec.data.schema = Some(schema);
    } else if reads_text && spec.data.schema.is_none() {
        // Use the fixed vocabulary, regardless of the characters in this text.
        spec.data.schema = Some(TextSchema::plain().into());
    }
    let cohort = prediction::model_cohort::stored(&bytes)?;
    if !cohort.is_empty() {
        spec = cohort.attach_to(spec);
    }
    // The model decides which rows were held out, whatever a given run file says.
    let is_known =
        embedded_spec(args.model(), &bytes).ok().as_ref().is_none_or(spec::held_out::is_split_known);
    if args.rows.held_out && !(is_known && spec::held_out::is_split_known(&spec)) {
        output::note("warning: the model may have been trained on these rows, because its split is unknown");
    }
    if spec.data.schema.is_some() && spec.data.held_out != Some(spec::held_out::HeldOutRule::Unknown) {
        spec = ContentSplit::attach_to(prediction::model_cohort::stored_split(&bytes)?.as_ref(), spec);
    }
    let keys = prediction::model_cohort::with_declarations(&bytes, args.reading.keys()?)?;
    let mut library = DatasetCache::new(&args.data, args.examples, keys, output::note);
    let data = if args.rows.training {
        library.load(&spec)?.train
    } else {
        library.load_for_evaluation(&spec, args.rows.held_out)?
    };
    let mut model = Model::new(&spec.model, data.info()).map_err(CommandError::usage)?;
    let w = load_safetensors(&model, &bytes).map_err(|error| damaged(&error))?;
    if let Some(answers) = args.asked.answers(&spec.model, Some(&spec), data.len())? {
        model = model.with_provider(answers);
    }
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = if args.threads == 0 { cores() } else { args.threads };
    if model.predicts_numbers() {
        return evaluate_regression(args, &model, &w, &data);
    }
    let classes = classes(data.info());
    let results = ClassifierResults {
        title: &spec.name,
        examples: data.len(),
        names: spec.data.schema.as_ref().map_or_default(Schema::classes),
        summary: assess(&model, &w, &data, args.top(classes), true, threads)
            .map_err(|error| engine_failure(&error))?,
    };
    print_classification(args, &results)
}

/// Prints and plots a classifier's results.
pub(crate) fn print_classification(
    args: &EvaluateArgs,
    results: &ClassifierResults<'_>,
) -> Result<(), CommandError> {
    let found = &results.summary;
    let calibration =
        found.sample.calibration(bins_for(found.sample.len(), args.top(found.confusion.classes)));
    let classes = if found.confusion.classes > SHOWN {
        Vec::new()
    } else {
        by_class(&found.confusion, &results.names, &found.areas())
    };
    if let Some(plot) = &args.plot {
        if classes.is_empty() {
            return Err(CommandError::usage(format!("--plot supports at most {SHOWN} classes")));
        }
        let names: Vec<String> = classes.iter().map(|class| class.name.clone()).collect();
        let drawn = confusion::svg(results.title, &names, &found.confusion.counts);
        output::write_file(plot, args.force, &[drawn.as_bytes()])?;
    }
    let mut figures = FinalScores::from_evaluation(&found.evaluation());
    figures.confusion = Some(found.confusion.clone());
    let scores = figures.main_scores();
    if args.json {
        output::line(json!({
            "scores": scores, "figures": figures.figures, "examples": results.examples, "accuracy": found.accuracy(), "loss": found.loss(),
            "calibration": calibration, "recalls": found.confusion.recalls(), "confusion": found.confusion,
            "by_class": classes,
        }))?;
    } else {
        output::line(text(found, &figures, calibration, &classes))?;
    }
    if let Some(class) = only_predicted_class(found.confusion.classes, &found.confusion.counts) {
        output::note(single_class_warning(&class_name(&results.names, class)));
    }
    Ok(())
}

/// Evaluates a regression model and prints the results.
fn evaluate_regression(
    args: &EvaluateArgs,
    model: &Model,
    w: &[f32],
    data: &Dataset,
) -> Result<(), CommandError> {
    let found =
        measure(model, data, w, &mut |_| ControlFlow::Continue(())).map_err(CommandError::internal)?;
    let errors = ["mae", "rmse", "r2"].map(|name| found.metrics.value(name));
    let unit = data.schema().and_then(Schema::quantity).and_then(|scale| scale.unit).unwrap_or_default();
    print_regression(args, data.len(), found.loss(), errors, &unit)
}

/// Prints a regression's results. `errors` are the mean absolute error, the root mean squared error and R².
pub(crate) fn print_regression(
    args: &EvaluateArgs,
    examples: usize,
    loss: Option<f64>,
    errors: [Option<f64>; 3],
    unit: &str,
) -> Result<(), CommandError> {
    if args.plot.is_some() {
        return Err(CommandError::usage("--plot: a regression model has no confusion matrix"));
    }
    let [mae, rmse, r2] = errors;
    let figures =
        [("rmse", rmse), ("r2", r2)].into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let scores = FinalScores { figures: figures.collect(), ..FinalScores::default() }.main_scores();
    if args.json {
        return output::line(
            json!({ "examples": examples, "loss": loss, "mae": mae, "rmse": rmse, "r2": r2, "scores": scores }),
        );
    }
    let shown = |value: Option<f64>, unit: &str| {
        table::or_dash(value, |value| format!("{value:.4} {unit}").trim_end().to_owned())
    };
    output::line(table::pairs(&[
        ("predictions", examples.to_string()),
        ("mean absolute error", shown(mae, unit)),
        ("root mean squared error", shown(rmse, unit)),
        ("R²", shown(r2, "")),
        ("score", format_scores(&scores)),
    ]))
}

fn text(
    found: &PredictionSummary,
    figures: &FinalScores,
    calibration: Option<CalibrationEstimate>,
    classes: &[ClassReport],
) -> String {
    let shown = |c: CalibrationEstimate| {
        let verdict = if c.calibrated { "; no evidence against calibration" } else { "" };
        let CalibrationEstimate { top, ece, low, high, .. } = c;
        format!("{ece:.4} (95 %: {low:.4} to {high:.4}{verdict}), top {top}, {} bins per axis", c.bins)
    };
    let pairs = [
        ("predictions", found.predictions.to_string()),
        ("accuracy", table::or_dash(found.accuracy(), table::percent)),
        ("loss", table::or_dash(found.loss(), |loss| format!("{loss:.4}"))),
        (
            "calibration error",
            table::or_dash(figures.figures.get("calibration_error"), |error| format!("{error:.4}")),
        ),
        ("top-k calibration", table::or_dash(calibration, shown)),
        ("Brier score", table::or_dash(figures.figures.get("brier"), |brier| format!("{brier:.4}"))),
        ("score", format_scores(&figures.main_scores())),
    ];
    if classes.is_empty() {
        return table::pairs(&pairs);
    }
    let mut heading = vec!["label"];
    heading.extend(classes.iter().map(|class| class.name.as_str()));
    let row = |(label, class): (usize, &ClassReport)| {
        let counts = found.confusion.row(label).iter().map(u64::to_string);
        std::iter::once(class.name.clone()).chain(counts).collect()
    };
    let rows: Vec<Vec<String>> = classes.iter().enumerate().map(row).collect();
    let percent = |share: Option<f64>| table::or_dash(share, table::percent);
    let rates = |ClassReport { name, rates, auc }: &ClassReport| {
        let shares = [rates.sensitivity, rates.specificity, rates.precision, rates.f1].map(percent);
        let area = table::or_dash(*auc, |auc| format!("{auc:.4}"));
        [name.clone()].into_iter().chain(shares).chain([area]).collect()
    };
    let each: Vec<Vec<String>> = classes.iter().map(rates).collect();
    let against = table::table(&["class", "sensitivity", "specificity", "precision", "F1", "AUC"], &each);
    format!("{}\n\npredicted as:\n{}\n\n{against}", table::pairs(&pairs), table::table(&heading, &rows))
}
