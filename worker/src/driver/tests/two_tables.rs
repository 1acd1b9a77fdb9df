//! Tests non-interference at a site with a privacy budget.
//!
//! Two workers whose tables differ in one cell get the same seeded jobs and must send the same messages. Only
//! the bytes of a noised update and the timer-driven progress reports may differ.
//!
//! The mock coordinator requests every kind of job, including those that a real one would not derive from the
//! run file. `tests/mutations.sh` plants known leaks in the worker and checks that this test finds each.

use super::*;
use algorithms::seed;
use proto::spec::schema::SchemaContent;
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
const RUNS_PER_CHANGE: u64 = 40;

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
    let Some(SchemaContent::Table(table)) =
        spec.data.schema.as_ref().map(proto::spec::schema::Schema::content)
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
    async fn start(table: &str) -> Self {
        let mut coordinator = MockCoordinator::start().await;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ward.csv");
        std::fs::write(&path, table).unwrap();
        let text = format!(
            "name='w1'\ncoordinator='{}'\nstate_dir='{}'\nthreads=1\ndevice='cpu'\nshare={{index=0,of=1}}\n\
             budgets.ward={{epsilon=8.0,delta=1e-5}}\ndata.ward={{kind='table',path='{}'}}",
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
        let vectors = vec![model.clone(), control];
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
            let answer = self.session.next_message().await;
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

#[tokio::test]
#[ignore = "slow: long computation"]
async fn one_cell_changes_nothing_that_the_coordinator_receives() {
    let offset: u64 = std::env::var("STARLING_SEED").map_or(0, |text| text.parse().unwrap());
    let (mut updates, mut failures, mut schema_requests) = (0, 0, 0);
    for (number, (column, cell)) in (0..).zip(CHANGES) {
        let mut choices = Choices(offset * 1000 + number);
        // Every tenth row is held out.
        let row = if number % 3 == 2 { 9 } else { choices.below(ROWS) };
        let mechanism = if (number + offset).is_multiple_of(2) { DP_SGD } else { LOCAL_GAUSSIAN };
        let mut first = Site::start(&table(None)).await;
        let mut second = Site::start(&table(Some((row, column, cell)))).await;
        let mut reference = EngineTrainer::new(first.config.resources());
        for run in 0..RUNS_PER_CHANGE {
            let spec = run_file(&mut choices, mechanism);
            // Weights at which one large cell overflows a gradient, or a whole local run, and the other rows do not.
            let scales: &[f32] =
                if mechanism == DP_SGD { &[0.01, 1.0, 1e30] } else { &[0.01, 1.0, 1e25, 1e25, 1e37] };
            let scale = scales[choices.below(scales.len())];
            let weights =
                (0..model_length(&spec, &mut reference)).map(|at| scale * (at % scales.len()) as f32);
            let weights = Arc::new(weights.collect());
            let run = format!("r-{run}");
            let (a, b) =
                tokio::join!(first.answers(&run, &spec, &weights), second.answers(&run, &spec, &weights));
            assert_eq!(a, b, "row {row}, `{}` = {cell:?}: {}", COLUMNS[column], spec.to_json());
            schema_requests += usize::from(spec.asks_for_schema());
            updates += a.iter().filter(|answer| answer.starts_with("UploadHeader")).count();
            failures += a.iter().filter(|answer| answer.contains("worker's log")).count();
        }
    }
    assert!(schema_requests >= 10, "{schema_requests} requests for a schema are too few");
    assert!(
        updates >= 50 && failures >= 5,
        "{updates} updates and {failures} failures are too few to compare"
    );
}
