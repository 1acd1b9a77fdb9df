//! Describes a run in plain language for the site owner: the data it would read and what would leave the
//! site.
//!
//! Strings from the run file are quoted and escaped, so that they cannot be mistaken for Starling's own output.

use super::{review_details, study};
use crate::{
    Config,
    admission::{JobKind, allows_kind},
    disclosures::Description,
    planned_jobs::{asks_for_scores, asks_for_weights},
    record_counting,
};
use algorithms::evaluation::ScorePolicy;
use data::{DataSource, TableOptions};
use privacy::{
    PrivacySpec, PrivacyUnit,
    spec::{MechanismKind, NoiseLevel},
};
use spec::{
    ColumnSelection, ModelSpec, RunSpec,
    pretrained::{FineTuning, is_commit, is_pretrained},
    private_evaluation::PrivateEvaluation,
    schema::SchemaContent,
};

/// Maximum characters shown of a name and of a custom model's options.
const NAME_CHARS: usize = 100;
const OPTIONS_CHARS: usize = 2_000;

/// A description of a run's effect on this site, in sentences that are safe to print on a terminal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunSummary {
    /// The model and the algorithm.
    pub trains: String,
    /// Data that the run would read.
    pub reads: Vec<String>,
    /// Information that would leave the site.
    pub sends: Vec<String>,
}

impl RunSummary {
    /// Describes a run at the site with this configuration. Opens no file.
    pub fn new(config: &Config, spec: &RunSpec) -> Self {
        Self {
            trains: trains(spec, Wording::OWNER),
            reads: [reads(config, spec), study::definitions(spec)].concat(),
            sends: [sends(config, spec, None, Wording::OWNER), crate::code::describe_risk(spec)].concat(),
        }
    }

    /// Like [`Self::new`], and also reads the columns of the site's table and the ledgers in `config.state_dir`.
    pub fn for_review(config: &Config, review: &super::ConsentReview) -> Self {
        let spec = &review.spec;
        let reads =
            [reads(config, spec), review_details::columns(config, spec), study::definitions(spec)].concat();
        Self {
            trains: trains(spec, Wording::OWNER),
            reads,
            sends: [
                sends(config, spec, review_details::cost(config, review.run.as_str(), spec), Wording::OWNER),
                review_details::custom_algorithm(config, &review.run, spec),
                crate::code::describe_risk(spec),
            ]
            .concat(),
        }
    }

    /// Describes a run at a site that has the default policy, and data of a kind whose schema is negotiated. `reads` is
    /// empty, because it depends on the site.
    pub fn for_any_site(spec: &RunSpec) -> Self {
        let mut config = Config::new("site".parse().expect("a valid name"));
        config.datasets.insert(spec.data.name.clone(), DataSource::Table(data::TableSource::default()));
        let sends =
            [sends(&config, spec, None, Wording::SUBMITTER), crate::code::describe_risk(spec)].concat();
        Self { trains: trains(spec, Wording::SUBMITTER), reads: Vec::new(), sends }
    }
}

/// The words for a site, which depend on who reads the summary.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wording {
    /// The worker, at the start of a sentence.
    worker: &'static str,
    pub(super) site: &'static str,
    pub(super) your: &'static str,
    /// [`Self::your`] at the start of a sentence.
    pub(super) capital_your: &'static str,
}

impl Wording {
    pub(super) const OWNER: Self =
        Self { worker: "This worker", site: "this site", your: "your", capital_your: "Your" };
    const SUBMITTER: Self =
        Self { worker: "Each worker", site: "a site", your: "the site's", capital_your: "The site's" };
}

