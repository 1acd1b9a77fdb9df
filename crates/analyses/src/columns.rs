//! The agreed columns of an analysis, and one site's values in them.

use algorithms::evaluation::ScorePolicy;
use serde::{Deserialize, Serialize};

use crate::{AnalysisError, MAX_ROWS, people::People};

/// The code of an empty cell in a categorical or yes/no column.
pub const MISSING: u16 = u16::MAX;
/// The code of a value that is not among the column's levels. Analyses treat it as missing and report it.
pub const UNLISTED: u16 = u16::MAX - 1;

/// A column that all sites have agreed on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The name in the run's schema.
    pub name: String,
    /// The type of its values.
    pub kind: ColumnKind,
}

/// The NaN that stands for a cell which a private analysis cannot read as its declared type.
pub const UNREADABLE: f64 = f64::from_bits(f64::NAN.to_bits() | 1);

/// The type of a column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ColumnKind {
    /// Numbers, with the scale from the run's schema.
    Number {
        /// Mean over all sites, or the middle of the declared range.
        mean: f64,
        /// Standard deviation over all sites, or that of a uniform distribution on the declared range.
        std: f64,
        /// The unit of measurement, if the schema has one.
        #[serde(default)]
        unit: Option<String>,
    },
    /// No has code 0, and yes has code 1.
    YesNo,
    /// A value's code is its index in `levels`.
    Category {
        /// The possible values.
        levels: Vec<String>,
    },
}

impl Column {
    /// Returns the names of the levels in code order. A numeric column has none.
    pub fn levels(&self) -> Vec<&str> {
        match &self.kind {
            ColumnKind::Number { .. } => Vec::new(),
            ColumnKind::YesNo => vec!["no", "yes"],
            ColumnKind::Category { levels } => levels.iter().map(String::as_str).collect(),
        }
    }

    /// Returns the unit of a numeric column.
    pub fn unit(&self) -> Option<&str> {
        if let ColumnKind::Number { unit, .. } = &self.kind { unit.as_deref() } else { None }
    }

    /// Returns whether `values` have this column's type and only its codes.
    pub(crate) fn accepts(&self, values: &Values) -> bool {
        let (levels, is_numeric) = (self.levels().len(), matches!(self.kind, ColumnKind::Number { .. }));
        match values {
            Values::Numbers(_) => is_numeric,
            Values::Codes(codes) => {
                !is_numeric && codes.iter().all(|&code| code >= UNLISTED || usize::from(code) < levels)
            }
        }
    }

    /// Returns the `range` that the run file declares for a numeric column.
    ///
    /// The schema stores a range as the mean and standard deviation of a uniform distribution, and this
    /// function inverts that.
    pub fn declared_range(&self) -> Option<[f64; 2]> {
        let ColumnKind::Number { mean, std, .. } = self.kind else { return None };
        let half = if std > 0.0 { std * libm::sqrt(3.0) } else { 1.0 };
        // Rounding to nine digits of the width removes the error of the round trip.
        let unit = libm::exp10((9.0 - libm::ceil(libm::log10(half))).clamp(0.0, 300.0));
        Some([mean - half, mean + half].map(|end| libm::round(end * unit) / unit + 0.0))
    }
}

/// Returns whether two names are equal apart from case, spacing and punctuation.
pub(crate) fn same_name(a: &str, b: &str) -> bool {
    let words = |name: &str| -> Vec<String> {
        let parts = name.split(|c: char| !c.is_alphanumeric()).filter(|part| !part.is_empty());
        parts.map(str::to_lowercase).collect()
    };
    words(a) == words(b)
}

/// Returns the symbols that change the meaning of a column name, as in `cd4%`, `lymph#` and `er-`.
pub fn name_symbols(name: &str) -> String {
    let minus = name.trim_end().ends_with('-').then_some('-');
    name.chars().filter(|c| "%#+<>".contains(*c)).chain(minus).collect()
}

/// Like [`same_name`], but tells `cd4` from `cd4%`.
pub(crate) fn same_column(a: &str, b: &str) -> bool {
    same_name(a, b) && name_symbols(a) == name_symbols(b)
}

/// One site's values in one column.
#[derive(Debug, Clone, PartialEq)]
pub enum Values {
    /// The values of a numeric column. NaN is a missing value.
    Numbers(Vec<f64>),
    /// The codes of a categorical or yes/no column, or [`MISSING`] or [`UNLISTED`].
    Codes(Vec<u16>),
}

