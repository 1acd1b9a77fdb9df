//! Shows whether joining helped. Training alone can take long, so it runs on a thread of its own.

use super::{Answer, ConsoleState, FORM_BYTES};
use crate::{
    compare::compare_run, comparison_view::comparison_html, delivered::SiteResult, local_runs::LocalRuns,
};
use axum::{
    extract::{Path, Request, State},
    response::Redirect,
};
use maud::{Html, html};
use page::html::{
    csrf_field,
    widgets::{Tone, notice},
};
use platform::sync::lock;
use site::{
    Config,
    results::{SiteResults, SiteRun, SiteRunState},
};
use spec::schema::SchemaContent;
use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
};
use training::comparison::SiteComparison;

#[derive(Debug, Clone)]
enum Attempt {
    Running,
    Failed(String),
}

/// The comparisons that have no stored result, by run.
#[derive(Debug, Default)]
pub(super) struct Comparisons(Arc<Mutex<BTreeMap<String, Attempt>>>);

impl Comparisons {
    /// Starts a comparison, or returns false if one is running. Several would compete with the worker for memory.
    fn start(&self, config: &Config, run: &SiteRun) -> bool {
        let mut attempts = lock(&self.0);
        if attempts.values().any(|attempt| matches!(attempt, Attempt::Running)) {
            return false;
        }
        attempts.insert(run.id.clone(), Attempt::Running);
        let (attempts, config, run) = (Arc::clone(&self.0), config.clone(), run.clone());
        std::thread::spawn(move || {
            let compare = || -> Result<Option<SiteComparison>, causes::CommandError> {
                let local = LocalRuns::in_folder(&config.state_dir)?;
                compare_run(&config, &local, &run, |note| tracing::info!("{note}"))
                    .map(|_| local.results.comparison(&run))
            };
            let failure = match catch_unwind(AssertUnwindSafe(compare)) {
                Ok(Ok(Some(_))) => None,
                Ok(Ok(None)) => Some("its result cannot be stored; check the state folder".to_owned()),
                Ok(Err(error)) => Some(error.message),
                Err(_) => Some("an internal error; see the console's output".to_owned()),
            };
            match failure {
                Some(reason) => lock(&attempts).insert(run.id, Attempt::Failed(reason)),
                None => lock(&attempts).remove(&run.id),
            };
        });
        true
    }

    /// Renders the card of a run, and returns whether its comparison is under way. That of a table starts by itself.
    pub(super) fn card(
        &self,
        config: &Config,
        results: &SiteResults,
        result: &SiteResult<'_>,
        csrf_token: &str,
    ) -> (Html, bool) {
        let SiteResult { run, spec, report, .. } = result;
        let has_model = report.as_ref().map_or(run.shared.is_some(), |report| {
            report.model.is_some()
                && analyses::report::evaluation::ModelEvaluation::from_report(report).is_some()
        });
        if !has_model || run.state != SiteRunState::Finished || spec.pipeline().is_evaluation() {
            return (html! {}, false);
        }
        // A thread stores its result before it removes its attempt, so this order cannot miss both.
        let attempt = lock(&self.0).get(&run.id).cloned();
        if let Some(comparison) = results.comparison(run) {
            return (
                html! { section class="card" id="comparison" { (comparison_html(&[comparison])) } },
                false,
            );
        }
        let is_table =
            spec.data.schema.as_ref().is_some_and(|it| matches!(it.content(), SchemaContent::Table(_)));
        let starts = attempt.is_none() && (report.is_some() || (is_table && spec.external().is_none()));
        if starts {
            self.start(config, run);
        }
        let is_running = starts || matches!(attempt, Some(Attempt::Running));
        let card = html! {
            section class="card" id="comparison" {
                h2 { "Did joining help?" }
                @if is_running {
                    p role="status" { "The same model is being trained on this site's records alone. Nothing leaves the site." }
                } @else {
                    @if let Some(Attempt::Failed(reason)) = &attempt {
                        (notice(Tone::Open, &format!("The comparison failed: {reason}")))
                    }
                    p { "To find out, train the same model on this site's records alone. That can take as long as the run. Nothing leaves the site." }
                    form method="post" action={ "./" (run.id) } { (csrf_field(csrf_token)) button { "Train alone and compare" } }
                }
            }
        };
        (card, is_running)
    }
}

pub(super) async fn start(State(console): ConsoleState, Path(id): Path<String>, request: Request) -> Answer {
    console.sessions.read_form(request, FORM_BYTES).await?;
    console
        .with_config(move |console, config| {
            let run = LocalRuns::in_folder(&config.state_dir)?.find(&id)?;
            if !console.comparisons.start(&config, &run) {
                let reason = "another comparison is running; try again when it has ended";
                return Err(page::console::Refusal::new(axum::http::StatusCode::CONFLICT, reason));
            }
            Ok(Redirect::to(&format!("./{}", run.id)))
        })
        .await
}
