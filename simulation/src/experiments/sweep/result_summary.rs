//! Gathers the facts for the summary of a simulated training run, and its comparison with training alone.

use crate::{
    cross_validation::Comparison,
    training::{ClientShards, SimulationSetup, client_name, comparison::compare_clients},
};
use algorithms::evaluation::{ACCURACY, Coverage, EvaluationSummary, LOSS, UnscoredSites};
use causes::{Code, CommandError, RowTally};
use data::{DataInfo, Dataset};
use engine::{Model, load_safetensors};
use proto::event::RoundMetrics;
use spec::{ExternalModel, ModelSpec, PartitionSpec, RunSpec};
use std::{ops::ControlFlow, sync::Arc};
use summary::{
    DataFacts, DeviceUse, Fact, FinalScores, ModelFacts, Outcome, Participation, Reader, Reason,
    ResultSummary, RunFacts,
};
use training::{
    alone::has_lone_algorithm,
    device::{CPU, built_in_device},
    measure_in_detail, model_for,
};

/// The file with the figures and curves of a table's delivered model, for the HTML report.
const EVALUATION: &str = "evaluation.json";

/// Summarises a finished run. `model` is the file of its result, and `scores` has its evaluation and the clients that this
/// lacks.
pub(super) fn summarise(
    setup: &SimulationSetup,
    participation: &Participation,
    lines: &[RoundMetrics],
    scores: Option<(FinalScores, UnscoredSites)>,
    model: &[u8],
    selected: Option<summary::SelectedRound>,
    own_models: Option<Fact<summary::OwnModelScores>>,
) -> ResultSummary {
    let (spec, train) = (&setup.spec, &setup.train);
    let shards = ClientShards::from_spec(spec, train, setup.clients).ok();
    let (scores, unscored) = scores.unzip();
    let mut unscored = unscored.unwrap_or_default();
    let is_exact = scores.as_ref().is_some_and(|scores| !scores.figures.is_empty() && scores.noise.is_none());
    let detailed =
        setup.test.as_ref().filter(|_| is_exact).and_then(|test| evaluate_table(setup, test, model));
    if let Some(delivered) = detailed.as_ref().filter(|_| spec.evaluation.details) {
        // Without the file, the report says that it has no plots.
        let json = serde_json::json!(delivered).to_string();
        let _ = crate::experiments::storage::write_file(&setup.folder.join(EVALUATION), json.as_bytes());
    }
    let scores = scores.map(|scores| complete_scores(setup, scores, &mut unscored, detailed.as_ref()));
    // Settings are tried here before they cost a budget, so a private model is checked even if the run has no evaluation.
    let is_unchecked = spec.pipeline().is_private() && !spec.evaluation.federated;
    let test = setup.test.as_ref().filter(|test| is_unchecked && !test.is_empty());
    let scores =
        scores.or_else(|| evaluate_table(setup, test?, model).as_ref().map(FinalScores::from_evaluation));
    let site_name = site_names(shards.as_ref(), setup.clients);
    for gap in &mut unscored.listed {
        gap.site = site_name(&gap.site);
    }
    let mut named = participation.clone();
    named.rename(site_name);
    let model = ModelFacts {
        rounds: Fact::Known(lines),
        ended_after: None,
        scores: scores.map_or(Fact::Unknown(Reason::NotEvaluated), Fact::Known),
        selected,
        outdated_round: None,
        empty_evaluations: Vec::new(),
        unscored,
        score_gaps: Vec::new(),
        own_models,
    };
    let facts = RunFacts {
        reader: Reader::Operator,
        participation: named,
        data: DataFacts::Simulated {
            rows: rows(setup, shards, participation),
            has_people: train.people().is_some(),
            devices: devices(setup, participation),
        },
        notes: train
            .notes()
            .iter()
            .cloned()
            .chain(setup.own.iter().flat_map(|own| own.0.notes(spec)))
            .collect(),
        is_schema_negotiated: spec.data.schema.is_none(),
        outcome: Outcome::Model(Box::new(model)),
    };
    // The checks need the schema, which a real run stores in its run file.
    let mut spec = spec::RunSpec::clone(spec);
    spec.data.schema = spec.data.schema.or_else(|| train.schema().cloned());
    summary::summarise(&spec, facts)
}