impl Values {
    fn rows(&self) -> usize {
        match self {
            Self::Numbers(numbers) => numbers.len(),
            Self::Codes(codes) => codes.len(),
        }
    }

    /// Returns a row's number or code, or NaN if the value is missing or unlisted.
    #[inline]
    pub fn get(&self, row: usize) -> f64 {
        match self {
            Self::Numbers(numbers) => numbers[row],
            Self::Codes(codes) if codes[row] >= UNLISTED => f64::NAN,
            Self::Codes(codes) => f64::from(codes[row]),
        }
    }

    /// Returns whether a row has a value that is not among the column's levels.
    pub fn is_unlisted(&self, row: usize) -> bool {
        matches!(self, Self::Codes(codes) if codes[row] == UNLISTED)
    }
}

/// Columns that only group a site's rows, such as clusters: a hash for each row, by the column's name in the run file.
///
/// They are kept apart from the agreed columns, so that no schema lists them and no analysis can sum them.
pub type Identifiers = std::collections::BTreeMap<String, Vec<u64>>;

/// The entry of [`Identifiers`] that holds each row's fold, in a run with `data.held_out`. It names no column or stratum.
pub const FOLDS: &str = "\u{1}folds";
/// The fold of the held-out rows.
pub const HELD_OUT_FOLD: u8 = 0;

/// All rows of one site, stored by column.
#[derive(Debug, Clone, PartialEq)]
pub struct Columns {
    values: Vec<Values>,
    rows: usize,
    identifiers: Identifiers,
    held_out: Option<Vec<bool>>,
    pub(crate) score_policy: ScorePolicy,
    pub(crate) people: Option<People>,
    pub(crate) exclusions: Vec<crate::cohort::Exclusion>,
    pub(crate) withholds_profile: bool,
}

impl Columns {
    /// Checks `values` against the agreed `columns`, which are in the same order. Infinite numbers become
    /// missing values.
    pub fn new(columns: &[Column], mut values: Vec<Values>) -> Result<Self, AnalysisError> {
        if values.len() != columns.len() {
            return Err(AnalysisError::Rows(format!("{} columns, expected {}", values.len(), columns.len())));
        }
        let rows = values.first().map_or(0, Values::rows);
        if rows as u64 > MAX_ROWS {
            return Err(AnalysisError::Rows(format!("{rows} rows, but the limit is {MAX_ROWS}")));
        }
        for (column, values) in columns.iter().zip(&mut values) {
            if let Values::Numbers(numbers) = values {
                for number in numbers {
                    // Adding zero turns -0 into 0, so that equal numbers have equal bits.
                    if number.to_bits() != UNREADABLE.to_bits() {
                        *number = if number.is_finite() { *number + 0.0 } else { f64::NAN };
                    }
                }
            }
            if !column.accepts(values) || values.rows() != rows {
                let name = &column.name;
                return Err(AnalysisError::Rows(format!("column `{name}` does not match the run's schema")));
            }
        }
        Ok(Self {
            values,
            rows,
            identifiers: Identifiers::new(),
            held_out: None,
            score_policy: ScorePolicy::default(),
            people: None,
            exclusions: Vec::new(),
            withholds_profile: false,
        })
    }

    /// Identifies the person of each row, so that the disclosure rules of exact analyses count people.
    pub fn with_people(mut self, people: Vec<u64>) -> Result<Self, AnalysisError> {
        if people.len() != self.rows {
            return Err(AnalysisError::Rows("the person column does not match the other columns".to_owned()));
        }
        self.people = Some(People::new(people, &self.values));
        Ok(self)
    }

    /// Records what the run's filters excluded, for the report.
    #[must_use]
    pub fn with_exclusions(self, exclusions: Vec<crate::cohort::Exclusion>) -> Self {
        Self { exclusions, ..self }
    }

    /// Records what the site's owner lets an evaluation and the comparison of sites send.
    pub fn set_policy(&mut self, limits: &crate::disclosure::SiteLimits) {
        (self.score_policy, self.withholds_profile) = (limits.scores, !limits.sends_profiles);
    }

    /// Records what the site's owner lets an evaluation on these rows send.
    #[must_use]
    pub fn with_score_policy(self, score_policy: ScorePolicy) -> Self {
        Self { score_policy, ..self }
    }

