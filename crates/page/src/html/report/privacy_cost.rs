//! The protections of a run, and its cost according to the coordinator's ledger.

use super::RunReport;
use crate::{
    describe::{is_analysis, secure},
    html::{alerts::with_code, run::plain},
};
use maud::{Html, html};
use privacy::{
    PrivacyJournal, PrivacyLedger, PrivacySpec, accountants, budget::BudgetStatus, journal::JournalEntry,
};
use proto::v1::LedgerList;
use spec::RunSpec;

pub(super) fn section(report: &RunReport) -> Html {
    let spec = RunSpec::from_json(&report.detail.spec);
    html! {
        section id="privacy" {
            h2 { "Privacy" }
            @match &spec {
                Err(error) => { p class="bad" { "This version cannot interpret the run's settings: " (error.to_string()) } }
                Ok(spec) => {
                    dl {
                        dt { "secure aggregation" } dd { (secure(&report.detail.spec).as_deref().unwrap_or("no")) }
                        dt { "differential privacy" }
                        @if let Some(privacy) = &spec.privacy { (guarantee(report, privacy)) (planned(spec, privacy)) } @else { dd { "no: the results have no formal privacy guarantee" } }
                    }
                    @if spec.pipeline().is_private() && !report.is_simulated && report.site_view.is_none() {
                        p class="dim" {
                            "These costs come from the coordinator's ledger. Each site's own ledger shows what that site was charged."
                            @if report.is_training() { " The ε of this run does not cover its initial weights or the coordinator's held-out set." }
                        }
                    }
                }
            }
        }
    }
}

fn guarantee(report: &RunReport, privacy: &PrivacySpec) -> Html {
    let run = &report.run.summary;
    let ledgers = report.ledgers.as_ref();
    let unknown = if report.site_view.is_some() {
        "`starling worker history` shows this site's charges"
    } else {
        "unknown: the ledger could not be read"
    };
    let at_delta = |epsilon: f64| format!("{epsilon:.4} at δ = {:e}", privacy.delta());
    let spent =
        ledgers.and_then(|ledgers| run_epsilon(ledgers, &run.id, privacy)).or(report.simulated_epsilon);
    let budget = ledgers
        .and_then(|ledgers| serde_json::from_str::<BudgetStatus>(ledgers.budgets.get(&run.data)?).ok());
    html! {
        // The mechanism in the settings of an analysis is only a placeholder.
        dd { "yes" @if !is_analysis(run) { ": " (plain(privacy.mechanism())) } }
        dt { "unit" } dd { (plain(&report.spec["privacy"]["unit"])) ", with " (plain(privacy.adjacency())) " adjacency" }
        dt { "ε of this run" } dd id="run-epsilon" { (with_code(&spent.map_or_else(|| unknown.to_owned(), at_delta))) }
        @if let Some(total) = report.records.iter().rev().find_map(|record| record.epsilon) {
            dt { "ε of the data set" } dd id="total-epsilon" { (at_delta(total)) ", for all runs up to this run's latest round" }
        }
        @if let Some(BudgetStatus { epsilon, delta, charged, .. }) = budget {
            dt { "budget" } dd { (format!("{:.4} of {epsilon} charged at δ = {delta:e}, at the time of writing", charged.unwrap_or(f64::INFINITY))) }
        }
    }
}

/// Renders the guarantee that the model file states, which needs no ledger.
fn planned(spec: &RunSpec, privacy: &PrivacySpec) -> Html {
    let stated = spec::guarantee::model_guarantee(spec).unwrap_or_default();
    html! {
        @if let Some(epsilon) = stated["epsilon"].as_f64() {
            dt { "planned ε" } dd id="planned-epsilon" { (format!("at most {epsilon:.4} at δ = {:e}", privacy.delta())) }
        }
        @if let Some(text) = stated["not_covered"].as_str() { dt { "not covered" } dd { (text) } }
    }
}

/// Composes the releases of one run, including those before a reset of the ledger.
fn run_epsilon(ledgers: &LedgerList, id: &str, privacy: &PrivacySpec) -> Option<f64> {
    let mut releases = PrivacyLedger::new(privacy.unit(), privacy.adjacency());
    for ledger in &ledgers.ledgers {
        for entry in PrivacyJournal::parse(&ledger.journal).ok()?.entries() {
            if let JournalEntry::Released { run, event, .. } = entry
                && run == id
            {
                releases.record(event.clone()).ok()?;
            }
        }
    }
    Some(accountants::report::epsilon(&releases, privacy.delta(), 1).epsilon)
}
