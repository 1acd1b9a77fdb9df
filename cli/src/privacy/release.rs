//! `starling privacy release`: arguments and output of a differentially private statistic.

use super::accounting_args::{delta, format_epsilon, parse_bounded};
use crate::{
    inputs::{other_budgets::lost_state, run_file::read_spec, weights::read_model_bytes},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use clap::ValueEnum;
use prediction::network::schema_of;
use privacy::{Positive, Probability};
use serde_json::json;
use simulation::experiments::release::{
    self, QueryModel, RecordStatistic, ReleaseOptions, ReleaseQuery, ReleaseReport, ReleaseRequest, answer,
};
use std::path::{Path, PathBuf};

/// Releases a differentially private statistic of a worker's data set.
///
/// The statistic is a record count, per-class counts, quantiles of a per-record value, or a model's metrics.
/// It gets exact discrete Gaussian noise (`opendp`) and is charged to the ledger in the worker's state
/// folder. It must fit the `[budgets]` with which that worker last started. The command refuses if the
/// site's state seems to be lost, because its budget would then start again.
///
/// The result is stored. Repeating the command with the same --name returns the same numbers at no further
/// cost, even if the data has changed.
///
/// JSON fields: dataset, name, what (with of, model, quantiles, up_to and bins where they apply), deviation,
/// values, told (the result), epsilon (of the whole ledger), delta, paid (false for a repeated release). For
/// records and classes, told holds the counts. For quantiles, it is a list of quantile and value, with null
/// where noise leaves no estimate. For metrics, it has examples, accuracy and loss, the last two null if the
/// noisy count is too small.
#[derive(Debug, clap::Args)]
pub(crate) struct ReleaseArgs {
    /// Data set, as for `starling simulate`
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Name of the data set in the ledger [default: the name of its budget, or else the detected name]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    dataset: Option<String>,
    /// State folder of the worker whose ledger is charged; stop the worker first
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Name of the release
    #[arg(long, value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    asked: StatisticArgs,
    /// Standard deviation of the noise on each count, in records
    #[arg(long, value_name = "SIGMA", value_parser = parse_bounded::<Positive>)]
    deviation: Positive,
    /// Maximum total ε of the ledger, at --delta
    #[arg(long, value_name = "EPSILON")]
    budget: Option<f64>,
    /// Releases although the site's state is lost, so that its budget, its earlier releases and its `person` are unknown
    #[arg(long)]
    accept_lost_state: bool,
    /// δ at which ε is reported
    #[arg(long, default_value = "1e-5", value_parser = delta)]
    delta: f64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl ReleaseArgs {
    fn options(&self) -> ReleaseOptions {
        ReleaseOptions {
            data: self.data.clone(),
            dataset: self.dataset.clone(),
            state_dir: self.state_dir.clone(),
            name: self.name.clone(),
            deviation: self.deviation,
            budget: self.budget,
            delta: self.delta,
        }
    }
}

/// The arguments that define the statistic.
#[derive(Debug, clap::Args)]
struct StatisticArgs {
    /// Statistic to release
    #[arg(long, value_enum)]
    what: StatisticKind,
    /// Run file that defines the network; required for quantiles and metrics
    #[arg(long, value_name = "FILE", required_if_eq_any = [("what", "quantiles"), ("what", "metrics")])]
    run: Option<PathBuf>,
    /// Model file [default: the run's initial model]
    #[arg(long, value_name = "FILE", requires = "run")]
    model: Option<PathBuf>,
    /// Per-record value whose quantiles are released
    #[arg(long, value_enum, default_value = "gradient-norm")]
    of: RecordStatisticArg,
    /// Quantiles in ascending order
    #[arg(long, value_name = "P,...", value_delimiter = ',', default_value = "0.5", value_parser = parse_bounded::<Probability>)]
    quantiles: Vec<Probability>,
    /// Upper bound at which each record's loss or norm is clipped; must not be derived from the records
    #[arg(long, value_name = "BOUND", value_parser = parse_bounded::<Positive>,
          required_if_eq_any = [("what", "quantiles"), ("what", "metrics")])]
    up_to: Option<Positive>,
    /// Number of equal histogram bins between 0 and --up-to, for quantiles
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=4_096))]
    bins: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StatisticKind {
    /// The number of training records
    Records,
    /// The number of records of each class
    Classes,
    /// Quantiles of --of over the records, for example to choose a clipping norm
    Quantiles,
    /// The number of records, and a model's accuracy and mean loss on them
    Metrics,
}

/// A value that a model computes for each record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RecordStatisticArg {
    /// L2 norm of the record's loss gradient
    GradientNorm,
    /// The record's loss
    Loss,
}

impl From<RecordStatisticArg> for RecordStatistic {
    fn from(value: RecordStatisticArg) -> Self {
        match value {
            RecordStatisticArg::GradientNorm => Self::GradientNorm,
            RecordStatisticArg::Loss => Self::Loss,
        }
    }
}