fn trains(spec: &RunSpec, wording: Wording) -> String {
    if let Some(study) = spec::study(spec) {
        let names: Vec<String> = (study.analyses().iter())
            .map(|analysis| match analysis.name() {
                "" => quote(analysis.kind_name()),
                name => format!("{} ({})", quote(name), analysis.kind_name()),
            })
            .collect();
        let noun = if names.len() == 1 { "analysis" } else { "analyses" };
        return format!("no neural network: it runs the {noun} {}", names.join(", "));
    }
    let model = if let Some(model) = spec.external().and_then(spec::ExternalModel::fine_tuning) {
        let trained = if model.freeze_base { "a linear head on the frozen" } else { "LoRA adapters for the" };
        format!("{trained} pretrained model {}", quote(&model.base))
    } else if let Some((model, digest)) = spec.external().zip(spec::code::digest(spec)) {
        format!("the model {} from the submitter's code {digest}", quote(&model.name))
    } else if let Some(model) = spec.external() {
        format!("{} custom model {}", wording.your, quote(&model.name))
    } else {
        let fields = serde_json::to_value(&spec.model).unwrap_or_default();
        format!("the built-in model {}", quote(fields["kind"].as_str().unwrap_or_default()))
    };
    let model = match spec::project::start_from(spec) {
        Some(run) if spec.is_personalised() => format!("{model}, from the personalised model of run {run},"),
        Some(run) => format!("{model}, from the final model of run {run},"),
        None => model,
    };
    if spec.pipeline().is_evaluation() {
        return format!("nothing: it only evaluates {}", model.trim_end_matches(','));
    }
    let origin = if spec.algorithm.is_custom() { "the submitter's own algorithm" } else { "the algorithm" };
    format!("{model} with {origin} {}", quote(&spec.algorithm.label()))
}

fn fine_tuning_settings(mut model: FineTuning) -> Vec<String> {
    let template = model.chat_template.take();
    // Class names are left out, because a long list would push the other settings past the limit.
    model.classes.clear();
    let mut settings = serde_json::json!(model);
    if let Some(keys) = settings.as_object_mut().filter(|_| model.freeze_base) {
        keys.retain(|key, _| key != "lora");
    }
    let settings = escape(&settings.to_string(), OPTIONS_CHARS).replace("\\\"", "\"");
    let mut lines = vec![format!("The model's settings: {settings}")];
    if !model.revision.as_deref().is_some_and(is_commit) {
        lines.push("The run file names no commit, so the run chooses the base model's commit.".to_owned());
    }
    lines.extend(template.map(|template| {
        format!("The run's own chat template selects what is trained: {}", escape(&template, OPTIONS_CHARS))
    }));
    lines
}

fn reads(config: &Config, spec: &RunSpec) -> Vec<String> {
    if let Some(model) = spec.external().filter(|_| !is_pretrained(spec)) {
        let mut lines = vec![match spec::code::digest(spec) {
            Some(_) => crate::code::describe_access(config, spec),
            None => format!("Whatever your program for the model {} loads.", quote(&model.name)),
        }];
        if !model.options.is_empty() {
            let options = serde_json::Value::from(model.options.clone()).to_string();
            let options = escape(&options, OPTIONS_CHARS).replace("\\\"", "\"");
            lines.push(format!("The run passes these options to the program: {options}"));
        }
        lines.extend(record_counting::describe_record_counting(config, Some(spec)));
        return lines;
    }
    if matches!(spec.model, ModelSpec::Flat { .. }) {
        return vec!["No data set: the model is a plain vector for benchmarks.".to_owned()];
    }
    let name = quote(&spec.data.name);
    let Some(source) = config.datasets.get(&spec.data.name) else {
        return vec![format!("The data set {name}, which this worker does not have.")];
    };
    let paths: Vec<String> = source.paths().iter().map(|path| path.display().to_string()).collect();
    let place = if data::DatabaseSource::from_source(source).is_some() {
        "which is a query on this site's database".to_owned()
    } else if paths.is_empty() {
        "which is generated".to_owned()
    } else {
        format!("in {}", paths.join(" and "))
    };
    let mut lines = vec![format!("The data set {name}, {place}.")];
    if let Some(selection) = ColumnSelection::for_run(spec) {
        lines.push(analysed_columns(&selection, spec, source));
        return lines;
    }
    if let Some(model) = spec.external().and_then(spec::ExternalModel::fine_tuning) {
        let risk = if model.freeze_base { "" } else { " A language model can memorise text." };
        lines.push(format!("Its free text or images, and their labels.{risk}"));
        lines.extend(fine_tuning_settings(model));
        return lines;
    }
    match (spec.data.schema.as_ref().map(spec::schema::Schema::content), source) {
        (Some(SchemaContent::Table(table)), _) => {
            let keys = if let DataSource::Table(table) = source { Some(&table.keys) } else { None };
            let columns: Vec<String> =
                table.columns.iter().map(|column| column_name(&column.name, keys)).collect();
            lines.push(format!("Input columns: {}.", columns.join(", ")));
            lines.push(format!("Label column: {}.", column_name(&table.label.name, keys)));
        }
        (Some(SchemaContent::Images(_)), _) => lines.push("The images and their classes.".to_owned()),
        (Some(SchemaContent::Text(_)), _) => lines.push("The whole text.".to_owned()),
        (None, DataSource::Table(table)) => lines.extend(open_columns(&table.keys, spec)),
        (None, DataSource::Csv { label, .. }) => {
            lines.push(format!("All columns. Label column: {}.", quote(label)));
        }
        (None, _) => lines.push("All examples and their labels.".to_owned()),
    }
    lines
}

