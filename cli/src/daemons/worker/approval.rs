//! `starling worker pending`, `approve` and `refuse`: the site owner's decisions on runs.

use crate::{
    runtime::{config::ConfigLayers, daemon::WORKER_FILE},
    table,
    terminal::output,
};
use ::site::{
    Config,
    consent::{self, ConsentReview, ReviewError, ReviewState, RunSummary},
};
use causes::{CommandError, FailureCode};
use owner_console::{
    LocalSite,
    review::{local_findings, reasons_to_decline, run_summary, signature_text, table_differences},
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

impl ApprovalArgs {
    pub(super) fn new(config: PathBuf, state_dir: PathBuf) -> Self {
        Self { config, state_dir: Some(state_dir), json: false }
    }

    /// Returns these flags, for a suggested command.
    pub(super) fn flags(&self) -> String {
        let state_dir = self.state_dir.as_ref().map(|folder| format!(" --state-dir {}", folder.display()));
        format!("--config {}{}", self.config.display(), state_dir.unwrap_or_default())
    }
}

impl LocalSite for ApprovalArgs {
    fn site_name(&self) -> Option<String> {
        Some(ConfigLayers::read(&self.config).ok()?.extract_site().ok()?.name.to_string())
    }

    fn load(&self) -> Result<Config, CommandError> {
        // The worker may get its name from a flag.
        let layers = ConfigLayers::read(&self.config)?
            .flag("name", Some(self.site_name().unwrap_or_else(|| "worker".to_owned())));
        layers.flag("state_dir", self.state_dir.as_ref()).extract_site()
    }

    fn at_ledgers(&self, config: &Config) -> Result<Config, CommandError> {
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

fn as_json(site: &ApprovalArgs, config: &Config, review: &ConsentReview) -> Result<Value, CommandError> {
    let RunSummary { trains, reads, sends } = run_summary(site, config, review)?;
    Ok(json!({
        "decisions": review.decisions(config).map_err(|error| failure(&error, FailureCode::Data))?,
        "id": review.id, "run": review.run, "state": review.state.label(), "received": review.received,
        "submitter": review.submitter, "trains": trains, "reads": reads, "sends": sends,
        "table_differences": table_differences(config, review),
        "would_decline": reasons_to_decline(config, review),
        "purpose": review.spec.purpose.as_str(),
        "project": spec::project::project(&review.spec),
        "claims": review.claims(config),
        "code": ::site::code::review(config, &review.spec).as_ref().map(super::code::review_json),
        // Convert through text, so that 32-bit floats keep their written form.
        "spec": serde_json::from_str::<Value>(&review.spec.to_json()).unwrap_or_default(),
    }))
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
