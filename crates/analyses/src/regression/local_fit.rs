//! A regression that one site fits to its own rows, without sending any sums.
//!
//! A coefficient that the rows do not determine is held fixed while Newton's method finds the others. That gives R's
//! estimates for them, both if the coefficient is aliased and if it diverges, as for a level without events.

use std::{collections::BTreeSet, fmt, ops::Deref};

use super::{
    Advance, Evaluation, Fit, Likelihood, Point, Regression, SiteRows, Solution, StandardErrors, Term,
    fit::FEW_CLUSTERS, newton::pivot_floor,
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Report,
    cholesky::{Cholesky, Dependence},
    disclosure::{Figure, SiteLimits},
    exact_sum::SumReader,
};

/// The columns of a table of coefficients that a site releases.
pub(crate) const RELEASED_COLUMNS: [&str; 4] = ["estimate", "std_error", "lower", "upper"];

/// One site's fit. It must stay at the site.
#[derive(Debug, Default)]
pub(crate) struct LocalFit {
    /// The [`RELEASED_COLUMNS`] of each term that the rows determine.
    pub(crate) estimates: Vec<Option<[f64; 4]>>,
    /// Whether each term describes few people, or would reveal one that does.
    pub(crate) is_protected: Vec<bool>,
    /// Coefficients that give the fitted values, including the arbitrary ones. `None` if there is no fit.
    pub(crate) coefficients: Option<Vec<f64>>,
    /// The number of events, if the model counts any.
    pub(crate) events: Option<u64>,
    /// The figures on which all terms rest.
    pub(crate) figures: Vec<Figure>,
    pub(crate) is_overdispersed: bool,
    pub(crate) has_few_clusters: bool,
}

type FitFunction = dyn Fn(&Columns, &SiteLimits) -> Result<LocalFit, AnalysisError> + Send + Sync;

/// A model that can be fitted at one site.
pub(crate) struct LocalModel {
    /// The title and the notes of a report, and a table of coefficients whose numbers mean nothing.
    pub(crate) outline: Report,
    pub(crate) fit: Box<FitFunction>,
}

impl fmt::Debug for LocalModel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LocalModel").field("outline", &self.outline).finish_non_exhaustive()
    }
}

impl LocalModel {
    pub(crate) fn new<L: Likelihood + 'static>(mut regression: Regression<L>) -> Self {
        let mut outline = regression.likelihood.outline(&regression.design);
        regression.design.note_terms(&mut outline);
        regression.design.note_offsets_and_weights(&mut outline);
        outline.notes.extend(match &regression.design.errors {
            StandardErrors::Cluster(name) => Some(format!("Standard errors are clustered by {name}.")),
            _ => regression.design.errors_note(0),
        });
        if regression.design.errors == StandardErrors::Person {
            outline
                .notes
                .push("Where people have several rows, standard errors are clustered by person.".to_owned());
        }
        // The site applies its own limits to the terms instead.
        (regression.min_count, regression.design.allows_empty_terms) = (1, true);
        let local = LocalRegression(regression);
        Self { outline, fit: Box::new(move |rows, limits| local.fit_locally(rows, limits)) }
    }

    /// Returns the model of the table that `prepare` makes from a site's rows.
    pub(crate) fn with_table(
        self,
        prepare: impl Fn(&Columns) -> Result<Columns, AnalysisError> + Send + Sync + 'static,
    ) -> Self {
        let Self { outline, fit } = self;
        Self { outline, fit: Box::new(move |rows, limits| fit(&prepare(rows)?, limits)) }
    }
}

/// The coefficients that a site's rows do not determine.
#[derive(Debug, Default)]
struct Undetermined {
    /// The terms whose coefficients are held fixed.
    fixed: BTreeSet<usize>,
    /// How many of them are combinations of other terms. The others diverge.
    aliased: usize,
    /// The fixed terms, and those whose coefficients depend on where they are fixed.
    affected: BTreeSet<usize>,
}

impl Undetermined {
    /// Replaces the equations of the fixed terms with ones whose Newton step is 0.
    fn apply(&self, mut evaluation: Evaluation, diagonal: f64) -> Evaluation {
        for &term in &self.fixed {
            evaluation.score[term] = 0.0;
            evaluation.information[term].fill(0.0);
            evaluation.information[term..].iter_mut().for_each(|row| row[term] = 0.0);
            evaluation.information[term][term] = diagonal;
        }
        evaluation
    }
}

/// Finds the terms on which `column` depends, given their `information`. If earlier terms are so nearly collinear that this
/// fails, it returns all of them.
fn plain_dependence(column: usize, information: &[Vec<f64>], floor: f64) -> Dependence {
    let found = Cholesky::new(information, floor).err().filter(|found| found.column == column);
    found.unwrap_or_else(|| Dependence { column, on: (0..column).collect() })
}

/// A regression whose rounds all run at one site.
struct LocalRegression<L>(Regression<L>);

impl<L> Deref for LocalRegression<L> {
    type Target = Regression<L>;

    fn deref(&self) -> &Regression<L> {
        &self.0
    }
}

