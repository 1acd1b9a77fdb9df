//! The parts of an approval text that need the site's files: the columns of its table, and the state of its budget.

use super::summary::quote;
use crate::{
    Config,
    budget::{BudgetPreview, preview},
    config::custom_algorithms::{digest, peer_digest},
    disclosures::Description,
};
use algorithms::custom::client_numbers::{EXAMPLES, LOSS, START_LOSS, reads, uploaded};
use data::{AnalysisTables, DataSource};
use spec::{ColumnSelection, RunSpec, names::RunId, pretrained::is_pretrained};

/// Names the columns that the run file leaves open, and the person column.
pub(super) fn columns(config: &Config, spec: &RunSpec) -> Vec<String> {
    let planned = Description::planned(config, spec);
    let source = config.datasets.get(&spec.data.name);
    let tables = source.filter(|source| matches!(source, DataSource::Table(_) | DataSource::Csv { .. }));
    let found = match tables {
        Some(DataSource::Table(table)) if is_pretrained(spec) => {
            let [mut inputs, mut label] = super::summary::open_columns(&table.keys, spec);
            let model = spec.external().and_then(spec::ExternalModel::fine_tuning);
            if let Some(name) = model.as_ref().and_then(|model| model.text_column.as_ref()) {
                inputs =
                    format!("Text column: {}, unless your `columns` or `use` gives another.", quote(name));
            }
            let named = model.as_ref().and_then(|model| model.label_column.as_ref());
            if let Some(name) = named.filter(|_| table.keys.label.is_none()) {
                label = format!("Label column: {}, unless your `columns` gives another.", quote(name));
            }
            let has_labels = model.is_none_or(|model| model.task.is_classification());
            return if has_labels { vec![inputs, label] } else { vec![inputs] };
        }
        Some(source) if planned.columns.is_none() && spec.external().is_none() => source
            .for_run(spec, Some(config.name.as_str()))
            .ok()
            .and_then(|source| table_columns(&source, spec)),
        _ => None,
    };
    let person = planned.person_column.map(|name| {
        format!(
            "The column {} identifies people. It stays here, and minimums and noise protect a person.",
            quote(&name)
        )
    });
    found.into_iter().chain(person).collect()
}

fn table_columns(source: &DataSource, spec: &RunSpec) -> Option<String> {
    let (sites, label) = match ColumnSelection::for_run(spec) {
        Some(selection) if !selection.all_others => return None,
        Some(selection) => (AnalysisTables::open(source).and_then(|tables| tables.describe(&selection)), ""),
        None => {
            let source = data::with_declared_types(source, &spec::schema::DeclaredVariables::from_spec(spec));
            (source.describe_for_schema(&spec.data_to_read(), "site"), ", with the label last")
        }
    };
    let Ok(sites) = sites else {
        return Some(
            "The columns cannot be listed, because the table cannot be read for this run.".to_owned(),
        );
    };
    let names: Vec<String> =
        Description::from_statistics(&sites).columns?.iter().map(|name| quote(name)).collect();
    Some(format!("In your table, these columns are{label}: {}.", names.join(", ")))
}

/// Names a custom algorithm's digest and the numbers that it reads and uploads, and says whether the owner has allowed it.
pub(super) fn custom_algorithm(config: &Config, run: &RunId, spec: &RunSpec) -> Vec<String> {
    let program = spec.algorithm.program();
    let found =
        program.as_ref().map(digest).or_else(|| spec.algorithm.peer_program().as_ref().map(peer_digest));
    let Some(found) = found else { return Vec::new() };
    let (is_allowed, show, file) = if spec.pipeline().has_peers() {
        (config.rules.check_peer(spec).is_ok(), "FILE".to_owned(), "peer.toml")
    } else {
        (config.rules.check(spec, run).is_ok(), format!("--run {run}"), "worker.toml")
    };
    let state = if is_allowed {
        "Your configuration allows it.".to_owned()
    } else {
        format!(
            "Approving the run does not allow it: `starling algorithm allow {found} --config {file}` does, from the next \
             start."
        )
    };
    let mut lines = vec![format!(
        "Whatever the submitter's algorithm {found} computes, which `starling algorithm show {show}` prints. {state}"
    )];
    if let Some(program) = &program {
        let numbers: Vec<String> = uploaded(program).into_iter().map(quote).collect();
        lines.extend(
            (!numbers.is_empty()).then(|| format!("With each update, the numbers {}.", numbers.join(", "))),
        );
        let inputs = [
            (reads(program, LOSS) || reads(program, START_LOSS)).then_some("the training loss"),
            reads(program, EXAMPLES).then_some("the number of training records"),
        ];
        let inputs: Vec<&str> = inputs.into_iter().flatten().collect();
        lines
            .extend((!inputs.is_empty()).then(|| format!("The update depends on {}.", inputs.join(" and "))));
    }
    lines
}

/// States what the run would take from the budget, at the owner's δ. Returns `None` if no budget pays for the run.
pub(super) fn cost(config: &Config, run: &str, spec: &RunSpec) -> Option<Vec<String>> {
    let BudgetPreview { run_epsilon, delta, spent, total_after, remaining, budget, refusal } =
        match preview(config, run, spec) {
            Ok(preview) => preview?,
            Err(error) => return Some(vec![format!("The run's privacy cost cannot be computed: {error}")]),
        };
    let (budget, unit) =
        (budget?, super::summary::protected_unit(config, spec, super::summary::Wording::OWNER));
    // Costs are rounded up and the remainder down. The margin absorbs the error of calibration.
    let [run_epsilon, spent, total_after] =
        [run_epsilon, spent, total_after].map(|epsilon| (epsilon * 100.0 - 1e-4).ceil().abs() / 100.0);
    let remaining = (remaining * 100.0 + 1e-4).floor() / 100.0;
    Some(vec![
        format!("Differential privacy for {unit}: ε = {run_epsilon} at δ = {delta:e} over the whole run."),
        match refusal {
            Some(why) => {
                format!("Your budget of ε = {budget} does not cover the run, so it will be declined: {why}")
            }
            None => format!(
                "The run is charged to your budget of ε = {budget}. So far {spent} is spent, and the remaining budget \
                 covers a run of ε = {remaining}. After this run, {total_after} is spent."
            ),
        },
    ])
}
