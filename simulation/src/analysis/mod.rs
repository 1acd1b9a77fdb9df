//! Simulates an analysis in one process. Schema negotiation, the sites' answers and the coordinator's steps are those of a
//! real federation, so the report is the same, apart from the noise of a private run.

pub mod comparison;
mod screening;
mod value_survey;

pub use screening::SimulatedPolicy;

use crate::secure::check_members;
use analyses::{
    AnalysisKind, Report, SiteRules, State, Step,
    disclosure::{RowSelection, SiteLimits},
    report::Cell,
};
use causes::{Code, EscapeName, Note};
use coordinator::{AnswerSum, adopt_schema, complete_report};
use data::{AnalysisTables, DataError, DataSource, SelectedData, TableColumns, resident::KeyColumn};
use privacy::sampler::NoiseKey;
use rayon::prelude::*;
use spec::{
    ColumnSelection, PlannedAnalysis, RunSpec, SpecError,
    plan::{RunPlan, Target},
    schema::{merge::negotiate_simulated, negotiation::Negotiation},
};
use std::sync::{Arc, Mutex, PoisonError};
use training::{LocalNoise, PrivacyPlan, SiteAnalysis, TrainError, generate_key};

/// Why a simulated analysis has no result.
#[derive(Debug, thiserror::Error)]
pub enum AnalysisFailure {
    /// The run file does not fit the data.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The data cannot be read or split.
    #[error(transparent)]
    Data(#[from] DataError),
    /// A key of the simulated policy is invalid.
    #[error("--policy: {0}")]
    Policy(String),
    /// The sites' tables conflict, a site refuses to answer, or the pooled data has no result.
    #[error("{0}")]
    Failed(String),
}

/// The options of a simulated analysis.
#[derive(Debug, Clone, Copy, Default)]
pub struct AnalysisOptions {
    /// The number of sites among which the rows are split at random. By default, each table or `key` value is a site.
    pub sites: Option<usize>,
    /// Derives the noise from the run's seed. This is for tests and gives no privacy.
    pub reproducible_noise: bool,
}

impl AnalysisOptions {
    fn noise_key(self, spec: &RunSpec, round: u64, site: usize) -> Result<NoiseKey, TrainError> {
        if !self.reproducible_noise {
            return generate_key();
        }
        Ok(NoiseKey::new(*blake3::hash(format!("{} {round} {site}", spec.seed).as_bytes()).as_bytes()))
    }
}

/// The outcome of a simulated analysis.
#[derive(Debug)]
pub struct SimulatedAnalysis {
    /// The result.
    pub report: Report,
    /// The number of rounds.
    pub rounds: u64,
    /// The ε that each site has spent, if the run is private.
    pub epsilon: Option<f64>,
    /// What sites with the preset `consortium` would hide or refuse, unless a policy was applied.
    pub predictions: Vec<Note>,
}

/// Runs the analysis of `spec` on the tables of `source`, on the current thread pool.
///
/// # Errors
/// Fails if the data cannot be read or the analysis has no result.
pub fn simulate(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
    policy: &SimulatedPolicy,
) -> Result<SimulatedAnalysis, AnalysisFailure> {
    SimulatedSites::open(spec, source, options, policy, None)?.run(options)
}

/// Returns what sites with the preset `consortium` would hide or refuse, and computes no result.
///
/// # Errors
/// Fails if the data cannot be read or does not fit the run.
pub fn predict_disclosure_rules(spec: &RunSpec, source: &DataSource) -> Result<Vec<Note>, AnalysisFailure> {
    Ok(SimulatedSites::open(spec, source, AnalysisOptions::default(), &SimulatedPolicy::Predicted, None)?
        .screened
        .notes)
}

/// The values of each site, by column.
type SiteValues = Vec<Vec<Vec<f64>>>;

/// The rows of all sites, before they are analysed.
struct SiteRows<'a> {
    values: &'a mut SiteValues,
    identities: &'a mut [RowIdentities],
}

/// Changes the rows of the sites, given the columns and the sites' names.
type SelectRows<'a> = dyn FnMut(&[analyses::Column], &[String], SiteRows<'_>) + 'a;

/// Like [`simulate`], without disclosure rules. `select` receives the columns and the sites' names, and may remove rows. A
/// site without rows takes no part.
fn simulate_rows(
    spec: &RunSpec,
    source: &DataSource,
    options: AnalysisOptions,
    select: &mut SelectRows<'_>,
) -> Result<SimulatedAnalysis, AnalysisFailure> {
    SimulatedSites::open(spec, source, options, &SimulatedPolicy::Ignored, Some(select))?.run(options)
}

