//! The first rounds of a regression, which count the complete rows, find each term's scale and screen for rare values.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use privacy::survey::Scale;
use serde::{Deserialize, Serialize};

use super::{
    Design, Point, Term,
    cells::{Cells, selected_rows},
};
use crate::{
    AnalysisError, Columns,
    count::Count,
    disclosure::{Figure, SiteLimits, Spread},
    exact_sum::{SumReader, WideSum},
    formula::Quantity,
    nearly_constant,
    people::Sample,
};

/// Reads a sum and a sum of squares. The spread of a constant column is 0.
fn read_scale(reader: &mut SumReader, rows: u64) -> Scale {
    let centre = reader.wide() / rows as f64;
    let variance = reader.wide() / rows as f64 - centre * centre;
    let spread = if variance > 1e-14 * centre * centre { libm::sqrt(variance) } else { 0.0 };
    Scale { centre, spread }
}

/// Describes the rows that a computed variable selects.
fn selection_figure(factor: &Quantity, rows: &Columns, complete: &[usize]) -> Figure {
    let values: Vec<f64> = complete.iter().map(|&row| factor.get(rows, row)).collect();
    selected_rows(&factor.name, rows, complete, &values)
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

impl Design {
    /// Returns whether stored totals have the shape of this design.
    pub(crate) fn matches(&self, totals: &Totals) -> bool {
        totals.responses.len() == self.responses.len() && totals.term_rows.len() == self.terms.len()
    }

    fn scaled_terms(&self) -> impl Iterator<Item = usize> {
        (0..self.terms.len()).filter(|&term| self.is_scaled(term))
    }

    /// Returns the values of a term, or else of the outcome.
    fn sample(&self, term: Option<usize>, rows: &Columns, complete: &[usize]) -> Sample {
        match term {
            Some(term) => rows.sample(complete, |row| self.value(term, rows, row)),
            None => rows.sample(complete, |row| self.responses[0].get(rows, row)),
        }
    }

    fn level_counts(&self, rows: &Columns, is_complete: &[bool], column: usize) -> Vec<Count> {
        let level = |row: usize| is_complete[row].then(|| rows.values()[column].get(row) as usize);
        rows.count_classes(self.columns[column].levels().len(), level)
    }

    /// Counts the complete rows, the other rows, and the rows with a value outside the schema.
    fn row_counts(&self, rows: &Columns, is_complete: &[bool]) -> [Count; 3] {
        let needed = self.needed_columns();
        let is_unlisted = |row: usize| {
            !is_complete[row] && needed.iter().any(|&index| rows.values()[index].is_unlisted(row))
        };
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
        figures.extend(self.response_figures(rows, complete));
        for term in self.scaled_terms() {
            figures.push(self.sample(Some(term), rows, complete).figure(&self.term_name(term)));
        }
        let computed = self.factors.iter().flatten().filter(|factor| factor.as_column().is_none());
        for factor in
            computed.map(|factor| (&factor.definition, factor)).collect::<BTreeMap<_, _>>().into_values()
        {
            figures.push(selection_figure(factor, rows, complete));
        }
        figures.extend(self.cells.iter().flat_map(|cells| cells.figures(rows, complete)));
        figures.extend(self.cluster_figure(rows, complete));
        for &column in &self.categories {
            let name = format!("rows for a value of `{}`", self.columns[column].name);
            let counts = self.level_counts(rows, &is_complete, column);
            figures.extend(counts.iter().map(|count| Figure::part(&name, count.people())));
        }
        figures
    }

    pub(super) fn response_figures(&self, rows: &Columns, complete: &[usize]) -> Vec<Figure> {
        let mut figures = Vec::new();
        for (index, response) in self.responses.iter().enumerate() {
            let (name, sample) = (&response.name, rows.sample(complete, |row| response.get(rows, row)));
            if response.as_column().is_none_or(|column| self.columns[column.index].levels().is_empty()) {
                figures.push(sample.figure(name));
            }
            if response.as_column().is_none() {
                figures.push(selected_rows(name, rows, complete, sample.series().values));
            }
            if self.sizes.contains(&index) {
                figures.push(Figure::weights(name, sample.series().values, sample.series().people));
            }
        }
        figures
    }

    pub(super) fn cluster_figure(&self, rows: &Columns, complete: &[usize]) -> Option<Figure> {
        self.errors.count_clusters(rows, complete).map(|count| Figure::part("clusters", count))
    }

    /// Returns whether each coefficient of a fit to these rows alone must be withheld.
    ///
    /// A small level hides its own term. Any other violation hides every term that reads its columns. The intercept goes
    /// with them, because with the mean of the outcome it would give the rest.
    pub(super) fn protected_terms(
        &self,
        rows: &Columns,
        complete: &[usize],
        limits: &SiteLimits,
    ) -> Vec<bool> {
        let is_unsafe = |figure: Figure| limits.check(&figure.exposed()).is_err();
        let inputs =
            |term: usize| self.factors[term].iter().flat_map(Quantity::inputs).map(|input| input.index);
        let mut columns = BTreeSet::new();
        for term in self.scaled_terms() {
            let mut computed = self.factors[term].iter().filter(|factor| factor.as_column().is_none());
            if is_unsafe(self.sample(Some(term), rows, complete).figure(""))
                || computed.any(|factor| is_unsafe(selection_figure(factor, rows, complete)))
            {
                columns.extend(inputs(term));
            }
        }
        for cells in
            self.cells.iter().filter(|cells| cells.figures(rows, complete).into_iter().any(is_unsafe))
        {
            columns.extend(cells.columns());
        }
        let (is_complete, mut levels) = (rows.mask(complete.iter().copied()), Vec::new());
        for &column in &self.categories {
            for (code, count) in self.level_counts(rows, &is_complete, column).into_iter().enumerate() {
                if is_unsafe(Figure::part("", count.people())) {
                    levels.push(Term::Level { column, code });
                    // Without a reference, the other levels stand for the intercept.
                    columns.extend(
                        self.references.get(&column).is_none_or(|known| *known == code).then_some(column),
                    );
                }
            }
        }
        let is_protected = |(index, term): (usize, &Term)| match term {
            Term::Intercept => !(columns.is_empty() && levels.is_empty()),
            _ => levels.contains(term) || inputs(index).any(|column| columns.contains(&column)),
        };
        self.terms.iter().enumerate().map(is_protected).collect()
    }

    /// Returns the centre of each variable that may be nearly constant, with its term. The outcome has none.
    pub(super) fn screened(&self, point: &Point) -> impl Iterator<Item = (f64, Option<usize>)> {
        let regressors = self.scaled_terms().map(|term| (point.scales[term].centre, Some(term)));
        regressors.chain(self.models_mean.then_some((point.outcome.centre, None)))
    }

    pub(crate) fn screened_count(&self) -> usize {
        self.scaled_terms().count() + usize::from(self.models_mean)
    }

    pub(crate) fn exceptions_length(&self) -> usize {
        nearly_constant::WORDS * self.screened_count()
    }

    /// Returns the pooled spread of each screened variable.
    pub(crate) fn spreads(&self, point: &Point, totals: &Totals) -> Vec<Spread> {
        let count = totals.used.rows();
        let scales = self
            .screened(point)
            .map(|(_, term)| term.map_or(totals.responses[0], |term| totals.scales[term]));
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
        let samples = self.screened(point).map(|(_, term)| self.sample(term, rows, complete));
        samples.zip(spreads).map(|(sample, &spread)| sample.series().dominant_people(spread) as i64).collect()
    }

    /// Records in `totals` which coefficients one person determines. Fails if one person dominates the outcome.
    pub(crate) fn read_dominance(
        &self,
        reader: &mut SumReader,
        point: &Point,
        totals: &mut Totals,
    ) -> Result<(), AnalysisError> {
        for (_, term) in self.screened(point).filter(|_| reader.count() > 0) {
            totals.term_rows[term
                .ok_or_else(|| AnalysisError::dominated_outcome(&self.section, &self.responses[0].name))?] =
                1;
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
        let words = self.screened(point).flat_map(|(centre, term)| {
            nearly_constant::answer(self.sample(term, rows, complete).series(), centre, min_count)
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
        for (centre, term) in self.screened(point) {
            let Some(found) = nearly_constant::read(reader, centre, totals.used.rows(), min_count) else {
                continue;
            };
            let Some(term) = term else {
                return Err(AnalysisError::nearly_constant_outcome(
                    &self.section,
                    &self.responses[0].name,
                    min_count,
                    totals.used,
                ));
            };
            totals.term_rows[term] = found.people;
            // The intercept is the prediction at 0, so it contains the usual value times the hidden coefficient.
            if found.usual != 0.0 && self.has_intercept() {
                totals.term_rows[0] = found.people;
            }
        }
        Ok(())
    }

    pub(crate) fn totals_length(&self) -> usize {
        let levels: usize = self.categories.iter().map(|&column| self.columns[column].levels().len()).sum();
        let groups =
            self.cells.iter().map(Cells::len).sum::<usize>() + usize::from(self.errors.cluster().is_some());
        3 + 2 * WideSum::WORDS * (self.responses.len() + self.scaled_terms().count()) + levels + groups
    }

    /// Returns a site's answer in the first round.
    pub(crate) fn answer_totals(&self, rows: &Columns, complete: &[usize]) -> Vec<i64> {
        let is_complete = rows.mask(complete.iter().copied());
        let mut answer = self.row_counts(rows, &is_complete).map(Count::word).to_vec();
        let responses =
            self.responses.iter().map(|response| rows.sample(complete, |row| response.get(rows, row)));
        for sample in responses.chain(self.scaled_terms().map(|term| self.sample(Some(term), rows, complete)))
        {
            let (mut sum, mut squares) = (WideSum::ZERO, WideSum::ZERO);
            for &value in sample.series().values {
                sum.add(value);
                squares.add(value * value);
            }
            sum.write(&mut answer);
            squares.write(&mut answer);
        }
        for &column in &self.categories {
            answer.extend(self.level_counts(rows, &is_complete, column).into_iter().map(Count::word));
        }
        answer.extend(self.cells.iter().flat_map(|cells| cells.counts(rows, &is_complete)).map(Count::word));
        answer.extend(self.errors.count_clusters(rows, complete).map(|count| count as i64));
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
        let responses: Vec<Scale> =
            self.responses.iter().map(|_| read_scale(&mut reader, used.rows())).collect();
        let mut scales = vec![Scale::IDENTITY; self.terms.len()];
        for term in self.scaled_terms() {
            scales[term] = read_scale(&mut reader, used.rows());
            if scales[term].spread == 0.0 {
                if !self.allows_empty_terms {
                    return Err(self.constant_column(&self.term_name(term)));
                }
                scales[term].spread = scales[term].centre.abs().max(1.0);
            }
        }
        let mut counts = BTreeMap::new();
        for &column in &self.categories {
            let levels = reader.tallies(self.columns[column].levels().len());
            if !self.allows_empty_terms {
                self.check_levels(column, &levels, min_count)?;
            }
            counts.insert(column, levels);
        }
        for cells in &self.cells {
            cells.check_pooled(&reader.tallies(cells.len()), min_count, &self.section)?;
        }
        if let Some(name) = self.errors.cluster().filter(|_| reader.count() < min_count.max(2)) {
            return Err(AnalysisError::NoResult(format!(
                "column `{name}` has fewer than {} clusters: choose another in {}.errors",
                min_count.max(2),
                self.section
            )));
        }
        if let Some(index) = self.weights {
            let variation = responses[index].spread / responses[index].centre;
            let effective_rows = libm::round(used.rows() as f64 / (1.0 + variation * variation));
            if effective_rows.is_nan() || effective_rows < min_count as f64 {
                return Err(AnalysisError::NoResult(format!(
                    "the weights in `{}` have an effective sample size below {min_count}, and the model would describe \
                     those rows: truncate the largest weights",
                    self.responses[index].name
                )));
            }
        }
        let rows = |term: &Term| match *term {
            Term::Level { column, code } => counts[&column][code].people(),
            _ => used.people(),
        };
        let term_rows = self.terms.iter().map(rows).collect();
        Ok(Totals { used, left_out, unlisted, responses, scales, term_rows })
    }

    fn check_levels(&self, column: usize, counts: &[Count], min_count: u64) -> Result<(), AnalysisError> {
        let (name, levels) = (&self.columns[column].name, self.columns[column].levels());
        if counts.iter().filter(|count| count.rows() > 0).count() < 2 {
            return Err(self.constant_column(name));
        }
        if let Some(empty) = counts.iter().position(|count| count.rows() == 0) {
            return Err(AnalysisError::NoResult(format!(
                "no complete row has the value `{}` in column `{name}`: remove the value from [data.variables], [data.schema] or \
                 the breaks of `cut`, or the column from {}.{}",
                levels[empty],
                self.section,
                self.key()
            )));
        }
        if let Some(&reference) =
            self.references.get(&column).filter(|&&code| counts[code].is_small(min_count))
        {
            return Err(AnalysisError::NoResult(format!(
                "the reference value `{}` of column `{name}` has fewer than {min_count} complete rows: choose \
                 another in {}.reference",
                levels[reference], self.section
            )));
        }
        Ok(())
    }
}
