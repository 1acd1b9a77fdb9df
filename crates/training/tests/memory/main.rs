//! Compares the memory estimate with measured peak allocations, and tests that jobs over the limit are
//! rejected.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use algorithms::{MODEL, Vectors, rules::RULES};
use data::{DataSource, FileInventory, MemoryFootprint, Split};
use engine::cuda::{DeviceSelection, Precision};
use privacy::sampler::NoiseKey;
use spec::RunSpec;
use std::{
    alloc::{GlobalAlloc, Layout, System},
    fmt::Write as _,
    fs,
    ops::ControlFlow,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};
use training::{
    ClientRound, EngineTrainer, EvaluateJob, LocalNoise, NoiseShareEncoder, PrivacyPlan, Train, TrainError,
    TrainJob, TrainerResources, UploadPrivacy,
    memory::{Workload, check_planned_batches, check_run, estimate},
};

static HELD: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count(bytes: usize) {
    PEAK.fetch_max(HELD.fetch_add(bytes, Relaxed) + bytes, Relaxed);
}

// SAFETY: every call goes to `System` unchanged.
#[allow(unsafe_code, reason = "a global allocator that measures memory use")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        HELD.fetch_sub(layout.size(), Relaxed);
        count(size);
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(block, layout) }
    }
}

/// Keeps other tests from allocating during a measurement.
fn alone() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn peak_of(work: impl FnOnce()) -> u64 {
    let before = HELD.load(Relaxed);
    PEAK.store(before, Relaxed);
    work();
    (PEAK.load(Relaxed) - before) as u64
}

fn run_file(keys: &str, data: &str) -> RunSpec {
    RunSpec::from_toml(&format!("name='r'\nrounds=2\n{keys}\n[data]\nname='d'\n{data}")).unwrap()
}

fn trainer(source: &DataSource, threads: usize, limit: u64) -> EngineTrainer {
    let datasets = [("d".to_owned(), source.clone())].into();
    let (device, precision) = (DeviceSelection::Cpu, Precision::default());
    EngineTrainer::new(TrainerResources {
        worker: "w".into(),
        datasets,
        share: None,
        threads,
        device,
        precision,
    })
    .with_memory_limit(limit)
}

fn source(kind: &str, path: &Path) -> DataSource {
    serde_json::from_value(serde_json::json!({"kind": kind, "path": path})).unwrap()
}

/// A table of 2,000 rows, and a schema that turns its one input into `values` numbers.
fn wide_table(folder: &Path, values: usize) -> (DataSource, String) {
    let rows = (0..2_000).fold("age,ill\n".to_owned(), |mut text, row| {
        writeln!(text, "{},{}", row % 70, ["a", "b"][row % 2]).unwrap();
        text
    });
    fs::write(folder.join("t.csv"), rows).unwrap();
    let values: Vec<String> = (0..values).map(|value| value.to_string()).collect();
    let schema = format!(
        "schema={{version=1,kind='table',columns=[{{name='age',kind='category',values={values:?}}}],\
         label={{name='ill',kind='category',values=['a','b']}}}}"
    );
    (source("table", &folder.join("t.csv")), schema)
}

const LONG_SCHEMA: &str = "schema={version=1,kind='table',columns=[{name='crp',kind='number',mean=0,std=99}],\
                           label={name='ill',kind='category',values=['a','b']}}";

/// A table that needs more memory to be parsed than its inputs do.
fn long_table(folder: &Path) -> DataSource {
    let rows = (0..20_000).fold("patient,age,crp,ill\n".to_owned(), |mut text, row| {
        writeln!(text, "patient-{row},{},{}.5,{}", row % 70, row % 199, ["a", "b"][row % 2]).unwrap();
        text
    });
    fs::write(folder.join("long.csv"), rows).unwrap();
    source("table", &folder.join("long.csv"))
}

/// A folder of 20 small colour images in two classes.
fn image_folder(folder: &Path) -> DataSource {
    let image = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/tests/saved_images/plain.png");
    for number in 0..20 {
        let class = folder.join("images").join(["a", "b"][number % 2]);
        fs::create_dir_all(&class).unwrap();
        fs::copy(&image, class.join(format!("{number}.png"))).unwrap();
    }
    source("folder", &folder.join("images"))
}

