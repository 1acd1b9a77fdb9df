//! Tests that training and analyses count people, and bound what one person contributes.

use analyses::SiteRules;
use data::{DataSource, Split, TableColumns};
use engine::cuda::{DeviceSelection, Precision};
use privacy::sampler::NoiseKey;
use spec::{
    PlannedAnalysis, RunSpec,
    plan::{RunPlan, Target},
};
use std::{ops::ControlFlow, sync::Arc};
use tempfile::TempDir;
use training::{
    EngineTrainer, LocalNoise, NoisySteps, PrivacyPlan, SiteAnalysis, Train, TrainJob, TrainerResources,
    model_for,
};

const DATA: &str = "[data]\nname='d'\nschema={version=1,kind='table',columns=[{name='x',kind='number',range=[-9,9]}],\
                    label={name='y',kind='category',values=['a','b']}}";
const PEOPLE: usize = 40;
/// Rows of a person who contributes nothing to a gradient.
const UNREADABLE: &str = "0,?,?\n";

/// Writes a table in which person 0 has the rows `first`, and all others have three. It is its own test table.
fn table(first: &str) -> (TempDir, DataSource) {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("t.csv");
    let rows: Vec<String> =
        (1..PEOPLE).map(|person| format!("{person},1,a\n{person},2,a\n{person},3,b\n")).collect();
    std::fs::write(&path, format!("id,x,y\n{first}{}", rows.concat())).unwrap();
    let source = serde_json::json!({"kind": "table", "path": path, "test": path, "person": "id"});
    (folder, serde_json::from_value(source).unwrap())
}

fn training_run(keys: &str) -> RunSpec {
    RunSpec::from_toml(&format!("name='r'\nrounds=1\nmodel.kind='linear'\n{keys}\n{DATA}")).unwrap()
}

fn fixed_noise(spec: &RunSpec, length: usize) -> LocalNoise {
    let run = RunPlan::from_validated(spec.clone(), Target::Coordinator).unwrap();
    LocalNoise::new(Arc::new(PrivacyPlan::from_plan(&run, length).unwrap().unwrap()), NoiseKey::new([7; 32]))
}

fn norm(values: impl Iterator<Item = f64>) -> f64 {
    values.map(|x| x * x).sum::<f64>().sqrt()
}

#[test]
fn a_person_is_sampled_at_the_rate_and_adds_one_clipped_gradient() {
    let spec = training_run(
        "local.steps=400\nprivacy={unit='record',mechanism='dp_sgd',adjacency='zero_out',clip_norm=0.1,\
         noise_multiplier=1.0,delta=1e-5,sampling={kind='poisson',rate=0.25}}",
    );
    let noise = fixed_noise(&spec, 4);
    let gradients = |first: &str| -> Vec<[f32; 4]> {
        let data = table(first).1.load_tolerant(&spec.data, Split::Train).unwrap();
        let model = model_for(&spec, &data).unwrap();
        let mut steps = NoisySteps::new(&noise, &model, &data).unwrap();
        let mut all = vec![[0.0; 4]; 400];
        for gradient in &mut all {
            steps.gradient(&[0.0; 4], gradient).unwrap();
        }
        all
    };
    let frequent = ["0,9,a\n", UNREADABLE, "0,9,b\n"].map(|row| row.repeat(100)).concat();
    let mut directions = [0, 0];
    for (with, without) in gradients(&frequent).into_iter().zip(gradients(UNREADABLE)) {
        // The sum is divided by the expected number of people, which is 10.
        let change = 10.0 * norm(with.iter().zip(without).map(|(a, b)| f64::from(a - b)));
        if change > 0.0 {
            assert!((change - 0.1).abs() < 1e-3, "{change}");
            directions[usize::from(with[0] > without[0])] += 1;
        }
    }
    // Early and late rows are each expected 50 times, with a standard deviation of 6.6.
    assert!(directions.iter().all(|steps| (30..70).contains(steps)), "{directions:?}");
}

#[test]
fn a_private_answer_bounds_a_person_and_scales_its_noise() {
    for analysis in ["kind='describe'", "kind='trees',outcome='y',count=1"] {
        let [one, three] = [1, 3].map(|rows| {
            let privacy = format!("noise_multiplier=1000.0,delta=1e-5,rows_per_person={rows}");
            let spec = RunSpec::from_toml(&format!(
                "name='r'\nanalysis={{{analysis}}}\nprivacy={{{privacy}}}\n{DATA}"
            ))
            .unwrap();
            let plan = Arc::new(PlannedAnalysis::new(&spec).unwrap());
            let question = plan.analysis.start().question;
            let [with, without] = ["0,9,b\n".repeat(200), String::new()].map(|first| {
                let values =
                    TableColumns::read_bounded(&table(&first).1, &plan.columns, rows).unwrap().0.values;
                let rules = SiteRules { min_count: 1, allows_small_counts: true };
                let mut site = SiteAnalysis::new(Arc::clone(&plan), values, &rules).unwrap();
                site.answer(&question, Some(&fixed_noise(&spec, 0))).unwrap()
            });
            let sensitivity = plan.analysis.sensitivity(&question).unwrap();
            let change = norm(with.iter().zip(without).map(|(a, b)| (a - b) as f64));
            assert!(
                change > 0.4 * sensitivity && change <= sensitivity,
                "{analysis}: {change} of {sensitivity}"
            );
            let deviation = norm(with.iter().map(|word| *word as f64)) / (with.len() as f64).sqrt();
            assert!((600.0..1500.0).contains(&(deviation / sensitivity)), "{analysis}: {deviation}");
            plan.context.privacy.unwrap().noise_multiplier
        });
        assert_eq!(three, 3.0 * one);
    }
}

#[test]
fn a_trainer_counts_people() {
    let (_folder, source) = table(&"0,9,b\n".repeat(5000));
    let mut trainer = EngineTrainer::new(TrainerResources {
        worker: "w".into(),
        datasets: [("d".to_owned(), source)].into(),
        share: None,
        threads: 1,
        device: DeviceSelection::Cpu,
        precision: Precision::default(),
    });
    assert_eq!(trainer.count_records(&training_run(""), Split::Train), Ok(Some(40)));
    assert_eq!(trainer.held_out_per_class(&training_run("")), Ok(Some(vec![39, 40])));
    // Person 0 has 98 % of the rows.
    for (local, expected) in [("epochs=2,batch=1000", 40..41), ("steps=2,batch=10", 1..5)] {
        let job = TrainJob {
            spec: Arc::new(training_run(&format!("local={{{local}}}"))),
            round: 0,
            lr: 0.1,
            model: Arc::new(vec![0.0; 4]),
            plan: algorithms::local::LocalPlan::default(),
            buffers: None,
            private: None,
        };
        trainer.train(&job, &mut |_| ControlFlow::Continue(())).unwrap();
        assert!(expected.contains(&trainer.records_used().unwrap()), "{local}");
    }
}
