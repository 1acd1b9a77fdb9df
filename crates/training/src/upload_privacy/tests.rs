//! Tests that worker-side noise meets its guarantee, that an audit detects broken mechanisms, and that
//! nothing else about the data leaks.

use super::{super::*, *};
use crate::{
    finish_update::finish_update,
    prepare_upload::{UploadPlan, prepare_upload},
};
use algorithms::{LocalRun, MODEL, local::LocalPlan};
use data::{DataSource, Dataset, Split};
use engine::Model;
use privacy::{
    Mu, Probability,
    audit::{AuditBounds, distinguish, refutes},
};
use std::ops::ControlFlow;

const TRIALS: u64 = 3_000;

fn spec(kind: &str, clip: f64, z: f64, more: &str) -> RunSpec {
    let (unit, adjacency, sampling) = match kind {
        "dp_sgd" => ("record", "zero_out", "kind='everyone'"),
        _ => ("client", "replace_one", "kind='everyone'"),
    };
    let sampling =
        if more.contains("sampling") { String::new() } else { format!("sampling={{{sampling}}}\n") };
    let text = format!(
        "name='p'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='d'\n[local]\nsteps=2\nlr=0.1\n[privacy]\n\
         unit='{unit}'\nadjacency='{adjacency}'\nmechanism='{kind}'\nclip_norm={clip}\nnoise_multiplier={z}\n\
         delta=1e-5\n{sampling}{more}"
    );
    RunSpec::from_toml(&text).unwrap()
}

fn plan(spec: &RunSpec, length: usize) -> Arc<PrivacyPlan> {
    let algorithm = spec.algorithm.make().unwrap();
    Arc::new(PrivacyPlan::for_run(spec, algorithm.as_ref(), length).unwrap().unwrap())
}