/// Runs two rounds and an evaluation as a worker would.
fn work(trainer: &mut EngineTrainer, spec: &Arc<RunSpec>) {
    trainer.begin_job("r", spec).unwrap();
    let length = trainer.prepare(spec).unwrap();
    let algorithm = spec.make_algorithm().unwrap();
    let algorithm = algorithm.as_ref();
    let packing = spec.packing(algorithm, &trainer.tensors(spec).unwrap()).unwrap();
    let maker = NoiseShareEncoder::for_run(spec, algorithm, length).unwrap();
    let plan = PrivacyPlan::for_run(spec, algorithm, length).unwrap().filter(|_| spec.has_local_noise());
    let private = plan.map(|plan| LocalNoise::new(Arc::new(plan), NoiseKey::new([1; 32])));
    let key = NoiseKey::new([2; 32]).release(0);
    let model = Arc::new(trainer.open(spec).unwrap().initial);
    let go = &mut |_| ControlFlow::Continue(());
    let mut state = Vectors::new();
    for round in 0..2 {
        // The worker's cache holds the received vectors, and the memory of the last model.
        let mut down = Vectors::from([(MODEL.to_owned(), Arc::new(model.to_vec()))]);
        for name in algorithm.down().iter().copied().chain(algorithm.recalled().iter().map(|(_, name)| *name))
        {
            down.insert(name.to_owned(), Arc::new(vec![1e-3; algorithm.length_of(name, length)]));
        }
        let privacy = UploadPrivacy {
            maker: maker.as_ref(),
            private: private.as_ref(),
            ..UploadPrivacy::none(&key, round)
        };
        let client = ClientRound {
            spec,
            algorithm,
            packing: packing.as_ref(),
            own: None,
            client: "w",
            lr: 1e-3,
            privacy,
        };
        let train = &mut |job: &TrainJob| trainer.train(job, go);
        state = client.run(down.clone(), &state, train, &mut |_| ()).unwrap().vectors.next;
    }
    let job = EvaluateJob { spec: Arc::clone(spec), model, buffers: None };
    trainer.measure(&job, go).unwrap();
    if spec.evaluation.details {
        trainer.details(&job, go).unwrap();
    }
}

/// Returns the ratio of a run's memory estimate to its measured peak.
fn ratio(source: &DataSource, spec: RunSpec, threads: usize) -> f64 {
    // Files are read on all threads of the pool, whose size would otherwise be the machine's.
    let pool = rayon::ThreadPoolBuilder::new().num_threads(1).build().unwrap();
    pool.install(|| {
        let info = source.load_for(&spec.data, Split::Train).unwrap().info().clone();
        let data = MemoryFootprint::new(source, &FileInventory::new(source), &spec);
        let estimated = estimate(&spec, &Workload { info, data, threads });
        let measured = peak_of(|| work(&mut trainer(source, threads, estimated), &Arc::new(spec)));
        estimated as f64 / measured as f64
    })
}

fn assert_close(ratios: &[(String, f64)]) {
    for (case, ratio) in ratios {
        println!("{ratio:.2}: {case:?}");
    }
    assert!(ratios.iter().all(|(_, ratio)| (1.0..4.0).contains(ratio)), "an estimate is too low or too high");
}

const NOISE_SHARES: &str = "secure={}\ncohort={population=5,min_updates=4}\nprivacy={unit='client',adjacency='zero_out',\
                            mechanism='skellam',least_shares=3,clip_norm=1,epsilon=2,delta=1e-5,sampling={kind='everyone'}}";
const DP_SGD: &str = "privacy={unit='record',adjacency='zero_out',mechanism='dp_sgd',clip_norm=1,noise_multiplier=1,\
                      delta=1e-5,sampling={kind='poisson',rate=0.3}}";
const LOCAL_NOISE: &str = "privacy={unit='client',adjacency='replace_one',mechanism='local_gaussian',clip_norm=1,\
                           noise_multiplier=1,delta=1e-5,sampling={kind='everyone'}}";

