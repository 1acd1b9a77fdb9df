//! The design matrix of a regression: complete rows, indicator terms for categories and standardised numbers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Point;
use crate::{
    AnalysisError, Column, Columns, Context,
    count::Count,
    disclosure::{Figure, Spread},
    exact_sum::{SumReader, WideSum},
    nearly_constant,
    variables::{Variable, check_layout, find_level},
};

/// The most coefficients of a model. An answer grows with their square.
const MAX_TERMS: usize = 500;

/// One coefficient of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Term {
    Intercept,
    /// The column with this index in the context.
    Number(usize),
    /// The indicator of one level of a column.
    Level {
        column: usize,
        code: usize,
    },
}

impl Term {
    pub(crate) fn column(self) -> Option<usize> {
        match self {
            Self::Intercept => None,
            Self::Number(column) | Self::Level { column, .. } => Some(column),
        }
    }
}

/// A value enters the model as (x − `centre`) / `spread`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Scale {
    pub(crate) centre: f64,
    pub(crate) spread: f64,
}

impl Scale {
    pub(crate) const IDENTITY: Self = Self { centre: 0.0, spread: 1.0 };

    /// Reads a sum and a sum of squares. The spread of a constant column is 0.
    fn read(reader: &mut SumReader, rows: u64) -> Self {
        let centre = reader.wide() / rows as f64;
        let variance = reader.wide() / rows as f64 - centre * centre;
        let spread = if variance > 1e-14 * centre * centre { libm::sqrt(variance) } else { 0.0 };
        Self { centre, spread }
    }

    pub(crate) fn apply(self, value: f64) -> f64 {
        (value - self.centre) / self.spread
    }
}

/// The result of the first round, over the complete rows of all sites.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) used: Count,
    pub(crate) left_out: Count,
    /// The rows among `left_out` that have a value outside the schema.
    pub(crate) unlisted: u64,
    /// The mean and standard deviation of each response variable.
    pub(crate) responses: Vec<Scale>,
    /// The scale of each term.
    pub(crate) scales: Vec<Scale>,
    /// The number of people who determine each coefficient.
    pub(crate) term_rows: Vec<u64>,
}

#[derive(Debug)]
pub(crate) struct Design {
    pub(crate) columns: Vec<Column>,
    pub(crate) terms: Vec<Term>,
    /// The outcome and other variables that a complete row needs.
    responses: Vec<Variable>,
    numbers: Vec<Variable>,
    /// The index and the reference level of each categorical regressor.
    pub(crate) references: BTreeMap<usize, usize>,
}

impl Design {
    pub(crate) fn new(
        context: &Context,
        names: &[String],
        reference: &BTreeMap<String, String>,
        responses: Vec<Variable>,
        has_intercept: bool,
    ) -> Result<Self, AnalysisError> {
        let reserved: Vec<usize> = responses.iter().map(|response| response.index).collect();
        let regressors = context.select(names, &reserved)?;
        let mut references = BTreeMap::new();
        for (name, level) in reference {
            let index = context.find("reference", name)?;
            if !regressors.contains(&index) {
                let problem = format!("column `{name}` is not in the model: add it to `columns`");
                return Err(AnalysisError::setting("reference", problem));
            }
            references.insert(index, find_level(context, "reference", index, level)?);
        }
        let mut terms = if has_intercept { vec![Term::Intercept] } else { Vec::new() };
        let mut numbers = Vec::new();
        for column in regressors {
            let Column { name, .. } = &context.columns[column];
            match context.columns[column].levels().len() {
                0 => {
                    terms.push(Term::Number(column));
                    numbers.push(Variable::numeric(context, "columns", name)?);
                }
                1 => return Err(constant_column(name)),
                levels => {
                    let reference = *references.entry(column).or_insert(0);
                    let others = (0..levels).filter(|&code| code != reference);
                    terms.extend(others.map(|code| Term::Level { column, code }));
                }
            }
            if terms.len() > MAX_TERMS {
                let problem = format!(
                    "with column `{name}` the model exceeds {MAX_TERMS} coefficients: list fewer columns"
                );
                return Err(AnalysisError::setting("columns", problem));
            }
        }
        if terms.is_empty() {
            return Err(AnalysisError::setting("columns", "the data has no explanatory column: add one"));
        }
        Ok(Self { columns: context.columns.clone(), terms, responses, numbers, references })
    }

    /// Returns whether stored totals have the shape of this design.
    pub(crate) fn matches(&self, totals: &Totals) -> bool {
        totals.responses.len() == self.responses.len() && totals.term_rows.len() == self.terms.len()
    }

    /// Returns the index of every column that a complete row needs.
    fn needed(&self) -> impl Iterator<Item = usize> {
        let variables = self.responses.iter().chain(&self.numbers).map(|variable| variable.index);
        variables.chain(self.references.keys().copied())
    }

