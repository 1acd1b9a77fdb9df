//! The files of a run: the tables, plot and model of an analysis, a trained model, its metrics, and the report.
//!
//! Models and the results of analyses come from `ExportRun`, which records each download in the audit log.

use super::{Answer, ConsoleState, Visitor, WebConsole, refusal, run_pages::find};
use crate::{Clock, access::Action, store::StoreError};
use analyses::{Report, report::standalone_parts};
use axum::{
    Extension,
    body::Body,
    extract::{Path, State},
    http::{StatusCode, Uri},
};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, future::ready, stream};
use maud::{Html, html};
use page::{
    console::{self, Form, Refusal},
    html::RunReport,
    view::RunView,
};
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    model_file::{self, ModelValues},
    v1::{
        Chunk, ExportHeader, ExportRequest, LedgerList, ReadLedgersRequest, RunDetail, RunRequest, RunState,
        VectorRef, export_message, operator_server::Operator,
    },
};
use std::sync::Arc;
use tonic::{Code, Status};

/// The number of events, and their size in bytes, that a report reads at a time.
const EVENTS: usize = 1024;
const EVENT_BYTES: usize = 4 << 20;

/// Renders the links to a run's files, for the run's own page.
pub(super) fn links(run: &RunView, is_analysis: bool) -> Html {
    let link = |label: &str, fields: &[(&str, &str)]| {
        html! { a class="button" href=(Form::url(&format!("./{}/download", run.summary.id), fields)) { (label) } }
    };
    let of_analysis = |name: &str, report: &Report| {
        html! {
            @for table in report.table_names() { (link(&format!("{table} (CSV)"), &[("file", "table"), ("analysis", name), ("table", &table)])) }
            @if report.to_svg().is_some() { (link("plot (SVG)", &[("file", "plot"), ("analysis", name)])) }
            @if report.model.is_some() { (link("model (JSON)", &[("file", "fit"), ("analysis", name)])) }
        }
    };
    let parts = run.report.as_ref().map_or_default(standalone_parts);
    html! {
        @if run.report.is_some() || (!is_analysis && run.summary.committed > 0) {
            h2 { "Downloads" }
            div class="actions" id="downloads" {
                @if let Some(report) = &run.report {
                    @if parts.is_empty() { (of_analysis("", report)) }
                    @else if report.table_names().iter().any(|table| table == "models") { (link("models (CSV)", &[("file", "table"), ("table", "models")])) }
                    (link("all results (JSON)", &[("file", "results")]))
                } @else {
                    (link("model (safetensors)", &[("file", "model")]))
                    @if run.summary.best.is_some() { (link("last round (safetensors)", &[("file", "last")])) }
                    (link("metrics (CSV)", &[("file", "metrics")]))
                }
                (link("report (HTML)", &[("file", "report")]))
            }
            @if run.report.as_ref().is_none_or(|report| report.model.is_some()) {
                p class="dim" { "To get ONNX for a model of a table, download it and run " code { "starling convert FILE --to model.onnx" } "." }
            }
            @for (name, part) in &parts { h3 { (name) } div class="actions" { (of_analysis(name, part)) } }
        }
    }
}

pub(super) async fn download(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    Path(id): Path<String>,
    uri: Uri,
) -> Answer {
    visitor.allowed(Action::Export)?;
    let is_analysis =
        find(&console, &visitor, Action::Export, &id).await?.shared.plan.pipeline().is_analysis();
    let (files, query) = (RunFiles { console: &console, visitor: &visitor, id: &id }, Form::from_query(&uri));
    match (query.get("file"), is_analysis) {
        ("report", _) => files.html_report(is_analysis).await,
        ("model", false) => files.model(false).await,
        ("last", false) => files.model(true).await,
        ("metrics", false) => {
            Ok(console::csv_download(&format!("{id}-metrics"), page::rounds_csv(&files.detail().await?)))
        }
        ("table" | "plot" | "fit" | "results", true) => analysis_file(&id, files.analysis().await?, &query),
        (other, _) => Err(missing(&format!("file `{other}`"))),
    }
}

