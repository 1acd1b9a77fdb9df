//! Tests non-interference at a site with a privacy budget.
//!
//! Two workers whose tables differ in one cell, or in all rows of one person, get the same seeded jobs and must send the
//! same messages. Only the bytes of a noised update, answer, survey or evaluation and the timer-driven progress reports may differ.
//!
//! The mock coordinator requests every kind of job, including those that a real one would not derive from the
//! run file. `tests/mutations.sh` plants known leaks in the worker and checks that this test finds each.

use super::*;
use algorithms::seed;
use proto::analysis::question_vectors;
use spec::{PlannedAnalysis, schema::SchemaContent};
use tokio_util::task::AbortOnDropHandle;
use training::EngineTrainer;

const ROWS: usize = 60;
const COLUMNS: [&str; 6] = ["id", "age", "crp", "hiv", "dose", "diagnosis"];
/// Changes to apply to the second table, as column index and new cell content.
const CHANGES: [(usize, &str); 14] = [
    (1, "97"),
    (1, "1e18"),
    (1, "unknown"),
    (2, "1e18"),
    (2, "1e308"),
    (2, "NaN"),
    (3, "positive"),
    (4, "85"),
    (5, "flipped"),
    (5, "rare"),
    (5, ""),
    (1, ""),
    (2, "\"1,5\""),
    (5, "\"two\nlines; \"\"quoted\"\"\""),
];
/// Indices of the changes that are tested before a merge. They overflow a local run (1, 3) or a gradient (4), change a
/// held-out row (8), and make a label unknown (9) or missing (10). `tests/mutations.sh` uses only these.
const MAIN_CHANGES: [u64; 6] = [1, 3, 4, 8, 9, 10];
const RUNS_PER_CHANGE: u64 = 40;

/// Visits that replace those of one person, as the cells after `id` and the number of such rows.
const OTHER_VISITS: [(&str, usize); 6] = [
    ("97,1e18,positive,85,malignant", 40),
    ("20,1.5,negative,0,benign", 1),
    ("unknown,NaN,,,rare", 7),
    ("1e308,1e308,positive,1,benign", 3),
    (",,,,", 2),
    ("20,1,5,negative,0,benign", 5),
];
const ANALYSES: [&str; 5] = [
    "kind='describe'",
    "kind='describe',by='diagnosis'",
    "kind='trees',outcome='diagnosis',count=2",
    "kind='glm',family='logistic',outcome='diagnosis'",
    "kind='kaplan-meier',time='crp',event='dose',step=50.0,until=200.0",
];
const ANALYSES_PER_CHANGE: u64 = 10;

const INPUTS: [&str; 7] = [
    "{name='age',kind='number',range=[0,100]}",
    "{name='age',kind='number',mean=0,std=1e-30},{name='crp',kind='number',mean=0,std=1}",
    "{name='crp',kind='number',range=[0,200]},{name='dose',kind='yes-no'}",
    "{name='age',kind='category',values=['20','97']},{name='id',kind='number',mean=0,std=1}",
    "{name='hiv',kind='category',values=['negative','positive']},{name='crp',kind='number',mean=0,std=1}",
    "{name='hiv',kind='number',mean=0,std=1}",
    "{name='missing',kind='number',mean=0,std=1}",
];
const LABELS: [&str; 6] = [
    "{name='diagnosis',kind='category',values=['benign','malignant']}",
    "{name='diagnosis',kind='category',values=['benign','malignant']}",
    "{name='diagnosis',kind='category',values=['benign','other']}",
    "{name='hiv',kind='category',values=['negative','unknown']}",
    "{name='dose',kind='yes-no'}",
    "{name='dose',kind='number',mean=0,std=1}",
];
const LOCAL: [&str; 5] = [
    "steps=1,batch=1",
    "steps=3,batch=8",
    "steps=2,batch=1000,lr=1e30",
    "epochs=1,batch=1",
    "steps=2,lr=1e-30",
];
const DP_SGD: &str = "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\ndelta=1e-5\n";
const LOCAL_GAUSSIAN: &str =
    "[privacy]\nunit='client'\nadjacency='replace_one'\nmechanism='local_gaussian'\ndelta=1e-5\n";

