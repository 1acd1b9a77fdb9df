//! Tests each admission check, using configurations whose data files do not exist.

use super::{JobKind::*, *};

const WARD: &str = "[data.ward]\nkind = 'table'\npath = '/nowhere/ward.csv'\n";
const BUDGET: &str = "budgets.ward = { epsilon = 3.0, delta = 1e-5 }\n";
const SCHEMA: &str = "[data.schema]\nversion = 1\nkind = 'table'\n\
    columns = [{ name = 'age', kind = 'number', range = [0, 100] }]\n\
    label = { name = 'diagnosis', kind = 'category', values = ['benign', 'malignant'] }\n";
const DP_SGD: &str = "[privacy]\nunit = 'record'\nadjacency = 'zero_out'\nmechanism = 'dp_sgd'\nclip_norm = 1.0\n\
    epsilon = 2.0\ndelta = 1e-5\nsampling = { kind = 'poisson', rate = 0.1 }\n";
const ONE_RECORD: &str = "local = { steps = 1, batch = 1 }\n";

fn site(keys: &str) -> Config {
    toml::from_str(&format!("name = 'w'\n{keys}\n{WARD}")).unwrap()
}

/// Builds a run of a linear model on `ward`. `data` is appended to its `[data]` section.
fn run(keys: &str, data: &str) -> RunSpec {
    let text =
        format!("name = 'r'\nrounds = 2\nmodel.kind = 'linear'\n{keys}\n[data]\nname = 'ward'\n{data}");
    RunSpec::from_toml(&text).unwrap()
}

fn custom(options: &str) -> RunSpec {
    let model = format!("model = {{ kind = 'external', name = 'cnn', options = {{ {options} }} }}");
    RunSpec::from_toml(&format!("name = 'r'\nrounds = 2\n{model}")).unwrap()
}

fn verdict(config: &Config, spec: &RunSpec, kind: JobKind) -> String {
    let admitted = admit(config, &"r-1".parse().unwrap(), spec, kind);
    admitted.map_or_else(|refusal| refusal.detail, |_| "admitted".to_owned())
}

#[test]
fn an_evaluation_only_run_gets_nothing_but_scores() {
    let mut spec = run(&format!("{ONE_RECORD}evaluation.federated = true"), "");
    (spec.rounds, spec.evaluation.only) = (1, true);
    let config = site("policy.min_records = 5");
    assert_verdict(&config, &spec, Evaluation, "admitted");
    for kind in [Schema, InitialWeights, Training] {
        assert_verdict(&config, &spec, kind, "nothing but scores");
    }
    assert_verdict(&site(BUDGET), &spec, Evaluation, "privacy budget");
    let summary = consent::RunSummary::new(&config, &spec);
    assert!(summary.trains.starts_with("nothing") && summary.sends.len() == 1, "{summary:?}");
}

#[track_caller]
fn assert_verdict(config: &Config, spec: &RunSpec, kind: JobKind, expected: &str) {
    let verdict = verdict(config, spec, kind);
    assert!(verdict.contains(expected), "{kind:?}: {verdict}");
}

#[test]
fn a_site_without_controls_admits_what_a_run_file_asks_for() {
    let spec = run(&format!("{ONE_RECORD}evaluation.federated = true"), "");
    for kind in [Schema, InitialWeights, Training, Evaluation] {
        assert_verdict(&site("policy.min_records = 1"), &spec, kind, "admitted");
    }
}

#[test]
fn a_job_that_the_run_file_does_not_ask_for_is_refused() {
    assert_verdict(&site(""), &run("evaluation.federated = false", ""), Evaluation, "evaluation.federated");
    assert_verdict(&site(""), &run("", SCHEMA), Schema, "needs no statistics");
}

