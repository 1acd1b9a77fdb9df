//! The sites of a report. They come from the event log, which already lacks what a private run hides.

use super::RunReport;
use crate::{figures::hides_participation, html::alerts::with_code};
use maud::{Html, html};
use proto::event::RunEvent;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of listed sites.
const ROWS: usize = 200;

/// What the log says about each site.
#[derive(Debug, Clone, Default)]
pub(super) struct SiteActivity {
    sites: BTreeMap<String, SiteCounts>,
    /// The senders of the open round's updates. After a restart, a site may send the same update again.
    uncommitted: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
struct SiteCounts {
    rounds: u64,
    rejected: u64,
    problem: String,
}

impl SiteActivity {
    pub(super) fn add(&mut self, event: &RunEvent) {
        match event {
            RunEvent::SchemaAgreed { sites, .. } | RunEvent::RoundOpened { cohort: sites, .. } => {
                self.include(sites);
            }
            RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } => {
                self.uncommitted.insert(worker.clone());
            }
            RunEvent::RoundCommitted { participants, .. } => {
                for worker in std::mem::take(&mut self.uncommitted) {
                    // A void round has no participants.
                    self.site(&worker).rounds += u64::from(*participants > 0);
                }
            }
            RunEvent::RunAccepted { worker } => self.site(worker).problem.clear(),
            RunEvent::UpdateRejected { worker, .. }
            | RunEvent::WorkerDeclined { worker, .. }
            | RunEvent::WorkerLost { worker, .. }
            | RunEvent::RunRefused { worker, .. }
            | RunEvent::ApprovalPending { worker }
            | RunEvent::Quarantined { worker, .. } => {
                let site = self.site(worker);
                site.rejected += u64::from(matches!(event, RunEvent::UpdateRejected { .. }));
                site.problem = crate::events::line(event);
            }
            _ => {}
        }
    }

    fn include(&mut self, names: &[String]) {
        for name in names {
            self.site(name);
        }
    }

    fn site(&mut self, name: &str) -> &mut SiteCounts {
        self.sites.entry(name.to_owned()).or_default()
    }
}

pub(super) fn section(report: &RunReport) -> Html {
    let evaluation = report.evaluations.latest().filter(|(_, summary)| !summary.sites.is_empty());
    let mut activity = report.sites.clone();
    activity.include(evaluation.map_or(&[], |(_, summary)| &summary.sites));
    activity.include(report.run.report.as_ref().map_or(&[], |result| &result.sites));
    let sites = activity.sites;
    let is_hidden =
        report.is_training() && !report.records.is_empty() && report.records.iter().all(hides_participation);
    let has_counts = report.is_training() && !is_hidden;
    let has_problems = sites.values().any(|site| !site.problem.is_empty());
    html! {
        section id="participation" {
            h2 { "Sites" }
            @if is_hidden { p { "The privacy guarantee hides which sites trained in each round, and how many." } }
            @if sites.is_empty() {
                p { "The run's log names no site." }
            } @else {
                div class="scroll" { table class="narrow" {
                    tr {
                        th { "site" }
                        @if has_counts { th class="n" { "rounds with an update" } th class="n" { "rejected updates" } }
                        @if let Some((round, _)) = evaluation { th { "evaluated round " (round) } }
                        @if has_problems { th { "latest problem" } }
                    }
                    @for (name, site) in sites.iter().take(ROWS) {
                        tr {
                            td class="id" { (name) }
                            @if has_counts { td class="n" { (site.rounds) } td class="n" { (site.rejected) } }
                            @if let Some((_, summary)) = evaluation { td { @if summary.sites.contains(name) { "yes" } @else { "no" } } }
                            @if has_problems { td class="w" { (with_code(&site.problem)) } }
                        }
                    }
                } }
            }
            @if sites.len() > ROWS { p class="dim" { (sites.len() - ROWS) " more sites are in " code { "starling run watch --json" } "." } }
        }
    }
}
