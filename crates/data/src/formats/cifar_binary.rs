//! Reads the binary version of CIFAR. Each row has its label bytes and three 32×32 planes, and there is no
//! header.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::augment::ImageShape;
use crate::images::{
    DetectionResult, ImageDatasetFormat, ImageSourceReader, RawImages, SourceOverrides, first_existing,
};
use crate::{DataError, DataSource, Split, size_limits};

const SHAPE: ImageShape = ImageShape { channels: 3, height: 32, width: 32 };

/// This format's entry in `FORMATS`.
pub(crate) const FORMAT: ImageDatasetFormat =
    ImageDatasetFormat { files: "data_batch_1.bin (CIFAR-10), train.bin (CIFAR-100)", detect };

/// A folder with CIFAR's binary version: `data_batch_1.bin` … `test_batch.bin` (10 classes) or
/// `train.bin`, `test.bin` (100 classes, fine labels).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CifarBinary {
    /// The folder that contains the `.bin` files.
    #[schemars(extend("format" = "path"))]
    pub path: PathBuf,
    /// Number of classes, 10 or 100. Default: detected from the file names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub classes: Option<usize>,
    /// Mean of each of the three colour channels, for normalisation. Default: the published CIFAR values used
    /// by FL-Simulator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mean: Option<Vec<f32>>,
    /// Standard deviation of each of the three colour channels, for normalisation. Default: the published
    /// CIFAR values used by FL-Simulator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub std: Option<Vec<f32>>,
}

fn detect(path: &Path, _: &[PathBuf]) -> DetectionResult {
    let known = [("data_batch_1.bin", "cifar10", 10), ("train.bin", "cifar100", 100)];
    let (_, name, classes) = known.into_iter().find(|(file, ..)| path.join(file).is_file())?;
    let keys = CifarBinary { path: path.to_owned(), classes: Some(classes), ..CifarBinary::default() };
    Some(Ok((name.to_owned(), DataSource::CifarBinary(keys))))
}

impl CifarBinary {
    fn classes(&self) -> Result<usize, DataError> {
        match self.classes {
            Some(classes @ (10 | 100)) => Ok(classes),
            Some(other) => {
                let expected = "10 or 100".to_owned();
                Err(DataError::Config { key: "classes", value: other.to_string(), expected })
            }
            None if ["train.bin", "test.bin"].iter().any(|n| self.path.join(n).is_file()) => Ok(100),
            None => Ok(10),
        }
    }

    fn files(&self, split: Split) -> Result<Vec<PathBuf>, DataError> {
        let one = |name: &str| first_existing(&self.path, &[name.to_owned()]);
        match (self.classes()?, split) {
            (100, Split::Train) => Ok(vec![one("train.bin")?]),
            (100, Split::Test) => Ok(vec![one("test.bin")?]),
            (_, Split::Train) => (1..=5).map(|i| one(&format!("data_batch_{i}.bin"))).collect(),
            (_, Split::Test) => Ok(vec![one("test_batch.bin")?]),
        }
    }
}

impl ImageSourceReader for CifarBinary {
    fn path(&self) -> &Path {
        &self.path
    }

    fn images(&self, split: Split) -> Result<RawImages, DataError> {
        let classes = self.classes()?;
        let mut raw = RawImages::new(SHAPE, Vec::new(), Vec::new());
        for path in self.files(split)? {
            let bytes = size_limits::read_whole(&path, size_limits::PIXELS)?;
            parse(&bytes, classes, &path, &mut raw)?;
        }
        Ok(raw.with_summary())
    }

    /// Returns the format's fixed shape, after checking that the training files exist.
    fn shape(&self) -> Result<ImageShape, DataError> {
        self.files(Split::Train).map(|_| SHAPE)
    }

    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        self.classes().map(Some)
    }

    fn may_measure(&self) -> bool {
        false
    }

    fn overrides(&self) -> SourceOverrides<'_> {
        SourceOverrides { classes: self.classes, mean: self.mean.as_deref(), std: self.std.as_deref() }
    }
}

/// Appends the rows of one file. A CIFAR-100 row starts with a coarse label, which is skipped.
fn parse(bytes: &[u8], classes: usize, path: &Path, raw: &mut RawImages) -> Result<(), DataError> {
    let label_at = usize::from(classes == 100);
    let row = label_at + 1 + SHAPE.len();
    if bytes.is_empty() || !bytes.len().is_multiple_of(row) {
        let expected = format!("a multiple of {row}, the row of a {classes}-class file");
        return Err(DataError::malformed(path, format!("{} bytes", bytes.len()), expected));
    }
    for (index, row) in bytes.chunks_exact(row).enumerate() {
        let label = row[label_at];
        if usize::from(label) >= classes {
            let problem = format!("label {label} in row {index}");
            return Err(DataError::malformed(path, problem, format!("a label below {classes}")));
        }
        raw.labels.push(u32::from(label));
        raw.pixels.extend_from_slice(&row[label_at + 1..]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_bytes(bytes: &[u8], classes: usize) -> Result<RawImages, DataError> {
        let mut raw = RawImages::new(SHAPE, Vec::new(), Vec::new());
        parse(bytes, classes, Path::new("batch.bin"), &mut raw).map(|()| raw)
    }

    #[test]
    fn rows_of_both_versions_are_read() {
        let mut ten = vec![3];
        ten.extend(std::iter::repeat_n(200, 3072));
        let raw = parse_bytes(&ten.repeat(2), 10).unwrap();
        assert_eq!((raw.labels, raw.pixels.len(), raw.pixels[0]), (vec![3, 3], 6144, 200));
        let mut hundred = vec![7, 99];
        hundred.extend(std::iter::repeat_n(1, 3072));
        assert_eq!(parse_bytes(&hundred, 100).unwrap().labels, [99]);
        hundred[1] = 100;
        let message = parse_bytes(&hundred, 100).unwrap_err().to_string();
        assert!(message.contains("batch.bin: label 100 in row 0"), "{message}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..40),
            rows in 0usize..3,
            hundred in any::<bool>(),
        ) {
            let (classes, row) = if hundred { (100, 3074) } else { (10, 3073) };
            let mut long = bytes.repeat(row);
            long.truncate(row * rows + bytes.len() % 2);
            if let Ok(raw) = parse_bytes(&long, classes) {
                prop_assert_eq!(raw.labels.len() * row, long.len());
            }
        }
    }
}
