//! Reads the cells from which a private run finds its categories and counts the rows that its declarations miss.

use super::columns::{RowsRead, TableColumns};
use crate::{DataError, DataSource, dataset::KeyColumn, group_by_person, table::TableOptions};
use spec::schema::{Column, normalise_value, variables::is_surveyable};
use std::collections::BTreeMap;

/// The distinct texts of a column whose values the run does not list.
#[derive(Debug, Default)]
pub(super) struct Texts(BTreeMap<String, usize>);

impl Texts {
    /// Returns the number that stands for a cell's text. With `has_aliases`, the owner's `classes` apply. A text that no
    /// schema could list has none.
    pub(super) fn number(&mut self, text: &str, keys: &TableOptions, has_aliases: bool) -> Option<f64> {
        let is_alias = |(_, local): &(&String, &String)| normalise_value(local) == normalise_value(text);
        let text =
            keys.classes.iter().filter(|_| has_aliases).find(is_alias).map_or(text, |(class, _)| class);
        let (text, next) = (Some(text.trim()).filter(|text| is_surveyable(text))?, self.0.len());
        let known = self.0.get(text).copied();
        Some(known.unwrap_or_else(|| *self.0.entry(text.to_owned()).or_insert(next)) as f64)
    }

    fn into_list(self) -> Vec<String> {
        let by_number: BTreeMap<usize, String> =
            self.0.into_iter().map(|(text, number)| (number, text)).collect();
        by_number.into_values().collect()
    }
}

/// The rows that a run's filters keep. No cell affects whether reading succeeds, or what another row holds.
#[derive(Debug)]
pub struct SurveyCells {
    /// As in [`TableColumns::values`]. A column without listed values has indices of `texts`.
    pub values: Vec<Vec<f64>>,
    /// The distinct texts of each column without listed values.
    pub texts: Vec<Vec<String>>,
    /// The table or the `key` of each row.
    pub sites: KeyColumn,
    /// Each row's person, or else its position before any filter.
    units: Vec<u64>,
}

impl SurveyCells {
    /// Reads these columns. With `has_label`, the last one is the label of a training run.
    ///
    /// # Errors
    /// Fails if the source is not a table, or if its configuration or a header does not fit `columns`.
    pub fn read(source: &DataSource, columns: &[Column], has_label: bool) -> Result<Self, DataError> {
        let texts = columns.iter().map(|_| Texts::default()).collect();
        let mut rows = RowsRead { sites: Some(BTreeMap::new()), texts, has_label, ..RowsRead::default() };
        let values = TableColumns::read_records(source, columns, &mut rows)?.values;
        let sites = rows.take_sites();
        let units = if rows.people.is_empty() { rows.kept_positions } else { rows.kept_people };
        Ok(Self { values, texts: rows.texts.into_iter().map(Texts::into_list).collect(), sites, units })
    }

    /// Returns one row of each person in each of `count` parts. The parts are the sites, or else divide the people evenly.
    pub fn divide(&self, count: usize, by_site: bool) -> Vec<Vec<usize>> {
        let mut parts = vec![Vec::new(); count];
        for own in group_by_person(&self.units) {
            let row = own[own.len() / 2];
            let owner = if by_site { self.sites.of[row].into() } else { self.units[row] };
            parts[(owner % count as u64) as usize].push(row);
        }
        parts
    }
}
