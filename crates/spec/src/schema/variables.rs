//! `[data.variables]`: the values, units, ranges and labels that a run declares for some of its columns.

use super::{
    Column, ColumnKind, POOLED_VALUE, Schema, SchemaContent, TableSchema, VALUES_MAX, are_distinct,
    is_same_name, placeholder_label, uniform_scale,
};
use crate::{RunSpec, SpecError, check::require};
use analyses::site_comparison::Expectation;
use causes::EscapeName;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::Value;
use std::collections::BTreeMap;

pub(crate) const KEY: &str = "data.variables";
/// The key of the declarations in a model file.
const MODEL_KEY: &str = "declared";
/// Marks a model with expressions or dates that was fitted on the exact text of codes and on local dates.
const EXACT_KEY: &str = "exact_cells";

/// The `values` of a column whose values a private run finds.
const SURVEY: &str = "survey";
/// The values that such a column has until then.
const UNSURVEYED: [&str; 2] = ["(not surveyed)", POOLED_VALUE];
/// The longest value that a survey counts, in bytes.
const SURVEYED_BYTES: usize = 200;

/// Returns whether a survey may find this value.
pub fn is_surveyable(value: &str) -> bool {
    is_printable(value) && value.len() <= SURVEYED_BYTES && !UNSURVEYED.contains(&value)
}

/// Returns whether these values only stand for those that a survey will find.
pub fn are_unsurveyed(values: &[String]) -> bool {
    values == UNSURVEYED
}

impl ColumnKind {
    /// Returns whether this is a category whose values a survey has yet to find.
    pub fn is_unsurveyed(&self) -> bool {
        matches!(self, Self::Category { values } if are_unsurveyed(values))
    }
}

/// Returns whether the JSON of a model or schema is from a release that read codes by their value and dates in UTC, and
/// whether that can affect the model.
pub fn reads_cells_by_value(json: &str) -> bool {
    // Allowed text match: the unit of a date column, in any kind of model.
    let is_affected = analyses::cohort::stored_definition(json).is_some() || json.contains("days since 1970");
    is_affected && analyses::cohort::stored_entry(json, EXACT_KEY).is_none()
}

/// What a run declares about one column.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeclaredVariable {
    /// All values of a categorical column, as text or numbers. The first is the reference level. None is dropped as rare,
    /// and values that differ only in letter case are kept apart. With `"survey"`, a private run finds the frequent values by
    /// noised counts, within its ε and δ.
    #[serde(deserialize_with = "values_as_text", serialize_with = "written_values")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<WrittenValues>")]
    values: Option<Vec<String>>,
    /// The unit of a numeric column. A table that states another unit is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    unit: Option<String>,
    /// The lowest and the highest plausible value of a numeric column. Training refuses other values, and an analysis
    /// flags them. A private run takes the column's scale from the range instead, or starts `privacy.survey` from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    range: Option<[f64; 2]>,
    /// The column's name in the tables and plots of an analysis. Default: the name of the column.
    #[serde(skip_serializing_if = "Option::is_none")]
    label: Option<String>,
    /// Whether training predicts this column, at every site that sets no `label`. A private run without `[data.schema]` needs one target. An analysis
    /// ignores it. Default: `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    target: bool,
}

/// A list of values, or `"survey"`.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a list of values, or \"survey\"")]
#[schemars(inline)]
enum WrittenValues {
    Listed(Vec<Value>),
    Surveyed(SurveyWord),
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum SurveyWord {
    /// A private run finds the values.
    Survey,
}

#[expect(clippy::ref_option, reason = "serde passes a reference")]
fn written_values<S: serde::Serializer>(values: &Option<Vec<String>>, to: S) -> Result<S::Ok, S::Error> {
    if values.as_deref().is_some_and(are_unsurveyed) {
        to.serialize_str(SURVEY)
    } else {
        values.serialize(to)
    }
}

fn values_as_text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    let text = |value| match value {
        Value::String(text) => Ok(text),
        Value::Bool(answer) => Ok(answer.to_string()),
        // Tables spell the code 1.0 as `1`.
        other => other.as_f64().map(|code| code.to_string()).ok_or_else(|| {
            D::Error::custom(format!("`values` has the entry {other}, expected text or a number"))
        }),
    };
    match WrittenValues::deserialize(from)? {
        WrittenValues::Listed(values) => values.into_iter().map(text).collect::<Result<_, _>>().map(Some),
        WrittenValues::Surveyed(_) => Ok(Some(UNSURVEYED.map(str::to_owned).into())),
    }
}

