//! The client unlearning experiment behind `starling simulate --unlearn`.
//!
//! It measures how much of a client's influence remains after unlearning, on the user's own task. The
//! simulation runs with and without the client, and the unlearned model is compared with the model trained
//! without it.

mod report;

pub use report::UnlearningReport;

use super::{
    DatasetCache, SweepHost, SweepOptions,
    plan::{Sweep, Trial},
    runner,
};
use crate::{
    experiments::storage,
    private_subspace::SubspaceNoise,
    training::{ClientShards, client_name, reproducible_noise_key},
    unlearning::{AscentStop, UnlearningMetrics, UnlearningTask, protected_layers},
};
use algorithms::subspace::GradientAscent;
use causes::{CommandError, FailureCode};
use data::Dataset;
use engine::{Model, load_safetensors, read_safetensors_metadata, save_safetensors};
use proto::digest::Digest;
use report::{NoiseGuarantee, SeedOutcome};
use spec::{LocalSpec, RunMode, RunSpec};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};
use training::generate_key;

/// The fraction of the other clients' accuracy that gradient ascent may cost by default.
pub const DEFAULT_MAX_DROP: f64 = 0.05;

/// Method for removing a client's influence from a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnlearningMethod {
    /// Retrains from scratch without the client.
    Again,
    /// Runs gradient ascent on the client's data.
    Uphill,
    /// Runs gradient ascent orthogonal to the other clients' input subspace (Li et al. 2023). Supports
    /// `linear` and `mlp`.
    Subspace,
}

impl UnlearningMethod {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Options of the unlearning experiment.
#[derive(Debug, Clone)]
pub struct UnlearningOptions {
    /// The unlearning method.
    pub method: UnlearningMethod,
    /// Maximum number of gradient ascent steps.
    pub steps: u32,
    /// Fraction of the energy of the other clients' inputs that the subspace method protects. Must be
    /// below 1.
    pub energy: f64,
    /// Number of extra rounds with only the remaining clients. The model is evaluated before and after them.
    pub more: Option<u64>,
}

/// Clipping norm for gradient ascent.
const CLIP: f64 = 1.0;
/// Name of the final model in a trial's folder.
const MODEL_FILE: &str = "model.safetensors";

/// Results for one of the compared models.
#[derive(Debug)]
pub struct UnlearningResult {
    /// Description of how the model was obtained.
    pub name: String,
    /// Accuracy and membership inference scores of the model.
    pub known: UnlearningMetrics,
}

/// For each seed, trains with and without `client`, applies the unlearning method, saves its result and evaluates each
/// model. Gradient ascent stops before the other clients lose the fraction `max_drop` of their accuracy.
/// With `epsilon`, the other clients add noise to their inputs to the subspace method.
pub fn compare_with_noise(
    client: &str,
    unlearning: &UnlearningOptions,
    max_drop: f64,
    epsilon: Option<f64>,
    sweep: &Sweep,
    options: &SweepOptions,
    host: &dyn SweepHost,
) -> Result<UnlearningReport, CommandError> {
    check_supported(sweep)?;
    if epsilon.is_some() && unlearning.method != UnlearningMethod::Subspace {
        return refused(
            "--epsilon protects the inputs of the subspace method; add `--method subspace`, or remove it",
        );
    }
    let experiment =
        Experiment { client, unlearning, max_drop, epsilon, options, has_seeds: sweep.points.len() > 1 };
    let mut library =
        DatasetCache::new(&options.data, options.examples, options.table_keys.clone(), options.notify);
    let setups = sweep.points.iter().map(|point| experiment.set_up(point, &mut library));
    let setups: Vec<SeedSetup<'_>> = setups.collect::<Result<_, _>>()?;
    let pairs = setups.iter().flat_map(|setup| {
        [(format!("with-{client}"), None), (format!("without-{client}"), Some(setup.absent))]
            .map(|(name, absent)| Trial { absent, ..experiment.trial(setup, &name) })
    });
    let mut points: Vec<Trial> = pairs.collect();
    simulate(&points, options, host)?;
    let unlearned = setups.iter().map(|setup| experiment.unlearn(setup));
    let unlearned: Vec<SeedModels> = unlearned.collect::<Result<_, _>>()?;
    if unlearning.more.is_some() {
        // The trials above have finished and are not rerun.
        points.extend(
            unlearned.iter().flat_map(|seed| &seed.models).filter_map(|model| model.continued.clone()),
        );
        simulate(&points, options, host)?;
    }
    let seeds = setups.iter().zip(unlearned).map(|(setup, models)| experiment.conclude(setup, models));
    Ok(UnlearningReport {
        client: client.to_owned(),
        method: unlearning.method,
        noise: epsilon.map(|epsilon| NoiseGuarantee { epsilon, is_secret: !options.reproducible_noise }),
        seeds: seeds.collect::<Result<_, _>>()?,
    })
}

/// The settings that all seeds share.
struct Experiment<'a> {
    client: &'a str,
    unlearning: &'a UnlearningOptions,
    max_drop: f64,
    epsilon: Option<f64>,
    options: &'a SweepOptions,
    has_seeds: bool,
}

