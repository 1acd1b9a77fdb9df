//! Keeps a data set in GPU memory and gathers each step's batch from it.

use super::{
    array::DeviceArray,
    stream_lane::{StreamLane, args},
};
use crate::{EngineError, tensor::Tensor};
use bytemuck::Pod;
use data::{
    Batch, BatchInputs, DataInfo, Dataset,
    resident::{DatasetParts, InputStore, normalisation_tables},
};
use std::sync::Arc;

/// Number of integers per record. Must match `steps.cu`.
const RECORD: usize = 5;

/// The row, label, flip and shift of each example in a sequence of batches.
#[derive(Debug, Default)]
pub(crate) struct BatchRecords(Vec<i32>);

impl BatchRecords {
    /// Appends the records of one batch. Consumes the same random numbers as [`Dataset::batch`].
    pub(crate) fn push(&mut self, examples: &Dataset, indices: &[usize], augment: Option<&mut data::Rng>) {
        for (row, label, pose) in examples.records(indices, augment) {
            let shift = [pose.shift.0 as i32, pose.shift.1 as i32];
            self.0.extend([row as i32, label as i32, i32::from(pose.mirrored), shift[0], shift[1]]);
        }
    }

    /// Creates records for the examples of `batch` in order, without augmentation.
    pub(super) fn from_batch(batch: &Batch) -> Self {
        let label =
            |row: usize| if let BatchInputs::Dense(_) = batch.inputs { batch.labels[row] as i32 } else { 0 };
        Self((0..batch.size).flat_map(|row| [row as i32, label(row), 0, 0, 0]).collect())
    }

    pub(super) fn values(&self) -> &[i32] {
        &self.0
    }

    /// Number of examples.
    pub(super) fn len(&self) -> usize {
        self.0.len() / RECORD
    }
}

/// Allocates GPU memory for `examples` records.
pub(super) fn records_memory(lane: &Arc<StreamLane>, examples: usize) -> Result<DeviceArray, EngineError> {
    lane.alloc_zeroed::<i32>(examples * RECORD)
}

/// Returns the records of `count` examples, starting with example `first`.
pub(super) fn records_part(records: &DeviceArray, first: usize, count: usize) -> DeviceArray {
    records.part(first * RECORD, count * RECORD)
}

/// A data set in GPU memory.
#[derive(Debug)]
pub(super) enum DeviceDataset {
    /// Pixel bytes, with a normalisation lookup table for each channel.
    Pixels { bytes: DeviceArray, tables: DeviceArray, sides: [usize; 3] },
    /// Float values, with their mean and standard deviation if they still need normalising.
    Numbers {
        values: DeviceArray,
        normalisation: Option<(DeviceArray, DeviceArray)>,
        channels: usize,
        inner: usize,
    },
    /// Token ids, the target of each token, and the start of each sequence.
    Text { characters: DeviceArray, following: DeviceArray, starts: DeviceArray, length: usize },
}

fn filled<T: Pod>(lane: &Arc<StreamLane>, values: &[T]) -> Result<DeviceArray, EngineError> {
    let array = lane.alloc_zeroed::<T>(values.len().max(1))?;
    lane.upload(&array, values)?;
    Ok(array)
}

impl DeviceDataset {
    /// Uploads all examples of a data set.
    pub(super) fn upload(lane: &Arc<StreamLane>, parts: &DatasetParts) -> Result<Self, EngineError> {
        let normalisation = &parts.normalisation;
        let resident = match &parts.store {
            InputStore::Pixels { shape, bytes } => Self::Pixels {
                bytes: filled(lane, bytes)?,
                tables: filled(lane, &normalisation_tables(normalisation).concat())?,
                sides: [shape.channels, shape.height, shape.width],
            },
            InputStore::Features { dimension, values } => Self::Numbers {
                values: filled(lane, values)?,
                normalisation: Some((filled(lane, &normalisation.mean)?, filled(lane, &normalisation.std)?)),
                channels: 1,
                inner: *dimension,
            },
            InputStore::Windows { sequence, tokens, starts } => {
                let mut numbers = Vec::with_capacity(tokens.len());
                tokens.append_to(&mut numbers, 0..tokens.len());
                let characters = filled(lane, &numbers)?;
                let following = characters.part(1, tokens.len().saturating_sub(1));
                Self::Text { characters, following, starts: filled(lane, starts)?, length: *sequence }
            }
        };
        // Finish the upload before other streams read the data.
        lane.wait()?;
        Ok(resident)
    }