    /// Sets whether the comparison of sites gets the full profile of these rows, or only the basic one.
    #[must_use]
    pub fn with_full_profile(self, is_allowed: bool) -> Self {
        Self { withholds_profile: !is_allowed, ..self }
    }

    /// Returns the person of each row, if the site has a person column.
    pub fn people(&self) -> Option<&[u64]> {
        self.people.as_ref().map(|people| people.ids.as_slice())
    }

    /// Adds the columns of [`crate::study::Study::identifier_columns`].
    pub fn with_identifiers(mut self, mut identifiers: Identifiers) -> Result<Self, AnalysisError> {
        if let Some((name, _)) = identifiers.iter().find(|(_, hashes)| hashes.len() != self.rows()) {
            return Err(AnalysisError::Rows(format!("column `{name}` does not match the other columns")));
        }
        if let Some(folds) = identifiers.remove(FOLDS) {
            self.held_out = Some(folds.into_iter().map(|fold| fold == u64::from(HELD_OUT_FOLD)).collect());
        }
        self.identifiers = identifiers;
        Ok(self)
    }

    /// Returns whether each row is held out, or `None` if the run has no `data.held_out`.
    pub fn held_out(&self) -> Option<&[bool]> {
        self.held_out.as_deref()
    }

    pub(crate) fn identifiers(&self, name: &str) -> Result<&[u64], AnalysisError> {
        let found = self.identifiers.get(name).map(Vec::as_slice).or((self.rows() == 0).then_some(&[]));
        found.ok_or_else(|| {
            AnalysisError::Rows(format!("the site's rows lack the identifiers of column `{name}`"))
        })
    }

    /// Does the same as [`Self::new`] for levels that are given as numbers. NaN is a missing value, and a negative
    /// level is unlisted.
    pub fn from_numbers(columns: &[Column], numbers: Vec<Vec<f64>>) -> Result<Self, AnalysisError> {
        let code = |level: &f64| match *level {
            level if level.to_bits() == UNREADABLE.to_bits() => UNLISTED,
            level if level.is_nan() => MISSING,
            ..0.0 => UNLISTED,
            level => level as u16,
        };
        let convert = |(column, numbers): (&Column, Vec<f64>)| match column.kind {
            ColumnKind::Number { .. } => Values::Numbers(numbers),
            _ => Values::Codes(numbers.iter().map(code).collect()),
        };
        Self::new(columns, columns.iter().zip(numbers).map(convert).collect())
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the values of each column, in the agreed order.
    pub fn values(&self) -> &[Values] {
        &self.values
    }

    /// Returns the table with one more numeric column.
    pub(crate) fn with_numbers(&self, numbers: Vec<f64>) -> Self {
        self.with_values([Values::Numbers(numbers)])
    }

    /// Returns the table with more columns.
    pub(crate) fn with_values(&self, values: impl IntoIterator<Item = Values>) -> Self {
        let mut extended = self.clone();
        extended.values.extend(values);
        extended
    }

    /// Replaces the values of one column.
    pub(crate) fn replace(&mut self, column: usize, values: Values) {
        self.values[column] = values;
    }

    /// Returns a table of the given columns, in the given order.
    pub(crate) fn select_columns(&self, columns: &[usize]) -> Self {
        let mut selected = self.clone();
        selected.values = columns.iter().filter_map(|&column| self.values.get(column).cloned()).collect();
        selected
    }

    /// Returns a table of the given rows, in the given order.
    #[must_use]
    pub fn select_rows(&self, rows: &[usize]) -> Self {
        let select = |values: &Values| match values {
            Values::Numbers(numbers) => Values::Numbers(rows.iter().map(|&row| numbers[row]).collect()),
            Values::Codes(codes) => Values::Codes(rows.iter().map(|&row| codes[row]).collect()),
        };
        let values: Vec<Values> = self.values.iter().map(select).collect();
        let people =
            self.people().map(|ids| People::new(rows.iter().map(|&row| ids[row]).collect(), &values));
        let identifiers = self
            .identifiers
            .iter()
            .map(|(name, all)| (name.clone(), rows.iter().map(|&row| all[row]).collect()))
            .collect();
        let held_out = self.held_out().map(|marks| rows.iter().map(|&row| marks[row]).collect());
        Self {
            values,
            rows: rows.len(),
            identifiers,
            held_out,
            people,
            exclusions: self.exclusions.clone(),
            ..*self
        }
    }
}
