//! Run files with an `[analysis]` section, which compute statistics or fit a model from sums over the sites' rows.
//!
//! Such a file has no `rounds`, `[model]`, `[algorithm]` or `[local]`. The stored and signed form gives those keys
//! fixed values, which nothing reads: the plan has its own kind of run for an analysis.

use super::{
    AlgorithmSpec, CohortSpec, DataSpec, EvaluationSpec, LocalSpec, ModelSpec, PredictionTarget, RunMode,
    RunSpec, SecureSpec, SpecError, UpdateValidationSpec,
    check::require,
    schema::{
        Column, ColumnKind, DeclaredVariables, SchemaContent, is_same_name, normalise_name, placeholder_label,
    },
};
use analyses::{
    Analysis, AnalysisError, AnalysisSettings, Context, RecordPrivacy,
    site_comparison::Expectation,
    study::{Definitions, Study},
};
use privacy::{Adjacency, NoiseMultiplier, PrivacySpec, Sampling, spec::MechanismKind};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::{Map, Value, json};

/// `rounds` of an analysis without privacy. The actual limit depends on the schema, which may not be known yet.
const UNLIMITED_ROUNDS: u64 = 10_000_000;
/// Rounds beyond the analysis's own limit, in which void secure rounds are repeated.
const SPARE_ROUNDS: u64 = 32;

/// The columns that an analysis needs from a site's table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnSelection {
    /// The columns that the run file names.
    pub named: Vec<ColumnRequest>,
    /// Whether the analysis also reads every other usable column.
    pub all_others: bool,
    /// Whether a site reports the sums of its numeric columns with their types. They reveal a mismatch of units, but
    /// secure aggregation is meant to hide them.
    pub with_sums: bool,
}

/// A column that a run file names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnRequest {
    /// The name as the run file spells it.
    pub name: String,
    /// How integers in the column are interpreted.
    pub role: ColumnRole,
}

/// How the integers in a column are interpreted when its type is inferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnRole {
    /// They are numbers.
    Values,
    /// They are codes of categories.
    Groups,
    /// They are classes or numbers, as for the label of a training run with this `data.predicts`.
    Target(Option<PredictionTarget>),
}

/// Why peers refuse an analysis.
pub(crate) const NEEDS_COORDINATOR: &str = "peers only train and evaluate models, so statistics, regressions and boosted \
    trees need a coordinator; use `starling run submit` with a file that has no `mode` and no [topology]";

/// A run file with `[analysis]` or `[analyses.NAME]`. [`RunSpec`] documents its keys.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AnalysisFile {
    name: String,
    #[serde(default)]
    seed: u64,
    #[serde(deserialize_with = "data_with_optional_label")]
    data: DataSpec,
    #[serde(default)]
    #[schemars(with = "Option<AnalysisSettings>")]
    analysis: Option<Map<String, Value>>,
    analyses: Option<Definitions>,
    #[serde(default)]
    cohort: CohortSpec,
    secure: Option<SecureSpec>,
    #[serde(default, deserialize_with = "record_privacy")]
    #[schemars(with = "Option<AnalysisPrivacy>")]
    privacy: Option<PrivacySpec>,
    #[serde(default, deserialize_with = "crate::project::unless_default")]
    project: Option<String>,
    #[serde(default)]
    description: String,
    #[serde(default)]
    purpose: String,
    share_result: Option<bool>,
    start_from: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    prefer_secure: bool,
}

/// The `[privacy]` section of an analysis.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AnalysisPrivacy {
    /// The ε of this analysis alone. Set one of this key, `epsilon` and `noise_multiplier`.
    run_epsilon: Option<f64>,
    /// Like `run_epsilon`, but also limits the total of all runs on the data set to this value.
    epsilon: Option<f64>,
    /// Standard deviation of each answer's noise, divided by the most that one record contributes.
    noise_multiplier: Option<f64>,
    /// The δ of the (ε, δ) guarantee.
    delta: f64,
    /// Which datasets count as neighbours: `zero_out` or `replace_one`. Default: `zero_out`.
    adjacency: Option<Adjacency>,
    /// For a private analysis, the most rows of one person that a site with a `person` column uses, from 1 to 1,000. The
    /// noise at every site grows in proportion. Default: 1.
    rows_per_person: Option<u32>,
    /// Whether the run measures the mean and spread of each numeric column with noise, within its ε. A range in
    /// `[data.variables]` then only has to bound the values. A new run cannot turn it off. Default: true,
    /// except for DP-SGD or a summary with `[data.schema]`.
    survey: Option<bool>,
}

