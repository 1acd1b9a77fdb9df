//! `starling data`: loads a data set as a run would and prints a summary.

use crate::{inputs::read_options::ReadOptionArgs, table, terminal::output};
use causes::{CommandError, FailureCode};
use data::{ClientKeys, Dataset, TrainTestSplit};
use serde_json::{Map, json};
use spec::{DataSpec, schema::ImageSize};
use std::{path::PathBuf, time::Instant};

/// Maximum number of clients listed by name.
const SHOWN: usize = 5;

/// Loads a data set as a run would and prints a summary.
///
/// DATA is a table, a text file, an image folder or any other data set that `simulate` accepts. Nothing is
/// trained or written.
///
/// JSON fields: name, line (the summary), notes, training and held_out (example counts), clients (training
/// examples per natural client, or null), seconds, digest (with --digest).
#[derive(Debug, clap::Args)]
pub(crate) struct DataArgs {
    /// Data file or folder, or with --config the name of a data set
    data: PathBuf,
    /// Reads the data set from the configuration of a worker, peer or coordinator
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    config: Option<PathBuf>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Height and width to resize images to, if their sizes differ
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u16).range(1..))]
    size: Option<u16>,
    /// Length of a text sequence in characters
    #[arg(long, value_name = "N", default_value_t = DataSpec::default().sequence)]
    sequence: usize,
    /// Adds a digest of the contents that does not depend on the file format
    #[arg(long)]
    digest: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs `starling data`.
pub(crate) fn main(args: &DataArgs) -> Result<(), CommandError> {
    let started = Instant::now();
    let (name, source) = source(args)?;
    let source = source.with_exact_codes();
    let run =
        DataSpec { size: args.size.map(ImageSize::Square), sequence: args.sequence, ..DataSpec::default() };
    let TrainTestSplit { train, test, notes } = source.load_both(&run).map_err(unreadable)?;
    let digest = args.digest.then(|| [train.digest(), test.digest(), train.context_digest()].concat());
    let clients = clients(&train);
    let seconds = started.elapsed().as_secs_f64();
    if args.json {
        let clients =
            clients.map(|all| all.into_iter().map(|(name, n)| (name, n.into())).collect::<Map<_, _>>());
        return output::line(json!({
            "name": name, "line": train.summary(), "notes": notes, "training": train.len(), "held_out": test.len(),
            "clients": clients, "seconds": seconds, "digest": digest,
        }));
    }
    let line =
        if train.notes().is_empty() { "read".to_owned() } else { data::notes::format_notes(train.notes()) };
    let mut pairs = vec![("training", train.len().to_string()), ("held out", test.len().to_string())];
    if let Some(mut all) = clients {
        all.sort_by_key(|(_, examples)| std::cmp::Reverse(*examples));
        let each: Vec<String> = all.iter().take(SHOWN).map(|(name, n)| format!("{name} {n}")).collect();
        let more = if all.len() > SHOWN { ", …" } else { "" };
        pairs.push(("clients", format!("{}: {}{more}", all.len(), each.join(", "))));
    }
    pairs.extend(digest.map(|digest| ("digest", digest)));
    pairs.push(("time", format!("{seconds:.1} s")));
    output::line(format!("{name}: {line}\n{}", table::pairs(&pairs)))
}

fn source(args: &DataArgs) -> Result<(String, data::DataSource), CommandError> {
    let given = args.data.display().to_string();
    if let Some(file) = &args.config {
        let mut sources = crate::runtime::config::ConfigLayers::read(file)?.datasets()?;
        return sources.remove_entry(&given).ok_or_else(|| {
            let known = sources.into_keys().collect::<Vec<_>>().join(", ");
            CommandError::new(
                FailureCode::NotFound,
                format!("{} has no data set `{given}`; it has {known}", file.display()),
            )
        });
    }
    let path = args
        .data
        .canonicalize()
        .map_err(|error| CommandError::new(FailureCode::NotFound, format!("{given}: {error}")))?;
    let (name, source) = data::detect(&path).map_err(unreadable)?;
    Ok((name, source.with_keys(&args.reading.keys()?)))
}

fn unreadable(error: data::DataError) -> CommandError {
    CommandError::new(FailureCode::Data, error)
}

/// Returns the name and example count of each natural client.
fn clients(data: &Dataset) -> Option<Vec<(String, usize)>> {
    let ClientKeys { names, of } = data.keys()?;
    let mut counts = vec![0; names.len()];
    for client in of {
        counts[client as usize] += 1;
    }
    Some(names.iter().cloned().zip(counts).filter(|(_, examples)| *examples > 0).collect())
}
