//! Parses the configured device and precision, and opens the selected GPU.

use super::{
    batch::DeviceDataset,
    cache,
    device::{CudaDevice, DeviceError, try_gpu},
    gpus,
    stream_lane::StreamLane,
};
use data::resident::DatasetParts;
use platform::sync::lock;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{
    collections::BTreeMap,
    fmt,
    str::FromStr,
    sync::{Arc, Mutex, Weak},
};

/// The device to train on: `auto`, `cpu`, `cuda` or `cuda:N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeviceSelection {
    /// The first GPU if one is usable, and otherwise the CPU.
    #[default]
    Auto,
    /// The CPU.
    Cpu,
    /// The GPU with this index. It is an error if that GPU is unusable.
    Cuda(usize),
}

/// The precision of matrix products on a GPU. Sums, weights and everything else stay in `f32`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    /// Full 32-bit precision.
    #[default]
    F32,
    /// TensorFloat-32: the tensor cores round operands to 10 mantissa bits.
    Tf32,
    /// Operands are rounded to bfloat16, except in an LSTM's recurrence, which uses tf32.
    Bf16,
}

/// An error from parsing a device or precision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParsePlacementError {
    /// The text is not a valid device.
    #[error("`{0}` is not a device; expected auto, cpu, cuda or cuda:N")]
    Device(String),
    /// The text is not a valid precision.
    #[error("`{0}` is not a precision; expected f32, tf32 or bf16")]
    Precision(String),
}

impl FromStr for DeviceSelection {
    type Err = ParsePlacementError;

    fn from_str(text: &str) -> Result<Self, ParsePlacementError> {
        let wrong = || ParsePlacementError::Device(text.to_owned());
        match text {
            "auto" => Ok(Self::Auto),
            "cpu" => Ok(Self::Cpu),
            "cuda" => Ok(Self::Cuda(0)),
            _ => {
                let number = text.strip_prefix("cuda:").ok_or_else(wrong)?;
                number.parse().map(Self::Cuda).map_err(|_| wrong())
            }
        }
    }
}

impl fmt::Display for DeviceSelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Cpu => f.write_str("cpu"),
            Self::Cuda(0) => f.write_str("cuda"),
            Self::Cuda(ordinal) => write!(f, "cuda:{ordinal}"),
        }
    }
}

impl Serialize for DeviceSelection {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for DeviceSelection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl FromStr for Precision {
    type Err = ParsePlacementError;

    fn from_str(text: &str) -> Result<Self, ParsePlacementError> {
        match text {
            "f32" => Ok(Self::F32),
            "tf32" => Ok(Self::Tf32),
            "bf16" => Ok(Self::Bf16),
            _ => Err(ParsePlacementError::Precision(text.to_owned())),
        }
    }
}

impl fmt::Display for Precision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::F32 => "f32",
            Self::Tf32 => "tf32",
            Self::Bf16 => "bf16",
        })
    }
}

/// Device and precision of a model.
#[derive(Debug, Clone, Default)]
pub struct Placement {
    /// The GPU, or `None` for the CPU.
    pub device: Option<Arc<CudaDevice>>,
    /// Number format of products on a GPU.
    pub precision: Precision,
    /// Streams and uploaded data that successive models reuse.
    pub(super) shared: Arc<SharedGpuResources>,
    /// The further GPUs of a simulation. A model never uses them: the simulator builds a copy of it for each.
    others: Vec<Placement>,
}

/// Idle streams and the data sets already in GPU memory.
#[derive(Debug, Default)]
pub(super) struct SharedGpuResources {
    pub(super) lanes: Mutex<Vec<Arc<StreamLane>>>,
    pub(super) data: Mutex<Vec<(Weak<DatasetParts>, Arc<DeviceDataset>)>>,
}

impl Placement {
    /// Opens the chosen device.
    ///
    /// # Errors
    /// If the requested GPU cannot be used.
    pub fn open(choice: DeviceSelection, precision: Precision) -> Result<Self, DeviceError> {
        Ok(Self { device: choice.open()?, precision, ..Self::default() })
    }

