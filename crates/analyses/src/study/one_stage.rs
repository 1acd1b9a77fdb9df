//! Keeps a one-stage fit apart from the meta-analyses whose withheld terms it would reveal.
//!
//! A *one-stage fit* is a regression of the pooled rows. Subtracting the other sites' estimates from it gives those that
//! one site withholds. Within a run, such a fit therefore waits for the meta-analysis, and is skipped if that rules it out.
//! Between runs, each site keeps a [`FitHistory`].

use serde::{Deserialize, Serialize};

use super::{NamedAnalysis, Study, combined::EARLIER_FIT_MARKER, parallel::Gate};
use crate::{
    AnalysisError, AnalysisKind, Context, Question,
    columns::same_name,
    disclosure::{AnalysedPart, Audit, Figure},
};

/// The most fits of each sort that a site remembers for one data set.
const REMEMBERED: usize = 256;

/// Signals to the site that a question continues the analysis `name`. It describes no people, and so passes every check.
pub(super) fn asked_figure(name: &str) -> Figure {
    Figure::part(format!("questions of `{name}`"), 0)
}

/// Signals to the site that the meta-analysis in `section` withholds terms which no second site covers.
pub(crate) fn uncovered_figure(section: &crate::section::Section) -> Figure {
    Figure::part(format!("terms that `{section}` withholds"), 0)
}

/// Signals to the site that the meta-analysis in `section` withholds the sums of a centre.
pub(crate) fn withheld_sums_figure(section: &crate::section::Section) -> Figure {
    Figure::part(format!("sums that `{section}` withholds"), 0)
}

impl NamedAnalysis {
    pub(super) fn is_meta_analysis(&self) -> bool {
        self.kind_name == "meta-analysis"
    }

    fn is_one_stage_fit(&self) -> bool {
        matches!(self.kind_name.as_str(), "glm" | "cox" | "validate")
            && matches!(self.kind(), AnalysisKind::Glm | AnalysisKind::Cox)
    }

    /// Returns whether a column only divides the rows into centres or folds.
    fn groups_by(&self, column: &str) -> bool {
        self.method.grouping_columns().iter().any(|name| same_name(name, column))
    }

    /// Returns whether this is a one-stage fit with the filters and all columns of a meta-analysis.
    fn contains_model(&self, meta: &Self) -> bool {
        let own = self.method.named_columns();
        let is_read = |(_, name): &(&str, &str)| {
            meta.groups_by(name) || own.iter().any(|(_, other)| same_name(name, other))
        };
        let has_filters = |one: &Self, other: &Self| other.filters.iter().all(|it| one.filters.contains(it));
        self.is_one_stage_fit()
            && has_filters(self, meta)
            && has_filters(meta, self)
            && (self.method.uses_all_columns()
                || !meta.method.uses_all_columns() && meta.method.named_columns().iter().all(is_read))
    }
}

/// Returns when each analysis may start.
pub(super) fn gates(analyses: &[NamedAnalysis]) -> Vec<Gate> {
    let gate = |analysis: &NamedAnalysis| {
        if analyses.iter().any(|meta| meta.omits_model && meta.builds_on(analysis)) {
            return Gate::Closed;
        }
        let awaits = |index: &usize| {
            let meta = &analyses[*index];
            meta.is_meta_analysis() && analysis.contains_model(meta)
        };
        Gate::After((0..analyses.len()).filter(awaits).collect())
    };
    analyses.iter().map(gate).collect()
}

/// The rows and columns of one model at one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Fit {
    run: String,
    columns: Vec<String>,
    rows: u64,
}

impl Fit {
    fn new(run: &str, analysis: &NamedAnalysis, part: &AnalysedPart, context: &Context) -> Self {
        let names = part.columns.iter().map(|&index| context.columns[index].name.clone());
        Self {
            run: run.to_owned(),
            columns: names.filter(|name| !analysis.groups_by(name)).collect(),
            rows: part.is_used.iter().filter(|is_used| **is_used).count() as u64,
        }
    }

    /// Returns whether this fit has all columns of `other`, and about as many rows. Their order may have changed.
    fn contains(&self, other: &Self, min_count: u64) -> bool {
        self.rows.abs_diff(other.rows) < min_count
            && other.columns.iter().all(|name| self.columns.iter().any(|own| same_name(own, name)))
    }

    fn add_to(self, known: &mut Vec<Self>) {
        if !known.iter().any(|other| (&other.columns, other.rows) == (&self.columns, self.rows)) {
            known.push(self);
            known.drain(..known.len().saturating_sub(REMEMBERED));
        }
    }
}

/// The regressions that one site has answered on one data set. It must stay at the site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FitHistory {
    one_stage: Vec<Fit>,
    /// The models of which the site withheld terms that no second site covered.
    uncovered: Vec<Fit>,
}

/// One question of a run, at one site.
#[derive(Debug)]
pub struct AskedFits {
    one_stage: Vec<Fit>,
    uncovered: Vec<Fit>,
}

impl AskedFits {
    /// `figures` are those of the question. Only a run with a meta-analysis needs them.
    pub fn new(run: &str, study: &Study, context: &Context, audit: &Audit, figures: &[Figure]) -> Self {
        let fits = |is_wanted: &dyn Fn(&NamedAnalysis) -> bool| {
            let parts = study.analyses.iter().zip(audit.parts()).filter(|(analysis, _)| is_wanted(analysis));
            parts.map(|(analysis, part)| Fit::new(run, analysis, part, context)).collect()
        };
        let is_asked = |name: &str| !study.has_meta_analysis() || figures.contains(&asked_figure(name));
        let section = crate::section::Section::new;
        Self {
            one_stage: fits(&|analysis| analysis.is_one_stage_fit() && is_asked(&analysis.name)),
            uncovered: fits(&|analysis| {
                let section = section(&analysis.name);
                figures.contains(&uncovered_figure(&section))
                    || figures.contains(&withheld_sums_figure(&section))
            }),
        }
    }
}

impl FitHistory {
    /// Records the fits of a question, and returns the form in which the site must answer it. After a one-stage fit, that
    /// form asks a second site or centre to cover what this one withholds.
    ///
    /// # Errors
    /// Fails if a one-stage fit would reveal terms that the site has withheld.
    pub fn admit(
        &mut self,
        question: &Question,
        asked: AskedFits,
        min_count: u64,
    ) -> Result<Question, AnalysisError> {
        for fit in asked.one_stage {
            if let Some(Fit { run, .. }) = self.uncovered.iter().find(|other| fit.contains(other, min_count))
            {
                return Err(AnalysisError::Disclosure(format!(
                    "this site withheld terms from the meta-analysis of `{run}`, and a regression of the pooled rows with \
                     the same columns would reveal them: use that meta-analysis, or ask the site's owner about \
                     `policy.compare_analyses`"
                )));
            }
            fit.add_to(&mut self.one_stage);
        }
        let mut question = question.clone();
        let is_fitted = |fit: &Fit| self.one_stage.iter().any(|other| other.contains(fit, min_count));
        if asked.uncovered.iter().any(is_fitted) {
            question.blocks.push(EARLIER_FIT_MARKER.into());
        } else {
            asked.uncovered.into_iter().for_each(|fit| fit.add_to(&mut self.uncovered));
        }
        Ok(question)
    }
}