fn analysed_columns(selection: &ColumnSelection, spec: &RunSpec, source: &DataSource) -> String {
    let keys = if let DataSource::Table(table) = source { Some(&table.keys) } else { None };
    let rows =
        if spec::Cohort::for_run(spec).filters().is_empty() { "All rows" } else { "The filtered rows" };
    let reads_test = spec::held_out::ContentSplit::for_run(spec).is_some()
        && matches!(source, DataSource::Table(data::TableSource { test: Some(_), .. }));
    let rows = if reads_test { format!("{rows}, also in your `test` table,") } else { rows.to_owned() };
    let names: Vec<String> = if let Some(columns) = Description::from_run_file(spec).columns {
        columns.iter().map(|name| column_name(name, keys)).collect()
    } else if selection.all_others {
        return format!("{rows} of every column that your `exclude`, `use` and `key` allow.");
    } else {
        selection.named.iter().map(|column| column_name(&column.name, keys)).collect()
    };
    format!("{rows} of the columns {}.", names.join(", "))
}

/// Describes the answers of an analysis and their protection.
fn answers(spec: &RunSpec, min_count: u64, wording: Wording) -> [String; 2] {
    let masks = if spec.pipeline().is_masked() {
        format!(
            "Answers are masked: the coordinator sees only their sum over all sites, at least {}.",
            spec.required_updates()
        )
    } else {
        "Answers are not masked: the coordinator sees each one.".to_owned()
    };
    let noise = if spec.has_local_noise() {
        format!("{} adds noise before an answer leaves.", wording.worker)
    } else {
        format!(
            "No noise is added. The result hides counts below {min_count}, but the operator may be able to reconstruct records."
        )
    };
    [
        "Counts and sums over the rows, in answer to each question of the analysis.".to_owned(),
        format!("{masks} {noise}"),
    ]
}

/// Formats a schema column, adding its local name if the owner has mapped it.
fn column_name(name: &str, keys: Option<&TableOptions>) -> String {
    match keys.and_then(|keys| keys.columns.get(name)) {
        Some(local) => format!("{} (your {})", quote(name), quote(local)),
        None => quote(name),
    }
}

/// Describes the table columns that a run without a schema can read.
pub(super) fn open_columns(keys: &TableOptions, spec: &RunSpec) -> [String; 2] {
    let list = |names: &[String]| names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ");
    let allowed =
        if keys.only.is_empty() { "any column".to_owned() } else { format!("any of {}", list(&keys.only)) };
    let except =
        if keys.leave_out.is_empty() { String::new() } else { format!(" except {}", list(&keys.leave_out)) };
    let declared = spec::schema::DeclaredVariables::from_spec(spec);
    let label = keys
        .label
        .as_deref()
        .or(declared.target())
        .map_or_else(|| "your configuration sets none, so the run can choose one of those".to_owned(), quote);
    [
        format!("Input columns: the run file lists none, so it may use {allowed}{except}."),
        format!("Label column: {label}."),
    ]
}

/// Describes what a site reports for the run's summary.
fn site_facts(config: &Config, spec: &RunSpec) -> Vec<String> {
    let mut lines = Vec::new();
    let facts = crate::facts::AllowedFacts::new(config, spec);
    if facts.has_records(spec) {
        lines.push(
            "The numbers of dropped and truncated records, if they reach `policy.min_records`.".to_owned(),
        );
    }
    if facts.has_rows(spec) {
        lines.push(
            "The numbers of a table's rows that are left out, by cause, if they reach `policy.min_records`."
                .to_owned(),
        );
    }
    lines.extend(facts.has_notes(spec).then(|| crate::facts::NOTES_SENT.to_owned()));
    lines.extend(facts.has_findings(spec).then(|| crate::facts::FINDINGS_SENT.to_owned()));
    lines.extend(facts.has_device(spec).then(|| crate::facts::DEVICE_SENT.to_owned()));
    lines
}

