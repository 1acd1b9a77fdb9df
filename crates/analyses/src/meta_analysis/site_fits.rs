//! Fits one model for each centre from sums, in the same rounds. This serves centres that span several sites, and workers
//! of earlier releases.
//!
//! Only one site contributes to each model's sums, so masks do not hide them. A site whose sums would break the rules for
//! unmasked answers sends zeros instead, with a flag that lets the report name it.

use super::{
    MetaAnalysisSettings,
    report::{self, ExcludedSite},
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, SiteRules, State, Step,
    analysis::check_length,
    count::Count,
    disclosure::{Figure, SiteLimits},
    refit::{Grouping, exposed_figures, refit_methods, selected},
    report::Cell,
    section::{Section, SectionContext},
    study::{Method, Parallel, Progress, build_without, withheld_sums_figure},
};

pub(super) const NO_ROWS: &str = "it has no complete rows";
pub(super) const WITHHELD: &str =
    "its own estimates would describe too few people, or too few for each coefficient";
const COMPLEMENTARY: &str =
    "its estimates and the one-stage fit of an earlier run would reveal the sums of a withheld centre";
/// The flag of a withheld centre, if its site has answered a one-stage fit. It exceeds the sum of all sites' plain flags.
const NEEDS_COVER: i64 = 1 << 20;

#[derive(Debug)]
pub(super) struct SiteFits {
    pub(super) settings: MetaAnalysisSettings,
    pub(super) grouping: Grouping,
    fits: Parallel,
    min_count: u64,
    /// Whether this site has answered a one-stage fit of the model, and so cannot rule one out.
    pub(super) is_after_one_stage: bool,
    section: Section,
}

/// One site's rows, divided into the groups.
struct GroupedRows {
    /// The rows that each model reads. A withheld group has none.
    tables: Vec<Columns>,
    figures: Vec<Figure>,
    /// The start of every answer: the incomplete rows, and for each group whether it is withheld and whether it has rows.
    header: Vec<i64>,
    cache: Cache,
}

impl SiteFits {
    pub(super) fn new(
        settings: &MetaAnalysisSettings,
        model: &dyn Method,
        context: &SectionContext,
    ) -> Result<Self, AnalysisError> {
        let grouping = Grouping::new(context, "by", settings.by(), model)?;
        let of_model = SectionContext::new(&settings.model, context);
        let fits = grouping.levels.iter().map(|_| build_without(model, &of_model, &[settings.by()]));
        let fits = Parallel::new(fits.collect::<Result<_, _>>()?);
        Ok(Self {
            settings: settings.clone(),
            grouping,
            fits,
            min_count: model.min_count(),
            is_after_one_stage: context.is_after_one_stage,
            section: context.section.clone(),
        })
    }

    fn header_words(&self) -> usize {
        1 + 2 * self.grouping.levels.len()
    }

    /// Returns the limits by which a centre withholds figures. They are those for unmasked answers.
    pub(super) fn site_limits(&self) -> SiteLimits {
        SiteLimits::new(SiteRules { min_count: self.min_count, allows_small_counts: false })
    }

    /// Converts the sum of some sites' counts to a cell.
    pub(super) fn cell(&self, word: i64) -> Cell {
        Count::from_word(word).cell(self.min_count)
    }

    /// Returns the complete rows of each centre, and counts the others.
    pub(super) fn groups(&self, rows: &Columns) -> Result<(Vec<Vec<usize>>, Count), AnalysisError> {
        let model = &*self.fits.parts[0];
        // This validates the rows, which `rows_used` requires.
        model.figures(rows)?;
        let groups = self.grouping.members(rows, &selected(&model.rows_used(rows)))?;
        let is_used = rows.mask(groups.concat());
        Ok((groups, rows.count(|row| !is_used[row])))
    }