/// The sites of a run, ready for its first question.
struct SimulatedSites {
    run: RunPlan,
    plan: Arc<PlannedAnalysis>,
    privacy: Option<Arc<PrivacyPlan>>,
    names: Vec<String>,
    sites: Vec<SiteAnalysis>,
    notes: Vec<Note>,
    /// The number of rows that the filters keep.
    selected: u64,
    screened: screening::Screened,
}

impl SimulatedSites {
    fn open(
        spec: &RunSpec,
        source: &DataSource,
        options: AnalysisOptions,
        policy: &SimulatedPolicy,
        select: Option<&mut SelectRows<'_>>,
    ) -> Result<Self, AnalysisFailure> {
        let describes_sums = spec.asks_for_schema() && !spec.pipeline().is_masked();
        let (spec, surveyed) = value_survey::apply(spec, source, options)?;
        let PooledRows { spec, mut notes, mut sites, people, identifiers, cells } =
            PooledRows::read(&spec, &source.for_run(&spec, None)?)?;
        notes.extend(surveyed);
        let has_built_in_site = match &cells {
            Cells::Exact(tables) => tables.has_built_in_site(),
            Cells::Private(_) => data::uses_built_in_site(source, &spec)?,
        };
        if options.sites.is_some() && has_built_in_site {
            return Err(AnalysisFailure::Failed(
                "`site` has no meaning in a random split: give one table per site, or `--read key=COLUMN`"
                    .to_owned(),
            ));
        }
        if let Some(count) = options.sites {
            sites = match units(&spec, &identifiers).or(people.as_ref()) {
                Some(people) => random_sites_by_person(people, count, spec.seed)?,
                None => random_sites(sites.of.len(), count, spec.seed)?,
            };
        }
        notes.extend(data::people::several_clients_note(
            people.iter().flatten().copied().zip(sites.of.iter().copied()),
        ));
        let people = split(Vec::from_iter(people), &sites).into_iter().map(|mut column| column.pop());
        let mut people: Vec<_> = people
            .zip(split_clusters(identifiers, &sites, &mut notes))
            .map(|(people, identifiers)| RowIdentities { people, identifiers })
            .collect();
        let run = RunPlan::from_validated(spec, Target::Simulator)?;
        let spec = run.spec();
        check_members(&run, sites.names.len())?;
        let privacy = PrivacyPlan::from_plan(&run, 0)?.map(Arc::new);
        let noise = privacy.as_ref().map(|privacy| privacy.numbers().noise_multiplier);
        let plan = Arc::new(PlannedAnalysis::for_sums(spec, noise, sites.names.len())?);
        let (exclusions, columns) = match cells {
            Cells::Exact(tables) => {
                notes.extend(site_warnings(spec, &plan, &tables, &notes));
                (tables.cohort().exclusions_by_site(&sites.names), tables.into_columns(&plan.columns)?)
            }
            Cells::Private(columns) => (Vec::new(), columns),
        };
        let (mut exclusions, mut values) = (exclusions.into_iter(), split(columns.values, &sites));
        let KeyColumn { mut names, of } = sites;
        let rows = |site: &[Vec<f64>]| site.first().map_or(0, Vec::len);
        let had_rows: Vec<bool> = values.iter().map(|site| rows(site) > 0).collect();
        let before: usize = values.iter().map(|site| rows(site)).sum();
        // A random split gives the rows that a filter excludes no site.
        let has_whole_tables = select.is_none() && options.sites.is_none() && privacy.is_none();
        let mut selections =
            if has_whole_tables { row_selections(spec, source, &plan, &names)? } else { Vec::new() }
                .into_iter();
        if let Some(select) = select {
            select(&plan.context.columns, &names, SiteRows { values: &mut values, identities: &mut people });
        }
        for site in (0..values.len()).rev().filter(|site| had_rows[*site]) {
            if rows(&values[site]) == 0 {
                drop((names.remove(site), values.remove(site), people.remove(site)));
            }
        }
        let selected =
            of.len() as u64 - before.saturating_sub(values.iter().map(|site| rows(site)).sum()) as u64;
        let open = |((name, values), people): ((&String, _), _)| {
            open_site(
                spec,
                &plan,
                values,
                people,
                selections.next().unwrap_or_default(),
                exclusions.next().unwrap_or_default(),
            )
            .map_err(|error| refusal(name, &error))
        };
        let mut sites: Vec<SiteAnalysis> =
            names.iter().zip(values).zip(people).map(open).collect::<Result<_, _>>()?;
        let screened =
            screening::screen(spec, policy, &names, &mut sites, [describes_sums, has_built_in_site])?;
        Ok(Self { run, plan, privacy, names, sites, notes, selected, screened })
    }

