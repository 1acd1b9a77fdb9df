//! When each row of a Cox model is at risk, and in which stratum.

use crate::{
    AnalysisError, Columns, Context,
    cholesky::dot,
    regression::{Point, SiteRows},
    variables::{Survival, Variable},
};

const MAX_STRATA: usize = 100_000;

/// A complete row. It is at risk after `entry`, up to and including `time`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub(super) row: usize,
    pub(super) stratum: usize,
    /// Minus infinity if the model has no entry times.
    pub(super) entry: f64,
    pub(super) time: f64,
    pub(super) is_event: bool,
    pub(super) weight: f64,
}

/// The combinations of the levels of some columns.
#[derive(Debug)]
pub(super) struct Strata {
    /// The index and the number of levels of each column.
    pub(super) columns: Vec<(usize, usize)>,
    pub(super) count: usize,
    /// The names of the columns, if `columns` holds only the numbers that a site has given to its strata.
    pub(super) local: Vec<String>,
}

impl Strata {
    pub(super) fn new(context: &Context, names: &[String]) -> Result<Self, AnalysisError> {
        let mut strata = Self { columns: Vec::new(), count: 1, local: Vec::new() };
        for name in names {
            let index = context.find("strata", name)?;
            let levels = context.columns[index].levels().len();
            strata.columns.push((index, levels));
            strata.count *= levels;
            let problem = match strata.count {
                0 => format!("column `{name}` is numeric: declare its values in [data.variables]"),
                1..=MAX_STRATA => continue,
                _ => format!(
                    "with column `{name}` there are more than {MAX_STRATA} strata: list fewer columns"
                ),
            };
            return Err(AnalysisError::setting("strata", problem));
        }
        Ok(strata)
    }

    pub(super) fn get(&self, rows: &Columns, row: usize) -> usize {
        self.columns
            .iter()
            .fold(0, |stratum, &(index, levels)| stratum * levels + rows.values()[index].get(row) as usize)
    }

    pub(super) fn name(&self, columns: &[crate::Column], stratum: usize) -> String {
        let mut stride = self.count;
        let level = |&(index, levels): &(usize, usize)| {
            stride /= levels;
            format!("{} = {}", columns[index].name, columns[index].levels()[stratum / stride % levels])
        };
        let levels: Vec<String> = self.columns.iter().map(level).collect();
        if levels.is_empty() { crate::variables::Groups::OVERALL.to_owned() } else { levels.join(", ") }
    }
}

#[derive(Debug)]
pub(super) struct FollowUp {
    pub(super) survival: Survival,
    pub(super) entry: Option<Variable>,
    pub(super) strata: Strata,
}

impl FollowUp {
    pub(super) fn validate(&self, rows: &Columns, complete: &[usize]) -> Result<(), AnalysisError> {
        self.survival.validate(rows)?;
        let (Some(entry), time) = (&self.entry, &self.survival.time) else { return Ok(()) };
        entry.require(rows, |entry| entry >= 0.0, "times that are not negative")?;
        if complete.iter().all(|&row| entry.get(rows, row) < time.get(rows, row)) {
            return Ok(());
        }
        Err(AnalysisError::Rows(format!(
            "a row's `{}` is not before its `{}`, so it is never at risk: correct it, or exclude it with data.where",
            entry.name, time.name
        )))
    }

    pub(super) fn observations(&self, site: &SiteRows) -> Vec<Observation> {
        let observe = |&row: &usize| Observation {
            row,
            stratum: self.strata.get(site.rows, row),
            entry: self.entry.as_ref().map_or(f64::NEG_INFINITY, |entry| entry.get(site.rows, row)),
            time: self.survival.time.get(site.rows, row),
            is_event: self.survival.event.get(site.rows, row) > 0.0,
            weight: site.design.weight(site.rows, row),
        };
        site.complete.iter().map(observe).collect()
    }
}

/// A site's complete rows under one vector of coefficients.
#[derive(Debug)]
pub(super) struct ScoredRows<'a> {
    pub(super) site: &'a SiteRows<'a>,
    pub(super) point: &'a Point,
    /// By stratum, with the latest times first, and censored rows before the events at their time.
    pub(super) observations: Vec<Observation>,
    /// True for Efron's method, and false for Breslow's.
    pub(super) corrects_ties: bool,
}

impl ScoredRows<'_> {
    pub(super) fn terms(&self) -> usize {
        self.point.coefficients.len()
    }

    pub(super) fn strata(&self) -> impl Iterator<Item = &[Observation]> {
        self.observations.chunk_by(|a, b| a.stratum == b.stratum)
    }

    /// Writes a row's standardised terms to `z`, and returns its linear predictor.
    pub(super) fn predictor(&self, observation: &Observation, z: &mut [f64]) -> f64 {
        let (design, rows) = (self.site.design, self.site.rows);
        design.fill(rows, observation.row, &self.point.scales, z);
        dot(z, &self.point.coefficients) + design.offset(rows, observation.row)
    }
}
