//! The `quantile_groups` of one analysis, which replace numeric columns by groups such as quartiles.
//!
//! The first rounds search for the pooled quantiles, as a summary does. Every later question carries them as breaks.

use std::{collections::BTreeMap, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Method, Parallel, Progress};
use crate::{
    Analysis, AnalysisError, AnalysisKind, Cache, ColumnKind, Columns, Context, Limits, MISSING, Question,
    Report, SiteRules, State, Step, Values,
    analysis::{decode, encode},
    columns::same_name,
    describe::{self, DescribeSettings, SmallGroups},
    disclosure::Figure,
    regression::LocalModel,
    report::{Cell, Table},
    section::SectionContext,
    settings::KindSettings,
};

pub(super) const KEY: &str = "quantile_groups";
const MAX_GROUPS: u16 = 10;

/// The key with which any analysis divides numeric columns.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct GroupKeys {
    /// Numeric columns that this analysis reads as groups 1, 2 and so on, divided at their pooled quantiles. `{ bmi = 4 }`
    /// gives quartiles. It needs `[secure]`.
    #[serde(default)]
    quantile_groups: BTreeMap<String, u16>,
}

impl GroupKeys {
    /// Wraps the method of the analysis `name`, if that has any groups.
    pub(super) fn apply(self, name: &str, inner: Arc<dyn Method>) -> Arc<dyn Method> {
        if self.quantile_groups.is_empty() {
            return inner;
        }
        Arc::new(GroupedMethod { name: name.to_owned(), groups: self.quantile_groups, inner })
    }
}

#[derive(Debug)]
pub(super) struct GroupedMethod {
    name: String,
    groups: BTreeMap<String, u16>,
    pub(super) inner: Arc<dyn Method>,
}

