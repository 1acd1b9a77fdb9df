//! Tells a site owner, before approving, why the site would decline a run or warn about it. It sends and stores nothing.
//!
//! The other sites' categories are not known yet, so a run may still be declined for a larger model.

use super::{AnalysedTables, JobError};
use data::{AnalysisTables, DataSource};
use site::{Config, check, expressions};
use spec::{
    ColumnSelection, RunSpec,
    names::RunId,
    schema::{DeclaredVariables, merge::negotiate_simulated},
};

/// Returns the reasons why this site would decline a run on one of its table files, with all local details.
pub fn reasons_to_decline(config: &Config, run: &RunId, spec: &RunSpec) -> Vec<String> {
    // Only the worker queries a database, and a custom model reads its own data.
    let is_file = |source: &&DataSource| matches!(source, DataSource::Table(_)) && spec.external().is_none();
    let Some(source) = config.datasets.get(&spec.data.name).filter(is_file) else { return Vec::new() };
    let found = check::header_problems(config, spec).and_then(|problems| {
        // No refusal of a private run depends on the rows.
        if problems.is_empty() && !spec.pipeline().is_private() {
            check_rows(config, run, spec, source)?;
        }
        Ok(problems)
    });
    match found {
        Ok(problems) => problems,
        Err(JobError::Declined(_, why)) => vec![why.text],
        Err(JobError::Failed(_, why)) => vec![why.local_text()],
        Err(_) => Vec::new(),
    }
}

/// Returns the warnings that this site's owner would get for an exact analysis of one of its table files.
pub fn disclosure_warnings(config: &Config, run: &RunId, spec: &RunSpec) -> Vec<String> {
    let warnings = || {
        let source =
            config.datasets.get(&spec.data.name).filter(|source| matches!(source, DataSource::Table(_)))?;
        let selection = ColumnSelection::for_run(spec).filter(|_| !spec.pipeline().is_private())?;
        let source = source.for_run(spec, Some(config.name.as_str())).ok()?;
        let spec = with_own_schema(spec, &source, &selection).ok()??;
        let mut tables = AnalysedTables::new(config, || 0);
        tables.reserve_memory(&spec).and_then(|_| tables.preview_warnings(run, &spec)).ok()
    };
    // `reasons_to_decline` reports any failure.
    warnings().unwrap_or_default()
}

/// Completes an analysis with the schema of this site alone. Returns `None` if that does not suffice to plan it.
fn with_own_schema(
    spec: &RunSpec,
    source: &DataSource,
    selection: &ColumnSelection,
) -> Result<Option<RunSpec>, data::DataError> {
    let mut spec = spec.clone();
    if spec.data.schema.is_none() {
        let own = AnalysisTables::open(source)?.describe_all_values(selection)?;
        spec.data.schema = negotiate_simulated(Some(&spec), own).ok().map(|agreed| agreed.schema);
        if spec.data.schema.is_none() || spec::PlannedAnalysis::new(&spec).is_err() {
            return Ok(None);
        }
    }
    Ok(Some(spec))
}

fn check_rows(config: &Config, run: &RunId, spec: &RunSpec, source: &DataSource) -> Result<(), JobError> {
    let failed = |error: data::DataError| JobError::from(training::TrainError::from(error));
    let policy = &config.policy;
    expressions::check_table(config, policy, run, spec, false)?;
    let source = source.for_run(spec, Some(config.name.as_str())).map_err(failed)?;
    let Some(selection) = ColumnSelection::for_run(spec) else {
        data::check_declared_variables(&source, spec).map_err(failed)?;
        let source = data::with_declared_types(&source, &DeclaredVariables::from_spec(spec));
        if spec.data.schema.is_none() {
            let own =
                source.describe_for_schema(&spec.data_to_read(), config.name.as_str()).map_err(failed)?;
            if let Ok(agreed) = negotiate_simulated(Some(spec), own) {
                let mut alone = spec.clone();
                alone.data.schema = Some(agreed.schema);
                // Other sites' values can resolve any other conflict.
                spec::prediction_target::check(&alone)
                    .map_err(|error| JobError::failed(proto::v1::DeclineReason::Data, error.to_string()))?;
            }
        }
        // With its own schema, a site may lack inputs or classes that the other sites have.
        let rows = match source.load_for(&spec.data_to_read(), data::Split::Train) {
            Ok(rows) => rows.len() as u64,
            Err(_) if spec.data.schema.is_none() => return Ok(()),
            Err(error) => return Err(failed(error)),
        };
        if rows < policy.min_records {
            let text = format!(
                "the table has {rows} training rows, but `policy.min_records` is {}",
                policy.min_records
            );
            return Err(JobError::failed(proto::v1::DeclineReason::Data, text));
        }
        return Ok(());
    };
    let Some(spec) = with_own_schema(spec, &source, &selection).map_err(failed)? else { return Ok(()) };
    AnalysedTables::new(config, || 0).check_rows(run, &spec, false)
}
