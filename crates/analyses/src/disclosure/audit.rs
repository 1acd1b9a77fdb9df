//! Collects every figure that one run computes from one site's rows.

use super::{
    AnalysedPart, Figure, RowSelection, SiteLimits,
    cells::Layout,
    figure::FigureKind,
    row_set::{RowSet, SelectedRows},
    selection::SelectedTable,
};
use crate::{
    Analysis, AnalysisError, AnalysisKind, Column, Columns, Context, Values,
    study::{NamedAnalysis, Study, column_forms, locate},
};

/// What a run reveals about one site's rows. It must stay at the site.
#[derive(Debug, Clone, Default)]
pub struct Audit {
    /// The figures of each analysis with its name, and then those of the whole run.
    pub(super) groups: Vec<(String, Vec<Figure>)>,
    /// The rows that the run's expressions select.
    pub(super) sets: Vec<SelectedRows>,
    /// The groups of `by`, and the rows of a run without expressions. They are compared only with other runs, and the
    /// latter only at a site that pools those differences.
    pub(super) implicit_sets: Vec<SelectedRows>,
    /// The person of each row of the table.
    pub(super) people: Option<Vec<u64>>,
    /// The number of rows before any filter.
    pub(super) table_rows: usize,
    /// The position in the table of each kept row.
    pub(super) positions: Vec<usize>,
    /// Whether each row of the table lacks a value that the run reads.
    pub(super) is_incomplete: Vec<bool>,
    /// The name of each column that the run reads, with the rows that lack a value in it.
    missing: Vec<(String, RowSet)>,
    /// The positions of the rows that the site leaves out of every result.
    pub(super) left_out: Vec<usize>,
    parts: Vec<AnalysedPart>,
    pub(super) asked: super::asked_sets::AskedSets,
}

impl Audit {
    /// Validates a site's rows for the exact `analysis` that was built from `study`, and describes its figures.
    pub fn for_study(
        study: &Study,
        context: &Context,
        analysis: &dyn Analysis,
        rows: &Columns,
        selection: &RowSelection,
    ) -> Result<Self, AnalysisError> {
        let table = SelectedTable::new(&context.columns, rows.values(), selection, study.min_count());
        if table.positions.len() != rows.rows() {
            return Err(AnalysisError::Rows(
                "the table changed while it was read: submit the run again".to_owned(),
            ));
        }
        let has_expressions =
            selection.has_filtered_rows() || !selection.derived.is_empty() || !study.expressions().is_empty();
        let is_filtered: Vec<bool> =
            study.analyses().iter().map(|analysis| !analysis.filters().is_empty()).collect();
        let has_filters = is_filtered.contains(&true);
        let named = analysis.parts();
        let (mut audit, mut subsets) = (Self::default(), Vec::new());
        for (index, settings) in study.analyses().iter().enumerate() {
            let analysis = named.get(index).map_or(analysis, |(_, part)| *part);
            let figures = analysis.figures(rows).map_err(|error| locate(settings.name(), error))?;
            let part = analysed_part(settings, context, analysis.rows_used(rows));
            if !settings.filters().is_empty() {
                table.add_filtered(&part, &mut subsets);
            }
            if matches!(settings.kind(), AnalysisKind::Describe | AnalysisKind::KaplanMeier) {
                let sets = if has_filters { &mut subsets } else { &mut audit.implicit_sets };
                let groups = settings.method.categorical_columns().into_iter();
                groups
                    .filter_map(|name| context.find("by", name).ok())
                    .for_each(|column| table.add_groups(&part, column, has_filters, sets));
            }
            audit.add_part(&table, part, figures, has_expressions, &mut subsets);
        }
        let mut shared = if named.is_empty() { Vec::new() } else { analysis.figures(rows)? };
        shared.retain(|figure| audit.groups.iter().all(|(_, figures)| !figures.contains(figure)));
        if study.analyses().iter().any(|analysis| analysis.method.has_quantile_groups()) {
            audit.asked = super::asked_sets::AskedSets::new(&table, &audit.parts);
        }
        shared.extend(has_filters.then(|| table.remainder(&audit.parts, &is_filtered)));
        Ok(audit.finish(&table, shared, subsets))
    }

    /// Describes the cohort and the `derived` variables of a training run or of schema statistics, at a site whose
    /// minimum is `min_count`. A row is complete if it has the inputs of every column in `required`.
    pub fn for_table(
        derived: Vec<(Column, Values)>,
        required: &[String],
        selection: &RowSelection,
        min_count: u64,
    ) -> Self {
        let (mut columns, mut values): (Vec<_>, Vec<_>) = derived.into_iter().unzip();
        for name in required {
            if let Some(has_inputs) =
                selection.has_inputs.get(name).filter(|_| columns.iter().all(|column| column.name != *name))
            {
                let kept = has_inputs.iter().zip(&selection.is_kept).filter(|(_, is_kept)| **is_kept);
                values.push(Values::Codes(
                    kept.map(|(has, _)| if *has { 0 } else { crate::MISSING }).collect(),
                ));
                columns.push(Column { name: name.clone(), kind: crate::ColumnKind::YesNo });
            }
        }
        let table = SelectedTable::new(&columns, &values, selection, min_count);
        let required: Vec<usize> =
            (0..columns.len()).filter(|&column| required.contains(&columns[column].name)).collect();
        let is_used = |row: usize| required.iter().all(|&column| !values[column].get(row).is_nan());
        let size = table.figure("rows in the cohort", &table.set(&is_used), FigureKind::Subset(None));
        let is_used = (0..table.positions.len()).map(is_used).collect();
        let part = AnalysedPart {
            name: String::new(),
            columns: (0..columns.len()).collect(),
            is_used,
            required,
            layout: Layout::default(),
        };
        let (mut audit, mut subsets) = (Self::default(), Vec::new());
        audit.add_part(&table, part, vec![size], true, &mut subsets);
        audit.finish(&table, Vec::new(), subsets)
    }

