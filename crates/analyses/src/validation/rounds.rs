//! The rounds of a cross-validation.

use serde::{Deserialize, Serialize};

use super::{
    ValidationSettings,
    classification::ClassMetrics,
    folds::{Assignment, Folds},
    model::ValidatedModel,
    numeric::NumericMetrics,
    report::{self, FoldSummary, Metrics},
};
use crate::{
    Analysis, AnalysisError, AnalysisKind, Cache, Column, Columns, Context, Limits, Question, Report, State,
    Step,
    analysis::{check_length, decode},
    disclosure::Figure,
    exact_sum::{MAX_VALUE, SumReader},
    refit::{REQUEST_BYTES, exposed_figures, inner_question, outer_state, refit_methods},
    section::{Section, SectionContext},
    study::{Method, Parallel, Progress},
    variables::check_layout,
};

#[derive(Debug)]
pub(super) struct CrossValidation {
    section: Section,
    kind: AnalysisKind,
    columns: Vec<Column>,
    /// The indices of all columns but that of the folds.
    model_columns: Vec<usize>,
    model: ValidatedModel,
    folds: Folds,
    fits: Parallel,
    min_count: u64,
}

/// The body of a question.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Sizes,
    Fit(Vec<u8>),
    /// The blocks are the folds' models. `by_site` is set if each fold lies within one site.
    Score {
        by_site: bool,
    },
}

/// One site's training rows.
struct TrainingRows {
    all: Columns,
    /// The rows outside each fold, or `None` if that is all of them.
    by_fold: Vec<Option<Columns>>,
    cache: Cache,
}

impl CrossValidation {
    pub(super) fn new(
        settings: &ValidationSettings,
        model: &dyn Method,
        context: &SectionContext,
    ) -> Result<Self, AnalysisError> {
        let folds = Folds::new(&settings.folds, model, context)?;
        let model_columns = context.select(&[], folds.column().map(|grouping| grouping.index).as_slice())?;
        let columns = model_columns.iter().map(|&index| context.columns[index].clone()).collect();
        let inner = SectionContext::new(&settings.model, &Context { columns, ..Context::clone(context) });
        Ok(Self {
            section: context.section.clone(),
            kind: model.kind(),
            columns: context.columns.clone(),
            model_columns,
            model: ValidatedModel::new(model, &inner)?,
            fits: Parallel::new(folds.names().iter().map(|_| model.build(&inner)).collect::<Result<_, _>>()?),
            folds,
            min_count: model.min_count(),
        })
    }

    fn fold_count(&self) -> usize {
        self.fits.parts.len()
    }

    fn metrics(&self, by_site: bool) -> Box<dyn Metrics> {
        match self.model.classes() {
            0 => Box::new(NumericMetrics { folds: self.fold_count() }),
            classes => {
                Box::new(ClassMetrics::new(classes, self.fold_count(), by_site || self.folds.are_sites()))
            }
        }
    }

    /// Returns the table that the model reads, and its folds.
    fn divide(&self, rows: &Columns) -> Result<(Columns, Assignment), AnalysisError> {
        check_layout(&self.columns, rows)?;
        let table = rows.select_columns(&self.model_columns);
        let assignment = self.folds.assign(rows, &self.model.usable_rows(&table)?)?;
        Ok((table, assignment))
    }

    fn training_rows(&self, rows: &Columns) -> Result<TrainingRows, AnalysisError> {
        let (table, Assignment { members, .. }) = self.divide(rows)?;
        let without = |fold: usize| {
            let others = || [members[..fold].concat(), members[fold + 1..].concat()].concat();
            (!members[fold].is_empty()).then(|| table.select_rows(&others()))
        };
        let by_fold = (0..members.len()).map(without).collect();
        Ok(TrainingRows { all: table.select_rows(&members.concat()), by_fold, cache: Cache::default() })
    }

    fn answer_sizes(&self, rows: &Columns) -> Result<Vec<i64>, AnalysisError> {
        let (_, Assignment { members, separates_related_rows }) = self.divide(rows)?;
        let is_used = rows.mask(members.concat());
        let mut words = vec![rows.count(|row| !is_used[row]).word(), separates_related_rows.into()];
        for fold in &members {
            let is_member = rows.mask(fold.iter().copied());
            words.push(rows.count(|row| is_member[row]).word());
        }
        words.extend(members.iter().map(|fold| i64::from(!fold.is_empty())));
        Ok(words)
    }

    /// Fails before any fit if a fold is small, because the difference between two fits would describe its rows.
    fn read_sizes(&self, sum: &[i64]) -> Result<FoldSummary, AnalysisError> {
        let mut reader = SumReader(sum);
        let summary = FoldSummary {
            left_out: reader.tally(),
            separates_related_rows: reader.count() > 0,
            sizes: reader.tallies(self.fold_count()),
            by_site: self.folds.column().is_some() && reader.0.iter().all(|&sites| sites <= 1),
            model_title: String::new(),
        };
        if let Some(fold) = summary.sizes.iter().position(|size| size.is_small(self.min_count)) {
            return Err(AnalysisError::NoResult(format!(
                "fold `{}` has usable rows of fewer than {} people: choose fewer folds in {}.folds",
                self.folds.names()[fold],
                self.min_count,
                self.section
            )));
        }
        if summary.sizes.iter().filter(|size| size.rows() > 0).count() < 2 {
            let problem = format!(
                "fewer than two folds have usable rows: check {}.folds and the missing values",
                self.section
            );
            return Err(AnalysisError::NoResult(problem));
        }
        Ok(summary)
    }

