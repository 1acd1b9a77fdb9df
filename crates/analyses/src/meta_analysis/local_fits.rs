//! The rounds of a meta-analysis in which each site fits the model itself, and releases only estimates.
//!
//! In the first round, the sites report which terms they could release. In the second, they send those that
//! [`suppress_complements`] leaves. A site that withholds a term either has a second site cover it, or rules out a
//! one-stage fit. A centre whose rows lie at several sites cannot be fitted at one, so the analysis then
//! continues with [`SiteFits`].

use serde::{Deserialize, Serialize};

use super::{
    report::{self, ExcludedSite},
    site_fits::{NO_ROWS, SiteFits, WITHHELD},
    suppression::{TermStatus, suppress_complements},
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, Report, State, Step,
    analysis::{check_length, decode, encode},
    count::Count,
    disclosure::Figure,
    refit::refit_methods,
    regression::{LocalFit, LocalModel, RELEASED_COLUMNS, warn_of_few_clusters},
    report::{Cell, INTERCEPT},
    section::Section,
    study::uncovered_figure,
};

/// The start of each question. No question of [`SiteFits`] starts with a zero.
const PREFIX: &[u8] = b"\0local fits";
/// The bits of a number are sent in words of this many bits.
const WORD_BITS: usize = 22;
const NUMBER_WORDS: usize = 3;
const TERM_WORDS: usize = NUMBER_WORDS * RELEASED_COLUMNS.len();
/// The words of a [`Centre`] before the status of its terms.
const CENTRE_WORDS: usize = 6;
/// The words after the estimates: the number of events, and the number of centres that have counted theirs.
const EVENT_WORDS: usize = 2;

/// The second question. The first has `None`.
type Request = Option<Asked>;

#[derive(Serialize, Deserialize)]
struct Asked {
    /// For each centre, whether the estimate of each term is asked for.
    terms: Vec<Vec<bool>>,
    /// Whether the total of all centres' events is asked for.
    events: bool,
}

#[derive(Debug)]
pub(super) struct LocalFits {
    pub(super) summed: SiteFits,
    pub(super) model: LocalModel,
    /// Whether the analysis starts with summed fits, as some stored analyses do.
    pub(super) starts_summed: bool,
    pub(super) section: Section,
}

/// What the first round reveals about one centre.
#[derive(Debug, Clone, Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent words of an answer")]
struct Centre {
    /// The number of sites with rows of this centre.
    holders: i64,
    /// Its complete rows, or 0 if they are too few to be counted.
    rows: u64,
    /// Whether the fit as a whole breaks a disclosure rule.
    is_withheld: bool,
    has_fit: bool,
    is_overdispersed: bool,
    has_few_clusters: bool,
    terms: Vec<TermStatus>,
}

impl Centre {
    fn write(&self, answer: &mut Vec<i64>) {
        answer.extend([self.holders, self.rows as i64]);
        answer.extend(
            [self.is_withheld, self.has_fit, self.is_overdispersed, self.has_few_clusters].map(i64::from),
        );
        answer.extend(self.terms.iter().map(|status| *status as i64));
    }

    fn read(words: &[i64]) -> Self {
        Self {
            holders: words[0],
            rows: Count::from_word(words[1]).rows(),
            is_withheld: words[2] != 0,
            has_fit: words[3] != 0,
            is_overdispersed: words[4] != 0,
            has_few_clusters: words[5] != 0,
            terms: words[CENTRE_WORDS..].iter().copied().map(TermStatus::from_word).collect(),
        }
    }
}

/// One site's fits.
struct FittedCentres {
    left_out: Count,
    centres: Vec<Centre>,
    estimates: Vec<Vec<Option<[f64; 4]>>>,
    /// The events of each centre that has a fit and counts them.
    events: Vec<u64>,
    figures: Vec<Figure>,
}

fn question(request: &Request) -> Question {
    Question { blocks: Vec::new(), body: [PREFIX, &encode(request)].concat() }
}

fn has_status(centres: &[Centre], status: TermStatus) -> bool {
    centres.iter().any(|centre| centre.terms.contains(&status))
}

