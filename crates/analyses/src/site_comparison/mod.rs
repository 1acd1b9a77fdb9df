//! The comparison of sites, which flags other units and codes, a faulty outcome, a leak and a repeated table.
//!
//! Two rounds follow an exact analysis, so that it works under secure aggregation. In the first, the sites add up coarse
//! profiles of their columns. In the second, each site compares its profile with the total and answers with flags. The report
//! gets a warning for each finding. Schema negotiation applies the same rules to training runs.

pub mod association;
pub mod comparison;
pub mod layout;
pub mod profile;
mod rules;

use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Limits, Question, Report, SiteRules, State, Step,
    analysis::{check_length, decode, encode},
    disclosure::Figure,
};
use causes::{Code, Note};
use comparison::{ByColumn, Comparison, EXPLAINED, Outcome};
use layout::{ColumnLayout, Difference};
use profile::ColumnProfile;

/// The start of both questions in the basic form. The second one continues with the sum of the answers to the first.
const PREFIX: &[u8] = b"\xffsite-comparison";
/// The same in the full form.
const FULL_PREFIX: &[u8] = b"\xfffull-site-comparison";
/// The most bytes of one word in a question.
const WORD_BYTES: usize = 10;
const RARE: &str = "has values that are too rare at every site to be reported, so they are not used";
const ADVICE: &str = "To find the site behind a warning, declare the column's `values` or `range` in [data.variables] \
                      and use `starling run check --sites`. A site converts its data in [data.NAME.variables].";

/// What the run file declares about a column's values.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum Expectation {
    /// Any value is possible.
    Any,
    /// The column's levels are all of its values.
    Levels,
    /// The lowest and the highest value.
    Range([f64; 2]),
    /// Any value is possible, but the levels omit rare ones. A site flags them if this many people have one.
    CommonLevels(u64),
    /// The values name strata within each site, so the sites are not compared.
    Strata,
}

/// Adds the comparison to an exact analysis of `columns`. `sites` affects only [`Analysis::step`].
#[allow(clippy::needless_pass_by_value, reason = "the signature is released")]
pub fn with_site_comparison(
    inner: Box<dyn Analysis>,
    columns: Vec<(Column, Expectation)>,
    min_count: u64,
    sites: usize,
) -> Box<dyn Analysis> {
    with_outcome_comparison(inner, &columns, None, min_count, sites)
}

/// Like [`with_site_comparison`], and also compares the associations with an outcome.
pub fn with_outcome_comparison(
    inner: Box<dyn Analysis>,
    columns: &[(Column, Expectation)],
    outcome: Option<Outcome>,
    min_count: u64,
    sites: usize,
) -> Box<dyn Analysis> {
    let comparison = Comparison { has_exact_constants: true, ..Comparison::new(columns, outcome) };
    Box::new(SiteComparison { inner, comparison, min_count, sites })
}

/// Returns whether a question belongs to the comparison of sites.
pub fn is_comparison(question: &Question) -> bool {
    question.blocks.is_empty() && (question.body.starts_with(PREFIX) || is_full(question))
}

/// Changes the first question of the comparison to the basic form, which needs no profiles. The second
/// question then has that form too.
pub fn use_basic_form(question: &mut Question) {
    if *question == self::question(true, None) {
        *question = self::question(false, None);
    }
}

/// Returns whether a question belongs to the full form of the comparison.
pub fn is_full(question: &Question) -> bool {
    question.body.starts_with(FULL_PREFIX)
}

fn prefix(is_full: bool) -> &'static [u8] {
    if is_full { FULL_PREFIX } else { PREFIX }
}

fn question(is_full: bool, pooled: Option<&[i64]>) -> Question {
    Question { blocks: Vec::new(), body: [prefix(is_full), &encode(&pooled)].concat() }
}

#[derive(Debug)]
struct SiteComparison {
    inner: Box<dyn Analysis>,
    comparison: Comparison,
    min_count: u64,
    sites: usize,
}

