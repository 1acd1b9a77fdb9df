//! Builds the summary of a run that ends, from its stored log and from what the coordinator knows about its sites.

use crate::{
    aggregation::shared_run::SharedRun,
    fleet::Fleet,
    machine::RoundMachine,
    store::{
        RunRecord, Store, StoreError, StoredRunState, evaluations, event_causes, read_report, summaries,
    },
};
use causes::{Code, LeftOutRows, PublicMessage, RowTally, legacy};
use proto::{
    alert::AlertKind,
    current::RecordReport,
    event::RunEvent,
    spec::{
        ModelSpec,
        schema::{Schema, SchemaContent},
    },
    v1::RunAlert,
};
use std::collections::{BTreeMap, BTreeSet};
use summary::{FinalScores, Participation, ResultSummary};

/// The number of events that are read at a time.
const PAGE: usize = 4_096;
/// The most causes, and characters in a column's name, that are kept from a site's row counts.
const CAUSES_MAX: usize = 8;
const NAME_CHARS: usize = 100;

/// Returns the sites that should take part: those that have the run's data or model, and those that the run file names.
pub(crate) fn expected_sites(fleet: &Fleet, run: &SharedRun) -> BTreeSet<String> {
    let spec = &run.spec;
    let holders = fleet.holders(spec).into_iter();
    let named = spec.cohort.workers.iter().flatten().filter(|entry| !entry.contains('*')).cloned();
    holders
        .chain(named)
        .chain(fleet.ineligible(run).into_keys())
        .filter(|site| !run.without.contains(site))
        .collect()
}

/// Explains why a run with `cohort.require_all` waits for its first round.
pub(crate) fn awaited_sites(fleet: &Fleet, run: &SharedRun, machine: &RoundMachine) -> Option<String> {
    if !machine.members().is_empty() || !proto::spec::internal::requires_all_sites(&run.spec) {
        return None;
    }
    let sites = super::list_workers(
        expected_sites(fleet, run).into_iter().filter(|site| !machine.is_connected(site)),
    )?;
    Some(format!(
        "`cohort.require_all` waits for {sites}; to run without them, list the other sites in `cohort.workers`"
    ))
}

/// Stores the row counts in a site's report, if it has any and the run is of a kind in which sites send them.
pub(crate) fn save_rows(store: &Store, run: &SharedRun, site: &str, report: &RecordReport) {
    if report.read == 0 || run.plan.pipeline().hides_site_metrics() || !run.spec.cohort.selects(site) {
        return;
    }
    let short = |text: &str| text.chars().take(NAME_CHARS).collect();
    let parts = report.left_out.iter().take(CAUSES_MAX);
    let left_out = parts.map(|part| LeftOutRows {
        code: short(&part.code),
        column: short(&part.column),
        rows: part.rows,
    });
    let rows = RowTally {
        read: Some(report.read),
        used: report.used,
        held_out: report.held_out,
        left_out: left_out.collect(),
    };
    if let Err(error) = summaries::save_rows(store, &run.id, site, &rows) {
        tracing::error!(%error, "a site's row counts cannot be written");
    }
}

/// What the actor knows about a run that ends, apart from its store.
#[derive(Debug)]
pub(crate) struct EndedRun {
    pub(crate) record: RunRecord,
    /// The expected sites, and whether each is connected.
    pub(crate) expected: BTreeMap<String, bool>,
    /// The workers that cannot take part, and why.
    pub(crate) ineligible: BTreeMap<String, String>,
    /// The warning about invited sites that have not joined.
    pub(crate) invited: Option<String>,
    pub(crate) quarantined: Vec<String>,
    pub(crate) alerts: Vec<RunAlert>,
}

impl EndedRun {
    /// Reads the run's log and metrics. Call on a blocking thread.
    pub(crate) fn summarise(&self, store: &Store) -> ResultSummary {
        self.read(store).unwrap_or_else(|error| {
            let mut summary = ResultSummary::default();
            summary.warn(
                Code::Unexplained,
                format!("the result is unchecked, because its log cannot be read: {error}"),
            );
            summary
        })
    }