fn suppress(centres: &mut [Centre]) {
    let (mut terms, rows): (Vec<_>, Vec<_>) =
        centres.iter().map(|centre| (centre.terms.clone(), centre.rows)).unzip();
    suppress_complements(&mut terms, &rows);
    centres.iter_mut().zip(terms).for_each(|(centre, terms)| centre.terms = terms);
}

impl LocalFits {
    fn terms(&self) -> usize {
        self.model.outline.tables[0].rows.len()
    }

    fn names(&self) -> &[String] {
        &self.summed.grouping.levels
    }

    fn is_intercept(&self, term: usize) -> bool {
        self.model.outline.tables[0].cell(term, "term").text() == Some(INTERCEPT)
    }

    fn status_words(&self) -> usize {
        1 + self.names().len() * (CENTRE_WORDS + self.terms())
    }

    fn estimate_words(&self) -> usize {
        self.names().len() * self.terms() * TERM_WORDS + EVENT_WORDS
    }

    /// Returns `None` for a question of [`SiteFits`].
    fn parse(&self, question: &Question) -> Result<Option<Request>, AnalysisError> {
        let Some(body) = question.body.strip_prefix(PREFIX) else { return Ok(None) };
        let request: Request = decode(body)?;
        let fits = |Asked { terms: asked, .. }: &Asked| {
            asked.len() == self.names().len() && asked.iter().all(|terms| terms.len() == self.terms())
        };
        if question.blocks.is_empty() && request.as_ref().is_none_or(fits) {
            return Ok(Some(request));
        }
        Err(AnalysisError::Message("its centres and terms do not match the run file".to_owned()))
    }

    fn fit_centres(&self, rows: &Columns) -> Result<FittedCentres, AnalysisError> {
        let (groups, left_out) = self.summed.groups(rows)?;
        let limits = self.summed.site_limits();
        let mut site = FittedCentres {
            left_out,
            centres: Vec::new(),
            estimates: Vec::new(),
            events: Vec::new(),
            figures: Vec::new(),
        };
        for members in groups {
            if members.is_empty() {
                site.centres
                    .push(Centre { terms: vec![TermStatus::Absent; self.terms()], ..Centre::default() });
                site.estimates.push(vec![None; self.terms()]);
                continue;
            }
            let table = rows.select_rows(&members);
            let LocalFit {
                estimates,
                is_protected,
                coefficients,
                events,
                figures,
                is_overdispersed,
                has_few_clusters,
            } = (self.model.fit)(&table, &limits)?;
            let figures: Vec<Figure> = figures.into_iter().map(Figure::exposed).collect();
            let is_withheld = figures.iter().any(|figure| limits.check(figure).is_err());
            let is_tiny = table.count(|_| true).is_small(limits.rules.min_count);
            let has_fit = coefficients.is_some() && !is_withheld;
            let status = |term: usize| {
                let needs_cover = if is_withheld {
                    // The other centres' intercepts and any summary would give the total of this one's outcome.
                    self.is_intercept(term)
                } else {
                    is_protected[term] && self.summed.settings.one_stage != Some(false)
                };
                if is_tiny || needs_cover {
                    TermStatus::Protected
                } else if is_withheld || is_protected[term] {
                    TermStatus::Uncovered
                } else if has_fit && estimates[term].is_some() {
                    TermStatus::Released
                } else {
                    TermStatus::Absent
                }
            };
            site.centres.push(Centre {
                holders: 1,
                rows: if is_tiny { 0 } else { members.len() as u64 },
                is_withheld,
                has_fit,
                is_overdispersed: has_fit && is_overdispersed,
                has_few_clusters: has_fit && has_few_clusters,
                terms: (0..self.terms()).map(status).collect(),
            });
            site.estimates.push(estimates);
            site.events.extend(events.filter(|_| has_fit));
            site.figures.extend(figures.into_iter().filter(|_| has_fit));
        }
        Ok(site)
    }

    /// Returns what this site reports about its centres.
    fn own_centres(&self, site: &FittedCentres) -> Vec<Centre> {
        let mut centres = site.centres.clone();
        for status in centres.iter_mut().flat_map(|centre| &mut centre.terms) {
            if self.summed.is_after_one_stage && *status == TermStatus::Uncovered {
                *status = TermStatus::Protected;
            }
        }
        // Without masks, the pooled model gives the sums of this site's centres together.
        suppress(&mut centres);
        centres
    }

