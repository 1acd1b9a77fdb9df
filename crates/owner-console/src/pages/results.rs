//! The pages with the site's own metrics and final models.

use super::{Answer, ConsoleState, CsrfToken};
use crate::{
    delivered::SiteResult,
    local_runs::{LocalRuns, RUN_HEADINGS, metrics_rows, run_row, why_no_model},
    report_file::ReportFile,
};
use analyses::report::{Cell, Table};
use axum::{
    Extension,
    extract::{Path, State},
    http::{StatusCode, Uri},
};
use causes::CommandError;
use maud::{Html, html};
use page::{
    console::{Form, Refusal, csv_download, download},
    html::{
        Page, pagination,
        widgets::{Tone, empty, heading, introduction, notice, records},
    },
    table,
    view::ListPage,
};
use proto::model_file::untrained_warning;
use site::results::{ModelKind, SiteMetrics, SiteRunState};
use std::collections::BTreeSet;

/// The number of runs or rounds per page.
const ROWS: usize = 50;
const MODELS: [(ModelKind, &str, &str); 2] = [
    (ModelKind::Personal, "personalised", "Personalised model"),
    (ModelKind::Shared, "shared", "Shared model"),
];

fn page_number(uri: &Uri) -> usize {
    Form::from_query(uri).get("page").parse().unwrap_or(1)
}

pub(super) async fn overview(State(console): ConsoleState, uri: Uri) -> Answer {
    console.with_config(move |_, config| {
        let local = LocalRuns::in_folder(&config.state_dir)?;
        let part = ListPage::new(local.runs.iter().rev().collect(), page_number(&uri), ROWS);
        let rows = part.items.iter().map(|run| {
            let warning = local.results.summary(run).brief();
            let spec = local.results.run_file(run).ok();
            let purpose = spec.as_ref().map(|spec| spec.purpose.as_str()).filter(|text| !text.is_empty());
            let link = html! {
                a href={ "./results/" (run.id) } { (run.id) }
                @if let Some(purpose) = purpose { div class="prose" { "Purpose: " (purpose) } }
                @if !warning.is_empty() { div class="bad" { (warning) } }
            };
            [link].into_iter().chain(run_row(run).iter().skip(1).map(|cell| html! { (cell) })).collect()
        });
        let body = html! {
            (introduction("Results", "The models and analyses that this site has contributed to, with metrics on its own records."))
            @if let Some(error) = &local.damage { (notice(Tone::Bad, &error.to_string())) }
            @for (run, cause) in super::records::latest_failures(&config) {
                (notice(Tone::Bad, &format!("{run} failed at this site: {cause}")))
            }
            @if part.items.is_empty() { (empty("This site has no results yet.")) }
            @else { div class="card" { (records("results", &RUN_HEADINGS, rows)) } }
            (pagination("./results", part.page, part.pages))
        };
        Ok(Page::new("Results", body).in_section("results"))
    })
    .await
}

pub(super) async fn run(
    State(console): ConsoleState,
    Path(id): Path<String>,
    Extension(csrf): Extension<CsrfToken>,
    uri: Uri,
) -> Answer {
    console
        .with_config(move |console, config| {
            let mut local = LocalRuns::in_folder(&config.state_dir)?;
            let run = local.find(&id)?;
            let result = SiteResult::read(&local.results, &run)?;
            let (comparison, is_comparing) =
                console.comparisons.card(&config, &local.results, &result, &csrf.0);
            let body = html! {
                (title(&result))
                @if result.report.is_none() { (model_notices(&result)) }
                (result.model().render())
                (comparison)
                @match &result.report {
                    Some(report) => { div class="card" { (page::html::analysis::report_below_result(report)) } }
                    None => { (rounds_table(&result, &uri)) }
                }
            };
            Ok(Page::new(&run.id, body).in_section("results").refreshing(is_comparing))
        })
        .await
}

fn title(SiteResult { run, spec, report, .. }: &SiteResult<'_>) -> Html {
    let link = |file: &str, label: &str, is_primary: bool| {
        html! { a.button.primary[is_primary] href={ "./" (run.id) "/" (file) } { (label) } }
    };
    let downloads = html! {
        @if let Some(report) = report {
            @if report.model.is_some() { (link("model", "Model (JSON)", true)) }
            (link("report", "Result (JSON)", report.model.is_none()))
        } @else {
            @for (kind, file, label) in MODELS { @if run.model(kind).is_some() { (link(file, label, true)) } }
            (link("metrics", "Metrics (CSV)", false))
        }
        (link("html", "Report (HTML)", false))
    };
    let purpose = spec.purpose.as_str();
    let has_model = report.as_ref().map_or(run.shared.is_some(), |report| report.model.is_some());
    let details = html! {
        @if !purpose.is_empty() { p class="prose" { "Purpose: " (purpose) } }
        p class="dim" {
            "Started " (table::instant(run.started))
            @if run.parameters > 0 { ", " (table::count(run.parameters)) " parameters" }
        }
        @if has_model {
            p class="dim" { "To get ONNX for a model of a table, download it and run " code { "starling convert FILE --to model.onnx" } "." }
        }
    };
    heading(&run.id, &details, &downloads)
}

