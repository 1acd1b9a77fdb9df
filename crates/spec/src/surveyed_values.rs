//! The categories that a private run finds by noised counts (`values = "survey"`), and its stop if declarations miss many rows.

use crate::{
    RunSpec,
    schema::{
        Column, ColumnKind, DeclaredVariables, POOLED_VALUE, VALUES_MAX, normalise_value,
        variables::is_surveyable,
    },
};
use causes::{Code, EscapeName, Note};
use privacy::value_survey::{FoundValues, MissedCounts, misses_many};
use std::collections::BTreeMap;

/// An input's value needs one person in this many. A rarer one adds more noise than it explains.
const RAREST: f64 = 200.0;
const MOST_PEOPLE: f64 = 1e13;

/// Returns whether the sites find the values of some column.
pub fn is_needed(spec: &RunSpec) -> bool {
    spec.data.variables.iter().flatten().any(|(_, variable)| variable.is_surveyed())
}

/// Returns whether the run predicts a column, so that a row without a listed value is lost.
pub fn is_outcome(spec: &RunSpec, name: &str) -> bool {
    let is_it = |outcome: &str| crate::schema::is_same_name(outcome, name);
    match crate::study(spec) {
        Some(study) => study.outcomes().any(is_it),
        None => DeclaredVariables::from_spec(spec).target().is_some_and(is_it),
    }
}

/// Returns whether a result from another machine is usable.
pub(crate) fn is_valid(found: &FoundValues) -> bool {
    let mut numbers = found.people.values().chain([&found.threshold]).chain(found.present.iter().flatten());
    found.people.keys().all(|value| is_surveyable(value)) && numbers.all(|number| number.abs() < MOST_PEOPLE)
}

/// Gives a column the values that any site has found.
///
/// # Errors
/// Fails if the column is an outcome, and its classes would leave out many rows.
pub(crate) fn adopt(
    column: &mut Column,
    sites: &[&FoundValues],
    is_outcome: bool,
) -> Result<Option<Note>, String> {
    let (name, mut values) = (column.name.escape_name(), pooled(sites));
    let threshold = sites.iter().map(|site| site.threshold).fold(0.0, f64::max).round();
    let advice = format!(
        "it finds only values that about {threshold} people at one site have, so list the `values` of `{name}` in \
         `[data.variables]`"
    );
    let mut note = None;
    if is_outcome {
        if values.len() < 2 {
            return Err(format!("the survey found fewer than two classes of `{name}`; {advice}"));
        }
        if values.len() > VALUES_MAX || lacks_classes(sites, values.len()) {
            return Err(format!("many rows have a class of `{name}` that the survey did not find; {advice}"));
        }
        let text = format!(
            "the survey found {} classes of `{name}`. It misses a class with fewer than about {threshold} people at every \
             site, and the run ignores such rows",
            values.len()
        );
        note = Some(Note::remark(text).in_columns([&column.name]));
    } else {
        let least = values.iter().map(|(_, people)| people).sum::<f64>() / RAREST;
        values.retain(|(_, people)| *people >= least);
        if values.is_empty() {
            let text = format!("the survey found no value of `{name}`, so the run cannot use it; {advice}");
            note = Some(Note::warning(Code::DataSuspect, text).in_columns([&column.name]));
        }
        values.push((POOLED_VALUE.to_owned(), 0.0));
    }
    column.kind = ColumnKind::Category { values: values.into_iter().map(|(value, _)| value).collect() };
    Ok(note)
}

/// Adds up the spellings of each value under the most frequent one. Codes are in numerical order.
fn pooled(sites: &[&FoundValues]) -> Vec<(String, f64)> {
    let mut spellings: BTreeMap<String, BTreeMap<&str, f64>> = BTreeMap::new();
    for (value, people) in sites.iter().flat_map(|site| &site.people) {
        // A column with missing values is often saved with the code 1 as `1.0`.
        let value = value.strip_suffix(".0").filter(|code| code.parse::<i64>().is_ok()).unwrap_or(value);
        *spellings.entry(normalise_value(value)).or_default().entry(value).or_default() += people;
    }
    let most_frequent = |spellings: BTreeMap<&str, f64>| {
        let (value, _) = spellings.iter().max_by(|a, b| a.1.total_cmp(b.1))?;
        Some(((*value).to_owned(), spellings.values().sum()))
    };
    let mut values: Vec<(String, f64)> = spellings.into_values().filter_map(most_frequent).collect();
    let code = |value: &str| value.parse().unwrap_or(f64::INFINITY);
    values.sort_by(|a, b| code(&a.0).total_cmp(&code(&b.0)));
    values
}

