//! The results of the unlearning experiment: a table over seeds, where each ascent stopped, and warnings.
//!
//! Only this report compares with the retrained model and the held-out data. The stopping rule sees neither.

use super::{UnlearningMethod, UnlearningResult};
use crate::{
    experiments::compare::SeedStatistics,
    private_subspace::SubspaceNoise,
    unlearning::{AscentStop, StopReason, UnlearningMetrics},
};
use page::table::{self, percent};
use serde_json::{Value, json};
use std::path::PathBuf;

/// How far the accuracy on the client's data may exceed that of retraining.
const RETAINED_ACCURACY: f64 = 0.02;
/// How far the membership score may exceed that of retraining.
const RETAINED_MEMBERSHIP: f64 = 0.05;
/// How far an accuracy may fall below that of retraining.
const LOST_ACCURACY: f64 = 0.05;
/// The JSON names of the columns.
const COLUMNS: [&str; 4] = ["held_out", "others", "client", "membership"];

/// The results of one seed.
#[derive(Debug)]
pub(super) struct SeedOutcome {
    pub(super) seed: u64,
    /// The original model comes first and the retrained model last.
    pub(super) rows: Vec<UnlearningResult>,
    /// `None` for retraining.
    pub(super) stop: Option<AscentStop>,
    /// The index in `rows` of the method's result.
    pub(super) result: usize,
    pub(super) model_file: PathBuf,
}

/// What the noise of the subspace method guarantees.
#[derive(Debug, Clone, Copy)]
pub(super) struct NoiseGuarantee {
    pub(super) epsilon: f64,
    /// False if the noise is derived from the seed.
    pub(super) is_secret: bool,
}

impl NoiseGuarantee {
    fn text(self) -> String {
        if !self.is_secret {
            return format!(
                "The noise for ε = {} is derived from the seed, so it provides no privacy.",
                self.epsilon
            );
        }
        format!(
            "Each other client's Gram matrices are differentially private for one record, with ε = {} and δ = {:e} per \
             seed. This does not cover the models, the stopping rule or this table.",
            self.epsilon,
            SubspaceNoise::DELTA
        )
    }

    fn json(self) -> Value {
        json!({"epsilon": self.epsilon, "delta": SubspaceNoise::DELTA, "secret": self.is_secret})
    }
}

/// The results of the unlearning experiment.
#[derive(Debug)]
pub struct UnlearningReport {
    pub(super) client: String,
    pub(super) method: UnlearningMethod,
    pub(super) noise: Option<NoiseGuarantee>,
    /// At least one, each with the same rows.
    pub(super) seeds: Vec<SeedOutcome>,
}

fn columns(metrics: UnlearningMetrics) -> [Option<f64>; 4] {
    [metrics.held_out, metrics.others, metrics.client, metrics.membership]
}

fn row_json(name: &str, values: [Option<f64>; 4]) -> Value {
    let mut row = named(values);
    row["model"] = json!(name);
    row
}

fn named(values: [Option<f64>; 4]) -> Value {
    COLUMNS.into_iter().zip(values).collect()
}

fn explain(reason: StopReason) -> &'static str {
    match reason {
        StopReason::AccuracyDrop => {
            "a further step would cost the other clients more accuracy than --max-drop allows"
        }
        StopReason::Chance => "the accuracy on the client's data has fallen to chance",
        _ => "it has taken all --steps",
    }
}

impl SeedOutcome {
    /// Returns a metric of the result and of retraining, if the first exceeds the second by more than `margin`, or falls
    /// short of it by more than a negative `margin`.
    fn gap(&self, metric: fn(&UnlearningMetrics) -> Option<f64>, margin: f64) -> Option<(f64, f64)> {
        let (result, retrained) = (metric(&self.rows[self.result].known)?, metric(&self.rows.last()?.known)?);
        ((result - retrained) / margin > 1.0).then_some((result, retrained))
    }