    fn read(&self, store: &Store) -> Result<ResultSummary, StoreError> {
        let (record, spec) = (&self.record, &self.record.spec);
        let (participation, notes) = self.replay(store)?;
        let mut summary = ResultSummary::new(spec, &participation);
        let has_result =
            matches!(record.state, StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. });
        if record.analysis.as_ref().is_some_and(|progress| progress.is_complete) {
            summary.add_report(&read_report(store.blobs(), record.vectors[algorithms::MODEL])?);
        } else if !spec.pipeline().is_analysis() && !matches!(spec.model, ModelSpec::Flat { .. }) {
            summary.add_data_notes(&notes);
            let lines = store.metrics(&record.id)?;
            let is_evaluated = |line: &&proto::event::RoundMetrics| {
                line.has_federated_scores()
                    || line.eval_loss.or(line.eval_accuracy).is_some()
                    || !line.eval_metrics.is_empty()
            };
            let last = lines.iter().rfind(is_evaluated);
            let evaluation = last.and_then(|line| evaluations::read(store, &record.id, line.round));
            let mut scores =
                last.map(|line| FinalScores::from_round(line, evaluation.as_ref())).unwrap_or_default();
            scores.classes = spec.data.schema.as_ref().map(Schema::classes).unwrap_or_default();
            self.add_rows(
                &mut summary,
                &participation,
                &summaries::read_rows(store, &record.id)?,
                scores.rows,
            );
            summary.check_progress(spec, &lines, &scores);
            if has_result {
                summary.assess(spec, &scores);
                if let Some(line) = last.filter(|line| line.round + spec.evaluation.every < record.round) {
                    summary.warn(
                        Code::ScoresIncomplete,
                        format!("the scores are those of round {}, not of the final model", line.round),
                    );
                }
            } else if record.round > 0 {
                summary.assess(spec, &scores);
                summary.warn(
                    Code::EndedEarly,
                    format!("the run ended after {} of its {} rounds", record.round, spec.rounds),
                );
            }
        }
        if let Some(text) = &self.invited {
            summary.warn(Code::SitesMissing, text);
        }
        self.add_alerts(&mut summary);
        Ok(summary)
    }

    /// Returns the part that each site took, and the notes on the schema.
    fn replay(&self, store: &Store) -> Result<(Participation, Vec<String>), StoreError> {
        let record = &self.record;
        let (mut participation, mut schema_notes, mut next) = (Participation::default(), Vec::new(), 0);
        while let events @ [.., last] = &store.events(&record.id, next, PAGE)?[..] {
            next = last.sequence + 1;
            for stored in events {
                participation.observe(&stored.event, event_causes::decline(store, &record.id, stored));
                if let RunEvent::SchemaAgreed { notes, .. } = &stored.event {
                    schema_notes.clone_from(notes);
                }
            }
        }
        for (site, why) in &self.ineligible {
            participation.explain(site, PublicMessage::new(Code::Ineligible, why));
        }
        for site in &self.quarantined {
            participation.expect_quarantined(site);
        }
        for site in &record.members {
            participation.expect(site);
            if record.spec.pipeline().is_evaluation() {
                participation.record(site, 1, 1);
            }
        }
        for (site, is_connected) in &self.expected {
            if !record.members.contains(site) {
                participation.expect_absent(site);
            } else if !is_connected {
                participation.expect_disconnected(site);
            }
        }
        Ok((participation, schema_notes))
    }

    /// Adds the sites' rows. A site reports its counts only if it leaves rows out.
    fn add_rows(
        &self,
        summary: &mut ResultSummary,
        participation: &Participation,
        reports: &BTreeMap<String, RowTally>,
        evaluated: Option<u64>,
    ) {
        let spec = &self.record.spec;
        if spec.pipeline().hides_site_metrics()
            || participation.contributors().all(|(_, examples)| examples <= 1)
        {
            return;
        }
        let mut rows = RowTally { read: Some(0), ..RowTally::default() };
        for (site, examples) in participation.contributors() {
            let report = reports.get(site);
            rows.used = rows.used.saturating_add(examples);
            rows.read = rows
                .read
                .zip(report.and_then(|report| report.read))
                .map(|(all, own)| all.saturating_add(own));
            let Some(report) = report else { continue };
            summary.check_rows(site, &RowTally { used: examples, ..report.clone() });
            rows.held_out = rows.held_out.saturating_add(report.held_out);
            report.left_out.iter().cloned().for_each(|part| rows.add_left_out(part));
        }
        let is_table = spec
            .data
            .schema
            .as_ref()
            .is_some_and(|schema| matches!(schema.content(), SchemaContent::Table(_)));
        if rows.read.is_none() {
            rows.held_out = evaluated.filter(|_| is_table).unwrap_or(0);
        }
        // Each site's balance is already checked, and names the site.
        rows.read = rows.read.filter(|read| *read == rows.explained());
        summary.set_rows(rows);
    }

    fn add_alerts(&self, summary: &mut ResultSummary) {
        let mismatches = [
            AlertKind::ShardConflict,
            AlertKind::DataMismatch,
            AlertKind::RecordsIncomplete,
            AlertKind::CodeMismatch,
        ];
        let found = self.alerts.iter().filter(|alert| mismatches.iter().any(|kind| alert.is(*kind)));
        let is_known = |text: &str| {
            // A long warning lists only its first findings.
            let code = legacy::note(&format!("{}{text}", legacy::WARNING));
            summary
                .warnings
                .iter()
                .any(|warning| warning.text.contains(text) || code.is_some_and(|code| warning.cause.is(code)))
        };
        let new: Vec<&str> =
            found.map(|alert| alert.detail.as_str()).filter(|text| !is_known(text)).collect();
        summary.warn_about_all(new.into_iter().map(|text| (Code::SetupMismatch, text)));
        let mut unscored =
            self.alerts.iter().filter(|alert| alert.is(AlertKind::MetricMissing) && !alert.worker.is_empty());
        if let Some(first) = unscored.next() {
            let others = Some(unscored.count()).filter(|others| *others > 0);
            let text = first.detail.clone()
                + &others.map(|others| format!("; {others} more sites have none")).unwrap_or_default();
            // The scores are the whole result of a run that only evaluates.
            summary.report(self.record.spec.pipeline().is_evaluation(), Code::ScoresIncomplete, text);
        }
    }
}
