//! The sites' tables for an analysis in this process, and the errors of such an analysis.

use super::{read_options::ReadOptionArgs, run_file::invalid};
use causes::{CommandError, FailureCode};
use data::DataSource;
use simulation::{analysis::AnalysisFailure, experiments::sweep::DataArg};
use std::path::Path;

/// Returns the path that `--data` gives for the data set `name`.
pub(crate) fn find_path<'a>(data: &'a [DataArg], name: &str) -> Result<&'a Path, CommandError> {
    let find = |name: Option<&str>| data.iter().find(|data| data.name() == name).map(DataArg::path);
    find(Some(name)).or_else(|| find(None)).ok_or_else(|| {
        CommandError::usage(format!(
            "the analysis needs the data set `{name}`: give --data with a table, or a folder with one table per site"
        ))
    })
}

/// Finds the tables that `--data` gives for the data set `name`.
pub(crate) fn find_source(
    data: &[DataArg],
    reading: &ReadOptionArgs,
    name: &str,
) -> Result<DataSource, CommandError> {
    let (_, source) = data::detect(find_path(data, name)?)
        .map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
    Ok(source.with_keys(&reading.keys()?))
}

/// Gives the failure of an analysis of the run file `file` its exit code.
pub(crate) fn command_error(file: &Path, failure: AnalysisFailure) -> CommandError {
    match failure {
        AnalysisFailure::Spec(error) => invalid(file, &error),
        AnalysisFailure::Data(_) => CommandError::new(FailureCode::Data, failure),
        AnalysisFailure::Policy(_) => CommandError::usage(failure),
        AnalysisFailure::Failed(_) => CommandError::new(FailureCode::Failed, failure),
    }
}
