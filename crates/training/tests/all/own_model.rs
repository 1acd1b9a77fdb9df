//! Tests that every algorithm trains the built-in LeNet and a PyTorch LeNet in a subprocess to the same
//! weights.
//!
//! Requires Python with PyTorch, from `STARLING_PYTHON` or the environment that `.ci/run` creates.

use algorithms::{
    Algorithm, MODEL, RoundMetadata, Vector, Vectors,
    fold::{UploadMetadata, accumulators},
    model_buffers::BUFFERS,
    rules::RULES,
};
use data::{BatchInputs, DataInfo, Dataset};
use engine::Model;
use privacy::sampler::NoiseKey;
use rustix::process::{Pid, Signal, kill_process};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    ops::ControlFlow,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Arc,
};
use tempfile::TempDir;
use training::{
    ClientRound, ClientUpdate, DataShard, EvaluateJob, LocalNoise, PreparedUpload, PrivacyPlan, Train,
    TrainError, TrainJob, UploadPrivacy, local_run,
    objective::{ModelProcess, Objective, ObjectiveError, ObjectiveTrainer, ProcessCommand},
    scores,
};

const EXAMPLES: usize = 60;
const WORKERS: [&str; 2] = ["site-1", "site-2"];

/// Returns the path of a Python interpreter that has PyTorch. Panics if there is none.
fn python() -> PathBuf {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/python/bin/python");
    let configured = std::env::var_os("STARLING_PYTHON").map(PathBuf::from);
    configured.or_else(|| default.exists().then_some(default)).expect(
        "this test needs Python with PyTorch; set STARLING_PYTHON, or run .ci/run to create target/python",
    )
}

struct TestBed {
    data: Dataset,
    engine: Model,
    folder: TempDir,
}

impl TestBed {
    fn new() -> Self {
        // Use random pixels. With equal neighbours, a rounding error would decide which input of a pooling
        // layer gets the gradient.
        let info = DataInfo::Images { channels: 1, height: 28, width: 28, classes: 10 };
        let data = Dataset::random(&info, EXAMPLES);
        let engine = Model::new(&spec::ModelSpec::Lenet {}, data.info()).expect("a LeNet");
        let bed = Self { data, engine, folder: tempfile::tempdir().expect("a folder") };
        let all = bed.data.batch(&(0..EXAMPLES).collect::<Vec<_>>(), None);
        let BatchInputs::Dense(inputs) = all.inputs else { panic!("images") };
        fs::write(bed.folder.path().join("inputs"), bytemuck::cast_slice(&inputs)).expect("room");
        fs::write(bed.folder.path().join("labels"), bytemuck::cast_slice(&all.labels)).expect("room");
        bed
    }

    /// Returns a `[model]` section that lists the tensors in the engine's order, which differs from
    /// PyTorch's.
    fn own_lenet(&self) -> String {
        let tensors = serde_json::to_string(&self.engine.named_shapes()).expect("names and shapes");
        format!("kind='external'\nname='lenet'\ntensors={tensors}")
    }

    fn process(&self, python: &Path, worker: &str) -> ObjectiveTrainer<ModelProcess> {
        self.process_with(python, worker, None)
    }