    fn divide(&self, rows: &Columns) -> Result<GroupedRows, AnalysisError> {
        let (model, (groups, left_out)) = (&*self.fits.parts[0], self.groups(rows)?);
        let is_used = rows.mask(groups.concat());
        let mut grouped = GroupedRows {
            tables: Vec::new(),
            figures: vec![Figure::part("incomplete rows", left_out.people())],
            header: vec![left_out.word()],
            cache: Cache::default(),
        };
        // Withholding cannot protect a site below the minimum. Its sums are those of the pooled model minus the other sites'.
        let people = rows.count(|row| is_used[row]).people();
        grouped.figures.extend((people > 0).then(|| Figure::total("usable rows", people).exposed()));
        let limits = self.site_limits();
        for members in &groups {
            let figures = exposed_figures(model, rows, members)?;
            let is_withheld = figures.iter().any(|figure| limits.check(figure).is_err());
            grouped.header.extend([is_withheld, !members.is_empty()].map(i64::from));
            grouped.tables.push(rows.select_rows(if is_withheld { &[] } else { members }));
            if !is_withheld {
                grouped.figures.extend(figures);
            }
        }
        Ok(grouped)
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the models")]
impl Analysis for SiteFits {
    refit_methods!();

    fn limits(&self) -> Limits {
        let limits = self.fits.limits();
        Limits { answer_words: self.header_words() + limits.answer_words, ..limits }
    }

    fn start(&self) -> State {
        self.fits.start()
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.header_words() + self.fits.answer_length(question)?)
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        Ok(self.divide(rows)?.figures)
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        let GroupedRows { tables, header, cache, .. } = cache.get_or_try_insert_with(|| self.divide(rows))?;
        let figures = self.fits.question_figures(question, &|group| &tables[group], cache)?;
        let is_withheld = header[1..].chunks(2).any(|flags| flags[0] != 0);
        let marker = is_withheld.then(|| withheld_sums_figure(&self.section));
        Ok(figures.into_iter().map(Figure::exposed).chain(marker).collect())
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        let usable = selected(&self.fits.parts[0].rows_used(rows));
        rows.mask(self.grouping.members(rows, &usable).unwrap_or_default().concat())
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let GroupedRows { tables, header, cache, .. } = cache.get_or_try_insert_with(|| self.divide(rows))?;
        let mut header = header.clone();
        if self.is_after_one_stage {
            header[1..].iter_mut().step_by(2).for_each(|is_withheld| *is_withheld *= NEEDS_COVER);
        }
        Ok([header, self.fits.answer(question, &|group| &tables[group], cache)?].concat())
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let (header, sum) = sum.split_at(self.header_words());
        let outcomes = match self.fits.step(state, sum)? {
            Progress::Ask(next) => return Ok(Step::Ask(next)),
            Progress::Done(outcomes) => outcomes,
        };
        let (mut fitted, mut excluded) = (Vec::new(), Vec::new());
        for ((site, outcome), flags) in self.grouping.levels.iter().zip(outcomes).zip(header[1..].chunks(2)) {
            let site = site.as_str();
            let (reason, rows) = match outcome {
                _ if flags[0] != 0 => (WITHHELD.to_owned(), Cell::Empty),
                _ if flags[1] == 0 => (NO_ROWS.to_owned(), Cell::Count(0)),
                Err(reason) => (reason, Cell::Empty),
                Ok(report) => {
                    fitted.push((site, report));
                    continue;
                }
            };
            excluded.push(ExcludedSite { site, reason, rows });
        }
        // Any fitted centre has enough people for every term, so the smallest hides the withheld sums in its own.
        let size = |index: &usize| fitted[*index].1.rows_used.number().unwrap_or(0.0) as u64;
        let needs_cover = header[1..].iter().step_by(2).any(|flag| *flag >= NEEDS_COVER);
        if let Some(smallest) = (0..fitted.len()).min_by_key(size).filter(|_| needs_cover) {
            let (site, _) = fitted.remove(smallest);
            excluded.push(ExcludedSite { site, reason: COMPLEMENTARY.to_owned(), rows: Cell::Empty });
        }
        let events = fitted.iter().map(|(_, fit)| fit.table("fit")?.cell(0, "events").number());
        let events = match events.sum::<Option<f64>>() {
            None => Cell::Empty,
            Some(_) if excluded.iter().any(|site| site.rows == Cell::Empty) => Cell::Hidden,
            Some(events) => Cell::Count(events as u64),
        };
        let mut report = report::build(&self.settings, &fitted, &excluded, self.cell(header[0]), events)?;
        if excluded.iter().any(|site| site.rows == Cell::Empty) {
            report.warn(
                "each centre needed all terms, because a centre spans several sites or Starling is outdated at one.",
            );
        }
        if excluded.iter().any(|site| site.reason == WITHHELD) {
            report::rule_out_one_stage(&mut report);
        }
        Ok(Step::Done(Box::new(report)))
    }
}
