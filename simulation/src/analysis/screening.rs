//! Applies the workers' disclosure rules at simulated sites, which have answered no earlier run.

use super::AnalysisFailure;
use analyses::{
    disclosure::{
        Comparison, CountScope, CountTable, HiddenCells, SiteLimits, SizeLayout, levels::LevelHistory,
    },
    study::Study,
};
use causes::{Code, EscapeName, Note, Severity};
use site::config::policy::SitePolicy;
use spec::RunSpec;
use std::collections::{BTreeMap, BTreeSet};
use training::{PooledCounts, SiteAnalysis};

/// The `[policy]` of all sites of a simulation.
#[derive(Debug, Clone, Default)]
pub enum SimulatedPolicy {
    /// No rule applies. The result says what sites with the preset `consortium` would hide or refuse.
    #[default]
    Predicted,
    /// The policy of that preset applies, with these keys changed.
    Applied(serde_json::Map<String, serde_json::Value>),
    /// No rule applies or is reported.
    Ignored,
}

impl SimulatedPolicy {
    /// Unless it is changed, the run's `min_count` stands for `min_records`.
    fn for_run(&self, spec: &RunSpec) -> Result<SitePolicy, AnalysisFailure> {
        let min_records = spec::study(spec).as_ref().map_or(1, Study::min_count);
        let mut keys = serde_json::json!(SitePolicy { min_records, ..SitePolicy::consortium() });
        if let Self::Applied(changes) = self {
            changes.iter().for_each(|(key, value)| keys[key] = value.clone());
        }
        let policy: SitePolicy = serde_json::from_value(keys)
            .map_err(|error| AnalysisFailure::Policy(spec::nearest::explain(&error.to_string())))?;
        policy.check().map_err(|error| AnalysisFailure::Policy(error.to_string()))?;
        Ok(policy)
    }
}

/// What the rounds before the first sums have decided.
#[derive(Default)]
pub(super) struct Screened {
    pub(super) rounds: u64,
    /// The flags of all sites, if the policy applies.
    pub(super) hidden: Option<HiddenCells>,
    /// What the policy would do, if it does not apply.
    pub(super) notes: Vec<Note>,
}

/// The sites of one attempt. A site that has left out rows has a second form.
struct Sites<'a> {
    spec: &'a RunSpec,
    names: &'a [String],
    given: &'a mut [SiteAnalysis],
    changed: BTreeMap<usize, SiteAnalysis>,
    rounds: u64,
    pools_levels: bool,
}

fn add(total: &mut Vec<i64>, words: &[i64]) {
    total.resize(words.len(), 0);
    total.iter_mut().zip(words).for_each(|(total, word)| *total += word);
}

impl Sites<'_> {
    fn get(&mut self, index: usize) -> &mut SiteAnalysis {
        self.changed.get_mut(&index).unwrap_or(&mut self.given[index])
    }

    /// Returns the sums of the counts and of the differences in cells.
    fn size_round(&mut self, layout: &SizeLayout, pools_cells: bool) -> (Vec<i64>, Option<Vec<i64>>) {
        let (spec, names, mut counts, mut cells) = (self.spec, self.names, Vec::new(), Vec::new());
        for index in 0..names.len() {
            let site = self.get(index);
            add(&mut counts, &layout.answer(site.audit()));
            if pools_cells {
                let mut table = CountTable::default();
                LevelHistory::default().compare(
                    &site.analysed_run("", spec, names),
                    site.limits(),
                    Some(&mut table),
                );
                add(&mut cells, &table.answer());
            }
        }
        (counts, pools_cells.then_some(cells))
    }

    /// Returns the positions of all sites' flags, or the sites that refuse with their reasons.
    fn screen(&mut self, limits: SiteLimits, may_leave_out: bool) -> Result<BTreeSet<usize>, String> {
        let (spec, names) = (self.spec, self.names);
        let study = spec::study(spec);
        study
            .iter()
            .try_for_each(|study| limits.rules.check_study(study))
            .map_err(|error| format!("every site declines: {error}"))?;
        // The cells of one analysis differ from nothing.
        let has_pairs = study.is_some_and(|study| study.analyses().len() > 1);
        let layout = self
            .given
            .first()
            .filter(|_| limits.counts.is_pooled())
            .and_then(|site| site.plan().size_layout(spec).ok());
        self.changed.clear();
        self.given.iter_mut().for_each(|site| site.set_limits(limits));
        self.rounds = u64::from(spec.pipeline().is_masked() && layout.is_none());
        // As at real sites, the rules that need no totals come before the size round.
        let mut is_pending = layout.is_some();
        loop {
            let pools_cells = has_pairs
                && self.pools_levels
                && limits.counts == CountScope::PooledAcrossRuns
                && layout.is_some();
            let totals =
                layout.as_ref().filter(|_| !is_pending).map(|layout| self.size_round(layout, pools_cells));
            self.rounds += 2 * u64::from(totals.is_some() && spec.pipeline().is_masked());
            let counts = match (&layout, &totals) {
                (None, _) => PooledCounts::Unavailable,
                (Some(layout), None) => PooledCounts::Pending(layout),
                (Some(layout), Some((counts, _))) => PooledCounts::Known(layout, counts),
            };
            let (mut flags, mut has_changed) = (BTreeSet::new(), false);
            let mut refusals: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for (index, name) in names.iter().enumerate() {
                let site = self.get(index);
                let checked = site.check(counts);
                if checked.is_ok() && !has_pairs {
                    flags.extend(HiddenCells::positions(&[0, site.has_left_out_rows().into()]));
                    continue;
                }
                let mut table = pools_cells
                    .then(|| CountTable::new(totals.as_ref().and_then(|(_, cells)| cells.clone())));
                let cells = LevelHistory::default().compare(
                    &site.analysed_run("", spec, names),
                    &limits,
                    table.as_mut(),
                );
                let rows = site.rows_to_leave_out(&cells, checked.is_err(), &mut |_| may_leave_out);
                if !rows.is_empty() {
                    let changed = site.without_rows(spec, &rows).map_err(|error| error.to_string())?;
                    self.changed.insert(index, changed);
                    has_changed = true;
                } else if let Err(error) = checked {
                    refusals.entry(error.to_string()).or_default().push(format!("`{}`", name.escape_name()));
                }
                flags.extend(HiddenCells::positions(&cells.hidden.words()));
            }
            let line = |(why, names): (&String, &Vec<String>)| {
                format!(
                    "site{} {} cannot answer: {why}",
                    if names.len() == 1 { "" } else { "s" },
                    names.join(", ")
                )
            };
            if !refusals.is_empty() {
                return Err(refusals.iter().map(line).collect::<Vec<_>>().join("; "));
            }
            if !has_changed && !is_pending {
                return Ok(flags);
            }
            is_pending = layout.is_some() && has_changed;
        }
    }
}

