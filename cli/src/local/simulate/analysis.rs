//! Simulates a run file with `[analysis]`, prints its result and writes it to the output folder.

use super::{SimulateArgs, other_model::OtherModel};
use crate::{
    inputs::analysed_tables::{command_error, find_source},
    terminal::{output, summary as result},
};
use analyses::Report;
use causes::{Code, CommandError, FailureCode, Note, RowTally};
use data::DataSource;
use owner_console::report_file::ReportFile;
use serde_json::json;
use simulation::{
    analysis::{AnalysisOptions, SimulatedAnalysis, SimulatedPolicy, comparison::compare_sites, simulate},
    experiments::sweep::{Sweep, Trial, trial_folder},
};
use std::{fs, io::ErrorKind, path::Path, time::Instant};
use summary::{DataFacts, Outcome, Participation, Reader, ResultSummary, RunFacts, summarise};

const FILES: [(&str, ReportFile<'_>); 6] = [
    ("report.json", ReportFile::Json),
    ("report.csv", ReportFile::Csv(None)),
    ("table1.csv", ReportFile::Csv(Some("table1"))),
    ("models.csv", ReportFile::Csv(Some("models"))),
    ("report.svg", ReportFile::Svg),
    ("model.json", ReportFile::Model),
];

/// Runs the trials of a sweep one after another. An analysis is short, so it keeps no checkpoints.
pub(super) fn main(args: &SimulateArgs, sweep: &Sweep) -> Result<(), CommandError> {
    let training_flags = [
        ("--list", args.list),
        ("--unlearn", args.forget.client.is_some()),
        ("--model", args.model.is_some()),
        ("--time-limit", args.time_limit.is_some()),
    ];
    if let Some((flag, _)) = training_flags.iter().find(|(_, is_given)| *is_given) {
        return Err(CommandError::usage(format!("{flag} does not apply to an analysis; leave it out")));
    }
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(args.threads())
        .build()
        .map_err(CommandError::internal)?;
    let order = sweep.order();
    let mut strictness = Ok(());
    for position in sweep.select(&args.only)? {
        let index = order[position];
        let folder = trial_folder(&args.out, &sweep.points, index);
        let summary = pool.install(|| run_trial(args, &sweep.points[index], &folder))?;
        strictness = strictness.and(args.strict.check(Some(&summary)));
    }
    strictness
}

fn run_trial(args: &SimulateArgs, trial: &Trial, folder: &Path) -> Result<ResultSummary, CommandError> {
    let Trial { spec, clients, .. } = trial;
    if let Some(warning) = spec.measured_schema_warning() {
        output::note(format!("warning: {warning}"));
    }
    let source = source(args, &spec.data.name)?;
    let options = AnalysisOptions { sites: *clients, reproducible_noise: args.reproducible_noise };
    let started = Instant::now();
    let failed = |failure| command_error(&args.file, failure);
    let SimulatedAnalysis { report, rounds, epsilon, predictions } =
        simulate(spec, &source, options, &policy(args)).map_err(failed)?;
    let seconds = started.elapsed().as_secs_f64();
    trial.cohort_warnings(report.sites.len()).for_each(output::note);
    if folder.join(super::html_report::FILE).exists() {
        output::note(format!(
            "replacing the earlier report in {}; choose another folder with --out",
            folder.display()
        ));
    }
    if folder.join("model.safetensors").exists() {
        output::note(format!(
            "warning: the .safetensors files in {} are from an earlier training run, which this report does not describe",
            folder.display()
        ));
    }
    let mut written = write_files(&report, folder)?;
    let mut participation = Participation::default();
    for site in &report.sites {
        participation.record(site, 1, 1);
    }
    let validates =
        spec::study(spec).is_some_and(|study| study.analyses().iter().any(|it| it.kind_name() == "validate"));
    let holds_out = args.compare || validates || summary::has_held_out_rows(&report);
    let shared_people = holds_out.then(|| data::table::split_people_warning(&source)).flatten();
    let shared_people = shared_people.or_else(|| data::table::unclustered_people_warning(&source, spec));
    let notes: Vec<Note> = shared_people.into_iter().chain(predictions).collect();
    notes.iter().for_each(output::note);
    let facts = RunFacts {
        reader: Reader::Operator,
        participation,
        // The report has the rows.
        data: DataFacts::Simulated {
            rows: RowTally::default(),
            has_people: source.person_column().is_some(),
            devices: Vec::new(),
        },
        notes,
        is_schema_negotiated: spec.asks_for_schema(),
        outcome: Outcome::Report(&report),
    };
    let summary = summarise(spec, facts);
    let comparison =
        args.compare.then(|| compare_sites(spec, &source, options)).transpose().map_err(failed)?;
    let other =
        comparison.as_ref().and_then(|own| OtherModel::network(args, spec, *clients, &report, folder, own));
    let mut comparison = comparison.map(|comparison| comparison.sites);
    let notes = report.typed_notes();
    let mismatches = notes.iter().filter(|note| note.is(Code::SetupMismatch));
    let left_out: Vec<&str> = mismatches.flat_map(Note::columns).map(String::as_str).collect();
    comparison.iter_mut().flatten().for_each(|site| site.warn_about_columns(&left_out));
    super::html_report::for_analysis(spec, &report, &summary, comparison.as_deref(), epsilon, folder)?;
    written.push(super::html_report::FILE.to_owned());
    if args.json {
        output::line(json!({
            "summary": summary,
            "comparison": comparison,
            "other_model": other,
            "name": spec.name,
            "point": trial.name,
            "rounds": rounds,
            "seconds": seconds,
            "epsilon": epsilon,
            "report": report.exported(),
            "folder": folder,
        }))?;
        return Ok(summary);
    }
    output::line(format!(
        "{}\n\n{} in {seconds:.1} s; {}: {}",
        report.to_text().trim_end(),
        crate::table::pluralise(rounds as usize, "round"),
        folder.display(),
        written.join(", ")
    ))?;
    if let Some(sites) = comparison {
        output::line(format!("\n{}\n", owner_console::comparison_view::comparison_text(&sites)))?;
    }
    if let Some(other) = other {
        output::line(format!("{}\n", other.text()))?;
    }
    result::print(Some(&summary), &result::SHOWN_WITH_TABLES)?;
    Ok(summary)
}

fn policy(args: &SimulateArgs) -> SimulatedPolicy {
    let keys = args.policy.iter().filter(|setting| *setting != "consortium").map(|setting| {
        let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
        (key.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| json!(value)))
    });
    if args.policy.is_empty() { SimulatedPolicy::Predicted } else { SimulatedPolicy::Applied(keys.collect()) }
}