    /// Describes what the result retains about the client, if anything.
    fn retained(&self) -> Option<String> {
        let accuracy = self.gap(|known| known.client, RETAINED_ACCURACY).map(|(result, retrained)| {
            format!(
                "the accuracy on its data is {}, against {} after retraining",
                percent(result),
                percent(retrained)
            )
        });
        accuracy.or_else(|| {
            let (result, retrained) = self.gap(|known| known.membership, RETAINED_MEMBERSHIP)?;
            Some(format!("its membership score is {result:.3}, against {retrained:.3} after retraining"))
        })
    }

    fn warnings(&self, client: &str, method: UnlearningMethod) -> Vec<String> {
        let retrain = "retrain with `--method retrain`, or with `starling run unlearn` in a real federation";
        let retained = self.retained().map(|evidence| {
            let setting = match self.stop.map(|stop| stop.reason) {
                Some(StopReason::AccuracyDrop) => "raise --max-drop",
                Some(StopReason::Steps) if method == UnlearningMethod::Subspace => "lower --energy",
                Some(StopReason::Steps) => "raise --steps",
                _ => "change --more",
            };
            format!("{client} is not forgotten: {evidence}; {retrain}, or {setting} and compare again")
        });
        let damaged = |what: &str, metric: fn(&UnlearningMetrics) -> Option<f64>| {
            let (result, retrained) = self.gap(metric, -LOST_ACCURACY)?;
            Some(format!(
                "unlearning went too far: the accuracy on {what} is {}, against {} after retraining; lower --steps or \
                 --max-drop, add --more, or {retrain}",
                percent(result),
                percent(retrained)
            ))
        };
        let damaged = damaged("held-out data", |known| known.held_out)
            .or_else(|| damaged(&format!("the data of {client}"), |known| known.client));
        retained.into_iter().chain(damaged).collect()
    }

    fn json(&self) -> Value {
        let rows: Vec<Value> = self.rows.iter().map(|row| row_json(&row.name, columns(row.known))).collect();
        let stopped = self
            .stop
            .map(|stop| json!({"step": stop.step, "reason": stop.reason, "detail": explain(stop.reason)}));
        json!({
            "seed": self.seed, "rows": rows, "stopped": stopped, "forgotten": self.retained().is_none(),
            "model_file": self.model_file.to_string_lossy(),
        })
    }
}

impl UnlearningReport {
    /// Returns each row's name and the statistics of its columns over the seeds.
    fn statistics(&self) -> impl Iterator<Item = (&str, [Option<SeedStatistics>; 4])> {
        self.seeds[0].rows.iter().enumerate().map(|(row, first)| {
            let over_seeds = |column: usize| {
                let values = self.seeds.iter().filter_map(|seed| columns(seed.rows[row].known)[column]);
                SeedStatistics::from_values(&values.collect::<Vec<_>>())
            };
            (first.name.as_str(), std::array::from_fn(over_seeds))
        })
    }

    /// Returns the compared models, with their metrics averaged over the seeds.
    pub fn rows(&self) -> Vec<UnlearningResult> {
        let mean = |(name, columns): (&str, [Option<SeedStatistics>; 4])| {
            let [held_out, others, client, membership] = columns.map(|column| Some(column?.mean));
            UnlearningResult {
                name: name.to_owned(),
                known: UnlearningMetrics { held_out, others, client, membership },
            }
        };
        self.statistics().map(mean).collect()
    }

    fn prefix(&self, seed: &SeedOutcome) -> String {
        if self.seeds.len() > 1 { format!("seed {}: ", seed.seed) } else { String::new() }
    }

    /// Returns the ways in which the result differs from retraining, each with the next step.
    pub fn warnings(&self) -> Vec<String> {
        let of_seed = |seed: &SeedOutcome| {
            let prefix = self.prefix(seed);
            seed.warnings(&self.client, self.method).into_iter().map(move |text| format!("{prefix}{text}"))
        };
        self.seeds.iter().flat_map(of_seed).collect()
    }

