//! Balances the expected sites against those that contributed.

use crate::{
    ModelFacts, Participation, ResultSummary,
    participation::SiteRecord,
    text::{plural, shorten},
};
use algorithms::{cohort::cohort_size, combine::Combiner, evaluation::UnscoredSites};
use causes::{Code, PublicMessage};
use proto::event::RoundMetrics;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::collections::BTreeMap;

/// The most absent sites that a summary lists.
const LISTED: usize = 100;
/// The most sites and causes that a sentence names.
const NAMED: usize = 5;
const CAUSES: usize = 3;
/// The most characters of a site's reason.
const REASON_CHARS: usize = 400;
/// In a run that samples its sites, the loss of one in this many is ordinary.
const ORDINARY_LOSS: usize = 20;

/// The expected sites, by what became of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteCounts {
    /// The sum of the other three counts.
    pub expected: usize,
    /// The sites with an update or an answer in the result. With a secret cohort, those that could be sampled.
    pub contributed: usize,
    /// The sites that no round sampled.
    pub not_sampled: usize,
    /// The other sites.
    pub missing: usize,
    /// The first 100 missing sites.
    pub absent: Vec<AbsentSite>,
    /// Whether the cohort is secret.
    pub secret: bool,
}

/// An expected site that is not in the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentSite {
    /// The site's name.
    pub site: String,
    /// The reason.
    #[serde(flatten)]
    pub why: PublicMessage,
}

impl SiteCounts {
    pub(crate) fn headline(&self) -> String {
        format!("the result lacks {} of {}", self.missing, plural(self.expected as u64, "site"))
    }
}

/// Returns whether a round of the run asks only some of its `sites`.
fn samples_sites(spec: &RunSpec, sites: usize) -> bool {
    spec.secret_rate().is_some()
        || spec.pipeline().is_asynchronous()
        || spec.cohort.sampler.is_some()
        || spec.privacy.as_ref().is_some_and(|privacy| privacy.participation().is_some())
        || cohort_size(sites, spec.cohort.fraction, spec.cohort.size) < sites
}

fn reason(site: &SiteRecord) -> PublicMessage {
    let Some(known) = &site.cause else {
        return PublicMessage::new(Code::Unexplained, "for no known reason");
    };
    PublicMessage { text: known.text.chars().take(REASON_CHARS).collect(), cause: known.cause.clone() }
}

/// Names sites, and groups those with the same reason.
fn by_reason<'a>(sites: impl Iterator<Item = (&'a str, String)>) -> String {
    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for (site, why) in sites {
        groups.entry(why).or_default().push(site);
    }
    let mut texts: Vec<String> =
        groups.iter().map(|(why, names)| format!("{} ({why})", shorten(names, NAMED, ", "))).collect();
    texts.sort();
    shorten(&texts, CAUSES, "; ")
}

pub(crate) fn check_sites(spec: &RunSpec, participation: &Participation) -> ResultSummary {
    let expected = participation.sites.len();
    let (is_sampled, secret) = (samples_sites(spec, expected), spec.secret_rate().is_some());
    let mut summary = ResultSummary {
        sites: SiteCounts { expected, secret, ..SiteCounts::default() },
        ..ResultSummary::default()
    };
    let mut absent = Vec::new();
    let pace = participation.updates_per_site();
    for (name, site) in &participation.sites {
        let is_silent = participation.has_fallen_silent(site, pace);
        let is_available = !site.never_joined
            && !is_silent
            && site.cause.as_ref().is_none_or(|why| why.cause.is(Code::NotConnected));
        if site.contributed > 0 || (secret && is_available) {
            summary.sites.contributed += 1;
        } else if is_sampled && site.asked == 0 && is_available {
            summary.sites.not_sampled += 1;
        } else {
            let why = if is_silent && site.cause.is_none() {
                PublicMessage::new(Code::Late, "too slow")
            } else {
                reason(site)
            };
            absent.push(AbsentSite { site: name.clone(), why });
        }
    }
    summary.sites.missing = absent.len();
    if !absent.is_empty() && participation.rounds > 0 {
        let names = by_reason(absent.iter().map(|site| (site.site.as_str(), site.why.text.clone())));
        let is_ordinary = is_sampled && absent.len() * ORDINARY_LOSS <= expected;
        let can_wait = !is_sampled && absent.iter().any(|site| site.why.cause.is(Code::ApprovalPending));
        let advice = if can_wait { "; `cohort.require_all = true` waits for every site" } else { "" };
        let mut text = format!("{}: {names}{advice}", summary.sites.headline());
        if spec.pipeline().has_peers() {
            // Operators of peers search their logs and results for these words.
            let sites: Vec<String> = absent.iter().map(|site| format!("`{}`", site.site)).collect();
            text =
                format!("INCOMPLETE RESULT: the final model lacks {}; {text}", shorten(&sites, NAMED, ", "));
        }
        summary.report(!is_ordinary, Code::SitesMissing, text);
    }
    absent.truncate(LISTED);
    summary.sites.absent = absent;
    if secret {
        summary.skip(Code::RoundsMissed, "the cohort is secret");
    } else {
        check_rounds(&mut summary, participation, is_sampled);
        check_rejections(&mut summary, participation, is_sampled);
    }
    check_masks(&mut summary, spec, participation);
    if matches!(
        spec.combiner,
        Some(Combiner::Krum { .. } | Combiner::MultiKrum { .. } | Combiner::Bulyan { .. })
    ) {
        let text = "`[combiner]` discards the most unusual updates in every round, so an honest site that differs may be \
                        absent from the model although it counts as contributing";
        summary.warn(Code::UpdatesDiscarded, text);
    }
    summary
}

