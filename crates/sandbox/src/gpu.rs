//! Gives confined code the machine's GPUs, and tests that CUDA starts there.

use crate::{
    Environment, Sandbox, SandboxError,
    view::{Secrets, View},
};
use platform::confinement::Plan;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The variables that select GPUs. The order decides which card a number means.
const VARIABLES: [&str; 4] =
    ["CUDA_DEVICE_ORDER", "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"];
/// Creates a context, because the driver opens most of its files only then.
const START_CUDA: &str = "
import ctypes, sys
try:
    driver, context = ctypes.CDLL('libcuda.so.1'), ctypes.c_void_p()
except OSError as error:
    sys.exit(str(error))
for name, arguments in [('cuInit', [0]), ('cuDevicePrimaryCtxRetain', [ctypes.byref(context), 0])]:
    if code := getattr(driver, name)(*arguments):
        sys.exit(f'{name} returned error {code}')
";

impl Sandbox {
    /// Returns a plan that includes the GPUs, if the owner has granted them.
    pub(crate) fn plan_with_gpu(&self, view: &mut View, secrets: &Secrets) -> Result<Plan, SandboxError> {
        if !self.settings.gpu {
            return Ok(self.plan(view));
        }
        view.add_software(secrets, ["/sys/bus", "/sys/class", "/sys/devices", "/sys/module"])?;
        let mut plan = self.plan(view);
        (plan.devices, plan.inherited) = gpu_grant(Path::new("/dev"))?;
        Ok(plan)
    }

    /// Initialises CUDA in a confined process.
    pub fn check_cuda(&self, environment: &Environment) -> Result<(), SandboxError> {
        let root = &self.secrets.folder;
        let scratch = tempfile::tempdir_in(root).map_err(SandboxError::io(root))?;
        let mut view = View::new(&self.secrets, scratch.path())?;
        view.add_software(&self.secrets, &environment.paths)?;
        let mut plan = self.plan_with_gpu(&mut view, &self.secrets)?;
        plan.program = [&environment.python(), "-I", "-S", "-c", START_CUDA].map(str::to_owned).into();
        plan.run().map(drop).map_err(|output| {
            let advice =
                "check that `nvidia-smi` works for the worker's user, and that /dev/nvidia-uvm exists";
            SandboxError::new(
                format!("CUDA does not start under {}", self.confinement),
                format!("{output}; {advice}"),
            )
        })
    }
}

/// Returns the devices of NVIDIA's and AMD's drivers and of WSL 2 in `folder`, and the variables that select among them.
fn gpu_grant(folder: &Path) -> Result<(Vec<PathBuf>, Vec<String>), SandboxError> {
    let entries = fs::read_dir(folder).map_err(SandboxError::io(folder))?;
    let is_gpu = |name: &str| name.starts_with("nvidia") || matches!(name, "dri" | "dxg" | "kfd");
    let devices: Vec<_> = entries
        .flatten()
        .filter(|entry| entry.file_name().to_str().is_some_and(is_gpu))
        .map(|it| it.path())
        .collect();
    if devices.is_empty() {
        let advice = "/dev has no GPU device; load the driver, or remove `policy.code.gpu`";
        return Err(SandboxError::new("the site grants a GPU but has none", advice));
    }
    Ok((devices, VARIABLES.map(str::to_owned).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_keeps_the_order_of_the_gpus_with_their_numbers() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("sda"), "").unwrap();
        assert!(gpu_grant(folder.path()).is_err());
        fs::write(folder.path().join("nvidia0"), "").unwrap();
        let (devices, variables) = gpu_grant(folder.path()).unwrap();
        assert_eq!(devices, [folder.path().join("nvidia0")]);
        for name in ["CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"] {
            assert!(variables.iter().any(|variable| variable == name), "{name}");
        }
    }
}