    fn add_part(
        &mut self,
        table: &SelectedTable,
        part: AnalysedPart,
        mut figures: Vec<Figure>,
        has_expressions: bool,
        subsets: &mut Vec<SelectedRows>,
    ) {
        table.add_terms(&part, &figures, subsets);
        let mut exclusions = table.exclusions(&part);
        let analysed = table.named(&part, "analysed rows", table.set(&|row| part.is_used[row]));
        if has_expressions {
            self.sets.push(analysed);
        } else {
            self.implicit_sets.push(analysed);
            exclusions.people = 0;
        }
        self.sets.extend(table.derived_subgroups(&part));
        figures.push(exclusions);
        figures.extend(table.derived_figures(&part, subsets));
        self.groups.push((part.name.clone(), figures));
        self.parts.push(part);
    }

    fn finish(mut self, table: &SelectedTable, mut shared: Vec<Figure>, subsets: Vec<SelectedRows>) -> Self {
        shared.extend(table.differences(&self.parts, &subsets));
        self.groups.push((String::new(), shared));
        self.sets.extend(subsets);
        if table.selection.has_filtered_rows() {
            self.sets.push(SelectedRows {
                name: "filtered rows".to_owned(),
                required: None,
                rows: table.set(&|_| true),
                group: None,
            });
        }
        let missing = |(column, values): (&Column, &Values)| {
            (column.name.clone(), table.set(&|row| values.get(row).is_nan()))
        };
        let RowSelection { is_kept, people, left_out, .. } = table.selection;
        Self {
            people: people.clone(),
            table_rows: is_kept.len(),
            positions: table.positions.clone(),
            is_incomplete: table.incomplete_rows(),
            missing: table.columns.iter().zip(table.values).map(missing).collect(),
            left_out: left_out.iter().copied().collect(),
            ..self
        }
    }

    /// Returns the positions of the rows of each small difference that breaks `limits`, if all of them are incomplete.
    pub fn incomplete_differences(&self, limits: &SiteLimits) -> Vec<Vec<usize>> {
        let figures = self.groups.iter().flat_map(|(_, figures)| figures);
        let broken =
            figures.filter(|figure| limits.check(figure).is_err()).map(|figure| figure.few_rows.clone());
        broken.filter(|rows| !rows.is_empty() && rows.iter().all(|&row| self.is_incomplete[row])).collect()
    }

    /// Names a column in which all of these rows lack a value, for a refusal.
    pub(super) fn incomplete_columns(&self, rows: &RowSet) -> String {
        let lacks_all =
            |missing: &RowSet| !rows.is_empty() && rows.members().all(|row| missing.contains(row));
        let first = self.missing.iter().find(|(_, missing)| lacks_all(missing));
        first.map_or_default(|(name, _)| format!(", where `{name}` is missing"))
    }

    /// Returns whether any analysis uses each row of the table.
    pub fn used_rows(&self) -> Vec<bool> {
        let mut is_used = vec![false; self.table_rows];
        for (row, &position) in self.positions.iter().enumerate() {
            is_used[position] = self.parts.iter().any(|part| part.is_used[row]);
        }
        is_used
    }

    /// Explains the first figure that breaks `limits`.
    pub fn check(&self, limits: &SiteLimits) -> Result<(), AnalysisError> {
        self.groups.iter().try_for_each(|(name, figures)| {
            limits.check_all(figures, self.people.is_some()).map_err(|error| locate(name, error))
        })
    }

    /// Returns the figures of the answers themselves, without those that only compare sets of rows.
    pub fn figures(&self) -> Vec<Figure> {
        let all = self.groups.iter().flat_map(|(_, figures)| figures);
        all.filter(|figure| !matches!(figure.kind, FigureKind::Difference { .. } | FigureKind::Subset(None)))
            .cloned()
            .collect()
    }

    /// Returns whether the result shows any figure for this site alone.
    pub fn exposes_site(&self) -> bool {
        self.groups.iter().flat_map(|(_, figures)| figures).any(|figure| figure.is_exposed)
    }

    /// Returns whether the run has groups of `by`, which a site compares with earlier runs even without expressions.
    pub fn has_groups(&self) -> bool {
        self.sets.iter().chain(&self.implicit_sets).any(|set| set.group.is_some())
    }

    /// Returns the rows and columns of each analysis.
    pub fn parts(&self) -> &[AnalysedPart] {
        &self.parts
    }
}

pub(super) fn analysed_part(analysis: &NamedAnalysis, context: &Context, is_used: Vec<bool>) -> AnalysedPart {
    let (method, forms) = (&analysis.method, column_forms(&*analysis.method, context));
    let find = |names: Vec<&str>| {
        let mut found: Vec<usize> = names
            .into_iter()
            .filter_map(|name| forms.get(context.find("columns", name).ok()?).copied())
            .collect();
        found.sort_unstable();
        found.dedup();
        found
    };
    let columns = if method.uses_all_columns() {
        forms.clone()
    } else {
        find(
            method
                .named_columns()
                .into_iter()
                .map(|(_, name)| name)
                .chain(method.identifier_columns())
                .collect(),
        )
    };
    // Summaries and trees use rows with missing values.
    let required = match method.kind() {
        AnalysisKind::Describe => find(method.categorical_columns()),
        AnalysisKind::Trees => find(method.target().into_iter().chain(method.grouping_columns()).collect()),
        _ => columns.clone(),
    };
    AnalysedPart {
        name: analysis.name().to_owned(),
        columns,
        is_used,
        required,
        layout: Layout::new(analysis, context),
    }
}