/// Returns a distinct key for each number.
fn key(number: u64) -> NoiseKey {
    let mut bytes = [7; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    NoiseKey::new(bytes)
}

/// Builds records with two features: five ordinary records and a canary whose first feature is `canary`.
fn records(canary: f32) -> Dataset {
    let mut values = vec![canary, 0.0];
    for i in 0..5_u8 {
        values.extend([0.0, 0.1 * f32::from(i)]);
    }
    let labels = vec![0, 1, 0, 1, 0, 1];
    let owners = vec![0; labels.len()];
    Dataset::from_features(2, 2, values, labels, owners)
}

fn model(data: &Dataset) -> Model {
    Model::new(&spec::ModelSpec::Linear {}, data.info()).unwrap()
}

/// Audits a mechanism that claims multiplier 1 at norm 1 but uses multiplier `z` at norm `clip`.
fn audit(kind: &str, score: Score, clip: f64, z: f64) -> AuditBounds {
    let data = records(1.0);
    let spec = spec(kind, clip, z, "");
    let plan = plan(&spec, model(&data).parameters());
    let all = |with: bool| -> Vec<f64> {
        let one = |trial| score(with, &LocalNoise::new(Arc::clone(&plan), key(trial << 1 | u64::from(with))));
        (0..TRIALS).map(one).collect()
    };
    distinguish(&all(true), &all(false), 1e-5, Probability::new(0.99).unwrap()).unwrap()
}

/// The attacker's test statistic: a release projected onto the direction in which the two data sets differ.
type Score = fn(bool, &LocalNoise) -> f64;

/// Scores one DP-SGD gradient. Without the canary, its record counts as zero.
fn score_of_step(with: bool, private: &LocalNoise) -> f64 {
    let data = records(if with { 1e4 } else { f32::NAN });
    let model = model(&data);
    let zero = vec![0.0; model.parameters()];
    let (mut grad, mut direction) = (zero.clone(), zero.clone());
    NoisySteps::new(private, &model, &data).unwrap().gradient(&zero, &mut grad).unwrap();
    let canary = records(1e4).batch(&[0], None);
    model.clipped_gradient(&zero, &canary, 1.0, &mut direction).unwrap();
    grad.iter().zip(&direction).map(|(g, u)| f64::from(g * u)).sum()
}

/// Scores an upload under local privacy. The two possible uploads are opposite, and both exceed the clipping
/// norm.
fn score_of_upload(with: bool, private: &LocalNoise) -> f64 {
    let value = if with { 4.0 } else { -4.0 };
    let mut upload = Vectors::from([("delta".to_owned(), Arc::new(vec![value, 0.0, 0.0, 0.0, 0.0, 0.0]))]);
    private.protection(&[]).apply(&mut upload).unwrap();
    f64::from(upload["delta"][0])
}

#[test]
fn an_audit_passes_the_mechanisms_and_catches_broken_ones() {
    // Zeroing one record moves the sum by the norm. Replacing a client moves it by twice the norm.
    for (kind, score, mu) in
        [("dp_sgd", score_of_step as Score, 1.0), ("local_gaussian", score_of_upload as Score, 2.0)]
    {
        let claimed = Mu::new(mu).unwrap();
        let sound = audit(kind, score, 1.0, 1.0);
        assert!(!refutes(sound, claimed) && sound.mu > 0.7 * mu, "{sound:?}");
        let half_noise = audit(kind, score, 1.0, 0.5);
        assert!(refutes(half_noise, claimed), "{half_noise:?}");
        // Noise calibrated for norm 1, applied to contributions that are clipped at 3.
        let no_clip = audit(kind, score, 3.0, 1.0 / 3.0);
        assert!(refutes(no_clip, claimed), "{no_clip:?}");
    }
}

#[test]
fn the_noise_on_a_step_has_the_deviation_that_is_accounted_for() {
    // The first multiplier uses the 32-bit sampler. The second is too large for it.
    for multiplier in [3.0, 300.0] {
        let data = records(f32::NAN);
        let spec = spec("dp_sgd", 0.5, multiplier, "");
        let model = model(&data);
        let plan = plan(&spec, model.parameters());
        let (mut sum, mut squares, mut count) = (vec![0.0; model.parameters()], 0.0, 0.0);
        let mut draws = Vec::new();
        for trial in 0..1_000 {
            let private = LocalNoise::new(Arc::clone(&plan), key(trial));
            let mut steps = NoisySteps::new(&private, &model, &data).unwrap();
            let mut grad = vec![0.0; sum.len()];
            steps.gradient(&vec![0.0; grad.len()], &mut grad).unwrap();
            sum.iter_mut().zip(&grad).for_each(|(s, g)| *s += f64::from(*g));
            draws.push(grad);
        }
        for grad in &draws {
            for (g, s) in grad.iter().zip(&sum) {
                squares += (f64::from(*g) - s / 1_000.0).powi(2);
                count += 1.0;
            }
        }
        // σ = z · C / n. With 6,000 samples, 5 % is a five-sigma tolerance.
        let deviation = (squares / count).sqrt();
        assert!((deviation / (multiplier * 0.5 / 6.0) - 1.0).abs() < 0.05, "{deviation}");
    }
}

/// With two engine threads, shards receive their noise in parallel.
#[test]
fn steps_of_several_shards_are_the_same_on_any_threads() {
    let data = DataSource::Digits { train: 90, test: 10, seed: 1 }.load(Split::Train, 80).unwrap();
    let kind = spec::ModelSpec::Mlp { hidden: vec![100] };
    let gradient = |threads| {
        let model = Model::new(&kind, data.info()).unwrap().with_threads(threads);
        assert!(model.parameters() > SHARD);
        let plan = plan(&spec("dp_sgd", 1.0, 1.0, ""), model.parameters());
        let private = LocalNoise::new(plan, key(3));
        let mut steps = NoisySteps::new(&private, &model, &data).unwrap();
        let (w, mut grad) = (model.initial_weights(1), vec![0.0; model.parameters()]);
        steps.gradient(&w, &mut grad).unwrap();
        grad
    };
    assert_eq!(gradient(1), gradient(2));
}

#[test]
fn records_are_drawn_at_their_rate_and_the_denominator_stays() {
    // With little noise, a step is the sum of the sampled gradients divided by q·n.
    let sampling = "sampling={kind='poisson',rate=0.25}\n";
    let spec = spec("dp_sgd", 1.0, 0.05, sampling);
    let data = DataSource::Digits { train: 40, test: 10, seed: 1 }.load(Split::Train, 80).unwrap();
    let model = model(&data);
    let plan = plan(&spec, model.parameters());
    let w = model.initial_weights(3);
    let mut whole = vec![0.0; w.len()];
    let all: Vec<usize> = (0..data.len()).collect();
    model.clipped_gradient(&w, &data.batch(&all, None), 1.0, &mut whole).unwrap();
    let mut mean = vec![0.0_f64; w.len()];
    let mut grad = vec![0.0; w.len()];
    let steps_each = 400;
    let private = LocalNoise::new(plan, key(1));
    let mut steps = NoisySteps::new(&private, &model, &data).unwrap();
    let mut lengths = std::collections::BTreeSet::new();
    for _ in 0..steps_each {
        steps.gradient(&w, &mut grad).unwrap();
        mean.iter_mut().zip(&grad).for_each(|(m, g)| *m += f64::from(*g) / f64::from(steps_each));
        lengths.insert(algorithms::local::norm(&grad).to_bits());
    }
    assert!(lengths.len() > 390, "each step draws anew");
    let dot: f64 = mean.iter().zip(&whole).map(|(m, g)| m * f64::from(*g) / 40.0).sum();
    let square: f64 = whole.iter().map(|g| (f64::from(*g) / 40.0).powi(2)).sum();
    assert!((dot / square - 1.0).abs() < 0.1, "{}", dot / square);
}

#[test]
fn a_blank_record_is_sampled_like_any_other_and_has_a_zero_gradient() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("ward.csv");
    let schema = "[data.schema]\nversion=1\nkind='table'\nlabel={name='ill',kind='yes-no'}\n\
                  columns=[{name='crp',kind='number',mean=0,std=1}]\n";
    let spec = spec("dp_sgd", 1.0, 1.0, &format!("sampling={{kind='poisson',rate=0.5}}\n{schema}"));
    // The biases come first. At these weights a `crp` of 1000 is predicted with certainty, so that its gradient is exactly zero.
    let w = [0.0, 0.0, -1.0, 1.0];
    let steps = |third_row: &str| {
        std::fs::write(&path, format!("crp,ill\n1,no\n2,yes\n{third_row}\n-1,yes\n")).unwrap();
        let data = data::detect(&path).unwrap().1.load_tolerant(&spec.data, Split::Train).unwrap();
        let model = model(&data);
        let private = LocalNoise::new(plan(&spec, w.len()), key(5));
        let mut steps = NoisySteps::new(&private, &model, &data).unwrap();
        let mut gradients = [[f32::NAN; 4]; 40];
        for gradient in &mut gradients {
            steps.gradient(&w, gradient).unwrap();
        }
        gradients
    };
    let zero = steps("1000,yes");
    assert_ne!(steps("0,no"), zero);
    for row in ["1,maybe", "1,", "high,no", "1e308,no"] {
        assert_eq!(steps(row), zero, "{row}");
    }
}

