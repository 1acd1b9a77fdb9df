//! Trains a run's model as if one site were the whole federation, for the comparison with the federated model.
//!
//! The site runs the server's step too, because with an optimiser such as FedAdam that step does most of the learning. It
//! has no need of noise, masks or compression.

use crate::{
    ClientRound, EvaluateJob, EvaluationResult, LocalResult, TrainError, TrainJob, UploadPrivacy,
    comparison::total,
};
use algorithms::{
    Algorithm, MODEL, RoundMetadata, Vectors,
    custom::RoundContext,
    evaluation::{MetricGoal, TRAIN_LOSS, is_due},
    fold::UploadMetadata,
    model_buffers::BUFFERS,
};
use privacy::sampler::NoiseKey;
use spec::RunSpec;
use std::sync::Arc;

/// A site's trainer and rows.
pub trait LoneSite {
    /// Performs one local run.
    fn train(&mut self, job: &TrainJob) -> Result<LocalResult, TrainError>;
    /// Evaluates a model on at most `groups` groups of the held-out rows.
    fn measure(&mut self, job: &EvaluateJob, groups: usize) -> Result<Vec<EvaluationResult>, TrainError>;
}

/// The settings of training alone.
#[derive(Debug, Clone, Copy)]
pub struct LoneRun<'a> {
    /// The initial model.
    pub start: &'a EvaluateJob,
    /// The shapes of its tensors.
    pub shapes: &'a [Vec<usize>],
    /// The number of rounds to train, from the first.
    pub rounds: u64,
    /// Multiplies `local.steps`, so that a pooled model sees as many examples as all sites together.
    pub steps: u32,
}

/// Returns whether one site can run the algorithm of `spec`. A server step in Python needs its own process.
pub fn has_lone_algorithm(spec: &RunSpec) -> bool {
    !spec.algorithm.program().is_some_and(|program| program.has_external_step())
}

impl LoneRun<'_> {
    /// Returns the final model, or with `evaluation.best` that of the best round on the site's held-out rows.
    ///
    /// # Errors
    /// Fails if a local run or an evaluation fails, or if training diverges.
    pub fn train(&self, name: &str, site: &mut dyn LoneSite) -> Result<EvaluateJob, TrainError> {
        let spec = Arc::new(self.spec());
        let mut algorithm = spec.make_algorithm().map_err(|error| TrainError::Model(error.to_string()))?;
        algorithm.lay_out(self.shapes);
        let mut server = algorithms::initial_server_state(&*algorithm, Arc::clone(&self.start.model));
        server.extend(self.start.buffers.clone().map(|buffers| (BUFFERS.to_owned(), buffers)));
        let model = |server: &Vectors| EvaluateJob {
            spec: Arc::clone(&self.start.spec),
            model: Arc::clone(&server[MODEL]),
            buffers: server.get(BUFFERS).cloned(),
        };
        let unused_key = NoiseKey::new([0; 32]).release(0);
        let (mut state, mut best) = (Vectors::new(), None);
        for round in 0..self.rounds {
            let lr = spec.lr(round);
            let client = ClientRound {
                spec: &spec,
                algorithm: &*algorithm,
                packing: None,
                own: None,
                client: name,
                lr,
                privacy: UploadPrivacy::none(&unused_key, round),
            };
            let received = download(&*algorithm, &server, round);
            let update = client.run(received, &state, &mut |job| site.train(job), &mut |_| ())?;
            let metadata = UploadMetadata { examples: update.told.examples, steps: update.told.steps, lr };
            step_server(&spec, &*algorithm, round, &mut server, &update.vectors.read, metadata);
            state = update.vectors.next;

            let Some(criteria) = spec.criteria().filter(|it| is_due(it.every, round, self.rounds)) else {
                continue;
            };
            let value = if criteria.best.metric == TRAIN_LOSS {
                update.own_loss
            } else {
                total(&site.measure(&model(&server), 1)?, None).values().get(&criteria.best.metric).copied()
            };
            let sign = if criteria.best.goal() == MetricGoal::Min { 1.0 } else { -1.0 };
            if let Some(cost) = value.map(|value| sign * value).filter(|cost| cost.is_finite())
                && best.as_ref().is_none_or(|(lowest, _)| cost < *lowest)
            {
                best = Some((cost, model(&server)));
            }
        }
        Ok(best.map_or_else(|| model(&server), |(_, model)| model))
    }

    fn spec(&self) -> RunSpec {
        let mut spec = self.start.spec.as_ref().clone();
        spec.local.steps = spec.local.steps.map(|own| own.saturating_mul(self.steps));
        spec.personal = None;
        // A peer without neighbours takes plain local steps.
        if spec.pipeline().is_gossip() {
            spec.algorithm = spec::AlgorithmSpec::default();
        }
        spec
    }
}

/// Returns what the only client receives. It took part in the previous round, so a recalled vector is the current one.
fn download(algorithm: &dyn Algorithm, server: &Vectors, round: u64) -> Vectors {
    let current = [MODEL, BUFFERS].iter().chain(algorithm.down()).map(|name| (*name, *name));
    let recalled = algorithm.recalled().iter().copied().filter(|_| round > 0);
    let find = |(name, under): (&str, &str)| Some((under.to_owned(), Arc::clone(server.get(name)?)));
    current.chain(recalled).filter_map(find).collect()
}

fn step_server(
    spec: &RunSpec,
    algorithm: &dyn Algorithm,
    round: u64,
    server: &mut Vectors,
    upload: &Vectors,
    metadata: UploadMetadata,
) {
    let metadata = spec.aggregation_metadata(metadata);
    let mean = |fold: algorithms::fold::Fold| {
        let factor = fold.factor(&metadata);
        let scaled = upload[fold.from].iter().map(|value| (f64::from(*value) * factor) as f32);
        (fold.into.to_owned(), Arc::new(scaled.collect()))
    };
    let means = algorithm.folds().into_iter().map(mean).collect();
    let members = RoundMetadata { included: 1, population: 1, population_before: usize::from(round > 0) };
    let bound = algorithm.for_round(RoundContext::server(spec.seed, round));
    bound.as_deref().unwrap_or(algorithm).apply(server, &means, &members);
}
