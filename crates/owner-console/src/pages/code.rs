//! The pages for delivered code: its differences, the approved bundles, and the logs of failures.

use super::{Answer, ConsoleState, CsrfToken, FORM_BYTES};
use axum::{
    Extension,
    extract::{Path, Request, State},
    http::StatusCode,
    response::Redirect,
};
use bundle::{Change, FileChange, LineKind, Review};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page, csrf_field,
        widgets::{Field, Tone, badge, introduction, notice, records},
    },
    table,
};
use site::{
    Config,
    code::{self, CodeReview, RunLog},
    consent::{self, ReviewState},
};

/// Renders the code of a run for its review.
pub(super) fn review_section(review: &CodeReview) -> Html {
    html! {
        section class="card" id="code" {
            h2 { "Delivered code" }
            p class="dim" { "Digest " code { (review.digest) } }
            @if review.is_approved { (notice(Tone::Good, "You have already approved this code, so it needs no second review.")) }
            @match &review.changes {
                Ok(changes) => { (differences(changes)) }
                Err(why) => { (notice(Tone::Bad, why)) }
            }
        }
    }
}

fn differences(review: &Review) -> Html {
    html! {
        dl {
            dt { "compared with" }
            dd { @if let Some(previous) = &review.previous { "the last approved code, " code { (previous) } } @else { "nothing, so all of it is new" } }
            dt { "changes" } dd { (review.summary()) }
            dt { "entry point" }
            dd { code { (review.entry) } @if let Some(previous) = &review.previous_entry { ", changed from " code { (previous) } } }
        }
        @if !review.dependencies.is_empty() {
            h3 { "Dependencies" }
            ul { @for dependency in &review.dependencies { li { (dependency) } } }
        }
        @for file in &review.files { (file_diff(file)) }
    }
}

fn file_diff(file: &FileChange) -> Html {
    let tone = match file.change {
        Change::Added => Tone::Good,
        Change::Removed => Tone::Bad,
        Change::Changed => Tone::Open,
    };
    html! {
        details open style="margin-top:1rem" {
            summary { (file.path) " " (badge(tone, &file.change.to_string())) }
            @if let Some(note) = &file.note { p class="dim" { (note) } }
            table class="diff" aria-label={ "Changes in " (file.path) } {
                @for hunk in &file.hunks {
                    tr class="hunk" { td colspan="4" { (hunk.header) } }
                    @for line in &hunk.lines {
                        @let class = match line.kind { LineKind::Added => "added", LineKind::Removed => "removed", LineKind::Context => "context" };
                        tr class=(class) {
                            @for number in [line.old, line.new] { td class="n" { @if let Some(number) = number { (number) } } }
                            td class="n" { (line.kind.sign()) } td { (line.text) }
                        }
                    }
                }
            }
        }
    }
}

pub(super) async fn overview(State(console): ConsoleState, Extension(csrf): Extension<CsrfToken>) -> Answer {
    console.with_config(move |_, config| {
        let approved = code::approved(&config).map_err(Refusal::internal)?;
        let logs = code::logs(&config).map_err(Refusal::internal)?;
        let bundles = approved.iter().map(|bundle| {
            let revoke = html! {
                form method="post" action={ "./code/" (bundle.digest) "/revoke" } {
                    (csrf_field(&csrf.0)) button class="danger" aria-label={ "Revoke " (bundle.digest) } { "Revoke" }
                }
            };
            vec![html! { (bundle.model) }, html! { code { (bundle.digest) } }, html! { (bundle.runs.join(", ")) }, html! { (table::instant(bundle.received)) }, revoke]
        });
        let failures = logs.iter().map(|log| {
            vec![html! { a href={ "./logs/" (log.run) } { (log.run) } }, html! { (table::instant(log.modified)) }, log_state(log)]
        });
        let body = html! {
            (introduction("Delivered code", "Code that runs have brought to this site. You approve new code together with its run."))
            section class="card" {
                h2 { "Approved code" }
                @if approved.is_empty() { p class="dim" { "You have approved no code." } } @else {
                    p class="dim" { "Revoking code refuses every run that uses it." }
                    (records("approved", &["model", "digest", "runs", "received", ""], bundles))
                }
            }
            section class="card" {
                h2 { "Logs" }
                @if logs.is_empty() { p class="dim" { "Delivered code has written no log." } } @else {
                    p class="dim" { "A log stays at this site unless you release it." }
                    (records("logs", &["run", "written", "state"], failures))
                }
            }
        };
        Ok(Page::new("Delivered code", body).in_section("code"))
    })
    .await
}

fn log_state(log: &RunLog) -> Html {
    if log.is_queued { badge(Tone::Open, "queued for release") } else { badge(Tone::Neutral, "at this site") }
}

pub(super) async fn revoke(
    State(console): ConsoleState,
    Path(digest): Path<String>,
    request: Request,
) -> Answer {
    console.sessions.read_form(request, FORM_BYTES).await?;
    console
        .with_config(move |console, config| {
            // Code stays approved while any run with it is approved.
            for review in consent::list(&config).map_err(Refusal::internal)? {
                if review.state == ReviewState::Approved && spec::code::digest(&review.spec) == Some(&digest)
                {
                    review
                        .decide_in_console(&config, false, console.approver.as_deref())
                        .map_err(Refusal::internal)?;
                }
            }
            Ok(Redirect::to("../../code"))
        })
        .await
}

fn find_log(config: &Config, run: &str) -> Result<RunLog, Refusal> {
    let found = code::logs(config).map_err(Refusal::internal)?.into_iter().find(|log| log.run == run);
    found.ok_or_else(|| {
        Refusal::new(StatusCode::NOT_FOUND, format!("this site has no log of the run `{run}`"))
    })
}

pub(super) async fn log(
    State(console): ConsoleState,
    Path(run): Path<String>,
    Extension(csrf): Extension<CsrfToken>,
) -> Answer {
    console.with_config(move |_, config| {
        let log = find_log(&config, &run)?;
        let mut form = Form::default();
        form.set("text", &log.text);
        let title = format!("Log of {run}");
        let body = html! {
            (introduction(&title, "The code wrote this while it could read your data, so it may contain records."))
            @if log.is_budgeted {
                (notice(Tone::Open, "This data set has a privacy budget. Its guarantee does not cover a log that you release."))
            }
            form class="card" method="post" action={ "./" (run) } {
                (csrf_field(&csrf.0))
                input type="hidden" name="id" value=(log.id);
                (Field::new(&form, "text", "Text to release").hint("Delete anything that must not leave the site. The release is recorded in the history.").required().editor(22))
                button class="primary" { "Release to the analyst" }
            }
        };
        Ok(Page::new(title, body).in_section("code"))
    })
    .await
}

pub(super) async fn release_log(
    State(console): ConsoleState,
    Path(run): Path<String>,
    request: Request,
) -> Answer {
    let (_, form) = console.sessions.read_form(request, FORM_BYTES).await?;
    console
        .with_config(move |_, config| {
            let released = code::release_log(&config, &run, form.get("id"), Some(form.get("text")));
            released.map_err(|error| Refusal::new(StatusCode::CONFLICT, error.to_string()))?;
            Ok(Redirect::to("../code"))
        })
        .await
}