fn job(spec: &RunSpec, private: Option<LocalNoise>, w: Vec<f32>) -> TrainJob {
    TrainJob {
        spec: Arc::new(spec.clone()),
        round: 0,
        lr: 0.1,
        model: Arc::new(w),
        plan: LocalPlan::default(),
        buffers: None,
        private,
    }
}

#[test]
fn a_local_run_is_determined_by_its_secret_and_reports_no_loss() {
    let data = DataSource::Digits { train: 40, test: 10, seed: 1 }.load(Split::Train, 80).unwrap();
    let spec = spec("dp_sgd", 1.0, 1.0, "sampling={kind='poisson',rate=0.25}\n");
    let model = model(&data);
    let plan = plan(&spec, model.parameters());
    let run = |number: u64| {
        let private = LocalNoise::new(Arc::clone(&plan), key(number));
        let job = job(&spec, Some(private), model.initial_weights(3));
        local_run(&model, &data, &job, "w", &mut |_| ControlFlow::Continue(())).unwrap()
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).run.end, run(2).run.end);
    assert_eq!((run(1).loss, run(1).run.steps), (0.0, 2));
    let mut job = job(&spec, Some(LocalNoise::new(Arc::clone(&plan), key(1))), model.initial_weights(3));
    job.plan.start_loss = true;
    let refused = local_run(&model, &data, &job, "w", &mut |_| ControlFlow::Continue(())).unwrap_err();
    assert!(refused.to_string().contains("does not protect"), "{refused}");
}

#[test]
fn a_failed_run_under_local_privacy_looks_like_any_other() {
    let spec = spec("local_gaussian", 1.0, 2.0, "");
    let algorithm = spec.algorithm.make().unwrap();
    let down = Vectors::from([(MODEL.to_owned(), Arc::new(vec![0.5; 4]))]);
    let private = LocalNoise::new(plan(&spec, 4), key(1));
    let finish = |trained, protection: UploadProtection<'_>| {
        let plan = UploadPlan { round: 0, protection, packing: None, own: None };
        finish_update(algorithm.as_ref(), trained, &down, &Vectors::new(), &plan, &mut |_| ())
    };
    let run = |end: f32| LocalRun::new(Arc::clone(&down[MODEL]), vec![end; 4], 2, 0.1);
    let failed = || Err(TrainError::Training("the loss became infinite".into()));
    let zero = finish(failed(), private.protection(&[])).unwrap().upload;
    assert_eq!(finish(Ok(run(f32::NAN)), private.protection(&[])).unwrap().upload, zero);
    assert_eq!(
        finish(Ok(run(0.5)), private.protection(&[])).unwrap().upload,
        zero,
        "a run that did not move"
    );
    assert!(zero["delta"].iter().all(|x| *x != 0.0 && x.is_finite()));
    assert_ne!(finish(Ok(run(0.6)), private.protection(&[])).unwrap().upload, zero);
    // A failure may be reported to a trusted coordinator.
    assert!(finish(failed(), UploadProtection::Open).is_err());
    let cancelled = finish(Err(TrainError::Cancelled), private.protection(&[]));
    assert_eq!(cancelled.unwrap_err(), TrainError::Cancelled);
}

