//! The partition of a data set into client shards.
//!
//! Shards are stored as concatenated example indices, at four bytes per example for any number of clients.
//! The data itself is shared, and a client's view exists only while it trains.

use super::{SimulationError, SimulationSetup, client_name};
use algorithms::cohort::sampler::CohortSampler;
use data::{ClientPartition, DataInfo, Dataset, FeatureNoise, partition_held_out, partition_with_names};
use spec::{PartitionSpec, RunSpec};
use std::collections::{BTreeMap, BTreeSet};

/// A data set partitioned into client shards.
#[derive(Debug, Clone)]
pub struct ClientShards {
    data: Dataset,
    order: Vec<u32>,
    /// Client `i` holds `order[bounds[i]..bounds[i + 1]]`.
    bounds: Vec<u32>,
    /// Clients whose labels are flipped.
    flipped: BTreeSet<usize>,
    /// Each client's names in the data set. Empty if the data set has none.
    names: Vec<Vec<String>>,
    /// Feature noise settings. The client index is filled in when they are applied.
    noise: Option<FeatureNoise>,
}

/// Returns the run's feature noise settings, which use the partition seed.
pub(super) fn noise_of(spec: &RunSpec, clients: usize) -> Option<FeatureNoise> {
    let level = spec.data.noise;
    let noise = FeatureNoise { level, clients, client: None, seed: spec.partition_seed() };
    (level > 0.0).then_some(noise)
}

impl ClientShards {
    /// Returns the partition that every simulation of training needs.
    ///
    /// # Errors
    /// Fails if the run specifies none.
    pub fn partition_of(spec: &RunSpec) -> Result<&PartitionSpec, SimulationError> {
        spec.data.partition.as_ref().ok_or_else(|| {
            let text = "missing; expected how the data is divided among the clients, e.g. { kind = \"iid\" }";
            SimulationError::key("data.partition", text)
        })
    }

    /// Partitions the training examples of a run across its clients.
    ///
    /// # Errors
    /// Fails if the run specifies no partition, or if the partition is impossible.
    pub fn from_spec(spec: &RunSpec, train: &Dataset, clients: usize) -> Result<Self, SimulationError> {
        let division = Self::partition_of(spec)?;
        if spec.data.noise > 0.0 && matches!(train.info(), DataInfo::Text { .. }) {
            return Err(SimulationError::key(
                "data.noise",
                "noise cannot be added to text; leave the key out",
            ));
        }
        let shares = Self::divide(train, division, clients, spec.partition_seed())?;
        Ok(Self { noise: noise_of(spec, clients), ..shares })
    }

    /// Partitions a data set in the same way as a real worker.
    ///
    /// # Errors
    /// Fails if the partition is impossible.
    pub fn divide(
        data: &Dataset,
        division: &PartitionSpec,
        clients: usize,
        seed: u64,
    ) -> Result<Self, SimulationError> {
        partition_with_names(data, division, clients, seed)
            .map(|division| Self::of_division(data, division))
            .map_err(|error| SimulationError::Setup(error.to_string()))
    }

    /// Partitions the held-out examples in the same way as a real worker. Returns `None` if there are too
    /// few.
    pub(crate) fn divide_held_out(setup: &SimulationSetup, test: &Dataset) -> Option<Self> {
        let SimulationSetup { spec, clients, train, .. } = setup;
        let division = spec.data.partition.as_ref()?;
        let parts = partition_held_out(train, test, division, *clients, spec.partition_seed()).ok()?;
        Some(Self::of_division(test, ClientPartition { parts, names: Vec::new() }))
    }

    fn of_division(data: &Dataset, division: ClientPartition) -> Self {
        let ClientPartition { parts, names } = division;
        let mut shares = Self {
            data: data.clone(),
            order: Vec::with_capacity(data.len()),
            bounds: vec![0],
            flipped: BTreeSet::new(),
            names,
            noise: None,
        };
        for part in parts {
            shares.order.extend(part.into_iter().map(|example| example as u32));
            shares.bounds.push(shares.order.len() as u32);
        }
        shares
    }

    /// Flips the labels of these clients.
    pub(crate) fn flip(&mut self, clients: BTreeSet<usize>) {
        self.flipped = clients;
    }

    /// Returns the indices of a client's examples.
    pub(super) fn range(&self, client: usize) -> &[u32] {
        &self.order[self.bounds[client] as usize..self.bounds[client + 1] as usize]
    }

    /// Returns the number of clients.
    pub fn clients(&self) -> usize {
        self.bounds.len() - 1
    }

    /// Returns a client's names in the data set.
    pub fn names(&self, client: usize) -> &[String] {
        self.names.get(client).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of examples that a client holds.
    pub fn size(&self, client: usize) -> usize {
        self.range(client).len()
    }

    /// Returns a client's shard, with its feature noise and label flipping applied.
    pub fn shard(&self, client: usize) -> Dataset {
        let indices: Vec<usize> = self.range(client).iter().map(|example| *example as usize).collect();
        let share = self.with_client_noise(client, self.data.subset(&indices));
        if self.flipped.contains(&client) { share.flipped() } else { share }
    }

    /// Returns the examples of `test` on which a client is evaluated. `divided` is the partition of `test`.
    pub(crate) fn held_out(&self, spec: &RunSpec, client: usize, test: &Dataset, divided: &Self) -> Dataset {
        let examples = if spec.evaluation.matched {
            let (histogram, seeds) =
                (self.shard(client).class_histogram(), [spec.partition_seed(), client as u64]);
            test.subset(&data::sample_matching_labels(test, &histogram, self.clients(), &seeds))
        } else {
            divided.shard(client)
        };
        self.with_client_noise(client, examples)
    }

    /// Returns how many of these clients' examples repeat one that is already among them.
    pub fn repeats(&self, clients: impl Iterator<Item = usize>) -> usize {
        let mut is_seen = vec![false; self.data.len()];
        let examples = clients.flat_map(|client| self.range(client));
        examples.filter(|example| std::mem::replace(&mut is_seen[**example as usize], true)).count()
    }

    /// Applies a client's feature noise to `examples`.
    pub(super) fn with_client_noise(&self, client: usize, examples: Dataset) -> Dataset {
        match self.noise {
            Some(noise) => examples.with_noise(FeatureNoise { client: Some(client), ..noise }),
            None => examples,
        }
    }

    /// Returns each client's label distribution by client name, if the run's sampler needs it.
    pub(super) fn label_shares(&self, spec: &RunSpec) -> BTreeMap<String, Vec<f64>> {
        let asked = matches!(spec.cohort.sampler, Some(CohortSampler::Diverse { .. }));
        let histograms = self.histograms().filter(|_| asked).into_iter().flatten();
        let share = |histogram: Vec<u32>| {
            let total = histogram.iter().sum::<u32>().max(1);
            histogram.into_iter().map(|count| f64::from(count) / f64::from(total)).collect()
        };
        histograms.enumerate().map(|(client, histogram)| (client_name(client), share(histogram))).collect()
    }

    /// Returns each client's class histogram, or `None` if the data has no class labels.
    pub fn histograms(&self) -> Option<impl Iterator<Item = Vec<u32>> + '_> {
        let labels = self.data.labels()?;
        let classes = self.data.class_histogram().len();
        Some((0..self.clients()).map(move |client| {
            let mut histogram = vec![0; classes];
            for example in self.range(client) {
                histogram[labels[*example as usize] as usize] += 1;
            }
            histogram
        }))
    }
}
