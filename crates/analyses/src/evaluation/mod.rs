//! Evaluates trees and regressions on held-out rows, with the figures and the disclosure rules of a network's evaluation.
//!
//! The evaluation follows the fit. Under masks, the sites first add up who may send what, and then their counts, so that
//! the minimum can apply to their total.

pub(crate) mod given_model;
mod sums;

use algorithms::evaluation::{Coverage, EvaluationSummary, SitePanel};
use serde::{Deserialize, Serialize};

use crate::{
    Analysis, AnalysisError, AnalysisSettings, Cache, Columns, Context, Limits, Predictor, Question, Report,
    State, Step,
    analysis::{check_length, decode, encode},
    disclosure::Figure,
    glm::GlmMethod,
    refit::{REQUEST_BYTES, selected},
    report::{Cell, Table, evaluation::ModelEvaluation},
    section::SectionContext,
    study::Method,
    validation::model::{HeldOut, ValidatedModel},
};
use given_model::{GivenModel, MappedModel};
use sums::{PooledSizes, SumFormat};

/// The start of every question of an evaluation. Its only block is the fitted model.
const PREFIX: &[u8] = b"\xffevaluation";
/// The most bytes of one word in a question.
const WORD_BYTES: usize = 10;

/// What a run file says about the evaluation of its models.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EvaluationTerms {
    pub(crate) holds_out: bool,
    pub(crate) is_masked: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Offers,
    Sizes {
        with_scores: bool,
    },
    /// A masked evaluation has the sum of the answers to [`Self::Sizes`].
    Sums(Option<PooledSizes>),
}

#[derive(Debug)]
enum Scorer {
    Fitted(ValidatedModel),
    Given(Box<MappedModel>),
}

#[derive(Debug)]
struct Evaluated {
    fit: Box<dyn Analysis>,
    scorer: Scorer,
    format: SumFormat,
}

/// Adds an evaluation to `fit`, if its method gives a model that predicts each row, and the run has rows to score.
pub(crate) fn with_evaluation(
    fit: Box<dyn Analysis>,
    method: &dyn Method,
    context: &SectionContext,
    EvaluationTerms { holds_out, is_masked }: EvaluationTerms,
) -> Result<Box<dyn Analysis>, AnalysisError> {
    // The figures count each row once.
    let predicts = matches!(method.downcast(), Some(AnalysisSettings::Trees(_)))
        || GlmMethod::from_method(method).is_some_and(|glm| glm.weights().is_none() && !glm.has_totals());
    let (classes, scorer) = if let Some(given) = method.downcast::<GivenModel>() {
        let model = MappedModel::new(given.predictor().clone(), context)?;
        (model.classes(), Scorer::Given(Box::new(model)))
    } else if predicts && holds_out && context.privacy.is_none() {
        let model = ValidatedModel::new(method, context)?;
        (model.classes(), Scorer::Fitted(model))
    } else {
        return Ok(fit);
    };
    Ok(Box::new(Evaluated { fit, scorer, format: SumFormat::new(classes, method.min_count(), is_masked) }))
}

/// Evaluates the model of a report on one site's held-out rows, for its owner. No minimum applies.
pub fn evaluate_at_site(report: &Report, context: &Context, rows: &Columns) -> Option<EvaluationSummary> {
    rows.held_out().filter(|_| !crate::study::row_filter::is_filtered(report))?;
    let predictor = Predictor::from_json(report.model.as_ref()?.json()).ok()?;
    let model = MappedModel::new(predictor, context).ok()?;
    let scored = model.predict(rows);
    let coverage = Coverage::new(SitePanel::from_count(1), scored.observed.len() as u64);
    Some(EvaluationSummary::new(&sums::measure(model.classes(), &scored), |_| coverage))
}

fn ask(request: &Request, blocks: Vec<std::sync::Arc<[u8]>>, report: Vec<u8>) -> Step {
    Step::Ask(State {
        question: Question { blocks, body: [PREFIX, &encode(request)].concat() },
        retained: report,
    })
}

fn parse(question: &Question) -> Result<Option<Request>, AnalysisError> {
    question.body.strip_prefix(PREFIX).map(decode).transpose()
}

impl Evaluated {
    fn predict(&self, question: &Question, rows: &Columns) -> Result<HeldOut, AnalysisError> {
        match (&self.scorer, &question.blocks[..]) {
            (Scorer::Given(model), _) => Ok(model.predict(rows)),
            (Scorer::Fitted(model), [block]) => {
                let held_out = rows.select_rows(&selected(rows.held_out().unwrap_or_default()));
                model.predict(block, held_out.select_rows(&model.usable_rows(&held_out)?))
            }
            _ => Err(AnalysisError::Message("the question lacks the model to evaluate".to_owned())),
        }
    }