    /// Returns whether the total of events may be shown. With any summary, it would give those of an excluded centre, and
    /// with the other centres' estimates those of an uncovered one.
    fn shows_events(&self, centres: &[Centre]) -> bool {
        centres.iter().all(|centre| centre.holders == 0 || self.exclusion(centre).is_none())
            && !has_status(centres, TermStatus::Uncovered)
    }

    /// Reads the sum of the first round, and decides which estimates are released.
    fn read_centres(&self, sum: &[i64]) -> Result<Vec<Centre>, AnalysisError> {
        check_length(sum, self.status_words())?;
        let mut centres: Vec<Centre> =
            sum[1..].chunks(CENTRE_WORDS + self.terms()).map(Centre::read).collect();
        suppress(&mut centres);
        Ok(centres)
    }

    /// Returns the reason why a centre adds nothing to the result, if it does not.
    fn exclusion(&self, centre: &Centre) -> Option<&'static str> {
        let has = |status| {
            (0..self.terms())
                .any(|term| centre.terms[term] == status && (self.terms() == 1 || !self.is_intercept(term)))
        };
        Some(match centre {
            Centre { holders: 0, .. } => NO_ROWS,
            Centre { is_withheld: true, .. } => WITHHELD,
            Centre { has_fit: false, .. } => "the model has no fit there, as when the outcome does not vary",
            _ if has(TermStatus::Released) => return None,
            _ if has(TermStatus::Complementary) => {
                "its estimates and the one-stage fit of this or an earlier run would reveal those that another site withholds"
            }
            _ => "none of the terms varies among enough of its people",
        })
    }

    /// Returns the report that a centre's estimates stand for.
    fn centre_report(&self, centre: &Centre, words: &[i64]) -> Report {
        let mut report = Report { rows_used: Cell::Count(centre.rows), ..self.model.outline.clone() };
        let table = &mut report.tables[0];
        for ((cells, status), words) in table.rows.iter_mut().zip(&centre.terms).zip(words.chunks(TERM_WORDS))
        {
            let number = |name: &str| {
                let at = RELEASED_COLUMNS.iter().position(|column| *column == name)?;
                let words = words[NUMBER_WORDS * at..][..NUMBER_WORDS].iter();
                Some(f64::from_bits(words.rev().fold(0, |bits, word| bits << WORD_BITS | *word as u64)))
            };
            for (cell, name) in cells.iter_mut().zip(&table.columns).skip(1) {
                let ratio = || match name.split_once("_ratio")?.1.trim_start_matches('_') {
                    "" => number("estimate").map(libm::exp),
                    end => number(end).map(libm::exp),
                };
                *cell = match status {
                    TermStatus::Absent => Cell::Empty,
                    TermStatus::Released => number(name).or_else(ratio).map_or(Cell::Empty, Cell::from),
                    _ => Cell::Hidden,
                };
            }
        }
        if centre.is_overdispersed {
            let note = "The counts vary more than the model assumes, so the intervals are too narrow. Set `errors = \"robust\"`.";
            report.notes.push(note.to_owned());
        }
        if centre.has_few_clusters {
            warn_of_few_clusters(&mut report);
        }
        report
    }

    fn report(&self, first_sum: &[i64], sum: &[i64]) -> Result<Report, AnalysisError> {
        let centres = self.read_centres(first_sum)?;
        let (mut fitted, mut excluded) = (Vec::new(), Vec::new());
        for ((site, centre), words) in
            self.names().iter().zip(&centres).zip(sum.chunks(self.terms() * TERM_WORDS))
        {
            match self.exclusion(centre) {
                None => fitted.push((site.as_str(), self.centre_report(centre, words))),
                Some(reason) => {
                    let is_tiny = centre.holders > 0 && centre.rows == 0;
                    let rows = if is_tiny { Cell::Hidden } else { Cell::Count(centre.rows) };
                    excluded.push(ExcludedSite { site, reason: reason.to_owned(), rows });
                }
            }
        }
        let events = match sum[sum.len() - EVENT_WORDS..] {
            _ if self.model.outline.tables[0].columns.iter().all(|name| !name.ends_with("_ratio")) => {
                Cell::Empty
            }
            _ if !self.shows_events(&centres) => Cell::Hidden,
            [events, counted] if counted == fitted.len() as i64 => self.summed.cell(events),
            _ => Cell::Empty,
        };
        let incomplete = self.summed.cell(first_sum[0]);
        let mut report = report::build(&self.summed.settings, &fitted, &excluded, incomplete, events)?;
        if has_status(&centres, TermStatus::Complementary) {
            let note = "Where one site withholds a term, a second site withholds it too. Otherwise it would follow by \
                        subtraction from a pooled result of this or an earlier run.";
            report.notes.push(note.to_owned());
        }
        if has_status(&centres, TermStatus::Uncovered) {
            report::rule_out_one_stage(&mut report);
        }
        Ok(report)
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the models")]
impl Analysis for LocalFits {
    refit_methods!();
    crate::forward_analysis!(self => self.summed; figures, rows_used);

    fn limits(&self) -> Limits {
        let Limits { rounds, answer_words, question_bytes } = self.summed.limits();
        Limits {
            rounds: rounds.saturating_add(1),
            answer_words: answer_words.max(self.status_words()).max(self.estimate_words()),
            question_bytes: question_bytes.max(32 + self.names().len() * (self.terms() + 2)),
        }
    }

    fn start(&self) -> State {
        if self.starts_summed {
            self.summed.start()
        } else {
            State { question: question(&None), retained: Vec::new() }
        }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        match self.parse(question)? {
            None => self.summed.answer_length(question),
            Some(None) => Ok(self.status_words()),
            Some(Some(_)) => Ok(self.estimate_words()),
        }
    }

    /// A site's own policy may ask for more than the limits by which it withholds a fit.
    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        if self.parse(question)?.is_none() {
            return self.summed.question_figures(question, rows, cache);
        }
        let site = cache.get_or_try_insert_with(|| self.fit_centres(rows))?;
        let is_uncovered = has_status(&self.own_centres(site), TermStatus::Uncovered);
        let marker = is_uncovered.then(|| uncovered_figure(&self.section));
        Ok(site.figures.iter().cloned().chain(marker).collect())
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let Some(request) = self.parse(question)? else { return self.summed.answer(question, rows, cache) };
        let site = cache.get_or_try_insert_with(|| self.fit_centres(rows))?;
        let centres = self.own_centres(site);
        let Some(asked) = request else {
            let mut answer = vec![site.left_out.word()];
            for centre in &centres {
                centre.write(&mut answer);
            }
            return Ok(answer);
        };
        let mut answer = Vec::new();
        for ((centre, estimates), asked) in centres.iter().zip(&site.estimates).zip(asked.terms) {
            for ((status, estimate), is_asked) in centre.terms.iter().zip(estimates).zip(asked) {
                let released = estimate.filter(|_| is_asked && *status == TermStatus::Released);
                for bits in released.unwrap_or_default().map(f64::to_bits) {
                    answer.extend(
                        (0..NUMBER_WORDS)
                            .map(|word| (bits >> (WORD_BITS * word) & ((1 << WORD_BITS) - 1)) as i64),
                    );
                }
            }
        }
        let events = if asked.events { &site.events[..] } else { &[] };
        answer.extend([events.iter().sum::<u64>() as i64, events.len() as i64]);
        Ok(answer)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let Some(request) = self.parse(&state.question)? else { return self.summed.step(state, sum) };
        check_length(sum, self.answer_length(&state.question)?)?;
        if request.is_some() {
            return Ok(Step::Done(Box::new(self.report(&decode::<Vec<i64>>(&state.retained)?, sum)?)));
        }
        let centres = self.read_centres(sum)?;
        if centres.iter().any(|centre| centre.holders > 1) {
            return Ok(Step::Ask(self.summed.start()));
        }
        let asked = |centre: &Centre| {
            let is_included = self.exclusion(centre).is_none();
            centre.terms.iter().map(|status| is_included && *status == TermStatus::Released).collect()
        };
        let asked = Asked { terms: centres.iter().map(asked).collect(), events: self.shows_events(&centres) };
        Ok(Step::Ask(State { question: question(&Some(asked)), retained: encode(&sum) }))
    }
}
