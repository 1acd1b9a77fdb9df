//! Python environments and confinement for delivered code.
//!
//! A [`Sandbox`] turns a bundle into a command line. That command runs [`launch`] in a new process, which
//! confines the code. All functions block. `docs/reference/sandbox.md` lists what is restricted.

mod cache;
mod environment;
mod error;
mod gpu;
mod grant;
mod installer;
mod interpreter;
mod job;
mod locking;
mod outputs;
mod settings;
mod simulation;
mod view;
mod wheels;

pub use environment::Environment;
pub use error::SandboxError;
pub use job::{Job, remove_scratch};
pub use locking::{lock_project, pack_project};
pub use platform::confinement::{Confinement, launch};
pub use settings::{CodeSettings, ConfinementChoice};
pub use {cache::prune_environments, outputs::keep_outputs, simulation::LocalRunner};

use bundle::Bundle;
use platform::confinement::{self, Plan};
use std::path::{Path, PathBuf};
use view::{Secrets, View};

/// A working confinement, and the caches of code and environments of one worker.
#[derive(Debug, Clone)]
pub struct Sandbox {
    settings: CodeSettings,
    launcher: Vec<String>,
    confinement: Confinement,
    /// Why each preferred confinement is not in use.
    rejected: Vec<String>,
    secrets: Secrets,
}

impl Sandbox {
    /// Finds a confinement that works on this machine.
    ///
    /// `launcher` is a command that passes its further arguments to [`launch`]. `folder` is created for the
    /// caches, and may lie inside a `hidden` path. No confined process can read the `hidden` paths.
    pub fn new(
        settings: &CodeSettings,
        launcher: &[String],
        folder: &Path,
        hidden: &[PathBuf],
    ) -> Result<Self, SandboxError> {
        let (confinement, rejected) = find_confinement(settings, launcher)?;
        let secrets = Secrets::new(cache::create_private_folder(folder)?, hidden);
        Ok(Self { settings: settings.clone(), launcher: launcher.to_vec(), confinement, rejected, secrets })
    }

    /// Names the site's data sets, so that one inside a system folder is readable only if a job grants it.
    #[must_use]
    pub fn with_data_sets(mut self, paths: &[PathBuf]) -> Self {
        self.secrets.add_data_sets(paths);
        self
    }

    /// Returns the confinement in use.
    pub fn confinement(&self) -> Confinement {
        self.confinement
    }

    /// Names the confinement in use, and the reason for it.
    pub fn describe_choice(&self) -> String {
        let reason = match self.settings.confinement {
            _ if !self.rejected.is_empty() => bundle::escape(&self.rejected.join("; ").replace('\n', " ")),
            ConfinementChoice::Auto => "it is the preferred sandbox".to_owned(),
            _ => "`policy.code.confinement` selects it".to_owned(),
        };
        format!("{}, because {reason}", self.confinement)
    }

    /// Checks the owner's environment against the bundle's lock file, or else installs the locked wheels.
    /// The first installation of a lock file can take minutes.
    pub fn environment(&self, bundle: &Bundle) -> Result<Environment, SandboxError> {
        environment::prepare(self, bundle.requirements())
    }

    /// Returns the command that runs the bundle confined. It passes on its standard input, and needs no
    /// environment variables or working directory.
    pub fn command(
        &self,
        bundle: &Bundle,
        environment: &Environment,
        job: &Job,
    ) -> Result<Vec<String>, SandboxError> {
        let command = job.plan(self, bundle, environment)?.command();
        command.map_err(|error| SandboxError::new("cannot describe the confined process", error.to_string()))
    }

    fn plan(&self, view: &View) -> Plan {
        Plan::new(&self.launcher, self.confinement, view.paths())
    }
}

/// Runs a confined process, and returns the confinement that worked. The error has the reason for each.
pub fn probe(settings: &CodeSettings, launcher: &[String]) -> Result<Confinement, SandboxError> {
    find_confinement(settings, launcher).map(|(confinement, _)| confinement)
}

fn find_confinement(
    settings: &CodeSettings,
    launcher: &[String],
) -> Result<(Confinement, Vec<String>), SandboxError> {
    // Succeeds only if it can write to its scratch folder, and cannot read the file next to that folder.
    const SCRIPT: &str =
        r#"echo > written && if (: < "$1") 2> /dev/null; then echo "it hid nothing"; exit 1; fi"#;
    settings.validate()?;
    if !confinement::IS_SUPPORTED {
        return Err(SandboxError::new(
            "this machine cannot confine delivered code",
            "confinement needs Linux. Run the worker under Linux, or remove `[policy.code]` and install the model's \
             code yourself as `[model.NAME]`",
        ));
    }
    let temporary = tempfile::tempdir().map_err(SandboxError::io(&std::env::temp_dir()))?;
    let folder = cache::create_private_folder(temporary.path())?;
    let (scratch, secret) = (cache::create_private_folder(&folder.join("scratch"))?, folder.join("secret"));
    std::fs::write(&secret, "").map_err(SandboxError::io(&secret))?;
    let view = View::new(&Secrets::new(folder, &[]), &scratch)?;
    let mut reasons = Vec::new();
    for confinement in settings.confinement.candidates() {
        let mut plan = Plan::new(launcher, *confinement, view.paths());
        plan.program = ["/bin/sh", "-c", SCRIPT, "sh", &secret.to_string_lossy()].map(str::to_owned).into();
        match plan.run() {
            Ok(_) => return Ok((*confinement, reasons)),
            Err(reason) => {
                reasons.push(format!("{confinement} does not work: {reason}{}", likely_cause(*confinement)));
            }
        }
    }
    Err(SandboxError::new(
        "this machine cannot confine delivered code",
        format!(
            "{}.\nInstall bubblewrap (`apt install bubblewrap`) and allow unprivileged user namespaces, or use \
             Linux 6.2 or newer with Landlock enabled.",
            reasons.join("\n")
        ),
    ))
}

/// Names a setting of the system that keeps bubblewrap from working.
fn likely_cause(confinement: Confinement) -> &'static str {
    let is = |name, value| platform::confinement::sysctl(name).is_some_and(|found| found == value);
    match confinement {
        Confinement::Bubblewrap if platform::process::find_program("bwrap").is_none() => {
            " (install the package bubblewrap)"
        }
        Confinement::Bubblewrap if is("kernel/apparmor_restrict_unprivileged_userns", "1") => {
            " (AppArmor restricts user namespaces; install the profile deploy/apparmor/bwrap)"
        }
        Confinement::Bubblewrap
            if is("kernel/unprivileged_userns_clone", "0") || is("user/max_user_namespaces", "0") =>
        {
            " (a sysctl disables user namespaces)"
        }
        Confinement::Bubblewrap if std::env::var_os("INVOCATION_ID").is_some() => {
            " (a systemd unit needs the drop-in deploy/systemd/bubblewrap.conf)"
        }
        _ => "",
    }
}
