//! Controls what leaves the site.
//!
//! Everything that depends on the site's records is written to the disclosure record before a job sends it.
//! Failure messages are reduced to what the owner allows.

use super::{JobError, blocking_trainer::spec_error, privacy_account::PrivacySpent};
use crate::{
    Config,
    admission::{AdmittedJob, JobKind, admit},
    disclosures::{Disclosure, DisclosureKind, DisclosureLog},
};
use proto::{
    digest::Digest,
    names::RunId,
    spec::{
        ModelSpec, RunSpec,
        plan::{RunPlan, Target},
    },
    v1::{self, DeclineReason},
};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::task::spawn_blocking;

/// The only message that a site which hides failures sends about a failure that may depend on its data.
pub(super) const HIDDEN_FAILURE: &str =
    "this site cannot do the job; its owner finds the cause in the worker's log";

/// Admits jobs and records what they disclose.
pub(super) struct DisclosureGateway {
    config: Arc<Config>,
    log: Arc<Mutex<DisclosureLog>>,
}

/// Proof that a job was admitted. A job needs it to record, and therefore to send, anything.
#[derive(Clone)]
pub(super) struct JobPermit {
    config: Arc<Config>,
    log: Arc<Mutex<DisclosureLog>>,
    run: RunId,
    /// `None` before the first round.
    round: Option<u64>,
    pub(super) plan: RunPlan,
    submitter: Option<String>,
}

/// A disclosure that is about to be sent.
#[derive(Debug)]
pub(super) struct PendingDisclosure {
    kind: DisclosureKind,
    bytes: u64,
    digest: Digest,
    spent: Option<PrivacySpent>,
    text: Option<String>,
}

impl PendingDisclosure {
    /// Describes a release of vectors by their size and digest.
    pub(super) fn vectors(
        kind: DisclosureKind,
        bytes: u64,
        digest: Digest,
        spent: Option<PrivacySpent>,
    ) -> Self {
        Self { kind, bytes, digest, spent, text: None }
    }

    /// Describes the release of an evaluation report.
    pub(super) fn scores(report: &v1::EvaluationReport) -> Self {
        let v1::EvaluationReport { predictions, correct, loss_sum, .. } = report;
        let mut parts = vec![format!("{predictions} predictions, {correct} correct, summed loss {loss_sum}")];
        parts.extend(report.metrics.iter().map(|metric| metric.name.clone()));
        let others = [
            (report.personal.is_some(), "scores of the personal model"),
            (!report.confusion.is_empty(), "confusion matrix"),
            (!report.calibration.is_empty(), "calibration sums"),
            (!report.scores.is_empty(), "score histograms"),
        ];
        parts.extend(others.into_iter().filter(|(is_sent, _)| *is_sent).map(|(_, name)| name.to_owned()));
        let encoded = proto::metrics::encode_report(report);
        let text = Some(parts.join("; "));
        let digest = Digest::hash(&encoded);
        Self { kind: DisclosureKind::Scores, bytes: encoded.len() as u64, digest, spent: None, text }
    }

    /// Describes a release of text. The disclosure record keeps a copy.
    pub(super) fn text(kind: DisclosureKind, text: &str) -> Self {
        let digest = Digest::hash(text.as_bytes());
        Self { kind, bytes: text.len() as u64, digest, spent: None, text: Some(text.to_owned()) }
    }
}

impl DisclosureGateway {
    pub(super) fn new(config: &Config) -> Self {
        let log = Arc::new(Mutex::new(DisclosureLog::new(&config.state_dir)));
        Self { config: Arc::new(config.clone()), log }
    }

    /// Admits a job or returns the refusal.
    pub(super) fn admit(
        &self,
        run: &RunId,
        round: u64,
        spec: &Arc<RunSpec>,
        kind: JobKind,
    ) -> Result<JobPermit, JobError> {
        let AdmittedJob { submitter } = admit(&self.config, run, spec, kind)
            .map_err(|refusal| JobError::Declined(refusal.reason, refusal.detail))?;
        let is_in_round = matches!(kind, JobKind::Training | JobKind::Evaluation);
        Ok(JobPermit {
            config: Arc::clone(&self.config),
            log: Arc::clone(&self.log),
            run: run.clone(),
            round: is_in_round.then_some(round),
            plan: RunPlan::from_validated(Arc::clone(spec), Target::Coordinator).map_err(spec_error)?,
            submitter,
        })
    }
}

impl JobPermit {
    /// Returns the kind of disclosure that the job's upload is.
    pub(super) fn upload_kind(&self) -> DisclosureKind {
        if self.plan.pipeline().is_analysis() { DisclosureKind::Answer } else { DisclosureKind::Update }
    }

    /// Writes a release to the disclosure record. It must not be sent if that fails.
    pub(super) async fn record(&self, release: PendingDisclosure) -> Result<(), JobError> {
        // A benchmark's `flat` model discloses nothing at a worker without data.
        if matches!(self.plan.spec().model, ModelSpec::Flat { .. }) && self.config.datasets.is_empty() {
            return Ok(());
        }
        let permit = self.clone();
        let written = spawn_blocking(move || permit.write(release)).await.map_err(|_| JobError::Cancelled)?;
        written.map_err(|error| {
            let folder = self.config.state_dir.display();
            tracing::error!(%error, "cannot write the disclosure record in {folder}; nothing is sent until it can");
            JobError::Declined(DeclineReason::State, "this worker cannot write its disclosure record".to_owned())
        })
    }

    /// Converts a failure that may depend on the data into the refusal that the owner allows, and records
    /// that refusal.
    pub(super) async fn disclose(&self, ended: JobError) -> JobError {
        let JobError::Failed(reason, detail) = ended else { return ended };
        let (reason, detail) = if self.config.hides_failures() {
            tracing::warn!(run = %self.run, cause = detail, "the job failed; the cause stays at this site");
            (DeclineReason::Data, HIDDEN_FAILURE.to_owned())
        } else {
            (reason, detail)
        };
        let recorded = self.record(PendingDisclosure::text(DisclosureKind::Failure, &detail)).await;
        recorded.err().unwrap_or(JobError::Declined(reason, detail))
    }

    fn write(&self, release: PendingDisclosure) -> std::io::Result<()> {
        let PendingDisclosure { kind, bytes, digest, spent, mut text } = release;
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let run_file = self.plan.spec().to_json();
        log.store(&run_file)?;
        if let Some(statistics) = text.take_if(|_| kind == DisclosureKind::Statistics) {
            log.store(&statistics)?;
        }
        log.append(&Disclosure {
            time: super::unix_time(),
            coordinator: self.config.coordinator.clone(),
            run: self.run.to_string(),
            round: self.round,
            kind,
            data: self.config.ledger_name(self.plan.spec()),
            run_file: Digest::hash(run_file.as_bytes()),
            submitter: self.submitter.clone(),
            bytes,
            digest,
            masked: matches!(kind, DisclosureKind::Update | DisclosureKind::Answer)
                && self.plan.pipeline().is_masked(),
            epsilon: spent.map(|spent| spent.epsilon),
            delta: spent.map(|spent| spent.delta),
            message: text,
        })
    }
}