/// Returns whether many people have none of the `classes` that were found. A class that only other sites have found may
/// have up to about the threshold at this one.
fn lacks_classes(sites: &[&FoundValues], classes: usize) -> bool {
    let (mut missed, mut rows, mut variance) = (0.0, 0.0, 0.0);
    for site in sites {
        let [present, noise] = site.present.unwrap_or_default();
        let rest = present - site.people.values().sum::<f64>();
        let explained = classes.saturating_sub(site.people.len()) as f64 * site.threshold;
        missed += if explained > 0.0 { (rest - explained).max(0.0) } else { rest };
        (rows, variance) = (rows + present, variance + noise * noise);
    }
    misses_many(missed, rows, variance.sqrt())
}

/// Returns a problem for each of the `columns` whose declaration misses many of the sites' rows.
pub(crate) fn missed_declarations(
    spec: &RunSpec,
    columns: &[Column],
    sites: &BTreeMap<&str, &MissedCounts>,
) -> Vec<String> {
    let people = |site: &MissedCounts| site.clean + site.by_column.iter().copied().fold(0.0, f64::max);
    let rows: f64 = sites.values().map(|site| people(site)).sum();
    let noise = sites.values().map(|site| site.noise.powi(2)).sum::<f64>().sqrt();
    let declared = DeclaredVariables::from_spec(spec);
    let problem = |(index, column): (usize, &Column)| {
        let missed: f64 = sites.values().map(|site| site.by_column[index]).sum();
        misses_many(missed, rows, noise).then_some(())?;
        let clear =
            sites.iter().filter(|(_, site)| misses_many(site.by_column[index], people(site), site.noise));
        let names: Vec<&str> = clear.map(|(name, _)| *name).collect();
        let place = if names.is_empty() { String::new() } else { format!(" (at {})", names.join(", ")) };
        let what = match declared.get(&column.name)?.range() {
            Some([low, high]) => format!("unreadable or outside its declared range [{low}, {high}]"),
            None => "not among its declared values".to_owned(),
        };
        Some(format!("about {missed:.0} or more values of `{}` are {what}{place}", column.name.escape_name()))
    };
    let mut problems: Vec<String> = columns.iter().enumerate().filter_map(problem).collect();
    problems.extend((!problems.is_empty()).then(|| analyses::study::checked::STOP_ADVICE.to_owned()));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(people: &[(&str, f64)], present: f64) -> FoundValues {
        let people = people.iter().map(|(value, people)| ((*value).to_owned(), *people)).collect();
        FoundValues { people, threshold: 30.0, present: Some([present, 10.0]) }
    }

    fn values(sites: &[FoundValues], is_outcome: bool) -> Result<Vec<String>, String> {
        let mut column = Column { name: "y".to_owned(), kind: ColumnKind::YesNo {} };
        adopt(&mut column, &sites.iter().collect::<Vec<_>>(), is_outcome)?;
        let ColumnKind::Category { values } = column.kind else { panic!() };
        Ok(values)
    }

    #[test]
    fn spellings_are_merged_and_codes_are_in_numerical_order() {
        let sites = [
            site(&[("10", 50.0), ("2", 50.0), ("Home", 90.0)], 190.0),
            site(&[("2.0", 80.0), ("home", 40.0)], 120.0),
        ];
        assert_eq!(values(&sites, true).unwrap(), ["2", "10", "Home"]);
        assert_eq!(values(&sites, false).unwrap(), ["2", "10", "Home", POOLED_VALUE]);
    }

    #[test]
    fn classes_that_leave_out_many_rows_stop_the_run() {
        let large = |present| site(&[("a", 400.0), ("b", 400.0)], present);
        assert!(values(&[large(1000.0)], true).unwrap_err().contains("many rows"));
        assert!(values(&[site(&[("a", 400.0)], 420.0)], true).unwrap_err().contains("fewer than two"));
        // Sites that are too small to find a class are no evidence of another one.
        let sites: Vec<_> = std::iter::repeat_n(site(&[], 50.0), 20).chain([large(800.0)]).collect();
        assert_eq!(values(&sites, true).unwrap(), ["a", "b"]);
    }
}