    /// Validates a site's values and returns the rows without a missing value.
    pub(crate) fn complete_rows(&self, rows: &Columns) -> Result<Vec<usize>, AnalysisError> {
        check_layout(&self.columns, rows)?;
        self.responses
            .iter()
            .chain(&self.numbers)
            .try_for_each(|variable| variable.require_summable(rows))?;
        let is_complete = |&row: &usize| self.needed().all(|index| !rows.values()[index].get(row).is_nan());
        Ok((0..rows.rows()).filter(is_complete).collect())
    }

    /// Writes the standardised terms of a complete row.
    pub(crate) fn fill(&self, rows: &Columns, row: usize, scales: &[Scale], terms: &mut [f64]) {
        for ((term, scale), value) in self.terms.iter().zip(scales).zip(terms) {
            *value = match *term {
                Term::Intercept => 1.0,
                Term::Number(column) => scale.apply(rows.values()[column].get(row)),
                Term::Level { column, code } => f64::from(rows.values()[column].get(row) == code as f64),
            };
        }
    }

    fn level_counts(&self, rows: &Columns, is_complete: &[bool], column: usize) -> Vec<Count> {
        let level = |row: usize| is_complete[row].then(|| rows.values()[column].get(row) as usize);
        rows.count_classes(self.columns[column].levels().len(), level)
    }

    /// Counts the complete rows, the other rows, and the rows with a value outside the schema.
    fn row_counts(&self, rows: &Columns, is_complete: &[bool]) -> [Count; 3] {
        let is_unlisted = |row: usize| self.needed().any(|index| rows.values()[index].is_unlisted(row));
        [rows.count(|row| is_complete[row]), rows.count(|row| !is_complete[row]), rows.count(is_unlisted)]
    }

    /// Describes a site's counts of rows and levels, and its sums of numeric columns.
    pub(crate) fn figures(&self, rows: &Columns, complete: &[usize]) -> Vec<Figure> {
        let is_complete = rows.mask(complete.iter().copied());
        let [used, left_out, unlisted] = self.row_counts(rows, &is_complete).map(Count::people);
        let mut figures = vec![
            Figure::total("usable rows", used),
            Figure::part("incomplete rows", left_out),
            Figure::part("rows with a value outside the schema", unlisted),
        ];
        for variable in self.responses.iter().chain(&self.numbers) {
            if self.columns[variable.index].levels().is_empty() {
                figures.push(rows.sample(complete, |row| variable.get(rows, row)).figure(&variable.name));
            }
        }
        for &column in self.references.keys() {
            let name = format!("rows for a value of `{}`", self.columns[column].name);
            let counts = self.level_counts(rows, &is_complete, column);
            figures.extend(counts.iter().map(|count| Figure::part(&name, count.people())));
        }
        figures
    }

    /// Returns the outcome whose mean the model describes. A Cox model has neither that nor an intercept.
    fn outcome(&self) -> Option<&Variable> {
        self.responses.first().filter(|_| self.terms[0] == Term::Intercept)
    }

    /// Returns each variable that may be nearly constant, with its centre and the index of its term, if it has one.
    fn screened(&self, point: &Point) -> impl Iterator<Item = (&Variable, f64, Option<usize>)> {
        let terms = (0..self.terms.len()).filter(|&term| matches!(self.terms[term], Term::Number(_)));
        let regressors = self
            .numbers
            .iter()
            .zip(terms)
            .map(|(number, term)| (number, point.scales[term].centre, Some(term)));
        regressors.chain(self.outcome().map(|outcome| (outcome, point.outcome.centre, None)))
    }

    pub(crate) fn screened_count(&self) -> usize {
        self.numbers.len() + usize::from(self.outcome().is_some())
    }

    pub(crate) fn exceptions_length(&self) -> usize {
        nearly_constant::WORDS * self.screened_count()
    }

    /// Returns the pooled spread of each screened variable.
    pub(crate) fn spreads(&self, point: &Point, totals: &Totals) -> Vec<Spread> {
        let count = totals.used.rows();
        let scales = self
            .screened(point)
            .map(|(_, _, term)| term.map_or(totals.responses[0], |term| totals.scales[term]));
        scales
            .map(|Scale { centre, spread }| Spread {
                count,
                mean: centre,
                squares: spread * spread * count as f64,
            })
            .collect()
    }

    /// Counts a site's people who dominate each screened variable.
    pub(crate) fn answer_dominance(
        &self,
        rows: &Columns,
        complete: &[usize],
        point: &Point,
        spreads: &[Spread],
    ) -> Vec<i64> {
        let samples =
            self.screened(point).map(|(variable, ..)| rows.sample(complete, |row| variable.get(rows, row)));
        samples.zip(spreads).map(|(sample, &spread)| sample.series().dominant_people(spread) as i64).collect()
    }

    /// Records in `totals` which coefficients one person determines. Fails if one person dominates the outcome.
    pub(crate) fn read_dominance(
        &self,
        reader: &mut SumReader,
        point: &Point,
        totals: &mut Totals,
    ) -> Result<(), AnalysisError> {
        for (variable, _, term) in self.screened(point).filter(|_| reader.count() > 0) {
            totals.term_rows[term.ok_or_else(|| AnalysisError::dominated_outcome(&variable.name))?] = 1;
        }
        Ok(())
    }

