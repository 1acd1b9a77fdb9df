//! Parses the coordinator's protobuf messages into validated types, and builds the worker's messages.
//!
//! A message of an unknown kind is ignored, because a newer coordinator may send it. An assignment that
//! cannot be parsed is declined with the reason, so that the round does not wait for its deadline.

pub(crate) mod update;

use algorithms::{
    Vector, Vectors,
    evaluation::{ConfidenceBin, ConfusionCell, EvaluationDetails},
};
use privacy::ClipNorm;
use proto::{
    digest::Digest,
    download::ModelEncoding,
    model::ModelParts,
    secure,
    v1::{self, CoordinatorMessage, DeclineReason, ErrorCode, coordinator_message::Body},
};
use spec::{
    RunSpec,
    names::{RunId, WorkerName},
};
use std::{sync::Arc, time::Duration};
use training::{EvaluationResult, EvaluationScores, TrainError, WorkerEvaluation};
use update::PendingUpload;

/// Maps a training error to a decline reason. Returns `None` for a cancellation, which is not reported.
pub fn decline_reason(error: &TrainError) -> Option<DeclineReason> {
    match error {
        TrainError::Data(_) | TrainError::Disclosure(_) | TrainError::Source { .. } => {
            Some(DeclineReason::Data)
        }
        TrainError::Model(_) => Some(DeclineReason::Model),
        TrainError::Training(_) => Some(DeclineReason::Training),
        TrainError::Cancelled => None,
    }
}

/// A validated message from the coordinator.
#[derive(Debug, Clone, PartialEq)]
pub enum CoordinatorCommand {
    /// The worker is accepted.
    Welcome {
        /// Heartbeat interval, or zero if unspecified.
        heartbeat: Duration,
        /// Silence after which the other side counts as dead, or zero if unspecified.
        silence: Duration,
    },
    /// The worker is rejected.
    Refusal {
        /// The protocol version of the machine that refuses.
        protocol: u32,
        /// Reason for the rejection.
        code: ErrorCode,
        /// Human-readable explanation.
        detail: String,
    },
    /// A heartbeat from the coordinator.
    Heartbeat,
    /// Answer whether this site takes part in a run.
    Offer(Box<RunOffer>),
    /// Train one round.
    Assign(Box<Assignment>),
    /// Evaluate a model on held-out data.
    Evaluate(Box<EvaluationAssignment>),
    /// Send the run's initial weights or a description of the data.
    Open(Box<RunSetupRequest>),
    /// A round was committed.
    Closed {
        /// Run id.
        run: RunId,
        /// The committed round.
        round: u64,
        /// Whether this worker's update was aggregated.
        included: bool,
    },
    /// Keep the model of a finished run.
    FinalModel(Box<FinalModel>),
    /// Stop working on a run.
    Abandon {
        /// Run id.
        run: RunId,
        /// Work up to this round is cancelled.
        round: u64,
        /// Reason for abandoning the work.
        reason: v1::AbandonReason,
    },
    /// Take a step of secure aggregation.
    Secure(SecureRequest),
    /// Text for the worker's operator.
    Notice(String),
    /// A job that this worker cannot use and must decline.
    Unusable {
        /// Run id.
        run: RunId,
        /// Round number.
        round: u64,
        /// The problem with the job, and what was expected.
        detail: String,
    },
}

/// An invitation for this site to take part in a run.
#[derive(Debug, Clone, PartialEq)]
pub struct RunOffer {
    /// Run id.
    pub run: RunId,
    /// The run's specification, or why this worker cannot read it.
    pub spec: Result<RunSpec, String>,
    /// The submitter's signature, not yet verified.
    pub signature: Option<v1::RunSignature>,
    /// Version of the offer, which each answer echoes.
    pub version: u64,
}

/// A request for one step of secure aggregation.
#[derive(Debug, Clone, PartialEq)]
pub struct SecureRequest {
    /// Run id.
    pub run: RunId,
    /// Round number, or 0 for the key exchange.
    pub round: u64,
    /// The requested step.
    pub step: SecureStep,
}

/// A step of secure aggregation. [`crate::secure`] validates its contents.
#[derive(Debug, Clone, PartialEq)]
pub enum SecureStep {
    /// Send this worker's public keys for the run.
    Introduce,
    /// Accept the round's masking group.
    Mask(v1::Mask),
    /// Vote for a set of updates.
    Close(v1::Close),
    /// Reveal the secret shares that unmask the sum of the agreed updates.
    Open(v1::Open),
}

