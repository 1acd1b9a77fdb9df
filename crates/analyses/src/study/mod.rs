//! The analyses of one run. They share one approval, one schema and one snapshot of each site's rows.

pub mod checked;
pub mod combined;
pub mod held_out;
mod keys;
mod kinds;
mod method;
mod one_stage;
mod parallel;
mod parse;
mod projection;
mod quantile_groups;
mod repeated;
pub mod row_filter;

use std::{collections::BTreeMap, sync::Arc};

pub(crate) use combined::locate;
pub(crate) use keys::Keys;
pub(crate) use kinds::Parser;
pub(crate) use method::{Method, no_local_model};
pub use one_stage::{AskedFits, FitHistory};
pub(crate) use one_stage::{uncovered_figure, withheld_sums_figure};
pub(crate) use parallel::{Parallel, Progress};
pub use parse::Definitions;
pub(crate) use parse::Earlier;
pub(crate) use projection::{build_without, column_forms, local_model_without};

use crate::{
    Analysis, AnalysisError, AnalysisKind, AnalysisSettings, Context, Report,
    evaluation::{EvaluationTerms, with_evaluation},
    report::{self, Presentation},
    section::{Section, SectionContext},
    settings,
    surveyed::Schedule,
};

/// The name of the variable that holds each row's site.
pub(crate) const SITE: &str = "site";

/// A mistake in one of a run's analyses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
#[non_exhaustive]
pub struct StudyError {
    /// The path in the run file, such as `analyses.primary.formula`.
    pub key: String,
    /// What is wrong with its value.
    pub problem: String,
}

impl StudyError {
    /// Locates an error of the analysis with this name.
    pub fn new(name: &str, error: AnalysisError) -> Self {
        let section = Section::new(name).to_string();
        let (key, problem) = match error {
            AnalysisError::Setting { key: "", problem } => (section, problem),
            AnalysisError::Setting { key, problem } => (format!("{section}.{key}"), problem),
            other => (section, other.to_string()),
        };
        Self { key, problem }
    }
}

/// One analysis of a [`Study`].
#[derive(Debug, Clone)]
pub struct NamedAnalysis {
    name: String,
    kind_name: String,
    presentation: Presentation,
    filters: Vec<String>,
    /// The name of the analysis that a meta-analysis or a validation fits again.
    model: Option<String>,
    /// Whether that analysis only defines the model, and is not run itself.
    omits_model: bool,
    /// Whether the held-out rows are removed before the fit.
    skips_held_out: bool,
    evaluation: EvaluationTerms,
    /// Set if the analysis is private and starts with a survey.
    schedule: Option<Schedule>,
    pub(crate) method: Arc<dyn Method>,
}

impl NamedAnalysis {
    /// Returns the name in `[analyses.NAME]`. It is empty for `[analysis]`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the `kind` in the run file.
    pub fn kind_name(&self) -> &str {
        &self.kind_name
    }

    /// Returns the kind that a site's policy must allow.
    pub fn kind(&self) -> AnalysisKind {
        self.method.kind()
    }

    /// Returns how many working copies of its rows a site holds for this analysis.
    pub fn table_copies(&self, context: &Context) -> usize {
        let grouped = self.method.downcast::<quantile_groups::GroupedMethod>();
        let method = grouped.map_or(&self.method, |grouped| &grouped.inner);
        method.downcast::<crate::refit::RefitMethod>().map_or(1, |refit| refit.table_copies(context))
            + usize::from(grouped.is_some())
            + usize::from(!self.filters.is_empty())
            + usize::from(self.skips_held_out || self.schedule.is_some_and(Schedule::is_evaluated))
            + usize::from(!self.method.local_strata().is_empty())
    }

    /// Returns the analysis's own `where`.
    pub fn filters(&self) -> &[String] {
        &self.filters
    }

    /// Returns the path of the analysis's `where` in the run file.
    pub fn filter_key(&self) -> String {
        row_filter::key(&self.name)
    }

    fn builds_on(&self, other: &Self) -> bool {
        self.model.as_ref() == Some(&other.name)
    }

    /// Returns the settings, if [`AnalysisSettings`] can express them.
    pub fn settings(&self) -> Option<&AnalysisSettings> {
        self.method.downcast()
    }
}

/// The variants in which the analyses of a run are built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Current,
    /// A meta-analysis expects a one-stage fit, and has every withheld term covered.
    Covering,
    /// What earlier releases compute.
    Released,
}

/// All analyses of one run.
#[derive(Debug, Clone)]
pub struct Study {
    analyses: Vec<NamedAnalysis>,
}

