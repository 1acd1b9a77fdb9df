//! The row filters (`data.where`) and derived variables (`data.derive`) of a run.

use crate::{
    RunSpec, SpecError,
    check::require,
    schema::{DeclaredVariable, DeclaredVariables, SchemaContent, normalise_name},
};
use causes::EscapeName;
use expressions::{Expression, Type};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The built-in variable that holds the name of each row's site.
pub const SITE: &str = "site";
pub(crate) const WHERE: &str = "data.where";
pub(crate) const DERIVE: &str = "data.derive";
const MAX_FILTERS: usize = 32;
const MAX_DERIVED: usize = 64;

/// What a run computes from each row of a table. Exported models store it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cohort {
    #[serde(rename = "where", skip_serializing_if = "Vec::is_empty")]
    filters: Vec<String>,
    #[serde(rename = "derive", skip_serializing_if = "BTreeMap::is_empty")]
    derived: BTreeMap<String, String>,
    /// The declared values of variables, by normalised name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    values: BTreeMap<String, Vec<String>>,
    /// The ranges to which a private run clamps its derived variables.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    ranges: BTreeMap<String, [f64; 2]>,
}

/// A [`Cohort`] with its expressions parsed.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ParsedCohort {
    /// The derived variables. Each comes after those that it reads.
    pub derived: Vec<(String, Expression)>,
    /// The filters, in the order of the run file.
    pub filters: Vec<Expression>,
}

fn is_same(one: &str, other: &str) -> bool {
    normalise_name(one) == normalise_name(other)
}

impl Cohort {
    /// Returns the filters and derived variables of a run.
    pub fn for_run(spec: &RunSpec) -> Self {
        let mut cohort = Self {
            filters: spec.data.filters.clone(),
            derived: spec.data.derived.clone(),
            ..Self::default()
        };
        if let Some(Ok(study)) = spec
            .analyses
            .as_ref()
            .filter(|all| all.values().any(|keys| keys.contains_key("where")))
            .map(analyses::study::Study::parse)
        {
            cohort.derived.extend(study.row_filters());
        }
        if cohort.is_empty() {
            return cohort;
        }
        let declared = DeclaredVariables::from_spec(spec);
        let categories = declared.iter().filter(|(_, variable)| variable.is_listed());
        cohort.values =
            categories.map(|(name, variable)| (normalise_name(name), variable.values().to_vec())).collect();
        let clamped = cohort.derived.keys().filter(|_| spec.privacy.is_some());
        cohort.ranges =
            clamped.filter_map(|name| Some((name.clone(), declared.get(name)?.range()?))).collect();
        cohort
    }

    /// Returns whether a run's expressions select rows whose number must stay secret, because the sites add noise.
    pub fn has_secret_size(spec: &RunSpec) -> bool {
        spec.charges_workers() && !Self::for_run(spec).is_empty()
    }

    /// Reads the cohort from the JSON of a model or of its schema. It is empty if the run had none.
    pub fn from_model(json: &str) -> Result<Self, SpecError> {
        let stored = analyses::cohort::stored_definition(json).map(serde_json::from_value).transpose();
        stored.map(Option::unwrap_or_default).map_err(|error| SpecError::new("cohort", error.to_string()))
    }

    /// Adds the cohort to the JSON of a model's schema.
    pub(crate) fn store_in(&self, json: String) -> String {
        if self.is_empty() {
            json
        } else {
            analyses::cohort::with_definition(&json, &serde_json::json!(self))
        }
    }

    /// Makes an analysis count the excluded rows, and store the cohort in its models.
    pub(crate) fn wrap(
        &self,
        inner: Box<dyn analyses::Analysis>,
        min_count: Option<u64>,
    ) -> Box<dyn analyses::Analysis> {
        if self.is_empty() {
            return inner;
        }
        analyses::cohort::with_cohort(inner, &self.filters, &self.derived, serde_json::json!(self), min_count)
    }

    /// Returns `spec` with these filters and derived variables in place of its own.
    pub fn attach_to(self, mut spec: RunSpec) -> RunSpec {
        (spec.data.filters, spec.data.derived) = (self.filters, self.derived);
        spec
    }

