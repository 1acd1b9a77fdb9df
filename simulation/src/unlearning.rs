//! Measures how much a model retains about a client, before and after published unlearning methods.
//!
//! Only retraining without the client fully removes its influence. Gradient ascent and projected gradient
//! ascent ([`algorithms::subspace`]) are provided so that users can compare them with retraining on their own
//! task.
//!
//! The loss has no upper bound, so ascent eventually destroys any model. [`UnlearningTask::bounded_ascent`] stops it by
//! the accuracy on the clients' training data, which is all that a real federation could measure.

use crate::training::{ClientShards, SimulationError};
use algorithms::{
    evaluation::auc,
    subspace::{
        DenseLayer, GradientAscent, GramMatrix, InputSubspace, WIDTH_MAX, accumulate_inputs, dense_layers,
        max_width, orthogonal_component,
    },
};
use data::{BatchInputs, Dataset, epoch_order};
use engine::{EngineError, Model};
use serde::Serialize;

/// Evaluation batch size. Results do not depend on it.
const BATCH: usize = 256;
/// Maximum number of member records, and of non-member records, in the membership inference test.
const RECORDS: usize = 2_000;
/// Number of examples per remaining client used to estimate the protected subspace.
const OBSERVED: usize = 100;

/// Maximum number of examples of the client, and of the other clients together, that the stopping rule evaluates.
const MONITORED: usize = 1_000;
/// How often the learning rate is halved after a step that was too long, before the ascent stops.
const HALVINGS: u32 = 4;

/// Why gradient ascent stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StopReason {
    /// It has taken all steps.
    Steps,
    /// A further step would lower the other clients' accuracy by more than the limit.
    AccuracyDrop,
    /// The accuracy on the client's data has fallen to chance.
    Chance,
}

/// Where and why gradient ascent stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct AscentStop {
    /// The number of steps in the result.
    pub step: u32,
    /// Why there was no further step.
    pub reason: StopReason,
}

/// A trained model and the client to unlearn.
#[derive(Debug, Clone, Copy)]
pub struct UnlearningTask<'a> {
    /// The network.
    pub model: &'a Model,
    /// Weights of the model, which the client has helped to train.
    pub w: &'a [f32],
    /// The data shards of all clients.
    pub shares: &'a ClientShards,
    /// Zero-based index of the client to unlearn.
    pub client: usize,
}

/// Accuracies and membership inference score of a model.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct UnlearningMetrics {
    /// Accuracy on held-out data.
    pub held_out: Option<f64>,
    /// Accuracy on the other clients' training data.
    pub others: Option<f64>,
    /// Accuracy on the unlearned client's training data.
    pub client: Option<f64>,
    /// Probability that a record of the client has a smaller loss than a held-out one.
    pub membership: Option<f64>,
}

fn failed(error: &EngineError) -> SimulationError {
    SimulationError::Failed(error.to_string())
}

/// Returns the layers whose input subspaces the projection protects.
///
/// # Errors
/// Fails if a layer is not fully connected or is too wide.
pub fn protected_layers(model: &Model) -> Result<Vec<DenseLayer>, SimulationError> {
    let Some(layers) = dense_layers(&model.named_shapes()) else {
        let text = "the subspace method supports only the fully connected models `linear` and `mlp`; choose \
                    `gradient-ascent` or `retrain`";
        return Err(SimulationError::Setup(text.to_owned()));
    };
    let width = max_width(&layers);
    if width > WIDTH_MAX {
        return Err(SimulationError::Setup(format!(
            "the subspace method takes layers of at most {WIDTH_MAX} inputs, this model has one of {width}; choose \
             `gradient-ascent` or `retrain`"
        )));
    }
    Ok(layers)
}

/// The input subspace of each layer that the ascent must not affect.
pub(crate) struct Projection {
    layers: Vec<DenseLayer>,
    kept: Vec<InputSubspace>,
}

