//! Lists the files of an image folder with their classes, without decoding them.

use super::{FolderReader, images};
use crate::{
    DataError, FolderKey, Split,
    blank::{BLANK, ReadTolerance},
    images::{ImageReadOptions, ReadPurpose},
};
use causes::Note;
use spec::{DataSpec, ImageFit, schema::ImageSchema};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The images of a folder to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageSelection {
    /// A split. Every tenth image is held out if the folder has no test images.
    Split(Split),
    /// The test images if the folder has them, and otherwise all images.
    Unseen,
}

/// The result of [`list_images`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFiles {
    /// Each file with the index of its class, or `None` if the class is unknown.
    pub files: Vec<(PathBuf, Option<u32>)>,
    /// Notes for the data owner.
    pub notes: Vec<String>,
}

/// Lists the labelled images of a folder, the natural client of each, and the notes. The client is the image's client
/// folder, or else its class. If `private` is set, no image's class affects the order or the split, and an unknown class
/// is not an error.
///
/// # Errors
/// Fails if the folder has none of the supported layouts, no images, or a class that is not in `classes`.
pub fn list_images(
    path: &Path,
    key: FolderKey,
    classes: &[String],
    selection: ImageSelection,
    private: bool,
) -> Result<(ImageFiles, Vec<String>, Vec<Note>), DataError> {
    // Listing reads only the schema's classes.
    let schema = ImageSchema {
        classes: classes.to_vec(),
        channels: 1,
        height: 1,
        width: 1,
        fit: ImageFit::default(),
        bits: 8,
        mean: vec![0.0],
        std: vec![1.0],
    };
    let (split, purpose) = match selection {
        ImageSelection::Split(split) => (split, ReadPurpose::Both),
        ImageSelection::Unseen => (Split::Test, ReadPurpose::Untrained),
    };
    let run = DataSpec::default();
    let tolerance = if private { ReadTolerance::Tolerant } else { ReadTolerance::Strict };
    let options =
        ImageReadOptions { schema: Some(&schema), tolerance, ..ImageReadOptions::new(&run, purpose) };
    let found = FolderReader::new(path, key, options).list(split, classes, false)?;
    let client = |image: &super::LabelledImage| {
        found
            .clients
            .get(image.client as usize)
            .or(classes.get(image.class as usize))
            .cloned()
            .unwrap_or_default()
    };
    let clients = found.all.iter().map(client).collect();
    let files =
        found.all.into_iter().map(|image| (image.path, (image.class != BLANK).then_some(image.class)));
    Ok((ImageFiles { files: files.collect(), notes: Note::render_all(&found.notes) }, clients, found.notes))
}

/// Lists all image files under a folder, sorted by path.
///
/// # Errors
/// Fails if a folder cannot be read.
pub fn find_images(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    images(folder, &mut BTreeMap::new())
}
