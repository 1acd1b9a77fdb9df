//! Tests of when data files are reloaded and how long they stay in memory.

use super::*;
use std::{
    fs::{self, File},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;

const SCHEMA: &str = "schema={version=1,kind='table',columns=[{name='x',kind='number',mean=0,std=1}],\
                      label={name='y',kind='category',values=['a','b']}}";

fn run_file(keys: &str, data: &str) -> RunSpec {
    let text = format!(
        "name='r'\nrounds=2\nmodel={{kind='linear'}}\n{keys}\n[data]\nname='d'\nheld_out='every-tenth'\n{data}"
    );
    RunSpec::from_toml(&text).unwrap()
}

/// Writes a table of `rows` rows whose input is `value`.
fn write_table(path: &Path, rows: usize, value: u8) {
    fs::write(path, format!("x,y\n{}", format!("{value},a\n{value},b\n").repeat(rows / 2))).unwrap();
}

fn source(kind: &str, path: &Path) -> BTreeMap<String, DataSource> {
    let source = serde_json::from_value(serde_json::json!({"kind": kind, "path": path})).unwrap();
    [("d".to_owned(), source)].into()
}

/// Creates a table of 20 rows in a temporary folder.
fn site(share: Option<DataShard>) -> (TempDir, DatasetCache) {
    let folder = tempfile::tempdir().unwrap();
    write_table(&folder.path().join("t.csv"), 20, 1);
    let examples = DatasetCache::new(source("table", &folder.path().join("t.csv")), share);
    (folder, examples)
}

fn job(examples: &mut DatasetCache, run: &str, spec: &RunSpec) -> Result<Dataset, TrainError> {
    examples.begin_job(run, spec, Instant::now());
    examples.training_examples(spec)
}

#[test]
fn unchanged_files_are_read_once_for_each_run() {
    let (_folder, mut examples) = site(None);
    let spec = run_file("", SCHEMA);
    let first = job(&mut examples, "a", &spec).unwrap();
    assert!(Arc::ptr_eq(first.parts(), job(&mut examples, "a", &spec).unwrap().parts()));
    let second = job(&mut examples, "b", &spec).unwrap();
    assert!(!Arc::ptr_eq(first.parts(), second.parts()));
    assert!(
        Arc::ptr_eq(second.parts(), job(&mut examples, "a", &spec).unwrap().parts()),
        "runs share one copy"
    );
}

#[test]
fn a_run_under_way_follows_edits_replacements_and_deletion() {
    let (folder, mut examples) = site(None);
    let path = folder.path().join("t.csv");
    let spec = run_file("", SCHEMA);
    let modified = fs::metadata(&path).unwrap().modified().unwrap();
    let restore_time = || File::options().write(true).open(&path).unwrap().set_modified(modified).unwrap();
    let mut digest = job(&mut examples, "a", &spec).unwrap().digest();
    let mut assert_changed = |examples: &mut DatasetCache| {
        let before = std::mem::replace(&mut digest, job(examples, "a", &spec).unwrap().digest());
        assert_ne!(before, digest);
    };

    // File timestamps advance in ticks of a few milliseconds.
    while fs::metadata(&path).unwrap().modified().unwrap() == modified {
        write_table(&path, 20, 2);
    }
    restore_time();
    assert_changed(&mut examples);

    write_table(&folder.path().join("new"), 20, 3);
    fs::rename(folder.path().join("new"), &path).unwrap();
    restore_time();
    assert_changed(&mut examples);

    fs::remove_file(&path).unwrap();
    for run in ["a", "b"] {
        assert!(matches!(job(&mut examples, run, &spec), Err(TrainError::Source { .. })));
    }
    write_table(&path, 10, 3);
    assert_eq!(job(&mut examples, "a", &spec).unwrap().len(), 9);
}

#[test]
fn the_parts_of_a_table_are_watched_and_other_files_are_not() {
    let folder = tempfile::tempdir().unwrap();
    for client in ["north", "south"] {
        fs::create_dir(folder.path().join(client)).unwrap();
        write_table(&folder.path().join(client).join("t.csv"), 20, 1);
    }
    let mut examples = DatasetCache::new(source("table", folder.path()), Some(DataShard { index: 0, of: 2 }));
    let spec = run_file("", &format!("partition={{kind='iid'}}\n{SCHEMA}"));
    let first = job(&mut examples, "a", &spec).unwrap();
    fs::write(folder.path().join("worker.log"), "a line").unwrap();
    assert!(Arc::ptr_eq(first.parts(), job(&mut examples, "a", &spec).unwrap().parts()));
    fs::remove_file(folder.path().join("south/t.csv")).unwrap();
    assert_eq!((first.len(), job(&mut examples, "a", &spec).unwrap().len()), (18, 9));
}

#[test]
fn a_large_folder_is_checked_for_each_new_run_and_then_at_intervals() {
    let folder = tempfile::tempdir().unwrap();
    let image = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/tests/saved_images/plain.png");
    let path = |number: usize| folder.path().join(format!("train/{}/{number}.png", number % 2));
    for number in 0..120 {
        fs::create_dir_all(path(number).parent().unwrap()).unwrap();
        fs::copy(&image, path(number)).unwrap();
    }
    let mut examples = DatasetCache::new(source("folder", folder.path()), None);
    let spec = run_file("", "size=4");
    let start = Instant::now();
    let mut count = |run: &str, now: Instant| {
        examples.begin_job(run, &spec, now);
        examples.count(&spec, Split::Train).unwrap()
    };
    assert_eq!(count("a", start), 120);
    fs::remove_file(path(0)).unwrap();
    assert_eq!(count("a", start), 120, "a round does not list the folder");
    assert_eq!(count("a", start + Duration::from_hours(24)), 119);
    fs::remove_file(path(1)).unwrap();
    assert_eq!(count("b", start), 118);
    let other_size = job(&mut examples, "a", &run_file("", "size=6")).unwrap();
    assert!(matches!(other_size.info(), data::DataInfo::Images { height: 6, .. }));
}

#[test]
fn data_stay_in_memory_until_the_last_run_that_needs_them_is_released() {
    let (_folder, mut examples) = site(Some(DataShard { index: 0, of: 2 }));
    let spec = run_file("", &format!("partition={{kind='iid'}}\n{SCHEMA}"));
    job(&mut examples, "a", &spec).unwrap();
    let train = Arc::downgrade(job(&mut examples, "b", &spec).unwrap().parts());
    let test = Arc::downgrade(examples.held_out_examples(&spec).unwrap().parts());
    for (run, is_held) in [("unknown", true), ("b", true), ("a", false)] {
        examples.release_run(run);
        assert_eq!((train.strong_count() > 0, test.strong_count() > 0), (is_held, is_held), "{run}");
    }
}

fn private_run(unit: &str, adjacency: &str, mechanism: &str, data: &str) -> RunSpec {
    let keys = format!(
        "local={{steps=1}}\nprivacy={{unit='{unit}',adjacency='{adjacency}',mechanism='{mechanism}',clip_norm=1,\
         noise_multiplier=1,delta=1e-5,sampling={{kind='everyone'}}}}"
    );
    run_file(&keys, data)
}

#[test]
fn an_unknown_label_is_a_blank_only_in_runs_with_noise_at_the_worker() {
    let (folder, mut examples) = site(None);
    fs::write(folder.path().join("t.csv"), "x,y\n1,a\n2,b\n3,other\n4,a\n").unwrap();
    let dp_sgd = private_run("record", "zero_out", "dp_sgd", SCHEMA);
    let local = private_run("client", "replace_one", "local_gaussian", SCHEMA);
    assert_eq!(job(&mut examples, "a", &dp_sgd).unwrap().len(), 4);
    assert_eq!(job(&mut examples, "b", &local).unwrap().len(), 3);
    assert!(job(&mut examples, "c", &run_file("", SCHEMA)).is_err());
}

fn trainer(path: &Path) -> crate::EngineTrainer {
    let (device, precision) = (DeviceSelection::Cpu, Precision::default());
    let datasets = source("table", path);
    crate::EngineTrainer::new(TrainerResources {
        worker: "w".into(),
        datasets,
        share: None,
        threads: 1,
        device,
        precision,
    })
}

#[test]
fn a_table_of_blanks_still_yields_a_noised_update() {
    use crate::{ClientRound, LocalNoise, PrivacyPlan, Train, TrainJob, UploadPrivacy};
    use privacy::sampler::NoiseKey;
    let (folder, _) = site(None);
    fs::write(folder.path().join("t.csv"), "x,y\n1,other\n2,other\n").unwrap();
    let mut trainer = trainer(&folder.path().join("t.csv"));
    let spec = &Arc::new(private_run("client", "replace_one", "local_gaussian", SCHEMA));
    let length = trainer.prepare(spec).unwrap();
    let algorithm = spec.make_algorithm().unwrap();
    let plan = PrivacyPlan::for_run(spec, algorithm.as_ref(), length).unwrap().unwrap();
    let noise = LocalNoise::new(Arc::new(plan), NoiseKey::new([1; 32]));
    let key = NoiseKey::new([2; 32]).release(0);
    let privacy = UploadPrivacy { private: Some(&noise), ..UploadPrivacy::none(&key, 0) };
    let round = ClientRound {
        spec,
        algorithm: algorithm.as_ref(),
        packing: None,
        own: None,
        client: "w",
        lr: 0.1,
        privacy,
    };
    let down = [(algorithms::MODEL.to_owned(), Arc::new(vec![0.0; length]))].into();
    let train = &mut |job: &TrainJob| trainer.train(job, &mut |_| std::ops::ControlFlow::Continue(()));
    let update = round.run(down, &BTreeMap::new(), train, &mut |_| ()).unwrap();
    assert!(update.vectors.payload["delta"].iter().all(|value| *value != 0.0));
}

#[test]
fn dp_sgd_on_a_table_without_a_schema_advises_one() {
    use crate::Train;
    let refusal = trainer(Path::new("t.csv")).prepare(&private_run("record", "zero_out", "dp_sgd", ""));
    let text = refusal.unwrap_err().to_string();
    assert!(
        text.contains("`starling schema`")
            && text.contains("differential-privacy.md")
            && !text.contains("`mean`"),
        "{text}"
    );
}
