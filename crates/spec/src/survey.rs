//! The survey with which a private run starts: the scales of numbers for DP-SGD, and the values that the run file does not list.
//!
//! Such a run starts with the schema that its declarations imply. Each site then surveys its columns with noise, and the pooled
//! result completes that schema, just as a negotiated one completes an ordinary run. Nothing else in the schema may change, so
//! an approval of the run file covers the result. An analysis surveys its scales in its own rounds.

use crate::{
    RunSpec, SpecError,
    check::require,
    plan::Noise,
    schema::{
        Column, ColumnKind, DeclaredVariables, Schema, SchemaContent, TableSchema, negotiation::Negotiation,
        uniform_scale,
    },
    surveyed_values,
};
use causes::{Code, Note};
use privacy::{
    site_scales::{SiteScales, pool},
    value_survey::FoundValues,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY: &str = "privacy.survey";

/// What one site sends.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SiteSurvey {
    /// The scales, if the run has [`ranges`].
    #[serde(flatten)]
    pub scales: Option<SiteScales>,
    /// The values of each of the [`columns`] that lists none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<FoundValues>,
}

/// Returns whether the run file asks for a survey of scales.
pub fn has_survey(spec: &RunSpec) -> bool {
    spec.privacy.as_ref().and_then(privacy::PrivacySpec::survey) == Some(true)
}

fn surveys_scales(spec: &RunSpec) -> bool {
    spec.analysis.is_none() && has_survey(spec)
}

/// Returns the schema that the declarations imply, if a survey before the first round completes it.
pub fn declared_schema(spec: &RunSpec) -> Option<Schema> {
    let is_surveyed = surveys_scales(spec) || surveyed_values::is_needed(spec);
    is_surveyed.then(|| DeclaredVariables::from_spec(spec).to_schema(spec.analysis.is_some()).ok()).flatten()
}

/// Returns the columns of [`declared_schema`], with the target of a training run last.
pub fn columns(spec: &RunSpec) -> Vec<Column> {
    let table = declared_schema(spec).as_ref().and_then(table_of);
    table.map_or_default(|it| {
        it.columns.into_iter().chain(spec.analysis.is_none().then_some(it.label)).collect()
    })
}

/// Returns the name and the declared range of each number that the sites of a training run survey, with the target last.
pub fn ranges(spec: &RunSpec) -> Vec<(String, [f64; 2])> {
    let (Some(mut table), declared) = (
        declared_schema(spec).as_ref().and_then(table_of).filter(|_| surveys_scales(spec)),
        DeclaredVariables::from_spec(spec),
    ) else {
        return Vec::new();
    };
    numbers(&mut table)
        .filter_map(|(name, ..)| Some((name.to_owned(), declared.get(name)?.range()?)))
        .collect()
}

/// Returns whether a run still has the schema of its declarations, which the survey will complete.
pub fn is_pending(spec: &RunSpec) -> bool {
    let is_current =
        |declared: Schema| spec.data.schema.as_ref().map(Schema::content) == Some(declared.content());
    declared_schema(spec).is_some_and(is_current)
        && (!ranges(spec).is_empty() || surveyed_values::is_needed(spec))
}

/// Returns the run's schema, unless the survey or the schema of given weights will replace it.
pub fn final_schema(spec: &RunSpec) -> Option<&Schema> {
    spec.data.schema.as_ref().filter(|_| !is_pending(spec))
}

/// Returns the run with the schema under which a site reads its rows for the survey.
///
/// A missing value is encoded like the mean. The middle of a range may be a common value, so the mean is moved off it. A
/// larger deviation keeps the reader from warning about values at one end of a wide range.
pub fn for_reading(spec: &RunSpec) -> RunSpec {
    let mut spec = spec.clone();
    if let Some(mut table) = declared_schema(&spec).as_ref().and_then(table_of) {
        numbers(&mut table).for_each(|(_, mean, std)| {
            (*mean, *std) = (*mean + *std * std::f64::consts::FRAC_1_PI, 2.0 * *std);
        });
        spec.data.schema = Some(table.into());
    }
    spec
}

/// Returns whether `schema` differs from the declared one only in what the survey finds.
pub fn fits(spec: &RunSpec, schema: &Schema) -> bool {
    let (Some(mut declared), Some(mut table)) =
        (declared_schema(spec).as_ref().and_then(table_of), table_of(schema))
    else {
        return false;
    };
    let has_scales = surveys_scales(spec);
    for (declared, found) in all_columns(&mut declared).zip(all_columns(&mut table)) {
        match (&mut declared.kind, &found.kind) {
            (ColumnKind::Number { mean, std, .. }, ColumnKind::Number { mean: centre, std: spread, .. })
                if has_scales =>
            {
                (*mean, *std) = (*centre, *spread);
            }
            (kind, ColumnKind::Category { .. }) if kind.is_unsurveyed() => kind.clone_from(&found.kind),
            _ => {}
        }
    }
    declared == table
}

