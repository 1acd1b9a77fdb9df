//! Reads the columns of an analysis from a site's table.

use analyses::disclosure::Figure;
use causes::Note;
use data::{AnalysisTables, DataSource, RowFingerprint, TableColumns};
use spec::{PlannedAnalysis, RunSpec};
use training::TrainError;

pub(super) struct SiteTable {
    pub(super) notes: Vec<Note>,
    pub(super) exclusions: Vec<analyses::cohort::Exclusion>,
    pub(super) columns: TableColumns,
    pub(super) people: Option<Vec<u64>>,
    pub(super) identifiers: analyses::Identifiers,
    pub(super) fingerprint: Option<RowFingerprint>,
    /// The one figure of a private analysis.
    pub(super) noised: Option<Figure>,
}

impl SiteTable {
    /// Reads the columns. A private analysis has no fingerprint, because no refusal may depend on single rows. All cells are
    /// hashed only with `has_versions`, to compare them with the tables that an earlier release analysed.
    pub(super) fn read(
        source: &DataSource,
        spec: &RunSpec,
        plan: &PlannedAnalysis,
        has_versions: bool,
    ) -> Result<Self, TrainError> {
        if spec.pipeline().is_private() {
            let (columns, people) =
                TableColumns::read_bounded(source, &plan.columns, spec::rows_per_person(spec))?;
            return Ok(Self {
                notes: Vec::new(),
                exclusions: Vec::new(),
                columns,
                people: None,
                identifiers: analyses::Identifiers::new(),
                fingerprint: None,
                noised: Some(Figure::total("usable rows", people)),
            });
        }
        let tables = AnalysisTables::open(source)?;
        for warning in tables.local_warnings(&plan.columns) {
            tracing::warn!("data set `{}`: {warning}", spec.data.name);
        }
        let fingerprint = Some(if has_versions {
            tables.fingerprint()
        } else {
            RowFingerprint::from_hashes([].into_iter())
        });
        let notes = tables.run_notes(spec, &plan.columns);
        let tables = tables.with_test_rows(source)?;
        let people = tables.people()?;
        Ok(Self {
            notes,
            identifiers: tables.identifiers(spec)?,
            exclusions: tables.cohort().exclusions(),
            columns: tables.into_columns(&plan.columns)?,
            people,
            fingerprint,
            noised: None,
        })
    }
}