#[test]
#[ignore = "slow: long computation"]
fn the_estimate_of_each_model_is_between_one_and_four_times_its_measured_peak() {
    let _alone = alone();
    let folder = tempfile::tempdir().unwrap();
    let digits = |train, test| DataSource::Digits { train, test, seed: 1 };
    let (table, schema) = wide_table(folder.path(), 2_000);
    let images = image_folder(folder.path());
    let speech = "To be, or not to be, that is the question.\n".repeat(40);
    fs::write(folder.path().join("play.txt"), format!("A:\n{speech}\nB:\n{speech}")).unwrap();
    let text = source("text", &folder.path().join("play.txt"));
    let long_table = long_table(folder.path());
    let private_linear = format!("model={{kind='linear'}}\nlocal={{steps=1}}\n{DP_SGD}");
    let private_cnn = format!("model={{kind='cnn'}}\nlocal={{steps=3}}\n{DP_SGD}");
    let cases = [
        (&long_table, "model={kind='linear'}\nlocal={steps=1}", LONG_SCHEMA, 1),
        (&table, private_linear.as_str(), schema.as_str(), 1),
        (&table, "model={kind='linear'}\nlocal={steps=1,batch=1000000}", schema.as_str(), 1),
        (&images, "model={kind='linear'}\nlocal={steps=1,batch=2}", "size=300", 1),
        (&images, "model={kind='lenet'}\nlocal={batch=12}", "size=128", 1),
        (
            &digits(120, 40),
            "model={kind='mlp',hidden=[1500,500]}\nevaluation={federated=true,details=true}",
            "",
            2,
        ),
        (&digits(90, 130), "model={kind='cnn'}", "", 1),
        (&digits(70, 10), private_cnn.as_str(), "", 1),
        (&digits(7, 2), "model={kind='resnet18-gn'}\nlocal={steps=1}", "", 1),
        (&text, "model={kind='char-lstm',hidden=96}\nlocal={batch=20}", "sequence=100", 1),
        (&text, "model={kind='char-gpt',width=32,layers=2}\nlocal={steps=1,batch=2}", "sequence=512", 2),
    ];
    let ratios = cases
        .map(|(source, keys, data, threads)| (keys.to_owned(), ratio(source, run_file(keys, data), threads)));
    assert_close(&ratios);
}

#[test]
fn the_estimate_of_each_algorithm_is_between_one_and_four_times_its_measured_peak() {
    let _alone = alone();
    let digits = DataSource::Digits { train: 4, test: 2, seed: 1 };
    let rules = RULES.iter().map(|rule| format!("algorithm={{kind='{}'}}", rule.name));
    let others = [
        "local.optimizer={kind='adam'}",
        "local.accumulate=2",
        "compression={kind='sign'}",
        DP_SGD,
        LOCAL_NOISE,
        NOISE_SHARES,
    ];
    let measure = |keys: String| {
        let spec = run_file(&format!("model={{kind='mlp',hidden=[300]}}\nlocal.steps=1\n{keys}"), "");
        (keys, ratio(&digits, spec, 1))
    };
    assert_close(&rules.chain(others.map(str::to_owned)).map(measure).collect::<Vec<_>>());
}

#[test]
fn a_run_that_fits_no_data_is_refused_by_its_run_file_alone() {
    let _alone = alone();
    let huge_base = "model={kind='prompted',base={kind='char-gpt',layers=9000000000000000000}}";
    let cases = [
        ("model={kind='mlp',hidden=[65536,65536]}", ""),
        ("model={kind='flat',parameters=17179869184}", ""),
        ("model={kind='char-gpt'}", "sequence=65536"),
        ("model={kind='char-lstm',hidden=65536}", ""),
        ("model={kind='resnet18-gn'}", "size=65535"),
        ("model={kind='linear'}", "size=65535"),
        (huge_base, ""),
        ("model={kind='external',name='m',tensors=[['w',[100000,100000]]]}", ""),
    ];
    // Reading this source would fail with another error.
    let absent = source("table", Path::new("absent.csv"));
    for (keys, data) in cases {
        let spec = run_file(keys, data);
        let refusal = check_run(&spec, 2_000_000_000).unwrap_err();
        let TrainError::Model(text) = &refusal else { panic!("{keys}: {refusal:?}") };
        assert!(text.contains("needs at least") && text.contains("`policy.memory` allows 2.0 GB"), "{text}");
        assert_eq!(trainer(&absent, 4, 2_000_000_000).begin_job("r", &spec), Err(refusal));
    }
    let full_batch = run_file("model={kind='cnn'}\nlocal={batch=1000000}", "size=32");
    assert_eq!(check_run(&full_batch, 2_000_000_000), Ok(()), "a batch is no larger than the site's data");
}

#[test]
fn a_run_that_enlarges_the_data_too_much_is_refused_before_they_are_loaded() {
    const LIMIT: u64 = 50_000_000;
    let _alone = alone();
    let folder = tempfile::tempdir().unwrap();
    let (table, schema) = wide_table(folder.path(), 10_000);
    let images = image_folder(folder.path());
    // The last target size has few pixels, but each image is first scaled up until it covers that size.
    for (source, data) in [(&table, schema.as_str()), (&images, "size=900"), (&images, "size=[1,30000]")] {
        let spec = run_file("model={kind='linear'}\nlocal={batch=1}", data);
        assert_eq!(check_run(&spec, LIMIT), Ok(()));
        let mut trainer = trainer(source, 1, LIMIT);
        let peak = peak_of(|| {
            let refusal = trainer.begin_job("r", &spec).unwrap_err();
            let TrainError::Data(text) = &refusal else { panic!("{refusal:?}") };
            assert!(
                text.contains("needs about") && text.contains("`policy.memory` allows 50.0 MB"),
                "{text}"
            );
            assert_eq!(trainer.prepare(&spec), Err(refusal));
        });
        assert!(peak < LIMIT / 10, "{peak} bytes");
    }
}

