//! The result of an analysis: tables, curves, histograms and an optional model.
//!
//! A report contains only what may be published. The analysis has already hidden small counts.

mod calibration_plot;
mod curve_plot;
pub mod evaluation;
mod export;
mod labels;
mod meta_forest;
mod models;
mod notes;
mod parts;
mod plots;
mod spline_plot;
mod stored;
mod text;

use causes::Note;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) use labels::Presentation;
pub(crate) use notes::EXCLUDED_SITES;
pub use notes::excluded_site_rows;
pub(crate) use parts::combine;
pub use parts::{standalone_parts, update_parts};
pub(crate) use spline_plot::TABLE as SPLINES;
pub use text::DisplayTable;
pub(crate) use text::printable;

use crate::{AnalysisError, AnalysisKind, Column};

const UNLISTED_NOTE: &str = "Some categorical values are not in the schema and are not used. The schema omits values that are \
                             rare at every site. To include them, list them in [data.variables].";

/// The name of the constant term in a table of coefficients.
pub const INTERCEPT: &str = "(intercept)";

/// The result of an analysis.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(from = "stored::StoredReport")]
pub struct Report {
    /// The kind of analysis.
    pub kind: AnalysisKind,
    /// A heading, such as "Logistic regression of readmitted".
    pub title: String,
    /// The names of the sites whose rows were analysed.
    pub sites: Vec<String>,
    /// The number of rows in the result.
    pub rows_used: Cell,
    /// The number of rows that were left out because of missing values.
    pub rows_left_out: Cell,
    /// The tables, with the main one first. Those whose name starts with `$` are not for display.
    pub tables: Vec<Table>,
    /// Survival curves, one for each group.
    pub curves: Vec<Curve>,
    /// Histograms of numeric columns.
    pub histograms: Vec<Histogram>,
    /// Sentences that a reader needs to interpret the result.
    pub notes: Vec<String>,
    /// The fitted model, if it can predict.
    pub model: Option<Model>,
    /// The typed form of each sentence in `notes` that is more than a remark.
    pub note_codes: BTreeMap<String, Note>,
    /// The report of each `[analyses.NAME]`, without what all of them share. It is empty for `[analysis]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<(String, Report)>,
    /// The scores of `model` on held-out rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evaluation: Option<evaluation::ModelEvaluation>,
}

impl Report {
    /// Returns whether a disclosure rule has hidden a coefficient, and with it the model.
    pub fn has_hidden_coefficient(&self) -> bool {
        self.table("coefficients")
            .is_some_and(|table| table.rows.iter().flatten().any(|cell| *cell == Cell::Hidden))
    }

    /// Creates a report without content.
    pub fn new(kind: AnalysisKind, title: impl Into<String>) -> Self {
        Self {
            kind,
            title: title.into(),
            sites: Vec::new(),
            rows_used: Cell::Empty,
            rows_left_out: Cell::Empty,
            tables: Vec::new(),
            curves: Vec::new(),
            histograms: Vec::new(),
            notes: Vec::new(),
            model: None,
            note_codes: BTreeMap::new(),
            parts: Vec::new(),
            evaluation: None,
        }
    }

    /// Sets the row counts, and hides them if they are small.
    pub fn set_rows(&mut self, used: u64, left_out: u64, min_count: u64) {
        self.rows_used = Cell::count(used, min_count);
        self.rows_left_out = Cell::count(left_out, min_count);
    }

    pub(crate) fn note_units<'a>(&mut self, columns: impl Iterator<Item = &'a Column>) {
        let units: Vec<String> =
            columns.filter_map(|column| Some(format!("{} in {}", column.name, column.unit()?))).collect();
        if !units.is_empty() {
            self.notes.push(format!("Units: {}.", units.join(", ")));
        }
    }

    pub(crate) fn note_repeated_people(&mut self) {
        let note = "Some people have several rows. Counts are of rows, and any intervals and tests treat the rows as \
                    independent. The minimum for showing a figure counts people.";
        self.notes.push(note.to_owned());
    }

    pub(crate) fn note_unlisted_values(&mut self) {
        self.notes.push(UNLISTED_NOTE.to_owned());
    }

    /// Returns the table with this name.
    pub fn table(&self, name: &str) -> Option<&Table> {
        self.tables.iter().find(|table| table.name == name)
    }

    /// Returns the tables that people read. Exports have more tables and all digits.
    pub fn display_tables(&self) -> Vec<DisplayTable> {
        text::display_tables(self)
    }

    /// Returns a sentence that names the sites and counts the rows.
    pub fn coverage(&self) -> String {
        text::coverage(self)
    }

    /// Returns the notes, and the legend for hidden values if there are any.
    pub fn display_notes(&self) -> Vec<String> {
        text::display_notes(self)
    }

    /// Returns the whole report for a terminal.
    pub fn to_text(&self) -> String {
        text::to_text(self)
    }

    /// Draws the report, or returns `None` if it has nothing to plot.
    pub fn to_svg(&self) -> Option<String> {
        if self.parts.is_empty() { plots::draw(self) } else { None }
    }

    /// Serialises the report for storage and transfer.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data can be serialised")
    }

    /// Parses the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AnalysisError> {
        serde_json::from_slice(bytes).map_err(|error| AnalysisError::Message(error.to_string()))
    }
}

