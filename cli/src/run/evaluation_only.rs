//! Turns an evaluation-only run file into the analysis `evaluate`, if its model is one of trees or a regression.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    terminal::output,
};
use causes::CommandError;
use std::{io::Read, path::Path};
use toml::{Table, Value};

/// The keys that describe a network or a fit, which the given model replaces.
const REPLACED: [&str; 6] = ["rounds", "model", "algorithm", "local", "evaluation", "analysis"];

/// Returns the run file that evaluates the model of `weights` or `from`, or `None` if that is a network or the run trains.
pub(super) async fn rewrite(
    text: &str,
    weights: Option<&Path>,
    from: Option<&str>,
    remote: &RemoteArgs,
) -> Result<Option<String>, CommandError> {
    let only = |file: &Table| file.get("evaluation")?.get("only")?.as_bool();
    let Some(mut file) = text.parse::<Table>().ok().filter(|file| only(file) == Some(true)) else {
        return Ok(None);
    };
    let model = match (weights, from) {
        (Some(path), _) if is_json(path) => output::read_settings(path)?,
        (_, Some(run)) => {
            let mut operator = OperatorConnection::connect(&remote.target).await?;
            let source = operator.show(run).await?.summary;
            if source.is_none_or(|run| run.algorithm != proto::analysis::ALGORITHM) {
                return Ok(None);
            }
            let (_, report) = super::report::download(&mut operator, run).await?;
            let part = owner_console::report_file::ReportFile::Model;
            part.render(&part.select(report, None)?)?
        }
        _ => return Ok(None),
    };
    let kept =
        |key: &'static str| (key, file.get("analysis").and_then(|analysis| analysis.get(key)).cloned());
    let keys = [
        ("kind", Some(Value::from("evaluate"))),
        ("model", Some(model.into())),
        kept("min_count"),
        kept("where"),
    ];
    file.retain(|key, _| !REPLACED.contains(&key));
    // The model names its outcome, and says whether that is a class.
    if let Some(Value::Table(data)) = file.get_mut("data") {
        data.remove("predicts");
        if let Some(Value::Table(variables)) = data.get_mut("variables") {
            variables.retain(|_, keys| {
                keys.as_table_mut().is_none_or(|keys| keys.remove("target").is_none() || !keys.is_empty())
            });
        }
    }
    let analysis: Table =
        keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    file.insert("analysis".to_owned(), analysis.into());
    toml::to_string(&file).map(Some).map_err(CommandError::internal)
}

fn is_json(path: &Path) -> bool {
    let mut start = Vec::new();
    let mut read = || std::fs::File::open(path)?.take(64).read_to_end(&mut start);
    path.is_file() && read().is_ok() && analyses::Predictor::is_json(&start)
}