    /// Returns whether there is neither a filter nor a derived variable.
    pub fn is_empty(&self) -> bool {
        self.filters.is_empty() && self.derived.is_empty()
    }

    /// Returns `data.where`.
    pub fn filters(&self) -> &[String] {
        &self.filters
    }

    /// Returns `data.derive`.
    pub fn derived(&self) -> &BTreeMap<String, String> {
        &self.derived
    }

    /// Returns the values that the run declares for a variable.
    pub fn declared_values(&self, name: &str) -> &[String] {
        self.values.get(&normalise_name(name)).map_or(&[], Vec::as_slice)
    }

    /// Returns the range to which a derived variable is clamped.
    pub fn range(&self, name: &str) -> Option<[f64; 2]> {
        self.ranges.get(name).copied()
    }

    /// Returns the table's columns that the expressions read. It is empty if one is invalid.
    pub fn inputs(&self) -> Vec<String> {
        self.parse().unwrap_or_default().inputs()
    }

    /// Takes the derived variables of `earlier` if there are none.
    #[must_use]
    pub fn or_derived_from(self, earlier: Self) -> Self {
        if self.derived.is_empty() { Self { derived: earlier.derived, ..self } } else { self }
    }

    /// Drops the filters.
    #[must_use]
    pub fn without_filters(self) -> Self {
        Self { filters: Vec::new(), ..self }
    }

    /// Drops the derived variables that neither the filters nor `columns` need.
    pub fn restricted_to(mut self, columns: &[&str]) -> Result<Self, SpecError> {
        let parsed = self.parse()?;
        let mut needed = columns.to_vec();
        needed.extend(parsed.filters.iter().flat_map(Expression::columns).map(String::as_str));
        for (name, expression) in parsed.derived.iter().rev() {
            if needed.iter().any(|column| is_same(column, name)) {
                needed.extend(expression.columns().iter().map(String::as_str));
            } else {
                self.derived.remove(name);
            }
        }
        Ok(self)
    }

    /// Parses and validates the expressions.
    pub fn parse(&self) -> Result<ParsedCohort, SpecError> {
        for (key, count, limit) in
            [(WHERE, self.filters.len(), MAX_FILTERS), (DERIVE, self.derived.len(), MAX_DERIVED)]
        {
            require(count <= limit, key, || format!("has {count} entries, expected at most {limit}"))?;
        }
        let mut parsed = ParsedCohort::default();
        for (number, text) in (1..).zip(&self.filters) {
            let filter =
                Expression::parse(text).and_then(|filter| filter.check_condition(&[]).map(|()| filter));
            parsed
                .filters
                .push(filter.map_err(|error| SpecError::new(WHERE, format!("filter {number}: {error}")))?);
        }
        let mut pending: Vec<(String, Expression)> = Vec::new();
        for (name, text) in &self.derived {
            let key = &format!("{DERIVE}.{}", name.escape_name());
            let is_name =
                name.len() <= 100 && name.contains(char::is_alphanumeric) && !name.contains(char::is_control);
            require(is_name, key, || "expected a name of up to 100 bytes, with a letter or digit".into())?;
            require(!pending.iter().any(|(other, _)| is_same(other, name)), key, || {
                "only case or punctuation sets it apart from another derived variable; rename it".into()
            })?;
            pending.push((
                name.clone(),
                Expression::parse(text).map_err(|error| SpecError::new(key, error.to_string()))?,
            ));
        }
        while !pending.is_empty() {
            let waiting: BTreeSet<String> = pending.iter().map(|(name, _)| normalise_name(name)).collect();
            // In its own definition, a name means the table's column.
            let is_ready = |(name, expression): &(String, Expression)| {
                expression
                    .columns()
                    .iter()
                    .all(|input| !waiting.contains(&normalise_name(input)) || is_same(input, name))
            };
            let next = pending.iter().position(is_ready).ok_or_else(|| {
                let names: Vec<&str> = pending.iter().map(|(name, _)| name.as_str()).collect();
                SpecError::new(
                    DERIVE,
                    format!("`{}` depend on each other in a cycle; rename one", names.join("`, `")),
                )
            })?;
            parsed.derived.push(pending.remove(next));
        }
        Ok(parsed)
    }
}