    fn ask_for_scores(
        &self,
        mut summary: FoldSummary,
        fits: Vec<Result<Report, String>>,
    ) -> Result<State, AnalysisError> {
        let mut state = State::default();
        for (fold, fit) in self.folds.names().iter().zip(fits) {
            let failure = |reason: String| {
                AnalysisError::NoResult(format!("without the rows of fold `{fold}`, {reason}"))
            };
            let report = fit.map_err(failure)?;
            state.question.blocks.push(self.model.block(&report).map_err(failure)?.into());
            summary.model_title = report.title;
        }
        Ok(outer_state(state, |_| Request::Score { by_site: summary.by_site }, &summary))
    }

    /// The first word is set if a prediction is out of range. No sums are sent then.
    fn answer_scores(
        &self,
        question: &Question,
        rows: &Columns,
        by_site: bool,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (table, Assignment { members, .. }) = self.divide(rows)?;
        let folds = question.blocks.iter().zip(&members);
        let folds = folds.map(|(block, members)| self.model.predict(block, table.select_rows(members)));
        let folds = folds.collect::<Result<Vec<_>, _>>()?;
        let mut numbers = folds.iter().flat_map(|fold| fold.outputs.iter().chain(&fold.observed));
        let metrics = self.metrics(by_site);
        Ok(if numbers.all(|number| number.abs() <= MAX_VALUE) {
            [vec![0], metrics.answer(&folds)].concat()
        } else {
            [vec![1], vec![0; metrics.words()]].concat()
        })
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the models")]
impl Analysis for CrossValidation {
    refit_methods!();

    fn limits(&self) -> Limits {
        let fits = self.fits.limits();
        let scores = 1 + self.metrics(false).words().max(self.metrics(true).words());
        let model_bytes = self.model.block_bytes(self.fits.parts[0].limits().question_bytes);
        Limits {
            rounds: fits.rounds.saturating_add(2),
            answer_words: fits.answer_words.max(scores),
            question_bytes: REQUEST_BYTES + fits.question_bytes.max(self.fold_count() * model_bytes),
        }
    }

    fn start(&self) -> State {
        outer_state(State::default(), |_| Request::Sizes, &FoldSummary::default())
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        match decode(&question.body)? {
            Request::Sizes if question.blocks.is_empty() => Ok(2 + 2 * self.fold_count()),
            Request::Fit(body) => self.fits.answer_length(&inner_question(question, body)),
            Request::Score { by_site } if question.blocks.len() == self.fold_count() => {
                Ok(1 + self.metrics(by_site).words())
            }
            _ => Err(AnalysisError::Message("its models do not match the folds".to_owned())),
        }
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let (table, Assignment { members, .. }) = self.divide(rows)?;
        let model = &*self.fits.parts[0];
        let mut figures = model.figures(&table)?;
        // A fold that is a whole site reveals that site's sums, as the difference between two fits.
        let is_one_fold = members.iter().filter(|fold| !fold.is_empty()).count() == 1;
        for (name, fold) in self.folds.names().iter().zip(&members) {
            let subset = Figure::subset(format!("rows in fold `{name}`"), rows, fold.iter().copied());
            if self.folds.column().is_none() {
                figures.push(Figure::part(subset.label(), subset.people()));
                continue;
            }
            figures.push(subset);
            if is_one_fold || self.folds.are_sites() {
                figures.extend(exposed_figures(model, &table, fold)?);
            }
        }
        Ok(figures)
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        rows.mask(self.divide(rows).map_or_default(|(_, folds)| folds.members.concat()))
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        self.answer_length(question)?;
        match decode(&question.body)? {
            Request::Sizes => self.answer_sizes(rows),
            Request::Fit(body) => {
                let TrainingRows { all, by_fold, cache } =
                    cache.get_or_try_insert_with(|| self.training_rows(rows))?;
                self.fits.answer(
                    &inner_question(question, body),
                    &|fold| by_fold[fold].as_ref().unwrap_or(all),
                    cache,
                )
            }
            Request::Score { by_site } => {
                *cache = Cache::default();
                self.answer_scores(question, rows, by_site)
            }
        }
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let (summary, retained): (FoldSummary, Vec<u8>) = decode(&state.retained)?;
        match decode(&state.question.body)? {
            Request::Sizes => Ok(Step::Ask(outer_state(self.fits.start(), Request::Fit, &self.read_sizes(sum)?))),
            Request::Fit(body) => {
                match self.fits.step(&State { question: inner_question(&state.question, body), retained }, sum)? {
                    Progress::Ask(next) => Ok(Step::Ask(outer_state(next, Request::Fit, &summary))),
                    Progress::Done(fits) => self.ask_for_scores(summary, fits).map(Step::Ask),
                }
            }
            Request::Score { .. } if sum[0] != 0 => Err(AnalysisError::NoResult(
                "a held-out prediction or outcome exceeds 1e30: check the columns for outliers and differing units".to_owned(),
            )),
            Request::Score { by_site } => {
                let scores = self.metrics(by_site).read(&sum[1..], self.min_count);
                Ok(Step::Done(Box::new(report::build(self.kind, &self.folds, &summary, scores, self.min_count))))
            }
        }
    }

    /// No figure of a GLM or of boosted trees depends on the question.
    fn question_figures(
        &self,
        _: &Question,
        _: &Columns,
        _: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        Ok(Vec::new())
    }
}
