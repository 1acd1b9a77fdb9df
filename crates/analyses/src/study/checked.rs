//! Adds noised counts of values outside their declarations to the answers of a private analysis.
//!
//! A site cannot refuse such values, because a refusal would depend on single rows. Without the counts, a site with another
//! unit or other codes would shift the result unnoticed. They take 2 % of each release, so they need no budget of their own.
//! If they show many such values within the first third of the rounds, the analysis stops.
//!
//! A marker among a question's blocks asks for this form. A stored analysis without the marker continues in the plain form.

use super::{Study, StudyError};
use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Context, Limits, Question, RecordPrivacy, State, Step,
    Values,
    analysis::{check_length, decode, encode},
    columns::UNREADABLE,
    noised::to_count,
    rounding::compact,
};
use causes::{Code, Note};
use privacy::value_survey::{count_missed, misses_many};

/// The last block of the first question.
pub const FIRST_MARKER: &[u8] = b"checked answers: first";
/// The last block of every later question.
const MARKER: &[u8] = b"checked answers: later";
/// The sensitivity of the counts, as a fraction of that of the analysis.
const WEIGHT: f64 = 0.15;
/// A count stands out above this many deviations of its noise, and this share of the rows.
const DEVIATIONS: f64 = 4.0;
const SHARE: f64 = 0.05;
/// Ends the message of a run that stops for its declarations.
pub const STOP_ADVICE: &str = "the run has stopped early, so most of its budget remains. Correct `[data.variables]`, or \
    write `values = \"survey\"` for a category. Each owner can compare the table with the declarations in `starling worker pending`";

/// Builds a private analysis that can answer in both forms.
///
/// # Errors
/// Those of [`Study::build`].
pub fn build_checked(study: &Study, context: &Context) -> Result<Box<dyn Analysis>, StudyError> {
    let plain = study.build(context)?;
    let Some(privacy) = context.privacy else { return Ok(plain) };
    let noise_multiplier = privacy.noise_multiplier * libm::hypot(1.0, WEIGHT);
    let checked = study
        .build_sharing(&Context { privacy: Some(RecordPrivacy { noise_multiplier }), ..context.clone() })?;
    Ok(Box::new(CheckedAnalysis {
        plain,
        checked,
        columns: context.columns.clone(),
        can_stop: context.columns.iter().map(|column| can_stop(study, &column.name)).collect(),
        noise: noise_multiplier / WEIGHT,
    }))
}

/// Returns whether many values outside this column's declaration spoil the study. The range of a survival curve's time
/// only ends the follow-up.
fn can_stop(study: &Study, column: &str) -> bool {
    let is_follow_up = |analysis: &super::NamedAnalysis| matches!(analysis.settings(), Some(crate::AnalysisSettings::KaplanMeier(curves)) if curves.time == column);
    (study.uses_all_columns() || study.named_columns().contains(&column))
        && !study.analyses().iter().any(is_follow_up)
}

#[derive(Debug)]
struct CheckedAnalysis {
    plain: Box<dyn Analysis>,
    /// The same analysis, for the noise that it gets next to the counts.
    checked: Box<dyn Analysis>,
    columns: Vec<Column>,
    /// For each column, whether its count can stop the run.
    can_stop: Vec<bool>,
    /// The standard deviation of the noise in one round's count.
    noise: f64,
}

/// The counts of all rounds so far, added up. The first is that of the rows without such a value, and one for each column
/// follows.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Counts {
    sums: Vec<f64>,
    rounds: u32,
}

fn marked(mut question: Question, marker: &[u8]) -> Question {
    question.blocks.push(marker.into());
    question
}

impl CheckedAnalysis {
    /// Returns the question for `checked`, or `None` for a plain one.
    fn unmarked(&self, question: &Question) -> Option<Question> {
        match question.blocks.split_last()? {
            (last, _) if **last == *FIRST_MARKER => Some(self.checked.start().question),
            (last, blocks) if **last == *MARKER => {
                Some(Question { blocks: blocks.to_vec(), body: question.body.clone() })
            }
            _ => None,
        }
    }

    /// Returns what one row adds to the counts, as an L2 norm in words.
    fn unit(&self, question: &Question) -> Result<f64, AnalysisError> {
        let sensitivity = self.checked.sensitivity(question).map(|sensitivity| WEIGHT * sensitivity);
        sensitivity.ok_or_else(|| AnalysisError::Message("the question has no private answer".to_owned()))
    }

    fn count(&self, rows: &Columns, unit: f64) -> Vec<i64> {
        let ranges: Vec<_> = self.columns.iter().map(Column::declared_range).collect();
        count_missed(0..rows.rows(), ranges.len(), unit, |row, column| {
            match (&rows.values()[column], ranges[column]) {
                (Values::Numbers(numbers), Some([low, high])) => {
                    numbers[row] < low
                        || numbers[row] > high
                        || numbers[row].to_bits() == UNREADABLE.to_bits()
                }
                (values, _) => values.is_unlisted(row),
            }
        })
    }