impl ParsedCohort {
    /// Returns the table's columns that the expressions read.
    pub fn inputs(&self) -> Vec<String> {
        let named = self
            .filters
            .iter()
            .flat_map(Expression::columns)
            .chain(self.derived.iter().map(|(name, _)| name));
        self.trace(named.map(String::as_str).collect())
    }

    /// Returns the table's columns from which a variable is computed. A variable that is not derived is its own source.
    pub fn sources(&self, name: &str) -> Vec<String> {
        self.trace(BTreeSet::from([name]))
    }

    fn trace<'a>(&'a self, mut names: BTreeSet<&'a str>) -> Vec<String> {
        for (name, expression) in self.derived.iter().rev() {
            let (before, name) = (names.len(), normalise_name(name));
            names.retain(|other| normalise_name(other) != name);
            if names.len() < before {
                names.extend(expression.columns().iter().map(String::as_str));
            }
        }
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns the texts that any expression compares a column with.
    pub(crate) fn compared_texts(&self, column: &str) -> Vec<&str> {
        let expressions = self.derived.iter().map(|(_, expression)| expression).chain(&self.filters);
        let texts = expressions.filter_map(|expression| {
            Some(
                expression
                    .compared_texts(expression.columns().iter().position(|name| is_same(name, column))?),
            )
        });
        texts.flatten().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the constants that a column is compared with and that are not among `values`, as they are written. The column is
    /// the table's, or with `is_declared` the variable that may have replaced it.
    pub(crate) fn unknown_constants(
        &self,
        column: &str,
        values: &[String],
        is_declared: bool,
    ) -> Vec<String> {
        use crate::schema::{POOLED_VALUE, normalise_value, parse_bool};
        let number = |text: &str| text.parse::<f64>().ok().or(parse_bool(text).map(f64::from));
        let is_replaced = self.derived.iter().any(|(name, _)| is_same(name, column));
        let derived =
            self.derived.iter().filter(|(name, _)| !is_replaced || is_same(name, column) != is_declared);
        let filters = self.filters.iter().filter(|_| !is_replaced || is_declared);
        let mut unknown = BTreeSet::new();
        for expression in derived.map(|(_, expression)| expression).chain(filters) {
            let Some(index) = expression.columns().iter().position(|name| is_same(name, column)) else {
                continue;
            };
            for constant in expression.compared_constants(index) {
                let (text, amount) =
                    (constant.text(), constant.text().map_or(Some(constant.number()), number));
                let matches = |value: &String| {
                    value == POOLED_VALUE
                        || text.is_some_and(|text| normalise_value(text) == normalise_value(value))
                        || amount.is_some() && amount == number(value)
                };
                if !values.iter().any(matches) {
                    unknown.insert(
                        text.map_or_else(|| constant.number().to_string(), |text| format!("'{text}'")),
                    );
                }
            }
        }
        unknown.into_iter().collect()
    }

    /// Returns whether two variables are computed from a common column.
    pub fn share_a_source(&self, one: &str, other: &str) -> bool {
        let sources = self.sources(one);
        self.sources(other).iter().any(|column| sources.iter().any(|source| is_same(source, column)))
    }
}

/// Returns the JSON of a model's schema, with the run's cohort and declarations.
pub(crate) fn model_schema(spec: &RunSpec, schema: &crate::schema::Schema) -> String {
    let mut json = Cohort::for_run(spec).store_in(schema.to_json());
    DeclaredVariables::store_in(spec, &mut json);
    crate::held_out::ContentSplit::store_in(spec, &mut json);
    json
}

/// Returns whether a run's analyses or expressions name [`SITE`].
pub fn names_site(spec: &RunSpec) -> bool {
    analyses_site(spec) || Cohort::for_run(spec).inputs().iter().any(|name| is_same(name, SITE))
}

/// Returns whether a run's analyses name [`SITE`].
pub fn analyses_site(spec: &RunSpec) -> bool {
    crate::study(spec).is_some_and(|study| {
        [study.named_columns(), study.identifier_columns()].concat().iter().any(|name| is_same(name, SITE))
    })
}

/// Checks the expressions against the variables that are declared as text. A declared number may also be a date.
fn check_types(parsed: &ParsedCohort, declared: &DeclaredVariables) -> Result<(), SpecError> {
    let types = |expression: &Expression, defined: Option<&str>| -> Vec<Type> {
        // In its own definition, a name means the table's column, which the declaration does not describe.
        let is_text = |name: &str| {
            defined.is_none_or(|own| !is_same(own, name))
                && declared.get(name).is_some_and(DeclaredVariable::is_text)
        };
        expression
            .columns()
            .iter()
            .map(|name| if is_text(name) { Type::Text } else { Type::Unknown })
            .collect()
    };
    for (name, expression) in &parsed.derived {
        let checked = expression.check(&types(expression, Some(name.as_str())));
        checked.map_err(|error| SpecError::new(&format!("{DERIVE}.{name}"), error.to_string()))?;
    }
    for (number, filter) in (1..).zip(&parsed.filters) {
        let checked = filter.check_condition(&types(filter, None));
        checked.map_err(|error| SpecError::new(WHERE, format!("filter {number}: {error}")))?;
    }
    Ok(())
}

/// Refuses a constant that is not among the declared values of its column. Stored runs are not checked, so that they open.
pub(crate) fn check_constants(spec: &RunSpec) -> Result<(), SpecError> {
    let parsed = Cohort::for_run(spec).parse()?;
    for (name, variable) in
        DeclaredVariables::from_spec(spec).iter().filter(|(_, variable)| variable.is_listed())
    {
        let unknown = parsed.unknown_constants(name, variable.values(), true);
        require(unknown.is_empty(), &format!("data.variables.{name}"), || {
            format!(
                "an expression compares the column with {}, but its values are {}; correct one of them",
                unknown.join(", "),
                variable.values().join(", ")
            )
        })?;
    }
    Ok(())
}

/// Validates the `where` of each analysis.
fn check_row_filters(spec: &RunSpec) -> Result<(), SpecError> {
    for analysis in crate::study(spec).iter().flat_map(analyses::study::Study::analyses) {
        let key = analysis.filter_key();
        for text in analysis.filters() {
            Expression::parse(text)
                .and_then(|filter| filter.check_condition(&[]))
                .map_err(|error| SpecError::new(&key, error.to_string()))?;
            require(spec.privacy.is_none(), &key, || {
                "a private run has one cohort; move the filter to `data.where`".into()
            })?;
        }
    }
    Ok(())
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let cohort = Cohort::for_run(spec);
    if cohort.is_empty() {
        return Ok(());
    }
    check_row_filters(spec)?;
    let parsed = cohort.parse()?;
    let key = if cohort.filters.is_empty() { DERIVE } else { WHERE };
    let reads_data = spec.analysis.is_some() || spec.model.is_built_in();
    let is_table =
        spec.data.schema.as_ref().is_none_or(|schema| matches!(schema.content(), SchemaContent::Table(_)));
    require(reads_data && is_table, key, || {
        "applies only to analyses and built-in models on tables, because other models load their own data; remove the key".into()
    })?;
    check_types(&parsed, &DeclaredVariables::from_spec(spec))?;
    let Some(study) = crate::study(spec) else { return Ok(()) };
    for (outcome, named) in analyses::cohort::outcomes_with_default_columns(&study) {
        let mut candidates = parsed.sources(outcome).into_iter().chain(cohort.derived.keys().cloned());
        let leaks = |column: &String| {
            !analyses::study::row_filter::is_row_filter(column)
                && !named.iter().any(|name| is_same(name, column))
                && parsed.share_a_source(outcome, column)
        };
        if let Some(column) = candidates.find(leaks) {
            return Err(SpecError::new(
                DERIVE,
                format!(
                    "`{column}` would be a default predictor of `{outcome}`, although both come from the same column; list the \
                 predictors, or give the derived variable the name of the column that it replaces"
                ),
            ));
        }
    }
    Ok(())
}