/// `cost` replaces the guarantee that the run file states.
fn sends(config: &Config, spec: &RunSpec, cost: Option<Vec<String>>, wording: Wording) -> Vec<String> {
    let Wording { site, your, capital_your, .. } = wording;
    if spec.pipeline().is_evaluation() {
        return vec![scores(config, spec, wording)];
    }

    let policy = &config.policy;
    let ledger = config.budgeted_ledger(spec).unwrap_or_default();
    let budget = config.budgets.get(&ledger);
    let allows = |kind| allows_kind(config, spec, kind);
    let is_described = budget.is_none()
        && spec.asks_for_schema()
        && allows(JobKind::Schema)
        && config.datasets.get(&spec.data.name).is_some_and(DataSource::negotiates_schema);
    let mut lines = study::risks(policy, spec, wording);
    if is_described {
        lines.push(
            "Statistics, without noise: the number of records, the names of columns and classes, and sums over the \
             records."
                .to_owned(),
        );
    }
    if !spec::survey::ranges(spec).is_empty() {
        lines.push("Statistics, with noise: each column's number of values, and each number's mean and spread. The run's ε includes them.".to_owned());
    }
    if spec::surveyed_values::is_needed(spec) {
        lines.push("Statistics, with noise: the values that many people have in each category, and their counts. The run's ε and δ include them.".to_owned());
    }
    let is_compared =
        if spec.pipeline().is_analysis() { !spec.pipeline().is_private() } else { is_described };
    if is_compared && crate::facts::sends_profiles(config) {
        lines.push(crate::facts::PROFILE_SENT.to_owned());
    }
    let charge = budget.map(|budget| {
        format!("The run is charged to your budget of ε = {} for {}.", budget.epsilon(), quote(&ledger))
    });
    let stated = || {
        spec.privacy.iter().map(|privacy| guarantee(config, spec, privacy, wording)).chain(charge).collect()
    };
    let mut charge: Vec<String> = cost.unwrap_or_else(stated);
    if budget.is_none() && spec.pipeline().is_analysis() && config.budgets.contains_key(&spec.data.name) {
        charge.push("Your budget does not limit this analysis (`policy.exact_analysis_data`).".to_owned());
    }
    if spec.pipeline().has_peers() {
        return lines.into_iter().chain(peer_messages(config, spec, wording)).chain(charge).collect();
    }
    if let Some(model) = spec.external().and_then(spec::ExternalModel::fine_tuning) {
        let initial = if model.freeze_base { "An untrained head" } else { "Random initial adapters" };
        lines.push(format!(
            "{initial} and the commit and digests of the base model, if {site} is asked for them."
        ));
    } else if asks_for_weights(spec) && allows(JobKind::InitialWeights) {
        lines.push(format!(
            "Initial weights, without noise, if {site} is asked for them: the model as {your} program creates or \
             loads it."
        ));
    }
    lines.extend(site_facts(config, spec));
    lines.extend(match spec::study(spec) {
        Some(study) => answers(spec, study.min_count(), wording),
        None => [updates(spec, wording), protection(spec, wording)],
    });
    if !spec.pipeline().is_analysis()
        && !spec.pipeline().is_masked()
        && !spec.pipeline().is_private()
        && spec.local.steps.is_none()
    {
        lines.push("Progress reports with step counts, which reveal the number of records.".to_owned());
    }
    lines.extend(charge);
    if asks_for_scores(spec)
        && allows(JobKind::Evaluation)
        && (spec.pipeline().is_private() || budget.is_none())
    {
        lines.push(scores(config, spec, wording));
        if spec.external().is_some()
            && !spec.pipeline().hides_site_metrics()
            && !spec::pretrained::is_pretrained(spec)
        {
            lines.push(
                "With those scores, any metrics that a Flower or NumPy model measured in training."
                    .to_owned(),
            );
        }
    }
    if let Some(provider) = spec.provider() {
        lines.push(format!(
            "{capital_your} examples themselves, as queries to the model provider {}.",
            quote(provider)
        ));
    }
    lines
}

