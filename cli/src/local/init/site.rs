//! `starling init site`: writes the configuration of a worker that has one data set.

use super::{Draft, SharedArgs, entry, flag, inspect::Inspection, pretrained, questions};
use crate::{
    access::invitation::{Invitation, Invitee},
    inputs::{
        other_budgets::second_budget_warning,
        site_file::{Preset, ReviewColumns, SiteKind, SiteSections, pretrained_section, unlistable},
    },
    runtime::{daemon::WORKER_FILE, lifecycle},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use data::DataSource;
use spec::names::WorkerName;
use std::{
    io::IsTerminal,
    path::{Path, PathBuf},
};

/// Writes the configuration of a worker for a site's data set.
///
/// The file stays at the site. Columns that seem to be identifiers are listed in `exclude`, so that no run can use them.
/// One that identifies people with several rows becomes `person`. The presets `consortium` and `private`
/// list the columns that runs may use in `use`, and leave doubtful ones out. For folders of images or a table of texts, the
/// file also allows pretrained models, and the download of the base model. --base makes any table one of texts.
///
/// With --invitation, the name, the coordinator and the data set's name come from that file. The command shows the
/// proposed policy and asks you to confirm it, whether to publish the column names, and for the owners' masking secret.
/// On a terminal, it first asks which column identifies a person, and shows each text column before listing it.
/// With --preset it asks nothing, publishes nothing, and takes a secret from `STARLING__SECURE__SECRET`.
///
/// JSON fields: file, dataset, task, target, identifiers, summary, notes, next (commands).
#[derive(Debug, clap::Args)]
pub(super) struct InitSiteArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Configuration file to write
    #[arg(long, value_name = "FILE", default_value = "worker.toml")]
    out: PathBuf,
    /// Name of the site, unique within the federation
    #[arg(long, default_value = "site-1")]
    name: WorkerName,
    /// Coordinator URL, or several separated by commas
    #[arg(long, value_name = "URL", default_value = "https://127.0.0.1:7077")]
    coordinator: String,
    /// Policy to write [default: consortium, or the invitation's]
    #[arg(long, value_enum)]
    preset: Option<Preset>,
    /// This site's invitation from `starling init federation`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "coordinator"])]
    invitation: Option<PathBuf>,
}

/// Returns the state directory of the file that will be replaced, if a new one would renew a budget, or would lose this
/// site's certificate, approvals and record of what it has sent.
fn earlier_state_dir(file: &Path, name: &WorkerName) -> Option<PathBuf> {
    let keys: toml::Table = std::fs::read_to_string(file).ok()?.parse().ok()?;
    let dir = PathBuf::from(keys.get("state_dir")?.as_str()?);
    let is_same_site = keys.get("name").and_then(toml::Value::as_str) == Some(name.as_str()) && dir.is_dir();
    (is_same_site || ::site::ledger::PrivacyLedgers::open(&dir).ok()?.journals().next().is_some())
        .then_some(dir)
}