#[test]
fn all_vectors_are_clipped_jointly() {
    let upload = |scale: f32| {
        Vectors::from([
            ("a".to_owned(), Arc::new(vec![3.0 * scale, 0.0])),
            ("b".to_owned(), Arc::new(vec![4.0 * scale])),
        ])
    };
    let norm = ClipNorm::new(1.0).unwrap();
    let mut long = upload(7.0);
    clip_upload(&mut long, norm, &[]).unwrap();
    assert!((long["a"][0] - 0.6).abs() < 1e-4 && (long["b"][0] - 0.8).abs() < 1e-4, "{long:?}");
    let grid = QuantisationGrid::new(norm, NonZeroU64::new(3).unwrap()).unwrap();
    assert!(grid.check(&[&long["a"], &long["b"]]).is_ok());
    let mut short = upload(0.1);
    clip_upload(&mut short, norm, &[]).unwrap();
    assert!((short["a"][0] - 0.3).abs() < 1e-4, "{short:?}");
    let error = clip_upload(&mut upload(f32::NAN), norm, &[]).unwrap_err().to_string();
    assert!(error.contains("not finite"), "{error}");
}

#[test]
fn layers_are_clipped_separately_within_the_total_norm() {
    let norm = ClipNorm::new(1.0).unwrap();
    let two = || Vectors::from([("delta".to_owned(), Arc::new(vec![30.0, 40.0, 0.1, 0.0, 5.0]))]);
    let mut apart = two();
    clip_upload(&mut apart, norm, &[2, 2, 1]).unwrap();
    let share = 1.0 / 3.0_f32.sqrt();
    for (got, want) in apart["delta"].iter().zip([0.6 * share, 0.8 * share, 0.1, 0.0, share]) {
        assert!((got - want).abs() < 1e-4, "{apart:?}");
    }
    let grid = QuantisationGrid::new(norm, NonZeroU64::new(5).unwrap()).unwrap();
    assert!(grid.check(&[&apart["delta"]]).is_ok());
    let error = clip_upload(&mut two(), norm, &[2, 2]).unwrap_err().to_string();
    assert!(error.contains("the model's length"), "{error}");
}

#[test]
fn compression_sees_only_the_noised_update_even_if_training_fails() {
    const LENGTH: usize = 64;
    let kinds = [
        "'f16'",
        "'bf16'",
        "'int8'",
        "'int4'",
        "'sign'",
        "'top-k'\nratio=0.1",
        "'random-k'\nratio=0.1",
        "'low-rank'\nrank=1",
    ];
    let down = Vectors::from([(MODEL.to_owned(), Arc::new(vec![0.0; LENGTH]))]);
    let state = Vectors::from([("lost.delta".to_owned(), Arc::new(vec![0.25; LENGTH]))]);
    for kind in kinds {
        let spec = spec("local_gaussian", 1.0, 1.0, &format!("[compression]\nkind={kind}"));
        let algorithm = spec.make_algorithm().unwrap();
        let codec = spec.packing(algorithm.as_ref(), &[("w".to_owned(), vec![8, 8])]).unwrap().unwrap();
        let noise = LocalNoise::new(plan(&spec, LENGTH), key(1));
        for weight in [Some(50.0), Some(f32::NAN), None] {
            let prepare = |packing| {
                let run = weight
                    .map(|weight| LocalRun::new(Arc::clone(&down[MODEL]), vec![weight; LENGTH], 2, 0.1));
                let run = run.ok_or_else(|| TrainError::Training("diverged".to_owned()));
                let plan = UploadPlan { round: 0, protection: noise.protection(&[]), packing, own: None };
                prepare_upload(algorithm.as_ref(), run, &down, &state, &plan, &mut |_| ()).unwrap()
            };
            let seed = algorithms::compress::vector_seed(7, 0, "delta");
            let expected =
                codec.pack(&prepare(None).read["delta"], Some(&state["lost.delta"]), seed).unwrap();
            let sent = prepare(Some((&codec, 7)));
            assert_eq!(*sent.read["delta"], expected.decoded, "{kind}, {weight:?}");
            assert_eq!(*sent.next["lost.delta"], expected.residual.unwrap(), "{kind}, {weight:?}");
        }
    }
}