/// The data and the network of one seed.
struct SeedSetup<'a> {
    point: &'a Trial,
    model: Model,
    shares: ClientShards,
    test: Dataset,
    /// The index of the client to unlearn.
    absent: usize,
    noise: Option<SubspaceNoise>,
}

/// One seed's original model, followed by its unlearned model unless the method is retraining.
struct SeedModels {
    models: Vec<ComparedModel>,
    stop: Option<AscentStop>,
}

struct ComparedModel {
    name: String,
    weights: Arc<Vec<f32>>,
    /// The trial that trains it for more rounds.
    continued: Option<Trial>,
}

impl SeedSetup<'_> {
    fn task<'a>(&'a self, w: &'a [f32]) -> UnlearningTask<'a> {
        UnlearningTask { model: &self.model, w, shares: &self.shares, client: self.absent }
    }
}

impl Experiment<'_> {
    fn set_up<'a>(
        &self,
        point: &'a Trial,
        library: &mut DatasetCache,
    ) -> Result<SeedSetup<'a>, CommandError> {
        let data = library.load(&point.spec)?;
        let clients = point.client_count(&data.train)?;
        let shares = ClientShards::from_spec(&point.spec, &data.train, clients)?;
        let absent = client_index(self.client, point, &shares)?;
        let model = Model::new(&point.spec.model, data.train.info()).map_err(CommandError::usage)?;
        let model = model.with_threads(self.options.threads);
        if model.predicts_numbers() {
            return refused("only classification is supported, and this run predicts a number");
        }
        if self.unlearning.method == UnlearningMethod::Subspace {
            protected_layers(&model)?;
        }
        let noise = self.epsilon.map(|epsilon| SubspaceNoise::new(&model, epsilon));
        let noise = noise.transpose()?;
        Ok(SeedSetup { point, model, shares, test: data.test, absent, noise })
    }

    /// Adds the seed to the name of a folder or a file, if there are several.
    fn name(&self, setup: &SeedSetup<'_>, name: &str) -> String {
        if self.has_seeds { format!("{name},seed={}", setup.point.spec.seed) } else { name.to_owned() }
    }

    fn trial(&self, setup: &SeedSetup<'_>, name: &str) -> Trial {
        Trial { name: self.name(setup, name), label: None, ..setup.point.clone() }
    }

    /// Returns the model file of the trial `with` or `without` the client.
    fn model_file(&self, setup: &SeedSetup<'_>, kind: &str) -> PathBuf {
        self.options.out.join(self.name(setup, &format!("{kind}-{}", self.client))).join(MODEL_FILE)
    }

    /// Applies the unlearning method to a seed's trained model.
    fn unlearn(&self, setup: &SeedSetup<'_>) -> Result<SeedModels, CommandError> {
        let Self { client, max_drop, .. } = *self;
        let UnlearningOptions { method, steps, energy, more } = *self.unlearning;
        let compared = |name: String, folder: String, weights: Vec<f32>| {
            let weights = Arc::new(weights);
            let continued = more.map(|rounds| Trial {
                spec: further(&setup.point.spec, rounds),
                absent: Some(setup.absent),
                weights: Some(Arc::clone(&weights)),
                ..self.trial(setup, &format!("{folder}-then-{rounds}"))
            });
            ComparedModel { name, weights, continued }
        };
        let trained = read(&setup.model, &self.model_file(setup, "with"))?;
        let original = compared(format!("trained with {client}"), format!("with-{client}"), trained);
        if method == UnlearningMethod::Again {
            return Ok(SeedModels { models: vec![original], stop: None });
        }
        let projection = (method == UnlearningMethod::Subspace).then_some(energy);
        let (weights, stop) = self.ascend(setup, &original.weights, projection)?;
        let taken = if self.has_seeds { format!("up to {steps}") } else { stop.step.to_string() };
        let projected = projection.map_or_else(String::new, |energy| format!(", projected ({energy})"));
        // Fresh noise gives another model, whose further rounds must not resume those of an earlier one.
        let noised = self.epsilon.map(|_| format!("-{:.12}", Digest::hash_vector(&weights).to_string()));
        let folder =
            format!("{}-{client}-{steps}-{energy}-{max_drop}{}", method.name(), noised.unwrap_or_default());
        let unlearned = compared(format!("{taken} steps uphill{projected}"), folder, weights);
        Ok(SeedModels { models: vec![original, unlearned], stop: Some(stop) })
    }

    /// Runs gradient ascent from `w`. With `energy`, the steps are projected.
    fn ascend(
        &self,
        setup: &SeedSetup<'_>,
        w: &[f32],
        energy: Option<f64>,
    ) -> Result<(Vec<f32>, AscentStop), CommandError> {
        let (spec, task) = (&setup.point.spec, setup.task(w));
        let lr = f64::from(spec.lr(spec.rounds.saturating_sub(1)));
        let climb = GradientAscent { steps: self.unlearning.steps, lr, clip: CLIP };
        let result = if let Some((noise, energy)) = setup.noise.as_ref().zip(energy) {
            let key = if self.options.reproducible_noise {
                reproducible_noise_key(spec.seed, setup.absent, spec.rounds)
            } else {
                generate_key().map_err(CommandError::internal)?
            };
            noise.bounded_ascent(&task, climb, spec, energy, self.max_drop, &key)
        } else {
            task.bounded_ascent(climb, spec.local.batch, spec.seed, energy, self.max_drop)
        };
        result.map_err(CommandError::from)
    }

    /// Evaluates a seed's models, and saves the result of the method.
    fn conclude(&self, setup: &SeedSetup<'_>, seed: SeedModels) -> Result<SeedOutcome, CommandError> {
        let mut models = Vec::new();
        for ComparedModel { name, weights, continued } in seed.models {
            models.push((name, weights));
            if let Some(Trial { name, spec, .. }) = continued {
                let weights = read(&setup.model, &self.options.out.join(name).join(MODEL_FILE))?;
                models.push((format!("… and {} more rounds without it", spec.rounds), Arc::new(weights)));
            }
        }
        let result = models.len() - usize::from(seed.stop.is_some());
        let retrained = read(&setup.model, &self.model_file(setup, "without"))?;
        models.push((format!("trained again without {}", self.client), Arc::new(retrained)));
        let model_file = self.save(setup, &models[result].1)?;
        let evaluate = |(name, w): (String, Arc<Vec<f32>>)| {
            let known = setup.task(&w).evaluate(&w, &setup.test)?;
            Ok(UnlearningResult { name, known })
        };
        let rows = models.into_iter().map(evaluate).collect::<Result<_, CommandError>>()?;
        Ok(SeedOutcome { seed: setup.point.spec.seed, rows, stop: seed.stop, result, model_file })
    }

    /// Writes a model file with the metadata of the retrained model, which describes the network and its inputs.
    fn save(&self, setup: &SeedSetup<'_>, weights: &[f32]) -> Result<PathBuf, CommandError> {
        let source = self.model_file(setup, "without");
        let bytes = std::fs::read(&source).map_err(|error| damaged(&source, &error))?;
        let mut metadata = read_safetensors_metadata(&bytes).map_err(|error| damaged(&source, &error))?;
        metadata.insert("digest".to_owned(), Digest::hash_vector(weights).to_string());
        let bytes = save_safetensors(&setup.model, weights, &metadata).map_err(CommandError::internal)?;
        let name = format!("unlearned-{}-{}", client_name(setup.absent), self.unlearning.method.name());
        let file = self.options.out.join(format!("{}.safetensors", self.name(setup, &name)));
        storage::write_file(&file, &bytes)?;
        Ok(file)
    }
}

