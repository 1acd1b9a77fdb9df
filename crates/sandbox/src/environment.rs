//! Chooses the Python environment of a bundle, and checks one that the owner supplies.

use crate::{Sandbox, SandboxError, installer, interpreter::Interpreter, view::View};
use bundle::Requirement;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The number of differing packages that fit into a message to the coordinator.
const LISTED: usize = 3;
/// Prints the installed packages in import order. The line comes last, after any output of `.pth` files.
const LIST_PACKAGES: &str = "
import importlib.metadata as m, json
print('\\n' + json.dumps([[d.metadata['Name'] or '', d.version or ''] for d in m.distributions()]))
";

/// A Python environment that has the locked versions of a bundle's dependencies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Environment {
    folder: PathBuf,
    /// The paths that its interpreter reads. They never depend on files that a wheel could have written.
    pub(crate) paths: Vec<PathBuf>,
}

impl Environment {
    /// Returns the environment's folder. Its interpreter must only run confined.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn python(&self) -> String {
        python_in(&self.folder).to_string_lossy().into_owned()
    }
}

pub(crate) fn python_in(environment: &Path) -> PathBuf {
    environment.join("bin/python")
}

pub(crate) fn prepare(sandbox: &Sandbox, requirements: &[Requirement]) -> Result<Environment, SandboxError> {
    let settings = &sandbox.settings;
    let supplied = settings.environment.as_deref().map(|path| crate::view::resolve(path).0);
    let python = supplied.as_deref().map(python_in).or_else(|| settings.python.clone());
    let interpreter = Interpreter::inspect(python.as_deref().unwrap_or(Path::new("python3")))?;
    let needed: Vec<_> = requirements.iter().filter(|pin| pin.applies_to(&interpreter.markers)).collect();
    let mut paths = interpreter.paths();
    for path in &settings.read_only {
        let details = |error| format!("{}: {error}", path.display());
        path.metadata().map_err(|error| {
            SandboxError::new("a path in `policy.code.read_only` cannot be read", details(error))
        })?;
        paths.push(path.clone());
    }
    let Some(folder) = supplied else {
        let folder = installer::install(sandbox, &interpreter, &needed)?;
        paths.push(folder.clone());
        return Ok(Environment { folder, paths });
    };
    paths.extend([python_in(&folder), folder.clone()]);
    let environment = Environment { folder, paths };
    check_versions(&installed_versions(sandbox, &environment)?, &needed, &environment.folder)?;
    Ok(environment)
}

fn installed_versions(
    sandbox: &Sandbox,
    environment: &Environment,
) -> Result<BTreeMap<String, String>, SandboxError> {
    let root = &sandbox.secrets.folder;
    let scratch = tempfile::tempdir_in(root).map_err(SandboxError::io(root))?;
    let mut view = View::new(&sandbox.secrets, scratch.path())?;
    view.add_software(&sandbox.secrets, &environment.paths)?;
    let mut plan = sandbox.plan(&view);
    plan.program = [&environment.python(), "-I", "-B", "-c", LIST_PACKAGES].map(str::to_owned).into();
    let packages = plan.run().and_then(|output| {
        let list =
            output.lines().rev().find_map(|line| serde_json::from_str::<Vec<(String, String)>>(line).ok());
        list.ok_or_else(|| std::io::Error::other(output))
    });
    let packages = packages.map_err(|output| {
        let details = format!("{output}\nList any other folders that it needs in `policy.code.read_only`.");
        SandboxError::new("the site's Python environment does not start when confined", details)
    })?;
    Ok(packages.into_iter().rev().map(|(name, version)| (bundle::normalise_name(&name), version)).collect())
}

fn check_versions(
    installed: &BTreeMap<String, String>,
    needed: &[&Requirement],
    folder: &Path,
) -> Result<(), SandboxError> {
    let mismatches: Vec<_> = needed
        .iter()
        .filter_map(|pin| match installed.get(pin.name()) {
            Some(version) if pin.accepts(version) => None,
            Some(version) => Some(format!("{} is {version} instead of {}", pin.name(), pin.version())),
            None => Some(format!("{} {} is missing", pin.name(), pin.version())),
        })
        .collect();
    if mismatches.is_empty() {
        return Ok(());
    }
    let more = match mismatches.len().saturating_sub(LISTED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let listed = mismatches[..mismatches.len().min(LISTED)].join(", ");
    Err(SandboxError::new(
        format!(
            "the site's Python environment differs from the lock file ({listed}{more}); lock the site's versions"
        ),
        format!("or install the locked versions in {}: {}", folder.display(), mismatches.join(", ")),
    ))
}
