//! Detects a column that two sites seem to record in different units or codes.
//!
//! Sites can also differ for good reasons, so these are warnings. They use only what sites report for negotiation.

use super::{ColumnSummary, Moments, POOLED_VALUE, normalise_value};
use std::collections::BTreeSet;

/// Ratio between two sites' statistics that suggests different units, however few rows they have.
const GROSS_RATIO: f64 = 10.0;
/// Distance between two means, in units of the larger deviation, at which the sites' values hardly overlap. It detects
/// body weight in pounds and kilograms.
const DISTANCE: f64 = 2.0;
/// The rows that both sites need before [`DISTANCE`] applies.
const MIN_ROWS: u64 = 20;
/// The most sites that are named for one column.
const LISTED_SITES: usize = 3;

/// The start of each warning about a difference between sites.
pub const SITE_DIFFERENCE: &str = "warning: column ";
const CHECK_CODES: &str = "check that the sites use the same codes";
const CHECK_UNIT: &str = "unless their populations differ this much, check that they use the same unit";

/// A site's name and its summary of the column.
pub(super) type SiteSummary<'a> = (&'a str, &'a ColumnSummary);

/// Compares each site with the first one that reports enough about the column.
pub(super) fn warnings(column: &str, sites: &[SiteSummary<'_>]) -> Vec<String> {
    let numbers: Vec<_> =
        sites.iter().filter_map(|(site, summary)| Some((*site, moments(summary)?))).collect();
    let reference = numbers.iter().find(|(_, moments)| moments.count >= MIN_ROWS).or(numbers.first());
    let scales = numbers.iter().filter_map(|(site, there)| {
        let (first, here) = reference?;
        let (a, b, advice) = mismatch(here, there)?;
        Some(format!("{SITE_DIFFERENCE}{column} is {a} at {first}, but {b} at {site}; {advice}"))
    });
    scales.take(LISTED_SITES).chain(disjoint_categories(column, sites)).collect()
}

fn moments(summary: &ColumnSummary) -> Option<&Moments> {
    let (ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. }) = summary else {
        return None;
    };
    (moments.count > 0).then_some(moments)
}

/// Returns a description of each side, and the next step.
fn mismatch(here: &Moments, there: &Moments) -> Option<(String, String, &'static str)> {
    let (a, one) = here.mean_and_deviation()?;
    let (b, other) = there.mean_and_deviation()?;
    if let (Some(low), Some(other_low)) = (lower_code(a, one), lower_code(b, other))
        && low.abs_diff(other_low) <= 1
    {
        let codes = |low: i64| format!("coded {low}/{}", low + 1);
        return (low != other_low).then(|| (codes(low), codes(other_low), CHECK_CODES));
    }
    let (small, large) = (one.min(other), one.max(other));
    let limit = if here.count.min(there.count) >= MIN_ROWS { DISTANCE } else { GROSS_RATIO };
    let is_far = (a - b).abs() > limit * large || large > GROSS_RATIO * small;
    (small > 0.0 && is_far).then(|| (format!("about {a:.4}"), format!("about {b:.4}"), CHECK_UNIT))
}

/// Returns `k` if the variance is that of a column with only the values `k` and `k + 1`.
fn lower_code(mean: f64, deviation: f64) -> Option<i64> {
    let share = mean - mean.floor();
    let variance = share * (1.0 - share);
    ((deviation.powi(2) - variance).abs() < 1e-6 * variance).then_some(mean.floor() as i64)
}

/// Warns about the first site that shares no category with the first one. A site with one value may be specialised.
fn disjoint_categories(column: &str, sites: &[SiteSummary<'_>]) -> Option<String> {
    let mut categorical = sites.iter().filter_map(|(site, summary)| {
        let ColumnSummary::Category { values } = summary else { return None };
        let values: BTreeSet<_> = values
            .iter()
            .filter(|value| *value != POOLED_VALUE)
            .map(|value| normalise_value(value))
            .collect();
        (values.len() > 1).then_some((site, values))
    });
    let (first, here) = categorical.next()?;
    let (site, _) = categorical.find(|(_, there)| here.is_disjoint(there))?;
    Some(format!("{SITE_DIFFERENCE}{column} has no value in common at {first} and {site}; {CHECK_CODES}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(values: &[f64], rows: usize) -> ColumnSummary {
        ColumnSummary::Number {
            unit: None,
            moments: Moments::from_values(values.iter().copied().cycle().take(rows)),
        }
    }

    fn categories(values: &str) -> ColumnSummary {
        ColumnSummary::Category { values: values.split(' ').map(Into::into).collect() }
    }

    #[test]
    fn units_and_codes_are_told_from_case_mix() {
        let kilograms = || numbers(&[60.0, 96.0], 40);
        for (here, there, expected) in [
            (kilograms(), numbers(&[132.0, 212.0], 40), Some("unit")),
            (kilograms(), numbers(&[132.0, 212.0], 6), None),
            (kilograms(), numbers(&[80.0, 120.0], 40), None),
            (numbers(&[0.0, 1.0, 1.0], 30), numbers(&[1.0, 1.0, 2.0], 30), Some("codes")),
            (numbers(&[0.0, 1.0, 1.0], 30), numbers(&[0.0, 0.0, 1.0], 30), None),
            (categories("F M"), categories("female male"), Some("codes")),
            (categories("F M"), categories("f x"), None),
            (categories("F M"), categories("x"), None),
        ] {
            // A site that withholds its sums must not hide a difference between the others.
            let found = warnings("x", &[("a", &numbers(&[], 0)), ("b", &here), ("c", &there)]);
            assert_eq!(
                found.first().and_then(|text| text.rsplit(' ').next()),
                expected,
                "{here:?} {there:?}"
            );
        }
    }
}