/// Finds the tables that `--data` gives for the data set `name`.
pub(super) fn source(args: &SimulateArgs, name: &str) -> Result<DataSource, CommandError> {
    find_source(&args.data, &args.reading, name)
}

/// Writes the files that the report has, and removes the others, which an earlier analysis may have left. Each named
/// analysis gets a folder.
fn write_files(report: &Report, folder: &Path) -> Result<Vec<String>, CommandError> {
    let cannot =
        |error| CommandError::new(FailureCode::Create, format!("cannot write {}: {error}", folder.display()));
    fs::create_dir_all(folder).map_err(cannot)?;
    let mut written = Vec::new();
    let named = analyses::report::standalone_parts(report);
    for (name, part) in FILES {
        let file = folder.join(name);
        if (named.is_empty() || matches!(part, ReportFile::Json | ReportFile::Csv(Some(_))))
            && let Ok(text) = part.render(report)
        {
            output::write_file(&file, true, &[text.as_bytes()])?;
            written.push(name.to_owned());
        } else if let Some(error) =
            fs::remove_file(&file).err().filter(|error| error.kind() != ErrorKind::NotFound)
        {
            return Err(cannot(error));
        }
    }
    for (name, part) in &named {
        write_files(part, &folder.join(name))?;
        written.push(format!("{name}/"));
    }
    Ok(written)
}
