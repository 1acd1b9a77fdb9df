//! `starling simulate --code`: runs a code bundle on this machine, with one process for each site.

use super::SimulateArgs;
use crate::terminal::output;
use causes::{CommandError, FailureCode};
use sandbox::LocalRunner;
use serde_json::{Value, json};
use simulation::experiments::sweep::{SiteCode, Sweep};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use training::objective::ProcessCommand;

/// Each site is a Python process with its own copy of the model.
const SITES_MAX: usize = 64;
/// Entries with these names are the parts of one data set.
const SPLITS: [&str; 6] = ["dev", "test", "train", "val", "valid", "validation"];
/// The endings of files that describe or accompany a site's data.
const OTHER_ENDINGS: [&str; 4] = [".md", "-journal", "-shm", "-wal"];

/// A packed bundle and the data of its sites.
#[derive(Debug)]
pub(super) struct SimulatedCode {
    runner: LocalRunner,
    sites: Vec<Site>,
    digest: String,
    weights: Option<Arc<proto::model::InitialModelData>>,
}

/// A simulated site.
#[derive(Debug)]
pub(super) struct Site {
    name: String,
    data: Option<PathBuf>,
    node_config: BTreeMap<String, Value>,
}

/// A value of --node-config.
#[derive(Debug, Clone)]
pub(super) struct NodeSetting {
    site: Option<String>,
    key: String,
    value: String,
}

impl std::str::FromStr for NodeSetting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, value) = text.split_once('=').ok_or("expected KEY=VALUE or SITE:KEY=VALUE")?;
        let (site, key) =
            name.rsplit_once(':').map_or((None, name), |(site, key)| (Some(site.to_owned()), key));
        Ok(Self { site, key: key.to_owned(), value: value.to_owned() })
    }
}

impl NodeSetting {
    /// Returns the value at a site. Text that is no JSON number, boolean or string is a string.
    fn value_at(&self, data: Option<&Path>) -> Result<Value, CommandError> {
        const DATA: &str = "{data}";
        if self.value.contains(DATA) {
            let path =
                data.ok_or_else(|| CommandError::usage(format!("--node-config: {DATA} needs --data")))?;
            let path = std::path::absolute(path).map_err(CommandError::internal)?;
            return Ok(json!(self.value.replace(DATA, &path.to_string_lossy())));
        }
        let is_scalar = |value: &Value| value.is_number() || value.is_boolean() || value.is_string();
        Ok(serde_json::from_str(&self.value).ok().filter(is_scalar).unwrap_or_else(|| json!(self.value)))
    }
}

/// Returns the sites, or `None` without --code. `text` is the run file.
pub(super) fn find_sites(args: &SimulateArgs, text: &str) -> Result<Option<Vec<Site>>, CommandError> {
    let named: Vec<(String, Option<PathBuf>)> = match (&args.code, &args.data[..]) {
        // clap waives `requires` if another argument conflicts with --code.
        (None, _) if args.weights.is_some() => {
            return Err(CommandError::usage(
                "--weights needs --code; otherwise load the weights where your script builds its model",
            ));
        }
        (None, _) if !args.node_config.is_empty() => {
            return Err(CommandError::usage("--node-config needs --code"));
        }
        (None, _) => return Ok(None),
        (_, []) => {
            let count = args.clients.unwrap_or_else(|| super::defaults::site_count(text));
            if !(1..=SITES_MAX).contains(&count) {
                return Err(CommandError::usage(format!(
                    "--code simulates 1 to {SITES_MAX} sites, not {count}"
                )));
            }
            (0..count).map(|index| (simulation::training::client_name(index), None)).collect()
        }
        (_, [data]) if data.path().is_dir() => {
            list_sites(data.path())?.into_iter().map(|(name, path)| (name, Some(path))).collect()
        }
        _ => {
            return Err(CommandError::usage(
                "with --code, --data must be one folder with a file or folder for each site",
            ));
        }
    };
    let count = named.len();
    if let Some(asked) = args.clients.filter(|asked| *asked != count) {
        return Err(CommandError::usage(format!(
            "--data has {count} sites, not {asked}; leave out --clients"
        )));
    }
    let names: Vec<&str> = named.iter().map(|(name, _)| name.as_str()).collect();
    if let Some(site) =
        args.node_config.iter().filter_map(|it| it.site.as_deref()).find(|it| !names.contains(it))
    {
        return Err(CommandError::usage(format!(
            "--node-config: there is no site `{site}`; expected one of {}",
            names.join(", ")
        )));
    }
    let site = |(index, (name, data)): (usize, (String, Option<PathBuf>))| {
        let mut node_config = BTreeMap::from([
            ("partition-id".to_owned(), json!(index)),
            ("num-partitions".to_owned(), json!(count)),
        ]);
        let common = args.node_config.iter().filter(|setting| setting.site.is_none());
        for setting in
            common.chain(args.node_config.iter().filter(|setting| setting.site.as_ref() == Some(&name)))
        {
            node_config.insert(setting.key.clone(), setting.value_at(data.as_deref())?);
        }
        Ok(Site { name, data, node_config })
    };
    named.into_iter().enumerate().map(site).collect::<Result<_, _>>().map(Some)
}