#[test]
fn budgeted_data_serve_only_training_with_noise() {
    let config = site(BUDGET);
    for kind in [Schema, InitialWeights, Training, Evaluation] {
        assert_verdict(&config, &run("evaluation.federated = true", ""), kind, "privacy budget for `ward`");
    }
    let private = run(ONE_RECORD, &format!("{SCHEMA}{DP_SGD}"));
    assert_verdict(&config, &private, Training, "admitted");
    assert_verdict(&config, &private, Schema, "needs no statistics");
    assert_verdict(&config, &private, InitialWeights, "--weights");
    assert_verdict(&config, &private, Evaluation, "sends no scores");
}

#[test]
fn budgeted_data_are_neither_measured_nor_partitioned_by_label() {
    assert_verdict(&site(BUDGET), &run(ONE_RECORD, DP_SGD), Training, "[data.schema]");
    let by_label = format!("partition = {{ kind = 'dirichlet', alpha = 1.0 }}\n{SCHEMA}{DP_SGD}");
    assert_verdict(&site(BUDGET), &run(ONE_RECORD, &by_label), Training, "data.partition");
}

#[test]
fn a_run_cannot_name_a_path_or_a_simulation_key() {
    let spec = run("", "partition = { kind = 'file', path = '/etc/hostname' }");
    for kind in [Schema, InitialWeights, Training, Evaluation] {
        assert_verdict(&site("share = { index = 0, of = 2 }"), &spec, kind, "data.partition.kind");
    }
    assert_verdict(&site(""), &run("", "noise = 0.5"), Training, "data.noise");
}

#[test]
fn an_update_needs_the_minimum_of_records_unless_it_is_noised() {
    for keys in ["[policy]", "describes_data = false"] {
        let config = site(keys);
        assert_verdict(
            &config,
            &run("local = { steps = 2, batch = 2 }", SCHEMA),
            Training,
            "at least 5 records",
        );
        assert_verdict(&config, &run("local = { steps = 5, batch = 1 }", SCHEMA), Training, "admitted");
        assert_verdict(&config, &run(ONE_RECORD, &format!("{SCHEMA}{DP_SGD}")), Training, "admitted");
    }
}

#[test]
fn an_owner_can_withhold_statistics_and_initial_weights() {
    assert_verdict(&site("describes_data = false"), &run("", ""), Schema, "send_statistics");
    let config = site("policy.initial_weights = false");
    assert_verdict(&config, &custom(""), InitialWeights, "policy.initial_weights");
    assert_verdict(&config, &custom(""), Training, "admitted");
}

#[test]
fn a_custom_model_gets_only_the_options_that_the_policy_lists() {
    let config = site("policy.model.cnn.options = { width = [16, 32], dropout = [0.0, 0.5] }");
    for options in ["", "width = 16", "width = 32, dropout = 0"] {
        assert_verdict(&config, &custom(options), InitialWeights, "admitted");
    }
    assert_verdict(&config, &custom("width = 64"), Training, "allows only [16,32]");
    assert_verdict(&config, &custom("width = '16'"), Training, "allows only [16,32]");
    assert_verdict(&config, &custom("path = '/data'"), InitialWeights, "only the options dropout, width");
    assert_verdict(&site("[policy]"), &custom("path = '/data'"), Training, "admitted");
}

#[test]
fn excluded_columns_are_refused_without_the_table() {
    for excluded in ["age", "diagnosis"] {
        let config: Config =
            toml::from_str(&format!("name = 'w'\n{WARD}leave_out = ['{excluded}']")).unwrap();
        for kind in [InitialWeights, Training, Evaluation] {
            assert_verdict(&config, &run("evaluation.federated = true", SCHEMA), kind, "exclude");
        }
    }
}

#[test]
fn a_model_that_cannot_fit_in_memory_is_refused_without_the_table() {
    let large = RunSpec { model: spec::ModelSpec::Mlp { hidden: vec![8192, 8192] }, ..run("", SCHEMA) };
    assert_verdict(&site("policy.memory = '100 MB'"), &large, Training, "policy.memory");
    assert_verdict(&site("policy.memory = '100 MB'"), &run("", SCHEMA), Training, "admitted");
}

