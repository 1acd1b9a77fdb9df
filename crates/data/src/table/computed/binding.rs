//! Attaches a run's filters, derived variables and `site` to a source, and applies the owner's exclusions to them.

use super::{is_same, public_error};
use crate::{
    DataError, DataSource,
    table::{TableOptions, TableReadError, typing::label},
};
use serde::{Deserialize, Serialize};
use spec::{
    Cohort, ParsedCohort, RunSpec, SITE,
    schema::{DeclaredVariables, Schema, SchemaContent},
};

/// The name that a `key` column called `site` takes, to make room for the built-in variable.
pub(super) const CLIENT: &str = "(site key)";

/// The part of a run that changes how a table is read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunBinding {
    pub(super) cohort: Cohort,
    pub(super) site: Option<BuiltInSite>,
    pub(super) is_training: bool,
    /// The owner's `use`, before the run's variables were added to it.
    pub(super) owners_use: Vec<String>,
    /// The columns in the owner's `types`. Any others come from the run's declarations.
    pub(super) owners_types: Vec<String>,
    /// The run's `[data.variables]`.
    pub(super) declared: Vec<(String, spec::schema::DeclaredVariable)>,
}

/// The variable `site`, for tables that have no such column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BuiltInSite {
    /// The worker's name. In a simulation, it is each row's `key` or the table's name.
    pub(super) worker: Option<String>,
    /// Whether it becomes a column. Otherwise only expressions see it.
    pub(super) is_column: bool,
}

impl DataSource {
    /// Returns a source that applies a run's `data.derive` and `data.where`, and has the variable `site` if the run names
    /// it. `worker` is that variable's value, or `None` in a simulation. Opens no file.
    ///
    /// # Errors
    /// Fails if the source is not a table, or if an expression reads a column that the owner excludes.
    pub fn for_run(&self, spec: &RunSpec, worker: Option<&str>) -> Result<Self, DataError> {
        let site = BuiltInSite { worker: worker.map(str::to_owned), is_column: spec::analyses_site(spec) };
        self.bind(spec, spec::names_site(spec).then_some(site))
    }

    /// Like [`Self::for_run`], for the coordinator's own data, which belongs to no site.
    ///
    /// # Errors
    /// Those of [`Self::for_run`].
    pub fn for_central_evaluation(&self, spec: &RunSpec) -> Result<Self, DataError> {
        self.bind(spec, None)
    }

    /// Returns a source that leaves out the rows in `file`, or none.
    #[must_use]
    pub fn leaving_out(mut self, file: Option<std::path::PathBuf>) -> Self {
        use crate::table::left_out::RowTreatment;
        if let Self::Table(table) = &mut self {
            table.keys.run.rows = file.map_or(RowTreatment::KeepAll, RowTreatment::Remove);
        }
        self
    }

    /// Returns a source whose categories keep the spelling of numbers, as they do in every run.
    #[must_use]
    pub fn with_exact_codes(mut self) -> Self {
        if let Self::Table(table) = &mut self {
            table.keys.run.keeps_codes = true;
        }
        self
    }

    /// Returns a source that keeps the text of the columns that a run uses as names, and has the run's held-out rows.
    ///
    /// # Errors
    /// Fails if the options cannot be decoded, or if the run needs a table and the source is none.
    pub fn with_nominal_columns(&self, spec: &RunSpec) -> Result<Self, DataError> {
        let split = spec::held_out::ContentSplit::for_run(spec);
        let is_by_position = spec::held_out::is_by_position(spec);
        // Training writes a default rule without knowing the kind of data, so other kinds ignore it.
        let needs_table = split.is_some() && spec.pipeline().is_analysis();
        let has_columns = (split.is_some() || is_by_position) && spec.data.schema.is_some();
        let mut source = if needs_table || has_columns { self.as_table() } else { self.clone() };
        if needs_table && !matches!(source, Self::Table(_)) {
            let expected = "`table`, because `data.held_out` needs rows and columns".to_owned();
            return Err(DataError::Config { key: "kind", value: "not a table".to_owned(), expected });
        }
        if let Self::Table(table) = &mut source {
            let added = &mut table.keys.run;
            (added.split, added.is_by_position) = (split, is_by_position);
            added.keeps_codes = true;
            added.nominal = crate::table::parsing::exact_text::NominalColumns::for_run(spec);
            let of_model = added.declarations.iter().filter(|(_, variable)| !variable.values().is_empty());
            added.nominal.declared.extend(of_model.map(|(name, _)| name.clone()));
        }
        Ok(source)
    }

