//! Compares the rows and variables of a run with the table that they come from, for the site's disclosure check.

use crate::{
    DataError, DataSource,
    table::{
        AnalysisTables,
        discovery::listing::locate,
        parsing::{cell, header::TableHeader, packed::word_id, records::RecordTable},
        request::ReadRequest,
    },
};
use analyses::{Column, ColumnKind, Values, disclosure::RowSelection};
use spec::{
    Cohort, RunSpec, SITE,
    schema::{self, TableSchema, normalise_name},
};
use std::collections::BTreeMap;

/// A derived variable with more words is checked like a number.
const MAX_LEVELS: usize = 1_000;

/// What a run's filters and derived variables do to a site's table. It must stay at the site.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SelectedData {
    /// How the rows relate to the table.
    pub selection: RowSelection,
    /// The derived variables in the kept rows, independently of any schema.
    pub derived: Vec<(Column, Values)>,
    /// The site of each row of the table, in a simulation.
    pub sites: Option<crate::dataset::KeyColumn>,
}

/// The cells of a column as numbers. NaN is a missing value, and a word is its index in `words`.
struct Cells {
    values: Vec<f64>,
    words: BTreeMap<String, usize>,
}

impl Cells {
    /// Returns `None` if a table lacks the column. Known `words` keep their indices.
    fn read(tables: &AnalysisTables, name: &str, mut words: BTreeMap<String, usize>) -> Option<Self> {
        let mut values = Vec::new();
        for (_, _, sheet) in &tables.tables {
            let column = sheet.column(sheet.find(tables.keys.local_name(name))?);
            let index = |word: &String| {
                if cell::is_missing(word) || tables.keys.is_listed_in_gaps(word) {
                    return f64::NAN;
                }
                if let Some((number, _)) =
                    crate::table::parsing::rows::plain_number(word, b'.').filter(|_| column.numbers() > 0)
                {
                    return number;
                }
                let next = words.len();
                *words.entry(word.clone()).or_insert(next) as f64
            };
            let indices: Vec<f64> = std::iter::once(f64::NAN).chain(column.words.iter().map(index)).collect();
            values.extend(column.cells.iter().map(|cell| word_id(cell).map_or(cell, |word| indices[word])));
        }
        Some(Self { values, words })
    }
}

impl SelectedData {
    /// Reads the owner's `source` with and without a run's expressions, if it has any. `columns` are those of the run whose
    /// missing values matter. `worker` is `None` in a simulation.
    ///
    /// # Errors
    /// Fails if the table cannot be read for the run.
    pub fn read(
        source: &DataSource,
        spec: &RunSpec,
        worker: Option<&str>,
        columns: &[String],
    ) -> Result<Self, DataError> {
        let cohort = Cohort::for_run(spec);
        let Self { mut selection, mut derived, .. } = Self::default();
        if cohort.is_empty() {
            return Ok(Self::default());
        }
        let open = |source: DataSource| {
            let tables = AnalysisTables::open(&source)?;
            if spec.pipeline().is_analysis() { tables.with_test_rows(&source) } else { Ok(tables) }
        };
        let filtered = open(source.for_run(spec, worker)?)?;
        let excluded_by = filtered.cohort().excluded_by().to_vec();
        let kept = row_count(&filtered);
        let variables: Vec<_> = cohort
            .derived()
            .keys()
            .filter_map(|name| Some((name, Cells::read(&filtered, name, BTreeMap::new())?)))
            .collect();
        drop(filtered);

        let table = open(source.with_nominal_columns(spec)?)?;
        let parsed = cohort.parse().unwrap_or_default();
        selection.is_kept = if excluded_by.is_empty() {
            vec![true; kept]
        } else {
            excluded_by.iter().map(|filter| *filter == 0).collect()
        };
        (selection.people, selection.excluded_by) = (table.people()?, excluded_by);
        if selection.is_kept.len() != row_count(&table) {
            let expected = "a table that stays the same during a run: submit the run again".to_owned();
            return Err(DataError::Config {
                key: "path",
                value: "a table that changed while it was read".to_owned(),
                expected,
            });
        }
        for name in columns.iter().chain(cohort.derived().keys()).cloned().chain(parsed.inputs()) {
            let mut has_inputs = vec![true; selection.is_kept.len()];
            for input in
                parsed.sources(&name).iter().filter_map(|input| Cells::read(&table, input, BTreeMap::new()))
            {
                has_inputs.iter_mut().zip(input.values).for_each(|(has, value)| *has &= !value.is_nan());
            }
            selection.has_inputs.insert(name, has_inputs);
        }
        for (name, Cells { values, words }) in variables {
            let changes = |input: &String| {
                let input = Cells::read(&table, input, words.clone())?.values;
                let kept = input.into_iter().zip(&selection.is_kept).filter(|(_, is_kept)| **is_kept);
                Some(
                    kept.zip(&values)
                        .map(|((input, _), value)| input != *value && !value.is_nan())
                        .collect::<Vec<bool>>(),
                )
            };
            let fewest = parsed
                .sources(name)
                .iter()
                .filter_map(changes)
                .min_by_key(|rows| rows.iter().filter(|differs| **differs).count());
            selection.derived.insert(name.clone(), fewest.unwrap_or_else(|| vec![false; kept]));
            let kind = if (1..=MAX_LEVELS).contains(&words.len()) {
                ColumnKind::Category { levels: (0..words.len()).map(|index| index.to_string()).collect() }
            } else {
                ColumnKind::Number { mean: 0.0, std: 1.0, unit: None }
            };
            derived.push((Column { name: name.clone(), kind }, Values::Numbers(values)));
        }
        Ok(Self { selection, derived, sites: worker.is_none().then(|| table.sites()).transpose()? })
    }

    /// Leaves out the rows at these positions of the table.
    pub fn leave_out(&mut self, positions: &std::collections::BTreeSet<usize>) {
        let remaining = self.selection.leave_out(positions);
        for (_, values) in &mut self.derived {
            *values = Values::Numbers(remaining.iter().map(|&row| values.get(row)).collect());
        }
    }
}

fn row_count(tables: &AnalysisTables) -> usize {
    tables.tables.iter().map(|(_, _, sheet)| sheet.len()).sum()
}

/// Returns whether a run uses the built-in variable `site`, rather than a column of the owner's `source` with that name.
/// In a private run, only the header decides.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn uses_built_in_site(source: &DataSource, spec: &RunSpec) -> Result<bool, DataError> {
    let (DataSource::Table(table), true) = (source.as_table(), spec::names_site(spec)) else {
        return Ok(false);
    };
    let lacks_column = |names: &[String]| TableHeader(names).find(table.keys.local_name(SITE)).is_none();
    if table.keys.key.as_ref().is_some_and(|key| normalise_name(key) == SITE) {
        return Ok(true);
    }
    if !spec.charges_workers() {
        return Ok(AnalysisTables::open(&source.with_nominal_columns(spec)?)?
            .tables
            .iter()
            .any(|(_, _, sheet)| lacks_column(sheet.names())));
    }
    // JSON records have no header, so they are read with the columns that the run names.
    let column = schema::Column { name: SITE.to_owned(), kind: schema::ColumnKind::YesNo {} };
    let schema = TableSchema { label: column.clone(), columns: vec![column] };
    let keys = table.keys.clone();
    for files in locate(&table, &table.path, false)? {
        if lacks_column(&RecordTable::open(&files, ReadRequest::tolerant(&keys, Some(&schema)))?.names) {
            return Ok(true);
        }
    }
    Ok(false)
}
