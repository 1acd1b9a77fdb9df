//! Counts over all sites the people by which a masked analysis differs from earlier masked analyses.
//!
//! The counts are added in a [`CountTable`]. If a total is unknown, the site's own count decides.

use std::collections::BTreeMap;

use algorithms::seed::{derive, hash_name};
use serde::{Deserialize, Serialize};

use super::CountTable;

/// Who could learn what from a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Audience {
    /// The differences of the run are counted at each site.
    Local,
    /// A site check, which has no result.
    Check,
    /// A masked analysis whose differences can be pooled.
    Masked {
        /// A hash of the names of its sites, once they are known.
        sites: Option<u64>,
        /// Whether its result shows this site's own sums.
        exposes_site: bool,
    },
}

/// One result that rests on a remembered set of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Release {
    /// These identify the run, and the set within it, at every site.
    run: u64,
    item: u64,
    audience: Audience,
}

/// The results that rest on a remembered set of rows. It is empty if the first of them was compared locally.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Releases(Vec<Release>);

impl Releases {
    /// Returns whether only the site's own counts ever apply to these rows.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A set of rows of the present run.
#[derive(Debug, Clone, Copy)]
pub struct ComparedRows<'a> {
    /// Identifies the set within its run at every site. See [`item_keys`].
    pub item: u64,
    /// The releases of a remembered set with the same rows at this site.
    pub repeats: Option<&'a Releases>,
}

/// The rule that refuses a small difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SmallDifference {
    /// The site's own count is small, and no other count applies.
    AtSite,
    /// The count over all sites is small.
    Pooled,
}

/// Compares one run with those that a site remembers.
#[derive(Debug)]
pub struct RunComparison {
    run: u64,
    audience: Audience,
    /// No site has a higher minimum, so people need not be counted further.
    count_limit: u64,
    /// While its totals are pending, every difference that can be pooled passes.
    table: CountTable,
    is_undecided: bool,
}

/// Gives each of a run's named sets a key that does not depend on which others a site has.
pub fn item_keys<'a>(names: impl Iterator<Item = &'a str>) -> Vec<u64> {
    let mut seen = BTreeMap::new();
    names
        .map(|name| derive(0, name, &[*seen.entry(name).and_modify(|count| *count += 1).or_insert(0)]))
        .collect()
}

impl Audience {
    /// Describes a masked analysis at these `sites`, which may not be known yet.
    pub fn masked(sites: Option<&[String]>, exposes_site: bool) -> Self {
        let sites =
            sites.map(|names| names.iter().map(|name| derive(0, name, &[])).fold(0, u64::wrapping_add));
        Self::Masked { sites, exposes_site }
    }
}

impl RunComparison {
    /// Starts a comparison by the site's own counts alone.
    pub fn local() -> Self {
        Self::new("", Audience::Local, 0, None)
    }

    /// `run` identifies the run at every site. `totals` is the sum of the size round, if that has ended.
    pub fn new(run: &str, audience: Audience, count_limit: u64, totals: Option<Vec<i64>>) -> Self {
        Self {
            run: hash_name(run),
            audience,
            count_limit,
            table: CountTable::new(totals),
            is_undecided: false,
        }
    }

    /// Returns how far a site with this `minimum` must count.
    pub fn count_limit(&self, minimum: u64) -> u64 {
        self.count_limit.max(minimum)
    }

    /// Returns whether a small difference has passed only because the totals are not known yet.
    pub fn is_undecided(&self) -> bool {
        self.is_undecided
    }

    fn release(&self, item: u64) -> Release {
        Release { run: self.run, item, audience: self.audience }
    }

    /// Returns whether `rows` must be compared with a remembered set. Rows that were accepted before need that only if
    /// pooled counts may have admitted one of the two sets.
    pub fn compares(&self, rows: ComparedRows<'_>, earlier: &Releases) -> bool {
        rows.repeats.is_none_or(|own| {
            let is_accepted = self.audience != Audience::Local && own.0.contains(&self.release(rows.item));
            !(is_accepted || own.is_empty() && earlier.is_empty())
        })
    }

    fn can_pool(&self, rows: ComparedRows<'_>, earlier: Audience) -> bool {
        let Audience::Masked { sites: Some(earlier_sites), exposes_site: was_exposed } = earlier else {
            return false;
        };
        let (sites, exposes_site) = match self.audience {
            Audience::Local => return false,
            Audience::Check => (None, false),
            Audience::Masked { sites, exposes_site } => (sites, exposes_site),
        };
        // One site's sums of rows that already have a result cannot be subtracted from a masked total to any effect.
        let has_result =
            rows.repeats.is_some_and(|own| own.0.iter().all(|one| one.audience != Audience::Check));
        let exposures = usize::from(exposes_site) + usize::from(was_exposed);
        sites.map_or(self.table.is_pending(), |sites| sites == earlier_sites)
            && exposures <= usize::from(has_result)
    }

