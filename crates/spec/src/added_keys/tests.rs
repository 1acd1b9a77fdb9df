//! Tests that added keys survive every form of a run, and that stored and signed bytes are those of the last release.

use crate::{
    RunSpec,
    plan::{RunPlan, Target},
};

const TRAINING: &str = "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\n";

#[test]
fn an_added_key_reaches_the_plan_of_every_kind_of_run_through_the_wire() {
    for run in [
        TRAINING.to_owned(),
        format!("{TRAINING}evaluation={{only=true,federated=true}}\n"),
        format!("{TRAINING}mode='decentralised'\nalgorithm.kind='dpsgd'\ntopology={{kind='ring',nodes=3}}\n"),
        "name='r'\ndata.name='d'\nanalysis.kind='describe'\n".to_owned(),
    ] {
        let spec = RunSpec::from_toml(&format!("{run}data.where=['age > 7']")).unwrap();
        let json = spec.to_job_json();
        assert!(json.contains(r#""where":["age > 7"]"#) && !json.contains(super::ENTRY), "{json}");
        let received = RunSpec::from_json(&json).unwrap();
        assert_eq!(received, spec);
        let plan = RunPlan::from_validated(received, Target::for_mode(spec.mode)).unwrap();
        assert_eq!(plan.added_keys().filters, ["age > 7"]);
    }
}

#[test]
fn a_run_with_an_added_key_can_be_written_as_toml() {
    let spec = RunSpec::from_toml(&format!("{TRAINING}data.where=['age > 7']")).unwrap();
    assert_eq!(RunSpec::from_toml(&toml::to_string(&spec).unwrap()).unwrap(), spec);
}

#[test]
fn a_key_belongs_to_one_section() {
    let error = RunSpec::from_toml(&format!("{TRAINING}local.where=[]")).unwrap_err();
    assert_eq!(error.key, "local.where");
    assert!(super::AddedKeys::has_key("data.where") && !super::AddedKeys::has_key("where"));
}

fn assert_bytes(file: &str, expected: &str) {
    let spec = RunSpec::from_toml(file).unwrap();
    assert_eq!(spec.to_json(), expected);
    assert_eq!(RunSpec::from_json(expected).unwrap().to_json(), expected);
}

#[test]
fn a_run_without_added_keys_keeps_its_bytes() {
    let file = r#"
        name = "r"
        rounds = 2
        project = "default"
        model.kind = "linear"
        data.name = "d"
        local.lr = 0.1
    "#;
    let expected = concat!(
        r#"{"name":"r","mode":"federated","rounds":2,"seed":0,"model":{"kind":"linear"},"data":{"name":"d","#,
        r#""partition":null,"augment":false,"sequence":80},"algorithm":{"kind":"fedavg"},"local":{"epochs":1,"#,
        r#""steps":null,"batch":50,"lr":0.1,"lr_decay":1.0,"weight_decay":0.0,"clip":null,"clip_mode":"clean"},"#,
        r#""cohort":{"fraction":null,"size":null,"population":null,"min_updates":1,"min_workers":1,"#,
        r#""deadline_s":600,"rejoin_s":30},"evaluation":{"every":1,"central":true,"federated":false,"#,
        r#""deadline_s":120},"vetting":{"max_norm":null,"quarantine_after":3}}"#,
    );
    assert_bytes(file, expected);
}

#[test]
fn a_training_run_with_added_keys_keeps_its_bytes() {
    let file = r#"
        name = "r"
        rounds = 2
        project = "p"
        description = "d"
        tags = ["t"]
        model = { kind = "custom", name = "m", code = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa" }
        local = { lr = 0.1, steps = 1 }
        evaluation = { federated = true, budget_share = 0.1, bounds.loss = [0, 3] }
        privacy = { unit = "record", adjacency = "zero_out", mechanism = "dp_sgd", clip_norm = 1, run_epsilon = 1, delta = 1e-5, sampling = { kind = "poisson", rate = 0.1 } }
    "#;
    let expected = concat!(
        r#"{"algorithm":{"kind":"fedavg"},"cohort":{"deadline_s":600,"min_updates":1,"min_workers":1,"#,
        r#""rejoin_s":30},"data":{"augment":false,"name":"m","sequence":80},"description":"d","#,
        r#""evaluation":{"bounds":{"loss":[0.0,3.0]},"budget_share":0.1,"central":true,"deadline_s":120,"#,
        r#""every":1,"federated":true},"local":{"batch":50,"clip_mode":"clean","epochs":1,"#,
        r#""lr":0.10000000149011612,"lr_decay":1.0,"steps":1,"weight_decay":0.0},"mode":"federated","#,
        r#""model":{"code":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa","#,
        r#""kind":"external","name":"m"},"name":"r","privacy":{"adjacency":"zero_out","clip_norm":1.0,"#,
        r#""delta":0.00001,"hidden_state":false,"mechanism":"dp_sgd","run_epsilon":1.0,"#,
        r#""sampling":{"kind":"poisson","rate":0.1},"stop":"schedule","unit":"record"},"project":"p","#,
        r#""rounds":2,"seed":0,"tags":["t"],"vetting":{"quarantine_after":3}}"#,
    );
    assert_bytes(file, expected);
}

#[test]
fn an_analysis_with_added_keys_keeps_its_bytes() {
    let file = r#"
        name = "r"
        analyses.a.kind = "describe"
        privacy = { run_epsilon = 1, delta = 1e-5, rows_per_person = 2 }
        data = { name = "d", where = ["age > 40"], derive.twice = "2 * age", variables.twice.range = [0, 240] }
    "#;
    let expected = concat!(
        r#"{"algorithm":{"kind":"fedavg"},"analyses":{"a":{"kind":"describe"}},"analysis":{"bins":20,"#,
        r#""kind":"describe","min_count":5,"quantiles":[0.25,0.5,0.75]},"cohort":{"deadline_s":600,"#,
        r#""min_updates":1,"min_workers":1,"rejoin_s":30},"data":{"augment":false,"derive":{"twice":"2 * age"},"#,
        r#""name":"d","schema":{"columns":[{"kind":"number","mean":120.0,"name":"twice","#,
        r#""std":69.2820323027551}],"kind":"table","label":{"kind":"yes-no","name":"(no label)"},"version":1},"#,
        r#""sequence":80,"variables":{"twice":{"range":[0.0,240.0]}},"where":["age > 40"]},"#,
        r#""evaluation":{"central":false,"deadline_s":120,"every":0,"federated":false},"local":{"batch":50,"#,
        r#""clip_mode":"clean","epochs":1,"lr":0.05000000074505806,"lr_decay":1.0,"steps":1,"#,
        r#""weight_decay":0.0},"mode":"federated","model":{"kind":"flat","parameters":1},"name":"r","#,
        r#""privacy":{"adjacency":"zero_out","clip_norm":1.0,"delta":0.00001,"hidden_state":false,"#,
        r#""mechanism":"dp_sgd","rows_per_person":2,"run_epsilon":1.0,"sampling":{"kind":"everyone"},"#,
        r#""stop":"schedule","unit":"record"},"rounds":1,"seed":0,"vetting":{"quarantine_after":3}}"#,
    );
    assert_bytes(file, expected);
}