/// Returns the JSON Schema of a run file with `[analysis]`. [`RunSpec`] has the schema of other run files.
pub fn analysis_file_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    AnalysisFile::json_schema(generator)
}

/// Expands `[privacy]`. For the ledgers, a noised answer is one full-batch step of DP-SGD: a Gaussian mechanism on a sum
/// to which each record contributes a bounded vector.
fn record_privacy<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PrivacySpec>, D::Error> {
    let AnalysisPrivacy { run_epsilon, epsilon, noise_multiplier, delta, adjacency, rows_per_person, survey } =
        AnalysisPrivacy::deserialize(from)?;
    let section = json!({
        "unit": "record",
        "adjacency": adjacency.unwrap_or(Adjacency::ZeroOut),
        "mechanism": MechanismKind::DpSgd,
        "clip_norm": 1.0,
        "sampling": Sampling::Everyone,
        "run_epsilon": run_epsilon,
        "epsilon": epsilon,
        "noise_multiplier": noise_multiplier,
        "delta": delta,
        "rows_per_person": rows_per_person,
        "survey": survey,
    });
    serde_json::from_value(section).map(Some).map_err(D::Error::custom)
}

fn data_with_optional_label<'de, D: Deserializer<'de>>(from: D) -> Result<DataSpec, D::Error> {
    let mut data = Value::deserialize(from)?;
    if let Some(schema) = data.get_mut("schema").and_then(Value::as_object_mut) {
        schema.entry("label").or_insert(json!({ "name": placeholder_label().name, "kind": "yes-no" }));
    }
    serde_json::from_value(data).map_err(D::Error::custom)
}

impl AnalysisFile {
    /// `analysis` is the stored form of the file's section.
    fn into_spec(self, analysis: AnalysisSettings) -> RunSpec {
        let Self {
            name,
            seed,
            data,
            analyses,
            cohort,
            secure,
            privacy,
            project,
            description,
            purpose,
            share_result,
            start_from,
            tags,
            prefer_secure,
            ..
        } = self;
        let study = || analyses.as_ref().map_or_else(|| Ok(analysis.clone().into()), Study::parse);
        let releases = privacy.as_ref().and_then(|privacy| {
            crate::study::with_survey(study().ok()?, Some(privacy), &data).private_releases()
        });
        RunSpec {
            name,
            mode: RunMode::Federated,
            rounds: releases.map_or(UNLIMITED_ROUNDS, u64::from),
            seed,
            model: ModelSpec::None,
            analysis: Some(analysis),
            data,
            algorithm: AlgorithmSpec::default(),
            local: LocalSpec { steps: releases.map(|_| 1), ..LocalSpec::default() },
            cohort,
            evaluation: EvaluationSpec {
                every: 0,
                central: false,
                deadline_s: Some(crate::timeouts::EVALUATION_S),
                ..EvaluationSpec::default()
            },
            average: None,
            history: None,
            vetting: UpdateValidationSpec::default(),
            personal: None,
            compression: None,
            download: None,
            combiner: None,
            attack: None,
            stragglers: None,
            privacy,
            secure,
            asynchronous: None,
            topology: None,
            project,
            description,
            purpose,
            share_result,
            start_from,
            tags,
            prefer_secure,
            analyses,
        }
    }
}

/// Parses a run file with `[analysis]`. The keys of each analysis are left to [`check`].
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<RunSpec, D::Error> {
    let mut file = AnalysisFile::deserialize(from)?;
    let analysis = crate::study::store(file.analysis.take(), &mut file.analyses).map_err(D::Error::custom)?;
    // Given models are scored on the rows that their fit held out.
    let mut splits = crate::held_out::given_splits(file.analyses.as_ref()).peekable();
    if splits.peek().is_some() && splits.all(|split| split.flatten().is_some()) {
        file.data.held_out.get_or_insert(crate::held_out::HeldOutRule::Content);
    }
    drop(splits);
    Ok(file.into_spec(analysis))
}

