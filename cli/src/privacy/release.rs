//! `starling privacy release`: arguments and output of a differentially private statistic.

use super::setting::{bounded, delta, show};
use crate::{exit::Failure, output, run::weights::read_whole, run_file::read_spec, scoring::schema_of};
use clap::ValueEnum;
use experiments::release::{
    self, About, Question, Read, RecordStatistic, ReleaseOptions, ReleaseReport, answer,
};
use privacy::{Positive, Probability};
use serde_json::json;
use std::path::{Path, PathBuf};

/// Releases a differentially private statistic of a worker's data set.
///
/// The statistic is a record count, per-class counts, quantiles of a per-record value, or a model's metrics.
/// It gets exact discrete Gaussian noise (`opendp`) and is charged to the ledger in the worker's state
/// folder.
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
pub(crate) struct Args {
    /// Data set, as for `starling simulate`
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Name of the data set in the ledger [default: the detected name]
    #[arg(long, value_name = "NAME", value_parser = plain)]
    dataset: Option<String>,
    /// State folder of the worker whose ledger is charged; stop the worker first
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Name of the release
    #[arg(long, value_parser = plain)]
    name: String,
    #[command(flatten)]
    asked: Asked,
    /// Standard deviation of the noise on each count, in records
    #[arg(long, value_name = "SIGMA", value_parser = bounded::<Positive>)]
    deviation: Positive,
    /// Maximum total ε of the ledger, at --delta
    #[arg(long, value_name = "EPSILON")]
    budget: Option<f64>,
    /// δ at which ε is reported
    #[arg(long, default_value = "1e-5", value_parser = delta)]
    delta: f64,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

impl Args {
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
struct Asked {
    /// Statistic to release
    #[arg(long, value_enum)]
    what: What,
    /// Run file that defines the network; required for quantiles and metrics
    #[arg(long, value_name = "FILE", required_if_eq_any = [("what", "quantiles"), ("what", "metrics")])]
    run: Option<PathBuf>,
    /// Model file [default: the run's initial model]
    #[arg(long, value_name = "FILE", requires = "run")]
    model: Option<PathBuf>,
    /// Per-record value whose quantiles are released
    #[arg(long, value_enum, default_value = "gradient-norm")]
    of: Of,
    /// Quantiles in ascending order
    #[arg(long, value_name = "P,...", value_delimiter = ',', default_value = "0.5", value_parser = bounded::<Probability>)]
    quantiles: Vec<Probability>,
    /// Upper bound at which each record's loss or norm is clipped; must not be derived from the records
    #[arg(long, value_name = "BOUND", value_parser = bounded::<Positive>,
          required_if_eq_any = [("what", "quantiles"), ("what", "metrics")])]
    up_to: Option<Positive>,
    /// Number of equal histogram bins between 0 and --up-to, for quantiles
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=4_096))]
    bins: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum What {
    /// The number of records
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
enum Of {
    /// L2 norm of the record's loss gradient
    GradientNorm,
    /// The record's loss
    Loss,
}

impl From<Of> for RecordStatistic {
    fn from(value: Of) -> Self {
        match value {
            Of::GradientNorm => Self::GradientNorm,
            Of::Loss => Self::Loss,
        }
    }
}

impl Asked {
    /// Builds the query, reading the run file and the model if they are given.
    fn read(&self) -> Result<Read, Failure> {
        let about = self.run.as_ref().map(|path| self.about(path)).transpose()?;
        let (model, about) = about.map_or((String::new(), None), |(model, about)| (model, Some(about)));
        let bound = || self.up_to.ok_or_else(|| Failure::usage("`--up-to` is missing"));
        let question = match self.what {
            What::Records => Question::Records,
            What::Classes => Question::Classes,
            What::Quantiles => {
                let rising = self.quantiles.windows(2).all(|two| two[0].get() < two[1].get());
                if !rising {
                    return Err(Failure::usage("`--quantiles`: expected rising numbers"));
                }
                let quantiles = self.quantiles.clone();
                let up_to = bound()?;
                Question::Quantiles { of: self.of.into(), model, quantiles, up_to, bins: self.bins }
            }
            What::Metrics => Question::Metrics { model, up_to: bound()? },
        };
        Ok(Read { question, about })
    }

    fn about(&self, path: &Path) -> Result<(String, About), Failure> {
        let (_, mut spec) = read_spec(path)?;
        let read = |file: &PathBuf| Ok::<_, Failure>((file.clone(), read_whole(file)?));
        let file = self.model.as_ref().map(read).transpose()?;
        if let (None, Some((path, bytes))) = (&spec.data.schema, &file) {
            // The sites may have negotiated a schema that is not in the run file.
            spec.data.schema = schema_of(path, bytes)?;
        }
        let kind = serde_json::to_string(&spec.model).map_err(Failure::internal)?;
        let digest = match &file {
            Some((_, bytes)) => blake3::hash(bytes).to_string(),
            None => format!("first of seed {} of {kind}", spec.seed),
        };
        Ok((digest, About { spec, file }))
    }
}

fn plain(text: &str) -> Result<String, String> {
    let good = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=80).contains(&text.len()) && text.chars().all(good) && !text.starts_with('.') {
        Ok(text.to_owned())
    } else {
        Err("expected letters, digits, `-`, `_` and `.`, at most 80".to_owned())
    }
}

