//! `starling worker pending`, `approve` and `refuse`: the site owner's decisions on runs.

use crate::{
    runtime::{config::ConfigLayers, daemon::WORKER_FILE},
    table,
    terminal::{
        exit::{CommandError, FailureCode},
        output,
    },
};
use ::site::{
    Config,
    consent::{self, ConsentReview, ReviewError, ReviewState, RunSummary, Submitter},
};
use serde_json::{Value, json};
use std::path::PathBuf;

/// Flags that locate the local worker, which does not have to be running.
#[derive(Debug, clap::Args)]
pub(super) struct ApprovalArgs {
    /// Configuration file of the worker or peer
    #[arg(long, value_name = "FILE", default_value = WORKER_FILE)]
    config: PathBuf,
    /// Worker state folder [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    pub(super) json: bool,
}

/// The most characters in the reason for a refusal. A coordinator keeps 512 of the whole message.
pub(super) const REASON_CHARS: usize = 400;

/// Validates the reason for a refusal.
pub(super) fn parse_reason(text: &str) -> Result<String, String> {
    match text.chars().count() {
        length if length > REASON_CHARS => {
            Err(format!("the reason has {length} characters; shorten it to {REASON_CHARS}"))
        }
        _ => Ok(text.to_owned()),
    }
}

impl ApprovalArgs {
    pub(super) fn new(config: PathBuf, state_dir: PathBuf) -> Self {
        Self { config, state_dir: Some(state_dir), json: false }
    }

    /// Returns the site's name, unless only a flag of the worker gives it.
    pub(super) fn site_name(&self) -> Option<String> {
        Some(ConfigLayers::read(&self.config).ok()?.extract_site().ok()?.name.to_string())
    }

    pub(super) fn load(&self) -> Result<Config, CommandError> {
        // The worker may get its name from a flag.
        let layers = ConfigLayers::read(&self.config)?
            .flag("name", Some(self.site_name().unwrap_or_else(|| "worker".to_owned())));
        layers.flag("state_dir", self.state_dir.as_ref()).extract_site()
    }

    /// Returns these flags, for a suggested command.
    pub(super) fn flags(&self) -> String {
        let state_dir = self.state_dir.as_ref().map(|folder| format!(" --state-dir {}", folder.display()));
        format!("--config {}{}", self.config.display(), state_dir.unwrap_or_default())
    }

    /// Returns the configuration with the folder of the ledgers as its state directory.
    pub(super) fn at_ledgers(&self, config: &Config) -> Result<Config, CommandError> {
        let state_dir =
            ConfigLayers::read(&self.config)?.ledger_dir().unwrap_or_else(|| config.state_dir.clone());
        Ok(Config { state_dir, ..config.clone() })
    }
}

/// Prints the requests that wait for a decision, or `all` of them.
pub(super) fn pending(site: &ApprovalArgs, all: bool) -> Result<(), CommandError> {
    let config = site.load()?;
    let mut reviews = consent::list(&config).map_err(|error| failure(&error, FailureCode::Data))?;
    reviews.retain(|review| all || review.state == ReviewState::Pending);
    if site.json {
        return reviews.iter().try_for_each(|review| output::line(as_json(site, &config, review)?));
    }
    if reviews.is_empty() {
        return output::line("no runs wait for approval");
    }
    let texts: Vec<String> =
        reviews.iter().map(|review| as_text(site, &config, review)).collect::<Result<_, _>>()?;
    output::line(texts.join("\n\n"))
}

pub(super) fn approve(site: &ApprovalArgs, id: &str) -> Result<(), CommandError> {
    let config = site.load()?;
    print_decision(site, &config, consent::approve(&config, id))
}

pub(super) fn refuse(site: &ApprovalArgs, id: &str, reason: &str) -> Result<(), CommandError> {
    let config = site.load()?;
    print_decision(site, &config, consent::refuse_with_reason(&config, id, reason))
}

fn print_decision(
    site: &ApprovalArgs,
    config: &Config,
    decided: Result<ConsentReview, ReviewError>,
) -> Result<(), CommandError> {
    let review = decided.map_err(|error| {
        let mut failure = failure(&error, FailureCode::Create);
        if let ReviewError::Unknown(given) = &error {
            let known = consent::list(config).unwrap_or_default();
            let ids = known.iter().flat_map(|review| [review.id.as_str(), review.run.as_str()]);
            failure.message += &spec::nearest::suggestion(given, ids);
        }
        failure
    })?;
    if site.json {
        return output::line(as_json(site, config, &review)?);
    }
    output::line(format!("{} run {}", review.state.label(), review.run))
}

fn failure(error: &ReviewError, of_store: FailureCode) -> CommandError {
    let code = match error {
        ReviewError::NotRequired | ReviewError::NotARequest(_) => FailureCode::Usage,
        ReviewError::NoStateDir(_) | ReviewError::Unknown(_) => FailureCode::NotFound,
        ReviewError::Store(_) => of_store,
    };
    CommandError::new(code, error)
}