impl From<AnalysisSettings> for Study {
    fn from(settings: AnalysisSettings) -> Self {
        let kind_name = settings.kind().to_string();
        Self {
            analyses: vec![NamedAnalysis {
                name: String::new(),
                kind_name,
                presentation: Presentation::default(),
                filters: Vec::new(),
                model: None,
                omits_model: false,
                skips_held_out: false,
                evaluation: EvaluationTerms::default(),
                schedule: None,
                method: Arc::new(settings),
            }],
        }
    }
}

impl Study {
    /// Returns the analyses, of which there is at least one.
    pub fn analyses(&self) -> &[NamedAnalysis] {
        &self.analyses
    }

    fn methods(&self) -> impl Iterator<Item = &dyn Method> {
        self.analyses.iter().map(|analysis| &*analysis.method)
    }

    /// Adds each analysis's title and labels to the run's report. `variables` has the labels of declared variables.
    pub fn apply_labels(&self, variables: &BTreeMap<String, String>, report: &mut Report) {
        report::update_parts(report, &mut |name, part| {
            if let Some(analysis) = self.analyses.iter().find(|analysis| analysis.name == name) {
                analysis.presentation.apply(variables, part);
            }
        });
    }

    /// Returns the kinds for display, such as `describe, glm`.
    pub fn kind_names(&self) -> String {
        distinct(self.analyses.iter().map(NamedAnalysis::kind_name)).join(", ")
    }

    /// Checks everything that does not depend on the agreed columns.
    pub fn validate(&self) -> Result<(), StudyError> {
        self.analyses.iter().try_for_each(|NamedAnalysis { name, method, .. }| {
            let checked = settings::check_limits(&**method).and_then(|()| method.validate());
            checked.map_err(|error| StudyError::new(name, error))
        })
    }

    /// Returns every column that an analysis names.
    pub fn named_columns(&self) -> Vec<&str> {
        distinct(self.methods().flat_map(|method| method.named_columns().into_iter().map(|(_, name)| name)))
    }

    /// Returns the columns that must be read as categories even if their values are numbers.
    pub fn categorical_columns(&self) -> Vec<&str> {
        distinct(
            self.methods().flat_map(|method| [method.categorical_columns(), method.coded_columns()].concat()),
        )
    }

    /// Returns whether one analysis reads a column's integers as codes, and another reads them as numbers.
    pub fn needs_both_forms(&self, column: &str) -> bool {
        let is_same = |name: &str| crate::columns::same_column(name, column);
        let reads = |analysis: &NamedAnalysis| {
            analysis.method.uses_all_columns()
                && !self.reserved_columns(analysis, Form::Current).into_iter().any(is_same)
                || analysis.method.named_columns().iter().any(|(_, name)| is_same(name))
        };
        // Names of sites are never quantities.
        column != SITE
            && self.methods().any(|method| method.reads_codes(column))
            && self.analyses.iter().any(|analysis| reads(analysis) && !analysis.method.reads_codes(column))
    }

    /// Returns the columns that are not among an analysis's default ones: `site`, and the centres and folds into which it is
    /// divided. Earlier releases also leave out those of unrelated analyses.
    fn reserved_columns(&self, analysis: &NamedAnalysis, form: Form) -> Vec<&str> {
        let is_related = |other: &&NamedAnalysis| {
            form == Form::Released || other.name == analysis.name || other.builds_on(analysis)
        };
        let groups =
            self.analyses.iter().filter(is_related).flat_map(|other| other.method.grouping_columns());
        distinct(groups.chain(self.named_columns().into_iter().filter(|name| *name == SITE)))
    }

    /// Returns whether a result shows estimates for each site or centre.
    pub fn has_meta_analysis(&self) -> bool {
        self.analyses.iter().any(NamedAnalysis::is_meta_analysis)
    }

    /// Returns the events and binary outcomes.
    pub fn coded_columns(&self) -> Vec<&str> {
        distinct(self.methods().flat_map(Method::coded_columns))
    }

    /// Returns the columns that are read as classes or as numbers, according to `data.predicts`.
    pub fn targets(&self) -> Vec<&str> {
        distinct(self.methods().filter_map(Method::target))
    }

    /// Iterates over the outcomes of the models.
    pub fn outcomes(&self) -> impl Iterator<Item = &str> {
        self.methods().filter_map(|method| method.outcome())
    }

    /// Returns the outcome whose associations the sites compare, and whether the run does nothing but predict it.
    pub fn compared_outcome(&self) -> Option<(&str, bool)> {
        let outcome = self.methods().find_map(|method| method.outcome())?;
        Some((outcome, self.analyses.len() == 1 && !self.targets().is_empty()))
    }

