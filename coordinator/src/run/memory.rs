//! Checks that a run fits in this process's memory limit. A round that does not fit would kill the process,
//! and with it all other runs, after every restart.

use crate::{
    Config, HostedModel,
    aggregation::{masked::words_per_integer, payload::needs_whole_payload},
    private::PrivateAggregator,
    run::RunContext,
};
use algorithms::{Algorithm, compress::Compressor};
use causes::{Code, PublicMessage};
use page::table;
use platform::system::memory_limit;
use privacy::{
    spec::MechanismKind,
    strategy::{NoiseStrategy, ToeplitzFactor},
};
use proto::{secure::width_of, v1::ErrorCode};
use spec::{RunSpec, plan::Aggregation};

/// The memory of an idle process.
const IDLE_BYTES: f64 = 32e6;
/// The most that network buffers, cached chunks and freed heap blocks add to it.
const BUFFER_BYTES: f64 = 64e6;
/// What a streamed commit holds of each vector: two slices.
const SLICE_BYTES: f64 = 8.0 * proto::limits::CHUNK_BYTES as f64;

/// A model that fits in memory this many times is an unlikely cause of a crash.
const HARMLESS_COPIES: f64 = 32.0;

/// A model is too large for the memory of this process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a round of a model with {parameters} parameters needs {} of memory, and this coordinator may use {}; use a \
     smaller model, or raise the memory limit",
    table::bytes(*.needed),
    table::bytes(*.limit)
)]
pub(crate) struct ModelTooLarge {
    parameters: usize,
    needed: u64,
    limit: u64,
}

impl From<ModelTooLarge> for tonic::Status {
    fn from(error: ModelTooLarge) -> Self {
        ErrorCode::Limit.status(error.to_string())
    }
}

impl From<ModelTooLarge> for PublicMessage {
    fn from(error: ModelTooLarge) -> Self {
        Self::new(Code::CoordinatorMemory, error)
    }
}

/// Builds a run's model, if it fits in memory.
pub(crate) fn open_model(parts: &RunContext, spec: &RunSpec) -> Result<HostedModel, PublicMessage> {
    check_hosted_model(parts, spec)?;
    let model = parts.host.open(spec).map_err(|error| PublicMessage::new(Code::RunFailed, error))?;
    // Not every host can count the parameters in advance.
    check_memory(model.initial.len(), spec, parts)?;
    Ok(model)
}

/// Rejects the model that the host would build for a run, without building it.
pub(crate) fn check_hosted_model(parts: &RunContext, spec: &RunSpec) -> Result<(), ModelTooLarge> {
    check_memory(parts.host.count_parameters(spec).unwrap_or(0), spec, parts)
}

/// Rejects a vector that is too large for any run, before it is received.
pub(crate) fn check_vector(length: usize) -> Result<(), ModelTooLarge> {
    check(length, 2.0 * bytes(length), memory_limit())
}

/// Returns whether a model is large enough to be a plausible cause of a crash.
pub(crate) fn is_large(parameters: usize) -> bool {
    memory_limit().is_some_and(|limit| HARMLESS_COPIES * bytes(parameters) > limit as f64)
}

/// Rejects a model whose rounds do not fit in memory.
pub(crate) fn check_memory(
    parameters: usize,
    spec: &RunSpec,
    parts: &RunContext,
) -> Result<(), ModelTooLarge> {
    let Some(sizes) = RoundSizes::new(parameters, spec) else { return Ok(()) };
    let is_evaluated = spec.evaluation.central && parts.host.can_evaluate(spec);
    check(parameters, sizes.peak(&parts.config, is_evaluated), memory_limit())
}

/// Checks a stored run like [`check_memory`], but also accepts it if the sum and the uploads fit beside an idle process.
/// Release e83ad368 required no more, so an upgrade does not stop a run. One crash then sets the run aside.
pub(crate) fn check_stored(
    parameters: usize,
    spec: &RunSpec,
    parts: &RunContext,
) -> Result<(), ModelTooLarge> {
    let least = IDLE_BYTES + least_memory(parameters, spec, &parts.config);
    check_memory(parameters, spec, parts)
        .or_else(|error| if least <= error.limit as f64 { Ok(()) } else { Err(error) })
}

/// Returns the bytes of a round's sum and of up to two concurrent uploads.
fn least_memory(parameters: usize, spec: &RunSpec, config: &Config) -> f64 {
    let pipeline = spec.pipeline();
    let words = if pipeline.is_masked() { words_per_integer(width_of(spec)) } else { 1 };
    let uploads = if pipeline.allows_relay_sums() {
        config.uploads_in_memory(bytes(parameters) as u64)
    } else {
        config.uploads_in_flight
    };
    (2 + words * uploads.clamp(1, 2)) as f64 * bytes(parameters)
}

