//! Finds the site configurations near a file, so that no command starts a second total for the same records unnoticed.

use crate::runtime::config::ConfigLayers;
use data::DataSource;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

/// A data set that a site's configuration protects with a budget or a `person` column.
struct ProtectedData {
    file: PathBuf,
    name: String,
    has_budget: bool,
    paths: Vec<PathBuf>,
    ledger_dir: PathBuf,
}

/// Returns the absolute form of a path, of which the last part need not exist.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let in_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(in_parent).unwrap_or_else(|| path.clone())
}

fn overlaps(paths: &[PathBuf], other: &Path) -> bool {
    let other = resolve(other);
    paths.iter().any(|path| path.starts_with(&other) || other.starts_with(path))
}

/// Lists the working directory and the folders that contain `paths`.
fn neighbours(paths: &[&Path]) -> BTreeSet<PathBuf> {
    let parents = paths.iter().filter_map(|path| Some(resolve(path).parent()?.to_owned()));
    let folders: BTreeSet<PathBuf> = parents.chain([resolve(Path::new("."))]).collect();
    folders
        .iter()
        .filter_map(|folder| folder.read_dir().ok())
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// Reads a file as a site's configuration. Any other file protects nothing.
fn protected_data(file: &Path) -> Vec<ProtectedData> {
    let read = || {
        let layers = ConfigLayers::read(file).ok()?;
        let ledger_dir = layers.ledger_dir();
        Some((layers.extract_site().ok()?, ledger_dir))
    };
    let is_toml = file.extension().is_some_and(|ending| ending == "toml") && file.is_file();
    let Some((config, ledger_dir)) = is_toml.then(read).flatten() else { return Vec::new() };
    // A site is usually started in the folder of its configuration.
    let from_file = |path: &Path| resolve(&file.with_file_name("").join(path));
    let protected = |(name, source): (&String, &DataSource)| {
        let has_budget = config.budgets.contains_key(name);
        (has_budget || source.person_column().is_some()).then(|| ProtectedData {
            file: file.to_owned(),
            name: name.clone(),
            has_budget,
            paths: source.paths().into_iter().map(from_file).collect(),
            ledger_dir: from_file(ledger_dir.as_ref().unwrap_or(&config.state_dir)),
        })
    };
    config.datasets.iter().filter_map(protected).collect()
}

/// Warns if the configuration `file`, which is about to be written, gives records a budget that they already have elsewhere.
pub(crate) fn second_budget_warning(
    file: &Path,
    state_dir: &Path,
    name: &str,
    source: &DataSource,
) -> Option<String> {
    let (near, own_dir) = (neighbours(&[file]), resolve(state_dir));
    let is_second = |other: &ProtectedData| {
        other.has_budget
            && other.file != resolve(file)
            && (&other.ledger_dir, other.name.as_str()) != (&own_dir, name)
            && source.paths().into_iter().any(|path| overlaps(&other.paths, path))
    };
    let configured = near.iter().flat_map(|other| protected_data(other)).find(is_second);
    // The configuration may have been deleted since a site last ran.
    let in_state = |dir: &PathBuf| {
        Some((::site::budget::owner_release::budget_of_files(dir, source).ok()??, dir.clone()))
    };
    let (other, place) = configured
        .map(|other| (other.name, other.file))
        .or_else(|| near.iter().filter(|dir| dir.is_dir() && resolve(dir) != own_dir).find_map(in_state))?;
    Some(format!(
        "warning: these records already have the privacy budget `{other}` in {}, and this file starts a second one, so their \
         costs add up; keep one configuration, or divide the budget between them",
        place.display()
    ))
}

/// Returns the evidence that `state_dir` lacks what a site has stored about the records in `data`.
pub(crate) fn lost_state(state_dir: &Path, data: &Path) -> Option<String> {
    let own_dir = resolve(state_dir);
    let budgets = ::site::budget::owner_release::budget_names(state_dir).unwrap_or_default();
    let is_known = |site: &ProtectedData| {
        if site.has_budget {
            budgets.contains(&site.name)
        } else {
            let unread = DataSource::Table(data::TableSource::default());
            ::site::people::had_person_column(state_dir, &site.name, &unread).unwrap_or(false)
        }
    };
    let sites = neighbours(&[state_dir, data]).into_iter().flat_map(|file| protected_data(&file));
    let sites: Vec<_> =
        sites.filter(|site| site.ledger_dir == own_dir || overlaps(&site.paths, data)).collect();
    let site = sites.first().filter(|_| !sites.iter().any(is_known))?;
    Some(format!(
        "{} gives `{}` {}, of which {} has no record",
        site.file.display(),
        site.name,
        if site.has_budget { "a privacy budget" } else { "a `person` column" },
        state_dir.display()
    ))
}
