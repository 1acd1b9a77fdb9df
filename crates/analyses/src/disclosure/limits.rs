//! The rule that decides whether a figure may leave a site. Updates, metrics, schema descriptions and analyses all use it.

use algorithms::evaluation::ScorePolicy;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Figure, SiteRules, Violation, figure::FigureKind, is_small};
use crate::AnalysisError;

/// The default number of rows or events that each parameter of a model needs.
pub const ROWS_PER_PARAMETER: f64 = 3.0;

/// The rows to which a site's size limits apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum CountScope {
    /// The site's own rows.
    #[default]
    Site,
    /// In a masked analysis, the rows of all sites together.
    Pooled,
    /// Like `pooled`, and also for the differences from earlier masked analyses of the same sites.
    #[serde(rename = "pooled-across-runs")]
    PooledAcrossRuns,
}

impl CountScope {
    /// Returns whether the size limits of a masked analysis apply to all sites together.
    pub fn is_pooled(self) -> bool {
        self != Self::Site
    }

    /// Returns the end of a refusal for a small difference from an earlier run, which the site has counted alone.
    pub fn local_difference_hint(self) -> &'static str {
        if self == Self::PooledAcrossRuns {
            "; the other sites' people do not count for groups from quantiles, or if either run shows this site's own sums, \
             has other sites, has no pooled counts or is a site check"
        } else {
            "; between masked analyses, `policy.counts = \"pooled-across-runs\"` also counts the other sites' people"
        }
    }
}

/// The small differences between sets of rows that a site refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Comparison {
    /// None.
    Off,
    /// All but those that come from missing values in the table.
    CompleteRows,
    /// All.
    AllRows,
}

impl Comparison {
    /// Returns whether a small difference is refused.
    pub fn covers(self, by_missing_values: bool) -> bool {
        self == Self::AllRows || self == Self::CompleteRows && !by_missing_values
    }
}

/// Returns the narrowest key with which an owner can accept a small difference.
pub(super) fn comparison_key(by_missing_values: bool) -> &'static str {
    if by_missing_values { "policy.compare_incomplete_rows" } else { "policy.compare_analyses" }
}

/// All limits that a site applies to the figures of one run.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent keys of a policy")]
pub struct SiteLimits {
    /// The minimum count, and whether it applies to the site's own answer.
    pub rules: SiteRules,
    /// The rows or events that each parameter of a model needs.
    pub rows_per_parameter: f64,
    /// The rows to which the limits apply.
    pub counts: CountScope,
    /// Whether the run can separate this site's sums from those of the others.
    pub reveals_site: bool,
    /// Whether the rows that expressions select or weight must reach the minimum even under masks.
    pub checks_expressions: bool,
    /// The small differences between sets of rows that are refused.
    pub comparison: Comparison,
    /// What the evaluation of a classifier may send.
    pub scores: ScorePolicy,
    /// Whether the comparison of sites gets the full profile of the rows.
    pub sends_profiles: bool,
    /// Whether a later run may show this site's own sums. The other sites' people then no longer count towards a difference.
    pub may_expose_later: bool,
}

impl SiteLimits {
    /// Creates the limits of a site that sets nothing but `rules`.
    pub fn new(rules: SiteRules) -> Self {
        Self {
            rules,
            rows_per_parameter: ROWS_PER_PARAMETER,
            counts: CountScope::Site,
            reveals_site: false,
            checks_expressions: false,
            comparison: Comparison::Off,
            scores: ScorePolicy::default(),
            sends_profiles: false,
            may_expose_later: false,
        }
    }

    /// Decides whether a figure may leave the site.
    ///
    /// If small counts are allowed, the coordinator applies the rules for parts and sums to the pooled result.
    pub fn check(&self, figure: &Figure) -> Result<(), Violation> {
        let minimum = self.rules.min_count;
        let is_visible = figure.is_exposed || !self.rules.allows_small_counts;
        let is_selected = is_visible || self.checks_expressions;
        let people = self.pooled(figure).unwrap_or(0).max(figure.people);
        // An empty subset reveals nothing about this site, whatever the others have.
        let is_few = figure.people > 0 && people < minimum;
        Err(match figure.kind {
            FigureKind::Total if people < minimum => Violation::TooFewPeople,
            FigureKind::Parameters(count) if people < self.rows_needed(count) => Violation::TooManyParameters,
            FigureKind::Subset(_) if is_selected && is_few => Violation::TooFewPeople,
            FigureKind::Difference { by_missing_values }
                if is_few && self.comparison.covers(by_missing_values) =>
            {
                Violation::TooFewPeople
            }
            // Effective sizes do not add up over sites. A small site passes if its weights are roughly even.
            FigureKind::Weights { effective }
                if is_selected && is_small(effective, minimum) && 2 * effective < figure.people =>
            {
                Violation::ConcentratedWeights
            }
            _ if !is_visible || minimum <= 1 => return Ok(()),
            FigureKind::Part | FigureKind::Sums { .. } if is_few => Violation::TooFewPeople,
            FigureKind::Sums { exceptions, .. } if is_small(exceptions, minimum) => Violation::NearlyConstant,
            FigureKind::Sums { is_dominated: true, .. } => Violation::DominantValue,
            _ => return Ok(()),
        })
    }