/// Rejects a model whose updates a relay cannot sum. A relay adds uploads and keeps downloads in memory, and may start a
/// second sum while it sends the first.
pub(crate) fn check_relay(parameters: usize, spec: &RunSpec, config: &Config) -> Result<(), ModelTooLarge> {
    let Some(sizes) = RoundSizes::new(parameters, spec) else { return Ok(()) };
    let size = sizes.upload as u64;
    let uploads = (config.upload_slots(size) + config.uploads_in_memory(size)) as f64 * sizes.upload;
    check(parameters, 4.0 * sizes.means + uploads, memory_limit())
}

/// Adds the process's own use to the bytes of a run's `vectors`, and compares the total with the limit.
fn check(parameters: usize, vectors: f64, limit: Option<u64>) -> Result<(), ModelTooLarge> {
    let needed = (IDLE_BYTES + vectors.min(BUFFER_BYTES) + vectors) as u64;
    match limit {
        Some(limit) if needed > limit => Err(ModelTooLarge { parameters, needed, limit }),
        _ => Ok(()),
    }
}

/// Returns the size of a vector. Sizes are floats, so that no run file can make them overflow.
fn bytes(length: usize) -> f64 {
    4.0 * length as f64
}

/// The sizes in bytes from which a round's peak follows.
struct RoundSizes<'a> {
    spec: &'a RunSpec,
    algorithm: Box<dyn Algorithm>,
    parameters: usize,
    /// One decoded update.
    upload: f64,
    /// The means that the server step reads. Their sums are twice as large.
    means: f64,
}

impl<'a> RoundSizes<'a> {
    /// Returns `None` if the model is not known yet, or if the algorithm is invalid, which other checks report.
    fn new(parameters: usize, spec: &'a RunSpec) -> Option<Self> {
        let algorithm = spec.make_algorithm().ok().filter(|_| parameters > 0)?;
        let shapes = algorithm.upload(parameters);
        let size = |name| shapes.iter().find(|shape| shape.0 == name).map(|shape| bytes(shape.1));
        let upload = shapes.iter().map(|(_, length)| bytes(*length)).sum();
        let means = algorithm.folds().iter().filter_map(|fold| size(fold.from)).sum();
        Some(Self { spec, algorithm, parameters, upload, means })
    }

    /// Returns the most that the run's vectors take at one time.
    fn peak(&self, config: &Config, is_evaluated: bool) -> f64 {
        let Self { spec, algorithm, parameters, upload, means } = self;
        let (model, pipeline) = (bytes(*parameters), spec.pipeline());
        let averages = spec.average.as_ref().map_or(0, |average| average.enabled().count()) as f64 * model;
        let optimiser: f64 =
            algorithm.server_vectors().iter().map(|name| bytes(algorithm.length_of(name, *parameters))).sum();
        // `[download]` keeps the previous model, the rounding error and the encoding.
        let state = model + optimiser + averages + spec.download.map_or(0.0, |_| 2.5 * model);
        let (sums, uploads) = (2.0 * means, self.uploads(config));
        // A commit reuses the buffers of uploads, which can be longer than the model.
        let commit = means + state + config.uploads_in_flight as f64 * (upload - model).max(0.0);
        let is_streamed = !pipeline.is_masked() && algorithm.is_elementwise() && algorithm.folds().len() == 1;
        let round = match pipeline.aggregation() {
            Aggregation::Answers | Aggregation::Scores => 2.0 * model,
            // Only the start of the run has the whole server state in memory.
            Aggregation::Mean if is_streamed => {
                (sums + uploads + state * (SLICE_BYTES / model).min(1.0)).max(state)
            }
            // Uploads continue during an asynchronous commit.
            Aggregation::Buffered(_) => sums + uploads + commit,
            Aggregation::PrivateSum => sums + uploads + commit + self.correlated_noise(),
            Aggregation::Robust(_) => sums + means + uploads.max(commit),
            _ => sums + uploads.max(commit),
        };
        // An evaluation can last until the next round's models are loaded.
        round + if is_evaluated { 2.0 * (model + averages) } else { 0.0 }
    }

