//! Prepares images as `ViTImageProcessor` and `BitImageProcessor` do: resizes, crops, rescales and normalises them.

use crate::{
    base::BaseFolder,
    error::{Failure, Result},
    records::{Content, Record},
};
use data::{DataError, image_decoding::raw::decode_with_bits, raw::ResizeFilter};
use rayon::prelude::*;
use serde_json::{Value, json};
use spec::pretrained::FineTuning;
use std::path::Path;

const FILE: &str = "preprocessor_config.json";
const DEFAULT_SIDE: u32 = 224;
const SIDE_MAX: u64 = 8192;
/// The default normalisation of `BitImageProcessor`.
const CLIP_MEAN: [f64; 3] = [0.481_454_66, 0.457_827_5, 0.408_210_73];
const CLIP_STD: [f64; 3] = [0.268_629_54, 0.261_302_58, 0.275_777_11];

/// The size to which an image is scaled before it is cropped. Sizes are `[height, width]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(untagged)]
enum Scaling {
    Exact([u32; 2]),
    ShortestEdge(u32),
}

impl Scaling {
    fn apply(self, size: [u32; 2]) -> [u32; 2] {
        let shortest = f64::from(size[0].min(size[1]));
        match self {
            Self::Exact(size) => size,
            Self::ShortestEdge(edge) => {
                size.map(|side| (f64::from(side) * f64::from(edge) / shortest) as u32)
            }
        }
    }
}

/// The contents of `preprocessor_config.json`.
struct ProcessorConfig<'a> {
    folder: &'a BaseFolder,
    values: Value,
    /// Whether missing keys have the defaults of `BitImageProcessor`.
    is_bit: bool,
}

impl<'a> ProcessorConfig<'a> {
    fn read(folder: &'a BaseFolder) -> Result<Self> {
        folder.required_text(FILE)?;
        let is_bit = folder.json("config.json")?["model_type"] == "dinov2";
        let mut config = Self { folder, values: folder.json(FILE)?, is_bit };
        for key in ["feature_extractor_type", "image_processor_type"] {
            let Some(class) = config.values[key].as_str() else { continue };
            config.is_bit = class.starts_with("Bit");
            if !config.is_bit && !class.starts_with("ViT") {
                return Err(config.refuse(key, "ViTImageProcessor or BitImageProcessor"));
            }
        }
        for (key, supported) in [("do_resize", true), ("do_pad", false)] {
            if config.values[key] == !supported {
                return Err(config.refuse(key, &supported.to_string()));
            }
        }
        Ok(config)
    }

    fn refuse(&self, key: &str, expected: &str) -> Failure {
        self.folder.invalid(FILE, format!("has `{key}` = {}; expected {expected}", self.values[key]))
    }

    /// Reads a size. `is_square` is whether a single number means both sides.
    fn size(&self, key: &str, is_square: bool) -> Result<Scaling> {
        let value = &self.values[key];
        let side = |value: &Value| {
            value.as_u64().filter(|side| (1..=SIDE_MAX).contains(side)).map(|side| side as u32)
        };
        let single = if value.is_null() { Some(DEFAULT_SIDE) } else { side(value) };
        let edge = side(&value["shortest_edge"]).filter(|_| value["longest_edge"].is_null());
        match (single, edge, side(&value["height"]).zip(side(&value["width"]))) {
            (Some(side), ..) if is_square => Ok(Scaling::Exact([side; 2])),
            (Some(edge), ..) | (_, Some(edge), _) => Ok(Scaling::ShortestEdge(edge)),
            (.., Some(size)) => Ok(Scaling::Exact(size.into())),
            _ => {
                Err(self
                    .refuse(key, &format!("`height` and `width`, or `shortest_edge`, from 1 to {SIDE_MAX}")))
            }
        }
    }

    /// Returns the scaling, and the size after cropping.
    fn geometry(&self) -> Result<(Scaling, [u32; 2])> {
        let scaling =
            self.size("size", self.values["default_to_square"].as_bool().unwrap_or(!self.is_bit))?;
        let is_cropped = self.values["do_center_crop"].as_bool().unwrap_or(self.is_bit);
        let least = scaling.apply([1, 1]);
        let output = if is_cropped { self.size("crop_size", true)? } else { scaling };
        match output {
            Scaling::Exact(size) if size[0] <= least[0] && size[1] <= least[1] => Ok((scaling, size)),
            _ if is_cropped => {
                Err(self.refuse("crop_size", "a height and width within `size`, for `do_center_crop`"))
            }
            _ => Err(self.refuse("do_center_crop", "true, because `size` keeps each image's aspect ratio")),
        }
    }
}

/// Returns the height and width of the images that a checkpoint's preprocessing produces.
pub(crate) fn output_size(folder: &BaseFolder) -> Result<[usize; 2]> {
    Ok(ProcessorConfig::read(folder)?.geometry()?.1.map(|side| side as usize))
}

