//! Standardised mean differences between the treatment groups in each term of the propensity model.

use super::{Estimand, weights::ARMS};
use crate::{
    Columns,
    disclosure::Figure,
    exact_sum::{SumReader, WideSum},
    regression::{Design, Term},
    report::{Cell, Table},
};

/// For one term in one group: the rows, those that are not 0, those that are not 1, and four sums.
const MOMENT_WORDS: usize = 3 + 4 * WideSum::WORDS;

fn covariates(design: &Design) -> impl Iterator<Item = (usize, String)> {
    let terms = design.terms.iter().enumerate().filter(|(_, term)| **term != Term::Intercept);
    terms.map(|(index, _)| (index, design.term_name(index)))
}

pub(super) fn words(design: &Design) -> usize {
    2 * covariates(design).count() * MOMENT_WORDS
}

/// Returns the values of a term in rows that are all complete.
fn term_values(design: &Design, term: usize, rows: &Columns) -> Vec<f64> {
    (0..rows.rows()).map(|row| design.value(term, rows, row)).collect()
}

pub(super) fn figures(design: &Design, rows: &Columns, arms: &[Vec<usize>; 2]) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (arm, members) in ARMS.iter().zip(arms) {
        let rows = rows.select_rows(members);
        figures.push(Figure::part(format!("{arm} rows"), rows.count(|_| true).people()));
        figures.extend(covariates(design).map(|(term, name)| {
            Figure::sums(format!("{name} ({arm})"), &term_values(design, term, &rows), rows.people())
        }));
    }
    figures
}

pub(super) fn answer(design: &Design, rows: &Columns, arms: &[Vec<usize>; 2], weights: &[f64]) -> Vec<i64> {
    let mut words = Vec::new();
    for members in arms {
        let rows = rows.select_rows(members);
        for values in covariates(design).map(|(term, _)| term_values(design, term, &rows)) {
            words.push(rows.count(|_| true).word());
            words.extend([0.0, 1.0].map(|usual| rows.count(|row| values[row] != usual).word()));
            let terms =
                values.iter().zip(members).map(|(&x, &row)| [x, x * x, weights[row], weights[row] * x]);
            WideSum::write_totals(terms, &mut words);
        }
    }
    words
}

/// Returns the mean, the weighted mean and the variance, or `None` if they describe few people.
fn read_moments(words: &[i64], min_count: u64) -> Option<[f64; 3]> {
    let mut reader = SumReader(words);
    let counts = reader.tallies(3);
    let rows = counts[0].rows() as f64;
    let [sum, squares, weight, weighted] = [(); 4].map(|()| reader.wide());
    let moments = [sum / rows, weighted / weight, (squares - sum * sum / rows) / (rows - 1.0)];
    counts.iter().all(|count| !count.is_small(min_count)).then_some(moments)
}

/// Divides both differences by the same unweighted deviation, so that only the means can improve the balance.
pub(super) fn read(design: &Design, sum: &[i64], estimand: Estimand, min_count: u64) -> Table {
    let mut table =
        Table::new("balance", "Standardised mean differences", &["term", "unweighted", "weighted"]);
    let moments: Vec<_> = sum.chunks(MOMENT_WORDS).map(|words| read_moments(words, min_count)).collect();
    let (untreated, treated) = moments.split_at(moments.len() / 2);
    for ((_, name), (untreated, treated)) in covariates(design).zip(untreated.iter().zip(treated)) {
        let [before, after] =
            untreated.zip(*treated).map_or([Cell::Hidden, Cell::Hidden], |(untreated, treated)| {
                let variance = if estimand == Estimand::Att {
                    treated[2]
                } else {
                    f64::midpoint(treated[2], untreated[2])
                };
                [0, 1].map(|mean| ((treated[mean] - untreated[mean]) / libm::sqrt(variance)).into())
            });
        table.rows.push(vec![Cell::Text(name), before, after]);
    }
    table
}