    /// Returns the columns of identifiers, such as clusters, whose values must not appear in the schema.
    pub fn identifier_columns(&self) -> Vec<&str> {
        distinct(self.methods().flat_map(Method::identifier_columns))
    }

    /// Returns the columns that form strata within each site.
    pub fn local_strata(&self) -> Vec<&str> {
        distinct(self.methods().flat_map(Method::local_strata))
    }

    /// Returns those of [`Self::local_strata`] that no analysis names for another purpose.
    pub fn private_strata(&self) -> Vec<&str> {
        let is_private = |name: &&str| {
            self.methods().all(|method| {
                method.local_strata().contains(name)
                    || method.named_columns().iter().all(|(_, other)| other != name)
            })
        };
        self.local_strata().into_iter().filter(|name| *name != SITE).filter(is_private).collect()
    }

    /// Returns the keys of the filters behind which a column is read, unless an analysis without one reads it.
    pub fn filters_of(&self, column: &str) -> Option<Vec<String>> {
        let reads = |analysis: &&NamedAnalysis| {
            analysis.method.uses_all_columns()
                || analysis.method.named_columns().iter().any(|(_, name)| *name == column)
        };
        self.analyses
            .iter()
            .filter(reads)
            .map(|analysis| (!analysis.filters.is_empty()).then(|| analysis.filter_key()))
            .collect()
    }

    /// Returns the name and the expression of a derived variable for each analysis with its own `where`.
    pub fn row_filters(&self) -> Vec<(String, String)> {
        let filtered = self.analyses.iter().filter(|analysis| !analysis.filters.is_empty());
        filtered
            .map(|analysis| {
                (analysis.filter_key(), format!("({}) AND TRUE", analysis.filters.join(") AND (")))
            })
            .collect()
    }

    /// Returns the formulas and weights with which an analyst could single out rows.
    pub fn expressions(&self) -> Vec<String> {
        distinct(self.methods().flat_map(Method::expressions))
    }

    /// Returns whether an analysis also reads the columns that it does not name.
    pub fn uses_all_columns(&self) -> bool {
        self.analyses.iter().any(|analysis| analysis.method.uses_all_columns())
    }

    /// Returns the smallest count that any of the reports may show.
    pub fn min_count(&self) -> u64 {
        self.analyses.iter().map(|analysis| analysis.method.min_count()).min().unwrap_or(1)
    }

    /// Returns the number of noised sums of all analyses, or `None` if one has no private form.
    pub fn private_releases(&self) -> Option<u32> {
        self.analyses.iter().try_fold(0_u32, |sum, NamedAnalysis { method, schedule, .. }| {
            let plain = method.private_releases()?;
            Some(sum.saturating_add(schedule.map_or(plain, Schedule::rounds)))
        })
    }

    /// Makes each private summary, regression and tree model start with a survey of its columns. With `holds_out`, each
    /// model also ends with a noised evaluation.
    #[must_use]
    pub fn with_survey(mut self, holds_out: bool) -> Self {
        for analysis in &mut self.analyses {
            analysis.schedule = Schedule::new(&*analysis.method, holds_out);
        }
        self
    }

    /// Returns whether any analysis starts with a survey.
    pub fn has_survey(&self) -> bool {
        self.analyses.iter().any(|analysis| analysis.schedule.is_some())
    }

    /// Returns whether any private model ends with a noised evaluation.
    pub fn has_noised_evaluation(&self) -> bool {
        self.analyses.iter().any(|analysis| analysis.schedule.is_some_and(Schedule::is_evaluated))
    }

    /// Explains why an analysis cannot run with `[privacy]`, or returns `None` if all can.
    pub fn privacy_refusal(&self) -> Option<String> {
        self.analyses
            .iter()
            .find_map(|analysis| Some(in_analysis(&analysis.name, &analysis.method.privacy_refusal()?)))
    }

    /// Validates the analyses against the agreed columns, and combines them into one.
    pub fn build(&self, context: &Context) -> Result<Box<dyn Analysis>, StudyError> {
        self.validate()?;
        if let Some(problem) = context.privacy.and_then(|_| self.privacy_refusal()) {
            return Err(StudyError { key: "privacy".to_owned(), problem });
        }
        let mut built = self.build_each(context)?;
        if self.analyses[0].name.is_empty() {
            return Ok(built.remove(0));
        }
        // Each private answer is one release, with the sensitivity of one analysis.
        if context.privacy.is_some() {
            return Ok(Box::new(combined::Combined::new(self, Parallel::sequential(built), context)));
        }
        let build = |form| {
            let parts = self.analyses.iter().map(|analysis| self.build_with(analysis, context, form));
            parts
                .collect::<Result<_, _>>()
                .map(|parts| Parallel::new(parts).with_gates(one_stage::gates(&self.analyses)))
        };
        let has_more_columns = |analysis: &NamedAnalysis| {
            let count = |form| self.reserved_columns(analysis, form).len();
            analysis.method.uses_all_columns() && count(Form::Current) < count(Form::Released)
        };
        let mut combined = combined::Combined::new(
            self,
            Parallel::new(built).with_gates(one_stage::gates(&self.analyses)),
            context,
        );
        if self.has_meta_analysis() || self.analyses.iter().any(has_more_columns) {
            combined.released = Some(build(Form::Released)?);
        }
        combined.covering = self.has_meta_analysis().then(|| build(Form::Covering)).transpose()?;
        Ok(Box::new(combined))
    }