/// Returns the devices that the clients have trained on. Only sites with their own process can differ, and are named.
fn devices(setup: &SimulationSetup, participation: &Participation) -> Vec<DeviceUse> {
    let device = match setup.own.as_deref() {
        Some((pool, _)) => match pool.device() {
            None => return DeviceUse::group(pool.site_devices(), Reader::Operator),
            shared => shared,
        },
        None if setup.placement.device.is_none() => Some(CPU),
        None => model_for(&setup.spec, &setup.train)
            .ok()
            .map(|model| built_in_device(&model.with_placement(&setup.placement), &setup.spec)),
    };
    let count = participation.contributors().count() as u64;
    Vec::from_iter(device.map(|device| DeviceUse { device: device.to_owned(), count, sites: Vec::new() }))
}

/// Adds to the last evaluation what the simulator can see of the held-out rows.
fn complete_scores(
    setup: &SimulationSetup,
    mut scores: FinalScores,
    unscored: &mut UnscoredSites,
    detailed: Option<&EvaluationSummary>,
) -> FinalScores {
    if let Some(test) = setup
        .test
        .as_ref()
        .filter(|test| !test.is_empty() && !scores.figures.is_empty() && scores.noise.is_none())
    {
        if let Some(detailed) = detailed {
            (scores, *unscored) = (FinalScores::from_evaluation(detailed), UnscoredSites::default());
        } else if setup.own.is_none() && test.labels().is_some() && scores.rows.is_none() {
            scores.class_rows = test.class_histogram().into_iter().map(|rows| rows as u64).collect();
        }
        if let DataInfo::Text { vocabulary, .. } = test.info() {
            scores.class_rows = vec![0; *vocabulary];
            for example in 0..test.len() {
                test.batch(&[example], None)
                    .labels
                    .iter()
                    .for_each(|next| scores.class_rows[*next as usize] += 1);
            }
            scores.rows = Some(scores.class_rows.iter().sum());
        }
        scores.rows = scores.rows.or(Some(test.len() as u64));
    }
    scores.classes = setup.train.schema().map_or_default(spec::schema::Schema::classes);
    scores
}

/// Names each client that holds exactly one site's data after that site.
fn site_names(shards: Option<&ClientShards>, clients: usize) -> impl Fn(&str) -> String + use<> {
    let site = |client| match shards?.names(client) {
        [name] => Some((client_name(client), name.clone())),
        _ => None,
    };
    let mut names: std::collections::BTreeMap<String, String> =
        (0..clients).map(site).collect::<Option<_>>().unwrap_or_default();
    if names.values().collect::<std::collections::BTreeSet<_>>().len() != clients {
        names.clear();
    }
    move |client| names.get(client).map_or(client, String::as_str).to_owned()
}