impl StatisticArgs {
    /// Builds the query, reading the run file and the model if they are given.
    fn read(&self) -> Result<ReleaseRequest, CommandError> {
        let about = self.run.as_ref().map(|path| self.about(path)).transpose()?;
        let (model, about) = about.map_or((String::new(), None), |(model, about)| (model, Some(about)));
        let bound = || self.up_to.ok_or_else(|| CommandError::usage("`--up-to` is missing"));
        let question = match self.what {
            StatisticKind::Records => ReleaseQuery::Records,
            StatisticKind::Classes => ReleaseQuery::Classes,
            StatisticKind::Quantiles => {
                let rising = self.quantiles.windows(2).all(|two| two[0].get() < two[1].get());
                if !rising {
                    return Err(CommandError::usage("`--quantiles`: expected increasing numbers"));
                }
                let quantiles = self.quantiles.clone();
                let up_to = bound()?;
                ReleaseQuery::Quantiles { of: self.of.into(), model, quantiles, up_to, bins: self.bins }
            }
            StatisticKind::Metrics => ReleaseQuery::Metrics { model, up_to: bound()? },
        };
        Ok(ReleaseRequest { question, about })
    }

    fn about(&self, path: &Path) -> Result<(String, QueryModel), CommandError> {
        let (_, mut spec) = read_spec(path)?;
        let read = |file: &PathBuf| Ok::<_, CommandError>((file.clone(), read_model_bytes(file)?));
        let file = self.model.as_ref().map(read).transpose()?;
        if let (None, Some((path, bytes))) = (&spec.data.schema, &file) {
            // The sites may have negotiated a schema that is not in the run file.
            spec.data.schema = schema_of(path, bytes)?;
        }
        let kind = serde_json::to_string(&spec.model).map_err(CommandError::internal)?;
        let digest = match &file {
            Some((_, bytes)) => blake3::hash(bytes).to_string(),
            None => format!("first of seed {} of {kind}", spec.seed),
        };
        Ok((digest, QueryModel { spec, file }))
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    let good = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=80).contains(&text.len()) && text.chars().all(good) && !text.starts_with('.') {
        Ok(text.to_owned())
    } else {
        Err("expected letters, digits, `-`, `_` and `.`, at most 80".to_owned())
    }
}

/// Releases the statistic and prints it.
pub(crate) fn main(args: &ReleaseArgs) -> Result<(), CommandError> {
    if let Some(evidence) =
        (!args.accept_lost_state).then(|| lost_state(&args.state_dir, &args.data)).flatten()
    {
        let text = format!(
            "{evidence}, so this release cannot be checked against the site's budget; correct --state-dir, restore that \
             folder, start the worker once, or confirm with --accept-lost-state"
        );
        return Err(CommandError::new(FailureCode::Failed, text));
    }
    let report = release::run(&args.options(), &args.asked.read()?)?;
    let (name, budgets) = (
        &report.drawn.dataset,
        ::site::budget::owner_release::budget_names(&args.state_dir).unwrap_or_default(),
    );
    if report.paid && args.budget.is_none() && !budgets.contains(name) {
        output::note(format!(
            "warning: no worker with a budget for `{name}` has started with this state folder, so none applies; if the site's \
             folder is another one or was lost, do not publish this result"
        ));
    }
    output::note("note: the figures describe the training records, without those that are held out");
    print_report(args, &report)
}

fn print_report(args: &ReleaseArgs, report: &ReleaseReport) -> Result<(), CommandError> {
    let &ReleaseReport { ref drawn, epsilon, paid } = report;
    if args.json {
        let mut object = serde_json::to_value(drawn).map_err(CommandError::internal)?;
        object["told"] = answer::json(drawn);
        (object["epsilon"], object["delta"], object["paid"]) =
            (json!(epsilon), json!(args.delta), json!(paid));
        return output::line(object);
    }
    output::line(answer::text(drawn))?;
    output::line(format!(
        "noise with standard deviation {} on each value; the ledger of `{}` holds epsilon {} at delta {:e} \
         for one record{}",
        drawn.deviation.get(),
        drawn.dataset,
        format_epsilon(epsilon),
        args.delta,
        if paid { "" } else { ": this release was already charged" }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::{Model, save_safetensors};
    use spec::{
        RunSpec,
        schema::{Schema, TextSchema},
    };

    #[test]
    fn release_names_cannot_be_paths() {
        assert!(parse_name("a/b").is_err() && parse_name("..").is_err() && parse_name("labels-2026").is_ok());
    }

    #[test]
    fn the_schema_is_the_one_that_the_sites_agreed_on() {
        let folder = tempfile::tempdir().unwrap();
        let (run, model) = (folder.path().join("run.toml"), folder.path().join("model.safetensors"));
        let text = "name='t'\nrounds=1\nmodel={kind='char-lstm',hidden=4,layers=1}\ndata={name='t'}\n";
        std::fs::write(&run, text).unwrap();
        let agreed = Schema::from(TextSchema { alphabet: "\nакущ".into() });
        let network = RunSpec::from_toml(text).unwrap().model;
        let network = Model::new(&network, &data::DataInfo::from_schema(&agreed)).unwrap();
        let notes = std::collections::BTreeMap::from([("schema".to_owned(), agreed.to_json())]);
        std::fs::write(&model, save_safetensors(&network, &network.initial_weights(0), &notes).unwrap())
            .unwrap();
        let asked = |model: Option<PathBuf>| StatisticArgs {
            what: StatisticKind::Metrics,
            run: Some(run.clone()),
            model,
            of: RecordStatisticArg::Loss,
            quantiles: Vec::new(),
            up_to: Positive::new(1.0).ok(),
            bins: 2,
        };
        let schema = |asked: StatisticArgs| asked.read().unwrap().about.unwrap().spec.data.schema;
        assert_eq!((schema(asked(Some(model))), schema(asked(None))), (Some(agreed), None));
    }
}