impl Projection {
    pub(crate) fn new(layers: Vec<DenseLayer>, sums: &[GramMatrix], energy: f64) -> Self {
        Self { layers, kept: sums.iter().map(|sum| sum.directions(energy)).collect() }
    }

    fn apply(&self, change: &[f64]) -> Vec<f64> {
        orthogonal_component(&self.layers, change, &self.kept)
    }
}

impl UnlearningTask<'_> {
    /// Returns the weights after gradient ascent on the client's data, with batch size `batch`.
    ///
    /// # Errors
    /// Fails if the model does not match the data.
    pub fn gradient_ascent(
        &self,
        climb: GradientAscent,
        batch: usize,
        seed: u64,
    ) -> Result<Vec<f32>, SimulationError> {
        let change = self.change(climb, batch, seed)?;
        Ok(self.moved(&change))
    }

    /// Returns the weights after gradient ascent, projected orthogonally to the other clients' input
    /// subspace. `energy` is the fraction of the input energy that this subspace covers.
    ///
    /// # Errors
    /// Fails if a layer is not fully connected or is too wide.
    pub fn projected(
        &self,
        climb: GradientAscent,
        batch: usize,
        seed: u64,
        energy: f64,
    ) -> Result<Vec<f32>, SimulationError> {
        let projection = self.projection(energy)?;
        let change = self.change(climb, batch, seed)?;
        Ok(self.moved(&projection.apply(&change)))
    }

    /// Like [`Self::gradient_ascent`], or like [`Self::projected`] if `energy` is given, but stops early. The other clients
    /// lose at most the fraction `max_drop` of their accuracy, measured on a sample of their training data.
    ///
    /// # Errors
    /// As for [`Self::projected`].
    pub fn bounded_ascent(
        &self,
        climb: GradientAscent,
        batch: usize,
        seed: u64,
        energy: Option<f64>,
        max_drop: f64,
    ) -> Result<(Vec<f32>, AscentStop), SimulationError> {
        let projection = energy.map(|energy| self.projection(energy)).transpose()?;
        self.ascend(climb, batch, seed, projection.as_ref(), max_drop)
    }

    pub(crate) fn ascend(
        &self,
        climb: GradientAscent,
        batch: usize,
        seed: u64,
        projection: Option<&Projection>,
        max_drop: f64,
    ) -> Result<(Vec<f32>, AscentStop), SimulationError> {
        let weights = |change: &[f64]| match projection {
            Some(projection) => self.moved(&projection.apply(change)),
            None => self.moved(change),
        };
        let mut gradient = self.gradients(batch, seed)?;
        let own = self.sample(|client| client == self.client);
        let others = self.sample(|client| client != self.client);
        let floor = (1.0 - max_drop) * self.accuracy(self.w, &others)?;
        let chance = self.chance();
        let (mut w, mut change) = (self.w.to_vec(), vec![0.0; self.w.len()]);
        let (mut step, mut halvings) = (0, 0);
        let reason = loop {
            if self.accuracy(&w, &own)? <= chance {
                break StopReason::Chance;
            } else if step == climb.steps {
                break StopReason::Steps;
            }
            let now: Vec<f64> =
                self.w.iter().zip(&change).map(|(w, change)| f64::from(*w) + change).collect();
            let once = GradientAscent { steps: 1, lr: climb.lr / f64::from(1_u32 << halvings), ..climb };
            let mut next = once.change(&now, |w, _| gradient(w, step))?;
            next.iter_mut().zip(&change).for_each(|(next, change)| *next += change);
            let candidate = weights(&next);
            if algorithms::is_finite(&candidate) && self.accuracy(&candidate, &others)? >= floor {
                (w, change, step) = (candidate, next, step + 1);
            } else if halvings == HALVINGS {
                break StopReason::AccuracyDrop;
            } else {
                halvings += 1;
            }
        };
        Ok((w, AscentStop { step, reason }))
    }

    /// Returns up to `MONITORED` examples of the selected clients, in proportion to their sizes.
    fn sample(&self, is_selected: impl Fn(usize) -> bool) -> Vec<Dataset> {
        let clients = (0..self.shares.clients()).filter(|client| is_selected(*client));
        let total = clients.clone().map(|client| self.shares.size(client)).sum();
        let mut chosen = spread(total, MONITORED).peekable();
        let mut end = 0;
        let part = |client| {
            let start = end;
            end += self.shares.size(client);
            let rows: Vec<usize> =
                std::iter::from_fn(|| chosen.next_if(|row| *row < end)).map(|row| row - start).collect();
            (!rows.is_empty()).then(|| self.shares.shard(client).subset(&rows))
        };
        clients.filter_map(part).collect()
    }

    fn accuracy(&self, w: &[f32], parts: &[Dataset]) -> Result<f64, SimulationError> {
        let mut total = Hits::default();
        for part in parts {
            let Hits { correct, predictions } = self.hits(w, part)?;
            total.add(correct, predictions);
        }
        Ok(total.accuracy().unwrap_or(0.0))
    }

    /// Returns the accuracy on the client's data of guessing among the other clients' classes, or 0 without classes.
    fn chance(&self) -> f64 {
        let mut histograms: Vec<Vec<u32>> = self.shares.histograms().into_iter().flatten().collect();
        if histograms.is_empty() {
            return 0.0;
        }
        let own = histograms.swap_remove(self.client);
        let known = (0..own.len()).filter(|class| histograms.iter().any(|other| other[*class] > 0));
        let guessable: f64 = known.clone().map(|class| f64::from(own[class])).sum();
        guessable / (self.shares.size(self.client) * known.count()).max(1) as f64
    }

    /// Returns the subspace of the other clients' inputs to each layer.
    fn projection(&self, energy: f64) -> Result<Projection, SimulationError> {
        let layers = protected_layers(self.model)?;
        let sums = self.gram_matrices(&layers, OBSERVED, accumulate_inputs);
        Ok(Projection::new(layers, &sums, energy))
    }

    /// Returns each layer's Gram matrix over up to `most` examples of each other client.
    pub(crate) fn gram_matrices(
        &self,
        layers: &[DenseLayer],
        most: usize,
        accumulate: impl Fn(&[DenseLayer], &[f64], &[f64], &mut [GramMatrix]),
    ) -> Vec<GramMatrix> {
        let w: Vec<f64> = self.w.iter().copied().map(f64::from).collect();
        let mut sums: Vec<GramMatrix> = layers.iter().map(|layer| GramMatrix::new(layer.inputs)).collect();
        for client in (0..self.shares.clients()).filter(|client| *client != self.client) {
            let data = self.shares.shard(client);
            let seen: Vec<usize> = spread(data.len(), most).collect();
            for batch in seen.chunks(BATCH) {
                let BatchInputs::Dense(inputs) = data.batch(batch, None).inputs else { continue };
                for example in inputs.chunks_exact(layers[0].inputs) {
                    let example: Vec<f64> = example.iter().copied().map(f64::from).collect();
                    accumulate(layers, &w, &example, &mut sums);
                }
            }
        }
        sums
    }

    fn change(&self, climb: GradientAscent, batch: usize, seed: u64) -> Result<Vec<f64>, SimulationError> {
        let start: Vec<f64> = self.w.iter().copied().map(f64::from).collect();
        climb.change(&start, self.gradients(batch, seed)?)
    }

    /// Returns a function from weights and a step to the gradient of that step's mini-batch.
    #[allow(clippy::type_complexity, reason = "an alias cannot name a closure")]
    fn gradients(
        &self,
        batch: usize,
        seed: u64,
    ) -> Result<impl FnMut(&[f64], u32) -> Result<Vec<f64>, SimulationError>, SimulationError> {
        let data = self.shares.shard(self.client);
        if data.is_empty() {
            return Err(SimulationError::Setup("the client to unlearn has no examples".to_owned()));
        }
        let batch = batch.clamp(1, data.len().max(1));
        let per_epoch = (data.len() / batch).max(1) as u64;
        let mut slope = vec![0.0_f32; self.w.len()];
        Ok(move |w: &[f64], step: u32| {
            let epoch = u64::from(step) / per_epoch;
            let at = u64::from(step) % per_epoch;
            let order = epoch_order(data.len(), &[seed, self.client as u64, epoch]);
            let chosen = &order[at as usize * batch..][..batch];
            let w: Vec<f32> = w.iter().map(|w| *w as f32).collect();
            self.model.gradient(&w, &data.batch(chosen, None), &mut slope).map_err(|error| failed(&error))?;
            Ok(slope.iter().copied().map(f64::from).collect())
        })
    }

    fn moved(&self, change: &[f64]) -> Vec<f32> {
        self.w.iter().zip(change).map(|(w, change)| (f64::from(*w) + change) as f32).collect()
    }

    /// Measures the accuracies and membership inference score of the weights `w`.
    ///
    /// # Errors
    /// Fails if the model does not match the data.
    pub fn evaluate(&self, w: &[f32], held_out: &Dataset) -> Result<UnlearningMetrics, SimulationError> {
        let own = self.shares.shard(self.client);
        let mut others = Hits::default();
        for client in (0..self.shares.clients()).filter(|client| *client != self.client) {
            let Hits { correct, predictions } = self.hits(w, &self.shares.shard(client))?;
            others.add(correct, predictions);
        }
        let mut scored = self.losses(w, &own, true)?;
        scored.extend(self.losses(w, held_out, false)?);
        Ok(UnlearningMetrics {
            held_out: self.hits(w, held_out)?.accuracy(),
            others: others.accuracy(),
            client: self.hits(w, &own)?.accuracy(),
            membership: auc(&mut scored),
        })
    }

    fn hits(&self, w: &[f32], data: &Dataset) -> Result<Hits, SimulationError> {
        let mut total = Hits::default();
        for start in (0..data.len()).step_by(BATCH) {
            let batch: Vec<usize> = (start..data.len().min(start + BATCH)).collect();
            let found = self.model.evaluate(w, &data.batch(&batch, None)).map_err(|error| failed(&error))?;
            total.add(found.correct, found.predictions);
        }
        Ok(total)
    }

    /// Returns the negated loss of sampled records, each paired with `is_own`.
    fn losses(&self, w: &[f32], data: &Dataset, is_own: bool) -> Result<Vec<(f64, bool)>, SimulationError> {
        let one = |record: usize| {
            let found = self.model.evaluate(w, &data.batch(&[record], None));
            found.map(|found| (-found.loss, is_own)).map_err(|error| failed(&error))
        };
        spread(data.len(), RECORDS).map(one).collect()
    }
}