    fn warning(&self, counts: &Counts) -> Option<String> {
        let stands_out = |_, missed, rows, noise: f64| missed > (DEVIATIONS * noise).max(SHARE * rows);
        self.describe(counts, stands_out).map(|found| {
            format!(
                "{found}. A site may use another unit or other codes. Before the next run, each owner can compare the \
                 table with the declarations in `starling worker pending`."
            )
        })
    }

    /// Describes the columns for which `is_many` holds. It receives the column's index, its count, that of all rows, and
    /// the noise.
    fn describe(&self, counts: &Counts, is_many: impl Fn(usize, f64, f64, f64) -> bool) -> Option<String> {
        let rounds = f64::from(counts.rounds);
        let (clean, by_column) = counts.sums.split_first()?;
        let rows = (clean + by_column.iter().copied().fold(0.0, f64::max)) / rounds;
        let noise = self.noise / libm::sqrt(rounds);
        let describe = |(column, sum): (&Column, &f64)| {
            let declared = match column.declared_range() {
                Some([low, high]) => {
                    format!("unreadable or outside its declared range [{}, {}]", compact(low), compact(high))
                }
                None => "not among its declared values".to_owned(),
            };
            format!("about {} or more values of `{}` are {declared}", to_count(sum / rounds), column.name)
        };
        let found: Vec<_> = self
            .columns
            .iter()
            .zip(by_column)
            .enumerate()
            .filter(|(index, (_, sum))| is_many(*index, **sum / rounds, rows, noise))
            .map(|(_, column)| describe(column))
            .collect();
        (!found.is_empty()).then(|| found.join("; "))
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for CheckedAnalysis {
    crate::forward_analysis!(self => self.plain; parts, check_site, figures, question_figures, rows_used, is_screening, fitted_models);

    fn limits(&self) -> Limits {
        let (plain, checked) = (self.plain.limits(), self.checked.limits());
        Limits {
            rounds: plain.rounds,
            answer_words: plain.answer_words.max(checked.answer_words + 1 + self.columns.len()),
            question_bytes: plain.question_bytes.max(checked.question_bytes) + 2 * MARKER.len(),
        }
    }

    fn start(&self) -> State {
        let State { question, retained } = self.plain.start();
        State { question: marked(question, FIRST_MARKER), retained }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        let Some(inner) = self.unmarked(question) else { return self.plain.answer_length(question) };
        Ok(self.checked.answer_length(&inner)? + 1 + self.columns.len())
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let Some(inner) = self.unmarked(question) else { return self.plain.answer(question, rows, cache) };
        Ok([self.checked.answer(&inner, rows, cache)?, self.count(rows, self.unit(&inner)?)].concat())
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let Some(question) = self.unmarked(&state.question) else { return self.plain.step(state, sum) };
        check_length(sum, self.answer_length(&state.question)?)?;
        let (mut counts, retained): (Counts, Vec<u8>) =
            if state.question.blocks.last().is_some_and(|last| **last == *MARKER) {
                decode(&state.retained)?
            } else {
                (Counts::default(), self.checked.start().retained)
            };
        let (own, words) = sum.split_at(sum.len() - 1 - self.columns.len());
        let unit = self.unit(&question)?;
        counts.sums.resize(words.len(), 0.0);
        counts.sums.iter_mut().zip(words).for_each(|(total, word)| *total += *word as f64 / unit);
        counts.rounds += 1;
        let stops =
            |column: usize, missed, rows, noise| self.can_stop[column] && misses_many(missed, rows, noise);
        if 3 * counts.rounds <= self.plain.limits().rounds
            && let Some(found) = self.describe(&counts, stops)
        {
            return Err(AnalysisError::NoResult(format!("{found}; {STOP_ADVICE}")));
        }
        match self.checked.step(&State { question, retained }, own) {
            Ok(Step::Ask(next)) => Ok(Step::Ask(State {
                question: marked(next.question, MARKER),
                retained: encode(&(counts, next.retained)),
            })),
            Ok(Step::Done(mut report)) => {
                if let Some(text) = self.warning(&counts) {
                    report.insert_note(0, Note::warning(Code::AnalysisSuspect, text));
                }
                Ok(Step::Done(report))
            }
            Err(AnalysisError::NoResult(reason)) => Err(AnalysisError::NoResult(
                self.warning(&counts)
                    .into_iter()
                    .fold(reason, |reason, why| format!("{reason}. Warning: {why}")),
            )),
            Err(error) => Err(error),
        }
    }

    fn sensitivity(&self, question: &Question) -> Option<f64> {
        let Some(inner) = self.unmarked(question) else { return self.plain.sensitivity(question) };
        Some(self.checked.sensitivity(&inner)? * libm::hypot(1.0, WEIGHT))
    }
}
