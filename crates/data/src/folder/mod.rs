//! Reads image data sets that have one folder per class.
//!
//! `layout` finds the folders of each split and client, and `labels` finds the class of each image. This
//! module decodes the images and converts them to a common shape.

mod labels;
mod layout;
mod listing;
pub mod raw;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use causes::{Code, Note};
use spec::schema::normalise_value;

use super::augment::ImageShape;
use super::blank::{BLANK, ReadTolerance};
use super::dataset::{KeyColumn, Normalisation};
use super::image_decoding::{self, DecodeFormat, DecodedImages, EncodedImages};
use super::images::{
    ImageReadOptions, ImageSourceReader, MAX_CLASSES, NamedClassReader, RawImages, ReadPurpose,
    belongs_to_split, class_count_summary,
};
use super::notes::{CLASSES, FILES};
use super::{DataError, FolderKey, Split, size_limits};
use labels::IrregularImages;
use layout::{ClientFolder, SplitLayout};

pub(crate) use layout::{HELD_OUT, is_image_dataset};
pub(crate) use listing::{ENDINGS, entries, folders, images};

/// Maximum number of files or folders named in one message.
const NAMED: usize = 3;

/// A reader for an image folder, with the run's requirements for the images.
#[derive(Debug)]
pub(crate) struct FolderReader<'a> {
    path: &'a Path,
    key: FolderKey,
    form: ImageReadOptions<'a>,
    frame: OnceLock<DecodeFormat>,
}

/// Files of a split.
struct SplitFiles {
    all: Vec<LabelledImage>,
    /// Names of the client folders. If it is empty, each class serves as a natural client.
    clients: Vec<String>,
    /// Notes on skipped files.
    notes: Vec<Note>,
}

/// A file with its class and its client.
struct LabelledImage {
    path: PathBuf,
    class: u32,
    client: u32,
}

impl EncodedImages for SplitFiles {
    fn len(&self) -> usize {
        self.all.len()
    }

    fn bytes(&self, index: usize) -> Result<Cow<'_, [u8]>, DataError> {
        let path = &self.all[index].path;
        size_limits::read_whole(path, size_limits::IMAGE).map(Cow::Owned)
    }

    fn error_at(&self, index: usize, problem: String, expected: String) -> DataError {
        let path = self.all.get(index).map_or_else(PathBuf::new, |image| image.path.clone());
        DataError::Malformed { path, problem, expected }
    }
}

impl<'a> FolderReader<'a> {
    pub(crate) fn new(path: &'a Path, key: FolderKey, form: ImageReadOptions<'a>) -> Self {
        Self { path, key, form, frame: OnceLock::new() }
    }

    fn layout(&self, split: Split) -> Result<SplitLayout, DataError> {
        SplitLayout::find(self.path, split, self.key, &self.form)
    }

    fn has_clients(&self) -> bool {
        self.layout(Split::Train).is_ok_and(|layout| layout.folders.len() > 1)
    }

    /// Lists the files of a split with their classes.
    fn files(&self, split: Split, classes: &[String]) -> Result<SplitFiles, DataError> {
        self.list(split, classes, true)
    }

    /// Like [`Self::files`]. Unless `needs_held_out`, classes may be too small for any image to be held out.
    fn list(&self, split: Split, classes: &[String], needs_held_out: bool) -> Result<SplitFiles, DataError> {
        let SplitLayout { root, folders, is_divided, mut notes } = self.layout(split)?;
        let is_whole = is_divided || self.form.reading == ReadPurpose::Untrained;
        let numbers: BTreeMap<String, u32> =
            classes.iter().map(|class| normalise_value(class)).zip(0..).collect();
        let mut all = Vec::new();
        let mut clients = Vec::new();
        let mut strays = IrregularImages::default();
        for ClientFolder { client, folder } in folders {
            let number = clients.len() as u32;
            clients.extend(client);
            if self.form.tolerance == ReadTolerance::Tolerant {
                let found = labels::images_by_name(&folder, &numbers, &mut strays)?.into_iter().enumerate();
                let kept = found.filter(|(index, _)| is_whole || belongs_to_split(*index, split));
                all.extend(kept.map(|(_, (path, class))| LabelledImage { path, class, client: number }));
                continue;
            }
            for (name, found) in labels::images_by_class(&folder, &mut strays)? {
                let Some(&class) = numbers.get(&normalise_value(&name)) else {
                    let problem = format!("has a class folder {name}");
                    let expected = if self.form.schema.is_some() {
                        format!("the run's classes: {}", classes.join(", "))
                    } else {
                        "only classes of the training split".to_owned()
                    };
                    return Err(DataError::malformed(&folder, problem, expected));
                };
                let kept = found
                    .into_iter()
                    .enumerate()
                    .filter(|(index, _)| is_whole || belongs_to_split(*index, split));
                all.extend(kept.map(|(_, path)| LabelledImage { path, class, client: number }));
            }
        }
        if all.is_empty() && (needs_held_out || is_whole || split == Split::Train) {
            let few = if is_whole {
                ""
            } else {
                " (every tenth image of a class is held out; add images, or a `test` folder)"
            };
            return Err(DataError::malformed(
                &root,
                if split == Split::Train { "no training image" } else { "no held-out image" },
                format!("at least one{few}"),
            ));
        }
        if self.form.tolerance == ReadTolerance::Strict {
            // Sort by class index, which may differ from the order of the folder names.
            all.sort_by_key(|image| image.class);
        }
        notes.extend(strays.notes());
        Ok(SplitFiles { all, clients, notes })
    }

