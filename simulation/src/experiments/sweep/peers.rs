//! Runs a decentralised trial with simulated peers and writes its result files.

use super::{
    plan::Trial,
    result_summary::{consensus_scores, summarise},
    trial::TrialOptions,
};
use crate::{
    experiments::storage,
    peers::{
        PeerRoundMetrics, PeerSimulationEvent, PeerSimulationOutcome, event_loop::run_peers_with_scores,
    },
    training::{SimulationSetup, participation::read_participation},
};
use causes::CommandError;
use page::plot;
use proto::event::{RoundMetrics, RunEvent};
use serde_json::{Value, json};
use std::time::Instant;
use summary::{Fact, OwnModelScores, Reason};

/// Runs a decentralised trial, writes its results and returns its summary.
pub(super) fn run(point: &Trial, setup: &SimulationSetup, how: &TrialOptions) -> Result<Value, CommandError> {
    let started = Instant::now();
    let mut board = (how.progress)(setup.spec.rounds, how.quiet);
    let mut resumed = 0;
    let mut watch = |notice: PeerSimulationEvent<'_>| match notice {
        PeerSimulationEvent::Started { rounds } => {
            resumed = rounds;
            board.resume(rounds, how.quiet);
        }
        PeerSimulationEvent::Round(line) => {
            board.event(&RunEvent::RoundMetrics { metrics: line.metrics.clone().into() });
        }
    };
    let done = run_peers_with_scores(setup, &mut watch);
    board.finish();
    let (outcome, own_models) = done?;
    results(point, setup, &outcome, own_models, started.elapsed().as_secs_f64(), resumed)
}

fn results(
    point: &Trial,
    setup: &SimulationSetup,
    outcome: &PeerSimulationOutcome,
    own_models: Option<OwnModelScores>,
    seconds: f64,
    resumed: u64,
) -> Result<Value, CommandError> {
    let path = |name: &str| setup.folder.join(name);
    let spec = toml::to_string(&point.spec).map_err(CommandError::internal)?;
    storage::write_file(&path("run.toml"), spec.as_bytes())?;
    storage::write_file(&path("model.safetensors"), &outcome.model)?;
    let metrics: Vec<RoundMetrics> = outcome.lines.iter().map(|line| line.metrics.clone()).collect();
    let title = if point.name.is_empty() { &point.spec.name } else { &point.name };
    // The `flat` model has no metrics to plot.
    let plot = plot::svg(title, &metrics).ok();
    if let Some(plot) = &plot {
        storage::write_file(&path("plot.svg"), plot.as_bytes())?;
    }
    let last = outcome.lines.last();
    let last_evaluated = outcome
        .lines
        .iter()
        .rev()
        .find(|line| line.metrics.eval_accuracy.or(line.metrics.eval_loss).is_some());
    let of = |value: fn(&PeerRoundMetrics) -> Option<f64>| last_evaluated.and_then(value);
    let accuracies = || metrics.iter().filter_map(|line| line.eval_accuracy);
    let own_models = Some(own_models.map_or(Fact::Unknown(Reason::NotEvaluated), Fact::Known));
    let scores =
        last_evaluated.map(|line| (consensus_scores(line), algorithms::evaluation::UnscoredSites::default()));
    let summary = summarise(
        setup,
        &read_participation(&setup.folder),
        &metrics,
        scores,
        &outcome.model,
        None,
        own_models,
    );
    Ok(json!({
        "summary": summary,
        "point": point.name, "name": point.spec.name, "algorithm": point.spec.algorithm.label(),
        "topology": outcome.topology, "clients": setup.clients, "seed": point.spec.seed, "rounds": metrics.len(),
        "accuracy": of(|line| line.metrics.eval_accuracy), "best_accuracy": accuracies().reduce(f64::max),
        "loss": of(|line| line.metrics.eval_loss), "worst_accuracy": of(|line| line.worst_accuracy),
        "consensus_accuracy": of(|line| line.consensus_accuracy), "consensus_loss": of(|line| line.consensus_loss),
        "consensus_distance": last.and_then(|line| line.consensus_distance),
        "consensus_predicted": last.and_then(|line| line.consensus_predicted),
        "eval_metrics": metrics.iter().rev().map(|line| &line.eval_metrics).find(|named| !named.is_empty()),
        "mass": last.map(|line| line.mass), "peers": outcome.peers,
        "bytes_down": 0, "bytes_up": metrics.iter().map(|line| line.bytes_up).sum::<u64>(),
        "parameters": outcome.parameters, "model_digest": outcome.digest, "seconds": seconds, "resumed": resumed,
        "peak_bytes": platform::system::peak_memory(std::process::id()), "model_file": path("model.safetensors"),
        "metrics_file": path("metrics.jsonl"), "plot_file": plot.map(|_| path("plot.svg")),
    }))
}
