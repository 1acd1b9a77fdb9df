//! Profiles the columns of a table for the comparison of sites in training.

use super::inference::{InferredType, TypedTable};
use crate::{
    disclosure::{Histogram, ReportRule, hash_bytes},
    table::TableOptions,
};
use algorithms::seed::mix;
use analyses::{
    Column, Columns,
    site_comparison::{association::is_sampled, profile::ColumnProfile},
};
use rayon::prelude::*;
use spec::schema::{
    ColumnKind, VALUES_MAX, normalise_value,
    profiles::{profile_column, profile_level},
};
use std::collections::BTreeMap;

/// The profile of one column, with what it was computed from.
#[derive(Debug)]
pub(crate) struct ProfiledColumn {
    pub(crate) name: String,
    pub(crate) profile: ColumnProfile,
    /// The pairs of the column's value and the label. They stay at the site.
    pub(crate) basis: Histogram,
}

/// The sampled values of a column.
#[derive(Clone)]
struct SampledColumn {
    column: Column,
    values: Vec<f64>,
}

impl SampledColumn {
    /// `classes` are the owner's names for the values of a label. Spellings of one level get one code.
    fn new(
        name: &str,
        kind: &InferredType,
        mut values: Vec<f64>,
        classes: &BTreeMap<String, String>,
    ) -> Option<Self> {
        let kind = match kind {
            InferredType::Number { .. } | InferredType::Empty => {
                ColumnKind::Number { mean: 0.0, std: 1.0, unit: None }
            }
            InferredType::YesNo { .. } => ColumnKind::YesNo {},
            InferredType::Category { words } if (1..=VALUES_MAX).contains(&words.len()) => {
                let level = |word: &String| {
                    let class = classes.iter().find(|(_, own)| normalise_value(own) == normalise_value(word));
                    profile_level(class.map_or(word, |(class, _)| class))
                };
                let own: Vec<String> = words.iter().map(level).collect();
                let mut levels = own.clone();
                levels.sort();
                levels.dedup();
                let codes: Vec<usize> =
                    own.iter().map(|own| levels.partition_point(|level| level < own)).collect();
                for value in values.iter_mut().filter(|value| !value.is_nan()) {
                    *value = codes[*value as usize] as f64;
                }
                ColumnKind::Category { values: levels }
            }
            InferredType::Category { .. } => return None,
        };
        Some(Self { column: profile_column(name, &kind), values })
    }

    /// Hashes each value, independently of the other levels.
    fn hashes(&self) -> impl Iterator<Item = u64> {
        let levels: Vec<u64> =
            self.column.levels().iter().map(|level| hash_bytes(level.as_bytes())).collect();
        self.values.iter().map(move |value| match levels.get(*value as usize) {
            _ if value.is_nan() => 0,
            Some(level) => *level,
            None => mix((value + 0.0).to_bits()),
        })
    }
}

impl TypedTable<'_> {
    /// Profiles the inputs and the label. A large table is sampled.
    pub(in crate::table) fn profile(&self, keys: &TableOptions, rule: ReportRule<'_>) -> Vec<ProfiledColumn> {
        let (rows, inputs) = self.shape();
        let is_kept: Vec<bool> = (0..rows).map(|row| is_sampled(row, rows, inputs + 1)).collect();
        let people: Option<Vec<u64>> = rule.people.map(|people| select(people.iter().copied(), &is_kept));
        let sample = |index: usize, classes: &BTreeMap<String, String>| {
            let (name, kind, values) = self.typed_column(index);
            SampledColumn::new(name, kind, select(values, &is_kept), classes)
        };
        let Some(label) = sample(inputs, &keys.classes) else { return Vec::new() };
        let profile = |index: usize| {
            let is_label = index == inputs;
            let own = if is_label { label.clone() } else { sample(index, &BTreeMap::new())? };
            let pairs = own.hashes().zip(label.hashes()).map(|(x, y)| mix(x) ^ y);
            let basis = ReportRule { people: people.as_deref(), ..rule }.histogram(pairs);
            let columns = [own.column, label.column.clone()];
            let mut rows = Columns::from_numbers(&columns, vec![own.values, label.values.clone()]).ok()?;
            if let Some(people) = &people {
                rows = rows.with_people(people.clone()).ok()?;
            }
            let profile = ColumnProfile::new(&columns, &rows, 0, (!is_label).then_some(1), rule.minimum);
            let [Column { name, .. }, _] = columns;
            Some(ProfiledColumn { name, profile: profile.without_zeros(is_label), basis })
        };
        (0..=inputs).into_par_iter().filter_map(profile).collect()
    }
}

fn select<T>(values: impl Iterator<Item = T>, is_kept: &[bool]) -> Vec<T> {
    values.zip(is_kept).filter_map(|(value, is_kept)| is_kept.then_some(value)).collect()
}