/// Describes a run to the owner. One that is not decided yet includes what it could reveal together with earlier runs.
pub(super) fn run_summary(
    site: &ApprovalArgs,
    config: &Config,
    review: &ConsentReview,
) -> Result<RunSummary, CommandError> {
    let mut summary = RunSummary::for_review(&site.at_ledgers(config)?, review);
    if review.state == ReviewState::Pending {
        let warnings =
            ::worker::driver::jobs::dry_run::disclosure_warnings(config, &review.run, &review.spec);
        let line = |text: &String| {
            format!("Warning (only you see this): {}.", spec::escape_control_characters(text))
        };
        summary.sends.extend(warnings.iter().map(line));
    }
    Ok(summary)
}

fn as_json(site: &ApprovalArgs, config: &Config, review: &ConsentReview) -> Result<Value, CommandError> {
    let RunSummary { trains, reads, sends } = run_summary(site, config, review)?;
    Ok(json!({
        "decisions": review.decisions(config).map_err(|error| failure(&error, FailureCode::Data))?,
        "id": review.id, "run": review.run, "state": review.state.label(), "received": review.received,
        "submitter": review.submitter, "trains": trains, "reads": reads, "sends": sends,
        "table_differences": table_differences(config, review),
        "would_decline": reasons_to_decline(config, review),
        "purpose": spec::project::purpose(&review.spec),
        "project": spec::project::project(&review.spec),
        "claims": review.claims(config),
        "code": ::site::code::review(config, &review.spec).as_ref().map(super::code::review_json),
        // Convert through text, so that 32-bit floats keep their written form.
        "spec": serde_json::from_str::<Value>(&review.spec.to_json()).unwrap_or_default(),
    }))
}

/// Lists how this site's table contradicts the variables of a run that is not decided yet. Nothing of it leaves the site.
fn table_differences(config: &Config, review: &ConsentReview) -> Vec<String> {
    let is_due = review.state == ReviewState::Pending && review.spec.external().is_none();
    let source = config.datasets.get(&review.spec.data.name).filter(|_| is_due);
    let found = source.map_or_default(|source| data::table::compare_with_run(source, &review.spec));
    found.iter().map(|text| spec::escape_control_characters(text)).collect()
}

/// Lists why this site would decline a run that is not decided yet. Nothing of it leaves the site.
fn reasons_to_decline(config: &Config, review: &ConsentReview) -> Vec<String> {
    if review.state != ReviewState::Pending {
        return Vec::new();
    }
    let found = ::worker::driver::jobs::dry_run::reasons_to_decline(config, &review.run, &review.spec);
    found.iter().map(|text| spec::escape_control_characters(text)).collect()
}

/// Returns the reasons to decline, and the table's differences that are not among them.
pub(super) fn local_findings(config: &Config, review: &ConsentReview) -> [Vec<String>; 2] {
    let (obstacles, mut differences) =
        (reasons_to_decline(config, review), table_differences(config, review));
    // Allowed text match: finds a repeated value, whatever its wording.
    differences.retain(|text| !obstacles.iter().any(|reason| reason.contains(text) || text.contains(reason)));
    [obstacles, differences]
}

/// States who has signed a run.
pub(super) fn signature_text(review: &ConsentReview) -> String {
    match &review.submitter {
        Some(Submitter { key, listed: true }) => format!("Signed by {key}, one of your submitters."),
        Some(Submitter { key, listed: false }) => format!("Signed by {key}, a key that you have not listed."),
        None => "No valid signature: the submitter is not verified.".to_owned(),
    }
}

fn as_text(site: &ApprovalArgs, config: &Config, review: &ConsentReview) -> Result<String, CommandError> {
    let RunSummary { trains, reads, sends } = run_summary(site, config, review)?;
    let ConsentReview { id, run, state, received, .. } = review;
    let bullets = |lines: Vec<String>| lines.join("\n  - ");
    let flags = site.flags();
    let mut lines = vec![
        format!("Run {run}: {}, received {}", state.label(), table::instant(*received)),
        review
            .background(config)
            .iter()
            .map(|(label, text)| format!("{label}: {text}"))
            .collect::<Vec<_>>()
            .join("\n"),
        signature_text(review),
        format!("It trains {trains}."),
        format!("It reads:\n  - {}", bullets(reads)),
        format!("What leaves this site:\n  - {}", bullets(sends)),
    ];
    let [obstacles, differences] = local_findings(config, review);
    if !obstacles.is_empty() {
        lines.push(format!(
            "Even if you approve, this site would decline (only you see this):\n  - {}",
            bullets(obstacles)
        ));
    }

    if !differences.is_empty() {
        lines.push(format!(
            "Your table differs from what the run declares (only you see this):\n  - {}",
            bullets(differences)
        ));
    }
    lines.extend(::site::code::review(config, &review.spec).as_ref().map(super::code::review_text));
    for record in review.decisions(config).map_err(|error| failure(&error, FailureCode::Data))? {
        let verb = if record.is_approved { "Approved" } else { "Refused" };
        let (time, digest) = (table::instant(record.time), &record.digest);
        lines.push(format!("{verb} by {} at {time}, as request {digest}.", record.decider()));
        lines.extend(
            record.reason.map(|reason| format!("Reason: {}", spec::escape_control_characters(&reason))),
        );
    }
    if *state != ReviewState::Approved {
        lines.push(format!("To approve: starling worker approve {id} {flags}"));
    }
    if *state != ReviewState::Refused {
        lines.push(format!("To refuse:  starling worker refuse {id} {flags}"));
    }
    Ok(lines.join("\n"))
}