fn model_notices(SiteResult { run, .. }: &SiteResult<'_>) -> Html {
    let untrained =
        run.personal.as_ref().or(run.shared.as_ref()).and_then(|model| untrained_warning(&model.untrained));
    html! {
        @if run.shared.is_none() { (notice(Tone::Open, &why_no_model(run))) }
        @else if run.state != SiteRunState::Finished { (notice(Tone::Open, "The run was extended after this model, and no newer one has arrived.")) }
        @if let Some(warning) = &untrained { (notice(Tone::Open, warning)) }
    }
}

/// Renders the evaluated rounds, or all of them if the query asks for that.
fn rounds_table(SiteResult { run, rounds, .. }: &SiteResult<'_>, uri: &Uri) -> Html {
    let query = Form::from_query(uri);
    let evaluated: Vec<SiteMetrics> =
        rounds.iter().filter(|line| line.predictions.is_some()).cloned().collect();
    let is_sparse = query.get("rounds") != "all" && (1..rounds.len()).contains(&evaluated.len());
    let (headings, mut rows) = metrics_rows(if is_sparse { &evaluated } else { rounds });
    rows.reverse();
    let part = ListPage::new(rows, page_number(uri), ROWS);
    let url = |rounds: &str| format!("./{}?rounds={rounds}", run.id);
    html! {
        @if !run.pooled_metrics().is_empty() {
            details class="card" {
                summary { "All metrics, pooled over the sites" }
                dl { @for (name, value) in run.pooled_metrics() { dt { (name) } dd { (format!("{value:.4}")) } } }
            }
        }
        details class="card" id="site-rounds" open[!query.get("rounds").is_empty() || run.shared.is_none()] {
            summary { @if is_sparse { "Evaluated rounds at this site" } @else { "Rounds at this site" } }
            div class="scroll" { table id="metrics" class="compact" {
                tr { @for name in &headings { th class="n" { (name) } } }
                @for row in &part.items { tr { @for cell in row { td class="n" { (cell) } } } }
            } }
            (pagination(&url(if is_sparse { "evaluated" } else { "all" }), part.page, part.pages))
            @if is_sparse { p { a href={ (url("all")) "#site-rounds" } { "Include rounds without an evaluation" } } }
        }
    }
}

pub(super) async fn file(State(console): ConsoleState, Path(names): Path<(String, String)>) -> Answer {
    console
        .with_config(move |_, config| {
            let (id, file) = names;
            let mut local = LocalRuns::in_folder(&config.state_dir)?;
            let run = local.find(&id)?;
            let stem = format!("{}-{file}", run.id);
            if file == "html" {
                let page = crate::report::render(&local.results, &run)?;
                return Ok(download(&run.id, "html", page.into_bytes()));
            }
            if let Some(report) = local.results.report(&run).map_err(CommandError::from)? {
                let part = if file == "model" { ReportFile::Model } else { ReportFile::Json };
                return Ok(download(&stem, "json", part.render(&report)?.into_bytes()));
            }
            if file == "metrics" {
                return Ok(csv_download(
                    &stem,
                    metrics_csv(&local.results.metrics(&run).map_err(CommandError::from)?),
                ));
            }
            let missing = |reason| Refusal::new(StatusCode::NOT_FOUND, reason);
            let (kind, ..) = MODELS
                .into_iter()
                .find(|(_, name, _)| *name == file)
                .ok_or_else(|| missing(format!("a run has no file `{file}`")))?;
            let bytes = local.results.read_model(&run, kind).map_err(CommandError::from)?;
            Ok(download(&stem, "safetensors", bytes.ok_or_else(|| missing(why_no_model(&run)))?))
        })
        .await
}

/// Returns the metrics with all their digits.
fn metrics_csv(rounds: &[SiteMetrics]) -> Table {
    let shared: BTreeSet<&String> = rounds.iter().flat_map(|round| round.shared.keys()).collect();
    let personal: BTreeSet<&String> = rounds.iter().flat_map(|round| round.personal.keys()).collect();
    let mut table = Table::new("metrics", "", &["round", "examples", "train_loss"]);
    table.columns.extend(
        shared.iter().map(ToString::to_string).chain(personal.iter().map(|name| format!("personal_{name}"))),
    );
    let number = |value: Option<&f64>| value.map_or(Cell::Empty, |value| Cell::Number(*value));
    for round in rounds {
        let mut row = vec![
            Cell::Count(round.round),
            round.examples.map_or(Cell::Empty, Cell::Count),
            number(round.train_loss.as_ref()),
        ];
        row.extend(shared.iter().map(|name| number(round.shared.get(*name))));
        row.extend(personal.iter().map(|name| number(round.personal.get(*name))));
        table.rows.push(row);
    }
    table
}