    /// Starts the model's process with `more` as an additional environment variable.
    fn process_with(
        &self,
        python: &Path,
        worker: &str,
        more: Option<(&str, &str)>,
    ) -> ObjectiveTrainer<ModelProcess> {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        let script = root.join("tests/fixtures/lenet.py");
        let text = |path: PathBuf| path.to_str().expect("a path in UTF-8").to_owned();
        let mut env = BTreeMap::from([
            ("PYTHONPATH".to_owned(), text(root.join("../../python"))),
            ("INPUTS".to_owned(), text(self.folder.path().join("inputs"))),
            ("LABELS".to_owned(), text(self.folder.path().join("labels"))),
            ("PROCESS".to_owned(), text(self.folder.path().join("process"))),
        ]);
        env.extend(more.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let command = ProcessCommand { command: vec![text(python.to_owned()), text(script)], dir: None, env };
        let process = ModelProcess::start("lenet", command, 1).expect("a process that answers");
        ObjectiveTrainer::new("lenet", process, worker)
    }
}

/// Builds a run with three rounds of four steps.
fn run_file(kind: &str, model: &str) -> Arc<RunSpec> {
    // FedAdagrad's first step divides by little more than `tau`, which would amplify rounding errors a
    // hundredfold.
    let keys = if kind == "fedadagrad" { "tau=0.1" } else { "" };
    // The same holds for Adam's `epsilon`.
    let optimizer = if kind == "diloco" { "optimizer={kind='adamw',epsilon=0.1}" } else { "" };
    let text = format!(
        "name='r'\nrounds=3\nseed=9\n[model]\n{model}\n[data]\nname='d'\n[algorithm]\nkind='{kind}'\n{keys}\n[local]\n\
         steps=4\nbatch=20\nlr=0.05\nclip=5.0\nweight_decay=1e-3\n{optimizer}"
    );
    Arc::new(RunSpec::from_toml(&text).expect("a run file"))
}

type Engine<'a> = dyn FnMut(&str, &TrainJob) -> Result<training::LocalResult, TrainError> + 'a;

/// Runs all rounds and returns the final model and client states.
fn federation(spec: &Arc<RunSpec>, bed: &TestBed, train: &mut Engine<'_>) -> (Vector, Vec<Vectors>) {
    let mut algorithm = spec.algorithm.make().expect("a rule");
    let shapes: Vec<Vec<usize>> = bed.engine.named_shapes().into_iter().map(|(_, shape)| shape).collect();
    algorithm.lay_out(&shapes);
    let initial = Arc::new(bed.engine.initial_weights(5));
    let algorithm: &dyn Algorithm = algorithm.as_ref();
    let mut server = algorithms::initial_server_state(algorithm, initial);
    let mut states = vec![Vectors::new(); WORKERS.len()];
    let key = NoiseKey::new([0; 32]).release(0);
    for round in 0..spec.rounds {
        let mut folds = accumulators(algorithm, server[MODEL].len());
        for (worker, state) in WORKERS.iter().zip(&mut states) {
            let mut down = Vectors::from([(MODEL.to_owned(), Arc::clone(&server[MODEL]))]);
            down.extend(algorithm.down().iter().map(|name| ((*name).to_owned(), Arc::clone(&server[*name]))));
            if round > 0 {
                let again = algorithm.recalled().iter();
                down.extend(again.map(|(name, under)| ((*under).to_owned(), Arc::clone(&server[*name]))));
            }
            let client_round = ClientRound {
                spec,
                algorithm,
                packing: None,
                own: None,
                client: worker,
                lr: spec.lr(round),
                privacy: UploadPrivacy::none(&key, round),
            };
            let sent = client_round.run(down, state, &mut |job| train(worker, job), &mut |_| ());
            let ClientUpdate { vectors: PreparedUpload { payload, next, .. }, told: reported, .. } =
                sent.expect("an update");
            let metadata =
                UploadMetadata { examples: reported.examples, steps: reported.steps, lr: client_round.lr };
            for fold in &mut folds {
                let from = fold.fold().from;
                fold.accumulate(&payload[from], &metadata);
            }
            *state = next;
        }
        let named =
            folds.into_iter().map(|fold| (fold.fold().into.to_owned(), fold.mean().expect("updates")));
        let means: Vectors = named.map(|(name, mean)| (name, Arc::new(mean))).collect();
        let count = WORKERS.len();
        let metadata = RoundMetadata {
            included: count,
            population: count,
            population_before: if round == 0 { 0 } else { count },
        };
        algorithm.apply(&mut server, &means, &metadata);
    }
    (Arc::clone(&server[MODEL]), states)
}

fn distance(a: &[f32], b: &[f32]) -> f32 {
    assert_eq!(a.len(), b.len());
    a.iter().zip(b).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max)
}