    fn run(self, options: AnalysisOptions) -> Result<SimulatedAnalysis, AnalysisFailure> {
        let Self { run, plan, privacy, mut names, mut sites, notes, selected, screened } = self;
        let (spec, mut state) = (run.spec(), plan.analysis.start());
        for round in screened.rounds..plan.round_limit {
            let noise = |site: usize| {
                let key = || options.noise_key(spec, round, site);
                privacy.as_ref().map(|privacy| Ok(LocalNoise::new(Arc::clone(privacy), key()?))).transpose()
            };
            let length = plan
                .analysis
                .answer_length(&state.question)
                .map_err(|error| AnalysisFailure::Failed(error.to_string()))?;
            let sum = sum_answers(&mut sites, &state, length, noise)
                .map_err(|(site, error)| refusal(&names[site], &error))?;
            match plan
                .analysis
                .step(&state, &sum)
                .map_err(|error| AnalysisFailure::Failed(error.to_string()))?
            {
                Step::Ask(next) => state = next,
                Step::Done(mut report) => {
                    if !screened
                        .hidden
                        .as_ref()
                        .is_some_and(analyses::disclosure::HiddenCells::has_left_out_rows)
                    {
                        note_unexplained_rows(&mut report, spec, selected);
                    }
                    if let Some(hidden) = screened.hidden {
                        hidden.apply(&mut report);
                    }
                    names.sort();
                    let privacy = privacy.as_ref().map(|privacy| (privacy.spec(), privacy.numbers()));
                    let epsilon = privacy.map(|(_, noise)| noise.whole.epsilon);
                    let report = spec::with_labels(spec, *report);
                    let report = complete_report(report, names, notes, privacy);
                    return Ok(SimulatedAnalysis {
                        report,
                        rounds: round + 1,
                        epsilon,
                        predictions: screened.notes,
                    });
                }
            }
        }
        Err(AnalysisFailure::Failed(format!(
            "the analysis has no result after its limit of {} rounds",
            plan.round_limit
        )))
    }
}

/// Returns how the rows of each of the sites `names` derive from its table. The list is empty for a run without expressions.
fn row_selections(
    spec: &RunSpec,
    source: &DataSource,
    plan: &PlannedAnalysis,
    names: &[String],
) -> Result<Vec<RowSelection>, DataError> {
    let columns: Vec<String> = plan.columns.iter().map(|column| column.name.clone()).collect();
    let SelectedData { selection, sites: Some(sites), .. } =
        SelectedData::read(source, spec, None, &columns)?
    else {
        return Ok(Vec::new());
    };
    let positions = split(vec![(0..sites.of.len()).collect()], &sites);
    let by_name: std::collections::BTreeMap<_, _> = sites.names.iter().zip(positions).collect();
    Ok(names
        .iter()
        .map(|name| by_name.get(name).map_or_default(|positions| selection.part(&positions[0])))
        .collect())
}

/// The rows of all sites, and the run file with their schema.
struct PooledRows {
    spec: RunSpec,
    notes: Vec<Note>,
    sites: KeyColumn,
    people: Option<Vec<u64>>,
    identifiers: analyses::Identifiers,
    cells: Cells,
}

enum Cells {
    Exact(Box<AnalysisTables>),
    Private(TableColumns),
}

impl PooledRows {
    /// Uses the reader that a worker would use. In a private analysis, an unreadable cell is a missing value.
    fn read(spec: &RunSpec, source: &DataSource) -> Result<Self, AnalysisFailure> {
        if let Some(selection) = ColumnSelection::for_run(spec).filter(|_| spec.pipeline().is_private()) {
            let (columns, sites, people) =
                TableColumns::read_by_site(source, &selection.in_schema(&spec.data))?;
            let warning = |(name, cells): (&String, &usize)| {
                let text = format!(
                    "cells of `{}` that cannot be read count as missing: {cells}. A real site only logs this",
                    name.escape_name()
                );
                Note::warning(Code::DataSuspect, text).in_columns([name])
            };
            let notes = columns.unmatched.iter().map(warning).collect();
            let (identifiers, cells) = (analyses::Identifiers::new(), Cells::Private(columns));
            return Ok(Self { spec: spec.clone(), notes, sites, people, identifiers, cells });
        }
        let tables = AnalysisTables::open(source)?;
        let (spec, notes) = with_schema(spec, &tables)?;
        let tables = tables.with_test_rows(source)?;
        let (sites, people, identifiers) = (tables.sites()?, tables.people()?, tables.identifiers(&spec)?);
        Ok(Self { spec, notes, sites, people, identifiers, cells: Cells::Exact(Box::new(tables)) })
    }
}