    /// Returns the size of the uploads in flight and of their spare buffers.
    fn uploads(&self, config: &Config) -> f64 {
        let Self { spec, upload, .. } = *self;
        let pipeline = spec.pipeline();
        let in_slots = |size: f64| config.upload_slots(size as u64) as f64 * size;
        let arriving = |size: f64| config.uploads_in_memory(size as u64) as f64 * size;
        let in_flight = |size: f64| in_slots(size) + arriving(size);
        // Only a plain mean reads a spilled or encoded upload block by block.
        let is_blockwise =
            !needs_whole_payload(spec.combiner) && matches!(pipeline.aggregation(), Aggregation::Mean);
        let decoded = if is_blockwise { 0.0 } else { upload };
        if pipeline.is_masked() {
            return in_flight(upload * words_per_integer(width_of(spec)) as f64) + in_slots(upload);
        }
        if pipeline.allows_relay_sums() {
            return arriving(upload) + decoded;
        }
        let dense = |share: f64| in_flight(share * upload) + decoded;
        match spec.compression.filter(|_| spec.personal.is_none()).map(|section| section.compressor) {
            Some(Compressor::F16 {} | Compressor::Bf16 {}) => dense(0.5),
            Some(Compressor::Int8 { block }) => dense(0.25 + 1.0 / block as f64),
            Some(Compressor::Int4 { block }) => dense(0.125 + 1.0 / block as f64),
            // The encoding, the decoded values and a spare buffer.
            _ if spec.packs_uploads() => 3.0 * in_slots(upload),
            // The aggregator reads one file at a time.
            _ => in_slots(upload).max(arriving(upload) + upload),
        }
    }

    /// Returns the size of DP-FTRL's noise state, which has 8-byte integers and is kept for two rounds.
    fn correlated_noise(&self) -> f64 {
        if self.spec.privacy.as_ref().is_none_or(|privacy| privacy.mechanism() != MechanismKind::DpFtrl) {
            return 0.0;
        }
        let mechanism = PrivateAggregator::from_spec(self.spec, self.algorithm.as_ref(), self.parameters);
        let strategy = mechanism.ok().flatten().and_then(|mechanism| mechanism.plan().strategy.clone());
        let Some(NoiseStrategy::Toeplitz { factor, participation }) = strategy else { return 0.0 };
        let rounds = participation.rounds.get() as usize;
        let vectors = match factor {
            ToeplitzFactor::SquareRoot => rounds,
            ToeplitzFactor::Banded { coefficients } => coefficients.len().min(rounds),
            ToeplitzFactor::Buffered { weights, .. } => 2 * weights.len(),
        };
        4.0 * vectors as f64 * self.upload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_does_not_fit_is_refused_with_both_sizes() {
        check(25_000_000, 300e6, Some(400_000_000)).unwrap();
        check(25_000_000, 300e6, None).unwrap();
        check(1_000, 1e6, Some(40_000_000)).unwrap();
        let refused = check(25_000_000, 300e6, Some(300_000_000)).unwrap_err().to_string();
        assert!(refused.contains("396.0 MB") && refused.contains("300.0 MB"), "{refused}");
    }

    #[test]
    fn a_stored_run_needs_no_more_than_the_last_release_required() {
        for (keys, parameters, expected) in [
            ("", 1 << 30, 3.0),
            ("algorithm.kind='scaffold'", 1 << 20, 4.0),
            ("cohort={min_workers=3,min_updates=3}\n[secure]", 1 << 30, 6.0),
        ] {
            let text = format!("name='r'\nrounds=9\nmodel.kind='linear'\ndata.name='d'\n{keys}");
            let least = least_memory(parameters, &RunSpec::from_toml(&text).unwrap(), &Config::default());
            assert_eq!(least / bytes(parameters), expected, "{keys}");
        }
    }

    #[test]
    fn the_estimate_has_the_documented_multiples_of_the_model() {
        for (keys, parameters, is_evaluated, expected) in [
            ("", 1 << 30, false, 2.0),
            ("", 1 << 30, true, 4.0),
            ("", 1 << 25, false, 3.0),
            ("", 1 << 24, false, 4.0),
            ("compression.kind='bf16'", 1 << 30, false, 3.0),
            ("compression.kind='sign'", 1 << 30, false, 8.0),
            ("combiner.kind='median'", 1 << 30, false, 5.0),
            ("algorithm.kind='scaffold'", 1 << 30, false, 8.0),
            ("cohort={min_workers=3,min_updates=3}\n[secure]", 1 << 30, false, 8.0),
        ] {
            let text = format!("name='r'\nrounds=9\nmodel.kind='linear'\ndata.name='d'\n{keys}");
            let spec = RunSpec::from_toml(&text).unwrap();
            let peak = RoundSizes::new(parameters, &spec).unwrap().peak(&Config::default(), is_evaluated);
            let multiple = peak / bytes(parameters);
            assert!((multiple - expected).abs() < 0.2, "{keys}: {multiple}");
        }
    }

    #[test]
    fn the_memory_limit_of_this_process_is_detected() {
        assert!(memory_limit().is_some_and(|limit| limit > 1 << 20));
    }
}