pub(super) fn main(args: &InitSiteArgs) -> Result<(), CommandError> {
    args.shared.check_output(&args.out)?;
    let invitation =
        args.invitation.as_deref().map(|file| Invitation::read(file, Invitee::Site)).transpose()?;
    let invitation = invitation.map(|(invitation, _)| invitation);
    let terms = invitation.as_ref().map(|invitation| &invitation.terms);
    let mut config =
        ::site::Config::new(invitation.as_ref().map_or(&args.name, |invitation| &invitation.name).clone());
    config.coordinator.clone_from(terms.map_or(&args.coordinator, |terms| &terms.coordinator));
    config.check().map_err(CommandError::usage)?;
    let mut data = Inspection::with_texts(&args.shared, args.shared.base.is_some(), || {
        if terms.is_some() {
            Inspection::without_target(&args.shared)
        } else {
            Inspection::for_site(&args.shared)
        }
    })?;
    if let Some(name) = args.shared.dataset.as_ref().or(terms.map(|terms| &terms.dataset)) {
        data.name = name.to_string();
    }
    let preset = args.preset.or(terms.map(|terms| terms.preset)).unwrap_or(Preset::Consortium);
    // Piped answers are those to the questions of `join`.
    let asks_about_columns = args.preset.is_none() && std::io::stdin().is_terminal();
    let review = asks_about_columns.then_some(questions::review_columns as ReviewColumns);
    let (mut sections, mut notes) = sections(&mut data, preset, review)?;
    if let Some(base) = pretrained::base(&args.shared, &data) {
        let (section, note) = pretrained_section(base);
        sections += &section;
        notes.push(note);
        // Built-in models can read images without that binary.
        let prefix = if data.texts.is_some() || args.shared.base.is_some() { "warning: " } else { "" };
        notes.extend(pretrained::missing_binary().map(|text| format!("{prefix}{text}")));
    } else if args.shared.base.is_some() {
        return Err(pretrained::unsuitable_data());
    }
    // The ledgers and approvals must be found from any working directory.
    let kept = earlier_state_dir(&args.out, &config.name);
    notes.extend(kept.iter().map(|dir| {
        format!("kept the state directory {}, with any certificate and privacy ledgers in it", dir.display())
    }));
    config.state_dir =
        std::path::absolute(kept.unwrap_or_else(|| format!("starling-{}", config.name).into()))
            .map_err(CommandError::usage)?;
    notes.extend((args.preset.is_none() && terms.is_none()).then(|| {
        "the policy is that of the preset `consortium`, so each run waits for your approval; --preset chooses another".to_owned()
    }));
    if preset == Preset::Private {
        notes.extend(second_budget_warning(&args.out, &config.state_dir, &data.name, &data.source));
    }
    let head = [
        entry("name", config.name.as_str()),
        entry("coordinator", &*config.coordinator),
        entry("state_dir", &*config.state_dir.to_string_lossy()),
    ]
    .concat();
    let file = flag("config", &args.out.to_string_lossy());
    let Some(invitation) = &invitation else {
        if args.shared.dataset.is_none() {
            notes.push(format!(
                "the data set is named `{}`, and a run needs the same name at every site; set it with --dataset",
                data.name
            ));
        }
        let start = if config.is_encrypted() {
            "Set STARLING__TOKEN to a join token from the operator, and start the worker"
        } else {
            "Start the worker"
        };
        let next = vec![(start, format!("starling worker{file}"))];
        return args.shared.finish(
            &args.out,
            &data,
            &Draft { text: head + &sections, is_secret: false, notes, next },
        );
    };
    let file = if args.out == Path::new(WORKER_FILE) { "" } else { &file };
    let mut draft = Draft {
        text: head,
        is_secret: true,
        notes,
        next: vec![("Start the worker", format!("starling worker{file}"))],
    };
    let is_published =
        join(args.preset.is_none(), invitation, &config.state_dir, &sections, &data, &mut draft)?;
    if !is_published && has_columns(&data) {
        draft.next.push((
            "To show analysts your column names",
            format!("starling worker catalogue publish {}{file}", data.name),
        ));
    }
    args.shared.finish(&args.out, &data, &draft)
}

fn has_columns(data: &Inspection) -> bool {
    matches!(data.source, DataSource::Table(_))
}

