//! The pages on which the owner reviews runs and decides on them.

use super::{Answer, ConsoleState, CsrfToken, FORM_BYTES, SiteConsole, code};
use crate::review::{REASON_CHARS, local_findings, parse_reason, run_summary, signature_text};
use axum::{
    Extension,
    extract::{Path, Request, State},
    http::{StatusCode, Uri},
    response::Redirect,
};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page, csrf_field, pagination, settings_table,
        widgets::{Tone, badge, empty, heading, introduction, notice, records},
        with_code,
    },
    table,
    view::ListPage,
};
use site::{
    Config,
    consent::{self, ConsentReview, ReviewError, ReviewState, RunSummary},
};
use std::cmp::Reverse;

/// The number of decisions per page.
const DECISIONS: usize = 50;

fn refusal(error: &ReviewError) -> Refusal {
    match error {
        ReviewError::Unknown(_) | ReviewError::NotARequest(_) => Refusal::new(
            StatusCode::CONFLICT,
            "this run has changed or ended since it was displayed, so nothing was decided. Review it again from the \
             overview.",
        ),
        other => Refusal::internal(other),
    }
}

fn state_badge(state: ReviewState) -> Html {
    let tone = match state {
        ReviewState::Pending => Tone::Open,
        ReviewState::Approved => Tone::Good,
        ReviewState::Refused => Tone::Bad,
    };
    badge(tone, state.label())
}

pub(super) async fn overview(State(console): ConsoleState, uri: Uri) -> Answer {
    console
        .with_config(move |_, config| {
            let reviews = consent::list(&config);
            // A refresh resets the keyboard's focus, so it only serves to wait for a request.
            let is_idle = !reviews.iter().flatten().any(|review| review.state == ReviewState::Pending);
            let content = match reviews {
                Ok(reviews) => lists(&config, &reviews, &Form::from_query(&uri))?,
                Err(error @ ReviewError::NotRequired) => notice(Tone::Open, &format!("{error}.")),
                Err(error) => return Err(refusal(&error)),
            };
            let text =
                "Runs that ask to use this site's data, and your decisions. Only you can approve them.";
            Ok(Page::new("Approvals", html! { (introduction("Approvals", text)) (content) })
                .in_section("")
                .refreshing(is_idle))
        })
        .await
}

fn lists(config: &Config, reviews: &[ConsentReview], query: &Form) -> Result<Html, Refusal> {
    let link = |review: &ConsentReview| format!("./requests/{}", review.id);
    let (pending, decided): (Vec<_>, Vec<_>) =
        reviews.iter().partition(|review| review.state == ReviewState::Pending);
    let mut rows = Vec::new();
    for review in &decided {
        let run = html! { a href=(link(review)) { (review.run) } };
        let records = review.decisions(config).map_err(|error| refusal(&error))?;
        if records.iter().all(|record| record.digest != review.id) {
            let by = html! { span class="dim" { "A signature, approved code or an earlier release" } };
            let cells = vec![
                run.clone(),
                state_badge(review.state),
                by,
                html! { "–" },
                html! { code { (review.id) } },
            ];
            rows.push((review.received, cells));
        }
        rows.extend(records.iter().map(|record| {
            let state = if record.is_approved { ReviewState::Approved } else { ReviewState::Refused };
            let time = table::instant(record.time);
            (
                record.time,
                vec![
                    run.clone(),
                    state_badge(state),
                    html! { (record.decider()) },
                    html! { (time) },
                    html! { code { (record.digest) } },
                ],
            )
        }));
    }
    rows.reverse();
    rows.sort_by_key(|(time, _)| Reverse(*time));
    let rows = ListPage::new(rows, query.get("page").parse().unwrap_or(1), DECISIONS);
    Ok(html! {
        @if let Some(review) = decided.iter().find(|review| review.id == query.get("decided")) {
            (notice(Tone::Good, &format!("You have {} the run {}.", review.state.label(), review.run)))
        }
        @if pending.is_empty() { (empty("No runs wait for approval.")) }
        @for review in pending {
            section class="card" { div class="heading" style="margin:0" {
                div {
                    h2 style="margin:0" { (review.run) " " (state_badge(review.state)) }
                    @let purpose = review.spec.purpose.as_str();
                        @if !purpose.is_empty() { p { "Stated purpose: " (purpose) } }
                        p { "It trains " (with_code(&RunSummary::new(config, &review.spec).trains)) "." }
                    p class="dim" { (origin(review)) }
                }
                a class="button primary" href=(link(review)) aria-label={ "Review " (review.run) } { "Review" }
            } }
        }
        @if !rows.items.is_empty() {
            section class="card" {
                h2 { "Decisions" }
                (records("decisions", &["run", "decision", "by", "time", "digest"], rows.items.into_iter().map(|(_, cells)| cells)))
                (pagination("./", rows.page, rows.pages))
            }
        }
    })
}

