//! Controls what leaves the site.
//!
//! A job describes each result to [`JobPermit::release`], which applies the owner's policy, writes the disclosure record
//! and returns the result as [`Checked`]. Nothing else can create that type.
//! A failure is a [`Message`] until [`JobPermit::public_failure`] selects the arguments that the owner allows.

use super::{
    JobError,
    check::{self, CheckDepth},
    description::{Contents, Description},
    privacy_account::PrivacySpent,
    spec_error,
};
use crate::{
    Config,
    admission::{AdmittedJob, JobKind, admit_on, all_refusals},
    config::policy::{AllowedChecks, SitePolicy},
    consent::{self, ConsentVerdict},
    disclosures::{Disclosure, DisclosureKind, DisclosureLog},
};
use algorithms::evaluation::ScorePolicy;
use analyses::{
    SiteRules,
    disclosure::{Figure, SiteLimits, Violation},
};
use causes::{Code, Message, PublicMessage};
use platform::sync::lock;
use proto::{
    digest::Digest,
    v1::{CheckFinding, DeclineReason, SiteCheckRequest, worker_message::Body},
};
use spec::{
    ModelSpec, RunSpec,
    names::RunId,
    plan::{RunPlan, Target},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};
use tokio::task::spawn_blocking;

/// Admits jobs and records what they disclose.
#[derive(Clone)]
pub struct DisclosureGateway {
    target: Target,
    config: Arc<Config>,
    /// The policy of `config`. A damaged one refuses every job.
    policy: Arc<SitePolicy>,
    log: Arc<Mutex<DisclosureLog>>,
    checked: CheckedRuns,
}

/// The digests of the runs whose expressions have passed, so that not every round reads the table.
type CheckedRuns = Arc<Mutex<BTreeSet<Digest>>>;

/// Proof that a job was admitted. A job needs it to record, and therefore to send, anything.
#[derive(Clone)]
pub struct JobPermit {
    config: Arc<Config>,
    policy: Arc<SitePolicy>,
    log: Arc<Mutex<DisclosureLog>>,
    checked: CheckedRuns,
    pub run: RunId,
    /// The rules for the job's figures. `None` if the owner has no minimum, or if noise replaces it.
    rules: Option<SiteLimits>,
    /// `None` before the first round.
    round: Option<u64>,
    pub plan: RunPlan,
    kind: JobKind,
    hides_failures: bool,
    submitter: Option<String>,
    /// The coordinator's address, or the peers or the identity that a peer sends to.
    recipient: String,
}

/// A payload that has passed the disclosure check and is in the disclosure record.
#[derive(Debug)]
pub struct Checked<T>(T);

impl<T> Checked<T> {
    pub fn into_inner(self) -> T {
        self.0
    }
}

/// A disclosure that is about to be sent.
#[derive(Debug)]
pub struct PendingDisclosure {
    kind: DisclosureKind,
    bytes: u64,
    digest: Digest,
    spent: Option<PrivacySpent>,
    text: Option<String>,
}

impl PendingDisclosure {
    /// Describes a release of vectors by their size and digest.
    pub fn vectors(kind: DisclosureKind, bytes: u64, digest: Digest, spent: Option<PrivacySpent>) -> Self {
        Self { kind, bytes, digest, spent, text: None }
    }

    /// Describes the release of an evaluation report.
    pub fn scores(report: &proto::v1::EvaluationReport) -> Self {
        let proto::v1::EvaluationReport { predictions, correct, loss_sum, .. } = report;
        let mut parts = vec![format!("{predictions} predictions, {correct} correct, summed loss {loss_sum}")];
        parts.extend(report.metrics.iter().map(|metric| metric.name.clone()));
        let mut metrics = algorithms::evaluation::Metrics::default();
        proto::metrics::read_extras(&mut metrics, &report.metric_extras);
        let others = [
            (report.personal.is_some(), "scores of the personal model"),
            (!report.confusion.is_empty(), "confusion matrix"),
            (!report.calibration.is_empty(), "calibration sums"),
            (metrics.scores().any(|(_, counts)| !counts.histograms.is_empty()), "score histograms"),
        ];
        parts.extend(others.into_iter().filter(|(is_sent, _)| *is_sent).map(|(_, name)| name.to_owned()));
        let encoded = proto::metrics::encode_current(report);
        let text = Some(parts.join("; "));
        let digest = Digest::hash(&encoded);
        Self { kind: DisclosureKind::Scores, bytes: encoded.len() as u64, digest, spent: None, text }
    }