    /// Applies [`Self::check`] to each figure, and explains the first violation without revealing a count.
    pub fn check_all(&self, figures: &[Figure], has_people: bool) -> Result<(), AnalysisError> {
        let found = figures.iter().find_map(|figure| Some((figure, self.check(figure).err()?)));
        found.map_or(Ok(()), |(figure, violation)| {
            Err(AnalysisError::Disclosure(self.explain(figure, violation, has_people)))
        })
    }

    fn rows_needed(&self, parameters: usize) -> u64 {
        libm::ceil(self.rows_per_parameter * parameters as f64) as u64
    }

    fn can_pool(&self, figure: &Figure) -> bool {
        !figure.is_exposed && (!self.reveals_site || matches!(figure.kind, FigureKind::Parameters(_)))
    }

    pub(super) fn pooled(&self, figure: &Figure) -> Option<u64> {
        figure.pooled.filter(|_| self.counts.is_pooled() && self.can_pool(figure))
    }

    fn explain(&self, figure: &Figure, violation: Violation, has_people: bool) -> String {
        let is_pooled = self.pooled(figure).is_some();
        let holder = if is_pooled { "the sites together have" } else { "this site has" };
        let (name, unit) = (&figure.name, if has_people { "people with " } else { "" });
        let few = format!("{holder} fewer than {} {unit}", self.rules.min_count);
        let remedy = match self.counts {
            _ if is_pooled => "add sites",
            _ if !self.can_pool(figure) => "leave this site out, because the result would show its own sums",
            CountScope::Site => {
                "run the analysis without this site, or with [secure] after its owner has set `policy.counts = \"pooled\"`"
            }
            CountScope::Pooled | CountScope::PooledAcrossRuns => {
                "upgrade the coordinator and all workers, so that `policy.counts` can use the pooled count"
            }
        };
        let hide = if figure.is_exposed { remedy } else { "add [secure] to the run file" };
        let visible = format!("and the coordinator would see that count: {hide}");
        match (violation, &figure.kind) {
            (_, FigureKind::Total) => format!("{few}{name}: {remedy}"),
            (_, FigureKind::Subset(_)) => {
                let hint = if self.counts == CountScope::Site && self.can_pool(figure) {
                    ", or, for a masked analysis, ask the site's owner about `policy.counts`".to_owned()
                } else {
                    format!(", or {remedy}")
                };
                format!("{few}{name}, and the result would describe them: change the expression{hint}")
            }
            (_, FigureKind::Difference { by_missing_values }) => format!(
                "{few}{name}, and comparing results would reveal them: change the run file, or ask the site's owner about `{}`{}",
                comparison_key(*by_missing_values),
                if self.counts == CountScope::Site && self.can_pool(figure) {
                    " or `policy.counts`"
                } else {
                    ""
                }
            ),
            (_, FigureKind::Parameters(count)) => format!(
                "a model with {count} parameters needs at least {} {unit}{name}{}, and {holder} fewer \
                 (`policy.rows_per_parameter`): use fewer columns, or {remedy}",
                self.rows_needed(*count),
                if is_pooled { "" } else { " at each site" }
            ),
            (Violation::ConcentratedWeights, _) => format!(
                "the weights `{name}` have an effective sample size below {} at this site, and the result would describe \
                 the heaviest rows: truncate the weights",
                self.rules.min_count
            ),
            (Violation::NearlyConstant, _) => {
                format!("{few}rows in which `{name}` differs from its usual value, {visible}")
            }
            (Violation::DominantValue, _) => format!(
                "one value dominates column `{name}` at this site, and the coordinator could read it from the sums: \
                 leave the column out, or {hide}"
            ),
            _ => format!("{few}{}, {visible}", figure.label()),
        }
    }
}