fn go(_: training::StepProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn every_algorithm_updates_pytorch_and_built_in_models_alike() {
    // The process runs all steps itself only if its tensor order matches the run's. Otherwise it is asked for
    // each gradient.
    agree(None);
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn every_algorithm_moves_a_pytorch_model_that_takes_all_steps_at_once() {
    agree(Some(("SORTED", "1")));
}

/// Compares the two models under every algorithm. `more` is an additional environment variable for the
/// processes.
fn agree(more: Option<(&str, &str)>) {
    let python = python();
    let bed = TestBed::new();
    let mut processes: BTreeMap<&str, _> =
        WORKERS.iter().map(|worker| (*worker, bed.process_with(&python, worker, more))).collect();
    let initial = bed.engine.initial_weights(5);
    let mut far = Vec::new();
    for rule in RULES {
        let built_in = run_file(rule.name, "kind='lenet'");
        let (model, states) = federation(&built_in, &bed, &mut |worker, job| {
            local_run(&bed.engine, &bed.data, job, worker, &mut go)
        });
        let own = run_file(rule.name, &bed.own_lenet());
        let (own_model, own_states) = federation(&own, &bed, &mut |worker, job| {
            processes.get_mut(worker).expect("a process each").train(job, &mut go)
        });
        assert!(distance(&initial, &model) > 1e-3, "{}: nothing was learned", rule.name);
        let mut off = distance(&model, &own_model);
        for (state, own) in states.iter().zip(&own_states) {
            assert_eq!(state.keys().collect::<Vec<_>>(), own.keys().collect::<Vec<_>>());
            off = state.iter().map(|(name, vector)| distance(vector, &own[name])).fold(off, f32::max);
        }
        if off > 2e-5 {
            far.push(format!("{}: {off}", rule.name));
        }
    }
    assert!(far.is_empty(), "{far:?}");
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn private_steps_match_the_built_in_model() {
    let python = python();
    let bed = TestBed::new();
    let model: Vector = Arc::new(bed.engine.initial_weights(5));
    let mut trainer = bed.process(&python, "site-1");
    let mut broken = bed.process_with(&python, "site-1", Some(("BROKEN", "1")));
    for clipping in ["flat", "per_layer"] {
        let run = |kind: &str| {
            let text = format!(
                "name='r'\nrounds=1\nseed=9\n[model]\n{kind}\n[data]\nname='d'\n[local]\nsteps=3\nlr=0.05\n[privacy]\n\
                 unit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=0.5\nclipping='{clipping}'\n\
                 noise_multiplier=0.6\ndelta=1e-5\nsampling={{kind='poisson',rate=0.3}}\n"
            );
            let spec = Arc::new(RunSpec::from_toml(&text).expect("a run file"));
            let algorithm = spec.algorithm.make().expect("a rule");
            let plan =
                PrivacyPlan::for_run(&spec, algorithm.as_ref(), bed.engine.parameters()).expect("a plan");
            // Both models use the same record samples and the same noise.
            let private = LocalNoise::new(Arc::new(plan.expect("noise on steps")), NoiseKey::new([3; 32]));
            let plan = algorithms::local::LocalPlan::default();
            let model = Arc::clone(&model);
            TrainJob { spec, round: 0, lr: 0.05, model, plan, buffers: None, private: Some(private) }
        };
        let built_in =
            local_run(&bed.engine, &bed.data, &run("kind='lenet'"), "site-1", &mut go).expect("a run");
        let own = trainer.train(&run(&bed.own_lenet()), &mut go).expect("a run");
        assert_eq!((own.loss, own.run.steps), (0.0, 3));
        assert!(distance(&model, &own.run.end) > 1e-3, "noise moves the model");
        assert!(distance(&built_in.run.end, &own.run.end) < 2e-5, "{clipping}");
        let without = broken.train(&run(&bed.own_lenet()), &mut go).expect("nobody learns of the record");
        assert!(distance(&without.run.end, &own.run.end) < 0.1, "it counts as zero");
    }
}

#[test]
fn a_package_that_does_not_isolate_records_is_refused_for_private_steps() {
    // The replies of the released packages to `hello` and `begin_private`.
    let replies = [
        r#"{"protocol":2,"can":["batches","gradient","clipped_gradient"]}"#,
        r#"{"error":{"kind":"unsupported","text":"this version of the library does not know the question"}}"#,
    ];
    let (ours, mut theirs) = UnixStream::pair().expect("a socket pair");
    for reply in replies {
        theirs.write_all(&[&(reply.len() as u32).to_le_bytes(), reply.as_bytes()].concat()).expect("room");
    }
    let refusal = ModelProcess::from_socket("lenet", ours, 1).expect("a greeting").begin_private();
    let Err(ObjectiveError::Model(text)) = refusal else { panic!("{refusal:?}") };
    assert!(text.contains("upgrade the Python package"), "{text}");
    let mut requests = Vec::new();
    theirs.read_to_end(&mut requests).expect("the requests");
    assert!(String::from_utf8_lossy(&requests).contains(r#"{"ask":"begin_private"}"#));
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn gradient_accumulation_matches_whole_mini_batches() {
    let python = python();
    let bed = TestBed::new();
    let mut trainer = bed.process(&python, "site-1");
    let mut trained = |accumulate: usize| {
        let mut spec = RunSpec::clone(&run_file("fedavg", &bed.own_lenet()));
        spec.local.accumulate = accumulate;
        let (model, plan) =
            (Arc::new(bed.engine.initial_weights(5)), algorithms::local::LocalPlan::default());
        let job =
            TrainJob { spec: spec.into(), round: 0, lr: 0.05, model, plan, buffers: None, private: None };
        trainer.train(&job, &mut go).expect("a local run").run.end
    };
    let whole = trained(1);
    for parts in [2, 3] {
        assert!(distance(&trained(parts), &whole) < 1e-5, "{parts} parts");
    }
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn each_run_partitions_the_data_by_its_own_seed() {
    let python = python();
    let bed = TestBed::new();
    let trainer = || bed.process(&python, "site-1").with_share(Some(DataShard { index: 0, of: 2 }));
    let trained = |trainer: &mut ObjectiveTrainer<ModelProcess>, seed: u64| {
        let mut spec = RunSpec::clone(&run_file("fedavg", &bed.own_lenet()));
        spec.data.partition = Some(spec::PartitionSpec::Iid {});
        spec.data.partition_seed = Some(seed);
        let (model, plan) =
            (Arc::new(bed.engine.initial_weights(5)), algorithms::local::LocalPlan::default());
        let job =
            TrainJob { spec: spec.into(), round: 0, lr: 0.05, model, plan, buffers: None, private: None };
        trainer.train(&job, &mut go).expect("a local run").run.end
    };
    let mut one = trainer();
    let (first, second) = (trained(&mut one, 1), trained(&mut one, 2));
    assert!(distance(&first, &second) > 1e-6, "other examples");
    assert_eq!(trained(&mut trainer(), 2), second, "whatever was trained before");
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn a_process_crash_during_a_step_does_not_change_the_result() {
    let python = python();
    let bed = TestBed::new();
    let model: Vector = Arc::new(bed.engine.initial_weights(5));
    let spec = run_file("fedavg", &bed.own_lenet());
    let plan = algorithms::local::LocalPlan::default();
    let job = TrainJob { spec, round: 0, lr: 0.05, model, plan, buffers: None, private: None };
    let mut trainer = bed.process(&python, "site-1");
    let undisturbed = trainer.train(&job, &mut go).expect("a local run");
    let mut ended = Vec::new();
    let again = trainer.train(&job, &mut |progress| {
        if progress.done == 2 && ended.is_empty() {
            let id = fs::read_to_string(bed.folder.path().join("process")).expect("the process tells its id");
            let id = Pid::from_raw(id.parse().expect("a number")).expect("an id");
            kill_process(id, Signal::KILL).expect("it runs");
            ended.push(id);
        }
        go(progress)
    });
    assert_eq!(again.expect("the run begins again"), undisturbed);
    assert_eq!(ended.len(), 1);
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn held_out_evaluation_matches_the_built_in_model() {
    let python = python();
    let bed = TestBed::new();
    let model: Vector = Arc::new(bed.engine.initial_weights(5));
    let job =
        EvaluateJob { spec: run_file("fedavg", &bed.own_lenet()), model: Arc::clone(&model), buffers: None };
    let own = bed.process(&python, "site-1").evaluate(&job, &mut go).expect("scores");
    let built_in = scores(&bed.engine, &bed.data, &model, &mut go).expect("scores");
    assert_eq!((own.predictions, own.correct), (built_in.predictions, built_in.correct));
    assert!((own.loss_sum - built_in.loss_sum).abs() < 1e-3, "{own:?} {built_in:?}");
    let measured = bed.process(&python, "site-1").measure(&job, &mut go).expect("metrics");
    assert_eq!((measured.scores.correct, measured.loss()), (own.correct, measured.metrics.value("loss")));
    assert!(measured.metrics.value("rms").is_some_and(|value| value > 0.0), "{measured:?}");
}

#[test]
#[ignore = "needs Python with PyTorch"]
fn buffers_are_exchanged_by_name_and_not_kept_in_the_process() {
    const KEYS: [&str; 2] = ["norm.running_mean", "norm.running_var"];
    let python = python();
    let bed = TestBed::new();
    let mut trainer = bed.process_with(&python, "site-1", Some(("NORM", "1")));
    let tensors = trainer.tensors(&run_file("fedavg", "kind='external'\nname='lenet'")).expect("a model");
    let listed = |keys: [&str; 2]| {
        let tensors = serde_json::to_string(&tensors).expect("names and shapes");
        let model = format!("kind='external'\nname='lenet'\ntensors={tensors}\n");
        run_file("fedavg", &format!("{model}buffers=[['{}',[6]],['{}',[6]]]", keys[0], keys[1]))
    };
    let length = tensors.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum();
    let model: Vector = Arc::new((0..length).map(|k| (k as f32 * 0.7).sin() * 0.1).collect());
    let (mean, variance) = ([0.25_f32; 6], [4.0_f32; 6]);
    let mut trained = |keys: [&str; 2], buffers: Vec<f32>| {
        let (spec, model, buffers) = (listed(keys), Arc::clone(&model), Some(Arc::new(buffers)));
        let evaluate_job = EvaluateJob { spec, model, buffers };
        let loss = trainer.evaluate(&evaluate_job, &mut go).expect("scores").loss_sum;
        let EvaluateJob { spec, model, buffers } = evaluate_job;
        let plan = algorithms::local::LocalPlan::default();
        let job = TrainJob { spec, round: 0, lr: 0.05, model, plan, buffers, private: None };
        let run = trainer.train(&job, &mut go).expect("a local run").run;
        (loss, run.carried[BUFFERS].to_vec())
    };
    let (loss, moved) = trained(KEYS, [mean, variance].concat());
    assert!(moved.iter().zip([mean, variance].concat()).all(|(after, before)| *after != before), "{moved:?}");
    let (other, _) = trained(KEYS, [mean, mean].concat());
    assert_ne!(other.to_bits(), loss.to_bits(), "statistics count where a model is judged");
    let (again, turned) = trained([KEYS[1], KEYS[0]], [variance, mean].concat());
    assert_eq!((again, [&turned[6..], &turned[..6]].concat()), (loss, moved));
}