impl GroupedMethod {
    fn is_grouped(&self, column: &str) -> bool {
        self.groups.keys().any(|name| same_name(name, column))
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped method")]
impl KindSettings for GroupedMethod {
    fn validate(&self) -> Result<(), AnalysisError> {
        let inner = &self.inner;
        let reserved = [inner.local_strata(), inner.identifier_columns(), inner.coded_columns()].concat();
        for (name, count) in &self.groups {
            let is_named = inner.named_columns().iter().any(|(_, other)| same_name(other, name));
            let problem = if !(2..=MAX_GROUPS).contains(count) {
                format!("gives `{name}` {count} groups, expected 2 to {MAX_GROUPS}")
            } else if !is_named && !inner.uses_all_columns() {
                format!("the analysis does not use column `{name}`: correct the name, or remove it")
            } else if reserved.iter().any(|other| same_name(other, name)) {
                format!(
                    "column `{name}` is an outcome, a stratum or a cluster: divide it with `cut` in data.derive"
                )
            } else if self.groups.keys().any(|other| other != name && same_name(other, name)) {
                format!("names column `{name}` twice: keep one spelling")
            } else {
                continue;
            };
            return Err(AnalysisError::setting(KEY, problem));
        }
        inner.validate()
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let mut named = self.inner.named_columns();
        for name in self.groups.keys() {
            if !named.iter().any(|(_, other)| same_name(other, name)) {
                named.push((KEY, name));
            }
        }
        named
    }

    fn uses_all_columns(&self) -> bool {
        self.inner.uses_all_columns()
    }

    fn min_count(&self) -> u64 {
        self.inner.min_count()
    }

    fn needs_secure_aggregation(&self) -> bool {
        true
    }

    fn outcome(&self) -> Option<&str> {
        self.inner.outcome()
    }

    fn categorical_columns(&self) -> Vec<&str> {
        self.inner.categorical_columns().into_iter().filter(|name| !self.is_grouped(name)).collect()
    }

    fn private_releases(&self) -> Option<u32> {
        None
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped method")]
impl Method for GroupedMethod {
    fn kind(&self) -> AnalysisKind {
        self.inner.kind()
    }

    fn build(&self, context: &SectionContext) -> Result<Box<dyn Analysis>, AnalysisError> {
        let (mut grouped, mut columns, mut searches) = (Context::clone(context), Vec::new(), Vec::new());
        for (name, &count) in &self.groups {
            let index = context.find(KEY, name)?;
            let column = &mut grouped.columns[index];
            if !column.levels().is_empty() {
                let problem = format!("column `{name}` is categorical in this run: copy it with data.derive");
                return Err(AnalysisError::setting(KEY, problem));
            }
            column.kind =
                ColumnKind::Category { levels: (1..=count).map(|group| group.to_string()).collect() };
            let settings = DescribeSettings {
                columns: vec![column.name.clone()],
                by: None,
                quantiles: (1..count).map(|group| f64::from(group) / f64::from(count)).collect(),
                bins: 0,
                min_count: self.min_count(),
            };
            searches.push(describe::build(&settings, context, SmallGroups::Merged)?);
            columns.push(GroupedColumn { name: column.name.clone(), index, count });
        }
        let inner = self.inner.build(&context.with(grouped))?;
        Ok(Box::new(Grouped {
            name: self.name.clone(),
            columns,
            search: Parallel::new(searches),
            inner,
            min_count: self.min_count(),
        }))
    }

    fn local_model(&self, _context: &SectionContext) -> Result<LocalModel, AnalysisError> {
        let problem =
            "a site cannot fit a model with groups from pooled quantiles alone: use `cut` with fixed breaks";
        Err(AnalysisError::setting(KEY, problem))
    }

    fn expressions(&self) -> Vec<String> {
        let own = self.groups.iter().map(|(name, count)| format!("{name} = {count} groups from quantiles"));
        self.inner.expressions().into_iter().chain(own).collect()
    }

    fn coded_columns(&self) -> Vec<&str> {
        self.inner.coded_columns()
    }

    fn target(&self) -> Option<&str> {
        self.inner.target()
    }

    fn grouping_columns(&self) -> Vec<&str> {
        self.inner.grouping_columns()
    }

    fn identifier_columns(&self) -> Vec<&str> {
        self.inner.identifier_columns()
    }

    fn local_strata(&self) -> Vec<&str> {
        self.inner.local_strata()
    }

    fn privacy_refusal(&self) -> Option<String> {
        Some(format!(
            "`{KEY}` has no differentially private form: use `cut` in data.derive, or remove [privacy]"
        ))
    }
}

#[derive(Debug)]
struct GroupedColumn {
    name: String,
    index: usize,
    count: u16,
}

impl GroupedColumn {
    fn too_few_values(&self) -> AnalysisError {
        let Self { name, count, .. } = self;
        AnalysisError::NoResult(format!(
            "column `{name}` has too few rows or distinct values for {count} groups: lower the number in `{KEY}`"
        ))
    }
}

/// For each column, the highest value of each group but the last.
type Breaks = Vec<Vec<f64>>;

/// A question of the search, or one of the wrapped analysis with the breaks.
#[derive(Serialize, Deserialize)]
struct Request {
    breaks: Option<Breaks>,
    body: Vec<u8>,
}

/// A site's rows with their groups.
struct GroupedRows {
    breaks: Breaks,
    rows: Columns,
    figures: Vec<Figure>,
    /// For each column, the used rows in its last group. They follow each answer of the wrapped analysis.
    last_groups: Vec<i64>,
    cache: Cache,
}

#[derive(Debug)]
struct Grouped {
    name: String,
    columns: Vec<GroupedColumn>,
    search: Parallel,
    inner: Box<dyn Analysis>,
    min_count: u64,
}

fn wrap(breaks: Option<Breaks>, State { question, retained }: State) -> State {
    let body = encode(&Request { breaks, body: question.body });
    State { question: Question { blocks: question.blocks, body }, retained }
}

impl Grouped {
    fn parse(&self, question: &Question) -> Result<(Option<Breaks>, Question), AnalysisError> {
        let Request { breaks, body } = decode(&question.body)?;
        let fits = |(breaks, column): (&Vec<f64>, &GroupedColumn)| {
            breaks.len() + 1 == usize::from(column.count)
                && breaks.iter().all(|value| value.is_finite())
                && breaks.is_sorted_by(|a, b| a < b)
        };
        let is_valid =
            |all: &Breaks| all.len() == self.columns.len() && all.iter().zip(&self.columns).all(fits);
        if !breaks.as_ref().is_none_or(is_valid) {
            return Err(AnalysisError::Message(format!("the breaks do not match `{KEY}`")));
        }
        Ok((breaks, Question { blocks: question.blocks.clone(), body }))
    }

    /// Replaces the columns by their groups. Until the breaks are known, every value is in the first group.
    fn divide(&self, rows: &Columns, breaks: &[Vec<f64>]) -> Columns {
        let mut divided = rows.clone();
        for (position, column) in self.columns.iter().enumerate() {
            let breaks = breaks.get(position).map_or(&[][..], Vec::as_slice);
            let group = |row: usize| match rows.values()[column.index].get(row) {
                value if value.is_nan() => MISSING,
                value => breaks.partition_point(|end| *end < value) as u16,
            };
            divided.replace(column.index, Values::Codes((0..rows.rows()).map(group).collect()));
        }
        divided
    }

    fn grouped<'a>(
        &self,
        rows: &Columns,
        breaks: Breaks,
        cache: &'a mut Cache,
    ) -> Result<&'a mut GroupedRows, AnalysisError> {
        let slot = cache.get_or_insert_with(|| None::<GroupedRows>);
        if let Some(known) = slot.take().filter(|known| known.breaks == breaks) {
            return Ok(slot.insert(known));
        }
        let rows = self.divide(rows, &breaks);
        let (mut figures, is_used) = (self.inner.figures(&rows)?, self.inner.rows_used(&rows));
        let mut last_groups = Vec::new();
        for column in &self.columns {
            let (name, values) =
                (format!("rows in a group of `{}`", column.name), &rows.values()[column.index]);
            for group in (0..column.count).map(f64::from) {
                let members = (0..rows.rows()).filter(|&row| is_used[row] && values.get(row) == group);
                figures.push(Figure::subset(&name, &rows, members).selected_by_question(&self.name));
            }
            let last = f64::from(column.count - 1);
            last_groups.push(rows.count(|row| is_used[row] && values.get(row) == last).rows() as i64);
        }
        Ok(slot.insert(GroupedRows { breaks, rows, figures, last_groups, cache: Cache::default() }))
    }

    fn read_breaks(&self, outcomes: Vec<Result<Report, String>>) -> Result<Breaks, AnalysisError> {
        let read = |(outcome, column): (Result<Report, String>, &GroupedColumn)| {
            let report = outcome.map_err(AnalysisError::NoResult)?;
            let row = &report.tables[0].rows[0];
            let found: Option<Vec<f64>> =
                row[row.len() + 1 - usize::from(column.count)..].iter().map(Cell::number).collect();
            found.filter(|breaks| breaks.is_sorted_by(|a, b| a < b)).ok_or_else(|| column.too_few_values())
        };
        outcomes.into_iter().zip(&self.columns).map(read).collect()
    }

    fn describe(&self, breaks: &Breaks, report: &mut Report) {
        let mut table = Table::new(KEY, "Groups from quantiles", &["column", "level", "above", "at_most"]);
        for (column, breaks) in self.columns.iter().zip(breaks) {
            let end = |index: Option<usize>| {
                index.and_then(|at| breaks.get(at)).map_or(Cell::Empty, |end| Cell::from(*end))
            };
            for group in 0..=breaks.len() {
                let level = Cell::Text((group + 1).to_string());
                table.rows.push(vec![
                    column.name.as_str().into(),
                    level,
                    end(group.checked_sub(1)),
                    end(Some(group)),
                ]);
            }
        }
        report.tables.push(table);
        if self.min_count > 1 {
            let ranks = self.min_count;
            report
                .notes
                .push(format!("The limits of the groups are within {ranks} ranks of the pooled quantiles."));
        }
        if report.model.take().is_some() {
            report.notes.push(format!(
                "The model is not exported, because it has `{KEY}`. To export it, give their limits to `cut` in data.derive."
            ));
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for Grouped {
    fn limits(&self) -> Limits {
        let (search, inner) = (self.search.limits(), self.inner.limits());
        let breaks = 16 + 8 * usize::from(MAX_GROUPS) * self.columns.len();
        Limits {
            rounds: search.rounds.saturating_add(inner.rounds),
            answer_words: search.answer_words.max(inner.answer_words + self.columns.len()),
            question_bytes: search.question_bytes.max(inner.question_bytes) + breaks,
        }
    }

    fn parts(&self) -> Vec<(&str, &dyn Analysis)> {
        Vec::new()
    }

    fn start(&self) -> State {
        wrap(None, self.search.start())
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        match self.parse(question)? {
            (None, question) => self.search.answer_length(&question),
            (Some(_), question) => Ok(self.inner.answer_length(&question)? + self.columns.len()),
        }
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        self.search.parts.iter().try_for_each(|search| search.check_site(rows, rules))?;
        self.inner.check_site(&self.divide(rows, &[]), rules)
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let mut figures = Vec::new();
        for search in &self.search.parts {
            figures.extend(search.figures(rows)?);
        }
        figures.extend(self.inner.figures(&self.divide(rows, &[]))?);
        Ok(figures)
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        let (breaks, question) = self.parse(question)?;
        let Some(breaks) = breaks else { return self.search.question_figures(&question, &|_| rows, cache) };
        let GroupedRows { rows, figures, cache, .. } = self.grouped(rows, breaks, cache)?;
        Ok([figures.clone(), self.inner.question_figures(&question, rows, cache)?].concat())
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        self.inner.rows_used(&self.divide(rows, &[]))
    }

    fn fitted_models(&self, question: &Question) -> Vec<u64> {
        match self.parse(question) {
            Ok((Some(_), question)) => self.inner.fitted_models(&question),
            _ => Vec::new(),
        }
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (breaks, question) = self.parse(question)?;
        let Some(breaks) = breaks else { return self.search.answer(&question, &|_| rows, cache) };
        let GroupedRows { rows, last_groups, cache, .. } = self.grouped(rows, breaks, cache)?;
        let mut words = self.inner.answer(&question, rows, cache)?;
        words.extend_from_slice(last_groups);
        Ok(words)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (breaks, question) = self.parse(&state.question)?;
        let state = State { question, retained: state.retained.clone() };
        let Some(breaks) = breaks else {
            return Ok(Step::Ask(match self.search.step(&state, sum)? {
                Progress::Ask(next) => wrap(None, next),
                Progress::Done(outcomes) => wrap(Some(self.read_breaks(outcomes)?), self.inner.start()),
            }));
        };
        let (sum, last_groups) = sum.split_at(sum.len().saturating_sub(self.columns.len()));
        // The last limit can be the column's largest value, which the search does not reveal.
        if let Some((column, _)) = self.columns.iter().zip(last_groups).find(|(_, rows)| **rows == 0) {
            return Err(column.too_few_values());
        }
        Ok(match self.inner.step(&state, sum)? {
            Step::Ask(next) => Step::Ask(wrap(Some(breaks), next)),
            Step::Done(mut report) => {
                self.describe(&breaks, &mut report);
                Step::Done(report)
            }
        })
    }

    fn sensitivity(&self, _question: &Question) -> Option<f64> {
        None
    }
}
