//! Notices a lost, emptied or outdated state directory, which would renew a site's privacy budgets.
//!
//! Two records outside that directory serve as evidence. A file next to the configuration counts each ledger's entries.
//! The coordinator names the latest run that it knows the site was charged for. A site whose ledger lacks either declines
//! until its owner restores the ledger or resets it.

use super::{
    ledger::{LedgerError, PrivacyLedgers, read_json},
    people::absolute_paths,
};
use crate::Config;
use platform::files;
use privacy::{JournalEntry, PrivacyBudget};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io,
    path::{self, Path, PathBuf},
};

/// The file next to the ledgers with the [`SiteLink`].
const LINK: &str = "ledger-site.json";
/// The file next to the ledgers with the [`ChargedRun`] of each.
const CHARGED_RUNS: &str = "ledger-runs.json";

/// What commands that have only the state directory need from the configuration.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SiteLink {
    /// The path of the [`EntryCounts`].
    counts_file: Option<PathBuf>,
    pub(crate) budgets: BTreeMap<String, PrivacyBudget>,
    /// The paths of each data set that has a budget.
    pub(crate) paths: BTreeMap<String, Vec<String>>,
    /// The paths of the charged data sets that the configuration no longer has.
    #[serde(default)]
    former_paths: BTreeMap<String, Vec<String>>,
    /// For each budget whose files were charged under another name, that name.
    #[serde(default)]
    former_names: BTreeMap<String, String>,
}

impl SiteLink {
    fn new(config_file: Option<&Path>, config: &Config) -> Result<Self, LedgerError> {
        let budgeted = config.datasets.iter().filter(|(name, _)| config.budgets.contains_key(*name));
        let paths: BTreeMap<_, _> =
            budgeted.map(|(name, source)| (name.clone(), absolute_paths(source))).collect();
        let Self { paths: mut earlier, mut former_paths, mut former_names, .. } =
            Self::read(&config.state_dir)?.unwrap_or_default();
        let known: Vec<String> = earlier.keys().cloned().collect();
        earlier.append(&mut former_paths);
        let ledgers = PrivacyLedgers::open(&config.state_dir).ok();
        let is_charged = |name: &String| {
            let journal = ledgers.as_ref().and_then(|ledgers| ledgers.journal(name));
            matches!(
                journal.and_then(|journal| journal.entries().last()),
                Some(JournalEntry::Released { .. })
            )
        };
        for (old, files) in earlier.iter().filter(|(name, _)| !paths.contains_key(*name)) {
            let charged = if is_charged(old) { Some(old.clone()) } else { former_names.get(old).cloned() };
            former_paths.extend(is_charged(old).then(|| (old.clone(), files.clone())));
            let is_heir = |(name, own): &(&String, &Vec<String>)| {
                Some(*name) != charged.as_ref()
                    && !known.contains(*name)
                    && own.iter().any(|file| files.contains(file))
            };
            former_names.extend(
                paths.iter().filter(is_heir).filter_map(|(name, _)| Some((name.clone(), charged.clone()?))),
            );
        }
        let counts_file = config_file.and_then(|file| counts_file(file, config));
        Ok(Self { counts_file, budgets: config.budgets.clone(), paths, former_paths, former_names })
    }

    pub(crate) fn read(ledger_dir: &Path) -> Result<Option<Self>, LedgerError> {
        read_json(&ledger_dir.join(LINK))
    }
}

/// The most entries that each ledger has had.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct EntryCounts {
    /// The directory in which an entry was last added.
    directory: String,
    entries: BTreeMap<String, usize>,
}

/// A run that the coordinator says was charged to a ledger.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ChargedRun {
    run: String,
    is_loss_accepted: bool,
}