#[test]
fn a_model_that_is_too_large_for_the_shape_of_the_data_is_refused_before_it_is_built() {
    let _alone = alone();
    let spec = run_file("model={kind='mlp',hidden=[65536]}", "");
    let mut trainer = trainer(&DataSource::Digits { train: 4, test: 2, seed: 1 }, 1, 100_000_000);
    trainer.begin_job("r", &spec).unwrap();
    assert!(matches!(trainer.open(&spec), Err(TrainError::Data(text)) if text.contains("policy.memory")));
}

#[test]
fn data_of_other_runs_make_room_and_are_released_with_their_run() {
    let _alone = alone();
    let folder = tempfile::tempdir().unwrap();
    let wide =
        |values| run_file("model={kind='linear'}\nlocal={batch=1}", &wide_table(folder.path(), values).1);
    let runs = [("a", wide(2_000)), ("b", wide(2_001))];
    let table = wide_table(folder.path(), 1).0;
    let before = HELD.load(Relaxed);
    let megabytes = || HELD.load(Relaxed).saturating_sub(before) / 1_000_000;
    for (limit, held) in [(100_000_000, 28..32), (25_000_000, 14..16)] {
        let mut trainer = trainer(&table, 1, limit);
        for (run, spec) in runs.iter().chain(&runs) {
            trainer.begin_job(run, spec).unwrap();
            assert!(matches!(trainer.count_records(spec, Split::Train), Ok(Some(1_750..=1_850))));
        }
        assert!(held.contains(&megabytes()), "{} MB", megabytes());
        for (run, _) in &runs {
            trainer.release_run(run);
        }
        assert_eq!(megabytes(), 0);
    }
}

#[test]
fn a_list_of_too_many_mini_batches_is_refused() {
    let _alone = alone();
    let check = |local: &str| {
        check_planned_batches(
            &run_file(&format!("model={{kind='linear'}}\nlocal={{{local}}}"), ""),
            0,
            500,
            1 << 30,
        )
    };
    assert_eq!(check("epochs=100"), Ok(()));
    for local in ["steps=4000000000", "epochs=4000000000"] {
        assert!(
            matches!(check(local), Err(TrainError::Data(text)) if text.contains("policy.memory")),
            "{local}"
        );
    }
}

#[test]
#[ignore = "slow: analyses a large table"]
fn the_estimate_of_an_analysis_covers_its_measured_peak() {
    let _alone = alone();
    let folder = tempfile::tempdir().unwrap();
    let rows = (0..100_000).fold("a,b,c,d,ill\n".to_owned(), |mut text, row| {
        writeln!(text, "{},{}.5,{},{},c{}", row % 7, row % 1_999, row % 9, row % 11, row % 4).unwrap();
        text
    });
    fs::write(folder.path().join("t.csv"), rows).unwrap();
    let source = source("table", &folder.path().join("t.csv"));
    let numbers =
        ["a", "b", "c", "d"].map(|name| format!("{{name='{name}',kind='number',range=[0,9]}}")).join(",");
    for analysis in
        ["kind='describe'", "kind='trees',outcome='ill',count=2", "kind='glm',family='linear',outcome='b'"]
    {
        let spec = RunSpec::from_toml(&format!(
            "name='r'\nanalysis={{{analysis}}}\ndata.name='d'\n[data.schema]\nversion=1\nkind='table'\n\
             columns=[{numbers},{{name='ill',kind='category',values=['c0','c1','c2','c3']}}]"
        ))
        .unwrap();
        let plan = spec::PlannedAnalysis::new(&spec).unwrap();
        let peak = peak_of(|| {
            let read = data::AnalysisTables::open(&source).unwrap().into_columns(&plan.columns).unwrap();
            let rows = analyses::Columns::from_numbers(&plan.context.columns, read.values).unwrap();
            analyses::run_locally(&*plan.analysis, &[rows]).unwrap();
        });
        let data = MemoryFootprint::new(&source, &FileInventory::new(&source), &spec);
        let estimate = estimate(&spec, &Workload { data, ..Workload::smallest(&spec) });
        assert!((peak..=4 * peak).contains(&estimate), "{analysis}: {estimate} for a peak of {peak}");
    }
}
