//! Decides which columns of a table a preset lists without asking the owner, and why it leaves the others out.
//!
//! Numbers and ordinary categories are listed. A text column is left out if each of its values could stand for one person.

use data::{
    ColumnType, DataError, DataSource,
    table::diagnostics::{
        column_facts::{ColumnContent, ColumnFacts, TextFacts, column_facts},
        record_numbers::{MANY_VALUES, likely_person},
    },
};

/// The value of `policy.min_records` in every preset.
const MIN_PEOPLE: usize = 5;
/// The most rows that a person is expected to have.
const ROWS_PER_PERSON: usize = 30;
/// The most values of a category with few rows each, such as the states of a country.
const MOST_SMALL_CATEGORIES: usize = 64;

/// The columns of a table under a preset.
#[derive(Debug, Clone, Default)]
pub(crate) struct ColumnList {
    /// The column that identifies people: the one that the source names, or else the likeliest.
    pub(crate) person: Option<String>,
    /// Every named column, in the order of the header.
    pub(crate) columns: Vec<ColumnDecision>,
}

/// Whether runs may use one column.
#[derive(Debug, Clone)]
pub(crate) struct ColumnDecision {
    pub(crate) facts: ColumnFacts,
    /// Why it is not listed, as a phrase such as "may hold names".
    pub(crate) left_out: Option<String>,
}

impl ColumnList {
    /// Reads a source and decides on its columns. Its `label`, `use`, `types` and `exclude` count as the owner's decisions.
    /// A source that is not a table has no columns.
    pub(crate) fn new(source: &DataSource) -> Result<Self, DataError> {
        let named = source.person_column().map(str::to_owned);
        let person = if named.is_some() { named } else { likely_person(source)? };
        Self::with_person(source, person)
    }

    /// Like [`Self::new`], if it is known which column identifies people, or that none does.
    pub(crate) fn with_person(source: &DataSource, person: Option<String>) -> Result<Self, DataError> {
        let mut source = source.clone();
        if let (DataSource::Table(table), Some(person)) = (&mut source, &person) {
            table.keys.types.insert(person.clone(), ColumnType::Person);
        }
        let decide = |facts| ColumnDecision { left_out: reason_to_leave_out(&facts), facts };
        Ok(Self { person, columns: column_facts(&source)?.into_iter().map(decide).collect() })
    }

    /// Returns the names of the columns that runs may use.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &str> {
        let listed = self.columns.iter().filter(|column| column.left_out.is_none());
        listed.map(|column| column.facts.name.as_str())
    }
}

fn reason_to_leave_out(column: &ColumnFacts) -> Option<String> {
    match (column.is_allowed, &column.content) {
        (Some(true), _) => None,
        (Some(false), _) => Some("as configured".to_owned()),
        _ if !column.is_in_every_table => Some("not in every table".to_owned()),
        (None, ColumnContent::Text(text)) => column.doubt.clone().or_else(|| doubt_about_groups(text)),
        (None, _) => column.doubt.clone(),
    }
}

/// Returns why the rows that share a value may be those of one person.
fn doubt_about_groups(text: &TextFacts) -> Option<String> {
    let (values, rows) = (text.values.len(), text.values.iter().map(|(_, rows)| rows).sum::<usize>());
    if let Some((pairs, people)) = text.people {
        let is_own = values > 2 && pairs == values && people == values;
        return (is_own || values >= MANY_VALUES && pairs < MIN_PEOPLE * values)
            .then(|| format!("{values} values for {people} people"));
    }
    let is_doubtful = if values < MANY_VALUES {
        values > 3 && rows < 2 * values
    } else {
        let (largest, median) = (text.values[0].1, text.values[values / 2].1);
        // A category usually has a few common values, whereas people have similar numbers of rows.
        let has_common_value = largest > ROWS_PER_PERSON && largest >= 3 * median && 20 * largest >= rows;
        if rows <= ROWS_PER_PERSON * values {
            !has_common_value || text.has_alike_rows || values > MOST_SMALL_CATEGORIES
        } else {
            !has_common_value && text.has_alike_rows && values >= 2 * MANY_VALUES
        }
    };
    is_doubtful.then(|| format!("{values} values in {rows} rows, which could each be one person's"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decides on a table of `rows` rows, whose cells `row` formats.
    fn list(header: &str, rows: usize, row: impl Fn(usize) -> String) -> ColumnList {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("table.csv");
        let lines: Vec<String> = std::iter::once(header.to_owned()).chain((0..rows).map(row)).collect();
        std::fs::write(&file, lines.join("\n")).unwrap();
        ColumnList::new(&data::detect(&file).unwrap().1).unwrap()
    }

    fn names(list: &ColumnList) -> Vec<&str> {
        list.listed().collect()
    }

    /// Returns a word without digits that is different for each number.
    fn word(number: usize) -> String {
        format!("Q{}o{}a", char::from(b'a' + (number % 26) as u8), char::from(b'a' + (number / 26) as u8))
    }

    /// Returns a number that is unrelated to the row's other cells.
    fn noise(row: usize) -> f64 {
        f64::from(blake3::hash(&row.to_le_bytes()).as_bytes()[0]) + 0.5
    }

    #[test]
    fn a_column_with_a_value_for_each_person_is_left_out_under_any_header() {
        let small = list("x,pulse", 600, |row| format!("{},{}", word(row % 60), noise(row)));
        assert_eq!(names(&small), ["pulse"]);
        let large = list("x,weight", 3_000, |row| format!("{},{}.5", word(row % 60), 50 + row % 60));
        assert_eq!((names(&large), &large.person), (vec!["weight"], &None));
    }

    #[test]
    fn ordinary_categories_are_listed_and_dates_are_not() {
        let list = list("sex,state,month,seen,pulse", 900, |row| {
            let state = if row % 3 == 0 { row % 4 } else { row % 50 };
            let sex = if noise(row + 1_000) > 128.0 { "f" } else { "m" };
            format!("{sex},{},{},2024-03-{},{}", word(state), word(row / 75), 10 + row % 19, noise(row))
        });
        assert_eq!(names(&list), ["sex", "state", "month", "pulse"]);
    }

    #[test]
    fn a_site_of_four_patients_lists_none_of_their_identifiers() {
        let list = list("mrn,kontakt,Fallnummer,alias,sex,pulse", 120, |row| {
            let (patient, sex) = (row % 4, ["f", "m"][row % 2]);
            let case = 4_711_003 + 977 * patient;
            format!(
                "K{},p{patient}@example.org,{case},{},{sex},{}",
                7_001 + patient,
                word(patient),
                noise(row)
            )
        });
        assert_eq!((names(&list), list.person.as_deref()), (vec!["sex", "pulse"], Some("mrn")));
    }

    #[test]
    fn the_clerks_who_enter_the_rows_are_not_the_people() {
        let list = list("user,record_id,pulse", 480, |row| {
            format!("{},{},{}", word(row % 8), 100 + row / 8, noise(row))
        });
        assert_eq!((names(&list), list.person.as_deref()), (vec!["pulse"], Some("record_id")));
    }
}
