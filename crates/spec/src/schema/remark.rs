//! What a site reports about a column beside its summary, such as that it merged values or left the column out.

use super::{ColumnSummary, InputReport};
use serde::{Deserialize, Serialize};

/// A finding about one column of a site's table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ColumnReport {
    /// The column's name, as the site spells it.
    pub column: String,
    /// What the site has found.
    pub finding: ColumnFinding,
}

/// The content of a [`ColumnReport`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ColumnFinding {
    /// How the site reads the column.
    Remark(ColumnRemark),
    /// The unit in which expressions read the column.
    Unit(String),
    /// The constants of expressions that few or no people have in the column.
    RareConstants(Vec<String>),
    /// Values of a column that expressions read.
    Input(InputReport, ColumnSummary),
}

impl ColumnReport {
    /// Returns whether the report is this remark.
    pub fn is(&self, remark: ColumnRemark) -> bool {
        self.finding == ColumnFinding::Remark(remark)
    }

    /// Describes the report to the site's owner. The site's history of descriptions also has it as a key.
    pub fn label(&self) -> String {
        let Self { column, finding } = self;
        match finding {
            ColumnFinding::Remark(remark) => format!("{column}{}", remark.suffix()),
            ColumnFinding::Unit(unit) => format!("{column} (remark: expressions read it in {unit})"),
            ColumnFinding::RareConstants(constants) => {
                format!("{column} (remark: rare constants '{}')", constants.join("', '"))
            }
            ColumnFinding::Input(report, _) => format!("{column}{}", report.suffix()),
        }
    }
}

/// Returns the column of an entry in a stored description. Releases before 0.2.0 listed each report among the columns,
/// under its label.
pub fn stored_column_name(entry: &str) -> &str {
    let starts = [" (remark: ", InputReport::Codes.suffix(), InputReport::Contradiction.suffix()];
    // Allowed text match: stored data.
    starts.into_iter().find_map(|start| entry.split_once(start)).map_or(entry, |(column, _)| column)
}

/// Something that the analyst must know about how a site reads a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ColumnRemark {
    /// Several spellings count as one value.
    MergedSpellings,
    /// The column is left out, because only case or punctuation distinguishes its name from another.
    SimilarName,
    /// The column is left out, because its text cannot be read as numbers or categories.
    FreeText,
    /// An isolated number such as 999 probably stands for a missing value.
    MissingCode,
    /// Cells differ only in punctuation from a text in an expression.
    OtherNotation,
    /// Rows reach the `ELSE` of an expression because they have no value in this column.
    MissingInElse,
    /// A date such as 1900-01-01 probably stands for a missing value.
    PlaceholderDate,
    /// The numbers are codes at this site, also for an analysis that does not group by them.
    NumericCodes,
}

impl ColumnRemark {
    fn suffix(self) -> &'static str {
        match self {
            Self::MergedSpellings => " (remark: spellings are merged)",
            Self::SimilarName => " (remark: another column has a similar name)",
            Self::FreeText => " (remark: free text, identifiers or dates)",
            Self::MissingCode => " (remark: a number such as 999 may mark missing values)",
            Self::OtherNotation => " (remark: codes are punctuated unlike those in an expression)",
            Self::MissingInElse => " (remark: missing values get the value of ELSE)",
            Self::PlaceholderDate => " (remark: a date such as 1900-01-01 may mark missing values)",
            Self::NumericCodes => " (remark: its numbers are codes)",
        }
    }

    /// Makes this remark about `column`.
    pub fn about(self, column: &str) -> ColumnReport {
        ColumnReport { column: column.to_owned(), finding: ColumnFinding::Remark(self) }
    }

    /// Returns the problem and the next step, to follow the name of the column.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::MergedSpellings => {
                "has values that differ only in letter case or spacing, which are merged; to keep them apart or to \
                 confirm the merge, list its `values` in `[data.variables]`"
            }
            Self::FreeText => {
                "is left out, because it looks like free text, identifiers or dates; to use it, list its `values` or give \
                 its `range` in `[data.variables]`; if no value has five rows, as with identifiers and names, the site's \
                 owner must set `types`"
            }
            Self::MissingCode => {
                "often has a number such as 999 or -9 that is far from its other values; if that marks a missing value, use \
                 `nullif` in `data.derive` or have the site list it in `missing_values`, and otherwise declare a `range`"
            }
            Self::OtherNotation => {
                "has codes that an expression misses only because of punctuation or zeros, as `I210` and `I21.0`, or `250` and \
                 `250.00`; if they are the same codes, list both forms"
            }
            Self::MissingInElse => {
                "is missing in rows that therefore get the value of `ELSE`; to keep them missing, use `cut` or end the `CASE` \
                 with a `WHEN`, and otherwise test the column with `IS NULL`"
            }
            Self::PlaceholderDate => {
                "often has a date such as 1900-01-01 or 9999-12-31 that stands apart from its other dates; if that marks a \
                 missing value, use `nullif` in `data.derive` or have the site list it in `missing_values`"
            }
            Self::NumericCodes => "holds codes, and is categorical in every analysis",
            Self::SimilarName => {
                "is left out, because only case or punctuation distinguishes its name from another; to keep both, \
                 declare both in `[data.variables]`"
            }
        }
    }
}