    /// Returns a site's counts that detect nearly constant columns.
    pub(crate) fn answer_exceptions(
        &self,
        rows: &Columns,
        complete: &[usize],
        point: &Point,
        min_count: u64,
    ) -> Vec<i64> {
        let words = self.screened(point).flat_map(|(variable, centre, _)| {
            nearly_constant::answer(
                rows.sample(complete, |row| variable.get(rows, row)).series(),
                centre,
                min_count,
            )
        });
        words.collect()
    }

    /// Records in `totals` which coefficients describe few rows. Fails if the outcome is nearly constant, because
    /// every coefficient then does.
    pub(crate) fn read_exceptions(
        &self,
        reader: &mut SumReader,
        point: &Point,
        totals: &mut Totals,
        min_count: u64,
    ) -> Result<(), AnalysisError> {
        for (variable, centre, term) in self.screened(point) {
            let Some(found) = nearly_constant::read(reader, centre, totals.used.rows(), min_count) else {
                continue;
            };
            let Some(term) = term else {
                return Err(AnalysisError::nearly_constant_outcome(&variable.name, min_count, totals.used));
            };
            totals.term_rows[term] = found.people;
            // The intercept is the prediction at 0, so it contains the usual value times the hidden coefficient.
            if found.usual != 0.0 && self.terms[0] == Term::Intercept {
                totals.term_rows[0] = found.people;
            }
        }
        Ok(())
    }

    pub(crate) fn totals_length(&self) -> usize {
        let levels: usize = self.references.keys().map(|&column| self.columns[column].levels().len()).sum();
        3 + 2 * WideSum::WORDS * (self.responses.len() + self.numbers.len()) + levels
    }

    /// Returns a site's answer in the first round.
    pub(crate) fn answer_totals(&self, rows: &Columns, complete: &[usize]) -> Vec<i64> {
        let is_complete = rows.mask(complete.iter().copied());
        let mut answer = self.row_counts(rows, &is_complete).map(Count::word).to_vec();
        for variable in self.responses.iter().chain(&self.numbers) {
            let (mut sum, mut squares) = (WideSum::ZERO, WideSum::ZERO);
            for value in complete.iter().map(|&row| variable.get(rows, row)) {
                sum.add(value);
                squares.add(value * value);
            }
            sum.write(&mut answer);
            squares.write(&mut answer);
        }
        for &column in self.references.keys() {
            answer.extend(self.level_counts(rows, &is_complete, column).into_iter().map(Count::word));
        }
        answer
    }

    /// Reads the sum of the first round, and fails if a term cannot be estimated.
    pub(crate) fn read_totals(&self, sum: &[i64], min_count: u64) -> Result<Totals, AnalysisError> {
        let mut reader = SumReader(sum);
        let (used, left_out, unlisted) = (reader.tally(), reader.tally(), reader.tally().rows());
        let needed = min_count.max(self.terms.len() as u64 + 1);
        if used.people() < needed {
            return Err(AnalysisError::NoResult(format!(
                "fewer than {needed} rows have a value in every column of the model: list fewer columns"
            )));
        }
        let responses = self.responses.iter().map(|_| Scale::read(&mut reader, used.rows())).collect();
        let mut scales = vec![Scale::IDENTITY; self.terms.len()];
        for (term, scale) in self.terms.iter().zip(&mut scales) {
            if let Term::Number(column) = *term {
                *scale = Scale::read(&mut reader, used.rows());
                if scale.spread == 0.0 {
                    return Err(constant_column(&self.columns[column].name));
                }
            }
        }
        let mut counts = BTreeMap::new();
        for (&column, &reference) in &self.references {
            let levels = reader.tallies(self.columns[column].levels().len());
            check_levels(&self.columns[column], &levels, reference, min_count)?;
            counts.insert(column, levels);
        }
        let rows = |term: &Term| match *term {
            Term::Level { column, code } => counts[&column][code].people(),
            _ => used.people(),
        };
        let term_rows = self.terms.iter().map(rows).collect();
        Ok(Totals { used, left_out, unlisted, responses, scales, term_rows })
    }
}

fn check_levels(
    column: &Column,
    counts: &[Count],
    reference: usize,
    min_count: u64,
) -> Result<(), AnalysisError> {
    let (name, levels) = (&column.name, column.levels());
    if counts.iter().filter(|count| count.rows() > 0).count() < 2 {
        return Err(constant_column(name));
    }
    if let Some(empty) = counts.iter().position(|count| count.rows() == 0) {
        return Err(AnalysisError::NoResult(format!(
            "no complete row has the value `{}` in column `{name}`: remove the value from [data.schema], or \
             the column from analysis.columns",
            levels[empty]
        )));
    }
    if counts[reference].is_small(min_count) {
        return Err(AnalysisError::NoResult(format!(
            "the reference value `{}` of column `{name}` has fewer than {min_count} complete rows: choose \
             another in analysis.reference",
            levels[reference]
        )));
    }
    Ok(())
}

fn constant_column(name: &str) -> AnalysisError {
    AnalysisError::NoResult(format!(
        "column `{name}` has the same value in every complete row: leave it out of analysis.columns"
    ))
}