/// Warns if the final scores lack sites that are in the model. The smaller gaps keep their notes.
pub(crate) fn check_scored_sites(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    participation: &Participation,
    model: &ModelFacts<'_>,
) {
    // In a run that only evaluates, every gap is a warning already.
    let is_reported = spec.pipeline().is_evaluation() && !model.score_gaps.is_empty();
    if is_reported || model.scores.known().is_none() {
        return;
    }
    let record = |site: &str| participation.sites.get(site);
    let has_contributed = |site: &str| {
        let is_absent = summary.sites.absent.iter().any(|absent| absent.site == site);
        record(site).is_some_and(|record| record.contributed > 0 || (summary.sites.secret && !is_absent))
    };
    let (mut declined, lost): (Vec<_>, Vec<_>) = (model.unscored.listed.iter())
        .filter(|gap| has_contributed(&gap.site))
        .partition(|gap| gap.has_declined);
    // A policy withholds the scores of small sites in every round. Under masks, their share of the rows is unknown.
    let rows: u64 = participation.contributors().map(|(_, rows)| rows).sum();
    let withheld: u64 = declined.iter().filter_map(|gap| record(&gap.site)).map(|site| site.examples).sum();
    let is_negligible =
        !spec.pipeline().hides_site_metrics() && rows > 0 && withheld <= rows / ORDINARY_LOSS as u64;
    // A site of a private run hides why it declines, so its policy cannot be told from a fault.
    if is_negligible || spec.pipeline().is_private() {
        declined.clear();
    }
    let (unnamed, sites) = (model.unscored.unlisted, summary.sites.contributed);
    let missing = (lost.len() + declined.len() + unnamed).min(sites);
    if missing == 0 || (samples_sites(spec, summary.sites.expected) && missing * ORDINARY_LOSS <= sites) {
        return;
    }
    let gaps = lost.iter().chain(&declined);
    let names =
        by_reason(gaps.map(|gap| (gap.site.as_str(), gap.reason.chars().take(REASON_CHARS).collect())));
    let others = (unnamed > 0).then(|| format!("{} not named", plural(unnamed as u64, "site")));
    let parts: Vec<String> =
        Some(names).filter(|names| !names.is_empty()).into_iter().chain(others).collect();
    let sites = plural(sites as u64, "contributing site");
    summary
        .warn(Code::ScoresIncomplete, format!("the scores lack {missing} of {sites}: {}", parts.join("; ")));
}

/// Warns about evaluations that gave no scores because a site failed, as the best round may be among them. Sites that
/// decline every evaluation follow their policy, which has its own finding.
pub(crate) fn check_lost_evaluations(summary: &mut ResultSummary, model: &ModelFacts<'_>) {
    // A custom model may have only metrics of its own. The coordinator's evaluation always has a loss.
    let is_scored = |line: &RoundMetrics| {
        line.has_federated_scores() || (line.eval_loss.is_none() && !line.eval_metrics.is_empty())
    };
    let has_others = model.rounds.known().is_some_and(|lines| lines.iter().any(is_scored));
    let is_lost = |sites: &UnscoredSites| sites.listed.iter().any(|gap| has_others || !gap.has_declined);
    let lost: Vec<_> = model.empty_evaluations.iter().filter(|(_, sites)| is_lost(sites)).collect();
    if lost.is_empty() {
        return;
    }
    let rounds: Vec<String> = lost.iter().map(|(round, _)| round.to_string()).collect();
    let gaps = lost.iter().flat_map(|(_, sites)| &sites.listed);
    let gaps: BTreeMap<&str, String> =
        gaps.map(|gap| (gap.site.as_str(), gap.reason.chars().take(REASON_CHARS).collect())).collect();
    let text = format!(
        "the sites' evaluation was lost in {} {}, for lack of {}",
        if lost.len() == 1 { "round" } else { "rounds" },
        shorten(&rounds, NAMED, ", "),
        by_reason(gaps.into_iter())
    );
    summary.warn(Code::ScoresIncomplete, text);
}

/// Returns the number of rounds that should have had a site's update.
fn due_rounds(participation: &Participation, site: &SiteRecord, is_sampled: bool) -> u64 {
    if is_sampled { site.asked } else { participation.rounds }
}