/// Reduces the JSON of an analysis to the keys that its run file can have. A training run is left unchanged.
pub fn remove_training_keys(spec: &mut Value) {
    if !spec["analysis"].is_object() {
        return;
    }
    crate::study::restore_sections(spec);
    let has_label = spec["data"]["schema"]["label"]["name"] != placeholder_label().name;
    let mut retain = |section: &str, is_kept: &dyn Fn(&str) -> bool| {
        if let Some(Value::Object(keys)) = spec.pointer_mut(section) {
            keys.retain(|key, _| is_kept(key));
        }
    };
    retain("", &is_key_of::<AnalysisFile>);
    retain("/data", &|key| {
        ["name", "schema", "predicts", "variables", "where", "derive", "held_out"].contains(&key)
    });
    retain("/data/schema", &|key| key != "label" || has_label);
    retain("/cohort", &|key| key != "min_updates");
    retain("/privacy", &is_key_of::<AnalysisPrivacy>);
}

fn is_key_of<T: serde::de::DeserializeOwned>(key: &str) -> bool {
    crate::all_keys::key_names::<T>().is_some_and(|names| names.contains(&key))
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let (Some(study), Some(settings)) = (crate::study::parse(spec)?, &spec.analysis) else { return Ok(()) };
    study.validate()?;
    check_unused_keys(spec)?;
    if let Some(privacy) = &spec.privacy {
        check_privacy(spec, &study, privacy)?;
    }
    let RunSpec {
        name,
        seed,
        data,
        analyses,
        cohort,
        secure,
        privacy,
        project,
        description,
        purpose,
        share_result,
        start_from,
        tags,
        prefer_secure,
        ..
    } = spec.clone();
    let file = AnalysisFile {
        name,
        seed,
        data,
        analysis: None,
        analyses,
        cohort,
        secure,
        privacy,
        project,
        description,
        purpose,
        share_result,
        start_from,
        tags,
        prefer_secure,
    };
    require(*spec == file.into_spec(settings.clone()), "analysis", || {
        "an analysis has no training settings; remove them".into()
    })?;
    if spec.data.schema.is_some() {
        PlannedAnalysis::new(spec)?;
    }
    Ok(())
}

fn check_unused_keys(spec: &RunSpec) -> Result<(), SpecError> {
    let RunSpec { data, cohort, secure, .. } = spec;
    let DataSpec { name, schema, predicts, variables, filters, derived, held_out, .. } = data.clone();
    let used =
        DataSpec { name, schema, predicts, variables, filters, derived, held_out, ..DataSpec::default() };
    require(*data == used, "data", || {
        "an analysis reads all rows as they are, so only `name`, `schema` and `predicts` apply; remove the other keys".into()
    })?;
    let partial = [
        ("cohort.fraction", cohort.fraction.is_some()),
        ("cohort.size", cohort.size.is_some()),
        ("cohort.sampler", cohort.sampler.is_some()),
        ("cohort.population", cohort.population.is_some()),
        ("cohort.min_updates", cohort.min_updates != 1),
    ];
    for (key, is_set) in partial {
        require(!is_set, key, || {
            "every round of an analysis needs all of its sites; remove the key, and choose the sites with \
             `cohort.workers` and `cohort.min_workers`"
                .into()
        })?;
    }
    require(secure.is_none_or(|secure| secure == SecureSpec::default()), "secure", || {
        "the sums of an analysis need 64 bits; leave the section empty".into()
    })
}

fn check_privacy(spec: &RunSpec, study: &Study, privacy: &PrivacySpec) -> Result<(), SpecError> {
    if let Some(problem) = study.privacy_refusal() {
        return Err(SpecError::new("privacy", problem));
    }
    require(spec.data.schema.is_some(), "data.schema", || {
        "a private analysis cannot measure its columns; declare their ranges and values in `[data.variables]` or here (`starling schema DATA \
         --template` prints a schema to fill in)"
            .into()
    })?;
    require(study.has_survey() || !crate::survey::has_survey(spec), "privacy.survey", || {
        "applies only to `describe`, `glm` and `trees`; remove the key".into()
    })?;
    require(privacy.adjacency() != Adjacency::AddRemove, "privacy.adjacency", || {
        "expected `zero_out` or `replace_one`, as in the sites' other record-level runs".into()
    })?;
    let is_plain = privacy.mechanism() == MechanismKind::DpSgd
        && privacy.sampling() == Sampling::Everyone
        && privacy.participation().is_none();
    require(is_plain, "privacy", || "each answer of an analysis uses all records, with Gaussian noise".into())
}

impl From<AnalysisError> for SpecError {
    fn from(error: AnalysisError) -> Self {
        analyses::study::StudyError::new("", error).into()
    }
}