/// A table with one value in each cell.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The identifier in exports, such as `coefficients`.
    pub name: String,
    /// The heading.
    pub title: String,
    /// The identifiers of the columns, such as `std_error`.
    pub columns: Vec<String>,
    /// The rows, each with one cell for each column.
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    /// Creates a table without rows.
    pub fn new(name: &str, title: &str, columns: &[&str]) -> Self {
        let columns = columns.iter().map(|&column| column.to_owned()).collect();
        Self { name: name.to_owned(), title: title.to_owned(), columns, rows: Vec::new() }
    }

    /// Creates a table of one row from the name and the value of each column.
    pub fn single_row(name: &str, title: &str, cells: Vec<(&str, Cell)>) -> Self {
        let (columns, row): (Vec<&str>, Vec<Cell>) = cells.into_iter().unzip();
        Self { rows: vec![row], ..Self::new(name, title, &columns) }
    }

    /// Returns a cell, or an empty one if the table has no such row or column.
    pub fn cell(&self, row: usize, column: &str) -> &Cell {
        let index = self.columns.iter().position(|name| name == column);
        index.and_then(|index| self.rows.get(row)?.get(index)).unwrap_or(&Cell::Empty)
    }
}

/// One value of a report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cell {
    /// The value does not apply or is undefined.
    Empty,
    /// The value is withheld because it describes too few rows or would reveal a value that does.
    Hidden,
    /// A count.
    Count(u64),
    /// A finite number. Use `Cell::from` to convert any other number to [`Self::Empty`].
    Number(f64),
    /// A name.
    Text(String),
}

impl Cell {
    /// Returns the count, or [`Self::Hidden`] if it is between 1 and `min_count` − 1.
    pub fn count(count: u64, min_count: u64) -> Self {
        if crate::disclosure::is_small(count, min_count) { Self::Hidden } else { Self::Count(count) }
    }

    /// Returns the value of a count or a number.
    pub fn number(&self) -> Option<f64> {
        match *self {
            Self::Count(count) => Some(count as f64),
            Self::Number(number) => Some(number),
            _ => None,
        }
    }

    /// Returns the value of a text cell.
    pub fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

impl From<f64> for Cell {
    fn from(number: f64) -> Self {
        if number.is_finite() { Self::Number(number) } else { Self::Empty }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// The survival curve of one group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Curve {
    /// The name of the group.
    pub group: String,
    /// The name of the time column.
    pub time_column: String,
    /// The points in order of time. The curve is constant between them.
    pub points: Vec<CurvePoint>,
}

/// The estimate of a survival curve at one time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CurvePoint {
    /// The time, in the unit of the time column.
    pub time: f64,
    /// The probability of no event up to and including this time.
    pub survival: f64,
    /// The lower end of the pointwise 95% confidence interval.
    pub lower: f64,
    /// The upper end of that interval.
    pub upper: f64,
}

/// The histogram of one numeric column in one group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Histogram {
    /// The name of the column.
    pub column: String,
    /// The name of the group.
    pub group: String,
    /// The bins in ascending order.
    pub bins: Vec<Bin>,
}

/// The rows with `lower <= value < upper`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Bin {
    /// The lower edge, or `None` if the bin is open below.
    pub lower: Option<f64>,
    /// The upper edge, or `None` if the bin is open above.
    pub upper: Option<f64>,
    /// The number of rows.
    pub count: u64,
}

/// A fitted model as the text of its file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Model {
    /// The JSON of a regression model.
    Glm(String),
    /// Boosted trees in XGBoost's JSON format.
    Xgboost(String),
}

impl Model {
    /// Returns the contents of the model file.
    pub fn json(&self) -> &str {
        let (Self::Glm(json) | Self::Xgboost(json)) = self;
        json
    }
}