/// A reference to a vector that can be downloaded.
#[derive(Debug, Clone, PartialEq)]
pub struct RemoteVector {
    /// Name of the vector in the server's state.
    pub name: String,
    /// Digest of its content.
    pub digest: Digest,
    /// Announced number of elements. It must be validated before it sizes an allocation.
    pub length: u64,
    /// A shorter download that decodes to the same vector, if there is one.
    pub encoded: Option<ModelEncoding>,
}

impl RemoteVector {
    /// Returns the digest of the vector that the shorter download needs, if it is a difference.
    pub fn base(&self) -> Option<Digest> {
        self.encoded?.base
    }
}

/// A request to train one round.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// Run id.
    pub run: RunId,
    /// Round number.
    pub round: u64,
    /// Run specification: the model, the data and the training settings.
    pub spec: Arc<RunSpec>,
    /// Learning rate of this round.
    pub lr: f32,
    /// Last round of the run in which this worker's update was aggregated.
    pub committed: Option<u64>,
    /// The model and the algorithm's other vectors.
    pub vectors: Vec<RemoteVector>,
    /// Joint clipping norm of the upload, in runs where the coordinator adds the noise.
    pub clip_norm: Option<ClipNorm>,
    /// Whether all workers must discard their client state for this run and start from an empty one.
    pub begins_anew: bool,
    /// Time until the round's deadline.
    pub remaining: Duration,
    /// Digest of the parameters that all members of a secure round must share. `None` without secure
    /// aggregation.
    pub task: Option<masks::Digest>,
    /// Set if the site only confirms the run.
    pub confirm: Option<v1::ConfirmationRequest>,
    /// The run before its schema was negotiated, if the site is asked to describe its data although it has joined later.
    pub unnegotiated: Option<Arc<RunSpec>>,
}

impl Assignment {
    /// Returns a digest of all inputs that the upload depends on. Equal digests mean equal uploads.
    ///
    /// If a pending upload has the same round but another basis, the coordinator was rolled back.
    pub fn basis(&self) -> Digest {
        let mut text = format!("{}\n{}\n{:08x}\n", self.run, self.round, self.lr.to_bits());
        text.push_str(&self.spec.to_json());
        if let Some(norm) = self.clip_norm {
            text.extend(["\nclip ".to_owned(), format!("{:016x}", norm.get().to_bits())]);
        }
        if self.begins_anew {
            text.push_str("\nanew");
        }
        for vector in &self.vectors {
            text.push_str(&["\n", &vector.name, " ", &vector.digest.to_string()].concat());
        }
        Digest::hash(text.as_bytes())
    }

    /// Returns whether `other` requests the same work. The remaining time and the last committed round may
    /// differ.
    pub fn same_work(&self, other: &Self) -> bool {
        self.run == other.run && self.round == other.round && self.basis() == other.basis()
    }
}

/// A request to evaluate a committed model.
#[derive(Debug, Clone, PartialEq)]
pub struct EvaluationAssignment {
    /// Run id.
    pub run: RunId,
    /// The committed round.
    pub round: u64,
    /// Run specification, which names the model and the data.
    pub spec: Arc<RunSpec>,
    /// The model to evaluate.
    pub model: RemoteVector,
    /// A compressed form from which the algorithm can reconstruct the model, if there is one.
    pub packed: Option<RemoteVector>,
    /// The model's buffers, such as BatchNorm statistics, if it has any.
    pub buffers: Option<RemoteVector>,
    /// Last round of the run in which this worker's update was aggregated.
    pub committed: Option<u64>,
    /// The rounds whose personal tensors the site keeps, if the run selects one.
    pub candidates: Option<v1::CandidateRounds>,
}

/// A request before a run's first round, for its initial weights or a description of the data.
#[derive(Debug, Clone, PartialEq)]
pub struct RunSetupRequest {
    /// Run id.
    pub run: RunId,
    /// Run specification, which names the model and the data.
    pub spec: Arc<RunSpec>,
}