/// Describes what the flags would do to the report.
fn prediction(hidden: &HiddenCells) -> Vec<Note> {
    let place = |(analysis, columns): (&str, BTreeSet<&str>)| {
        let columns: Vec<String> =
            columns.iter().map(|column| format!("`{}`", column.escape_name())).collect();
        format!(
            "hide some results for {} in `{analysis}`, which differ from those of another analysis by only a few people",
            columns.join(", ")
        )
    };
    let left_out =
        hidden.has_left_out_rows().then(|| "leave a few incomplete rows out of all results".to_owned());
    let note = |action: String| {
        let text = format!(
            "sites with the preset `consortium` would {action}; to see that result, simulate it with `--policy consortium`"
        );
        Note::new(Code::DisclosureRule, Severity::Note, text)
    };
    left_out.into_iter().chain(hidden.flagged_columns().into_iter().map(place)).map(note).collect()
}

/// Prepares the sites for questions. `describes_sums` is set if they have sent the sums of all their rows for a schema, and
/// `has_built_in_site` if `site` is not a column of theirs.
pub(super) fn screen(
    spec: &RunSpec,
    policy: &SimulatedPolicy,
    names: &[String],
    given: &mut [SiteAnalysis],
    [describes_sums, has_built_in_site]: [bool; 2],
) -> Result<Screened, AnalysisFailure> {
    let settings = policy.for_run(spec)?;
    let mut limits = settings.limits(spec);
    limits.reveals_site &= has_built_in_site;
    let flags = given.first().and_then(|site| site.plan().hidden_cells(spec));
    let mut sites =
        Sites { spec, names, given, changed: BTreeMap::new(), rounds: 0, pools_levels: settings.pool_levels };
    let mut screened = Screened::default();
    match (policy, flags) {
        (SimulatedPolicy::Applied(_), Some(flags)) => {
            let positions = sites.screen(limits, !describes_sums).map_err(AnalysisFailure::Failed)?;
            sites.changed.into_iter().for_each(|(index, site)| sites.given[index] = site);
            return Ok(Screened {
                rounds: sites.rounds,
                hidden: Some(flags.with_positions(&positions)),
                notes: Vec::new(),
            });
        }
        (SimulatedPolicy::Predicted, Some(flags)) => {
            screened.notes = match sites.screen(limits, !describes_sums) {
                Ok(positions) => prediction(&flags.with_positions(&positions)),
                Err(why) => {
                    // A file without masks is often only a draft for the simulator.
                    let mut masked = limits;
                    (masked.rules.allows_small_counts, masked.counts) = (true, settings.counts);
                    let needs_masks = !spec.pipeline().is_masked() && sites.screen(masked, true).is_ok();
                    let (severity, unless) = if needs_masks {
                        (Severity::Note, " without [secure]")
                    } else {
                        (Severity::Warning, "")
                    };
                    vec![Note::new(
                        Code::DisclosureRule,
                        severity,
                        format!("sites with the preset `consortium` would refuse this run{unless}: {why}"),
                    )]
                }
            };
            screened.rounds = sites.rounds;
        }
        _ => {}
    }
    (limits.rules.min_count, limits.rows_per_parameter, limits.comparison) = (0, 0.0, Comparison::Off);
    for site in sites.given {
        site.set_limits(limits);
        site.check(PooledCounts::Unavailable).map_err(|error| AnalysisFailure::Failed(error.to_string()))?;
    }
    Ok(screened)
}