impl<L: Likelihood> LocalRegression<L> {
    fn fit_locally(&self, rows: &Columns, limits: &SiteLimits) -> Result<LocalFit, AnalysisError> {
        let (complete, terms) = (self.prepare(rows)?, self.design.terms.len());
        let site = SiteRows { design: &self.design, rows, complete: &complete };
        let mut undetermined = Undetermined::default();
        let solution = self.solve(rows, complete.len(), &mut undetermined)?;
        let mut figures = vec![Figure::total("usable rows", site.people(|_| true))];
        figures.extend(self.design.response_figures(rows, &complete));
        figures.extend(self.design.cluster_figure(rows, &complete));
        figures.extend(self.likelihood.outcome_figures(&site, terms - undetermined.aliased)?);
        let mut local = LocalFit {
            estimates: vec![None; terms],
            is_protected: self.design.protected_terms(rows, &complete, limits),
            figures,
            ..LocalFit::default()
        };
        let Some(solution) = solution else { return Ok(local) };
        let fit = Fit { rank: terms - undetermined.aliased, ..self.fit(&solution) };
        let mut report = self.likelihood.report(&fit);
        let events = report.table("fit").and_then(|table| table.cell(0, "events").number());
        local.events = events.map(|events| events as u64);
        let table = report.tables.swap_remove(0);
        for term in (0..terms).filter(|term| !undetermined.affected.contains(term)) {
            let values = RELEASED_COLUMNS.map(|name| table.cell(term, name).number().unwrap_or(f64::NAN));
            // A perfect fit has the standard error 0, and so no weight.
            let is_usable = values.iter().all(|value| value.is_finite()) && values[1] > 0.0;
            local.estimates[term] = is_usable.then_some(values);
        }
        local.coefficients = Some((0..terms).map(|term| self.design.coefficient(fit.point, term)).collect());
        local.is_overdispersed = self.likelihood.is_overdispersed(&fit);
        local.has_few_clusters = fit.clusters().is_some_and(|clusters| clusters < FEW_CLUSTERS);
        Ok(local)
    }

    /// Runs all rounds in memory. Returns `None` if the rows have no fit.
    fn solve(
        &self,
        rows: &Columns,
        used: usize,
        undetermined: &mut Undetermined,
    ) -> Result<Option<Box<Solution>>, AnalysisError> {
        let (mut cache, terms) = (Cache::default(), self.design.terms.len());
        let (mut state, mut has_stepped) = (self.start(), false);
        // The latest information matrix of the terms themselves, rather than of their combinations.
        let mut plain = Vec::new();
        // Each fixed term can start the fit again.
        'rounds: for _ in 0..(terms + 1) * self.limits().rounds as usize {
            let sum = self.answer(&state.question, rows, &mut cache)?;
            let outcome = match self.point(&state.question)? {
                None => self.advance(&state, &sum),
                Some(point) => loop {
                    let unit = point.refinement.weight_unit;
                    let floor = pivot_floor(used as u64, unit);
                    let read = |undetermined: &Undetermined| {
                        let evaluation = Evaluation::read(&mut SumReader(&sum), terms, unit);
                        undetermined.apply(evaluation, unit * used as f64)
                    };
                    let Evaluation { information, overflowed, .. } = read(undetermined);
                    let is_plain = point.refinement.basis.is_identity();
                    if is_plain {
                        plain.clone_from(&information);
                    }
                    let is_empty = |term: &usize| information[*term][*term] <= floor;
                    let empty = (0..terms).find(is_empty).filter(|_| !has_stepped && !overflowed);
                    let dependence = match empty {
                        Some(column) => Some(Dependence { column, on: Vec::new() }),
                        None => match self.advance_with(&state, read(undetermined)) {
                            Err(AnalysisError::NoResult(_)) if !overflowed => {
                                self.dependence(&point, &information, floor, has_stepped)
                            }
                            other => break other,
                        },
                    };
                    let dependence = dependence.map(|found| {
                        if is_plain { found } else { plain_dependence(found.column, &plain, floor) }
                    });
                    if !dependence.is_some_and(|found| self.fix(found, &point, has_stepped, undetermined)) {
                        return Ok(None);
                    }
                    if !is_plain {
                        state = self.start();
                        continue 'rounds;
                    }
                },
            };
            match outcome {
                Ok(Advance::Ask(next)) => {
                    let coefficients = |question| Ok(self.point(question)?.map(|point| point.coefficients));
                    let both: [Result<_, AnalysisError>; 2] =
                        [&state.question, &next.question].map(coefficients);
                    has_stepped |= matches!(both, [Ok(Some(old)), Ok(Some(new))] if old != new);
                    state = next;
                }
                Ok(Advance::Converged(solution)) => return Ok(Some(solution)),
                Err(AnalysisError::NoResult(_)) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Finds the term that made a Newton round fail.
    fn dependence(
        &self,
        point: &Point,
        information: &[Vec<f64>],
        floor: f64,
        has_stepped: bool,
    ) -> Option<Dependence> {
        let basis = &point.refinement.basis;
        if self.design.allows_refinement
            && !has_stepped
            && let Err(dependence) = basis.improved(information, &point.scales)
        {
            return Some(dependence);
        }
        // In any other basis, the equations are not those of single terms.
        Cholesky::new(information, floor).err().filter(|_| basis.is_identity())
    }

    /// Holds one more coefficient fixed. Returns false if it already was.
    fn fix(
        &self,
        found: Dependence,
        point: &Point,
        has_stepped: bool,
        undetermined: &mut Undetermined,
    ) -> bool {
        let Dependence { column, mut on } = found;
        on.push(column);
        // The intercept is the prediction at 0, so it depends on the slope of any term that is centred elsewhere.
        let is_centred = |&term: &usize| point.scales[term].centre != 0.0;
        if self.design.terms[0] == Term::Intercept && on.iter().any(is_centred) {
            on.push(0);
        }
        undetermined.affected.extend(on);
        undetermined.aliased += usize::from(!has_stepped);
        undetermined.fixed.insert(column)
    }
}
