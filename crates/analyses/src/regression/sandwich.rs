//! Robust and clustered standard errors, from the sum of the outer products of each row's or cluster's score.
//!
//! A cluster lies within one site, so only that sum and the number of clusters leave the site.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Derivatives, Evaluation, Point, SiteRows};
use crate::{
    AnalysisError, Columns,
    exact_sum::{NarrowSum, SumReader},
};

/// How standard errors are estimated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum StandardErrors {
    /// From the variance that the model assumes.
    #[default]
    Model,
    /// By the sandwich estimator, with independent rows.
    Robust,
    /// By the sandwich estimator. A site's rows with the same value in this column form a cluster.
    Cluster(String),
    /// Clustered by the sites' `person` columns if a person has several rows. Otherwise as for independent rows.
    Person,
}

impl StandardErrors {
    pub(crate) fn cluster(&self) -> Option<&str> {
        if let Self::Cluster(column) = self { Some(column) } else { None }
    }

    /// Returns the cluster of each row, if the errors are clustered.
    pub(crate) fn identifiers<'a>(&self, rows: &'a Columns) -> Result<Option<&'a [u64]>, AnalysisError> {
        if *self == Self::Person {
            return Ok(rows.people().filter(|_| rows.has_repeated_people()));
        }
        self.cluster().map(|column| rows.identifiers(column)).transpose()
    }

    pub(super) fn count_clusters(&self, rows: &Columns, complete: &[usize]) -> Option<u64> {
        let identifiers = rows.identifiers(self.cluster()?).ok()?;
        Some(complete.iter().map(|&row| identifiers[row]).collect::<BTreeSet<_>>().len() as u64)
    }
}

type ScoreSink<'a> = &'a mut dyn FnMut(usize, &[f64]);

/// The middle matrix of the sandwich estimator.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ScoreProducts {
    /// The rows of the lower triangle.
    lower: Vec<Vec<f64>>,
    /// The number of clusters, or 0 for independent rows.
    pub(crate) clusters: u64,
}

impl ScoreProducts {
    pub(crate) fn words(terms: usize) -> usize {
        Derivatives::words(terms) + 1
    }

    /// `scores` passes each complete row and its score to its argument.
    pub(crate) fn answer(site: &SiteRows, scores: &dyn Fn(ScoreSink)) -> Result<Vec<i64>, AnalysisError> {
        let terms = site.design.terms.len();
        let mut sums = Derivatives::new(terms);
        let mut add = |score: &[f64]| sums.add(0.0, 0.0, |_| 0.0, |i, j| score[i] * score[j]);
        let (mut clusters, mut fits) = (BTreeMap::new(), true);
        match site.design.errors.identifiers(site.rows)? {
            None => scores(&mut |_, score| add(score)),
            // These sums are exact too, so that the order of a cluster's rows does not matter.
            Some(identifiers) => scores(&mut |row, score| {
                let totals = clusters.entry(identifiers[row]).or_insert_with(|| vec![NarrowSum::ZERO; terms]);
                fits &= totals.iter_mut().zip(score).all(|(total, &value)| total.add(value));
            }),
        }
        for totals in clusters.values() {
            add(&totals.iter().map(NarrowSum::total).collect::<Vec<_>>());
        }
        sums.overflowed |= !fits;
        let is_one_row_each = site.design.errors == StandardErrors::Person && clusters.is_empty();
        let count = if is_one_row_each { site.complete.len() } else { clusters.len() };
        Ok([sums.into_answer(), vec![count as i64]].concat())
    }

    pub(super) fn read(sum: &[i64], point: &Point) -> Result<Self, AnalysisError> {
        let (mut reader, unit) = (SumReader(sum), point.refinement.weight_unit);
        let products = Evaluation::read(&mut reader, point.coefficients.len(), unit * unit);
        if products.overflowed {
            let problem =
                "the residuals are too large for robust errors: divide the outcome by a power of ten";
            return Err(AnalysisError::NoResult(problem.to_owned()));
        }
        Ok(Self { lower: products.information, clusters: reader.count() })
    }

    pub(super) fn multiply(&self, vector: &[f64]) -> Vec<f64> {
        let element = |i: usize| {
            vector.iter().enumerate().map(|(j, value)| self.lower[i.max(j)][i.min(j)] * value).sum()
        };
        (0..vector.len()).map(element).collect()
    }
}