    /// Describes the release of a report with an offer, or with masked or noised sums.
    pub fn score_sums(report: &proto::v1::EvaluationReport, spent: Option<PrivacySpent>) -> Self {
        let encoded = proto::metrics::encode_current(report);
        Self::vectors(DisclosureKind::Scores, encoded.len() as u64, Digest::hash(&encoded), spent)
    }

    /// Adds a description of the content for the owner.
    #[must_use]
    pub fn described(self, text: String) -> Self {
        Self { text: Some(text), ..self }
    }

    /// Describes a release of text. The disclosure record keeps a copy.
    pub fn text(kind: DisclosureKind, text: &str) -> Self {
        let digest = Digest::hash(text.as_bytes());
        Self { kind, bytes: text.len() as u64, digest, spent: None, text: Some(text.to_owned()) }
    }

    /// Describes the statistics before a run. `spent` is the ledger's total if they have noise.
    pub fn statistics(text: &str, spent: Option<PrivacySpent>) -> Self {
        Self { spent, ..Self::text(DisclosureKind::Statistics, text) }
    }
}

impl DisclosureGateway {
    pub fn new(config: &Config, target: Target) -> Self {
        let log = Arc::new(Mutex::new(DisclosureLog::new(&config.state_dir)));
        let policy = config.policy.clone().into();
        Self { target, config: Arc::new(config.clone()), policy, log, checked: CheckedRuns::default() }
    }

    /// Returns a gateway that writes to the same record, but admits jobs under another configuration.
    #[must_use]
    pub fn with_config(&self, config: Arc<Config>) -> Self {
        Self { policy: config.policy.clone().into(), config, ..self.clone() }
    }

    /// Admits a job or returns the refusal.
    pub fn admit(
        &self,
        run: &RunId,
        round: u64,
        spec: &Arc<RunSpec>,
        kind: JobKind,
    ) -> Result<JobPermit, JobError> {
        let permit = self.permit(run, round, spec, kind)?;
        let AdmittedJob { submitter } = admit_on(&self.config, &permit.policy, run, &permit.plan, kind)
            .map_err(|(reason, message)| JobError::Declined(reason, message))?;
        let is_planned =
            round < spec.rounds && algorithms::evaluation::is_due(spec.evaluation.every, round, spec.rounds);
        if kind == JobKind::Evaluation && spec.pipeline().hides_site_metrics() && !is_planned {
            return Err(JobError::declined(
                DeclineReason::Spec,
                format!("the run file has no evaluation after round {round}"),
            ));
        }
        // A peer counts its rounds itself, and never repeats a finished run.
        if self.target != Target::Peer {
            consent::record_job(&self.config, run, spec, round, kind)
                .map_err(|why| JobError::Declined(DeclineReason::Privacy, why))?;
        }
        permit.note_rows()?;
        Ok(JobPermit { submitter, ..permit })
    }

    /// Admits a check of a run file, which replies even if the run would be refused. The caller must not read more than
    /// the returned depth allows. Call on a blocking thread.
    pub fn admit_check(
        &self,
        id: &RunId,
        spec: &Arc<RunSpec>,
        kind: JobKind,
        request: SiteCheckRequest,
    ) -> Result<(JobPermit, Vec<CheckFinding>, CheckDepth), JobError> {
        // A repeated check has the same id, but the table may have changed.
        let mut permit =
            JobPermit { round: None, checked: CheckedRuns::default(), ..self.permit(id, 0, spec, kind)? };
        let refusals = all_refusals(&self.config, &permit.policy, id, &permit.plan, kind);
        let consent = consent::for_check(
            &self.config,
            id,
            spec,
            request.signature,
            request.requests_approval && refusals.is_empty(),
        );
        let (findings, depth) =
            check::check_settings(&self.config, &permit.policy, id, &permit.plan, &refusals, &consent);
        if let ConsentVerdict::Accepted { submitter } = consent {
            permit.submitter = submitter.map(|key| key.to_string());
        }
        let names_causes = permit.policy.checks == AllowedChecks::Causes;
        if depth == CheckDepth::Rows {
            JobPermit { kind: JobKind::Schema, ..permit.clone() }.note_rows()?;
        }
        permit.hides_failures = depth != CheckDepth::Rows || (permit.hides_failures && !names_causes);
        Ok((permit, findings, depth))
    }