impl SiteComparison {
    fn layouts(&self) -> std::slice::Iter<'_, ColumnLayout> {
        self.comparison.layouts.iter()
    }

    fn profile_words(&self, is_full: bool) -> usize {
        self.layouts().map(|layout| layout.words(is_full)).sum()
    }

    /// Each column has one flag for unexpected values, and its differences.
    fn flag_words(&self, is_full: bool) -> usize {
        self.layouts().map(|layout| 1 + layout.flags(is_full)).sum()
    }

    /// Returns the pooled profiles in the second question, or `None` for the first. Words that the form lacks are zero.
    fn totals(&self, question: &Question) -> Result<Option<ByColumn>, AnalysisError> {
        let is_full = is_full(question);
        let pooled: Option<Vec<i64>> = decode(&question.body[prefix(is_full).len()..])?;
        let Some(pooled) = pooled else { return Ok(None) };
        check_length(&pooled, self.profile_words(is_full))?;
        let mut words = pooled.into_iter();
        let column = |layout: &ColumnLayout| {
            let own = words.by_ref().take(layout.words(is_full));
            own.chain(std::iter::repeat(0)).take(layout.words(true)).collect()
        };
        Ok(Some(self.layouts().map(column).collect()))
    }

    /// Counts the people whose value contradicts the declaration of a column, if it has one.
    fn unexpected_people(&self, rows: &Columns, index: usize) -> Option<u64> {
        let values = &rows.values()[index];
        let count = match self.comparison.layouts[index].expectation {
            Expectation::Any | Expectation::CommonLevels(_) | Expectation::Strata => return None,
            Expectation::Levels => rows.count(|row| values.is_unlisted(row)),
            Expectation::Range([low, high]) => {
                rows.count(|row| values.get(row) < low || values.get(row) > high)
            }
        };
        Some(count.people())
    }

    fn declaration_figures(&self, rows: &Columns) -> Vec<Figure> {
        let figure = |(index, ColumnLayout { column, .. }): (usize, &ColumnLayout)| {
            let name = format!("values of `{}` that contradict [data.variables]", column.name);
            Some(Figure::part(name, self.unexpected_people(rows, index)?))
        };
        self.layouts().enumerate().filter_map(figure).collect()
    }

    /// Flags the values that a column should not have. Rare values are expected, unless a tenth of the people have one.
    fn unexpected_flag(&self, rows: &Columns, index: usize) -> i64 {
        let Expectation::CommonLevels(minimum) = self.comparison.layouts[index].expectation else {
            return (self.unexpected_people(rows, index) > Some(0)).into();
        };
        match rows.count(|row| rows.values()[index].is_unlisted(row)).people() {
            people if people < minimum.max(1) => 0,
            people if 10 * people < rows.count(|_| true).people() => EXPLAINED,
            _ => 1,
        }
    }

    /// Explains the sum of the sites' flags. A flag names no site, but another site could often tell which one is meant.
    fn warnings(&self, sum: &[i64], is_full: bool, totals: &ByColumn) -> Vec<Note> {
        let mut words = sum.iter().copied();
        let column = |layout: &ColumnLayout| -> (i64, Vec<i64>) {
            (words.next().unwrap_or(0), words.by_ref().take(layout.flags(is_full)).collect())
        };
        let (unexpected, flags): (Vec<i64>, ByColumn) = self.layouts().map(column).unzip();
        let findings = self.comparison.findings(&flags, totals);
        let mut warnings = Vec::new();
        for (index, ColumnLayout { column, expectation, .. }) in self.layouts().enumerate() {
            let name = format!("`{}`", column.name);
            let is_unexpected = unexpected[index] % EXPLAINED > 0;
            if unexpected[index] > 0 {
                // The analyst chooses the declaration, so the number of sites would reveal their extreme values.
                let text = match expectation {
                    Expectation::Range([low, high]) => format!(
                        "has values outside its declared range of {low} to {high}. The result includes them"
                    ),
                    Expectation::CommonLevels(_) => {
                        format!("{RARE}. To include them, list its `values` in [data.variables]")
                    }
                    _ => "has undeclared values. They count as missing".to_owned(),
                };
                let text = format!("column {name} {text}.");
                let note = if is_unexpected {
                    Note::warning(Code::AnalysisSuspect, text)
                } else {
                    Note::remark(text)
                };
                warnings.push(note.in_columns([&column.name]));
            }
            for finding in findings.iter().filter(|finding| finding.column == index) {
                // Unexpected values already explain why a column differs.
                if !(is_unexpected && finding.code() == Code::SiteDifference) {
                    let text = format!("{}.", self.comparison.explain(*finding, &name, None));
                    let columns = (finding.difference != Difference::Duplicate).then_some(&column.name);
                    warnings.push(finding.note(text).in_columns(columns));
                }
            }
        }
        let has_difference =
            warnings.iter().any(|note| note.is(Code::SiteDifference) || note.is(Code::AnalysisSuspect));
        warnings.extend(has_difference.then(|| Note::remark(ADVICE)));
        warnings.into_iter().map(Note::about_unnamed_sites).collect()
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for SiteComparison {
    crate::forward_analysis!(self => self.inner; parts, start, rows_used, fitted_models);

    fn limits(&self) -> Limits {
        let Limits { rounds, answer_words, question_bytes } = self.inner.limits();
        Limits {
            rounds: rounds.saturating_add(2),
            answer_words: answer_words.max(self.profile_words(true)),
            question_bytes: question_bytes
                .max(FULL_PREFIX.len() + WORD_BYTES * (self.profile_words(true) + 2)),
        }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        if !is_comparison(question) {
            return self.inner.answer_length(question);
        }
        let is_full = is_full(question);
        Ok(if self.totals(question)?.is_some() {
            self.flag_words(is_full)
        } else {
            self.profile_words(is_full)
        })
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        if !is_comparison(question) {
            return self.inner.answer(question, rows, cache);
        }
        let columns: Vec<Column> = self.layouts().map(|layout| layout.column.clone()).collect();
        crate::variables::check_layout(&columns, rows)?;
        let is_full = is_full(question);
        // A site that withholds the full profile answers that form with zeros beyond the basic words and flags.
        let sends_full = is_full && !rows.withholds_profile;
        let outcome =
            self.comparison.outcome.filter(|_| !rows.withholds_profile).map(|outcome| outcome.index);
        let profile = |index| ColumnProfile::new(&columns, rows, index, outcome, self.min_count);
        let profiles: &Vec<_> = cache.get_or_insert_with(|| (0..columns.len()).map(profile).collect());
        let Some(totals) = self.totals(question)? else {
            let words = self.comparison.words(profiles, sends_full).into_iter().zip(self.layouts());
            return Ok(words
                .flat_map(|(words, layout)| words.into_iter().take(layout.words(is_full)))
                .collect());
        };
        let mut answer = Vec::new();
        for (index, flags) in self.comparison.flags(profiles, sends_full, &totals).iter().enumerate() {
            answer.push(self.unexpected_flag(rows, index));
            answer.extend(&flags[..self.comparison.layouts[index].flags(is_full)]);
        }
        Ok(answer)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        if !is_comparison(&state.question) {
            let is_declared = |layout: &ColumnLayout| {
                matches!(layout.expectation, Expectation::Levels | Expectation::Range(_))
            };
            let is_needed = self.sites > 1
                || self.layouts().any(is_declared)
                || self.comparison.outcome.is_some_and(|outcome| outcome.is_predicted);
            return Ok(match self.inner.step(state, sum)? {
                Step::Done(report) if is_needed => {
                    Step::Ask(State { question: question(true, None), retained: report.to_bytes() })
                }
                step => step,
            });
        }
        check_length(sum, self.answer_length(&state.question)?)?;
        let is_full = is_full(&state.question);
        let Some(totals) = self.totals(&state.question)? else {
            return Ok(Step::Ask(State {
                question: question(is_full, Some(sum)),
                retained: state.retained.clone(),
            }));
        };
        let mut report = Report::from_bytes(&state.retained)?;
        self.warnings(sum, is_full, &totals).into_iter().for_each(|note| report.add_note(note));
        Ok(Step::Done(Box::new(report)))
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        self.inner.check_site(rows, rules)?;
        rules.check_all(&self.declaration_figures(rows), rows.people().is_some())
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        Ok([self.inner.figures(rows)?, self.declaration_figures(rows)].concat())
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        if is_comparison(question) {
            Ok(Vec::new())
        } else {
            self.inner.question_figures(question, rows, cache)
        }
    }

    fn sensitivity(&self, _question: &Question) -> Option<f64> {
        None
    }
}