fn origin(review: &ConsentReview) -> String {
    let (project, data) = (spec::project::project(&review.spec), &review.spec.data.name);
    format!("Project {project}, data set {data}, received {}", table::instant(review.received))
}

fn find(config: &Config, id: &str) -> Result<ConsentReview, Refusal> {
    let reviews = consent::list(config).map_err(|error| refusal(&error))?;
    reviews
        .into_iter()
        .find(|review| review.id == id)
        .ok_or_else(|| refusal(&ReviewError::Unknown(id.to_owned())))
}

pub(super) async fn request(
    State(console): ConsoleState,
    Path(id): Path<String>,
    Extension(csrf): Extension<CsrfToken>,
) -> Answer {
    console
        .with_config(move |console, config| review_page(console, &config, &find(&config, &id)?, &csrf))
        .await
}

fn review_page(
    console: &SiteConsole,
    config: &Config,
    review: &ConsentReview,
    csrf: &CsrfToken,
) -> Result<Page, Refusal> {
    let RunSummary { trains, reads, sends } = run_summary(&*console.site, config, review)?;
    let list = |lines: &[String]| html! { ul { @for line in lines { li { (with_code(line)) } } } };
    let settings = serde_json::from_str(&review.spec.to_json()).unwrap_or_default();
    let delivered = ::site::code::review(config, &review.spec);
    let can_be_read = delivered.as_ref().is_none_or(|code| code.changes.is_ok());
    let [obstacles, differences] = local_findings(config, review);
    let title = format!("Run {}", review.run);
    let body = html! {
        (heading(&title, &html! { p { (state_badge(review.state)) " " span class="dim" { (origin(review)) } } }, &html! {}))
        @if !obstacles.is_empty() {
            div id="would-decline" {
                @for why in &obstacles { (notice(Tone::Bad, &format!("Even if you approve, this site would decline: {why}. Only you see this."))) }
            }
        }
        section class="card" id="background" {
            dl { @for (label, text) in review.background(config) { dt { (label) } dd { (text) } } }
        }
        section class="card" id="approval-text" {
            h2 { "What it does" }
            p { "It trains " (with_code(&trains)) "." }
            p { (signature_text(review)) }
            h2 { "What it reads" } (list(&reads))
            h2 { "What leaves this site" } (list(&sends))
        }
        @if !differences.is_empty() {
            section class="card" id="differences" { h2 { "How your table differs from the run" } p { "Only you see this." } (list(&differences)) }
        }
        @if let Some(delivered) = &delivered { (code::review_section(delivered)) }
        details class="card" id="settings" { summary { "All settings" } (settings_table(&settings)) }
        form class="card" method="post" action={ "./" (review.id) } {
            h2 { "Your decision" }
            p { "It applies to exactly these settings, whose digest is " code id="digest" { (review.id) } ". It is recorded with your name, and you can change it later." }
            (csrf_field(&csrf.0))
            @if review.state != ReviewState::Refused {
                // In a single-line field, Enter would press Approve.
                label for="reason" { "Reason for refusing (optional; the submitter reads it)" }
                textarea id="reason" name="reason" rows="2" maxlength=(REASON_CHARS) style="width:100%;min-height:0" {}
            }
            div class="actions" {
                @if review.state != ReviewState::Approved && can_be_read { button class="primary" name="decision" value="approve" { "Approve" } }
                @if review.state != ReviewState::Refused { button class="danger" name="decision" value="refuse" { "Refuse" } }
            }
        }
    };
    Ok(Page::new(title, body).in_section(""))
}

pub(super) async fn decide(State(console): ConsoleState, Path(id): Path<String>, request: Request) -> Answer {
    let (_, form) = console.sessions.read_form(request, FORM_BYTES).await?;
    let is_approved = match form.get("decision") {
        "approve" => true,
        "refuse" => false,
        _ => {
            return Err(Refusal::new(
                StatusCode::BAD_REQUEST,
                "the form has no decision. Press Approve or Refuse.",
            ));
        }
    };
    let reason = parse_reason(form.get("reason"))
        .map_err(|why| Refusal::new(StatusCode::BAD_REQUEST, why.to_string()))?;
    console
        .with_config(move |console, config| {
            let (review, approver) = (find(&config, &id)?, console.approver.as_deref());
            let decided = if is_approved {
                review.decide_in_console(&config, true, approver)
            } else {
                review.refuse_in_console(&config, approver, &reason)
            };
            Ok(Redirect::to(&format!("../?decided={}", decided.map_err(|error| refusal(&error))?.id)))
        })
        .await
}
