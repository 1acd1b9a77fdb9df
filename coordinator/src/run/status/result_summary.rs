//! Gathers the facts for the summary of a run that ends, from its stored log and from what the coordinator knows about its sites.

use crate::store::{RunRecord, Store, StoreError, StoredRunState, evaluations, read_report, summaries};
use causes::{Code, Note, PublicMessage};
use proto::{
    alert::AlertKind,
    event::{RoundMetrics, RunEvent},
    v1::RunAlert,
};
use std::collections::{BTreeMap, BTreeSet};
use summary::{
    DataFacts, Fact, FinalScores, ModelFacts, Outcome, Participation, Reader, Reason, ResultSummary,
    RunFacts, SiteFacts, summarise,
};

/// The number of events that are read at a time.
const PAGE: usize = 4_096;

/// What the actor knows about a run that ends, apart from its store.
#[derive(Debug)]
pub(crate) struct EndedRun {
    pub(crate) record: RunRecord,
    /// The expected sites, and whether each is connected.
    pub(crate) expected: BTreeMap<String, bool>,
    /// The workers that cannot take part, and why.
    pub(crate) ineligible: BTreeMap<String, String>,
    /// The expected sites that have an invitation, but have never connected.
    pub(crate) invited: BTreeSet<String>,
    pub(crate) quarantined: Vec<String>,
    pub(crate) alerts: Vec<RunAlert>,
}

impl EndedRun {
    /// Reads the run's log and metrics. Call on a blocking thread.
    pub(crate) fn summarise(&self, store: &Store) -> ResultSummary {
        self.read(store).unwrap_or_else(|error| {
            let text = format!("the result is unchecked, because its log cannot be read: {error}");
            let facts = RunFacts {
                reader: Reader::Operator,
                participation: Participation::default(),
                data: DataFacts::Reported(BTreeMap::new()),
                notes: vec![Note::warning(Code::Unexplained, text)],
                is_schema_negotiated: false,
                outcome: Outcome::Nothing,
            };
            summarise(&self.record.spec, facts)
        })
    }

    fn read(&self, store: &Store) -> Result<ResultSummary, StoreError> {
        let (record, spec) = (&self.record, &self.record.spec);
        let (participation, schema_notes) = self.replay(store)?;
        // A private survey compares no sites.
        let is_schema_negotiated = schema_notes.is_some() && !spec.pipeline().is_private();
        let mut notes = schema_notes.unwrap_or_default();
        notes.extend(summaries::read_differences(store, &record.id)?);
        let sites = summaries::read_facts(store, &record.id, usize::MAX)?;
        notes.extend(self.setup_notes(&notes, &sites));
        let (report, lines);
        let outcome = if record.analysis.as_ref().is_some_and(|progress| progress.is_complete) {
            report = read_report(store.blobs(), record.vectors[algorithms::MODEL])?;
            Outcome::Report(&report)
        } else if spec.pipeline().is_analysis() {
            Outcome::Nothing
        } else {
            lines = store.metrics(&record.id)?;
            Outcome::Model(Box::new(self.model_facts(store, &lines)))
        };
        let data = DataFacts::Reported(sites);
        Ok(summarise(
            spec,
            RunFacts { reader: Reader::Operator, participation, data, notes, is_schema_negotiated, outcome },
        ))
    }

    fn model_facts<'a>(&self, store: &Store, lines: &'a [RoundMetrics]) -> ModelFacts<'a> {
        let record = &self.record;
        let has_result =
            matches!(record.state, StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. });
        let selected = summary::SelectedRound::new(&record.spec, &record.selected.selection);
        let last = summary::scored_round(lines, selected.map(|selected| selected.round));
        let is_latest = last == summary::scored_round(lines, None);
        let evaluation = last.and_then(|line| evaluations::read(store, &record.id, line.round));
        let scores = last.and_then(|line| FinalScores::for_result(&record.spec, line, evaluation.as_ref()));
        // The last round is evaluated whatever the interval.
        let interval = if record.round == record.spec.rounds { 1 } else { record.spec.evaluation.every };
        let gaps =
            self.alerts.iter().filter(|alert| alert.is(AlertKind::MetricMissing) && !alert.worker.is_empty());
        let empty_evaluations = lines
            .iter()
            .filter(|line| record.spec.evaluation.federated && !line.has_federated_scores())
            .filter_map(|line| Some((line.round, evaluations::read(store, &record.id, line.round)?)))
            .filter(|(_, found)| found.figures.is_empty())
            .map(|(round, found)| (round, found.unscored));
        ModelFacts {
            empty_evaluations: empty_evaluations.collect(),
            selected,
            rounds: Fact::Known(lines),
            ended_after: (!has_result).then_some(record.round),
            scores: scores.map_or(Fact::Unknown(Reason::NotEvaluated), Fact::Known),
            outdated_round: last
                .map(|line| line.round)
                .filter(|round| selected.is_none() && round + interval < record.round),
            // Without figures from the sites, the scores are the coordinator's own.
            unscored: evaluation
                .filter(|found| !found.figures.is_empty())
                .map_or_default(|found| found.unscored),
            score_gaps: gaps.filter(|_| is_latest).map(|alert| alert.detail.clone()).collect(),
            own_models: None,
        }
    }

    /// Returns the alerts about shards and headers, and others that do not follow from the `known` notes or from `sites`.
    fn setup_notes(&self, known: &[Note], sites: &BTreeMap<String, SiteFacts>) -> Vec<Note> {
        let is_new = |alert: &&RunAlert| {
            alert.is(AlertKind::ShardConflict)
                || (alert.is(AlertKind::DataMismatch) && known.iter().all(|note| note.text() != alert.detail))
                // An older coordinator stored only the alert.
                || (alert.is(AlertKind::CodeMismatch) && sites.values().all(|facts| facts.code.known().is_none()))
        };
        self.alerts
            .iter()
            .filter(is_new)
            .map(|alert| Note::warning(Code::SetupMismatch, &alert.detail))
            .collect()
    }

    /// Returns the part that each site took, and the notes on the schema if it was negotiated.
    fn replay(&self, store: &Store) -> Result<(Participation, Option<Vec<Note>>), StoreError> {
        let record = &self.record;
        let (mut participation, mut schema_notes, mut next) = (Participation::default(), None, 0);
        while let events @ [.., last] = &store.events(&record.id, next, PAGE)?[..] {
            next = last.sequence + 1;
            for stored in events {
                participation.observe(&stored.event);
                if let RunEvent::SchemaAgreed { typed_notes, .. } = &stored.event {
                    schema_notes = Some(typed_notes.clone());
                }
            }
        }
        participation.compared.extend(record.history.comparison.iter().flat_map(|known| known.sites.clone()));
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
            if self.invited.contains(site) {
                participation.expect_invited(site);
            } else if !record.members.contains(site) {
                participation.expect_absent(site);
            } else if !is_connected {
                participation.expect_disconnected(site);
            }
        }
        Ok((participation, schema_notes))
    }
}
