//! What a disclosure was computed from: its columns, and the number of people behind each figure.
//!
//! [`Contents`] is what the policy checks. [`Description`] is the same for the site's owner, in the approval text and in
//! the disclosure record. Neither leaves the site.

use crate::Config;
use analyses::{
    disclosure::Figure,
    study::{NamedAnalysis, Study},
};
use serde::{Deserialize, Serialize};
use spec::{
    ColumnSelection, RunSpec,
    schema::{SchemaContent, SiteDescription, placeholder_label},
};
use std::collections::{BTreeMap, BTreeSet};

/// What a job has computed for one disclosure.
#[derive(Debug, Clone, PartialEq)]
pub struct Contents {
    /// The columns that were read, if they do not follow from the run's schema.
    pub columns: Option<Vec<String>>,
    pub figures: Vec<Figure>,
    /// Figures that the policy allows whatever their size. Only the history states them.
    pub(crate) exempt: Vec<Figure>,
    /// What was withheld, and what could not be counted.
    pub notes: Vec<String>,
    pub(crate) local_cause: Option<String>,
}

impl Contents {
    pub fn new(figures: Vec<Figure>) -> Self {
        Self { columns: None, figures, exempt: Vec::new(), notes: Vec::new(), local_cause: None }
    }

    /// Describes a disclosure that has no figure to check. The owner reads `reason` in the history.
    pub fn without_figures(reason: &str) -> Self {
        Self { notes: vec![reason.to_owned()], ..Self::new(Vec::new()) }
    }
}

/// The columns and the people behind a disclosure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Description {
    /// The columns, with the label last. `None` if the data is not a table that the worker reads itself.
    pub columns: Option<Vec<String>>,
    /// The owner's person column. Without one, each record counts as one person.
    pub person_column: Option<String>,
    /// The number of people behind each kind of figure, or the smallest number if there are several of a kind.
    pub people: BTreeMap<String, u64>,
    /// What was withheld, and what could not be counted.
    pub notes: Vec<String>,
    /// The run's filters, derived variables, formula terms and weights.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expressions: Vec<String>,
    /// The run's analyses, each as `KIND` or `NAME (KIND)`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub analyses: Vec<String>,
    /// The digest of the code that the run delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The full cause of a failure, if the message that was sent has less. It never leaves the site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_cause: Option<String>,
}

impl Description {
    /// Describes what the run file and the configuration determine, before anything is computed.
    pub(crate) fn planned(config: &Config, spec: &RunSpec) -> Self {
        let source = config.datasets.get(&spec.data.name).filter(|_| spec.external().is_none());
        let person_column = source.and_then(data::DataSource::person_column).map(str::to_owned);
        let label = |analysis: &NamedAnalysis| match analysis.name() {
            "" => analysis.kind_name().to_owned(),
            name => format!("{name} ({})", analysis.kind_name()),
        };
        let analyses = spec::study(spec).iter().flat_map(Study::analyses).map(label).collect();
        Self {
            person_column,
            analyses,
            code: spec::code::digest(spec).map(str::to_owned),
            expressions: super::expressions::list(spec),
            ..Self::from_run_file(spec)
        }
    }

    /// Describes the columns of a run's schema.
    pub fn from_run_file(spec: &RunSpec) -> Self {
        let Some(SchemaContent::Table(table)) = spec.data.schema.as_ref().map(spec::schema::Schema::content)
        else {
            return Self::default();
        };
        let columns = match ColumnSelection::for_run(spec) {
            Some(selection) => selection.in_schema(&spec.data),
            None => table.columns.iter().chain([&table.label]).cloned().collect(),
        };
        Self { columns: Some(columns.into_iter().map(|column| column.name).collect()), ..Self::default() }
    }

    /// Describes the columns of the statistics from which a schema is negotiated.
    pub fn from_statistics(sites: &[SiteDescription]) -> Self {
        let (mut names, mut seen) = (Vec::new(), BTreeSet::from([placeholder_label().name]));
        for site in sites {
            let SiteDescription::Table(table) = site else { return Self::default() };
            let label = table.label.name.as_str();
            let columns =
                table.columns.iter().map(|column| spec::schema::remark::stored_column_name(&column.name));
            let inputs = columns
                .chain(table.reports.iter().map(|report| report.column.as_str()))
                .filter(|name| *name != label);
            names.extend(inputs.chain([label]).map(str::to_owned));
        }
        names.retain(|name| seen.insert(name.clone()));
        Self { columns: Some(names), ..Self::default() }
    }

    /// Adds what a job has computed.
    #[must_use]
    pub fn with(mut self, contents: Contents) -> Self {
        for figure in contents.figures.iter().chain(&contents.exempt).filter(|figure| figure.people() > 0) {
            let fewest = self.people.entry(figure.label()).or_insert(u64::MAX);
            *fewest = figure.people().min(*fewest);
        }
        Self {
            columns: contents.columns.or(self.columns),
            notes: contents.notes,
            local_cause: contents.local_cause,
            ..self
        }
    }

    /// Returns what the numbers count.
    pub fn unit(&self) -> &'static str {
        if self.person_column.is_some() { "people" } else { "records" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::schema::{ColumnRemark, ColumnSummary, ReportedColumn, TableDescription};

    #[test]
    fn a_remark_is_listed_as_its_column() {
        let column = |name: &str| ReportedColumn { name: name.to_owned(), told: ColumnSummary::Empty {} };
        let columns = vec![column("income"), column("income (remark: expressions read it in EUR)")];
        let reports = vec![
            ColumnRemark::MergedSpellings.about("status"),
            ColumnRemark::MissingCode.about("income"),
            ColumnRemark::FreeText.about("comment"),
        ];
        let table = TableDescription {
            site: "west".to_owned(),
            label: column("status"),
            columns,
            is_ordered: false,
            reports,
        };
        let listed = Description::from_statistics(&[SiteDescription::Table(table)]).columns;
        assert_eq!(listed.unwrap(), ["income", "comment", "status"]);
    }
}
