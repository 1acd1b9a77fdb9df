//! Hands a request over to the CUDA build of this binary, if one is installed and can start.
//!
//! That build links NVIDIA's libraries, so it does not start at all on a machine without them. If the system lacks them,
//! it gets those of Python wheels.

use crate::{
    error::{Failure, Result},
    output,
};
use platform::system::LIBRARY_PATH;
use spec::pretrained::protocol::{Action, Request};
use std::{
    env,
    ffi::{OsStr, OsString},
    path::Path,
    process::{Command, Stdio},
};

const NAME: &str = "starling-pretrained-cuda";

/// Returns only if this process should carry out the request. The result is true if the CUDA build has failed to start.
pub(crate) fn hand_over(request: &Request, text: &str) -> Result<bool> {
    let computes = matches!(
        request.action,
        Action::Serve { .. } | Action::Predict { .. } | Action::Evaluate { .. } | Action::Generate(_)
    );
    let own = env::current_exe().unwrap_or_default();
    let binary = own.with_file_name(platform::system::program_file(NAME));
    if cfg!(feature = "cuda") || request.device == "cpu" || !computes || !binary.is_file() || binary == own {
        return Ok(false);
    }
    let started = probe(&binary, None).or_else(|problem| match library_path_with_wheels() {
        Some(path) => probe(&binary, Some(&path)),
        None => Err(problem),
    });
    let problem = match started {
        Ok(mut command) => platform::process::replace_with(command.arg(text)).to_string(),
        Err(problem) => problem,
    };
    let summary = format!("`{NAME}` does not start");
    if request.device != "auto" {
        let text = format!("the device is {}, but {summary}: {problem}", request.device);
        return Err(Failure::usage(text));
    }
    output::warn(format!("using the CPU: {summary}: {problem}"));
    Ok(true)
}

/// Returns the command that runs the binary with this search path for libraries, or why the binary cannot be used.
fn probe(binary: &Path, library_path: Option<&OsStr>) -> std::result::Result<Command, String> {
    let command = || {
        let mut command = Command::new(binary);
        command.envs(library_path.map(|path| (LIBRARY_PATH, path)));
        command
    };
    match command().arg("--version").stdin(Stdio::null()).output() {
        Ok(probe) if probe.stdout.trim_ascii() == crate::VERSION.as_bytes() => Ok(command()),
        Ok(probe) if probe.status.success() => Err("it has another version".to_owned()),
        Ok(probe) => Err(format!(
            "{} ({}); it needs NVIDIA's driver, and the libraries of `pip install torch nvidia-curand`",
            String::from_utf8_lossy(&probe.stderr).trim(),
            probe.status
        )),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the current search path followed by the folders of NVIDIA's wheels, or `None` if there are no wheels.
fn library_path_with_wheels() -> Option<OsString> {
    let wheels = Some(platform::cuda_wheels::cuda_wheel_folders()).filter(|folders| !folders.is_empty())?;
    // The loader would read an empty entry as the working directory.
    let current = env::var_os(LIBRARY_PATH).filter(|path| !path.is_empty());
    env::join_paths(current.iter().flat_map(env::split_paths).chain(wheels)).ok()
}