/// The announcement of a finished run's model.
#[derive(Debug, Clone, PartialEq)]
pub struct FinalModel {
    /// Run id.
    pub run: RunId,
    /// The last committed round, if there is one.
    pub round: Option<u64>,
    /// Last round of the run in which this worker's update was aggregated.
    pub committed: Option<u64>,
    /// The trainable tensors, the constants and the tied tensors. They are not validated yet.
    pub parts: ModelParts,
    /// The weights.
    pub model: RemoteVector,
    /// The shared buffers, if the model has any.
    pub buffers: Option<RemoteVector>,
    /// The constants, if the model has any.
    pub constants: Option<RemoteVector>,
}

/// A malformed message that cannot be answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what} from the coordinator: {problem}")]
pub struct MessageError {
    what: &'static str,
    problem: String,
}

/// Parses a coordinator message. Returns `None` if this version does not know its kind.
pub fn parse(message: CoordinatorMessage) -> Result<Option<CoordinatorCommand>, MessageError> {
    let Some(body) = message.body else { return Ok(None) };
    let millis = |ms: u32| Duration::from_millis(u64::from(ms));
    let command = match body {
        Body::Welcome(m) => {
            CoordinatorCommand::Welcome { heartbeat: millis(m.heartbeat_ms), silence: millis(m.silence_ms) }
        }
        Body::Refusal(m) => CoordinatorCommand::Refusal {
            code: m.code(),
            protocol: proto::version::announced(m.protocol),
            detail: m.detail,
        },
        Body::Heartbeat(_) => CoordinatorCommand::Heartbeat,
        // The connection answers these itself.
        Body::SumScores(_) | Body::Check(_) | Body::Code(_) | Body::Deleted(_) | Body::Hints(_) => {
            return Ok(None);
        }
        Body::Offer(m) => CoordinatorCommand::Offer(Box::new(RunOffer {
            run: run("offer", &m.run)?,
            spec: RunSpec::from_json(&m.spec).map_err(|error| error.to_string()),
            signature: m.signature,
            version: m.version,
        })),
        Body::Assignment(m) => assignment(&m)?,
        Body::Evaluate(m) => evaluation(&m)?,
        Body::Model(m) => {
            let run = run("request for a model", &m.run)?;
            match RunSpec::from_json(&m.spec) {
                Ok(spec) => CoordinatorCommand::Open(Box::new(RunSetupRequest { run, spec: Arc::new(spec) })),
                Err(error) => CoordinatorCommand::Unusable { run, round: 0, detail: error.to_string() },
            }
        }
        Body::Closed(m) => CoordinatorCommand::Closed {
            run: run("round closure", &m.run)?,
            round: m.round,
            included: m.included,
        },
        Body::Abandon(m) => {
            let reason = m.reason();
            CoordinatorCommand::Abandon { run: run("abandon", &m.run)?, round: m.round, reason }
        }
        Body::FinalModel(m) => final_model(&m)?,
        Body::Notice(m) => CoordinatorCommand::Notice(m.text),
        Body::Introduce(m) => secure_step(&m.run, 0, SecureStep::Introduce)?,
        Body::Mask(m) => secure_step(&m.run.clone(), m.round, SecureStep::Mask(m))?,
        Body::Close(m) => secure_step(&m.run.clone(), m.round, SecureStep::Close(m))?,
        Body::Open(m) => secure_step(&m.run.clone(), m.round, SecureStep::Open(m))?,
    };
    Ok(Some(command))
}

fn run(what: &'static str, text: &str) -> Result<RunId, MessageError> {
    text.parse::<RunId>().map_err(|error| MessageError { what, problem: error.to_string() })
}

fn secure_step(name: &str, round: u64, step: SecureStep) -> Result<CoordinatorCommand, MessageError> {
    Ok(CoordinatorCommand::Secure(SecureRequest {
        run: run("step of secure aggregation", name)?,
        round,
        step,
    }))
}

fn parse_vector_ref(vector: &v1::VectorRef) -> Result<RemoteVector, String> {
    let digest =
        Digest::from_bytes(&vector.digest).map_err(|error| format!("vector `{}`: {error}", vector.name))?;
    let encoded = vector.encoded.as_ref().and_then(ModelEncoding::parse);
    Ok(RemoteVector { name: vector.name.clone(), digest, length: vector.length, encoded })
}

fn job_spec(json: &str, buffer_hashes: &[v1::FrozenTensor]) -> Result<RunSpec, String> {
    let spec = RunSpec::from_json(json).map_err(|error| error.to_string())?;
    Ok(spec::with_buffer_hashes(spec, buffer_hashes.iter().map(Into::into)))
}