    /// Writes an admitted catalogue entry to the disclosure record. Call on a blocking thread.
    pub fn record_catalogue_entry(&self, entry: &proto::v1::CatalogueEntry) -> std::io::Result<()> {
        let json = serde_json::to_string(entry)?;
        let digest = Digest::hash(json.as_bytes());
        let disclosure = Disclosure {
            time: super::unix_time(),
            coordinator: self.config.coordinator.clone(),
            run: super::catalogue::RUN.to_owned(),
            round: None,
            kind: DisclosureKind::Statistics,
            data: entry.dataset.clone(),
            run_file: digest,
            submitter: None,
            bytes: json.len() as u64,
            digest,
            masked: false,
            epsilon: None,
            delta: None,
            message: Some(format!(
                "a catalogue entry, {}",
                if entry.declared { "as declared" } else { "read from the data" }
            )),
        };
        let columns = Some(entry.columns.iter().map(|column| column.name.clone()).collect());
        let notes = entry.budget.map(|_| "the remaining budget is kept up to date".to_owned());
        let description = Description { columns, notes: Vec::from_iter(notes), ..Description::default() };
        let mut log = lock(&self.log);
        log.store(&json)?;
        log.append_described(disclosure, description, None)
    }

    /// Records the logs that the owner has released, and returns them for sending. Call on a blocking thread.
    pub fn released_logs(&self) -> Vec<Checked<Body>> {
        let release = |(run, spec, text): (RunId, RunSpec, String)| {
            let permit =
                JobPermit { round: None, ..self.permit(&run, 0, &Arc::new(spec), JobKind::Training).ok()? };
            let disclosure = PendingDisclosure::text(DisclosureKind::Failure, &text);
            let contents = Contents::without_figures("the log of delivered code, which the owner released");
            let log = Body::Log(proto::v1::ReleasedLog { run: run.to_string(), text });
            let checked = permit.release_blocking(log, disclosure, contents).ok()?;
            super::code::unqueue_log(&self.config, &run).ok().map(|()| checked)
        };
        super::code::queued_logs(&self.config).into_iter().filter_map(release).collect()
    }

    fn permit(
        &self,
        run: &RunId,
        round: u64,
        spec: &Arc<RunSpec>,
        kind: JobKind,
    ) -> Result<JobPermit, JobError> {
        let is_in_round = matches!(kind, JobKind::Training | JobKind::Evaluation);
        let policy = Arc::clone(&self.policy);
        let plan = RunPlan::from_validated(Arc::clone(spec), self.target).map_err(spec_error)?;
        // Only the answers of an analysis are checked again after pooling.
        let is_answer = kind == JobKind::Training && plan.pipeline().is_analysis();
        let rules = if is_answer {
            policy.limits(spec)
        } else {
            SiteLimits::new(SiteRules { min_count: policy.min_records, allows_small_counts: false })
        };
        let is_noised =
            kind == JobKind::Training || kind == JobKind::Evaluation && plan.private_evaluation().is_some();
        let is_exempt = is_noised && policy.is_exempt_by_noise(spec);
        Ok(JobPermit {
            rules: (policy.min_records > 1 && !is_exempt).then_some(rules),
            config: Arc::clone(&self.config),
            policy,
            log: Arc::clone(&self.log),
            checked: Arc::clone(&self.checked),
            run: run.clone(),
            round: is_in_round.then_some(round),
            plan,
            kind,
            hides_failures: self.config.hides_failures(),
            submitter: None,
            recipient: self.config.coordinator.clone(),
        })
    }
}

impl JobPermit {
    /// Records that the job may use every row, unless it sends only screened answers or a description without sums.
    fn note_rows(&self) -> Result<(), JobError> {
        let pipeline = self.plan.pipeline();
        let is_exact = pipeline.is_analysis() && !pipeline.is_private();
        let is_screened = is_exact && (self.kind == JobKind::Training || pipeline.is_masked());
        super::left_out::note_job(&self.config, self.plan.spec(), is_screened)
            .map_err(|error| JobError::declined(DeclineReason::State, error.without_cells()))
    }

    /// Returns the initial weights that the run's signature names.
    pub fn signed_weights(&self) -> Result<Option<proto::signature::SignedWeights>, JobError> {
        consent::signed_weights(&self.config, &self.run, self.plan.spec())
            .map_err(|why| JobError::Declined(DeclineReason::Privacy, why))
    }