/// Balances the rows that were read against the examples in the clients' updates.
fn rows(setup: &SimulationSetup, shards: Option<ClientShards>, participation: &Participation) -> RowTally {
    let SimulationSetup { spec, train, clients, .. } = setup;
    let held_out = setup.test.as_ref().map_or(0, Dataset::len) as u64;
    let loaded = train.row_tally().cloned();
    let mut rows = loaded.unwrap_or_else(|| RowTally {
        read: Some(train.len() as u64),
        used: train.len() as u64,
        ..RowTally::default()
    });
    if rows.held_out == 0 {
        // The held-out examples come from separate files.
        (rows.read, rows.held_out) = (rows.read.map(|read| read + held_out), held_out);
    }
    let Some(shards) = shards else { return rows };
    let reported: std::collections::BTreeMap<&str, u64> = participation.contributors().collect();
    // Masked and private updates have no counts, and a custom model may report any weight.
    let has_counts = !spec.pipeline().hides_site_metrics() && setup.own.is_none();
    let (mut used, mut unused, mut assigned) = (0, 0, 0);
    for client in 0..*clients {
        let size = shards.size(client) as u64;
        assigned += size;
        match reported.get(client_name(client).as_str()) {
            Some(examples) => used += if has_counts && *examples > 0 { *examples } else { size },
            None => unused += size,
        }
    }
    if !matches!(spec.data.partition, Some(PartitionSpec::Iid {} | PartitionSpec::Natural {})) {
        // A partition may leave rows out, or draw them with replacement.
        let repeats = shards
            .repeats((0..*clients).filter(|client| reported.contains_key(client_name(*client).as_str())))
            as u64;
        used = used.saturating_sub(repeats);
        unused = (train.len() as u64).saturating_sub(assigned - unused - repeats);
    }
    // DP-SGD keeps unreadable rows as blank examples, which are already counted as left out.
    rows.used = used.saturating_sub((train.len() as u64).saturating_sub(rows.used));
    rows.leave_out(Code::NotAssigned, "", unused);
    rows
}

/// Evaluates a built-in model on a table in detail, which takes little time.
fn evaluate_table(setup: &SimulationSetup, test: &Dataset, file: &[u8]) -> Option<EvaluationSummary> {
    let is_table =
        !test.is_empty() && matches!(test.info(), DataInfo::Features { .. } | DataInfo::Quantity { .. });
    let is_own = setup.own.is_some() || setup.spec.provider().is_some() || setup.spec.is_personalised();
    let model = (is_table && !is_own).then(|| model_for(&setup.spec, test).ok())??;
    let weights = load_safetensors(&model, file).ok()?;
    let (result, _) = measure_in_detail(&model, test, &weights, &mut |_| ControlFlow::Continue(())).ok()?;
    let totals =
        result.metrics.with_totals(result.scores.predictions, result.scores.correct, result.scores.loss_sum);
    let mut coverage = Coverage::default();
    coverage.rows = test.len() as u64;
    Some(EvaluationSummary::new(&totals, |_| coverage))
}

/// Returns the scores of the model on which peers agree.
pub(super) fn consensus_scores(line: &crate::peers::PeerRoundMetrics) -> FinalScores {
    let mut scores = FinalScores::from_round(&line.metrics, None);
    let own = [(ACCURACY, line.consensus_accuracy), (LOSS, line.consensus_loss)];
    scores.figures.extend(own.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
    scores
}

/// Fails if the clients of a run cannot train its model alone.
pub(super) fn check_comparable(spec: &RunSpec) -> Result<(), CommandError> {
    if spec.is_personalised() || spec.provider().is_some() || matches!(spec.model, ModelSpec::Flat { .. }) {
        return Err(CommandError::usage(
            "--compare needs one shared model that can be trained alone; leave it out",
        ));
    }
    if !has_lone_algorithm(spec) {
        return Err(CommandError::usage(
            "--compare cannot run a server step in Python at each site; leave it out, or use a built-in algorithm",
        ));
    }
    Ok(())
}

/// Compares the model in `file` with each client's own model and a pooled one.
pub(super) fn compare(
    setup: &SimulationSetup,
    file: &[u8],
    rounds: u64,
    table: Option<&data::DataSource>,
) -> Result<Comparison, CommandError> {
    let spec = &setup.spec;
    let whole = spec.external().map_or_else(
        || spec.model.clone(),
        |own| {
            ModelSpec::External(ExternalModel {
                tensors: [&own.tensors[..], &own.buffers].concat(),
                ..own.clone()
            })
        },
    );
    let model = Model::new(&whole, setup.train.info()).map_err(CommandError::internal)?;
    let mut weights = load_safetensors(&model, file).map_err(CommandError::internal)?;
    let buffers = weights.split_off(weights.len() - spec.external().map_or(0, ExternalModel::buffer_scalars));
    compare_clients(setup, Arc::new(weights), (!buffers.is_empty()).then(|| Arc::new(buffers)), rounds, table)
        .map_err(CommandError::from)
}
