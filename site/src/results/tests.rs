//! Tests the storage of a site's results, without a coordinator.

use super::*;
use crate::{
    Config,
    client_state::ClientStateStore,
    message::{FinalModel, RemoteVector},
};
use proto::model::{ConstantTensor, ModelParts};
use spec::{RunSpec, names::RunId};
use std::sync::Arc;

fn run() -> RunId {
    "r-1".parse().unwrap()
}

fn spec() -> Arc<RunSpec> {
    Arc::new(RunSpec::from_toml("name='r'\nrounds=2\nmodel.kind='linear'\ndata.name='d'").unwrap())
}

fn recorder(state_dir: &Path, history: u64) -> ResultRecorder {
    let config = Config { state_dir: state_dir.to_owned(), ..Config::new("w".parse().unwrap()) };
    ResultRecorder::new(&config, move || history)
}

fn announcement(length: usize) -> FinalModel {
    FinalModel {
        run: run(),
        round: Some(1),
        committed: Some(1),
        parts: ModelParts { tensors: vec![("fc.bias".into(), vec![length])], ..ModelParts::default() },
        model: RemoteVector {
            name: "w".into(),
            digest: Digest::hash(b""),
            length: length as u64,
            encoded: None,
        },
        buffers: None,
        constants: None,
    }
}

/// Records a whole run whose final weights all equal `value`.
fn finish_run(recorder: &mut ResultRecorder, value: f32) {
    recorder.begin(&run(), &spec(), 3, true);
    let vectors = ModelVectors { weights: Arc::new(vec![value; 3]), buffers: None, constants: None };
    recorder.keep(&spec(), &announcement(3), &vectors, None).unwrap();
    recorder.end(&run(), true);
}

fn runs(state_dir: &Path) -> Vec<SiteRun> {
    SiteResults::new(state_dir).runs().unwrap().into_iter().map(Result::unwrap).collect()
}

#[test]
fn a_model_is_accepted_only_for_an_admitted_run_and_with_its_size() {
    let folder = tempfile::tempdir().unwrap();
    let mut recorder = recorder(folder.path(), 1);
    assert_eq!(recorder.expect(&announcement(3)).unwrap(), None);
    recorder.begin(&run(), &spec(), 3, true);
    assert_eq!(recorder.expect(&announcement(3)).unwrap().as_ref(), Some(spec().as_ref()));
    let huge = RemoteVector { length: 1 << 40, ..announcement(3).model };
    let mut unlisted = announcement(3);
    unlisted.parts.file.constants.push(ConstantTensor {
        name: "n".into(),
        shape: vec![],
        element: "I64".into(),
    });
    for wrong in [
        announcement(4),
        FinalModel { model: huge.clone(), ..announcement(3) },
        FinalModel { buffers: Some(huge.clone()), ..announcement(3) },
        FinalModel { constants: Some(huge), ..announcement(3) },
        unlisted,
    ] {
        assert!(matches!(recorder.expect(&wrong), Err(ResultsError::Mismatch(_))), "{wrong:?}");
    }
}

#[test]
fn a_run_that_reuses_an_id_does_not_replace_earlier_results() {
    let folder = tempfile::tempdir().unwrap();
    finish_run(&mut recorder(folder.path(), 1), 1.0);
    finish_run(&mut recorder(folder.path(), 2), 2.0);
    let kept: Vec<_> =
        runs(folder.path()).into_iter().map(|run| (run.id, run.shared.unwrap().digest)).collect();
    let digest = |value| Digest::hash_vector(&[value; 3]);
    assert_eq!(kept, [("r-1".to_owned(), digest(2.0)), ("r-1~1".to_owned(), digest(1.0))]);
}

#[test]
fn only_an_extension_makes_a_finished_run_need_another_model() {
    let folder = tempfile::tempdir().unwrap();
    let results = SiteResults::new(folder.path());
    let mut recorder = recorder(folder.path(), 1);
    finish_run(&mut recorder, 1.0);
    recorder.begin(&run(), &spec(), 3, false);
    recorder.end(&run(), true);
    assert!(!results.lacks_model("r-1", 1));
    recorder.begin(&run(), &spec(), 3, true);
    recorder.end(&run(), true);
    assert!(results.lacks_model("r-1", 1) && !results.lacks_model("r-1", 2));
}

