//! A bounded summary of a run's metrics: totals, the latest record and a downsampled curve. The cost of
//! rendering a page therefore does not grow with the number of rounds.

use crate::{plot::PlotPoint, scores::has_worker_scores};
use proto::event::RoundMetrics;
use serde::Serialize;
use std::sync::Arc;

/// Maximum number of points in the curve. Must be even.
const MOST: usize = 256;

/// Totals over all rounds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RunTotals {
    /// Payload bytes sent to workers.
    pub bytes_down: u64,
    /// Payload bytes received from workers.
    pub bytes_up: u64,
    /// Number of rejected updates.
    pub rejected: u64,
}

/// A bounded summary of the metrics records seen so far.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricsHistory {
    /// The next round expected.
    next: u64,
    /// Number of records merged into each point.
    stride: usize,
    /// Number of records merged into the last point so far.
    filled: usize,
    points: Vec<PlotPoint>,
    totals: RunTotals,
    last: Option<Arc<RoundMetrics>>,
    evaluation: Option<Arc<RoundMetrics>>,
    scored: Option<Arc<RoundMetrics>>,
}

impl Default for MetricsHistory {
    fn default() -> Self {
        Self {
            next: 0,
            stride: 1,
            filled: 0,
            points: Vec::new(),
            totals: RunTotals::default(),
            last: None,
            evaluation: None,
            scored: None,
        }
    }
}

impl MetricsHistory {
    /// Adds a metrics record. Ignores rounds that were already added.
    pub fn push(&mut self, line: &RoundMetrics) {
        if line.round < self.next {
            return;
        }
        self.next = line.round + 1;
        self.totals.bytes_down += line.bytes_down;
        self.totals.bytes_up += line.bytes_up;
        self.totals.rejected += line.rejected as u64;
        self.last = Some(Arc::new(line.clone()));
        if has_worker_scores(line) {
            self.evaluation.clone_from(&self.last);
        }
        if has_worker_scores(line) || !line.eval_metrics.is_empty() {
            self.scored.clone_from(&self.last);
        }
        let point = PlotPoint::from(line);
        match self.points.last_mut() {
            Some(last) if self.filled < self.stride => {
                *last = merged(std::mem::take(last), point);
                self.filled += 1;
            }
            _ => {
                self.points.push(point);
                self.filled = 1;
            }
        }
        if self.points.len() > MOST {
            // The count is odd, so the last point stays unpaired and continues to be filled.
            let pairs = self.points.chunks(2).filter_map(|two| two.iter().cloned().reduce(merged));
            self.points = pairs.collect();
            self.stride *= 2;
        }
    }

    /// Returns the next round expected.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns the curve, ordered by round.
    pub fn points(&self) -> &[PlotPoint] {
        &self.points
    }

    /// Returns the totals over all rounds.
    pub fn totals(&self) -> RunTotals {
        self.totals
    }

    /// Returns the latest metrics record.
    pub fn last(&self) -> Option<&RoundMetrics> {
        self.last.as_deref()
    }

    /// Returns the latest metrics record that holds a federated evaluation.
    pub fn evaluation(&self) -> Option<Arc<RoundMetrics>> {
        self.evaluation.clone()
    }

    /// Returns the latest record with the workers' scores or custom metrics. A masked evaluation may have only the latter.
    pub fn last_scored(&self) -> Option<Arc<RoundMetrics>> {
        self.scored.clone()
    }
}

/// Merges two consecutive points, preferring the later value of each metric.
fn merged(first: PlotPoint, then: PlotPoint) -> PlotPoint {
    let mut eval_metrics = first.eval_metrics;
    eval_metrics.extend(then.eval_metrics);
    PlotPoint {
        round: then.round,
        eval_accuracy: then.eval_accuracy.or(first.eval_accuracy),
        federated_accuracy: then.federated_accuracy.or(first.federated_accuracy),
        worst_decile: then.worst_decile.or(first.worst_decile),
        personal_accuracy: then.personal_accuracy.or(first.personal_accuracy),
        eval_loss: then.eval_loss.or(first.eval_loss),
        federated_loss: then.federated_loss.or(first.federated_loss),
        train_loss: then.train_loss.or(first.train_loss),
        epsilon: then.epsilon.or(first.epsilon),
        eval_metrics,
    }
}