/// Returns whether a site has missed a quarter of its rounds, or the last one.
fn is_underweighted(participation: &Participation, site: &SiteRecord, is_sampled: bool) -> bool {
    4 * site.contributed <= 3 * due_rounds(participation, site, is_sampled)
        || (!is_sampled && site.last_round != participation.last_round)
}

/// Names the sites whose rejected updates have caused a warning about missing sites or rounds.
fn check_rejections(summary: &mut ResultSummary, participation: &Participation, is_sampled: bool) {
    let is_rejected = |site: &SiteRecord| {
        let warning = if site.contributed == 0 { Code::SitesMissing } else { Code::RoundsMissed };
        site.cause
            .as_ref()
            .is_some_and(|why| why.cause.is(Code::UpdateRejected) || why.cause.is(Code::Quarantined))
            && is_underweighted(participation, site, is_sampled)
            && summary.has_warning(warning)
    };
    let names: Vec<&String> =
        participation.sites.iter().filter(|(_, site)| is_rejected(site)).map(|(name, _)| name).collect();
    if !names.is_empty() {
        let text = format!("updates of {} were rejected; check the data there", shorten(&names, NAMED, ", "));
        summary.warn(Code::UpdateRejected, text);
    }
}

/// Reports the sites that contributed to only some of the rounds that should have had them.
fn check_rounds(summary: &mut ResultSummary, participation: &Participation, is_sampled: bool) {
    let due = |site: &SiteRecord| due_rounds(participation, site, is_sampled);
    let partial: Vec<(&String, &SiteRecord)> =
        participation.sites.iter().filter(|(_, site)| (1..due(site)).contains(&site.contributed)).collect();
    let serious =
        partial.iter().filter(|(_, site)| is_underweighted(participation, site, is_sampled)).count();
    if !partial.is_empty() {
        let describe = |site: &SiteRecord| {
            let last =
                if is_sampled || site.last_round == participation.last_round { "" } else { ", not the last" };
            // A round does not ask a site that is disconnected.
            let was_away = site.cause.is_none() && site.asked < due(site);
            let why = if was_away { "not connected".to_owned() } else { reason(site).text };
            format!("in {} of {} rounds{last}; {why}", site.contributed, due(site))
        };
        let names = by_reason(partial.iter().map(|(name, site)| (name.as_str(), describe(site))));
        let is_ordinary = serious == 0 || (is_sampled && serious * ORDINARY_LOSS <= summary.sites.expected);
        summary.report(!is_ordinary, Code::RoundsMissed, format!("the result underweights {names}"));
    }
    let pace = participation.updates_per_site();
    let silent = participation
        .sites
        .iter()
        .filter(|(_, site)| site.contributed > 0 && participation.has_fallen_silent(site, pace));
    let silent: Vec<_> = silent
        .map(|(name, site)| {
            (name.as_str(), format!("no update after round {}", site.last_round.unwrap_or_default()))
        })
        .collect();
    if !silent.is_empty() {
        let is_ordinary = silent.len() * ORDINARY_LOSS <= summary.sites.expected;
        summary.report(
            !is_ordinary,
            Code::RoundsMissed,
            format!("the result underweights {}", by_reason(silent.into_iter())),
        );
    }
    if let Some(round) = participation.miscounted_round {
        summary.warn(
            Code::Unexplained,
            format!("round {round} has another number of updates than were accepted"),
        );
    }
}

/// Reports what masks hide from the coordinator.
fn check_masks(summary: &mut ResultSummary, spec: &RunSpec, participation: &Participation) {
    let Participation { void_rounds, rounds, void_reason, .. } = participation;
    if *void_rounds > 0 && !spec.pipeline().is_analysis() {
        let all = void_rounds + rounds;
        let text =
            format!("{void_rounds} of {all} rounds are void and did not change the model: {void_reason}");
        summary.report(4 * void_rounds >= all, Code::RoundVoid, text);
    }
    let Some(secure) = spec.secure.filter(|_| !spec.has_private_sum() && !spec.pipeline().is_analysis())
    else {
        return;
    };
    if participation.has_hidden_decline() {
        let text = format!(
            "a site has hidden why it declined, and its log has the cause; common ones are fewer records than its \
             `policy.min_records`, and an update with an element above {}, which needs a larger `secure.range`{}",
            secure.range.unwrap_or(algorithms::fold::ELEMENT_MAX),
            if spec.algorithm.is_custom() {
                "; an uploaded number may also be so small that it rounds to zero"
            } else {
                ""
            }
        );
        summary.note(Code::MaskedRange, text);
    }
    if let Some(weight) = secure.weight.filter(|_| spec.has_narrow_sums()) {
        summary.note(
            Code::WeightCapped,
            format!("a site with over {weight} examples counts as {weight} (`secure.weight`)"),
        );
    }
}