impl DeclaredVariable {
    /// Returns the values of a categorical column, and otherwise an empty slice.
    pub fn values(&self) -> &[String] {
        self.values.as_deref().unwrap_or_default()
    }

    /// Returns whether a private run finds the column's values.
    pub fn is_surveyed(&self) -> bool {
        are_unsurveyed(self.values())
    }

    /// Returns whether the run file lists the column's values.
    pub(crate) fn is_listed(&self) -> bool {
        self.values.is_some() && !self.is_surveyed()
    }

    /// Returns the unit of measurement.
    pub fn unit(&self) -> Option<&str> {
        self.unit.as_deref()
    }

    /// Returns the lowest and the highest plausible value.
    pub fn range(&self) -> Option<[f64; 2]> {
        self.range
    }

    /// Returns the name for tables and plots.
    pub fn label(&self) -> Option<&str> {
        self.label.as_deref()
    }

    /// Returns the column's type, if the declaration implies one. A number is scaled by its range.
    pub fn kind(&self) -> Option<ColumnKind> {
        if let Some(values) = self.values.clone() {
            return Some(ColumnKind::Category { values });
        }
        let (mean, std) = self.range.map_or((0.0, 1.0), uniform_scale);
        self.is_numeric().then(|| ColumnKind::Number { mean, std, unit: self.unit.clone() })
    }

    /// Returns whether the values are words that an expression cannot also read as numbers, dates or conditions.
    pub(crate) fn is_text(&self) -> bool {
        self.values().iter().all(|value| value.starts_with(char::is_alphabetic))
            && self.values().iter().any(|value| super::parse_bool(value).is_none())
    }

    fn is_numeric(&self) -> bool {
        self.unit.is_some() || self.range.is_some()
    }

    fn check(&self, key: &str) -> Result<(), SpecError> {
        require(self.values.is_none() || !self.is_numeric(), key, || {
            "`values` declares categories, but `unit` and `range` declare a number; remove one of them".into()
        })?;
        let is_complete =
            |values: &Vec<String>| (1..=VALUES_MAX).contains(&values.len()) && are_distinct(values);
        require(self.values.as_ref().is_none_or(is_complete), &format!("{key}.values"), || {
            format!("expected 1 to {VALUES_MAX} values, all distinct")
        })?;
        let is_ordered = |[low, high]: [f64; 2]| low < high && (high - low).is_finite();
        require(self.range.is_none_or(is_ordered), &format!("{key}.range"), || {
            "expected `[lowest, highest]`, with the first number below the second".into()
        })?;
        let mut texts = self.values().iter().chain(&self.unit).chain(&self.label);
        require(texts.all(|text| is_printable(text)), key, || {
            "a value, unit or label is empty or has a control character; correct it".into()
        })
    }

    fn fits(&self, kind: &ColumnKind) -> bool {
        match kind {
            ColumnKind::Number { unit, .. } => {
                self.values.is_none() && (self.unit.is_none() || self.unit == *unit)
            }
            ColumnKind::Category { .. } if self.is_surveyed() => true,
            _ => self.kind().is_none_or(|declared| declared == *kind),
        }
    }

    /// Returns the values of a site that match no declared value in any spelling.
    pub(super) fn undeclared<'a>(&self, reported: &'a [String]) -> Vec<&'a str> {
        let known: std::collections::BTreeSet<_> =
            self.values().iter().map(|value| super::normalise_value(value)).collect();
        // A site whose codes are all whole numbers reports `250.00` as `250`.
        let is_numeral = |value: &str| {
            value.parse::<i64>().is_ok_and(|code| {
                known.iter().any(|other| other.contains('.') && other.parse() == Ok(code as f64))
            })
        };
        let is_unknown = |value: &&str| {
            *value != POOLED_VALUE
                && !known.contains(&super::normalise_value(value))
                && !is_numeral(value)
                && !value.strip_suffix(".0").is_some_and(|code| known.contains(code))
        };
        let takes_all = known.contains(POOLED_VALUE);
        let is_coded =
            |value: &str| super::is_zero_and_one(self.values()) && super::binary_code(value).is_some();
        reported
            .iter()
            .map(String::as_str)
            .filter(|value| !takes_all && is_unknown(value) && !is_coded(value))
            .collect()
    }
}