/// A seeded random number generator for test choices.
struct Choices(u64);

impl Choices {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = seed::mix(self.0.wrapping_add(0x9e37_79b9_7f4a_7c15));
        (self.0 % bound as u64) as usize
    }

    fn pick<'a>(&mut self, options: &[&'a str]) -> &'a str {
        options[self.below(options.len())]
    }
}

fn table(change: Option<(usize, usize, &str)>) -> String {
    let line = |row: usize| {
        let diagnosis = if row.is_multiple_of(3) { "malignant" } else { "benign" };
        let (id, age, crp) = (4_000_000 + row * 37, 20 + row * 31 % 70, row * 577 % 199);
        let text = format!("{id},{age},{crp}.5,negative,0,{diagnosis}");
        let mut cells: Vec<&str> = text.split(',').collect();
        if let Some((_, column, cell)) = change.filter(|(changed, ..)| *changed == row) {
            let flipped = if diagnosis == "benign" { "malignant" } else { "benign" };
            cells[column] = if cell == "flipped" { flipped } else { cell };
        }
        cells.join(",") + "\n"
    };
    std::iter::once(COLUMNS.join(",") + "\n").chain((0..ROWS).map(line)).collect()
}

/// Returns a table with three visits of each person. The rows of the `changed` person are replaced, and moved to the top.
fn visits(changed: Option<(usize, &str, usize)>) -> String {
    let table = table(None);
    let mut lines: Vec<&str> = table.split_inclusive('\n').collect();
    let replacement = changed.map(|(person, cells, rows)| {
        let (id, _) = lines.remove(1 + person).split_once(',').unwrap();
        format!("{id},{cells}\n").repeat(rows)
    });
    format!("{}{}{}", lines[0], replacement.unwrap_or_default(), lines[1..].concat().repeat(3))
}

/// Generates a valid run file with an analysis.
fn analysis_file(choices: &mut Choices) -> RunSpec {
    let privacy = choices.pick(&[
        "",
        "privacy={noise_multiplier=30.0,delta=1e-5}",
        "privacy={noise_multiplier=30.0,delta=1e-5,rows_per_person=4}",
        "privacy={noise_multiplier=30.0,delta=1e-5,survey=true}",
        "privacy={noise_multiplier=30.0,delta=1e-5,survey=true}",
    ]);
    loop {
        let (analysis, inputs, label) =
            (choices.pick(&ANALYSES), choices.pick(&INPUTS), choices.pick(&LABELS));
        let schema = format!("schema={{version=1,kind='table',columns=[{inputs}],label={label}}}");
        let schema = choices.pick(&[&schema, ""]);
        let held_out = if privacy.contains("survey") && analysis.contains("outcome") {
            "held_out='content'"
        } else {
            ""
        };
        if let Ok(spec) = RunSpec::from_toml(&format!(
            "name='r'\nanalysis={{{analysis}}}\n{privacy}\n[data]\nname='ward'\n{held_out}\n{schema}"
        )) {
            return spec;
        }
    }
}

/// Returns the first question of an analysis. After a survey, `pick` can also choose the analysis's own first question, or
/// the last one, which evaluates a model.
fn question(spec: &RunSpec, plan: &PlannedAnalysis, pick: usize) -> analyses::Question {
    let steps = if spec::survey::has_survey(spec) { [0, 4, spec.rounds][pick % 3] } else { 0 };
    let mut state = plan.analysis.start();
    for _ in 0..steps {
        let sum = vec![1 << 26; plan.analysis.answer_length(&state.question).unwrap()];
        let Ok(analyses::Step::Ask(next)) = plan.analysis.step(&state, &sum) else { break };
        state = next;
    }
    state.question
}