/// Releases the statistic and prints it.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    tell(args, &release::run(&args.options(), &args.asked.read()?)?)
}

fn tell(args: &Args, report: &ReleaseReport) -> Result<(), Failure> {
    let &ReleaseReport { ref drawn, epsilon, paid } = report;
    if args.json {
        let mut object = serde_json::to_value(drawn).map_err(Failure::internal)?;
        object["told"] = answer::json(drawn);
        (object["epsilon"], object["delta"], object["paid"]) =
            (json!(epsilon), json!(args.delta), json!(paid));
        return output::line(object);
    }
    output::line(answer::text(drawn))?;
    output::line(format!(
        "noise of deviation {} on each; the ledger of `{}` holds epsilon {} at delta {:e} for one record{}",
        drawn.deviation.get(),
        drawn.dataset,
        show(epsilon),
        args.delta,
        if paid { "" } else { ": this release was charged before" }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::{Model, save_safetensors};
    use proto::spec::{
        RunSpec,
        schema::{Schema, TextSchema},
    };

    #[test]
    fn names_are_no_paths() {
        assert!(plain("a/b").is_err() && plain("..").is_err() && plain("labels-2026").is_ok());
    }

    #[test]
    fn the_schema_is_the_one_that_the_sites_agreed_on() {
        let folder = tempfile::tempdir().unwrap();
        let (run, model) = (folder.path().join("run.toml"), folder.path().join("model.safetensors"));
        let text = "name='t'\nrounds=1\nmodel={kind='char-lstm',hidden=4,layers=1}\ndata={name='t'}\n";
        std::fs::write(&run, text).unwrap();
        let agreed = Schema::from(TextSchema { alphabet: "\nакущ".into() });
        let network = RunSpec::from_toml(text).unwrap().model;
        let network = Model::new(&network, &data::DataInfo::of(&agreed)).unwrap();
        let notes = std::collections::BTreeMap::from([("schema".to_owned(), agreed.to_json())]);
        std::fs::write(&model, save_safetensors(&network, &network.initial(0), &notes).unwrap()).unwrap();
        let asked = |model: Option<PathBuf>| Asked {
            what: What::Metrics,
            run: Some(run.clone()),
            model,
            of: Of::Loss,
            quantiles: Vec::new(),
            up_to: Positive::new(1.0).ok(),
            bins: 2,
        };
        let schema = |asked: Asked| asked.read().unwrap().about.unwrap().spec.data.schema;
        assert_eq!((schema(asked(Some(model))), schema(asked(None))), (Some(agreed), None));
    }
}