/// Builds the run's schema from the surveys that its sites have sent as JSON. Fails if the declarations miss many rows.
pub(crate) fn merge(spec: &RunSpec, sent: BTreeMap<String, String>) -> Result<Negotiation, Vec<String>> {
    let mut table = declared_schema(spec).as_ref().and_then(table_of).ok_or_else(Vec::new)?;
    let (ranges, columns) = (ranges(spec), columns(spec));
    let categories = table.columns.iter().filter(|column| !matches!(column.kind, ColumnKind::Number { .. }));
    // No value is lacking in a column that lists none.
    let categories = categories.map(|column| (!column.kind.is_unsurveyed()).then_some(column.name.as_str()));
    let names: Vec<Option<&str>> =
        ranges.iter().map(|(name, _)| Some(name.as_str())).chain(categories).collect();
    let open = columns.iter().filter(|column| column.kind.is_unsurveyed()).count();
    let is_valid = |SiteSurvey { scales, values }: &SiteSurvey| {
        let has_all =
            |it: &SiteScales| it.missed().is_none_or(|missed| missed.by_column.len() == columns.len());
        scales.as_ref().map_or(ranges.is_empty(), |scales| scales.is_valid(names.len()) && has_all(scales))
            && values.len() == open
            && values.iter().all(surveyed_values::is_valid)
    };
    let (mut sites, mut notes) = (BTreeMap::new(), Vec::new());
    for (site, text) in sent {
        match serde_json::from_str(&text).ok().filter(is_valid) {
            Some(survey) => {
                notes.extend(
                    survey.scales.iter().filter_map(|it| site_warning(&site, it, &names, &table.label.name)),
                );
                sites.insert(site, survey);
            }
            None => notes.push(Note::remark(format!("the survey of {site} is invalid")).about_sites([site])),
        }
    }
    if sites.is_empty() {
        return Err(Note::render_all(&notes));
    }
    let missed = sites.iter().filter_map(|(site, it)| Some((site.as_str(), it.scales.as_ref()?.missed()?)));
    let mut problems = surveyed_values::missed_declarations(spec, &columns, &missed.collect());
    for (index, column) in all_columns(&mut table).filter(|column| column.kind.is_unsurveyed()).enumerate() {
        let found: Vec<_> = sites.values().map(|site| &site.values[index]).collect();
        let is_outcome = surveyed_values::is_outcome(spec, &column.name);
        match surveyed_values::adopt(column, &found, is_outcome) {
            Ok(note) => notes.extend(note),
            Err(problem) => problems.insert(0, problem),
        }
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    if !ranges.is_empty() {
        let scales: Vec<_> = sites.into_values().filter_map(|site| site.scales).collect();
        notes.extend(adopt_scales(&mut table, &scales, &ranges));
    }
    Ok(Negotiation { schema: table.into(), notes })
}

/// Gives each number its pooled scale, and warns about those that the noise hides.
fn adopt_scales(
    table: &mut TableSchema,
    sites: &[SiteScales],
    ranges: &[(String, [f64; 2])],
) -> Option<Note> {
    let mut unmeasured = Vec::new();
    for (index, (name, mean, std)) in numbers(table).enumerate() {
        let surveyed = pool(sites, index, ranges[index].1);
        unmeasured.extend(surveyed.is_none().then(|| name.to_owned()));
        let declared = (*mean, *std);
        (*mean, *std) = surveyed.map_or(declared, |scale| rounded(scale.centre, scale.spread));
        if (*mean, *std) == declared {
            // The survey would otherwise seem to be pending for ever.
            *std = std.next_up();
        }
    }
    (!unmeasured.is_empty()).then(|| {
        let text = format!(
            "the survey found too few values of `{}` for this ε, so the declared ranges set their scales; check these \
             columns at the sites, or narrow the ranges",
            unmeasured.join("`, `")
        );
        Note::warning(Code::DataSuspect, text).in_columns(&unmeasured)
    })
}

/// Warns if a site's noised counts show that it lacks the declared values. `names` are those of the survey's variables.
fn site_warning(site: &str, scales: &SiteScales, names: &[Option<&str>], target: &str) -> Option<Note> {
    let columns: Vec<&str> = scales.lacking().iter().filter_map(|index| names[*index]).collect();
    let (text, columns) = if scales.is_unusable() {
        (
            format!(
                "most rows of {site} have no usable `{target}` or an unreadable cell, so it adds mainly noise"
            ),
            vec![target],
        )
    } else {
        (
            format!("nearly all values of `{}` at {site} are missing or not declared", columns.join("`, `")),
            columns,
        )
    };
    let text = format!("{text}; compare its codes and units with `[data.variables]`");
    (!columns.is_empty())
        .then(|| Note::warning(Code::DataSuspect, text).in_columns(columns).about_sites([site]))
}

/// Rounds a scale to that of a range with six digits. A later run that reuses it is then not taken for one with exact
/// statistics.
fn rounded(mean: f64, std: f64) -> (f64, f64) {
    let end = |side: f64| format!("{:.5e}", mean + side * std * 3_f64.sqrt()).parse().unwrap_or(mean);
    let short = uniform_scale([end(-1.0), end(1.0)]);
    if (short.1 - std).abs() < 0.1 * std { short } else { (mean, std) }
}

fn table_of(schema: &Schema) -> Option<TableSchema> {
    if let SchemaContent::Table(table) = schema.content() { Some(table.clone()) } else { None }
}

fn all_columns(table: &mut TableSchema) -> impl Iterator<Item = &mut Column> {
    table.columns.iter_mut().chain([&mut table.label])
}

/// Iterates over the name, mean and standard deviation of each numeric column, with the target last.
fn numbers(table: &mut TableSchema) -> impl Iterator<Item = (&str, &mut f64, &mut f64)> {
    all_columns(table).filter_map(|Column { name, kind }| match kind {
        ColumnKind::Number { mean, std, .. } => Some((name.as_str(), mean, std)),
        _ => None,
    })
}

/// Validates the key in a training run.
pub(crate) fn check_training(spec: &RunSpec) -> Result<(), SpecError> {
    if spec.analysis.is_some() || !has_survey(spec) {
        return Ok(());
    }
    require(spec.pipeline().noise() == Some(Noise::Records), KEY, || {
        "needs `mechanism = \"dp_sgd\"`, because it protects records; remove the key".into()
    })?;
    require(declared_schema(spec).is_some(), KEY, || {
        "starts from the ranges in `[data.variables]`; declare the table's columns and its target there, or remove the key"
            .into()
    })?;
    require(spec.data.schema.as_ref().is_none_or(|schema| fits(spec, schema)), KEY, || {
        "the schema in the run file or in the initial weights has other columns than `[data.variables]`; make them equal, \
         or remove the key"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "name='p'\nrounds=2\nmodel.kind='linear'\nlocal.steps=1\n\
        data={name='d',variables={age.range=[0,1000],sex.values=['f','m'],y={range=[0,10],target=true}}}\n\
        [privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\nrun_epsilon=2.0\ndelta=1e-5\n\
        sampling.kind='everyone'\nsurvey=true\n";

    #[test]
    fn a_survey_ends_even_if_it_finds_nothing() {
        let mut spec = RunSpec::from_toml(RUN).unwrap();
        assert!(is_pending(&RunSpec::from_json(&spec.to_job_json()).unwrap()));
        let declined = RUN.replace("survey=true", "survey=false");
        assert!(!is_pending(&RunSpec::from_stored_toml(&declined).unwrap()));
        assert_eq!(RunSpec::from_toml(&declined).unwrap_err().key, KEY);
        let empty = r#"{"rows":1.0,"scales":[null,null,null],"lacking":[],"is_unusable":false}"#.to_owned();
        let sent = [("a".to_owned(), empty), ("b".to_owned(), "[]".to_owned())];
        let Negotiation { schema, notes } = merge(&spec, sent.into()).unwrap();
        assert_eq!(notes.len(), 2);
        assert!(notes[1].is(Code::DataSuspect) && notes[1].text().contains("`age`, `y`"), "{notes:?}");
        spec.data.schema = Some(schema);
        let spec = RunSpec::from_json(&spec.to_job_json()).unwrap();
        assert!(!is_pending(&spec) && spec.measured_schema_warning().is_none());
    }

    #[test]
    fn a_survey_needs_declared_columns_and_record_level_noise() {
        let undeclared = RUN.replace(RUN.lines().nth(4).unwrap(), "data.name='d'");
        let by_client = RUN.replace("dp_sgd", "local_gaussian").replace("'record'", "'client'");
        for text in [undeclared, by_client.replace("zero_out", "replace_one")] {
            assert_eq!(RunSpec::from_toml(&text).unwrap_err().key, KEY);
        }
    }
}