fn missing(what: &str) -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, format!("this run has no {what}. Its page lists its files."))
}

fn analysis_file(id: &str, whole: Report, query: &Form) -> Answer {
    let (name, table) = (query.get("analysis"), query.get("table"));
    let report = if name.is_empty() {
        whole
    } else {
        let found = standalone_parts(&whole).into_iter().find(|(known, _)| known == name);
        found.ok_or_else(|| missing(&format!("analysis `{name}`")))?.1
    };
    let (suffix, extension, content) = match query.get("file") {
        "table" => (table, "csv", report.to_csv(Some(table).filter(|table| !table.is_empty()))),
        "plot" => ("plot", "svg", report.to_svg()),
        "fit" => ("model", "json", report.model.as_ref().map(|model| model.json().to_owned())),
        _ => ("", "json", Some(report.to_json())),
    };
    let stem: Vec<&str> = [id, name, suffix].into_iter().filter(|part| !part.is_empty()).collect();
    Ok(console::download(&stem.join("-"), extension, content.ok_or_else(|| missing(&format!("`{suffix}`")))?))
}

/// One run, as a visitor may export it.
struct RunFiles<'a> {
    console: &'a WebConsole,
    visitor: &'a Visitor,
    id: &'a str,
}

impl RunFiles<'_> {
    fn summary(&self) -> Option<summary::ResultSummary> {
        self.console.service.fleet().run(self.id)?.result_summary()
    }

    async fn detail(&self) -> Result<RunDetail, Refusal> {
        let request = self.visitor.caller.request(RunRequest { run: self.id.to_owned() });
        Ok(self.console.service.show_run(request).await.map_err(refusal)?.into_inner())
    }

    /// Starts an export, and returns its header, the announced vector and the chunks of that vector.
    async fn export(
        &self,
        request: ExportRequest,
    ) -> Result<(ExportHeader, VectorRef, impl Stream<Item = Result<Chunk, Status>> + Send + use<>), Refusal>
    {
        let request = self.visitor.caller.request(ExportRequest { run: self.id.to_owned(), ..request });
        let mut messages = self.console.service.export_run(request).await.map_err(refusal)?.into_inner();
        let first = messages.try_next().await.map_err(refusal)?.and_then(|message| message.body);
        let Some(export_message::Body::Header(header)) = first else {
            return Err(Refusal::internal("the export has no header"));
        };
        let chunks = messages.try_filter_map(|message| {
            ready(Ok(if let Some(export_message::Body::Chunk(chunk)) = message.body {
                Some(chunk)
            } else {
                None
            }))
        });
        let vector = header.model.clone().unwrap_or_default();
        Ok((header, vector, chunks))
    }

    /// Exports a small vector into memory.
    async fn vector(&self, request: ExportRequest) -> Result<Vec<f32>, Refusal> {
        let (_, vector, mut chunks) = self.export(request).await?;
        let digest = Digest::from_bytes(&vector.digest).map_err(Refusal::internal)?;
        let mut assembler = ChunkAssembler::growing(vector.length as usize, digest);
        while let Some(chunk) = chunks.try_next().await.map_err(refusal)? {
            assembler.push(&chunk).map_err(Refusal::internal)?;
        }
        assembler.finish().map_err(Refusal::internal)
    }

    async fn analysis(&self) -> Result<Report, Refusal> {
        let vector = self.vector(ExportRequest { report: true, ..ExportRequest::default() }).await?;
        Report::from_bytes(proto::analysis::unpack(&vector).map_err(Refusal::internal)?)
            .map_err(Refusal::internal)
    }

    /// Sends the file that `run export` writes. The weights are streamed, because they may not fit into memory.
    async fn model(&self, last: bool) -> Answer {
        let request = ExportRequest { last, ..ExportRequest::default() };
        let (header, weights, chunks) = self.export(request.clone()).await?;
        let mut others = [Vec::new(), Vec::new()];
        for (values, vector) in others.iter_mut().zip([&header.buffers, &header.constants]) {
            if let Some(vector) = vector {
                *values =
                    self.vector(ExportRequest { vector: vector.digest.clone(), ..request.clone() }).await?;
            }
        }
        let digest = Digest::from_bytes(&weights.digest).map_err(Refusal::internal)?;
        let notes = self.summary().map_or_default(|summary| summary.model_metadata());
        let head = model_file::head(&header, digest, &notes).map_err(Refusal::internal)?;
        let values = ModelValues { weights: &[], buffers: &others[0], constants: &others[1] };
        let without_weights = ExportHeader { tensors: Vec::new(), ..header };
        let [_, wide, _, buffers, narrow] =
            model_file::encode(&without_weights, digest, values, &[]).map_err(Refusal::internal)?;
        let [before, after] = [[&head[..], &wide].concat(), [buffers, narrow].concat()].map(Bytes::from);
        let size = (before.len() + after.len()) as u64 + weights.length * 4;
        let file = stream::iter([Ok(before)])
            .chain(verified(chunks, digest, weights.length * 4))
            .chain(stream::iter([Ok(after)]));
        let stem = format!("{}{}", self.id, if last { "-last" } else { "" });
        Ok(console::streamed_download(&stem, "safetensors", size, Body::from_stream(file)))
    }

    async fn html_report(&self, is_analysis: bool) -> Answer {
        let detail = self.detail().await?;
        let summary = detail.summary.clone().unwrap_or_default();
        let mut report = RunReport::new(detail);
        self.summary().inspect(|summary| report.set_summary(summary));
        if report.is_private() {
            let request = self.visitor.caller.request(ReadLedgersRequest { dataset: summary.data.clone() });
            match self.console.service.read_ledgers(request).await {
                Ok(ledgers) => report.set_ledgers(ledgers.into_inner()),
                Err(status) if status.code() == Code::NotFound && summary.committed == 0 => {
                    report.set_ledgers(LedgerList::default());
                }
                Err(status) => {
                    report.add_warning(format!("the privacy ledger could not be read: {}", status.message()));
                }
            }
        }
        if is_analysis && summary.state() == RunState::Finished {
            report.set_analysis(self.analysis().await?);
        }
        let store = Arc::clone(&self.console.service.parts.store);
        let render = move || {
            let (mut next, end) = (0, store.next_sequence(&summary.id)?);
            while next < end {
                let events = store.events_within(&summary.id, next, EVENTS, EVENT_BYTES)?;
                next = events.last().map_or(end, |last| last.sequence + 1);
                for stored in &events {
                    report.add_event(stored.time_ms, &stored.event);
                }
            }
            Ok::<_, StoreError>(report.to_html(Clock::unix_ms() / 1000))
        };
        let page = tokio::task::spawn_blocking(render).await.map_err(Refusal::internal)?;
        Ok(console::download(self.id, "html", page.map_err(Refusal::internal)?))
    }
}

/// Withholds the last chunk unless all `size` bytes have the digest, so that a damaged model is a failed download.
fn verified(
    chunks: impl Stream<Item = Result<Chunk, Status>>,
    digest: Digest,
    size: u64,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let mut hasher = blake3::Hasher::new();
    chunks.map(move |chunk| {
        let data = chunk?.data;
        hasher.update(&data);
        if hasher.count() >= size && *hasher.finalize().as_bytes() != digest.0 {
            tracing::error!(%digest, "a stored model is damaged, so its download was stopped");
            return Err(Status::data_loss("the stored model is damaged"));
        }
        Ok(data)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_model_is_never_sent_completely() {
        for (last, is_complete) in [("cd", true), ("cx", false)] {
            let chunks = stream::iter(["ab", last].map(|data| Ok(proto::chunk::chunk(0, data.into()))));
            let sent: Vec<_> =
                verified(chunks, Digest::hash(b"abcd"), 4).map(|part| part.is_ok()).collect().await;
            assert_eq!(sent, [true, is_complete]);
        }
    }
}