/// Runs or resumes the trials.
fn simulate(points: &[Trial], options: &SweepOptions, host: &dyn SweepHost) -> Result<(), CommandError> {
    let outcome = runner::run(&Sweep { points: points.to_vec() }, options, host, &mut |_| Ok(()))?;
    runner::check_complete(&outcome)?;
    if outcome.elsewhere > 0 {
        return Err(CommandError::new(
            FailureCode::Create,
            format!(
                "{}: another process is using this folder; wait until it has finished",
                options.out.display()
            ),
        ));
    }
    Ok(())
}

/// Returns a specification for `rounds` more rounds at the last round's learning rate and batch size.
fn further(spec: &RunSpec, rounds: u64) -> RunSpec {
    let last = spec.rounds.saturating_sub(1);
    let lr = spec.lr(last);
    let batch = spec.batch(last);
    let mut spec = spec.clone();
    spec.local =
        LocalSpec { lr, lr_decay: 1.0, schedule: None, warmup: 0, batch, growth: None, ..spec.local };
    spec.rounds = rounds;
    spec
}

fn refused<T>(why: &str) -> Result<T, CommandError> {
    Err(CommandError::usage(format!("--unlearn: {why}")))
}

/// Fails unless the trials differ only in their seed, and their run supports the unlearning experiment.
fn check_supported(sweep: &Sweep) -> Result<(), CommandError> {
    let setting = |point: &Trial| (RunSpec { seed: 0, ..point.spec.clone() }, point.clients);
    let seeds: BTreeSet<u64> = sweep.points.iter().map(|point| point.spec.seed).collect();
    let is_only_setting = |first: &&Trial| sweep.points.iter().all(|point| setting(point) == setting(first));
    let Some(point) =
        sweep.points.first().filter(is_only_setting).filter(|_| seeds.len() == sweep.points.len())
    else {
        return refused(
            "expected one setting with one or more seeds, but this sweep has several; run them one by one",
        );
    };
    if point.spec.mode == RunMode::Decentralised {
        return refused("peers have no global model; expected a federated run");
    }
    if point.spec.pipeline().is_private() {
        return refused("the privacy budget does not cover steps on one client's data; remove `[privacy]`");
    }
    if point.spec.external().is_some() {
        return refused("custom models are not supported; choose a built-in model");
    }
    if point.spec.provider().is_some() {
        return refused(
            "a black-box model would have to be queried for every record; choose a built-in model",
        );
    }
    Ok(())
}