/// Returns the bit depth of a data set's images, unless all have 8 bits.
pub(crate) fn used_bits(records: &[Record]) -> Option<u8> {
    let images = records.par_iter().filter(|record| matches!(record.content, Ok(Content::Image)));
    images.filter_map(|record| data::image_decoding::raw::used_bits(&record.file)).max()
}

/// Describes images that use more bits than `model.bits`, or fewer than a model without that key assumes.
pub(crate) fn depth_mismatch(used: Option<u8>, settings: &FineTuning) -> Option<String> {
    let (used, assumed) = (used?, settings.bits.unwrap_or(16));
    let effect = if used > assumed { "clips them" } else { "makes them dark" };
    (used > assumed || used < assumed && settings.bits.is_none()).then(|| {
        format!(
            "the images use {used} bits a sample, but are scaled as if they used {assumed}, which {effect}; train with \
             `model.bits = {used}`"
        )
    })
}

#[derive(Debug)]
pub(crate) struct ImagePreprocessor {
    scaling: Scaling,
    size: [u32; 2],
    filter: ResizeFilter,
    /// The run's `model.bits`.
    bits: Option<u8>,
    /// For each channel, the model's input for each 8-bit sample.
    levels: Vec<[f32; 256]>,
    pub(crate) digest: String,
}

impl ImagePreprocessor {
    /// Reads the checkpoint's settings, and checks them against the input shape of its model.
    pub(crate) fn read(folder: &BaseFolder, channels: usize, height: usize, width: usize) -> Result<Self> {
        let processor = ProcessorConfig::read(folder)?;
        let (config, (scaling, size)) = (&processor.values, processor.geometry()?);
        let refuse = |key: &str, expected: &str| processor.refuse(key, expected);
        let (resample, mean, std) =
            if processor.is_bit { (3, CLIP_MEAN, CLIP_STD) } else { (2, [0.5; 3], [0.5; 3]) };
        if size.map(|side| side as usize) != [height, width] {
            return Err(refuse("size", &format!("the model's height {height} and width {width}")));
        }
        let resample =
            if config["resample"].is_null() { Some(resample) } else { config["resample"].as_u64() };
        let filter = match resample {
            Some(0) => ResizeFilter::Nearest,
            Some(1) => ResizeFilter::Lanczos,
            Some(2) => ResizeFilter::Bilinear,
            Some(3) => ResizeFilter::Bicubic,
            _ => return Err(refuse("resample", "0 to 3")),
        };
        if ![1, 3].contains(&channels) {
            return Err(
                folder.invalid("config.json", format!("has {channels} image channels; expected 1 or 3"))
            );
        }
        let per_channel = |switch: &str, key: &str, neutral: f64, default: [f64; 3]| {
            let values = match &config[key] {
                _ if config[switch] == false => Some(vec![neutral; channels]),
                Value::Null => Some(default[..channels].to_vec()),
                Value::Array(values) => values.iter().map(Value::as_f64).collect(),
                value => value.as_f64().map(|value| vec![value; channels]),
            };
            let is_valid =
                |values: &Vec<f64>| values.len() == channels && (neutral == 0.0 || !values.contains(&0.0));
            values.filter(is_valid).ok_or_else(|| refuse(key, "one valid number, or one for each channel"))
        };
        let factor = per_channel("do_rescale", "rescale_factor", 1.0, [1.0 / 255.0; 3])?;
        let mean = per_channel("do_normalize", "image_mean", 0.0, mean)?;
        let std = per_channel("do_normalize", "image_std", 1.0, std)?;
        let level =
            |c: usize| std::array::from_fn(|sample| ((sample as f64 * factor[c] - mean[c]) / std[c]) as f32);
        let mut settings = json!([height, width, resample, factor, mean, std]).to_string();
        settings.extend((scaling != Scaling::Exact(size)).then(|| json!(scaling).to_string()));
        Ok(Self {
            scaling,
            size,
            filter,
            bits: None,
            levels: (0..channels).map(level).collect(),
            digest: blake3::hash(settings.as_bytes()).to_string(),
        })
    }

    pub(crate) fn with_bits(self, bits: Option<u8>) -> Self {
        Self { bits, ..self }
    }

    /// Decodes an image file to normalised pixels, channels first.
    pub(crate) fn pixels(&self, path: &Path) -> std::result::Result<Vec<f32>, DataError> {
        let channels = self.levels.len();
        let scale = |size| self.scaling.apply(size);
        let samples = decode_with_bits(path, self.size, channels == 3, self.filter, self.bits, &scale)?;
        let mut pixels = Vec::with_capacity(samples.len());
        for (channel, levels) in self.levels.iter().enumerate() {
            pixels.extend(samples.chunks_exact(channels).map(|pixel| levels[usize::from(pixel[channel])]));
        }
        Ok(pixels)
    }
}