    fn build_each(&self, context: &Context) -> Result<Vec<Box<dyn Analysis>>, StudyError> {
        self.analyses.iter().map(|analysis| self.build_one(analysis, context)).collect()
    }

    fn build_one(
        &self,
        analysis: &NamedAnalysis,
        context: &Context,
    ) -> Result<Box<dyn Analysis>, StudyError> {
        self.build_with(analysis, context, Form::Current)
    }

    fn build_with(
        &self,
        analysis: &NamedAnalysis,
        context: &Context,
        form: Form,
    ) -> Result<Box<dyn Analysis>, StudyError> {
        let mut context = SectionContext::new(&analysis.name, context).with_schedule(analysis.schedule);
        (context.sums_site_fits, context.is_after_one_stage) =
            (form != Form::Current, form == Form::Covering);
        let Some(projection) = projection::Projection::one_form(&*analysis.method, &context) else {
            return self.build_section(analysis, &context, form);
        };
        let inner = self.build_section(analysis, &projection.context(&context), form)?;
        Ok(projection.wrap(inner))
    }

    fn build_section(
        &self,
        analysis: &NamedAnalysis,
        context: &SectionContext,
        form: Form,
    ) -> Result<Box<dyn Analysis>, StudyError> {
        let reserved = self.reserved_columns(analysis, form);
        let built =
            build_without(&*analysis.method, context, &reserved).and_then(settings::check_answer_size);
        let mut inner = built.map_err(|error| StudyError::new(&analysis.name, error))?;
        if analysis.skips_held_out {
            inner = Box::new(held_out::WithoutHeldOut { inner, min_count: analysis.method.min_count() });
        }
        // The default columns of such a fit are not those of `context`.
        let mut terms = analysis.evaluation;
        terms.holds_out &= reserved.is_empty() || !analysis.method.uses_all_columns();
        let inner =
            with_evaluation(inner, &*analysis.method, context, terms).and_then(settings::check_answer_size);
        let inner = inner.map_err(|error| StudyError::new(&analysis.name, error))?;
        if analysis.filters.is_empty() {
            return Ok(inner);
        }
        Ok(Box::new(row_filter::Filtered {
            inner,
            key: analysis.filter_key(),
            filters: analysis.filters.clone(),
        }))
    }

    /// Like [`Self::build`], but private analyses share every round if their answers fit in one.
    fn build_sharing(&self, context: &Context) -> Result<Box<dyn Analysis>, StudyError> {
        let limits: Vec<_> = self.build_each(context)?.iter().map(|part| part.limits()).collect();
        let fit = limits.iter().all(|own| own.answer_words * limits.len() <= crate::MAX_ANSWER_WORDS / 2);
        let Some(privacy) = context.privacy.filter(|_| fit && limits.len() > 1) else {
            return self.build(context);
        };
        let rounds: u32 = limits.iter().map(|own| own.rounds).sum();
        let mut parts: Vec<Box<dyn Analysis>> = Vec::new();
        for (analysis, own) in self.analyses.iter().zip(&limits) {
            let times = rounds / own.rounds;
            let noise_multiplier =
                privacy.noise_multiplier * libm::sqrt(limits.len() as f64 / f64::from(times));
            let context =
                Context { privacy: Some(crate::RecordPrivacy { noise_multiplier }), ..context.clone() };
            parts.push(Box::new(repeated::RepeatedAnalysis {
                inner: self.build_one(analysis, &context)?,
                times,
            }));
        }
        Ok(Box::new(combined::Combined::new(self, Parallel::new(parts), context)))
    }
}

/// Starts a message with the analysis that it concerns.
fn in_analysis(name: &str, message: &str) -> String {
    if name.is_empty() {
        return message.to_owned();
    }
    format!("in [analyses.{name}], {message}")
}

fn distinct<T: Ord + Clone>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut seen = std::collections::BTreeSet::new();
    items.filter(|item| seen.insert(item.clone())).collect()
}