/// Describes what a peer sends in a decentralised run.
fn peer_messages(config: &Config, spec: &RunSpec, wording: Wording) -> Vec<String> {
    let mut lines =
        if spec.pipeline().is_gossip() { mixed_models(config, spec) } else { summed_updates(spec, wording) };
    if spec::peer_sum::shares_scores(spec) {
        lines.push(format!(
            "{} The other members receive them (`evaluation.share_scores`).",
            scores(config, spec, wording)
        ));
        let with = if spec.pipeline().is_gossip() { "them" } else { "each update" };
        lines.extend((!spec.pipeline().is_private()).then(|| format!("With {with}, its training loss.")));
    }
    if !spec.pipeline().is_private() && allows_kind(config, spec, JobKind::Evaluation) {
        lines.push(format!("Scores of the final model on {} held-out records, without noise, to the other members: their number, loss and metrics.", wording.your));
        let details = match config.policy.score_histograms {
            ScorePolicy::Histograms => Some("histograms of the scores, in which a bin can hold one record"),
            ScorePolicy::Pooled => Some("sums of the probabilities"),
            _ => None,
        };
        lines.extend(details.filter(|_| spec.evaluation.details).map(|details| {
            format!("With them, a confusion matrix and {details} (`policy.score_histograms`).")
        }));
    }
    lines
}

fn summed_updates(spec: &RunSpec, wording: Wording) -> Vec<String> {
    let is_private = spec.pipeline().is_private();
    let mut lines = vec![
        updates(spec, wording),
        if is_private {
            "The peer adds noise to its update before anything is sent."
        } else {
            "Updates are not masked and no noise is added. A member that adds them up may be able to reconstruct records."
        }
        .to_owned(),
        "Sums of the members' updates, and the model and its optimiser's state to a member that joins or returns. Every member receives each round's model.".to_owned(),
    ];
    if !is_private || spec::private::weights_private_sites(spec) {
        lines.push("The number of training records, to the members that add up the updates.".to_owned());
    }
    lines
}

fn mixed_models(config: &Config, spec: &RunSpec) -> Vec<String> {
    let mut lines = vec![format!(
        "The peer's model and any vectors that the algorithm mixes with it, to its neighbours, in each of {}.",
        count(spec.rounds, "round")
    )];
    lines.extend(match &spec.privacy {
        Some(_) => vec!["The peer adds noise to its update before anything is sent.".to_owned()],
        None => vec![
            "Messages are not masked and no noise is added. A neighbour may be able to reconstruct records."
                .to_owned(),
            "Sketches of the model and its changes, to the other peers.".to_owned(),
        ],
    });
    lines.push("The peer's model, to a member that joins late and to the member that computes the final model. Every member receives the final model.".to_owned());
    if !spec.pipeline().is_private() && spec.vetting.max_norm.is_none() {
        lines.push("The order of magnitude of the largest update, to the other members.".to_owned());
    }
    if !spec.pipeline().is_private() && config.tells_scores {
        lines.push("Each round's loss and scores, to members, operators and observers.".to_owned());
    }
    if spec.mixing().is_ok_and(|mixing| mixing.config.weighted) {
        lines.push("The number of training records, to the other peers.".to_owned());
    }
    lines
}

fn updates(spec: &RunSpec, wording: Wording) -> String {
    let work = match spec.local.steps {
        _ if record_counting::may_run_own_loop(spec) => {
            format!("the records that {} program uses", wording.your)
        }
        Some(steps) if spec.privacy.as_ref().is_some_and(|p| p.mechanism() == MechanismKind::DpSgd) => {
            format!("{} on sampled records", count(steps.into(), "step"))
        }
        Some(steps) => format!("{} on batches of {}", count(steps.into(), "step"), spec.local.batch),
        None => format!("{} over the records", count(spec.local.epochs.into(), "epoch")),
    };
    let rounds = count(spec.rounds, "round");
    if spec.pipeline().is_asynchronous() {
        return format!("Model updates for up to {rounds}, possibly several a round, each from {work}.");
    }
    format!("A model update in each of up to {rounds}, from {work}.")
}

