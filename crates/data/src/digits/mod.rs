//! A synthetic data set of handwritten digits, rendered from randomly distorted pen strokes.
//!
//! The demo and most tests need data that requires no download, can be viewed, and is easier for a CNN than
//! for a linear model. Each image depends only on (seed, split, index), so images can be generated
//! independently and in parallel. Rendering uses only addition, multiplication, division and square roots.
//! IEEE 754 fixes their results, so the bytes are identical on every machine.

mod glyphs;
mod render;

use std::path::Path;

use rayon::prelude::*;

use super::augment::ImageShape;
use super::dataset::Normalisation;
use super::images::{ImageSourceReader, RawImages};
use super::random::stream;
use super::{DataError, Split};

/// Image width and height in pixels.
pub(crate) const SIDE: usize = 28;

/// Maximum number of images (784 MB). A larger count is assumed to be a typo.
const MAX_IMAGES: usize = 1_000_000;

/// The size and seed of the synthetic data set.
#[derive(Debug)]
pub(crate) struct SyntheticDigits {
    pub(crate) train: usize,
    pub(crate) test: usize,
    pub(crate) seed: u64,
}

impl SyntheticDigits {
    fn count(&self, split: Split) -> Result<usize, DataError> {
        let (key, count) = match split {
            Split::Train => ("train", self.train),
            Split::Test => ("test", self.test),
        };
        if (1..=MAX_IMAGES).contains(&count) {
            return Ok(count);
        }
        Err(DataError::Config {
            key,
            value: count.to_string(),
            expected: format!("1 to {MAX_IMAGES} images"),
        })
    }
}

impl ImageSourceReader for SyntheticDigits {
    fn path(&self) -> &Path {
        Path::new("digits")
    }

    fn images(&self, split: Split) -> Result<RawImages, DataError> {
        let labels = self.labels(split)?;
        let mut pixels = vec![0; labels.len() * SIDE * SIDE];
        let images = pixels.par_chunks_exact_mut(SIDE * SIDE).zip(&labels).enumerate();
        images.for_each(|(index, (image, &label))| {
            let mut rng = stream("digit", &[self.seed, split as u64, index as u64]);
            render::draw(label as usize, &mut rng, image);
        });
        Ok(RawImages::new(self.shape()?, pixels, labels))
    }

    /// Labels each image with the last digit of its index, so that any ten consecutive images cover all
    /// classes.
    fn labels(&self, split: Split) -> Result<Vec<u32>, DataError> {
        Ok((0..self.count(split)? as u32).map(|index| index % 10).collect())
    }

    fn shape(&self) -> Result<ImageShape, DataError> {
        Ok(ImageShape { channels: 1, height: SIDE, width: SIDE })
    }

    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        Ok(Some(10))
    }

    /// Returns constants measured once over 100,000 images, so that workers with different counts and seeds
    /// agree.
    fn constants(&self, _: ImageShape, _: usize) -> Option<Normalisation> {
        Some(Normalisation { mean: vec![0.1059], std: vec![0.2236] })
    }
}