    fn after_fit(&self, report: Box<Report>) -> Step {
        let blocks = match &self.scorer {
            Scorer::Given(_) => Vec::new(),
            Scorer::Fitted(model) => match model.block(&report) {
                Ok(block) => vec![block.into()],
                Err(reason) => return finish(*report, Err(reason)),
            },
        };
        let first = if self.format.is_masked { Request::Offers } else { Request::Sums(None) };
        ask(&first, blocks, report.to_bytes())
    }

    fn classes(&self, report: &Report) -> Vec<String> {
        match &self.scorer {
            Scorer::Given(model) => model.class_names(),
            Scorer::Fitted(_) => (report.model.as_ref())
                .and_then(|model| Some(class_names(&Predictor::from_json(model.json()).ok()?)))
                .unwrap_or_default(),
        }
    }
}

fn class_names(predictor: &Predictor) -> Vec<String> {
    predictor.outcome().levels().into_iter().map(str::to_owned).collect()
}

/// Adds the figures to a report, or the reason why it has none.
fn finish(mut report: Report, evaluation: Result<(EvaluationSummary, Vec<String>), String>) -> Step {
    match &evaluation {
        Ok((summary, _)) => {
            let mut table = Table::new("evaluation", "Evaluation", &["metric", "value", "sites", "rows"]);
            for (name, figure) in &summary.figures {
                let Coverage { sites, rows, .. } = figure.coverage;
                let counts = [sites as u64, rows].map(Cell::Count);
                table.rows.push([[name.as_str().into(), figure.value.into()], counts].concat());
            }
            report.tables.push(table);
        }
        Err(reason) => report.notes.push(format!("The model was not evaluated, because {reason}.")),
    }
    report.evaluation = Some(ModelEvaluation::new(evaluation));
    Step::Done(Box::new(report))
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for Evaluated {
    crate::forward_analysis!(self => self.fit; parts, start, check_site, figures, rows_used, fitted_models, sensitivity);

    fn limits(&self) -> Limits {
        let Limits { rounds, answer_words, question_bytes } = self.fit.limits();
        let model_bytes = match &self.scorer {
            Scorer::Fitted(model) => model.block_bytes(question_bytes),
            Scorer::Given(_) => 0,
        };
        let words = self.format.most_words();
        Limits {
            rounds: rounds.saturating_add(3),
            answer_words: answer_words.max(words),
            question_bytes: question_bytes.max(model_bytes + REQUEST_BYTES + WORD_BYTES * words),
        }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        match parse(question)? {
            None => self.fit.answer_length(question),
            // Without masks, the counts would show each site's small classes and bins.
            Some(Request::Offers | Request::Sizes { .. }) if !self.format.is_masked => Err(sums::invalid()),
            Some(Request::Offers) => Ok(sums::OFFER_WORDS),
            Some(Request::Sizes { with_scores }) => Ok(self.format.size_words(with_scores)),
            Some(Request::Sums(sizes)) => self.format.sum_words(sizes.as_ref()),
        }
    }

    /// An evaluation withholds what is too small, instead of declining.
    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        if parse(question)?.is_some() {
            Ok(Vec::new())
        } else {
            self.fit.question_figures(question, rows, cache)
        }
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let Some(request) = parse(question)? else { return self.fit.answer(question, rows, cache) };
        self.answer_length(question)?;
        let scored = self.predict(question, rows)?;
        match request {
            Request::Offers => Ok(self.format.answer_offer(&scored, rows.score_policy)),
            Request::Sizes { with_scores } => {
                Ok(self.format.answer_sizes(&scored, rows.score_policy, with_scores))
            }
            Request::Sums(sizes) => self.format.answer_sums(&scored, rows.score_policy, sizes.as_ref()),
        }
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let Some(request) = parse(&state.question)? else {
            return Ok(match self.fit.step(state, sum)? {
                Step::Done(report) => self.after_fit(report),
                step @ Step::Ask(_) => step,
            });
        };
        check_length(sum, self.answer_length(&state.question)?)?;
        let next = |request| Ok(ask(&request, state.question.blocks.clone(), state.retained.clone()));
        let summary = match request {
            Request::Offers => match SumFormat::read_offers(sum) {
                Ok(with_scores) => return next(Request::Sizes { with_scores }),
                Err(reason) => Err(reason),
            },
            Request::Sizes { with_scores } => match self.format.read_sizes(sum, with_scores) {
                Ok(sizes) => return next(Request::Sums(Some(sizes))),
                Err(reason) => Err(reason),
            },
            Request::Sums(sizes) => self.format.read_sums(sum, sizes.as_ref())?,
        };
        let report = Report::from_bytes(&state.retained)?;
        let classes = self.classes(&report);
        Ok(finish(report, summary.map(|summary| (summary, classes))))
    }
}