/// Describes how a single update is protected from the coordinator.
fn protection(spec: &RunSpec, wording: Wording) -> String {
    let Wording { worker, site, .. } = wording;
    let noise = if spec.has_local_noise() {
        format!("{worker} adds noise before an update leaves.")
    } else if spec.has_noise_shares() && spec.pipeline().is_masked() {
        format!("{worker} adds a share of the noise, which protects only the sum.")
    } else if spec.has_noise_shares() {
        format!(
            "{worker} adds only a share of the noise, which does not protect its update from the coordinator."
        )
    } else if spec.has_central_noise() {
        format!("No noise is added at {site}. The coordinator is trusted to add it later.")
    } else {
        "No noise is added.".to_owned()
    };
    let masks = if spec.pipeline().is_masked() {
        format!("Updates are masked: the coordinator sees only sums of at least {}.", spec.required_updates())
    } else if spec::private::weights_private_sites(spec) {
        "Updates are not masked, and state the number of training records or people.".to_owned()
    } else if spec.has_local_noise() {
        "Updates are not masked.".to_owned()
    } else {
        "Updates are not masked: the coordinator sees each one, with the number of records and the training loss."
            .to_owned()
    };
    let risk = if spec.charges_workers() { "" } else { " The operator may be able to reconstruct records." };
    format!("{masks} {noise}{risk}")
}

pub(super) fn protected_unit(config: &Config, spec: &RunSpec, wording: Wording) -> String {
    match spec.privacy.as_ref().map(PrivacySpec::unit) {
        Some(PrivacyUnit::Client) => format!("{}'s data as a whole", wording.site),
        _ if Description::planned(config, spec).person_column.is_some() => "each person".to_owned(),
        _ => "each record".to_owned(),
    }
}

fn guarantee(config: &Config, spec: &RunSpec, privacy: &PrivacySpec, wording: Wording) -> String {
    let unit = protected_unit(config, spec, wording);
    let amount = match privacy.noise() {
        NoiseLevel::Epsilon(epsilon) => format!("ε = {epsilon}"),
        NoiseLevel::Multiplier(multiplier) => match spec::guarantee::run_epsilon(spec) {
            Some(epsilon) => format!("ε = {:.2}", (epsilon * 100.0).ceil() / 100.0),
            None => format!("noise multiplier {} (the run file sets no limit on ε)", multiplier.get()),
        },
    };
    format!("Differential privacy for {unit}: {amount} at δ = {:e} over the whole run.", privacy.delta())
}

fn scores(config: &Config, spec: &RunSpec, wording: Wording) -> String {
    let your = wording.your;
    let policy = config.policy.score_histograms;
    let may_have_scores = spec.evaluation.details || spec.external().is_some();
    let details = if policy == ScorePolicy::Pooled && may_have_scores {
        super::study::pooled_scores(spec)
    } else if policy != ScorePolicy::Histograms {
        ""
    } else if spec.evaluation.details {
        ", a confusion matrix and histograms of the model's outputs, in which a bin can hold one record (`policy.score_histograms`)"
    } else if spec.external().is_some() && !spec::pretrained::is_pretrained(spec) {
        ", with histograms by class if the model returns scores, in which a bin can hold one record (`policy.score_histograms`)"
    } else {
        ""
    };
    let shown = if spec.pipeline().is_masked() {
        &format!(
            " They are masked: the coordinator sees the names of the metrics, and only sums over at least {} sites.",
            spec.required_updates()
        )
    } else if config.tells_scores && !spec.pipeline().is_private() {
        " They are shown under this worker's name."
    } else {
        ""
    };
    let when = match spec.evaluation.every {
        _ if spec.pipeline().is_evaluation() => "once".to_owned(),
        _ if spec.pipeline().is_gossip() && spec.pipeline().is_private() => "once".to_owned(),
        1 => "after every round".to_owned(),
        every => format!("every {every} rounds and after the last"),
    };
    if let Some(PrivateEvaluation { layout, share, count: evaluations, .. }) =
        PrivateEvaluation::from_spec(spec)
    {
        return format!(
            "Scores on {your} held-out records, with noise, {when}: {}. The run's ε includes {}, for up to {:.0}% of its privacy cost.{shown}",
            layout.describe(),
            count(evaluations.get(), "evaluation"),
            100.0 * share
        );
    }
    format!(
        "Scores on {your} held-out records, without noise, {when}: their number, loss and metrics{details}.{shown}"
    )
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(super) fn quote(text: &str) -> String {
    format!("\"{}\"", escape(text, NAME_CHARS))
}

/// Escapes quotes and every character that is not printable, and cuts the text after `limit` characters.
pub(super) fn escape(text: &str, limit: usize) -> String {
    let shown: String = text.chars().take(limit).collect();
    let rest = if shown.len() < text.len() { "… (cut; --json has all of it)" } else { "" };
    format!("{}{rest}", shown.escape_debug())
}