impl ColumnSelection {
    /// Returns the columns that a run's analysis needs, or `None` for a training run.
    pub fn for_run(spec: &RunSpec) -> Option<Self> {
        let study = crate::study(spec)?;
        let (groups, targets) = (study.categorical_columns(), study.targets());
        let declared = DeclaredVariables::from_spec(spec);
        let request = |name: &str| {
            let kind = declared.get(name).and_then(crate::schema::DeclaredVariable::kind);
            let role = if matches!(kind, Some(ColumnKind::Number { .. })) {
                ColumnRole::Values
            } else if kind.is_some() || groups.iter().any(|group| is_same_name(group, name)) {
                ColumnRole::Groups
            } else if targets.contains(&name) {
                ColumnRole::Target(spec.data.predicts)
            } else {
                ColumnRole::Values
            };
            ColumnRequest { name: name.to_owned(), role }
        };
        let all_others = study.uses_all_columns();
        let mut selection = Self {
            named: study.named_columns().into_iter().map(request).collect(),
            all_others,
            with_sums: spec.secure.is_none(),
        };
        // `reference` may name a column that only the default for `columns` selects.
        for group in groups.iter().filter(|_| all_others) {
            if !selection.names(group) {
                selection.named.push(request(group));
            }
        }
        // A declaration is checked even if only a filter or a derived variable uses the column.
        for (name, _) in declared.iter() {
            if selection.named.iter().all(|request| request.name != name) {
                selection.named.push(request(name));
            }
        }
        Some(selection)
    }

    fn names(&self, column: &str) -> bool {
        let column = normalise_name(column);
        self.named.iter().any(|request| normalise_name(&request.name) == column)
    }

    /// Returns the selected columns of a run's schema, in order. Its label is a column like any other.
    pub fn in_schema(&self, data: &DataSpec) -> Vec<Column> {
        let Some(SchemaContent::Table(table)) = data.schema.as_ref().map(super::schema::Schema::content)
        else {
            return Vec::new();
        };
        let label = Some(&table.label).filter(|label| label.name != placeholder_label().name);
        let columns = table.columns.iter().chain(label);
        columns.filter(|column| self.all_others || self.names(&column.name)).cloned().collect()
    }
}

/// The analysis of a run whose schema is known.
#[derive(Debug)]
pub struct PlannedAnalysis {
    /// The columns that the sites read, as the schema declares them.
    pub columns: Vec<Column>,
    /// The same columns, with the run's other parameters.
    pub context: Context,
    /// The analysis itself.
    pub analysis: Box<dyn Analysis>,
    /// The most rounds, including void ones.
    pub round_limit: u64,
}

impl PlannedAnalysis {
    /// Plans a run's analysis for asking and answering questions.
    ///
    /// # Errors
    /// Fails if the run has no analysis or no table schema, or if the two do not fit together.
    pub fn new(spec: &RunSpec) -> Result<Self, SpecError> {
        Self::for_sums(spec, None, 1)
    }

    /// Lists the counts that the sites pool in a size round. `spec` is the exact run that was planned.
    ///
    /// # Errors
    /// Fails if the run has no analysis.
    pub fn size_layout(&self, spec: &RunSpec) -> Result<analyses::disclosure::SizeLayout, SpecError> {
        let study = crate::study(spec)
            .ok_or_else(|| SpecError::new("analysis", "the run file has no such section"))?;
        let derived = crate::Cohort::for_run(spec).derived().keys().cloned().collect();
        Ok(analyses::disclosure::SizeLayout::new(&study, &self.context, &*self.analysis, derived)?)
    }

    /// Returns the flags that follow the first sums of an exact run, of which none is set. `spec` is the run that was planned.
    pub fn hidden_cells(&self, spec: &RunSpec) -> Option<analyses::disclosure::HiddenCells> {
        let study = crate::study(spec).filter(|_| self.context.privacy.is_none())?;
        Some(analyses::disclosure::HiddenCells::new(&study, &self.context))
    }

