//! The pages with the site's history of disclosures and its privacy budgets.

use super::{Answer, ConsoleState};
use crate::history::{HEADINGS, is_of_run, row};
use axum::{extract::State, http::Uri};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page, pagination, progress_bar,
        widgets::{Field, Tone, empty, introduction, notice, records},
    },
    table,
    view::ListPage,
};
use privacy::accountants::report;
use site::{
    Config,
    disclosures::{DisclosureEntry, DisclosureKind, DisclosureLog},
    ledger::PrivacyLedgers,
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of disclosures per page.
const DISCLOSURES: usize = 100;
/// The number of failures on the page of results.
const FAILURES: usize = 3;
/// The δ at which the cost of a ledger without a budget is shown.
const DEFAULT_DELTA: f64 = 1e-5;

pub(super) async fn history(State(console): ConsoleState, uri: Uri) -> Answer {
    console.with_config(move |_, config| history_page(&config, &Form::from_query(&uri))).await
}

fn history_page(config: &Config, query: &Form) -> Result<Page, Refusal> {
    let (log, run) = (DisclosureLog::new(&config.state_dir), query.get("run").trim());
    let unreadable = |error| format!("{}: {error}", log.path().display());
    let entries = || log.entries().map_err(|error| Refusal::internal(unreadable(error)));
    let selected = || {
        Ok::<_, Refusal>(
            entries()?.flatten().filter(|entry| run.is_empty() || is_of_run(&entry.disclosure, run)),
        )
    };
    // Only the groups are kept, because the record can be too long for memory.
    let (damage, groups) = (entries()?.find_map(Result::err), group(selected()?, run.is_empty()));
    let part = ListPage::new(groups, query.get("page").parse().unwrap_or(1), DISCLOSURES);
    let shown = &part.items;
    let rows = shown.iter().map(|(entry, count)| {
        let mut cells: Vec<Html> = row(entry, &log.describe(entry).unwrap_or_default())
            .iter()
            .map(|cell| html! { (cell) })
            .collect();
        if *count > 1 {
            let url = Form::url("./history", &[("run", entry.disclosure.run.as_str())]);
            cells[3] = html! { (cells[3]) " " a href=(url) { "and " (count - 1) " earlier" } };
        }
        cells
    });
    let body = html! {
        (introduction("History", "Everything that has left this site and depends on its records, newest first."))
        @if let Some(error) = damage { (notice(Tone::Bad, &unreadable(error))) }
        form class="card filters" action="./history" role="search" {
            (Field::new(query, "run", "Run ID or name").input("search"))
            button { "Filter" }
        }
        @if shown.is_empty() {
            (empty(if run.is_empty() { "No disclosure is recorded." } else { "No disclosure is recorded for that run." }))
        } @else {
            div class="card compact" { (records("history", &HEADINGS, rows)) }
            (pagination(&Form::url("./history", &[("run", run)]), part.page, part.pages))
        }
    };
    Ok(Page::new("History", body).in_section("history"))
}

/// Returns the entries, newest first. If `merges`, the latest stands for all of one kind in a run, with their number.
fn group(entries: impl Iterator<Item = DisclosureEntry>, merges: bool) -> Vec<(DisclosureEntry, usize)> {
    let mut groups = BTreeMap::new();
    for (index, entry) in entries.enumerate() {
        let sent = &entry.disclosure;
        let is_routine =
            matches!(sent.kind, DisclosureKind::Update | DisclosureKind::Answer | DisclosureKind::Scores);
        let key = (
            sent.coordinator.clone(),
            sent.run.clone(),
            sent.kind as u8,
            (!merges || !is_routine).then_some(index),
        );
        let count = groups.get(&key).map_or(0, |(_, _, count)| *count);
        groups.insert(key, (index, entry, count + 1));
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(index, ..)| std::cmp::Reverse(*index));
    groups.into_iter().map(|(_, entry, count)| (entry, count)).collect()
}

/// Returns the full cause of the latest runs that failed here and have sent no update or answer since.
pub(super) fn latest_failures(config: &Config) -> Vec<(String, String)> {
    let log = DisclosureLog::new(&config.state_dir);
    let mut failed: Vec<DisclosureEntry> = Vec::new();
    for entry in log.entries().into_iter().flatten().flatten() {
        let sent = &entry.disclosure;
        if matches!(sent.kind, DisclosureKind::Failure | DisclosureKind::Update | DisclosureKind::Answer) {
            failed.retain(|earlier| earlier.disclosure.run != sent.run);
        }
        if sent.kind == DisclosureKind::Failure && !proto::site_check::is_check_id(&sent.run) {
            failed.push(entry);
        }
    }
    let cause = |entry: &DisclosureEntry| {
        let local = log.describe(entry).unwrap_or_default().local_cause;
        (entry.disclosure.run.clone(), local.or_else(|| entry.disclosure.message.clone()).unwrap_or_default())
    };
    failed.iter().rev().take(FAILURES).map(cause).collect()
}

pub(super) async fn budgets(State(console): ConsoleState) -> Answer {
    console.with_config(|console, config| {
        let config = console.site.at_ledgers(&config)?;
        let ledgers = PrivacyLedgers::open(&config.state_dir).map_err(Refusal::internal)?;
        let charged = ledgers.journals().map(privacy::PrivacyJournal::dataset);
        let names: BTreeSet<&str> = config.budgets.keys().map(String::as_str).chain(charged).collect();
        let cards: Vec<Html> = names.iter().map(|name| budget_card(&config, &ledgers, name)).collect::<Result<_, _>>()?;
        let body = html! {
            (introduction("Privacy budgets", "The differential privacy cost of all runs, for each data set."))
            @if cards.is_empty() { (empty("This site has no privacy budget, and no private run has used its data. Set budgets under `[budgets]` in the worker's configuration.")) }
            div class="columns" { @for card in cards { (card) } }
        };
        Ok(Page::new("Privacy budgets", body).in_section("budgets"))
    })
    .await
}

fn budget_card(config: &Config, ledgers: &PrivacyLedgers, name: &str) -> Result<Html, Refusal> {
    let journal = ledgers.journal(name);
    let status = journal
        .map(|journal| ledgers.status(journal))
        .transpose()
        .map_err(Refusal::internal)?
        .unwrap_or_default();
    let configured = config.budgets.get(name).map(|budget| (budget.epsilon(), budget.delta()));
    let budget = status.budget.as_ref().map(|budget| (budget.epsilon, budget.delta)).or(configured);
    let delta = budget.map_or(DEFAULT_DELTA, |(_, delta)| delta);
    let spent = match &status.budget {
        Some(budget) => budget.charged.unwrap_or(f64::INFINITY),
        None => journal.map_or(0.0, |journal| report::epsilon(journal.ledger(), delta, 1).epsilon),
    };
    let releases =
        journal.iter().flat_map(|journal| journal.ledger().events()).map(|event| event.count.get());
    Ok(html! {
        section class="card" {
            h2 { (name) }
            @if journal.is_some() && status.budget.as_ref().map(|budget| (budget.epsilon, budget.delta)) != configured {
                (notice(Tone::Open, "The configuration has another budget than the worker last ran with. Restart the worker to apply it."))
            }
            dl {
                dt { "ε spent" }
                dd {
                    (format!("{spent:.4}"))
                    @if let Some((epsilon, _)) = budget { " of " (epsilon) (progress_bar((spent * 1e6) as u64, (epsilon * 1e6) as u64)) }
                    @else { span class="dim" { ", without a budget" } }
                }
                dt { "at δ" } dd { (format!("{delta:e}")) }
                @if let Some(budget) = &status.budget { dt { "remaining" } dd { "one further run of ε = " (budget.remaining) } }
                dt { "releases" } dd { (table::count(releases.fold(0, u64::saturating_add))) }
                @if let Some(column) = &status.person { dt { "person column" } dd { (column) } }
            }
        }
    })
}
