//! Loads the training and held-out rows of a table source with one schema.

use crate::{
    DataError, DataSource, Split, TrainTestSplit,
    table::{RowSelection, SourceTables, TableSource},
};
use causes::{Code, Note};
use spec::{
    DataSpec,
    schema::{merge::negotiate_simulated, negotiation::Negotiation, profiles::ProfiledSite},
};

/// Loads both splits. `derive` makes the schema unless the run has one.
pub(crate) fn load_splits<'a>(
    source: &'a TableSource,
    run: &DataSpec,
    derive: impl FnOnce(&mut SourceTables<'a>) -> Result<Negotiation, DataError>,
) -> Result<TrainTestSplit, DataError> {
    let mut tables = SourceTables::open(source, run.schema.as_ref())?;
    let given = run.schema.clone().map(|schema| Negotiation { schema, notes: Vec::new() });
    let Negotiation { schema, mut notes } = given.map_or_else(|| derive(&mut tables), Ok)?;
    let [train, test] = match SourceTables::open_held_out(source, Some(&schema))? {
        Some(held_out) => [
            tables.into_dataset(&schema, RowSelection::All)?,
            held_out.into_dataset(&schema, RowSelection::All)?,
        ],
        None => tables.into_datasets(&schema, [Split::Train, Split::Test].map(RowSelection::Of))?,
    };
    notes.extend(train.shared_people_warning(&test).map(|warning| Note::warning(Code::TestOverlap, warning)));
    let train = train.with_schema(Some(schema)).with_schema_notes(notes);
    Ok(TrainTestSplit { notes: Note::render_all(train.schema_notes()), train, test })
}

/// Loads both splits. Several tables are separate sites, whose schema is negotiated as between workers. The training split has its typed notes.
///
/// # Errors
/// Fails if the data cannot be read.
pub fn load_negotiated(source: &DataSource, run: &DataSpec) -> Result<TrainTestSplit, DataError> {
    let DataSource::Table(source) = source else { return source.load_both(run) };
    let negotiate =
        |sites: Vec<ProfiledSite>| negotiate_simulated(None, sites).map_err(|conflicts| conflicts.join("; "));
    load_splits(&source.for_run(run), run, |tables| tables.negotiate_schema(negotiate))
}