    /// Records that `people` at this site are in only one of `rows` and an `earlier` set, within the column `part` if the
    /// sets have several. If that difference `is_small`, decides whether the other sites' people make up the `minimum`.
    ///
    /// # Errors
    /// Returns the rule that the difference breaks.
    pub fn compare(
        &mut self,
        rows: ComparedRows<'_>,
        earlier: &Releases,
        part: &str,
        people: u64,
        is_small: bool,
        minimum: u64,
    ) -> Result<(), SmallDifference> {
        let mut verdict = if earlier.is_empty() { Err(SmallDifference::AtSite) } else { Ok(()) };
        for release in &earlier.0 {
            // The differences within a run have their own figures.
            if release.run == self.run
                && release.audience == self.audience
                && self.audience != Audience::Local
            {
                continue;
            }
            if !self.can_pool(rows, release.audience) {
                verdict = Err(SmallDifference::AtSite);
                continue;
            }
            let key = derive(self.run, part, &[rows.item, release.run, release.item]);
            let total = self.table.pool(key, people.min(self.count_limit(minimum)));
            self.is_undecided |= is_small && self.table.is_pending();
            verdict = verdict.and(match total {
                Some(total) if total < minimum => Err(SmallDifference::Pooled),
                None if !self.table.is_pending() => Err(SmallDifference::AtSite),
                _ => Ok(()),
            });
        }
        verdict.or_else(|rule| if is_small { Err(rule) } else { Ok(()) })
    }

    /// Returns the releases of rows that this run is the first to use.
    pub fn first_release(&self, item: u64) -> Releases {
        Releases(Vec::from_iter((self.audience != Audience::Local).then(|| self.release(item))))
    }

    /// Adds this run to the releases of remembered rows that it uses again.
    pub fn add_release(&self, item: u64, releases: &mut Releases) {
        let release = self.release(item);
        if releases.is_empty() || self.audience == Audience::Check || releases.0.contains(&release) {
            return;
        }
        releases.0.retain(|earlier| earlier.audience != Audience::Check);
        if self.audience == Audience::Local {
            releases.0.retain(|earlier| earlier.audience != Audience::Local);
        }
        releases.0.push(release);
    }

    /// Returns this site's words for the size round.
    pub fn answer(&self) -> Vec<i64> {
        self.table.answer()
    }
}

/// Explains a pooled difference in `what` that is too small. It holds no count.
pub fn pooled_difference_refusal(
    what: &str,
    run: &str,
    minimum: u64,
    unit: &str,
    by_missing_values: bool,
) -> String {
    let advice = if by_missing_values {
        "missing values cause this, and that run has already used the incomplete rows. Use columns without so few missing \
         values, or replace those values in `data.derive`"
    } else {
        "use the earlier definition, or one that differs more"
    };
    format!(
        "this analysis and the earlier run `{run}` differ by fewer than {minimum} {unit} at all sites together in {what}, and \
         comparing the results would reveal them (`policy.min_records`): {advice}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: ComparedRows<'static> = ComparedRows { item: 0, repeats: None };

    fn masked(sites: &str) -> Audience {
        Audience::masked(Some(&sites.split(' ').map(str::to_owned).collect::<Vec<_>>()), false)
    }

    /// Returns the verdicts of a site at which 3 people differ in each of many comparisons. At another site, `others` do.
    fn verdicts(comparisons: u64, others: u64, earlier: Audience) -> Vec<Result<(), SmallDifference>> {
        let earlier = RunComparison::new("first", earlier, 5, None);
        let compare = |people: u64, totals| {
            let mut run = RunComparison::new("second", masked("a b c"), 5, totals);
            let verdict = |item| run.compare(NEW, &earlier.first_release(item), "", people, true, 5);
            let verdicts: Vec<_> = (0..comparisons).map(verdict).collect();
            (run.answer(), verdicts)
        };
        let totals = compare(3, None).0.iter().zip(compare(others, None).0).map(|(a, b)| a + b).collect();
        compare(3, Some(totals)).1
    }

    #[test]
    fn only_the_same_masked_sites_can_make_up_the_minimum() {
        assert_eq!(verdicts(1, 2, masked("c b a")), [Ok(())]);
        assert_eq!(verdicts(1, 1, masked("a b c")), [Err(SmallDifference::Pooled)]);
        let exposed = Audience::masked(Some(&["a", "b", "c"].map(str::to_owned)), true);
        for earlier in [masked("a b d"), exposed, Audience::Local, Audience::Check] {
            assert_eq!(verdicts(1, 40, earlier), [Err(SmallDifference::AtSite)]);
        }
    }

    #[test]
    fn a_full_table_never_adds_the_counts_of_different_comparisons() {
        assert!(verdicts(200, 2, masked("a b c")).iter().all(Result::is_ok));
        assert!(verdicts(20_000, 1, masked("a b c")).iter().all(Result::is_err));
    }
}