#[test]
fn a_changed_model_file_is_detected() {
    let folder = tempfile::tempdir().unwrap();
    finish_run(&mut recorder(folder.path(), 1), 1.0);
    let read = || SiteResults::new(folder.path()).read_model(&runs(folder.path())[0], ModelKind::Shared);
    let bytes = read().unwrap().unwrap();
    fs::write(folder.path().join("results/r-1/shared.safetensors"), &bytes[..bytes.len() - 1]).unwrap();
    assert!(matches!(read(), Err(ResultsError::Damaged { .. })));
}

#[test]
fn a_round_combines_its_evaluation_with_its_last_local_run() {
    let folder = tempfile::tempdir().unwrap();
    let mut recorder = recorder(folder.path(), 1);
    recorder.begin(&run(), &spec(), 3, true);
    let trained =
        |loss| SiteMetrics { round: 4, examples: Some(9), train_loss: Some(loss), ..SiteMetrics::default() };
    let scores = training::EvaluationScores { predictions: 4, correct: 3, loss_sum: 2.0 };
    for record in [trained(0.75), trained(0.25), SiteMetrics::from_evaluation(4, &scores.into(), false)] {
        recorder.record(&run(), &record);
    }
    let shared = BTreeMap::from([("accuracy".to_owned(), 0.75), ("loss".to_owned(), 0.5)]);
    let rounds = SiteResults::new(folder.path()).metrics(&runs(folder.path())[0]).unwrap();
    assert_eq!(rounds, [SiteMetrics { predictions: Some(4), shared, ..trained(0.25) }]);
}

#[test]
fn a_run_that_awaits_its_model_stays_listed_until_it_is_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let mut states = ClientStateStore::open(folder.path(), &"w".parse().unwrap()).unwrap();
    states.index(&[]).insert(run(), 1);
    let mut recorder = recorder(folder.path(), 1);
    recorder.begin(&run(), &spec(), 3, true);
    recorder.end(&run(), true);
    states.archive(&run()).unwrap();
    assert_eq!(states.index(&[]).runs_of(1), ["r-1"]);
    recorder.end(&run(), false);
    assert_eq!(runs(folder.path())[0].state, SiteRunState::Cancelled);
}

#[test]
fn deleting_a_run_keeps_the_only_copy_of_a_personalised_model() {
    let ditto = "name='r'\nrounds=2\nmodel.kind='linear'\ndata.name='d'\nalgorithm={kind='ditto'}";
    let ditto = Arc::new(RunSpec::from_toml(ditto).unwrap());
    for (is_deleted, is_written) in [(true, false), (true, true), (false, false)] {
        let folder = tempfile::tempdir().unwrap();
        let mut states = ClientStateStore::open(folder.path(), &"w".parse().unwrap()).unwrap();
        let (index, state) = (states.index(&[]), folder.path().join("runs/r-1.state"));
        index.insert(run(), 1);
        fs::write(&state, "state").unwrap();
        let mut recorder = recorder(folder.path(), 1);
        recorder.begin(&run(), &ditto, 3, true);
        if is_written {
            let vectors = ModelVectors { weights: Arc::new(vec![1.0; 3]), buffers: None, constants: None };
            recorder.keep(&ditto, &announcement(3), &vectors, Some(&vectors)).unwrap();
        }
        if is_deleted {
            index.mark_deleted(run());
        }
        recorder.end(&run(), false);
        states.forget(&run()).unwrap();
        let kept = fs::read_to_string(folder.path().join("results/r-1/personal.state")).ok();
        assert_eq!(kept.as_deref(), (is_deleted && !is_written).then_some("state"));
        assert!(!state.exists() && index.history_of(&run()).is_none());
    }
}
