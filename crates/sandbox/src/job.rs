//! One execution of a bundle: its data, its scratch folder and its log.

use crate::{
    CodeSettings, Environment, Sandbox, SandboxError, cache, grant,
    view::{View, resolve},
};
use bundle::{Bundle, Entry};
use platform::confinement::{Limits, Plan};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// Removes the writable working directory from the import path before anything is imported.
pub(crate) const START: &str =
    "import sys; del sys.path[0]; from starling.delivered.runner import main; main()";
/// The access tokens that lie next to a Hugging Face cache, relative to a folder that an owner might grant.
const HUB_CREDENTIALS: [&str; 4] =
    ["token", "stored_tokens", "huggingface/token", "huggingface/stored_tokens"];

/// The data and folders of one execution of a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    scratch: PathBuf,
    log: PathBuf,
    /// `None` for a synthetic job.
    data: Option<BTreeMap<String, PathBuf>>,
    default_data: Option<String>,
    /// Further granted paths, to which links in the data may lead.
    linked_data: Vec<PathBuf>,
}

impl Job {
    /// A job that may read the given data sets. Its errors name only an exception's type and line.
    ///
    /// The scratch folder is created. Output is appended to `log`, which must lie outside it.
    pub fn real(scratch: &Path, log: &Path, data: BTreeMap<String, PathBuf>) -> Self {
        Self { data: Some(data), ..Self::synthetic(scratch, log) }
    }

    /// A job that reads only the bundle's synthetic data. Its errors carry the full traceback, so it must not
    /// share a scratch folder or a log with a real job.
    pub fn synthetic(scratch: &Path, log: &Path) -> Self {
        Self {
            scratch: scratch.to_owned(),
            log: log.to_owned(),
            data: None,
            default_data: None,
            linked_data: Vec::new(),
        }
    }

    /// Names the data set that `starling.data()` returns. Otherwise it returns the only one.
    #[must_use]
    pub fn with_default_data(self, name: &str) -> Self {
        Self { default_data: Some(name.to_owned()), ..self }
    }

    /// Also grants these paths, to which links in the data sets may lead.
    #[must_use]
    pub fn with_linked_data(self, linked_data: Vec<PathBuf>) -> Self {
        Self { linked_data, ..self }
    }

    pub(crate) fn plan(
        &self,
        sandbox: &Sandbox,
        bundle: &Bundle,
        environment: &Environment,
    ) -> Result<Plan, SandboxError> {
        let (settings, mut secrets) = (&sandbox.settings, sandbox.secrets.clone());
        let (code, runtime) = (cache::code(&secrets.folder, bundle)?, cache::runtime(&secrets.folder)?);
        let log = resolve(&self.log).0;
        cache::create_private_folder(log.parent().unwrap_or(&log))?;
        secrets.hide(&log);
        let scratch = cache::create_private_folder(&self.scratch)?;
        let mut view = View::new(&secrets, &scratch)?;
        secrets.hide(&scratch);
        for folder in &settings.read_only {
            for file in HUB_CREDENTIALS.map(|file| folder.join(file)).iter().filter(|file| file.is_file()) {
                secrets.hide(file);
            }
        }
        view.add_software(&secrets, environment.paths.iter().chain([&code, &runtime]))?;
        let (mut data, mut resolved) = (BTreeMap::new(), Vec::new());
        for (name, path) in self.data.iter().flatten() {
            let target = grant::expose(&mut view, &secrets, path)?;
            data.insert(name.as_str(), grant::name_for_code(path, &target));
            resolved.push(target);
        }
        for path in &self.linked_data {
            grant::expose(&mut view, &secrets, path)?;
        }
        grant::check_readable(&mut view, resolved)?;
        let mut plan = sandbox.plan_with_gpu(&mut view, &secrets)?;
        let mut description = describe(bundle, &code, &scratch, &data, &settings.node_config)?;
        let read_only: Vec<_> =
            settings.read_only.iter().map(|path| resolve(path).0.display().to_string()).collect();
        description["is_synthetic"] = json!(self.data.is_none());
        description["default_data"] = json!(self.default_data);
        description["read_only"] = json!(read_only);
        description["confinement"] = json!(sandbox.confinement);
        plan.set("STARLING_JOB", &description);
        plan.set(platform::channel::VARIABLE, "stdin");
        plan.set("PYTHONPATH", &runtime.display());
        plan.set("PATH", &format!("{}/bin:{}", environment.folder().display(), plan.variables["PATH"]));
        // Without this, Hugging Face's libraries retry for minutes before they report the missing network.
        plan.set("HF_HUB_OFFLINE", "1");
        plan.program = [&environment.python(), "-s", "-B", "-u", "-c", START].map(str::to_owned).into();
        plan.limits = limits(settings);
        plan.locked.extend(settings.environment.is_none().then(|| environment.folder().to_owned()));
        plan.log = Some((log, mebibytes(settings.log_mb)));
        Ok(plan)
    }
}

/// Returns the part of `STARLING_JOB` that sites and simulations share. `starling.delivered.job` reads it.
pub(crate) fn describe(
    bundle: &Bundle,
    code: &Path,
    scratch: &Path,
    data: &BTreeMap<&str, PathBuf>,
    node_config: &BTreeMap<String, Value>,
) -> Result<Value, SandboxError> {
    let entry = match bundle.entry() {
        Entry::Script(path) => json!({"script": path}),
        Entry::Flower { client_app, server_app, config } => json!({
            "client_app": client_app,
            "server_app": server_app,
            "run_config": config,
            "node_config": node_config,
        }),
        _ => return Err(SandboxError::new("this version cannot start the code's entry point", "")),
    };
    let data: BTreeMap<_, _> = data.iter().map(|(name, path)| (name, path.to_string_lossy())).collect();
    Ok(
        json!({"code": code.to_string_lossy(), "scratch": scratch.to_string_lossy(), "entry": entry, "data": data}),
    )
}

/// Removes a scratch folder after its processes have ended, even if they made parts of it read-only. A missing
/// folder is not an error.
pub fn remove_scratch(scratch: &Path) -> Result<(), SandboxError> {
    let mut folders = vec![scratch.to_owned()];
    while let Some(folder) = folders.pop() {
        if folder.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            // The removal below reports any problem that remains.
            let _ = platform::access::set_mode(&folder, 0o700);
            folders.extend(fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    cache::remove(scratch)
}

fn mebibytes(count: u32) -> u64 {
    u64::from(count) << 20
}

fn limits(settings: &CodeSettings) -> Limits {
    let mut limits = Limits::default();
    limits.memory_bytes = settings.memory_mb.map(mebibytes);
    limits.file_bytes = Some(mebibytes(settings.file_mb));
    limits.scratch_bytes = Some(mebibytes(settings.scratch_mb));
    limits.cpu_seconds = settings.cpu_s.map(u64::from);
    limits.processes = Some(settings.processes.into());
    limits
}