fn is_printable(text: &str) -> bool {
    !text.trim().is_empty() && !text.contains(char::is_control)
}

/// The variables that a run declares, by column name.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DeclaredVariables(BTreeMap<String, DeclaredVariable>);

impl DeclaredVariables {
    /// Returns a run's `[data.variables]`, which may be empty.
    pub fn from_spec(spec: &RunSpec) -> Self {
        let mut declared = spec.data.variables.clone().unwrap_or_default();
        // As in R, the intervals of `cut` keep their order, and the lowest is the reference.
        for (name, text) in spec.data.derived.iter().filter(|(_, text)| text.to_lowercase().contains("cut")) {
            let Ok(expression) = expressions::Expression::parse(text) else { continue };
            let Some(labels) = expression.cut_labels() else { continue };
            let key = declared.keys().find(|other| is_same_name(other, name)).unwrap_or(name).clone();
            let variable = declared.entry(key).or_default();
            if variable.values.is_none() && !variable.is_numeric() && labels.len() > 1 {
                variable.values = Some(labels.into_iter().map(str::to_owned).collect());
            }
        }
        Self(declared)
    }

    /// Reads the declarations in the JSON of a model or of its schema.
    pub fn from_model(json: &str) -> Self {
        let stored = analyses::cohort::stored_entry(json, MODEL_KEY);
        Self(stored.and_then(|entry| serde_json::from_value(entry).ok()).unwrap_or_default())
    }

    /// Adds to the JSON of a model what its columns do not show: ranges, units, and the values that expressions read.
    pub(crate) fn store_in(spec: &RunSpec, json: &mut String) {
        let (Self(mut declared), inputs) = (Self::from_spec(spec), crate::Cohort::for_run(spec).inputs());
        declared.retain(|name, variable| {
            variable.is_numeric()
                || variable.values.is_some() && inputs.iter().any(|input| is_same_name(input, name))
        });
        if !declared.is_empty() {
            *json = analyses::cohort::with_entry(json, MODEL_KEY, &serde_json::json!(declared));
        }
        if reads_cells_by_value(json) {
            *json = analyses::cohort::with_entry(json, EXACT_KEY, &true.into());
        }
    }

    /// Returns whether no variable is declared.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the declaration of a column. An exact match is preferred to another spelling of the name.
    pub fn get(&self, name: &str) -> Option<&DeclaredVariable> {
        self.0.get(name).or_else(|| Some(self.iter().find(|(declared, _)| is_same_name(declared, name))?.1))
    }