/// Generates a valid run file. `mechanism` is the privacy mechanism that the site's ledger tracks.
fn run_file(choices: &mut Choices, mechanism: &str) -> RunSpec {
    loop {
        let is_private = choices.below(3) > 0;
        let evaluation = if is_private { "" } else { "evaluation={federated=true,details=true}" };
        let model = choices.pick(&["kind='linear'", "kind='mlp',hidden=[3]"]);
        let local = choices.pick(&LOCAL);
        let algorithm = choices.pick(&["fedavg", "fedavg", "fedprox", "scaffold"]);
        let partition =
            choices.pick(&["", "", "partition={kind='iid'}", "partition={kind='dirichlet',alpha=0.1}"]);
        let mut text = format!(
            "name='r'\nrounds=2\nseed={}\nmodel={{{model}}}\nalgorithm={{kind='{algorithm}'}}\n\
             local={{{local}}}\n{evaluation}\n[data]\nname='ward'\n{partition}\n",
            choices.below(1000)
        );
        if choices.below(5) > 0 {
            let (inputs, label) = (choices.pick(&INPUTS), choices.pick(&LABELS));
            text =
                format!("{text}[data.schema]\nversion=1\nkind='table'\ncolumns=[{inputs}]\nlabel={label}\n");
        }
        if is_private {
            let clip = choices.pick(&["1.0", "1e-6", "1e6"]);
            let sampling = choices.pick(&["kind='everyone'", "kind='poisson',rate=0.5"]);
            let sampling = if mechanism == DP_SGD { sampling } else { "kind='everyone'" };
            let noise = choices.pick(&["20.0", "50.0", "0.2"]);
            text = format!(
                "{text}{mechanism}clip_norm={clip}\nnoise_multiplier={noise}\nsampling={{{sampling}}}"
            );
        }
        if let Ok(spec) = RunSpec::from_toml(&text) {
            return spec;
        }
    }
}

/// Returns the model's length, from the schema if there is one and otherwise from the first table.
fn model_length(spec: &RunSpec, first_table: &mut EngineTrainer) -> usize {
    let Some(SchemaContent::Table(table)) = spec.data.schema.as_ref().map(spec::schema::Schema::content)
    else {
        return first_table.prepare(&RunSpec { privacy: None, ..spec.clone() }).unwrap_or(6);
    };
    let (inputs, outputs) = (table.dimension(), table.classes().len().max(1));
    match spec.model {
        ModelSpec::Linear {} => (inputs + 1) * outputs,
        _ => (inputs + 1) * 3 + 4 * outputs,
    }
}

/// A worker with a budget, and what its coordinator receives.
struct Site {
    coordinator: MockCoordinator,
    session: MockSession,
    config: Config,
    _running: AbortOnDropHandle<Result<(), WorkerError>>,
    _folder: TempDir,
}

impl Site {
    async fn start(table: &str, keys: &str) -> Self {
        let mut coordinator = MockCoordinator::start().await;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ward.csv");
        std::fs::write(&path, table).unwrap();
        let text = format!(
            "name='w1'\ncoordinator='{}'\nstate_dir='{}'\nthreads=1\ndevice='cpu'\nshare={{index=0,of=1}}\n\
             policy.analyses=['describe','trees','glm','kaplan-meier']\n\
             budgets.ward={{epsilon=8.0,delta=1e-5}}\ndata.ward={{kind='table',path='{}'{keys}}}",
            coordinator.address,
            folder.path().join("state").display(),
            path.display()
        );
        let config: Config = toml::from_str(&text).unwrap();
        let running = tokio::spawn(run_with_engine(config.clone(), std::future::pending()));
        let session = coordinator.session().await;
        Self { coordinator, session, config, _running: AbortOnDropHandle::new(running), _folder: folder }
    }