/// Returns the sections about the data and the policy, and notes on them.
fn sections(
    data: &mut Inspection,
    preset: Preset,
    review: Option<ReviewColumns>,
) -> Result<(String, Vec<String>), CommandError> {
    let mut source = data.source.clone();
    let mut notes = Vec::new();
    if preset.lists_columns()
        && let Some(guess) = data.doubtful_target().map_err(|error| unlistable(&error))?
    {
        let doubt = format!(
            "`{guess}` would be predicted, but its values may identify people; name the column to predict with --target"
        );
        if data.texts.is_some() {
            return Err(CommandError::usage(spec::escape_control_characters(&doubt)));
        }
        notes.push(format!("warning: {doubt}"));
        (data.target, data.is_target_open) = (None, true);
    }
    if let DataSource::Table(table) = &mut source {
        // A guess could change with the next export.
        table.keys.label = table.keys.label.take().or_else(|| data.target.clone());
        table.keys.leave_out.extend(data.identifiers.iter().cloned());
    }
    let mut datasets = [(data.name.clone(), source)].into();
    let sections = SiteSections::new(SiteKind::Worker, preset, &mut datasets, review)?;
    let source = &datasets[&data.name];
    let excluded: Vec<_> = data
        .identifiers
        .iter()
        .map(String::as_str)
        .filter(|name| Some(*name) != source.person_column())
        .collect();
    if !excluded.is_empty() {
        notes.push(format!("excluded as likely identifiers: {}", excluded.join(", ")));
    }
    if data.texts.is_some() {
        notes.extend(source.person_column().map(|person| {
            format!(
                "warning: pretrained models protect single records, so this site declines them while `{person}` is its \
                 `person`; keep one record for each person, and remove that key"
            )
        }));
    } else if has_columns(data) && !data.is_target_open {
        data.update(source);
    }
    notes.extend(sections.notes);
    Ok((sections.text, notes))
}

/// Has the owner confirm the policy if `asks`, and completes the draft. Returns whether the columns were published.
fn join(
    asks: bool,
    invitation: &Invitation,
    state_dir: &Path,
    sections: &str,
    data: &Inspection,
    draft: &mut Draft,
) -> Result<bool, CommandError> {
    let dataset = data.name.as_str();
    if asks {
        let Invitation { name, terms, .. } = invitation;
        output::note(format!(
            "{} invites `{name}`, and proposes these settings:\n{sections}",
            terms.coordinator
        ));
        if terms.preset == Preset::Open {
            output::note(
                "warning: this policy lets every run and analysis use your data without your approval",
            );
        }
        if !questions::confirm("Accept this policy?") {
            return Err(CommandError::usage(
                "the policy was not accepted, so nothing was written; choose one with --preset",
            ));
        }
    }
    let publishes = asks
        && has_columns(data)
        && questions::confirm("Show analysts the column names, their types and the rounded number of rows?");
    let secret = questions::masking_secret(asks)?;
    let token_file = state_dir.join("join-token");
    draft.text += &entry("token_file", &*token_file.to_string_lossy());
    draft.text += "console = true  # the worker prints a link to your web console\n";
    draft.text += sections;
    if let Some(secret) = secret {
        draft.text.extend([
            "\n[secure]\n",
            &entry("secret", secret.text()),
            "required = false  # with true, runs without secure aggregation are declined\n",
        ]);
        output::note(
            "Only runs with `[secure]` are masked. To decline other runs, set `required = true` under `[secure]`.",
        );
    }
    std::fs::create_dir_all(state_dir).map_err(|error| {
        CommandError::new(FailureCode::Create, format!("cannot create {}: {error}", state_dir.display()))
    })?;
    output::write_secret(&token_file, &invitation.token)?;

    let mut keys: toml::Table = draft.text.parse().map_err(CommandError::internal)?;
    spec::aliases::CONFIGURATION.translate(&mut keys, &[]).map_err(CommandError::internal)?;
    let config: ::site::Config = keys.try_into().map_err(CommandError::internal)?;
    if !publishes {
        // An earlier call may have published the columns.
        if asks {
            ::site::catalogue::withdraw(&config, dataset)
                .map_err(|error| CommandError::new(FailureCode::Create, error))?;
        }
        return Ok(false);
    }
    let publishing = ::site::catalogue::publish(&config, dataset, String::new(), Vec::new(), None);
    match lifecycle::runtime()?.block_on(publishing) {
        Ok(entry) if !entry.columns.is_empty() => return Ok(true),
        Ok(_) => draft.notes.push(
            "no column was published, because this policy lets you only declare them with --column"
                .to_owned(),
        ),
        Err(error) => draft.notes.push(format!("warning: the columns were not published: {error}")),
    }
    Ok(false)
}