    /// Iterates over the declarations in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &DeclaredVariable)> + Clone {
        self.0.iter().map(|(name, variable)| (name.as_str(), variable))
    }

    /// Returns the column that training predicts, if the run names it.
    pub fn target(&self) -> Option<&str> {
        self.iter().find(|(_, variable)| variable.target).map(|(name, _)| name)
    }

    /// Returns the label of each column that has one.
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.iter().filter_map(|(name, variable)| Some((name.to_owned(), variable.label.clone()?))).collect()
    }

    pub(crate) fn expectation(&self, name: &str) -> Expectation {
        match self.get(name) {
            Some(DeclaredVariable { values: Some(_), .. }) => Expectation::Levels,
            Some(DeclaredVariable { range: Some(range), .. }) => Expectation::Range(*range),
            _ => Expectation::Any,
        }
    }

    /// Builds the schema of a private run, which cannot negotiate one.
    pub(crate) fn to_schema(&self, is_analysis: bool) -> Result<Schema, SpecError> {
        let mut label =
            is_analysis.then(|| Column { name: placeholder_label().name, kind: ColumnKind::YesNo {} });
        let mut columns = Vec::new();
        for (name, variable) in self.iter() {
            let kind = variable.kind().filter(|_| variable.values.is_some() || variable.range.is_some());
            let advice = "a private run cannot measure its columns; add a `range`, a list of `values`, or `values = \"survey\"`";
            let kind = kind.ok_or_else(|| SpecError::new(&format!("{KEY}.{name}"), advice))?;
            let column = Column { name: name.to_owned(), kind };
            if variable.target && !is_analysis {
                label = Some(column);
            } else {
                columns.push(column);
            }
        }
        let advice = "a private run uses only the declared columns; declare its inputs, and the column to predict \
                      with `target = true`";
        let label = label.filter(|_| !columns.is_empty()).ok_or_else(|| SpecError::new(KEY, advice))?;
        let table = TableSchema { label, columns };
        table.check().map_err(|problem| SpecError::new(KEY, problem))?;
        Ok(table.into())
    }

    fn check_schema(&self, schema: &Schema, is_analysis: bool) -> Result<(), SpecError> {
        let SchemaContent::Table(table) = schema.content() else {
            return Err(SpecError::new(KEY, "applies only to tables; remove the section"));
        };
        let columns: Vec<&Column> = table.columns.iter().chain([&table.label]).collect();
        // An empty declaration only asks each site for the column, which the negotiation may find useless.
        for (name, variable) in self.iter().filter(|(_, variable)| **variable != DeclaredVariable::default())
        {
            let key = format!("{KEY}.{name}");
            let found = super::find_name(columns.iter().map(|column| column.name.as_str()), name);
            let column = found.map(|index| columns[index]).filter(|column| is_same_name(&column.name, name));
            let problem = "the run's schema has no such column; correct the name, or remove the declaration";
            let column = column.ok_or_else(|| SpecError::new(&key, problem))?;
            require(variable.fits(&column.kind), &key, || {
                "`[data.schema]` gives this column another type, unit or list of values; make them equal"
                    .into()
            })?;
            require(!variable.target || is_analysis || *column == table.label, &key, || {
                format!(
                    "is the target, but the run predicts `{}`; a site's `label`, `classes`, `use` or `exclude` overrides the run",
                    table.label.name.escape_name()
                )
            })?;
        }
        Ok(())
    }
}

/// Gives a private run without a schema the one that its declarations imply.
pub(crate) fn complete_schema(spec: &mut RunSpec) -> Result<(), SpecError> {
    let declared = DeclaredVariables::from_spec(spec);
    if spec.privacy.is_none() || spec.data.schema.is_some() || declared.is_empty() {
        return Ok(());
    }
    check(spec)?;
    let named = crate::ColumnSelection::for_run(spec).map_or_default(|selection| selection.named);
    let missing: Vec<_> =
        named.into_iter().map(|column| column.name).filter(|name| declared.get(name).is_none()).collect();
    require(missing.is_empty(), KEY, || {
        format!("a private run cannot measure its columns; also declare `{}`", missing.join("`, `"))
    })?;
    spec.data.schema = Some(declared.to_schema(spec.analysis.is_some())?);
    Ok(())
}

/// Validates the declarations, and compares them with the run's schema if that is known.
pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let declared = DeclaredVariables::from_spec(spec);
    if declared.is_empty() {
        return Ok(());
    }
    let is_analysis = spec.analysis.is_some();
    require(is_analysis || spec.model.is_built_in(), KEY, || {
        "applies only to analyses and to built-in models on tables; remove the section".into()
    })?;
    for (name, variable) in declared.iter() {
        require(is_printable(name), KEY, || format!("expected the name of a column, found {name:?}"))?;
        variable.check(&format!("{KEY}.{name}"))?;
        let has_noise = spec.pipeline().noise() == Some(crate::plan::Noise::Records);
        require(!variable.is_surveyed() || has_noise, &format!("{KEY}.{name}.values"), || {
            "\"survey\" needs a private analysis or `dp_sgd`; list the values, or remove the declaration"
                .into()
        })?;
    }
    let targets = declared.iter().filter(|(_, variable)| variable.target).count();
    require(targets <= 1, KEY, || "a run has at most one `target`; remove the others".into())?;
    spec.data.schema.as_ref().map_or(Ok(()), |schema| declared.check_schema(schema, is_analysis))
}