    /// Decodes the images of a split. The training images determine the common shape. If they all have the
    /// same shape, as is usual, each file is read only once.
    fn decode(&self, files: &SplitFiles, split: Split) -> Result<(DecodeFormat, DecodedImages), DataError> {
        if split == Split::Train && self.form.schema.is_none() && self.frame.get().is_none() {
            let alike = image_decoding::decode_if_uniform(files, self.form.size, self.form.fit)?;
            if let Some((frame, decoded)) = alike {
                return Ok((*self.frame.get_or_init(|| frame), decoded));
            }
        }
        let frame = self.frame()?;
        match self.form.tolerance {
            ReadTolerance::Strict => Ok((frame, image_decoding::decode_all(files, frame)?)),
            ReadTolerance::Tolerant => Ok((frame, image_decoding::decode_keeping_positions(files, frame)?)),
        }
    }
}

/// Returns whether the training images are in the folders of several clients.
pub(crate) fn has_clients(path: &Path, key: FolderKey) -> bool {
    FolderReader::new(path, key, ImageReadOptions::new(&spec::DataSpec::default(), ReadPurpose::Both))
        .has_clients()
}

impl NamedClassReader for FolderReader<'_> {
    /// Class names, sorted: the folders of the training split, or those of the run's schema.
    fn classes(&self) -> Result<Vec<String>, DataError> {
        if let Some(schema) = self.form.schema {
            return Ok(schema.classes.clone());
        }
        let SplitLayout { root, folders, .. } = self.layout(Split::Train)?;
        let mut classes = BTreeSet::<String>::new();
        for ClientFolder { folder, .. } in folders {
            classes.extend(labels::classes(&folder)?);
        }
        // Spellings of one name, such as `Daisy` and `daisy`, are one class.
        let mut seen = BTreeSet::new();
        classes.retain(|class| seen.insert(normalise_value(class)));
        if classes.is_empty() || classes.len() > MAX_CLASSES {
            let wanted = format!("a folder of images for each class (1 to {MAX_CLASSES})");
            return Err(DataError::missing(&root, wanted));
        }
        Ok(classes.into_iter().collect())
    }

    fn frame(&self) -> Result<DecodeFormat, DataError> {
        if let Some(known) = self.frame.get() {
            return Ok(*known);
        }
        let frame = if let Some(schema) = self.form.schema {
            DecodeFormat::from_schema(schema)
        } else {
            let classes = self.classes()?;
            let files = match self.files(Split::Train, &classes) {
                // A coordinator may have only the test images.
                Err(DataError::Missing { .. }) => self.files(Split::Test, &classes),
                files => files,
            }?;
            DecodeFormat::from_images(&files, self.form.size, self.form.fit, None)?
        };
        Ok(*self.frame.get_or_init(|| frame))
    }
}

impl ImageSourceReader for FolderReader<'_> {
    fn path(&self) -> &Path {
        self.path
    }

    fn images(&self, split: Split) -> Result<RawImages, DataError> {
        let classes = self.classes()?;
        let files = self.files(split, &classes)?;
        let (frame, DecodedImages { kept, pixels, damaged, several }) = self.decode(&files, split)?;
        let mut labels: Vec<u32> = kept.iter().map(|&index| files.all[index].class).collect();
        if self.form.tolerance == ReadTolerance::Tolerant {
            for (index, _) in &damaged {
                labels[*index] = BLANK;
            }
        }
        let mut notes = class_count_summary(frame, &classes, &labels);
        if !damaged.is_empty() {
            let name = |(index, _): &(usize, String)| files.all[*index].path.display().to_string();
            let names: Vec<String> = damaged.iter().take(NAMED).map(name).collect();
            let more = if damaged.len() > NAMED { ", …" } else { "" };
            let text = format!("{} cannot be read ({}{more})", damaged.len(), names.join(", "));
            notes.push(Note::warning(Code::UnreadableExamples, text).with(FILES, names));
        }
        if several > 0 {
            notes.push(Note::remark(format!("files with several images: {several} (the first is read)")));
        }
        let present: BTreeSet<u32> = labels.iter().copied().collect();
        let absent = classes.iter().zip(0..).filter(|(_, class)| !present.contains(class));
        let empty: Vec<&str> = absent.map(|(name, _)| name.as_str()).collect();
        if split == Split::Train && !empty.is_empty() {
            let text = format!("no image of {}", empty.join(", "));
            notes.push(Note::warning(Code::EmptyClass, text).with(CLASSES, empty));
        }
        notes.extend(files.notes);
        let keys = if files.clients.is_empty() {
            // Test images next to the clients' training images belong to no client.
            (split == Split::Train || !self.has_clients()).then(|| KeyColumn {
                names: classes,
                of: labels.iter().map(|label| if *label == BLANK { 0 } else { *label }).collect(),
            })
        } else {
            notes.push(Note::remark(format!("{} clients", files.clients.len())));
            let of = kept.iter().map(|&index| files.all[index].client).collect();
            Some(KeyColumn { names: files.clients, of })
        };
        Ok(RawImages { shape: frame.shape, pixels, labels, keys, notes })
    }

    fn shape(&self) -> Result<ImageShape, DataError> {
        Ok(self.frame()?.shape)
    }

    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        Ok(Some(self.classes()?.len()))
    }

    fn constants(&self, shape: ImageShape, classes: usize) -> Option<Normalisation> {
        self.form.constants(shape, classes)
    }
}