/// Selects up to `most` of `count` indices. They are evenly spaced, because the data may be sorted by class.
fn spread(count: usize, most: usize) -> impl Iterator<Item = usize> {
    let chosen = count.min(most);
    (0..chosen).map(move |at| at * count / chosen)
}

/// Counts of correct and total predictions.
#[derive(Default)]
struct Hits {
    correct: u64,
    predictions: u64,
}

impl Hits {
    fn add(&mut self, correct: u64, predictions: u64) {
        self.correct += correct;
        self.predictions += predictions;
    }

    fn accuracy(&self) -> Option<f64> {
        (self.predictions > 0).then(|| self.correct as f64 / self.predictions as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use data::{DataSource, Split};
    use spec::{ModelSpec, PartitionSpec};

    fn digits(train: usize) -> (Dataset, Dataset) {
        let source = DataSource::Digits { train, test: 100, seed: 0 };
        let load = |split| source.load(split, 0).expect("digits are drawn");
        (load(Split::Train), load(Split::Test))
    }

    #[test]
    fn records_are_chosen_from_all_over_the_data() {
        let all = |count, most| spread(count, most).collect::<Vec<_>>();
        assert_eq!([all(10, 4), all(3, 4), all(0, 4)], [vec![0, 2, 5, 7], vec![0, 1, 2], vec![]]);
    }

    /// Trains a linear model on five clients with two classes each. Also returns held-out data.
    fn trained() -> (Model, Vec<f32>, ClientShards, Dataset) {
        let (train, test) = digits(300);
        let shares = ClientShards::divide(&train, &PartitionSpec::Pathological { classes: 2 }, 5, 1)
            .expect("a division");
        let model = Model::new(&ModelSpec::Linear {}, train.info()).expect("a model for images");
        let mut w = model.initial_weights(1);
        let all: Vec<usize> = (0..train.len()).collect();
        let mut slope = vec![0.0; w.len()];
        for _ in 0..60 {
            model.gradient(&w, &train.batch(&all, None), &mut slope).expect("a gradient");
            w.iter_mut().zip(&slope).for_each(|(w, slope)| *w -= 0.5 * slope);
        }
        (model, w, shares, test)
    }

    #[test]
    fn bounded_ascent_keeps_the_accuracy_of_the_others_at_any_learning_rate() {
        let (model, w, shares, test) = trained();
        let leaving = UnlearningTask { model: &model, w: &w, shares: &shares, client: 0 };
        let others = |w: &[f32]| leaving.evaluate(w, &test).unwrap().others.unwrap();
        for (lr, energy) in [(0.5, None), (50.0, None), (1e40, None), (50.0, Some(0.1))] {
            let climb = GradientAscent { steps: 200, lr, clip: 1.0 };
            let (bounded, stop) = leaving.bounded_ascent(climb, 20, 1, energy, 0.05).unwrap();
            assert!(others(&bounded) >= 0.95 * others(&w), "{lr}");
            assert!(stop.step < 200 && stop.reason != StopReason::Steps, "{lr}: {stop:?}");
        }
    }

    #[test]
    fn bounded_ascent_without_a_limit_ends_at_chance_or_after_its_steps() {
        let (model, w, shares, _) = trained();
        let leaving = UnlearningTask { model: &model, w: &w, shares: &shares, client: 0 };
        let climb = GradientAscent { steps: 2, lr: 0.01, clip: 1.0 };
        let (bounded, stop) = leaving.bounded_ascent(climb, 20, 1, None, 1.0).unwrap();
        assert_eq!(stop, AscentStop { step: 2, reason: StopReason::Steps });
        let plain = leaving.gradient_ascent(climb, 20, 1).unwrap();
        assert!(bounded != w && bounded.iter().zip(plain).all(|(a, b)| (a - b).abs() < 1e-6));
        let long = GradientAscent { steps: 200, lr: 0.5, ..climb };
        assert_eq!(leaving.bounded_ascent(long, 20, 1, None, 1.0).unwrap().1.reason, StopReason::Chance);
    }

    #[test]
    fn projected_steps_harm_other_clients_less_than_plain_steps() {
        let (model, w, shares, test) = trained();
        let leaving = UnlearningTask { model: &model, w: &w, shares: &shares, client: 0 };
        let climb = GradientAscent { steps: 40, lr: 0.5, clip: 1.0 };
        let know = |w: &[f32]| leaving.evaluate(w, &test).expect("it suits the data");
        let (before, up) = (know(&w), know(&leaving.gradient_ascent(climb, 20, 1).expect("steps")));
        let projected = know(&leaving.projected(climb, 20, 1, 0.999).expect("steps"));
        let others = |known: UnlearningMetrics| known.others.expect("there are others");
        assert!(others(up) < others(before), "{up:?} after {before:?}");
        assert!(others(projected) > others(up), "{projected:?}, not projected {up:?}");
        assert!(before.membership.is_some_and(|share| (0.0..=1.0).contains(&share)));
    }
}