fn is_cluster(key: &str) -> bool {
    use analyses::{columns::FOLDS, cox::local_strata::stratum_column, study::row_filter::is_row_filter};
    stratum_column(key).is_none() && !is_row_filter(key) && key != FOLDS
}

/// Returns the groups of rows that a random split must keep together: matched sets, or else clusters.
fn units<'a>(spec: &RunSpec, identifiers: &'a analyses::Identifiers) -> Option<&'a Vec<u64>> {
    let agreed = ColumnSelection::for_run(spec)?.in_schema(&spec.data);
    let is_local = |name: &str| agreed.iter().all(|column| !spec::schema::is_same_name(&column.name, name));
    let sets = identifiers
        .iter()
        .find(|(key, _)| analyses::cox::local_strata::stratum_column(key).is_some_and(is_local));
    sets.or_else(|| identifiers.iter().find(|(key, _)| is_cluster(key))).map(|(_, hashes)| hashes)
}

/// Returns each site's identifiers, and warns about clusters that may span sites.
fn split_clusters(
    all: analyses::Identifiers,
    sites: &KeyColumn,
    notes: &mut Vec<Note>,
) -> Vec<analyses::Identifiers> {
    let (names, columns): (Vec<String>, Vec<Vec<u64>>) = all.into_iter().unzip();
    for (name, hashes) in names.iter().zip(&columns).filter(|(name, _)| is_cluster(name)) {
        if data::several_clients_warning(hashes.iter().copied().zip(sites.of.iter().copied())).is_some() {
            let text = format!(
                "several sites have the same values of `{name}`, which count as separate clusters. If they are the same \
                 clusters, the standard errors are wrong"
            );
            notes.push(Note::warning(Code::DataSuspect, text).in_columns([name]));
        }
    }
    split(columns, sites).into_iter().map(|columns| names.iter().cloned().zip(columns).collect()).collect()
}

/// The person and the clusters that each of a site's rows belongs to.
struct RowIdentities {
    people: Option<Vec<u64>>,
    identifiers: analyses::Identifiers,
}

/// Prepares a site's rows. A private analysis bounds the rows of each person, and an exact one counts people.
fn open_site(
    spec: &RunSpec,
    plan: &Arc<PlannedAnalysis>,
    mut values: Vec<Vec<f64>>,
    RowIdentities { mut people, identifiers }: RowIdentities,
    selection: RowSelection,
    exclusions: Vec<analyses::cohort::Exclusion>,
) -> Result<SiteAnalysis, TrainError> {
    if let Some(people) = people.take_if(|_| spec.pipeline().is_private()) {
        data::bound_contributions(&mut values, &people, spec::rows_per_person(spec));
    }
    let rows = SiteAnalysis::columns(plan, values, people, identifiers)?.with_exclusions(exclusions);
    // The screening sets the limits.
    let limits = SiteLimits::new(SiteRules { min_count: 0, allows_small_counts: true });
    SiteAnalysis::open(spec, Arc::clone(plan), rows, selection, limits)
}

fn refusal(site: &str, error: &TrainError) -> AnalysisFailure {
    AnalysisFailure::Failed(format!("site `{}` cannot answer: {error}", site.escape_name()))
}

/// Adds the answers of all sites. An error comes with the index of the first site that failed.
fn sum_answers(
    sites: &mut [SiteAnalysis],
    state: &State,
    length: usize,
    noise: impl Fn(usize) -> Result<Option<LocalNoise>, TrainError> + Sync,
) -> Result<Vec<i64>, (usize, TrainError)> {
    let sum = Mutex::new(AnswerSum::default());
    let add = |index: usize, site: &mut SiteAnalysis| {
        let answer = site.answer(&state.question, noise(index)?.as_ref())?;
        sum.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .add(answer, length)
            .map_err(|error| TrainError::Model(error.to_string()))
    };
    let failure = sites
        .par_iter_mut()
        .enumerate()
        .find_map_first(|(index, site)| Some((index, add(index, site).err()?)));
    failure.map_or_else(|| Ok(sum.into_inner().unwrap_or_else(PoisonError::into_inner).into_integers()), Err)
}