    /// Plans a run's analysis for interpreting the sums of `sites` answers. In a private run, each answer has the
    /// multiplier `noise`.
    ///
    /// # Errors
    /// The same as for [`Self::new`].
    pub fn for_sums(spec: &RunSpec, noise: Option<NoiseMultiplier>, sites: usize) -> Result<Self, SpecError> {
        let (Some(study), Some(selection)) = (crate::study::parse(spec)?, ColumnSelection::for_run(spec))
        else {
            return Err(SpecError::new("analysis", "the run file has no such section"));
        };
        let everything = ColumnSelection { all_others: true, ..selection.clone() }.in_schema(&spec.data);
        require(!everything.is_empty(), "data.schema", || "an analysis needs the schema of a table".into())?;
        let is_known =
            |name: &str| everything.iter().any(|column| normalise_name(&column.name) == normalise_name(name));
        // With all columns, the error about an unknown name can list the alternatives.
        let strata = study.local_strata();
        let is_complete = selection
            .named
            .iter()
            .all(|request| is_known(&request.name) || strata.contains(&request.name.as_str()));
        let mut columns = if is_complete { selection.in_schema(&spec.data) } else { everything };
        columns.extend(numeric_forms(spec, &study, &columns));
        let noise_multiplier = noise.map_or(1.0, NoiseMultiplier::get) * (sites as f64).sqrt();
        let mut context = Context {
            columns: columns.iter().map(analysis_column).collect(),
            seed: spec.seed,
            privacy: spec.privacy.as_ref().map(|_| RecordPrivacy { noise_multiplier }),
        };
        let analysis = crate::person_bound::build(&study, &mut context, crate::rows_per_person(spec))?;
        let analysis =
            crate::Cohort::for_run(spec).wrap(analysis, spec.privacy.is_none().then(|| study.min_count()));
        let analysis = with_site_comparison(analysis, spec, &context, study.min_count(), sites);
        let round_limit = spec.rounds.min(u64::from(analysis.limits().rounds) + SPARE_ROUNDS);
        Ok(Self { columns, context, analysis, round_limit })
    }
}

/// Returns a second form of each column of codes that some analyses read as they would alone.
fn numeric_forms(spec: &RunSpec, study: &Study, columns: &[Column]) -> Vec<Column> {
    let names = spec
        .data
        .schema
        .as_ref()
        .filter(|_| spec.privacy.is_none())
        .map_or(&[][..], |schema| schema.also_numeric());
    let kind = ColumnKind::Number { mean: 0.0, std: 1.0, unit: None };
    let shared =
        columns.iter().filter(|column| names.contains(&column.name) && study.needs_both_forms(&column.name));
    shared.map(|column| Column { name: column.name.clone(), kind: kind.clone() }).collect()
}

/// Makes an exact analysis flag columns that differ between sites. A private one cannot, because flags have no noise.
fn with_site_comparison(
    analysis: Box<dyn Analysis>,
    spec: &RunSpec,
    context: &Context,
    min_count: u64,
    sites: usize,
) -> Box<dyn Analysis> {
    if context.privacy.is_some() {
        return analysis;
    }
    let declared = DeclaredVariables::from_spec(spec);
    let strata: Vec<String> =
        crate::study(spec).iter().flat_map(Study::private_strata).map(normalise_name).collect();
    let expectation = |column: &analyses::Column| match declared.expectation(&column.name) {
        Expectation::Any if strata.contains(&normalise_name(&column.name)) => Expectation::Strata,
        // Without masks, a flag would show the coordinator that a few people at one site have a rare value.
        Expectation::Any => Expectation::CommonLevels(if spec.secure.is_some() { 1 } else { min_count }),
        declared => declared,
    };
    let mut names = std::collections::BTreeSet::new();
    // The second form of a column is not compared again.
    let expected = |column: &analyses::Column| {
        (
            column.clone(),
            if names.insert(column.name.clone()) { expectation(column) } else { Expectation::Strata },
        )
    };
    let columns: Vec<_> = context.columns.iter().map(expected).collect();
    let outcome = crate::study(spec).and_then(|study| {
        let (name, is_predicted) = study.compared_outcome()?;
        Some(analyses::site_comparison::comparison::Outcome {
            index: context.find("outcome", name).ok()?,
            is_predicted,
        })
    });
    analyses::site_comparison::with_outcome_comparison(analysis, &columns, outcome, min_count, sites)
}