    /// Places models on this GPU.
    pub fn on(device: &Arc<CudaDevice>, precision: Precision) -> Self {
        Self { device: Some(Arc::clone(device)), precision, ..Self::default() }
    }

    /// Opens a GPU that is not needed, because there is another. Its failure leaves no sticky error.
    ///
    /// # Errors
    /// If the GPU cannot be used.
    pub fn open_optional(ordinal: usize, precision: Precision) -> Result<Self, DeviceError> {
        Ok(Self::on(&try_gpu(|| open(ordinal))?, precision))
    }

    /// Returns the first of these placements, which lists the others for a simulation. No placement means the CPU.
    pub fn from_each(placements: impl IntoIterator<Item = Self>) -> Self {
        let mut placements = placements.into_iter();
        placements.next().map_or_default(|first| Self { others: placements.collect(), ..first })
    }

    /// Returns a placement for each GPU of a simulation, starting with this one.
    pub fn each(&self) -> Vec<Self> {
        let first = Self { others: Vec::new(), ..self.clone() };
        [first].into_iter().chain(self.others.iter().cloned()).collect()
    }

    /// Returns the GPU's name and precision for display, or `None` for the CPU.
    pub fn label(&self) -> Option<String> {
        let device = self.device.as_ref()?;
        Some(format!("{}, {}", device.name(), self.precision))
    }
}

/// The open GPUs by index, so that the process opens each only once.
static OPEN: Mutex<BTreeMap<usize, Weak<CudaDevice>>> = Mutex::new(BTreeMap::new());

impl DeviceSelection {
    /// Opens the GPU, or returns `None` for the CPU. If `auto` falls back to the CPU, the reason is logged.
    ///
    /// # Errors
    /// If an explicitly requested GPU cannot be used.
    pub fn open(self) -> Result<Option<Arc<CudaDevice>>, DeviceError> {
        match self {
            Self::Cpu => Ok(None),
            Self::Cuda(ordinal) => open(ordinal).map(Some),
            Self::Auto => {
                if let Err(reason) = gpus() {
                    tracing::info!(reason = reason.to_string(), "training on the CPU");
                    return Ok(None);
                }
                match try_gpu(|| open(0)) {
                    Ok(device) => Ok(Some(device)),
                    Err(reason) => {
                        let reason = reason.to_string();
                        tracing::warn!(reason, "the GPU cannot be used; training on the CPU");
                        Ok(None)
                    }
                }
            }
        }
    }
}

fn open(ordinal: usize) -> Result<Arc<CudaDevice>, DeviceError> {
    let mut open = lock(&OPEN);
    if let Some(device) = open.get(&ordinal).and_then(Weak::upgrade) {
        return Ok(device);
    }
    let device = CudaDevice::open(ordinal, cache::default_folder())?;
    super::device::launch_test_kernel(&device)?;
    super::blas::multiply_test_matrices(&device.context().default_stream())?;
    open.insert(ordinal, Arc::downgrade(&device));
    tracing::info!(gpu = device.name(), "training on a GPU");
    Ok(device)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_and_precisions_are_read_as_written() {
        for text in ["auto", "cpu", "cuda", "cuda:3"] {
            assert_eq!(text.parse::<DeviceSelection>().unwrap().to_string(), text);
        }
        assert_eq!("cuda:0".parse(), Ok(DeviceSelection::Cuda(0)));
        for text in ["gpu", "cuda:", "cuda:-1", "CPU", ""] {
            assert!(text.parse::<DeviceSelection>().unwrap_err().to_string().contains("cuda:N"), "{text}");
        }
        for text in ["f32", "tf32", "bf16"] {
            assert_eq!(text.parse::<Precision>().unwrap().to_string(), text);
            assert_eq!(
                serde_json::to_string(&text.parse::<Precision>().unwrap()).unwrap(),
                format!("\"{text}\"")
            );
        }
        assert!("fp16".parse::<Precision>().unwrap_err().to_string().contains("bf16"));
        assert_eq!(DeviceSelection::Cpu.open().unwrap().map(|_| ()), None);
        assert!(DeviceSelection::Cuda(4_000).open().is_err());
    }
}