/// Negotiates a schema between the tables, unless the run file has one. Also returns the warnings.
fn with_schema(spec: &RunSpec, tables: &AnalysisTables) -> Result<(RunSpec, Vec<Note>), AnalysisFailure> {
    let mut spec = spec.clone();
    let Some(selection) = ColumnSelection::for_run(&spec).filter(|_| spec.asks_for_schema()) else {
        return Ok((spec, Vec::new()));
    };
    let Negotiation { schema, notes } = negotiate_simulated(Some(&spec), tables.describe(&selection)?)
        .map_err(|conflicts| {
            AnalysisFailure::Failed(format!(
                "the sites' tables do not fit together: {}",
                conflicts.join("; ")
            ))
        })?;
    adopt_schema(&mut spec, schema, &Note::render_all(&notes))?;
    Ok((spec, notes))
}

/// Returns the warnings that real sites would report, apart from those about columns that already differ in `notes`.
fn site_warnings(
    spec: &RunSpec,
    plan: &PlannedAnalysis,
    tables: &AnalysisTables,
    notes: &[Note],
) -> Vec<Note> {
    let mut columns = plan.columns.clone();
    columns.retain(|column| {
        !notes.iter().any(|note| note.is(Code::SiteDifference) && note.columns().contains(&column.name))
    });
    tables.run_notes(spec, &columns)
}

/// Adds a warning if the counts in an exact report do not add up to the `selected` rows.
fn note_unexplained_rows(report: &mut Report, spec: &RunSpec, selected: u64) {
    let (AnalysisKind::Glm | AnalysisKind::Trees, Cell::Count(used), Cell::Count(left_out)) =
        (report.kind, &report.rows_used, &report.rows_left_out)
    else {
        return;
    };
    let Cell::Count(held_out) = analyses::study::held_out::unfitted_rows(report).unwrap_or(&Cell::Count(0))
    else {
        return;
    };
    let explained = used + left_out + held_out;
    if explained != selected
        && !spec.pipeline().is_private()
        && !analyses::study::row_filter::is_filtered(report)
    {
        let text = format!("{selected} rows were read, but {explained} are used or left out for a reason.");
        report.add_note(Note::warning(Code::AnalysisSuspect, text));
    }
}

/// Assigns the rows to `count` sites of nearly equal size.
fn random_sites(rows: usize, count: usize, seed: u64) -> Result<KeyColumn, DataError> {
    if !(1..=rows).contains(&count) {
        let problem = "each site needs at least one row or person".to_owned();
        return Err(DataError::Partition { kind: "iid", examples: rows, clients: count, problem });
    }
    Ok(KeyColumn {
        names: (1..=count).map(|number| format!("worker-{number}")).collect(),
        of: data::epoch_order(rows, &[seed]).into_iter().map(|position| (position % count) as u32).collect(),
    })
}

/// Assigns whole people to `count` sites.
fn random_sites_by_person(people: &[u64], count: usize, seed: u64) -> Result<KeyColumn, DataError> {
    let groups = data::group_by_person(people);
    let by_person = random_sites(groups.len(), count, seed)?;
    let mut of = vec![0; people.len()];
    for (rows, site) in groups.into_iter().zip(by_person.of) {
        for row in rows {
            of[row] = site;
        }
    }
    Ok(KeyColumn { names: by_person.names, of })
}

/// Splits each column among the sites. A column is freed before the next one is copied.
fn split<T: Clone>(columns: Vec<Vec<T>>, sites: &KeyColumn) -> Vec<Vec<Vec<T>>> {
    if sites.names.len() == 1 {
        return vec![columns];
    }
    let mut sizes = vec![0; sites.names.len()];
    sites.of.iter().for_each(|site| sizes[*site as usize] += 1);
    let mut tables = vec![Vec::new(); sizes.len()];
    for column in columns {
        let mut parts: Vec<Vec<T>> = sizes.iter().map(|size| Vec::with_capacity(*size)).collect();
        sites.of.iter().zip(column).for_each(|(site, value)| parts[*site as usize].push(value));
        tables.iter_mut().zip(parts).for_each(|(table, part)| table.push(part));
    }
    tables
}