    /// Requests every kind of job and returns all responses, without the digests of noised updates. The run
    /// file determines whether the first request is for a schema or for initial weights.
    async fn answers(&mut self, run: &str, spec: &RunSpec, weights: &Vector) -> Vec<String> {
        let model = self.coordinator.publish(weights);
        let (run, json) = (run.to_owned(), spec.to_json());
        let first = v1::FirstWeightsRequest { run: run.clone(), spec: json.clone() };
        let control = v1::VectorRef {
            name: "c".into(),
            ..self.coordinator.publish(&Arc::new(vec![0.0; weights.len()]))
        };
        let vectors = match PlannedAnalysis::new(spec) {
            Ok(plan) => question_vectors(&question(spec, &plan, run.bytes().map(usize::from).sum()))
                .into_iter()
                .map(|(name, vector)| v1::VectorRef { name, ..self.coordinator.publish(&vector) })
                .collect(),
            Err(_) => vec![model.clone(), control],
        };
        let training = v1::Assignment {
            run: run.clone(),
            spec: json.clone(),
            lr: spec.lr(0),
            vectors,
            ..assignment(0, &model)
        };
        let scores =
            v1::EvaluationRequest { run: run.clone(), spec: json, model: Some(model), ..Default::default() };
        for order in [
            CoordinatorBody::Model(first),
            CoordinatorBody::Assignment(training),
            CoordinatorBody::Evaluate(scores),
        ] {
            self.session.send(order).await;
        }
        // Jobs are done in order, and an evaluation always has an answer.
        let mut answers = Vec::new();
        loop {
            let mut answer = self.session.next_message().await;
            match &mut answer {
                Body::Description(scales) if spec.privacy.is_some() => scales.sites.clear(),
                Body::Evaluation(report) if spec.privacy.is_some() => report.sums.fill(0),
                _ => {}
            }
            answers.push(format!("{answer:?}"));
            if matches!(answer, Body::Evaluation(_)) {
                break;
            }
        }
        let reason = v1::AbandonReason::Cancelled.into();
        self.session.send(CoordinatorBody::Abandon(v1::Abandon { run, round: 0, reason })).await;
        let mut state = self.coordinator.state();
        answers.extend(state.fetches.drain(..).map(|fetch| format!("fetch {fetch:?}")));
        for mut header in state.offers.drain(..) {
            if spec.charges_workers() && header.model.is_none() {
                header.digest.clear();
            }
            answers.push(format!("{header:?}"));
        }
        answers
    }
}

/// Counts the responses that were compared.
#[derive(Debug, Default)]
struct Compared {
    updates: usize,
    answers: usize,
    failures: usize,
    schema_requests: usize,
}

impl Compared {
    /// Gives both sites the same runs, and asserts that they respond alike. `change` describes how their tables differ.
    async fn compare(&mut self, sites: [Site; 2], mechanism: &str, choices: &mut Choices, change: &str) {
        let [mut first, mut second] = sites;
        let mut reference = EngineTrainer::new(first.config.resources());
        // Analyses share a ledger only with DP-SGD.
        let analyses = if mechanism == DP_SGD { ANALYSES_PER_CHANGE } else { 0 };
        for run in 0..RUNS_PER_CHANGE + analyses {
            let spec =
                if run < RUNS_PER_CHANGE { run_file(choices, mechanism) } else { analysis_file(choices) };
            // Weights at which one large cell overflows a gradient, or a whole local run, and the other rows do not.
            let scales: &[f32] =
                if mechanism == DP_SGD { &[0.01, 1.0, 1e30] } else { &[0.01, 1.0, 1e25, 1e25, 1e37] };
            let scale = scales[choices.below(scales.len())];
            let weights =
                (0..model_length(&spec, &mut reference)).map(|at| scale * (at % scales.len()) as f32);
            let weights = Arc::new(weights.collect());
            let run = format!("r-{run}");
            let (a, b) = tokio::join!(
                Box::pin(first.answers(&run, &spec, &weights)),
                Box::pin(second.answers(&run, &spec, &weights))
            );
            assert_eq!(a, b, "{change}: {}", spec.to_json());
            let uploads = if spec.analysis.is_some() { &mut self.answers } else { &mut self.updates };
            *uploads += a.iter().filter(|answer| answer.starts_with("UploadHeader")).count();
            self.schema_requests += usize::from(spec.asks_for_schema());
            // A missing column is named, because that depends only on the header.
            let is_failure =
                |answer: &&String| answer.contains("worker's log") || answer.contains("has no column");
            self.failures += a.iter().filter(is_failure).count();
        }
    }

    fn assert_enough(&self, updates: usize) {
        let is_enough =
            self.updates >= updates && self.answers >= 10 && self.failures >= 5 && self.schema_requests >= 10;
        assert!(is_enough, "too few responses to compare: {self:?}");
    }
}

