//! Selects a simulation's GPUs, and divides them among its concurrent trials and their model processes.

use crate::experiments::Notify;
use causes::{CommandError, FailureCode};
use engine::cuda::{DeviceError, DeviceSelection, GpuInfo, ParsePlacementError, Placement, Precision, gpus};
use std::{fmt, str::FromStr};
use training::objective::ProcessCommand;

const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The value of `--device`. Unlike in a worker, `cuda` differs from `cuda:0`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceArg {
    selection: DeviceSelection,
    /// Whether it names one GPU.
    is_numbered: bool,
}

impl FromStr for DeviceArg {
    type Err = ParsePlacementError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let selection = text.parse()?;
        Ok(Self { selection, is_numbered: matches!(selection, DeviceSelection::Cuda(_)) && text != "cuda" })
    }
}

impl fmt::Display for DeviceArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.selection {
            DeviceSelection::Cuda(ordinal) if self.is_numbered => write!(f, "cuda:{ordinal}"),
            selection => selection.fmt(f),
        }
    }
}

/// The GPUs that a simulation, or one of its trials, may use. They are listed without being opened, because a custom
/// model needs none of the engine's libraries or memory.
#[derive(Debug, Clone, Default)]
pub struct SelectedDevices {
    arg: DeviceArg,
    precision: Precision,
    /// The GPUs' indices.
    ordinals: Vec<usize>,
    /// Their common name.
    name: Option<String>,
    /// Whether the simulation has several, so that each model process must be confined to one.
    is_spread: bool,
}

impl SelectedDevices {
    /// Selects the GPUs. Different kinds of GPU round differently, so `auto` and `cuda` take only those like the first.
    ///
    /// # Errors
    /// Fails if a requested GPU does not exist.
    pub fn new(arg: DeviceArg, precision: Precision, notify: Notify) -> Result<Self, CommandError> {
        let (visible, first) = match arg.selection {
            DeviceSelection::Cpu => (Vec::new(), 0),
            DeviceSelection::Auto => (gpus().unwrap_or_default(), 0),
            DeviceSelection::Cuda(first) => match gpus() {
                Ok(visible) if first < visible.len() => (visible, first),
                other => return Err(unusable(arg, &other.err().unwrap_or(DeviceError::Missing(first)))),
            },
        };
        let mut ordinals = Vec::new();
        for (ordinal, gpu) in visible.iter().enumerate().filter(|(at, _)| !arg.is_numbered || *at == first) {
            let GpuInfo { name, capability, .. } = &visible[first];
            if gpu.name == *name && gpu.capability == *capability {
                ordinals.push(ordinal);
            } else {
                notify(format!(
                    "note: cuda:{ordinal} ({}) is not used, because its results would differ from those of cuda:0 \
                     ({name}); select GPUs of one kind with {VISIBLE_DEVICES}",
                    gpu.name
                ));
            }
        }
        let name = visible.get(first).map(|gpu| gpu.name.clone());
        Ok(Self { arg, precision, is_spread: ordinals.len() > 1, ordinals, name })
    }

    /// Opens the GPUs for built-in models. `auto` leaves out those that cannot be used.
    ///
    /// # Errors
    /// Fails if a requested GPU cannot be used.
    pub fn open(&self, notify: Notify) -> Result<Placement, CommandError> {
        let mut opened = Vec::new();
        for ordinal in &self.ordinals {
            match Placement::open_optional(*ordinal, self.precision) {
                Ok(placement) => opened.push(placement),
                Err(reason) if self.arg.selection == DeviceSelection::Auto => {
                    notify(format!("warning: cuda:{ordinal} cannot be used: {reason}"));
                }
                Err(reason) if self.is_spread => {
                    return Err(unusable(self.arg, &format!("cuda:{ordinal}: {reason}")));
                }
                Err(reason) => return Err(unusable(self.arg, &reason)),
            }
        }
        Ok(Placement::from_each(opened))
    }

    /// Returns the GPUs of the trials that run in lane `lane` of `lanes`.
    pub(super) fn for_lane(&self, lane: usize, lanes: usize) -> Self {
        Self { ordinals: lane_share(&self.ordinals, lane, lanes), ..self.clone() }
    }

    pub(super) fn gpu_count(&self) -> usize {
        self.ordinals.len()
    }

    /// Returns the device and the precision that a model's process is asked to use.
    pub(super) fn request(&self) -> (DeviceSelection, Precision) {
        (self.arg.selection, self.precision)
    }

    /// Returns the GPUs' name and the precision, as [`Placement::label`] does.
    pub(super) fn label(&self) -> Option<String> {
        Some(format!("{}, {}", self.name.as_ref()?, self.precision))
    }

    /// Lets a trial's process with this index see only its own GPU. Even code that chooses `cuda` itself then uses that one.
    pub(super) fn assign(&self, index: usize, command: &mut ProcessCommand) {
        if self.is_spread {
            let ordinal = self.ordinals[index % self.ordinals.len()];
            let visible = std::env::var(VISIBLE_DEVICES).ok();
            command.env.insert(VISIBLE_DEVICES.to_owned(), visible_entry(visible.as_deref(), ordinal));
        }
    }
}

fn unusable(arg: DeviceArg, reason: &dyn fmt::Display) -> CommandError {
    CommandError::new(FailureCode::NotFound, format!("--device {arg}: {reason}"))
}

/// Returns a lane's part of the GPUs. Lanes share a GPU only if there are more lanes than GPUs.
pub(super) fn lane_share<T: Clone>(gpus: &[T], lane: usize, lanes: usize) -> Vec<T> {
    gpus.iter().skip(lane % gpus.len().max(1)).step_by(lanes).cloned().collect()
}

/// Returns what a child needs in its `CUDA_VISIBLE_DEVICES` to see a GPU of this process, which has the value `visible`.
fn visible_entry(visible: Option<&str>, ordinal: usize) -> String {
    let entry = visible.and_then(|list| list.split(',').nth(ordinal));
    entry.map_or_else(|| ordinal.to_string(), |entry| entry.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_selects_one_gpu() {
        for (text, is_numbered) in
            [("auto", false), ("cpu", false), ("cuda", false), ("cuda:0", true), ("cuda:2", true)]
        {
            let arg: DeviceArg = text.parse().unwrap();
            assert_eq!((arg.to_string().as_str(), arg.is_numbered), (text, is_numbered));
        }
    }

    #[test]
    fn every_lane_has_a_gpu_and_every_gpu_a_lane() {
        let shares = |lanes| (0..lanes).map(|lane| lane_share(&[4, 5, 6], lane, lanes)).collect::<Vec<_>>();
        assert_eq!(shares(1), [[4, 5, 6]]);
        assert_eq!(shares(2), [vec![4, 6], vec![5]]);
        assert_eq!(shares(5), [[4], [5], [6], [4], [5]]);
        assert!(lane_share::<usize>(&[], 1, 2).is_empty());
    }

    #[test]
    fn a_child_gets_the_entry_of_its_gpu() {
        assert_eq!(visible_entry(None, 1), "1");
        assert_eq!(visible_entry(Some("3, GPU-8932f937"), 1), "GPU-8932f937");
    }
}