fn assignment(m: &v1::Assignment) -> Result<CoordinatorCommand, MessageError> {
    let run = run("assignment", &m.run)?;
    let parts = || -> Result<Assignment, String> {
        let spec = job_spec(&m.spec, &m.buffer_hashes)?;
        if !(m.lr.is_finite() && m.lr >= 0.0) {
            return Err(format!("learning rate {}, expected a finite number of at least 0", m.lr));
        }
        let clip_norm = m.clip_norm.map(ClipNorm::new).transpose().map_err(|error| error.to_string())?;
        if spec.has_central_noise() != clip_norm.is_some() {
            let text = "a clipping norm belongs to a run whose coordinator adds noise, and only there";
            return Err(text.to_owned());
        }
        let task = spec
            .secure
            .map(|_| secure::assignment_digest(m))
            .transpose()
            .map_err(|error| error.to_string())?;
        Ok(Assignment {
            run: run.clone(),
            round: m.round,
            spec: Arc::new(spec),
            lr: m.lr,
            committed: m.committed,
            vectors: m.vectors.iter().map(parse_vector_ref).collect::<Result<_, _>>()?,
            clip_norm,
            begins_anew: m.begins_anew,
            remaining: Duration::from_millis(m.remaining_ms),
            task,
            confirm: m.confirm,
            unnegotiated: RunSpec::from_json(&m.unnegotiated_spec).ok().map(Arc::new),
        })
    };
    Ok(match parts() {
        Ok(assignment) => CoordinatorCommand::Assign(Box::new(assignment)),
        Err(detail) => CoordinatorCommand::Unusable { run, round: m.round, detail },
    })
}

fn evaluation(m: &v1::EvaluationRequest) -> Result<CoordinatorCommand, MessageError> {
    let run = run("evaluation request", &m.run)?;
    let parts = || -> Result<EvaluationAssignment, String> {
        let spec = job_spec(&m.spec, &m.buffer_hashes)?;
        let model = parse_vector_ref(m.model.as_ref().ok_or("no model, expected a vector")?)?;
        let packed = m.packed.as_ref().map(parse_vector_ref).transpose()?;
        let buffers = m.buffers.as_ref().map(parse_vector_ref).transpose()?;
        Ok(EvaluationAssignment {
            run: run.clone(),
            round: m.round,
            spec: Arc::new(spec),
            model,
            packed,
            buffers,
            committed: m.committed,
            candidates: m.candidates,
        })
    };
    parts()
        .map(|evaluation| CoordinatorCommand::Evaluate(Box::new(evaluation)))
        .map_err(|problem| MessageError { what: "evaluation request", problem })
}

fn final_model(m: &proto::v1::FinalModel) -> Result<CoordinatorCommand, MessageError> {
    let what = "final model";
    let vector = |vector: &Option<v1::VectorRef>| {
        vector.as_ref().map(parse_vector_ref).transpose().map_err(|problem| MessageError { what, problem })
    };
    let no_model = || MessageError { what, problem: "no model, expected a vector".to_owned() };
    Ok(CoordinatorCommand::FinalModel(Box::new(FinalModel {
        run: run(what, &m.run)?,
        round: m.round,
        committed: m.committed,
        parts: m.parts.as_ref().map_or_default(ModelParts::from),
        model: vector(&m.model)?.ok_or_else(no_model)?,
        buffers: vector(&m.buffers)?,
        constants: vector(&m.constants)?,
    })))
}

/// Builds the protobuf report of an evaluation. `by_name` allows it to be shown under the worker's name.
pub fn report(run: &RunId, round: u64, evaluated: WorkerEvaluation, by_name: bool) -> v1::EvaluationReport {
    let WorkerEvaluation { shared: EvaluationResult { scores: shared, metrics }, personal, details } =
        evaluated;
    let EvaluationDetails { confusion, parts } = details.unwrap_or_default();
    let cell = |ConfusionCell { label, prediction, count }: ConfusionCell| v1::ConfusionCell {
        label,
        prediction,
        count,
    };
    let part = |sums: ConfidenceBin| v1::CalibrationPart {
        part: sums.part,
        count: sums.count,
        residual: sums.residual,
        squares: sums.squares,
        spread: sums.spread,
        spread_squares: sums.spread_squares,
    };
    let scores = |EvaluationScores { predictions, correct, loss_sum }: EvaluationScores| v1::PersonalScores {
        predictions,
        correct,
        loss_sum,
    };
    v1::EvaluationReport {
        run: run.to_string(),
        round,
        predictions: shared.predictions,
        correct: shared.correct,
        loss_sum: shared.loss_sum,
        personal: personal.map(scores),
        confusion: confusion.into_iter().map(cell).collect(),
        calibration: parts.into_iter().map(part).collect(),
        metrics: proto::metrics::write(&metrics),
        by_name,
        metric_extras: proto::metrics::write_extras(&metrics),
        ..v1::EvaluationReport::default()
    }
}

