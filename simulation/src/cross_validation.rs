//! Decides which rows `--compare` trains on and scores, and adds up the scores of each site.
//!
//! The held-out tenth of a small table has too few rows to tell models apart, so such a table is cross-validated.

use analyses::columns::HELD_OUT_FOLD;
use data::table::loading::folds::FOLD_COUNT;
use training::{
    EvaluationResult,
    comparison::{SiteComparison, add_groups},
};

/// The largest simulation that is cross-validated, which trains every model five times.
const MAX_ROWS: usize = 10_000;
const MAX_SITES: usize = 12;
/// The fewest rows of a site that leave it some in every fold.
const MIN_SITE_ROWS: usize = FOLD_COUNT as usize;

/// The rows that a comparison scores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScoredRows {
    /// The run's held-out rows.
    HeldOut,
    /// Every row, in five parts.
    CrossValidated,
}

/// How one fit uses the folds. It trains on all others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoldRoles {
    scored: [u8; 2],
    /// The fold that chooses the best round or stops the trees.
    pub(crate) validation: u8,
}

impl FoldRoles {
    pub(crate) const HELD_OUT: Self = Self { scored: [HELD_OUT_FOLD; 2], validation: HELD_OUT_FOLD };

    pub(crate) fn is_scored(self, fold: u8) -> bool {
        self.scored.contains(&fold)
    }
}

impl ScoredRows {
    /// Chooses for sites with these numbers of rows, whose tables have folds and `held_out` more rows in all.
    pub(crate) fn for_sites(rows: &[usize], held_out: usize) -> Self {
        let is_small = rows.len() <= MAX_SITES && rows.iter().sum::<usize>() + held_out <= MAX_ROWS;
        if is_small && rows.iter().all(|rows| *rows >= MIN_SITE_ROWS) {
            Self::CrossValidated
        } else {
            Self::HeldOut
        }
    }

    /// Lists the fits. In cross-validation, the scored rows do not choose the model, which would favour training alone.
    pub(crate) fn fits(self) -> Vec<FoldRoles> {
        let roles =
            |first: u8| FoldRoles { scored: [first, first + 1], validation: (first + 2) % FOLD_COUNT };
        match self {
            Self::HeldOut => vec![FoldRoles::HELD_OUT],
            Self::CrossValidated => (0..FOLD_COUNT).step_by(2).map(roles).collect(),
        }
    }
}

/// The result of `--compare`.
#[derive(Debug)]
pub struct Comparison {
    /// One entry for each site.
    pub sites: Vec<SiteComparison>,
    /// The rows that were scored.
    pub rows: ScoredRows,
    /// The federated model's results on those rows of all sites, in groups that are the same for every model. It is empty
    /// without `data.held_out`.
    pub overall: Vec<EvaluationResult>,
}

/// A site's name, and the results of its own, the federated and the pooled model, or why it cannot train alone.
pub(crate) type SiteScores = (String, Result<[Vec<EvaluationResult>; 3], String>);

impl Comparison {
    /// Adds up the scores of all `fits`. Sites are matched by name, because their order can depend on their rows.
    pub(crate) fn new(fits: &[Vec<SiteScores>], rows: ScoredRows, overall: Vec<EvaluationResult>) -> Self {
        let compare = |(name, _): &SiteScores| {
            let (mut sums, mut failures) = ([const { Vec::new() }; 3], Vec::new());
            for (_, scores) in fits.iter().filter_map(|fit| fit.iter().find(|(site, _)| site == name)) {
                match scores {
                    Ok(scores) => sums.iter_mut().zip(scores).for_each(|(sum, more)| add_groups(sum, more)),
                    Err(reason) => failures.push(reason),
                }
            }
            if failures.len() == fits.len() {
                return SiteComparison::failed(name, failures[0]);
            }
            let mut site = SiteComparison::new(name, sums.each_ref().map(Vec::as_slice));
            site.cross_validated = rows == ScoredRows::CrossValidated;
            site.warnings.extend(failures.first().map(|reason| {
                let (failed, all) = (failures.len(), fits.len());
                format!(
                    "training alone failed in {failed} of {all} fits, whose rows are not scored: {reason}"
                )
            }));
            site
        };
        Self { sites: fits.first().into_iter().flatten().map(compare).collect(), rows, overall }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use training::EvaluationScores;

    #[test]
    fn a_failed_fit_loses_only_its_own_rows() {
        let groups = || vec![EvaluationScores { predictions: 30, correct: 20, loss_sum: 9.0 }.into()];
        let scored = |site: &str| (site.to_owned(), Ok([groups(), groups(), groups()]));
        let failed = |site: &str| (site.to_owned(), Err("one class".to_owned()));
        let fits = [vec![scored("a"), scored("b"), failed("c")], vec![failed("c"), failed("b"), scored("a")]];
        let sites = Comparison::new(&fits, ScoredRows::CrossValidated, Vec::new()).sites;
        let found: Vec<_> = sites.iter().map(|site| (site.rows, site.warnings.len())).collect();
        assert_eq!(found, [(60, 0), (30, 1), (0, 1)]);
    }
}