    /// Uploads one batch that is already normalised.
    pub(super) fn from_batch(
        lane: &Arc<StreamLane>,
        batch: &Batch,
        info: &DataInfo,
    ) -> Result<Self, EngineError> {
        match &batch.inputs {
            BatchInputs::Dense(values) => {
                let channels = if let DataInfo::Images { channels, .. } = info { *channels } else { 1 };
                let inner = values.len() / batch.size.max(1) / channels;
                Ok(Self::Numbers { values: filled(lane, values)?, normalisation: None, channels, inner })
            }
            BatchInputs::Tokens(tokens) => {
                let length = tokens.len() / batch.size.max(1);
                let starts: Vec<u32> = (0..batch.size).map(|row| (row * length) as u32).collect();
                let starts = filled(lane, &starts)?;
                let following = filled(lane, &batch.labels)?;
                Ok(Self::Text { characters: filled(lane, tokens)?, following, starts, length })
            }
        }
    }
}

/// The inputs and labels of the current batch, in scratch memory.
#[derive(Debug)]
pub(crate) struct DeviceBatch {
    inputs: DeviceArray,
    labels: DeviceArray,
    size: usize,
    channels: usize,
}

impl DeviceBatch {
    /// Enqueues a kernel that gathers `size` examples for the current step in `state`.
    pub(super) fn gather(
        of: &DeviceDataset,
        size: usize,
        records: &DeviceArray,
        state: &DeviceArray,
    ) -> Result<Self, EngineError> {
        let lane = state.lane();
        let (inputs, labels, channels) = match of {
            DeviceDataset::Pixels { sides, .. } => {
                (lane.scratch::<f32>(size * sides.iter().product::<usize>())?, size, sides[0])
            }
            DeviceDataset::Numbers { channels, inner, .. } => {
                (lane.scratch::<f32>(size * channels * inner)?, size, *channels)
            }
            DeviceDataset::Text { length, .. } => (lane.scratch::<u32>(size * length)?, size * length, 1),
        };
        let batch = Self { inputs, labels: lane.scratch::<u32>(labels)?, size, channels };
        batch.fill(of, records, state)?;
        Ok(batch)
    }

    fn fill(
        &self,
        of: &DeviceDataset,
        records: &DeviceArray,
        state: &DeviceArray,
    ) -> Result<(), EngineError> {
        let Self { inputs, labels, size, .. } = self;
        let lane = inputs.lane();
        let n = inputs.len();
        match of {
            DeviceDataset::Pixels { bytes, tables, sides: [channels, height, width] } => {
                let c = *channels;
                let h = *height;
                let w = *width;
                let places = args![bytes, records, tables, inputs, labels, state, n, c, *size, h, w];
                lane.launch_elementwise("gather_pixels", n, places)
            }
            DeviceDataset::Numbers { values, normalisation, channels, inner } => {
                let (mean, deviation) =
                    normalisation.as_ref().map(|(mean, deviation)| (mean, deviation)).unzip();
                let sizes = args![*channels, *size, *inner];
                let places = args![values, records, mean, deviation, inputs, labels, state, n];
                lane.launch_elementwise("gather_numbers", n, &[places.as_slice(), sizes.as_slice()].concat())
            }
            DeviceDataset::Text { characters, following, starts, length } => {
                let places = args![characters, following, starts, records, inputs, labels, state, n, *length];
                lane.launch_elementwise("gather_text", n, places)
            }
        }
    }

    /// Returns the inputs: images as [channels, batch, inner], or token ids.
    pub(crate) fn inputs(&self) -> &DeviceArray {
        &self.inputs
    }

    pub(super) fn labels(&self) -> &DeviceArray {
        &self.labels
    }

    /// Number of examples.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Returns the inputs as a `size` × `width` matrix.
    pub(crate) fn rows(&self, size: usize, width: usize) -> Result<Tensor, EngineError> {
        let x = &self.inputs;
        let shape = [size, width];
        if self.channels == 1 {
            return Ok(Tensor::device(x.clone(), &shape));
        }
        let rows = x.lane().scratch::<f32>(x.len())?;
        let inner = width / self.channels;
        x.lane().launch_elementwise(
            "swap_outer",
            x.len(),
            args![x, &rows, None, x.len(), self.channels, size, inner],
        )?;
        Ok(Tensor::device(rows, &shape))
    }
}