/// Builds the upload header for a pending update.
pub fn upload_header(
    run: &RunId,
    worker: &WorkerName,
    pending: &PendingUpload,
    element: v1::ElementType,
) -> v1::UploadHeader {
    v1::UploadHeader {
        run: run.to_string(),
        round: pending.round,
        worker: worker.to_string(),
        vectors: vector_shapes(&pending.upload, element),
        digest: pending.digest.0.to_vec(),
        examples: pending.facts.examples,
        steps: pending.facts.steps,
        lr: pending.facts.lr,
        train_loss: pending.facts.train_loss,
        seconds: pending.facts.seconds,
        model: None,
        summed: Vec::new(),
    }
}

/// Lists the names and lengths of vectors for an upload header.
pub fn vector_shapes(vectors: &Vectors, element: v1::ElementType) -> Vec<v1::VectorShape> {
    let shape = |(name, vector): (&String, &Vector)| v1::VectorShape {
        name: name.clone(),
        length: vector.len() as u64 / if element == v1::ElementType::Sum { 2 } else { 1 },
        element: element.into(),
    };
    vectors.iter().map(shape).collect()
}

/// A message to the coordinator.
#[derive(Debug, Clone, PartialEq)]
pub enum OutgoingMessage {
    /// The first message of a session.
    Hello,
    /// A heartbeat from the worker.
    Heartbeat {
        /// Sequence number, starting at 0 in each session.
        sequence: u64,
    },
    /// The answer to the offer of a run.
    Answer(v1::OfferAnswer),
    /// The worker cannot take part in a round.
    Decline {
        /// Run id.
        run: RunId,
        /// Round number.
        round: u64,
        /// Reason for declining.
        reason: DeclineReason,
        /// Human-readable explanation.
        detail: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: &str =
        r#"{"name":"r","rounds":1,"model":{"kind":"flat","parameters":3},"data":{"name":"d"}}"#;

    fn wire(spec: &str, digest: Vec<u8>) -> CoordinatorMessage {
        let vectors = vec![v1::VectorRef { name: "w".into(), digest, length: 3, encoded: None }];
        let assignment = v1::Assignment {
            run: "r-1".into(),
            round: 4,
            spec: spec.into(),
            lr: 0.5,
            committed: Some(2),
            vectors,
            remaining_ms: 10,
            clip_norm: None,
            begins_anew: false,
            ..v1::Assignment::default()
        };
        CoordinatorMessage { body: Some(Body::Assignment(assignment)) }
    }

    #[test]
    fn an_assignment_is_read_and_its_basis_ignores_time() {
        let Ok(Some(CoordinatorCommand::Assign(a))) = parse(wire(SPEC, vec![7; 32])) else {
            panic!("not read")
        };
        assert_eq!((a.round, a.committed, a.vectors.len()), (4, Some(2), 1));
        let later = Assignment { remaining: Duration::ZERO, committed: None, ..(*a).clone() };
        assert!(a.same_work(&later));
        assert!(!a.same_work(&Assignment { lr: 0.25, ..later }));
    }

    #[test]
    fn invalid_messages_are_declined_or_reported() {
        for message in [wire("{}", vec![7; 32]), wire(SPEC, vec![7; 31]), wire("nonsense", vec![7; 32])] {
            let Ok(Some(CoordinatorCommand::Unusable { run, round: 4, detail })) = parse(message) else {
                panic!("not refused")
            };
            assert_eq!(run.as_str(), "r-1");
            assert!(!detail.is_empty());
        }
        let closed = v1::RoundClosed { run: "../x".into(), round: 1, included: true };
        let error = parse(CoordinatorMessage { body: Some(Body::Closed(closed)) }).unwrap_err();
        assert!(error.to_string().contains("../x"), "{error}");
        assert_eq!(parse(CoordinatorMessage { body: None }), Ok(None));
    }
}
