//! Remarks with which a site reports that it merged values or left out a column.
//!
//! A table description has no field for them, so each is sent as an empty column with a reserved name. A coordinator of
//! an earlier release leaves such a column out, and shows its name in a note.

use super::{ColumnSummary, ReportedColumn};

/// Something that the analyst must know about how a site reads a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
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

    /// Returns the entry of a table description that makes this remark about `column`.
    pub fn to_column(self, column: &str) -> ReportedColumn {
        ReportedColumn { name: format!("{column}{}", self.suffix()), told: ColumnSummary::Empty {} }
    }

    /// Reverses [`Self::to_column`].
    pub(super) fn parse(column: &ReportedColumn) -> Option<(&str, Self)> {
        let mut all = [
            Self::MergedSpellings,
            Self::SimilarName,
            Self::FreeText,
            Self::MissingCode,
            Self::OtherNotation,
            Self::MissingInElse,
            Self::PlaceholderDate,
            Self::NumericCodes,
        ]
        .into_iter();
        all.find_map(|remark| Some((column.name.strip_suffix(remark.suffix())?, remark)))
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

/// Returns the name of the column that an entry of a table description summarises or makes a remark about.
pub fn described_column(entry: &ReportedColumn) -> &str {
    let remarked = ColumnRemark::parse(entry).map(|(name, _)| name);
    remarked.or_else(|| super::expression_inputs::reported_column(entry)).unwrap_or(&entry.name)
}