    /// Returns the report as one JSON object.
    pub fn json(&self) -> Value {
        let row = |(name, columns): (&str, [Option<SeedStatistics>; 4])| {
            let mut row = row_json(name, columns.map(|column| Some(column?.mean)));
            row["sd"] = named(columns.map(|column| column?.sd));
            row
        };
        json!({
            "client": self.client, "method": self.method.name(),
            "rows": self.statistics().map(row).collect::<Vec<_>>(),
            "forgotten": self.seeds.iter().all(|seed| seed.retained().is_none()),
            "warnings": self.warnings(),
            "subspace_noise": self.noise.map(NoiseGuarantee::json),
            "seeds": self.seeds.iter().map(SeedOutcome::json).collect::<Vec<_>>(),
        })
    }

    /// Returns the table, followed by where each ascent stopped and where its result is saved.
    pub fn text(&self) -> String {
        let cells = self.statistics().map(|(name, [held_out, others, client, membership])| {
            let accuracy = |column: SeedStatistics| {
                format!("{} %", column.text(|share| format!("{:.2}", share * 100.0)))
            };
            let mut cells = vec![name.to_owned()];
            cells.extend([held_out, others, client].map(|column| table::or_dash(column, accuracy)));
            cells.push(table::or_dash(membership, |column| column.text(|share| format!("{share:.3}"))));
            cells
        });
        let own = format!("data of {}", self.client);
        let heading = ["model", "held out", "others' data", own.as_str(), "membership"];
        let spread = match self.seeds.len() {
            1 => String::new(),
            seeds => format!(", as the mean ± standard deviation of {seeds} seeds"),
        };
        let mut lines = vec![format!(
            "{}\n\nValues are accuracies{spread}. Membership is how often a record of the client has a smaller loss than a \
             held-out record. A model has unlearned the client only if its row matches that of retraining.\n",
            table::table(&heading, &cells.collect::<Vec<_>>())
        )];
        lines.extend(self.noise.map(NoiseGuarantee::text));
        for seed in &self.seeds {
            let prefix = self.prefix(seed);
            lines.extend(
                seed.stop.map(|stop| {
                    format!("{prefix}stopped after step {}: {}", stop.step, explain(stop.reason))
                }),
            );
            lines.push(format!("{prefix}saved {}", seed.model_file.display()));
        }
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a report whose retrained model scores 0.6 in every column.
    fn report(results: &[[f64; 3]]) -> UnlearningReport {
        let row = |[held_out, client, membership]: [f64; 3]| UnlearningResult {
            name: String::new(),
            known: UnlearningMetrics {
                held_out: Some(held_out),
                others: None,
                client: Some(client),
                membership: Some(membership),
            },
        };
        let seeds = (0..).zip(results).map(|(seed, result)| SeedOutcome {
            seed,
            rows: vec![row(*result), row([0.6; 3])],
            stop: None,
            result: 0,
            model_file: PathBuf::new(),
        });
        UnlearningReport {
            client: "ward".into(),
            method: UnlearningMethod::Uphill,
            noise: None,
            seeds: seeds.collect(),
        }
    }

    #[test]
    fn each_difference_from_retraining_has_a_warning() {
        for (result, is_forgotten, want) in [
            ([0.7, 0.61, 0.62], true, ""),
            (
                [0.6, 0.7, 0.6],
                false,
                "ward is not forgotten: the accuracy on its data is 70.00 %, against 60.00 %",
            ),
            ([0.6, 0.6, 0.7], false, "ward is not forgotten: its membership score is 0.700"),
            ([0.5, 0.6, 0.6], true, "unlearning went too far: the accuracy on held-out data is 50.00 %"),
            ([0.6, 0.1, 0.6], true, "unlearning went too far: the accuracy on the data of ward is 10.00 %"),
        ] {
            let report = report(&[result]);
            let warnings = report.warnings().concat();
            assert!(warnings.starts_with(want) && warnings.is_empty() == want.is_empty(), "{warnings}");
            assert_eq!(report.json()["forgotten"], is_forgotten);
        }
    }

    #[test]
    fn a_good_mean_does_not_hide_a_seed_that_has_not_forgotten() {
        let report = report(&[[0.6, 0.56, 0.6], [0.6, 0.64, 0.6]]);
        assert!(report.text().contains("60.00 ± 5.66 %"), "{}", report.text());
        assert!(report.warnings().concat().starts_with("seed 1: ward is not forgotten"));
        assert_eq!(report.json()["forgotten"], false);
    }
}