/// Finds a client's index from its name in the run or in the data set.
fn client_index(client: &str, point: &Trial, shares: &ClientShards) -> Result<usize, CommandError> {
    let clients = shares.clients();
    let is_it = |index: &usize| client_name(*index) == client || shares.names(*index) == [client];
    match (0..clients).find(is_it) {
        Some(_) if clients < 2 => refused("no client would be left to train"),
        Some(_) if point.spec.cohort.min_updates >= clients => refused(&format!(
            "each round needs {} updates (`cohort.min_updates`), and without `{client}` there are {} clients; set a \
             smaller number",
            point.spec.cohort.min_updates,
            clients - 1
        )),
        Some(index) => Ok(index),
        None => refused(&format!(
            "there is no client `{client}`; expected {} to {}",
            client_name(0),
            client_name(clients.saturating_sub(1))
        )),
    }
}

fn damaged(file: &Path, error: &dyn std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Data, format!("{}: {error}", file.display()))
}

/// Reads the weights of a finished trial.
fn read(model: &Model, file: &Path) -> Result<Vec<f32>, CommandError> {
    let bytes = std::fs::read(file).map_err(|error| damaged(file, &error))?;
    load_safetensors(model, &bytes).map_err(|error| damaged(file, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_compared_is_refused_before_anything_is_trained() {
        let asked =
            "estimate={}\n[model]\nkind='black-box'\nprovider='ward'\nclasses=10\nprompt={kind='frame'}\n";
        for (rest, want) in
            [("[model]\nkind='linear'\n", None), (asked, Some("would have to be queried for every record"))]
        {
            let text = format!("name='a'\nrounds=2\n[data]\nname='d'\n[local]\nsteps=5\n{rest}");
            let spec = RunSpec::from_toml(&text).unwrap();
            let (name, clients) = (String::new(), Some(3));
            let point = Trial {
                name,
                label: None,
                spec,
                clients,
                absent: None,
                weights: None,
                beside: None,
                defaults: crate::experiments::fine_tuning::AppliedDefaults::default(),
                has_narrow_sums: false,
            };
            let refusal =
                check_supported(&Sweep { points: vec![point] }).err().map(|failure| failure.message);
            assert_eq!(refusal.is_some(), want.is_some(), "{refusal:?}");
            assert!(refusal.unwrap_or_default().contains(want.unwrap_or_default()), "{rest}");
        }
    }
}
