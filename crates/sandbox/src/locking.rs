//! Locks a project's dependencies with the analyst's uv, without changing the project's folder.

use crate::{SandboxError, interpreter::find_uv};
use bundle::{Bundle, LOCK_FILE, PackOptions, Packed, UnlockedDependencies};
use std::{
    io::{self, Seek, Write},
    path::{Path, PathBuf},
    process::Command,
};

const COMPILE: &str = "pip compile - --universal --generate-hashes --only-binary :all:";
const EXPORT: &str = "export --locked --no-default-groups --no-emit-project";
/// The worker supplies this package, so a lock file lists only the dependencies of its extras.
const OWN_PACKAGE: &str = "starling-fl";
/// The extras in `python/pyproject.toml`.
const OWN_EXTRAS: [(&str, &[&str]); 9] = [
    ("flower", &["flwr>=1.22,<2", "safetensors>=0.4"]),
    ("huggingface", &["accelerate>=1.3", "torch>=2.4", "transformers>=5,<6"]),
    ("lightning", &["lightning>=2.6,<3", "torch>=2.4"]),
    ("mlflow", &["alembic>=1.13", "mlflow-skinny>=3", "numpy>=1.24", "sqlalchemy>=2"]),
    ("numpy", &["numpy>=1.24", "safetensors>=0.4"]),
    ("peft", &["peft>=0.15", "torch>=2.4"]),
    ("rl", &["torch>=2.4", "transformers>=5,<6"]),
    ("tensorboard", &["tensorboard>=2.18"]),
    ("torch", &["torch>=2.4"]),
];

/// Packs a project, after locking its dependencies if it has no lock file. `leave_out` lists run files.
pub fn pack_project(dir: &Path, leave_out: &[PathBuf]) -> Result<Packed, SandboxError> {
    let mut options = PackOptions::default();
    options.leave_out = leave_out.to_vec();
    options.lock = lock_project(dir, &find_uv().unwrap_or_else(|| "uv".into()))?;
    Ok(Bundle::pack_with(dir, &options)?)
}

/// Returns a lock file for all platforms, or `None` if the project has one or needs none.
///
/// The versions come from `uv.lock` if it exists. Otherwise uv resolves them with the analyst's configuration.
pub fn lock_project(dir: &Path, uv: &Path) -> Result<Option<String>, SandboxError> {
    let Some(declared) = UnlockedDependencies::read(dir)? else { return Ok(None) };
    let fail = |details: String| SandboxError::new("cannot lock the project's dependencies", details);
    let mut requirements = Vec::new();
    for requirement in &declared.requirements {
        requirements.extend(for_sites(requirement).map_err(fail)?);
    }
    if requirements.is_empty() {
        return Ok(Some(String::new()));
    }
    let run = |arguments: &str, input: &str| run_uv(uv, dir, arguments, input).map_err(fail);
    if !dir.join("uv.lock").is_file() {
        return run(COMPILE, &requirements.join("\n")).map(Some);
    }
    let declares = |name| declared.requirements.iter().any(|requirement| split(requirement).0 == name);
    let prune = if declares("flwr") && !declares("ray") { " --prune ray" } else { "" };
    let exported = run(&format!("{EXPORT}{prune}"), "")?;
    // `uv.lock` has no hashes for wheels from a folder.
    if exported.lines().any(|line| !line.starts_with(' ') && !line.ends_with('\\')) {
        return run(COMPILE, &exported).map(Some);
    }
    Ok(Some(exported))
}

fn run_uv(uv: &Path, dir: &Path, arguments: &str, input: &str) -> Result<String, String> {
    let mut command = Command::new(uv);
    command.args(arguments.split(' ')).args(["--no-emit-package", OWN_PACKAGE]).current_dir(dir);
    command.args(["--no-header", "--no-annotate", "--no-progress", "--color", "never"]);
    let output = input_file(input).and_then(|input| command.stdin(input).output()).map_err(|error| {
        format!("cannot start {}: {error}; run `pip install uv`, or write {LOCK_FILE} yourself", uv.display())
    })?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    // The analyst's configuration can add index options, which may hold credentials.
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.split_inclusive('\n').filter(|line| !line.starts_with("--")).collect())
}

fn input_file(text: &str) -> io::Result<std::fs::File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Returns a requirement's normalised name, its extras and the remaining text.
fn split(requirement: &str) -> (String, Vec<&str>, &str) {
    let requirement = requirement.trim();
    let end = requirement.find(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
    let (name, rest) = requirement.split_at(end.unwrap_or(requirement.len()));
    let (extras, rest) =
        rest.trim_start().strip_prefix('[').and_then(|it| it.split_once(']')).unwrap_or(("", rest));
    (
        bundle::normalise_name(name),
        extras.split(',').map(str::trim).filter(|it| !it.is_empty()).collect(),
        rest,
    )
}

/// Rewrites a requirement to what a site needs. Flower's simulation engine, Ray, never runs there.
fn for_sites(requirement: &str) -> Result<Vec<String>, String> {
    let (name, mut extras, rest) = split(requirement);
    if name == "flwr" {
        extras.retain(|extra| *extra != "simulation");
        return Ok(vec![format!("flwr[{}]{rest}", extras.join(",")).replace("[]", "")]);
    }
    if name != OWN_PACKAGE {
        return Ok(vec![requirement.to_owned()]);
    }
    let mut requirements = Vec::new();
    for extra in extras {
        let known = OWN_EXTRAS.iter().find(|(name, _)| *name == extra);
        let (_, listed) =
            known.ok_or_else(|| format!("{OWN_PACKAGE} has no extra `{extra}`; correct `{requirement}`"))?;
        requirements.extend(listed.iter().map(|&listed| listed.to_owned()));
    }
    Ok(requirements)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extras_match_the_python_package() {
        let project = std::fs::read_to_string("../../python/pyproject.toml").unwrap();
        let (_, table) = project.split_once("[project.optional-dependencies]\n").unwrap();
        let declared: Vec<_> = table.lines().take_while(|line| !line.is_empty()).collect();
        assert_eq!(declared, OWN_EXTRAS.map(|(name, listed)| format!("{name} = {listed:?}")));
    }
}
