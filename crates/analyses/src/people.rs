//! Counts the people behind a site's rows. Without a person column, each row is one person.

use crate::{
    Columns, Values,
    count::Count,
    disclosure::{Figure, Series},
    trees::mix,
};

/// The person of each row.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct People {
    pub(crate) ids: Vec<u64>,
    /// All rows by person. A hash of the values orders each person's rows, so that the first is neither biased to early
    /// visits nor dependent on the order of the file.
    order: Vec<u32>,
}

impl People {
    pub(crate) fn new(ids: Vec<u64>, columns: &[Values]) -> Self {
        let mut order: Vec<u32> = (0..ids.len() as u32).collect();
        order.sort_by_cached_key(|&row| {
            let id = ids[row as usize];
            (id, columns.iter().fold(id, |hash, values| mix(hash, values.get(row as usize).to_bits())))
        });
        Self { ids, order }
    }

    /// Returns the rows of each person.
    pub(crate) fn rows(&self) -> impl Iterator<Item = &[u32]> {
        self.order.chunk_by(|&a, &b| self.ids[a as usize] == self.ids[b as usize])
    }
}

/// Some values of a column, with their people.
#[derive(Debug)]
pub(crate) struct Sample {
    values: Vec<f64>,
    people: Option<Vec<u64>>,
}

impl Sample {
    pub(crate) fn series(&self) -> Series<'_> {
        Series { values: &self.values, people: self.people.as_deref() }
    }

    pub(crate) fn figure(&self, column: &str) -> Figure {
        Figure::sums(column, &self.values, self.people.as_deref())
    }
}

impl Columns {
    /// Returns whether any person has several rows.
    pub fn has_repeated_people(&self) -> bool {
        self.people.as_ref().is_some_and(|people| people.rows().any(|rows| rows.len() > 1))
    }

    /// Chooses one row to represent each person in each of `classes`, and marks the person's other rows in that class.
    pub(crate) fn repeats(&self, classes: usize, class: impl Fn(usize) -> Option<usize>) -> Vec<bool> {
        let mut repeats = vec![false; self.rows()];
        let mut last_person = vec![usize::MAX; classes];
        for (person, rows) in self.people.iter().flat_map(People::rows).enumerate() {
            for row in rows.iter().map(|&row| row as usize) {
                repeats[row] = class(row)
                    .is_some_and(|class| std::mem::replace(&mut last_person[class], person) == person);
            }
        }
        repeats
    }

    /// Counts the rows and people in each of `classes`.
    pub(crate) fn count_classes(&self, classes: usize, class: impl Fn(usize) -> Option<usize>) -> Vec<Count> {
        let mut counts = vec![Count::default(); classes];
        for (row, is_repeat) in self.repeats(classes, &class).into_iter().enumerate() {
            if let Some(class) = class(row) {
                counts[class] += Count::one(is_repeat);
            }
        }
        counts
    }

    /// Counts the rows that match, and their people.
    pub(crate) fn count(&self, matches: impl Fn(usize) -> bool) -> Count {
        self.count_classes(1, |row| matches(row).then_some(0))[0]
    }

    /// Returns whether each row is among `selected`.
    pub(crate) fn mask(&self, selected: impl IntoIterator<Item = usize>) -> Vec<bool> {
        let mut mask = vec![false; self.rows()];
        for row in selected {
            mask[row] = true;
        }
        mask
    }

    pub(crate) fn sample(&self, rows: &[usize], value: impl Fn(usize) -> f64) -> Sample {
        Sample {
            values: rows.iter().map(|&row| value(row)).collect(),
            people: self.people().map(|ids| rows.iter().map(|&row| ids[row]).collect()),
        }
    }
}