fn seed_offset() -> u64 {
    std::env::var("STARLING_SEED").map_or(0, |text| text.parse().unwrap())
}

#[tokio::test]
#[ignore = "slow: long computation"]
async fn one_cell_changes_nothing_that_the_coordinator_receives() {
    Box::pin(compare_cell_changes(|number| MAIN_CHANGES.contains(&number))).await.assert_enough(22);
}

#[tokio::test]
#[ignore = "slow: long computation"]
async fn no_kind_of_cell_change_reaches_the_coordinator() {
    Box::pin(compare_cell_changes(|_| true)).await.assert_enough(50);
}

/// Compares two sites for each of the [`CHANGES`] whose index is selected.
async fn compare_cell_changes(is_selected: fn(u64) -> bool) -> Compared {
    let mut compared = Compared::default();
    for (number, (column, cell)) in (0..).zip(CHANGES).filter(|(number, _)| is_selected(*number)) {
        let mut choices = Choices(seed_offset() * 1000 + number);
        // Every tenth row is held out.
        let row = if number % 3 == 2 { 9 } else { choices.below(ROWS) };
        let mechanism = if (number + seed_offset()).is_multiple_of(2) { DP_SGD } else { LOCAL_GAUSSIAN };
        let sites =
            [Site::start(&table(None), "").await, Site::start(&table(Some((row, column, cell))), "").await];
        compared
            .compare(sites, mechanism, &mut choices, &format!("row {row}, `{}` = {cell:?}", COLUMNS[column]))
            .await;
    }
    compared
}

#[tokio::test]
#[ignore = "slow: long computation"]
async fn one_persons_rows_change_nothing_that_the_coordinator_receives() {
    let mut compared = Compared::default();
    for (number, (cells, rows)) in (0..).zip(OTHER_VISITS) {
        let mut choices = Choices(seed_offset() * 1000 + 500 + number);
        let changed = (choices.below(ROWS), cells, rows);
        let mechanism = if (number + seed_offset()) % 6 == 3 { LOCAL_GAUSSIAN } else { DP_SGD };
        let keys = ",person='id'";
        let sites = [Site::start(&visits(None), keys).await, Site::start(&visits(Some(changed)), keys).await];
        compared.compare(sites, mechanism, &mut choices, &format!("rows of person {changed:?}")).await;
    }
    compared.assert_enough(15);
}

#[tokio::test]
async fn one_cell_changes_only_the_noised_values_of_a_survey_and_its_evaluation() {
    let weights: [Vector; 2] = [6, 2].map(|length| Arc::new(vec![1.0; length]));
    let variables = [
        "age.range=[0,100],crp.range=[0,200],diagnosis={values=['benign','malignant'],target=true}",
        "age.range=[0,100],crp={range=[0,200],target=true}",
    ];
    let mut results = Vec::new();
    // Row 9 is held out.
    for change in [None, Some((3, 2, "1e308")), Some((9, 1, "unknown")), Some((9, 5, "rare"))] {
        let (mut site, mut answers) = (Site::start(&table(change), "").await, Vec::new());
        for (number, (variables, weights)) in variables.iter().zip(&weights).enumerate() {
            let spec = RunSpec::from_toml(&format!(
                "name='r'\nrounds=1\nmodel.kind='linear'\nlocal.steps=1\nevaluation.federated=true\n\
                 data={{name='ward',variables={{{variables}}}}}\n\
                 {DP_SGD}clip_norm=1.0\nrun_epsilon=1.0\nsampling.kind='everyone'\nsurvey=true"
            ));
            answers.extend(site.answers(&format!("r-{number}"), &spec.unwrap(), weights).await);
        }
        results.push(answers);
    }
    for (part, count) in [("Description(", 2), ("sums: [0, 0, 0, 0, 0, 0]", 2)] {
        assert_eq!(results[0].iter().filter(|answer| answer.contains(part)).count(), count, "{results:#?}");
    }
    assert!(results.iter().all(|answers| *answers == results[0]), "{results:#?}");
}
