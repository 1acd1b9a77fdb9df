//! What a site reports about its table: column names, types and exact sums, never individual cells.

use super::{ColumnFinding, ColumnRemark, ColumnReport, Moments};
use serde::{Deserialize, Serialize};

/// Minimum number of rows behind a reported sum. A sum over one row would reveal a cell.
pub const MIN_REPORTED_ROWS: u64 = 5;

/// A site's summary of one column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ColumnSummary {
    /// A numeric column.
    Number {
        /// Unit of measurement, if the file specifies one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unit: Option<String>,
        /// Exact sums of the values. Empty if the site withholds them.
        moments: Moments,
    },
    /// A boolean column.
    YesNo {
        /// The site's spellings of yes and no.
        values: Vec<String>,
        /// Sums of the values as 1 and 0, for merging with a site that stores the column as numbers.
        moments: Moments,
    },
    /// A categorical column.
    Category {
        /// Values that occur in at least [`MIN_REPORTED_ROWS`] rows.
        values: Vec<String>,
    },
    /// A column with only missing values. It is compatible with every type.
    Empty {},
}

impl ColumnSummary {
    /// Returns the reported boolean or categorical values.
    pub(super) fn values(&self) -> &[String] {
        match self {
            Self::YesNo { values, .. } | Self::Category { values } => values,
            Self::Number { .. } | Self::Empty {} => &[],
        }
    }

    /// Reuses the previously reported sums if the row count has changed so little that the difference would
    /// reveal individual values.
    pub(super) fn reuse_previous_sums(&mut self, before: &Self) {
        let (now, old) = match (self, before) {
            (Self::Number { unit, moments }, Self::Number { unit: old_unit, moments: old })
                if unit == old_unit =>
            {
                (moments, old)
            }
            (Self::YesNo { moments, .. }, Self::YesNo { moments: old, .. }) => (moments, old),
            _ => return,
        };
        if now.count.abs_diff(old.count) < MIN_REPORTED_ROWS {
            now.clone_from(old);
        }
    }
}

/// A column's name and summary, as reported by a site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportedColumn {
    /// Column name, as the site spells it.
    pub name: String,
    /// The column's type and statistics.
    #[serde(flatten)]
    pub told: ColumnSummary,
}

/// A site's description of its table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableDescription {
    /// Name of the site.
    pub site: String,
    /// The site's label column.
    pub label: ReportedColumn,
    /// The site's feature columns.
    pub columns: Vec<ReportedColumn>,
    /// Whether user code may feed the model its inputs in this column order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ordered: bool,
    /// Findings about the columns, including those that are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reports: Vec<ColumnReport>,
}

impl TableDescription {
    /// Lists the remarks, each with the name of its column.
    pub fn remarks(&self) -> impl Iterator<Item = (&str, ColumnRemark)> {
        self.reports.iter().filter_map(|report| match report.finding {
            ColumnFinding::Remark(remark) => Some((report.column.as_str(), remark)),
            _ => None,
        })
    }

    /// Returns whether the table is described for an analysis, whose label is a placeholder.
    pub fn is_for_analysis(&self) -> bool {
        self.label.name == super::placeholder_label().name
    }

    /// Returns the most rows behind the sums of a numeric column, or `None` if the table has no such column.
    pub(super) fn summed_rows(&self) -> Option<u64> {
        let counts = self.columns.iter().filter_map(|column| match &column.told {
            ColumnSummary::Number { moments, .. } => Some(moments.count),
            _ => None,
        });
        counts.max()
    }
}