    fn bind(&self, spec: &RunSpec, site: Option<BuiltInSite>) -> Result<Self, DataError> {
        let run = RunBinding {
            cohort: Cohort::for_run(spec),
            site,
            is_training: !spec.pipeline().is_analysis(),
            declared: DeclaredVariables::from_spec(spec)
                .iter()
                .map(|(name, variable)| (name.to_owned(), variable.clone()))
                .collect(),
            ..RunBinding::default()
        };
        let source = self.with_nominal_columns(spec)?;
        if run.cohort.is_empty() && run.site.is_none() {
            return Ok(source);
        }
        let Self::Table(mut table) = source.as_table() else {
            let expected = "`table`, because `data.where`, `data.derive` and `site` need columns".to_owned();
            return Err(DataError::Config { key: "kind", value: "not a table".to_owned(), expected });
        };
        run.attach_to(&mut table.keys, spec.data.schema.as_ref()).map_err(DataError::Excluded)?;
        Ok(Self::Table(table))
    }
}

/// Returns options that also apply the cohort of an exported model.
///
/// # Errors
/// Fails if an expression is invalid, or reads a column that the options exclude.
pub fn with_cohort(mut keys: TableOptions, cohort: Cohort) -> Result<TableOptions, DataError> {
    if !cohort.is_empty() {
        RunBinding { cohort, ..RunBinding::default() }
            .attach_to(&mut keys, None)
            .map_err(DataError::Excluded)?;
    }
    Ok(keys)
}

impl RunBinding {
    pub(super) fn parse(&self) -> Result<ParsedCohort, TableReadError> {
        self.cohort.parse().map_err(|error| public_error("expression", &error.to_string()))
    }

    fn attach_to(mut self, keys: &mut TableOptions, schema: Option<&Schema>) -> Result<(), TableReadError> {
        if let Some(earlier) = keys.run.binding.take() {
            keys.only = earlier.owners_use;
        }
        let parsed = self.parse()?;
        self.site.take_if(|_| keys.alias_target(SITE).is_some());
        if self.site.is_some() && keys.key.as_ref().is_some_and(|key| is_same(key, SITE)) {
            keys.key = Some(CLIENT.to_owned());
        }
        for input in parsed.inputs() {
            let local = keys.local_name(&input);
            let may_be_built_in = self.site.is_some() && is_same(local, SITE);
            let is_allowed = keys.uses(local) || is_label(keys, local) || may_be_built_in;
            if let Some(key) = reserving_key(keys, local).or((!is_allowed).then_some("use")) {
                return Err(excluded(key, &input));
            }
        }
        let mut names = Vec::new();
        for (name, _) in &parsed.derived {
            let local = keys.local_name(name);
            if let Some(key) = reserving_key(keys, local) {
                let text = format!(
                    "`data.derive` defines `{name}`, which this site's `{}` reserves: choose another name",
                    crate::table::error::key_name(key)
                );
                return Err(public_error(key, &text));
            }
            if self.is_training {
                check_against_label(keys, &parsed, name, schema)?;
            }
            names.push(local.to_owned());
        }
        self.owners_use.clone_from(&keys.only);
        self.owners_types = keys.types.keys().cloned().collect();
        if !keys.only.is_empty() {
            keys.only.extend(names);
            keys.only.extend(self.site.iter().filter(|site| site.is_column).map(|_| SITE.to_owned()));
        }
        keys.run.binding = Some(self);
        Ok(())
    }
}

/// A derived variable must not bypass the owner's choice of the label.
fn check_against_label(
    keys: &TableOptions,
    parsed: &ParsedCohort,
    name: &str,
    schema: Option<&Schema>,
) -> Result<(), TableReadError> {
    if keys.label.is_none() || is_label(keys, keys.local_name(name)) {
        return Ok(());
    }
    if label::is_conventional(name) {
        return Err(fixed_label(name));
    }
    let Some(SchemaContent::Table(table)) = schema.map(Schema::content) else { return Ok(()) };
    let is_input = table.columns.iter().any(|column| is_same(&column.name, name));
    let source =
        parsed.sources(name).into_iter().find(|source| is_input && is_label(keys, keys.local_name(source)));
    source.map_or(Ok(()), |source| Err(excluded("label", &source)))
}

pub(super) fn is_label(keys: &TableOptions, local: &str) -> bool {
    keys.label.as_ref().is_some_and(|label| is_same(label, local))
}

/// Returns the key that keeps all runs away from a column.
pub(super) fn reserving_key(keys: &TableOptions, local: &str) -> Option<&'static str> {
    let is_key = keys.key.as_ref().is_some_and(|key| is_same(key, local));
    let reasons = [("person", keys.is_person(local)), ("leave_out", keys.leaves_out(local)), ("key", is_key)];
    reasons.into_iter().find_map(|(key, applies)| applies.then_some(key))
}

pub(super) fn excluded(key: &'static str, column: &str) -> TableReadError {
    let text = format!(
        "the run reads column `{column}`, which this site's `{}` does not allow: change the run file, or ask the site's owner",
        crate::table::error::key_name(key)
    );
    public_error(key, &text)
}

pub(super) fn fixed_label(name: &str) -> TableReadError {
    let text = format!(
        "`data.derive.{name}` would be the label, but this site's `label` fixes the column to predict: derive the variable \
         from that column alone, under the same name"
    );
    public_error("label", &text)
}