fn analysis_column(column: &Column) -> analyses::Column {
    let kind = match &column.kind {
        ColumnKind::Number { mean, std, unit } => {
            analyses::ColumnKind::Number { mean: *mean, std: *std, unit: unit.clone() }
        }
        ColumnKind::YesNo {} => analyses::ColumnKind::YesNo,
        ColumnKind::Category { values } => analyses::ColumnKind::Category { levels: values.clone() },
    };
    analyses::Column { name: column.name.clone(), kind }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GLM: &str =
        "name = 'r'\ndata.name = 'ward'\n[analysis]\nkind = 'glm'\nfamily = 'logistic'\noutcome = 'ill'\n";
    const PRIVATE: &str = "name = 'r'\nanalysis = { kind = 'trees', outcome = 'ill', count = 7 }\n\
        privacy = { epsilon = 1, delta = 1e-5 }\n[data]\nname = 'ward'\n";
    const SCHEMA: &str = "[data.schema]\nversion = 1\nkind = 'table'\n\
        columns = [{ name = 'age', kind = 'number', range = [0, 100] }, { name = 'ill', kind = 'yes-no' }]\n";

    fn error(text: &str) -> String {
        RunSpec::from_toml(text).unwrap_err().to_string()
    }

    #[test]
    fn an_analysis_survives_the_wire_format() {
        for text in [GLM.to_owned(), format!("{PRIVATE}{SCHEMA}")] {
            let spec = RunSpec::from_toml(&text).unwrap();
            assert_eq!(RunSpec::from_json(&spec.to_job_json()).unwrap(), spec.for_workers());
        }
    }

    #[test]
    fn without_its_training_keys_a_stored_analysis_is_a_run_file_again() {
        for text in [format!("{GLM}[secure]"), format!("{PRIVATE}{SCHEMA}")] {
            let spec = RunSpec::from_toml(&text).unwrap();
            let mut shown = json!(spec);
            remove_training_keys(&mut shown);
            assert_eq!(deserialize(shown).unwrap(), spec);
        }
    }

    #[test]
    fn training_settings_are_rejected_in_both_formats() {
        assert!(error(&format!("rounds = 3\n{GLM}")).contains("`rounds`"));
        assert!(error(&format!("{GLM}[cohort]\nfraction = 0.5\n")).contains("needs all of its sites"));
        assert!(error(&format!("{GLM}[secure]\nbits = 32\n")).contains("64 bits"));
        let mut spec = RunSpec::from_toml(GLM).unwrap();
        spec.evaluation.federated = true;
        assert!(RunSpec::from_json(&spec.to_json()).unwrap_err().detail.contains("no training settings"));
    }

    #[test]
    fn the_survey_adds_rounds_for_itself_and_for_an_evaluation() {
        let with = |survey: &str, held_out: &str| {
            format!("{}{held_out}\n{SCHEMA}", PRIVATE.replace("1e-5", &format!("1e-5{survey}")))
        };
        let (survey, held_out) = (", survey = true", "held_out = 'content'");
        for (text, rounds) in [(with("", ""), 11), (with(survey, ""), 11), (with(survey, held_out), 12)] {
            let spec = RunSpec::from_json(&RunSpec::from_toml(&text).unwrap().to_job_json()).unwrap();
            let plan = PlannedAnalysis::new(&spec).unwrap();
            assert_eq!([spec.rounds, plan.analysis.limits().rounds.into()], [rounds; 2]);
        }
        let curves = "'kaplan-meier', time = 'age', event = 'ill'";
        let unused = with(survey, "").replace("'trees', outcome = 'ill', count = 7", curves);
        assert!(error(&unused).starts_with("privacy.survey:"));
    }

    #[test]
    fn a_private_analysis_has_one_charged_round_per_release() {
        assert!(error(PRIVATE).starts_with("data.schema:"));
        assert!(
            error(&format!("{GLM}[privacy]\nepsilon = 1\ndelta = 1e-5\n").replace("logistic", "poisson"))
                .contains("no differentially private")
        );
        let spec = RunSpec::from_toml(&format!("{PRIVATE}{SCHEMA}")).unwrap();
        assert!(spec.charges_workers() && !spec.asks_for_schema());
        assert_eq!(PlannedAnalysis::new(&spec).unwrap().round_limit, 11);
        // A coordinator must not obtain more answers than the noise was calibrated for, or claim amplification.
        let sampled = spec.to_json().replace(r#"{"kind":"everyone"}"#, r#"{"kind":"poisson","rate":0.1}"#);
        assert_eq!(RunSpec::from_json(&sampled).unwrap_err().key, "privacy");
        assert!(RunSpec::from_json(&RunSpec { rounds: 12, ..spec }.to_json()).is_err());
    }
}
