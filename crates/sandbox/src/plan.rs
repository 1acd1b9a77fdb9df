//! The description of one confined process, which the launcher receives as a JSON argument.

use crate::{Confinement, SandboxError, launcher, view::View};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    process::{Command, Stdio},
};

/// Linux limits one argument to 128 KiB.
const MAX_ARGUMENT_BYTES: usize = (128 << 10) - 1;

/// Other users can read a command line, so a plan holds no credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    pub(crate) launcher: Vec<String>,
    pub(crate) confinement: Confinement,
    /// Whether Landlock can keep signals inside the sandbox. Otherwise seccomp refuses all signals.
    pub(crate) scopes_signals: bool,
    pub(crate) role: Role,
    pub(crate) view: View,
    /// GPU devices.
    pub(crate) devices: Vec<PathBuf>,
    pub(crate) program: Vec<String>,
    pub(crate) variables: BTreeMap<String, String>,
    /// Names of the launcher's environment variables that the program also gets.
    pub(crate) inherited: Vec<String>,
    pub(crate) limits: Limits,
    /// The file for the program's output and its maximum size. The default is the launcher's standard output.
    pub(crate) log: Option<(PathBuf, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Delivered code, or an interpreter that may load code from wheels.
    Code,
    /// uv, which sets the modes of the files that it installs.
    OfflineInstaller,
    /// uv with access to the network.
    OnlineInstaller,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) file_bytes: Option<u64>,
    pub(crate) cpu_seconds: Option<u64>,
    pub(crate) processes: Option<u64>,
}

impl Plan {
    pub(crate) fn new(launcher: &[String], confinement: Confinement, view: View) -> Self {
        let scratch = view.scratch.to_string_lossy();
        let variables = [
            ("HOME", &*scratch),
            ("TMPDIR", &scratch),
            ("LANG", "C.UTF-8"),
            ("PATH", "/usr/local/bin:/usr/bin:/bin"),
            ("USER", "starling"),
        ];
        Self {
            launcher: launcher.to_vec(),
            confinement,
            scopes_signals: launcher::landlock_scopes_signals(),
            role: Role::Code,
            devices: Vec::new(),
            program: Vec::new(),
            variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            inherited: Vec::new(),
            limits: Limits::default(),
            log: None,
            view,
        }
    }

    pub(crate) fn set(&mut self, name: &str, value: &(impl ToString + ?Sized)) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    pub(crate) fn command(&self) -> Result<Vec<String>, SandboxError> {
        let fail = |details: String| SandboxError::new("cannot describe the confined process", details);
        let json = serde_json::to_string(self).map_err(|error| fail(error.to_string()))?;
        if json.len() > MAX_ARGUMENT_BYTES {
            let size = json.len();
            return Err(fail(format!(
                "its paths and settings have {size} bytes, expected at most {MAX_ARGUMENT_BYTES}"
            )));
        }
        Ok([self.launcher.clone(), vec![launcher::SUPERVISE.to_owned(), json]].concat())
    }

    /// Runs the program to its end and returns its output, which is also the error if it fails.
    pub(crate) fn run(&self) -> Result<String, String> {
        let command = self.command().map_err(|error| error.to_string())?;
        let output = Command::new(&command[0]).args(&command[1..]).stdin(Stdio::null()).output();
        let output = output.map_err(|error| format!("cannot start {}: {error}", command[0]))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
        match (output.status.success(), text.is_empty()) {
            (true, _) => Ok(text),
            (false, true) => Err(output.status.to_string()),
            (false, false) => Err(text),
        }
    }
}