#[test]
fn every_kind_of_job_needs_the_owners_approval_whatever_the_coordinator_offered() {
    let folder = tempfile::tempdir().unwrap();
    let config = Config { state_dir: folder.path().into(), ..site("policy.runs = 'approved'") };
    let spec = run("evaluation.federated = true", "");
    for kind in [Schema, InitialWeights, Training, Evaluation] {
        assert_verdict(&config, &spec, kind, "waits for the approval");
    }
}

#[test]
fn a_policy_that_cannot_work_stops_the_start() {
    for (keys, key) in [
        ("policy.memory = 'much'", "policy.memory"),
        ("policy.min_records = 0", "policy.min_records"),
        ("policy.submitters = ['anna']", "policy.submitters"),
        ("policy.model.cnn.data = '../x'", "policy.model"),
    ] {
        assert_eq!(site(keys).check().unwrap_err().key, key);
    }
}

#[test]
fn noise_replaces_the_rules_for_small_counts_only_within_the_owners_budget() {
    let settings: analyses::AnalysisSettings = toml::from_str("kind = 'describe'").unwrap();
    let spec = RunSpec::from_toml(
        "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='ward'\nlocal.steps=1\n[privacy]\nunit='record'\n\
         adjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}",
    )
    .unwrap();
    let is_admitted = |more: &str| {
        let config: Config =
            toml::from_str(&format!("name='w'\npolicy.analyses=['describe']\n{more}")).unwrap();
        check_analysis(&config, &config.policy, &spec, &settings.clone().into()).is_ok()
    };
    let sites = ["", "budgets.ward={epsilon=3.0,delta=1e-5}", "policy.trusts_coordinator=true"];
    assert_eq!(sites.map(is_admitted), [false, true, true]);
}

#[test]
fn enough_noise_replaces_the_limit_on_histograms_and_too_little_refuses_the_whole_run() {
    let scored = |epsilon: &str| {
        let privacy = DP_SGD.replace("epsilon = 2.0", &format!("run_epsilon = {epsilon}"));
        run(
            &format!("{ONE_RECORD}evaluation = {{ federated = true, details = true }}"),
            &format!("{SCHEMA}{privacy}"),
        )
    };
    for value in ["false", "'pooled'"] {
        let config = site(&format!("policy = {{ score_histograms = {value}, min_records = 1 }}"));
        for kind in [Training, Evaluation] {
            assert_verdict(&config, &scored("3.0"), kind, "admitted");
            assert_verdict(&config, &scored("90.0"), kind, "only with enough noise");
        }
        // The evaluations get only a part of this ε.
        assert_verdict(&config, &scored("12.0"), Evaluation, "admitted");
        let promises = |spec| consent::RunSummary::new(&config, &spec).sends.concat().contains("Scores on");
        assert!(promises(scored("3.0")) && !promises(scored("90.0")));
    }
}

#[test]
fn a_site_names_beforehand_what_it_will_withhold() {
    let withheld = |keys: &str, spec: &RunSpec| {
        let (config, plan) = (site(keys), compile(spec, Target::Coordinator).unwrap());
        withheld_parts(&config, &config.policy, &plan).concat()
    };
    let detailed = run("evaluation = { federated = true, details = true }", "");
    assert!(withheld("policy.score_histograms = false", &detailed).contains("without results by class"));
    assert!(withheld("policy.initial_weights = false", &custom("")).contains("--weights"));
    assert_eq!(withheld("policy.score_histograms = 'pooled'", &detailed) + &withheld("", &custom("")), "");
}

#[test]
fn one_refusal_names_every_column_that_the_site_does_not_list() {
    let config: Config = toml::from_str(&format!("name = 'w'\n{WARD}use = ['sex', 'diagnosis']")).unwrap();
    let schema =
        SCHEMA.replace("columns = [", "columns = [{ name = 'town', kind = 'number', range = [0, 9] }, ");
    assert_verdict(
        &config,
        &run("", &schema),
        Training,
        "columns `town`, `age` as an input, which this site's `use`",
    );
}