fn write(path: &Path, content: &impl Serialize) -> Result<(), LedgerError> {
    let written = files::replace_file(path, files::SHARED, |out| Ok(serde_json::to_writer(out, content)?));
    written.map_err(io_error(path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> LedgerError {
    move |error| LedgerError::Io { path: path.to_owned(), error }
}

/// Returns the file with the [`EntryCounts`]. A renamed configuration takes over the one that it has left behind.
fn counts_file(config_file: &Path, config: &Config) -> Option<PathBuf> {
    let (file, ending) = (path::absolute(config_file).ok()?, format!(".{}.ledgers", config.name));
    let own = file.with_file_name(format!(".{}{ending}", file.file_name()?.display()));
    let is_left_behind = |other: &PathBuf| {
        let name = other.file_name().and_then(|name| name.to_str()?.strip_prefix('.')?.strip_suffix(&ending));
        name.is_some_and(|name| {
            Path::new(name).extension() == file.extension() && !file.with_file_name(name).exists()
        })
    };
    let left_behind = || {
        std::fs::read_dir(file.parent()?)
            .ok()?
            .flatten()
            .map(|entry| entry.path())
            .filter(is_left_behind)
            .min()
    };
    Some(if own.exists() { own } else { left_behind().unwrap_or(own) })
}

fn linked_counts(ledgers: &PrivacyLedgers) -> Result<Option<PathBuf>, LedgerError> {
    Ok(SiteLink::read(ledgers.directory())?.and_then(|link| link.counts_file))
}

fn charged_runs(ledger_dir: &Path) -> Result<BTreeMap<String, ChargedRun>, LedgerError> {
    Ok(read_json(&ledger_dir.join(CHARGED_RUNS))?.unwrap_or_default())
}

/// Ties the ledgers in `config.state_dir` to the configuration file. Call when a worker or a peer starts.
///
/// # Errors
/// Fails if the state directory cannot be written.
pub fn link(config_file: Option<&Path>, config: &Config) -> Result<(), LedgerError> {
    let file = config.state_dir.join(LINK);
    if config.budgets.is_empty() && !file.exists() {
        return Ok(());
    }
    let link = SiteLink::new(config_file, config)?;
    std::fs::create_dir_all(&config.state_dir).map_err(io_error(&config.state_dir))?;
    write(&file, &link)?;
    for loss in describe(config_file, config) {
        tracing::warn!("{loss}");
    }
    Ok(())
}

/// Describes each lost ledger for the owner, without writing anything. Opening the ledgers reports damaged files.
pub fn describe(config_file: Option<&Path>, config: &Config) -> Vec<String> {
    let Ok(ledgers) = PrivacyLedgers::open(&config.state_dir) else { return Vec::new() };
    let Ok(link) = SiteLink::new(config_file, config) else { return Vec::new() };
    let counts: Option<EntryCounts> = link.counts_file.as_deref().and_then(|file| read_json(file).ok()?);
    let place = counts.map_or_default(|counts| format!("; it was last used in {}", counts.directory));
    let loss = |name: &String| find(&ledgers, &link, name).ok()?;
    config.budgets.keys().filter_map(loss).map(|text| text + &place).collect()
}

/// Records the coordinator's latest run for each data set, and for each installed model under the key `model NAME`.
pub fn record_charged_runs(config: &Config, runs: &BTreeMap<String, String>) -> Result<(), LedgerError> {
    let (policy, before) = (config.policy.clone(), charged_runs(&config.state_dir)?);
    let mut known = before.clone();
    for (key, run) in runs {
        let ledger =
            key.strip_prefix(proto::MODEL_KEY).map_or(key.as_str(), |model| policy.ledger_of_model(model));
        if config.budgets.contains_key(ledger) && known.get(ledger).is_none_or(|known| known.run != *run) {
            let run = run.chars().take(100).collect();
            known.insert(ledger.to_owned(), ChargedRun { run, is_loss_accepted: false });
        }
    }
    if known == before { Ok(()) } else { write(&config.state_dir.join(CHARGED_RUNS), &known) }
}

/// Raises the counts next to the configuration. That folder may be read-only, which leaves only the coordinator's record.
pub(crate) fn record_counts(ledgers: &PrivacyLedgers) {
    if let Err(error) = update_counts(ledgers, None) {
        static LOGGED: std::sync::Once = std::sync::Once::new();
        LOGGED.call_once(
            || tracing::info!(%error, "cannot count the ledgers' entries next to the configuration"),
        );
    }
}

/// Stores the number of entries in each ledger. Only that of `lowered` may fall.
fn update_counts(ledgers: &PrivacyLedgers, lowered: Option<&str>) -> Result<(), LedgerError> {
    let Some(file) = linked_counts(ledgers)? else { return Ok(()) };
    let mut counts: EntryCounts = read_json(&file)?.unwrap_or_default();
    let before = counts.entries.clone();
    for journal in ledgers.journals() {
        let (known, present) =
            (counts.entries.entry(journal.dataset().to_owned()).or_default(), journal.entries().len());
        *known = if lowered == Some(journal.dataset()) { present } else { present.max(*known) };
    }
    counts.directory = path::absolute(ledgers.directory()).unwrap_or_default().display().to_string();
    if counts.entries == before { Ok(()) } else { write(&file, &counts) }
}

/// Returns the reason to decline if a ledger lacks earlier releases. It leaves the site, so it names no path.
pub fn check(ledgers: &PrivacyLedgers, ledger: &str) -> Result<Option<String>, LedgerError> {
    find(ledgers, &SiteLink::read(ledgers.directory())?.unwrap_or_default(), ledger)
}

fn find(ledgers: &PrivacyLedgers, link: &SiteLink, ledger: &str) -> Result<Option<String>, LedgerError> {
    let accept = format!(
        "accepts a renewed budget with `starling privacy ledger reset {ledger} --state-dir DIR --reason TEXT`"
    );
    if let Some(former) = link.former_names.get(ledger) {
        return Ok(Some(format!(
            "this site's records in `{ledger}` were charged to the privacy ledger of `{former}`; the owner restores that name, or {accept}"
        )));
    }
    let counts: EntryCounts =
        link.counts_file.as_deref().map(read_json).transpose()?.flatten().unwrap_or_default();
    let present = ledgers.journal(ledger).map_or(0, |journal| journal.entries().len());
    let is_recorded = |charged: &ChargedRun| {
        let mut entries = ledgers.journals().flat_map(privacy::PrivacyJournal::entries);
        entries.any(|entry| matches!(entry, JournalEntry::Released { run, .. } if *run == charged.run))
    };
    let lacks = match charged_runs(ledgers.directory())?.get(ledger) {
        Some(charged) if !charged.is_loss_accepted && !is_recorded(charged) => {
            format!("the releases of run {}", charged.run.escape_debug())
        }
        _ if counts.entries.get(ledger).is_some_and(|expected| present < *expected) => {
            "earlier releases".to_owned()
        }
        _ => return Ok(None),
    };
    Ok(Some(format!(
        "this site's privacy ledger of `{ledger}` lacks {lacks}, so its state directory was lost, moved or replaced; the \
         owner corrects `state_dir`, restores the ledger, or {accept}"
    )))
}

/// Forgets the evidence of a loss, after the owner has reset the ledger.
pub(crate) fn accept(ledgers: &PrivacyLedgers, ledger: &str) -> Result<(), LedgerError> {
    let mut runs = charged_runs(ledgers.directory())?;
    if let Some(charged) = runs.get_mut(ledger) {
        charged.is_loss_accepted = true;
        write(&ledgers.directory().join(CHARGED_RUNS), &runs)?;
    }
    if let Some(mut link) = SiteLink::read(ledgers.directory())?
        && link.former_names.remove(ledger).is_some()
    {
        write(&ledgers.directory().join(LINK), &link)?;
    }
    update_counts(ledgers, Some(ledger))
}
