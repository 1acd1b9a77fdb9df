//! The covariance matrix of the estimates, and Wald tests of several coefficients at once.

use super::{Effect, Fit, Scale, Term};
use crate::{
    cholesky::{Cholesky, dot},
    disclosure::is_small,
    distributions::{chi_squared_tail, f_tail},
    eigen::{identity, weighted_sum},
    report::{Cell, Table},
};

/// The most coefficients for which a report has the covariance matrix.
const MAX_REPORTED_TERMS: usize = 100;

impl Fit<'_> {
    /// Returns a term's original coefficient as a linear combination of the fitted ones.
    pub(super) fn contrast(&self, term: usize) -> Vec<f64> {
        self.point.refinement.basis.apply(self.design.unscaling_weights(term, &self.point.scales))
    }

    pub(crate) fn clusters(&self) -> Option<u64> {
        let is_clustered = *self.design.errors_for(self.totals) != super::StandardErrors::Robust;
        self.score_products.map(|products| products.clusters).filter(|&clusters| is_clustered && clusters > 0)
    }

    /// Multiplies the covariance matrix of the fitted coefficients by a vector.
    pub(super) fn covariance_times(&self, vector: &[f64]) -> Vec<f64> {
        let solved = self.information.solve(vector);
        let Some(products) = self.score_products else {
            return weighted_sum([(self.residuals.map_or(1.0, |residuals| residuals.variance), &solved)]);
        };
        // The small-sample factor of statsmodels. Cox models have none, as in R.
        let (rows, terms) = (self.totals.used.rows() as f64, self.rank as f64);
        let clusters = self.clusters().filter(|_| self.design.models_mean).map(|clusters| clusters as f64);
        let factor =
            clusters.map_or(1.0, |clusters| clusters / (clusters - 1.0) * (rows - 1.0) / (rows - terms));
        weighted_sum([(factor, &self.information.solve(&products.multiply(&solved)))])
    }

    /// Returns the lower triangle of the covariance matrix of some contrasts.
    fn covariances(&self, contrasts: &[Vec<f64>]) -> Vec<Vec<f64>> {
        let row = |index: usize| {
            let product = self.covariance_times(&contrasts[index]);
            contrasts[..=index].iter().map(|other| dot(other, &product)).collect()
        };
        (0..contrasts.len()).map(row).collect()
    }

    /// Returns NaN if the covariance is singular, as it is with fewer clusters than coefficients.
    pub(crate) fn wald_statistic(&self, effect: &Effect) -> f64 {
        // Orthonormal contrasts state the same hypothesis, and stay accurate if the terms are nearly collinear.
        let mut contrasts: Vec<Vec<f64>> = Vec::new();
        for mut contrast in effect.terms.clone().rev().map(|term| self.contrast(term)) {
            for earlier in &contrasts {
                contrast = weighted_sum([(1.0, &contrast), (-dot(&contrast, earlier), earlier)]);
            }
            contrasts.push(weighted_sum([(1.0 / libm::sqrt(dot(&contrast, &contrast)), &contrast)]));
        }
        let values: Vec<f64> =
            contrasts.iter().map(|contrast| dot(contrast, &self.point.coefficients)).collect();
        Cholesky::new(&self.covariances(&contrasts), 0.0)
            .map_or(f64::NAN, |factor| factor.inverse_form(&values))
    }

    /// Tests each effect that has several coefficients.
    pub(super) fn joint_tests(&self) -> Table {
        let title =
            if self.residuals.is_some() { "Joint tests (F)" } else { "Joint tests (Wald chi-squared)" };
        let mut table = Table::new("joint_tests", title, &["term", "df", "statistic", "p_value"]);
        for effect in self.design.effects.iter().filter(|effect| effect.terms.len() > 1) {
            let (count, wald) = (effect.terms.len(), self.wald_statistic(effect));
            let is_hidden =
                effect.terms.clone().any(|term| is_small(self.totals.term_rows[term], self.min_count));
            let [statistic, p_value] = match self.residuals {
                _ if is_hidden => [Cell::Hidden, Cell::Hidden],
                _ if !wald.is_finite() => [Cell::Empty, Cell::Empty],
                Some(residuals) => {
                    [wald / count as f64, f_tail(wald / count as f64, count, residuals.degrees)]
                        .map(Cell::from)
                }
                None => [wald, chi_squared_tail(wald, count)].map(Cell::from),
            };
            table.rows.push(vec![effect.name.as_str().into(), Cell::Count(count as u64), statistic, p_value]);
        }
        table
    }

    /// Returns one row for each pair of terms, or the reason why the matrix is left out.
    pub(super) fn covariance_table(&self) -> Result<Table, String> {
        let terms = self.design.terms.len();
        if terms > MAX_REPORTED_TERMS {
            return Err(format!("the model has more than {MAX_REPORTED_TERMS} coefficients"));
        }
        if self.hides_a_term() || self.reveals_a_small_count() {
            return Err("it would reveal a small count".to_owned());
        }
        let lower = self.covariances(&(0..terms).map(|term| self.contrast(term)).collect::<Vec<_>>());
        let spread = self.design.applied(self.point.outcome).spread;
        let name = |term: usize| Cell::Text(self.design.term_name(term));
        let mut table = Table::new("covariance", "Covariance", &["term", "other", "covariance"]);
        for (i, j) in (0..terms).flat_map(|i| (0..terms).map(move |j| (i, j))) {
            table.rows.push(vec![name(i), name(j), (spread * spread * lower[i.max(j)][i.min(j)]).into()]);
        }
        Ok(table)
    }

    /// In ordinary least squares, the inverse of the covariance matrix counts the rows that any two indicators share.
    fn reveals_a_small_count(&self) -> bool {
        if self.residuals.is_none() || self.score_products.is_some() || self.design.has_weights() {
            return false;
        }
        // The dot products of these vectors are the sums of the products of the standardised terms.
        let basis = &self.point.refinement.basis;
        let terms: Vec<Vec<f64>> = identity(self.design.terms.len())
            .into_iter()
            .map(|axis| self.information.multiply_transposed(&basis.solve_transposed(axis)))
            .collect();
        let indicator = |term: usize| {
            let scale = self.point.scales[term];
            let is_flag = (scale.spread * scale.spread - scale.centre * (1.0 - scale.centre)).abs() < 1e-12;
            let Scale { centre, spread } = self.design.applied(scale);
            (is_flag || matches!(self.design.terms[term], Term::Level { .. }))
                .then(|| weighted_sum([(centre, &terms[0]), (spread, &terms[term])]))
        };
        let mut groups = Vec::new();
        for levels in self
            .design
            .effects
            .iter()
            .filter_map(|effect| effect.terms.clone().map(indicator).collect::<Option<Vec<_>>>())
        {
            if self.design.has_intercept() {
                groups.push(weighted_sum(levels.iter().map(|level| (-1.0, level)).chain([(1.0, &terms[0])])));
            }
            groups.extend(levels);
        }
        groups.iter().any(|one| {
            groups.iter().any(|other| is_small(libm::round(dot(one, other)) as u64, self.min_count))
        })
    }
}