/// Returns the name and the data of each site in a folder.
fn list_sites(folder: &Path) -> Result<BTreeMap<String, PathBuf>, CommandError> {
    let unreadable =
        |error| CommandError::new(FailureCode::NotFound, format!("--data {}: {error}", folder.display()));
    let mut sites = BTreeMap::new();
    for entry in fs::read_dir(folder).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let is_other = [".", "README", "LICENSE", "__"].iter().any(|start| file.starts_with(start))
            || OTHER_ENDINGS.iter().any(|ending| path.is_file() && file.ends_with(ending));
        let name = if path.is_dir() { file.to_string() } else { without_extensions(&path) };
        if !is_other && let Some(other) = sites.insert(name.clone(), path.clone()) {
            let (first, second) = (other.display(), path.display());
            return Err(CommandError::usage(format!(
                "{first} and {second} are both the site `{name}`; give each site a folder"
            )));
        }
    }
    let problem = match sites.keys().find(|name| SPLITS.contains(&name.to_lowercase().as_str())) {
        Some(name) => format!("has `{name}`, so it looks like one data set"),
        None if !(1..=SITES_MAX).contains(&sites.len()) => format!("has {} entries", sites.len()),
        None => return Ok(sites),
    };
    Err(CommandError::usage(format!(
        "--data {} {problem}; expected one file or folder for each of 1 to {SITES_MAX} sites",
        folder.display()
    )))
}

impl SimulatedCode {
    /// Packs the code, and refuses settings that contradict the sites.
    pub(super) fn new(
        folder: &Path,
        sites: Vec<Site>,
        args: &SimulateArgs,
        sweep: &Sweep,
    ) -> Result<Self, CommandError> {
        for trial in &sweep.points {
            if trial
                .spec
                .data
                .partition
                .as_ref()
                .is_some_and(|scheme| *scheme != spec::PartitionSpec::Natural {})
            {
                return Err(CommandError::usage(
                    "`data.partition` does not apply to --code, whose sites have their own data; leave the key out",
                ));
            }
            if trial.clients != Some(sites.len()) {
                return Err(CommandError::usage(format!(
                    "there are {} sites, but the run file gives another number of clients",
                    sites.len()
                )));
            }
            spec::code::with_digest(trial.spec.clone(), &"0".repeat(64)).map_err(CommandError::usage)?;
        }
        let first = sweep.points.first().ok_or_else(|| CommandError::usage("the sweep has no trial"))?;
        let bundle = crate::run::pack_unlocked(folder, &args.file, &first.spec)?;
        if !args.node_config.is_empty() && !matches!(bundle.entry(), bundle::Entry::Flower { .. }) {
            return Err(CommandError::usage(
                "--node-config applies only to a Flower project; a script reads `starling.data()` and `[model.options]`",
            ));
        }
        let names: Vec<&str> = sites.iter().map(|site| site.name.as_str()).collect();
        let weights = args
            .weights
            .as_deref()
            .map(crate::inputs::weights::read)
            .transpose()?
            .map(|file| Arc::new(file.model));
        let mut hasher = blake3::Hasher::new();
        hasher.update(bundle.digest().as_bytes());
        let data = sites.iter().filter_map(|site| site.data.as_ref());
        data.chain(&args.weights).for_each(|path| hash_versions(path, &mut hasher));
        for site in sites.iter().filter(|_| !args.node_config.is_empty()) {
            hasher.update(json!(site.node_config).to_string().as_bytes());
        }
        let digest = hasher.finalize().to_string();
        let runner =
            LocalRunner::new(bundle).map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
        let listed = spec::escape_control_characters(&names.join(", "));
        output::note(format!(
            "sites: {listed}; the code runs without a sandbox, in {}",
            runner.python().display()
        ));
        Ok(Self { runner, sites, digest, weights })
    }

    /// Returns the sites' processes for the trial in `folder`.
    pub(super) fn processes(&self, run: &RunSpec, folder: &Path) -> Result<SiteCode, CommandError> {
        let site = |Site { name, data, node_config }: &Site| {
            let scratch = folder.join(SiteCode::FOLDER).join(name);
            let (command, mut env) = self
                .runner
                .command(&run.data.name, data.as_deref(), node_config, &scratch)
                .map_err(CommandError::usage)?;
            let model =
                std::path::absolute(folder.join("model.safetensors")).map_err(CommandError::internal)?;
            env.insert("STARLING_FINAL_MODEL".to_owned(), model.display().to_string());
            Ok((name.clone(), ProcessCommand { command, dir: None, env }, scratch.join("state")))
        };
        Ok(SiteCode {
            sites: self.sites.iter().map(site).collect::<Result<_, CommandError>>()?,
            digest: self.digest.clone(),
            weights: self.weights.clone(),
        })
    }
}

/// Removes the extension of a file's format, and that of its compression.
fn without_extensions(file: &Path) -> String {
    let is_compressed = file
        .extension()
        .is_some_and(|found| ["bz2", "gz", "xz", "zip", "zst"].iter().any(|known| found == *known));
    let file = if is_compressed { file.with_extension("") } else { file.to_owned() };
    file.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// Hashes the names, sizes and times of a site's files, so that a finished simulation does not stand for other data.
fn hash_versions(root: &Path, hasher: &mut blake3::Hasher) {
    let (mut pending, mut visited) = (vec![root.to_owned()], std::collections::BTreeSet::new());
    while let Some(path) = pending.pop() {
        let Ok(metadata) = path.metadata() else { continue };
        if !metadata.is_dir() {
            let version = (path.file_name(), metadata.len(), metadata.modified().ok());
            hasher.update(format!("{version:?}").as_bytes());
        } else if visited.insert(path.canonicalize().ok()) {
            let first = pending.len();
            pending.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
            pending[first..].sort();
        }
    }
}