    /// Refuses this job and the run's later ones, because the run did not start from the `signed` weights.
    pub fn refuse_weights(&self, signed: proto::signature::SignedWeights) -> JobError {
        JobError::Declined(
            DeclineReason::Privacy,
            consent::record_weight_mismatch(&self.config, &self.run, signed),
        )
    }

    /// Names the one recipient of the job's releases.
    #[must_use]
    pub fn sending_to(self, recipient: String) -> Self {
        Self { recipient, ..self }
    }

    /// Returns false for a benchmark's `flat` model at a site without data, which discloses nothing.
    pub fn discloses(&self) -> bool {
        !(matches!(self.plan.spec().model, ModelSpec::Flat { .. }) && self.config.datasets.is_empty())
    }

    /// Checks the rows and variables that the run selects from a table. It may read the table, and so blocks.
    pub fn check_selection(&self) -> Result<(), JobError> {
        let spec = self.plan.spec();
        if spec::Cohort::for_run(spec).is_empty() && !spec::names_site(spec) {
            return Ok(());
        }
        let digest = Digest::hash(format!("{} {}", self.run, spec.to_json()).as_bytes());
        let mut checked = lock(&self.checked);
        if !checked.contains(&digest) {
            super::expressions::check_table(&self.config, &self.policy, &self.run, spec, true)?;
            checked.insert(digest);
        }
        Ok(())
    }

    /// Returns whether any figure of this job can break the policy.
    pub fn has_minimum(&self) -> bool {
        self.rules.is_some()
    }

    pub(crate) fn allows(&self, figure: &Figure) -> bool {
        self.check(std::slice::from_ref(figure)).is_ok()
    }

    /// Returns whether the table has a `person` column, so that the minimum counts people instead of rows.
    pub(crate) fn counts_people(&self) -> bool {
        Description::planned(&self.config, self.plan.spec()).person_column.is_some()
    }

    pub(crate) fn score_policy(&self) -> ScorePolicy {
        self.policy.score_histograms
    }

    /// Returns `min_records` if it applies to the total of this run's evaluations, instead of to this site.
    pub(crate) fn pooled_minimum(&self) -> Option<u64> {
        let pipeline = self.plan.pipeline();
        (self.score_policy() == ScorePolicy::Pooled && pipeline.is_masked() && !pipeline.is_private())
            .then_some(self.policy.min_records)
    }

    /// Returns what lets the check of a secure run compare the sites' masking secrets, or else nothing.
    pub fn secret_tag(&self) -> String {
        let secure = self.config.secure.as_ref().filter(|_| self.plan.spec().secure.is_some());
        secure.map_or_default(|secure| secure.secret.tag(self.run.as_str()))
    }

    /// Applies the owner's policy to figures. The message does not reveal their counts.
    pub fn check(&self, figures: &[Figure]) -> Result<(), JobError> {
        let Some(limits) = self.rules else { return Ok(()) };
        let found = figures.iter().find_map(|figure| Some((figure.label(), limits.check(figure).err()?)));
        let message = match found {
            None => return Ok(()),
            Some((what, Violation::TooFewPeople)) => {
                let has_people = self.counts_people();
                Message::new(Code::TooFewRecords)
                    .public("minimum", limits.rules.min_count)
                    .public("counted", format!("{}{what}", if has_people { "people with " } else { "" }))
            }
            Some((what, _)) => Message::from_text(
                Code::TooFewRecords,
                format!("single {what} could be read off (`policy.min_records`)"),
            ),
        };
        Err(JobError::Failed(DeclineReason::Data, message))
    }

    /// Checks a result's contents and writes them to the disclosure record. Only then can the payload be sent.
    pub async fn release<T: Send + 'static>(
        &self,
        payload: T,
        disclosure: PendingDisclosure,
        contents: Contents,
    ) -> Result<Checked<T>, JobError> {
        if !self.discloses() {
            return Ok(Checked(payload));
        }
        let permit = self.clone();
        spawn_blocking(move || permit.release_blocking(payload, disclosure, contents))
            .await
            .map_err(|_| JobError::Cancelled)?
    }

    /// Like [`Self::release`], on a thread that may block.
    pub fn release_blocking<T>(
        &self,
        payload: T,
        disclosure: PendingDisclosure,
        contents: Contents,
    ) -> Result<Checked<T>, JobError> {
        self.check(&contents.figures)?;
        self.write(disclosure, contents).map(|()| Checked(payload)).map_err(|error| {
            let folder = self.config.state_dir.display();
            tracing::error!(%error, "cannot write the disclosure record in {folder}; nothing is sent until it can");
            if platform::fs::mentions_lack_of_space(&error.to_string()) {
                JobError::Declined(DeclineReason::State, Message::new(Code::SiteDiskFull).into_public())
            } else {
                JobError::declined(DeclineReason::State, "this worker cannot write its disclosure record".to_owned())
            }
        })
    }

    /// Converts a failure that may depend on the data into the refusal that the owner allows, and records
    /// that refusal.
    pub async fn disclose(&self, ended: JobError) -> JobError {
        let JobError::Failed(reason, failure) = ended else { return ended };
        // After any other failure, the table may not fit in memory. Evaluations can fail in every round.
        let reads_header =
            self.hides_failures && reason == DeclineReason::Data && self.kind != JobKind::Evaluation;
        let cause = if reads_header { self.inspect(check::public_cause).await.ok().flatten() } else { None };
        let local = failure.local_text();
        let (reason, message) = self.public_failure(reason, &failure);
        let message = cause.unwrap_or(message);
        let mut contents = Contents::without_figures("only this message was sent");
        contents.local_cause = Some(local).filter(|local| *local != message.text);
        let recorded =
            self.release((), PendingDisclosure::text(DisclosureKind::Failure, &message.text), contents).await;
        recorded.err().unwrap_or(JobError::Declined(reason, message))
    }

    /// Passes on facts of which none depends on the site's records. They need no entry in the disclosure record.
    pub(crate) fn without_records(facts: summary::SiteFacts) -> Checked<summary::SiteFacts> {
        Checked(facts)
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn kind(&self) -> JobKind {
        self.kind
    }

    pub fn hides_failures(&self) -> bool {
        self.hides_failures
    }

    /// Selects the arguments of a failure that the owner allows, and renders them. The result must still be released.
    pub fn public_failure(&self, reason: DeclineReason, failure: &Message) -> (DeclineReason, PublicMessage) {
        let cause = failure.local_text();
        let has_noise =
            self.plan.pipeline().is_private() || self.config.budgeted_ledger(self.plan.spec()).is_some();
        let is_explained =
            self.policy.explain_refusals && failure.code() == Code::DisclosureRule && !has_noise;
        if self.hides_failures && !is_explained {
            tracing::warn!(run = %self.run, cause, "the job failed; the cause stays at this site");
            return hidden_failure();
        }
        let message = failure.disclose(self.policy.min_records);
        if message.text != cause {
            tracing::warn!(run = %self.run, cause, "the job failed; the details stay at this site");
        }
        (reason, message)
    }

    /// Calls `read` with the site's configuration and the run file, on a thread that may block.
    pub async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Config, &RunSpec) -> T + Send + 'static,
    ) -> Result<T, JobError> {
        let permit = self.clone();
        spawn_blocking(move || read(&permit.config, permit.plan.spec()))
            .await
            .map_err(|_| JobError::Cancelled)
    }

    fn write(&self, release: PendingDisclosure, contents: Contents) -> std::io::Result<()> {
        let PendingDisclosure { kind, bytes, digest, spent, mut text } = release;
        let mut log = lock(&self.log);
        let run_file = self.plan.spec().to_json();
        log.store(&run_file)?;
        if let Some(statistics) = text.take_if(|_| kind == DisclosureKind::Statistics) {
            log.store(&statistics)?;
        }
        let disclosure = Disclosure {
            time: super::unix_time(),
            coordinator: self.recipient.clone(),
            run: self.run.to_string(),
            round: self.round,
            kind,
            data: self.config.ledger_name(self.plan.spec()),
            run_file: Digest::hash(run_file.as_bytes()),
            submitter: self.submitter.clone(),
            bytes,
            digest,
            masked: matches!(kind, DisclosureKind::Update | DisclosureKind::Answer | DisclosureKind::Scores)
                && self.plan.pipeline().is_masked(),
            epsilon: spent.map(|spent| spent.epsilon),
            delta: spent.map(|spent| spent.delta),
            message: text,
        };
        let description = Description::planned(&self.config, self.plan.spec()).with(contents);
        log.append_described(disclosure, description, spent.and_then(|spent| spent.budget))
    }
}

/// Returns all that a site which hides failures reports about one.
pub fn hidden_failure() -> (DeclineReason, PublicMessage) {
    (DeclineReason::Data, Message::new(Code::Hidden).into_public())
}
