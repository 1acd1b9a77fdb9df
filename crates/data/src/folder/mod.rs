//! Reads image data sets that have one folder per class.
//!
//! `layout` finds the folders of each split and client, and `labels` finds the class of each image. This
//! module decodes the images and converts them to a common shape.

mod labels;
mod layout;
mod listing;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use spec::schema::fold;

use super::augment::Pixels;
use super::blank::{BLANK, Tolerance};
use super::dataset::{KeyColumn, Normalisation};
use super::images::{Form, MAX_CLASSES, NamedImages, RawImages, Reader, Reading, counted, is_of_split};
use super::picture::{self, Decoded, Encoded, Frame};
use super::{DataError, FolderKey, Split, limit};
use labels::Strays;
use layout::{ClientFolder, Layout};

pub(crate) use layout::{HELD_OUT, is_set};
pub(crate) use listing::{ENDINGS, entries, folders, images};

/// Maximum number of files or folders named in one message.
const NAMED: usize = 3;

/// A reader for an image folder, with the run's requirements for the images.
#[derive(Debug)]
pub(crate) struct Folder<'a> {
    path: &'a Path,
    key: FolderKey,
    form: Form<'a>,
    frame: OnceLock<Frame>,
}

/// Files of a split.
struct Files {
    all: Vec<Image>,
    /// Names of the client folders. If it is empty, each class serves as a natural client.
    clients: Vec<String>,
    /// Notes on skipped files.
    notes: Vec<String>,
}

/// A file with its class and its client.
struct Image {
    path: PathBuf,
    class: u32,
    client: u32,
}

impl Encoded for Files {
    fn len(&self) -> usize {
        self.all.len()
    }

    fn bytes(&self, index: usize) -> Result<Cow<'_, [u8]>, DataError> {
        let path = &self.all[index].path;
        limit::read_whole(path, limit::IMAGE).map(Cow::Owned)
    }

    fn blame(&self, index: usize, problem: String, expected: String) -> DataError {
        let path = self.all.get(index).map_or_else(PathBuf::new, |image| image.path.clone());
        DataError::Malformed { path, problem, expected }
    }
}

impl<'a> Folder<'a> {
    pub(crate) fn new(path: &'a Path, key: FolderKey, form: Form<'a>) -> Self {
        Self { path, key, form, frame: OnceLock::new() }
    }

    fn layout(&self, split: Split) -> Result<Layout, DataError> {
        Layout::of(self.path, split, self.key, &self.form)
    }

    /// Lists the files of a split with their classes.
    fn files(&self, split: Split, classes: &[String]) -> Result<Files, DataError> {
        let Layout { root, folders, is_divided, mut notes } = self.layout(split)?;
        let is_whole = is_divided || self.form.reading == Reading::Untrained;
        let numbers: BTreeMap<String, u32> = classes.iter().map(|class| fold(class)).zip(0..).collect();
        let mut all = Vec::new();
        let mut clients = Vec::new();
        let mut strays = Strays::default();
        for ClientFolder { client, folder } in folders {
            let number = clients.len() as u32;
            clients.extend(client);
            if self.form.tolerance == Tolerance::Tolerant {
                let found = labels::images_by_name(&folder, &numbers, &mut strays)?.into_iter().enumerate();
                let kept = found.filter(|(index, _)| is_whole || is_of_split(*index, split));
                all.extend(kept.map(|(_, (path, class))| Image { path, class, client: number }));
                continue;
            }
            for (name, found) in labels::images_by_class(&folder, &mut strays)? {
                let Some(&class) = numbers.get(&fold(&name)) else {
                    let problem = format!("has a class folder {name}");
                    let expected = if self.form.schema.is_some() {
                        format!("the run's classes: {}", classes.join(", "))
                    } else {
                        "only classes of the training split".to_owned()
                    };
                    return Err(DataError::malformed(&folder, problem, expected));
                };
                let kept =
                    found.into_iter().enumerate().filter(|(index, _)| is_whole || is_of_split(*index, split));
                all.extend(kept.map(|(_, path)| Image { path, class, client: number }));
            }
        }
        if all.is_empty() {
            let few = if is_whole { "" } else { " (every tenth image of a class is held out)" };
            return Err(DataError::malformed(
                &root,
                format!("no image for {split:?}"),
                format!("at least one{few}"),
            ));
        }
        if self.form.tolerance == Tolerance::Strict {
            // Sort by class index, which may differ from the order of the folder names.
            all.sort_by_key(|image| image.class);
        }
        notes.extend(strays.notes());
        Ok(Files { all, clients, notes })
    }

    /// Decodes the images of a split. The training images determine the common shape. If they all have the
    /// same shape, as is usual, each file is read only once.
    fn decode(&self, files: &Files, split: Split) -> Result<(Frame, Decoded), DataError> {
        if split == Split::Train && self.form.schema.is_none() && self.frame.get().is_none() {
            let alike = picture::decode_alike(files, self.form.size, self.form.fit)?;
            if let Some((frame, decoded)) = alike {
                return Ok((*self.frame.get_or_init(|| frame), decoded));
            }
        }
        let frame = self.frame()?;
        match self.form.tolerance {
            Tolerance::Strict => Ok((frame, picture::decode_all(files, frame)?)),
            Tolerance::Tolerant => Ok((frame, picture::decode_in_place(files, frame)?)),
        }
    }
}

impl NamedImages for Folder<'_> {
    /// Class names, sorted: the folders of the training split, or those of the run's schema.
    fn classes(&self) -> Result<Vec<String>, DataError> {
        if let Some(schema) = self.form.schema {
            return Ok(schema.classes.clone());
        }
        let Layout { root, folders, .. } = self.layout(Split::Train)?;
        let mut classes = BTreeSet::new();
        for ClientFolder { folder, .. } in folders {
            classes.extend(labels::classes(&folder)?);
        }
        if classes.is_empty() || classes.len() > MAX_CLASSES {
            let wanted = format!("a folder of images for each class (1 to {MAX_CLASSES})");
            return Err(DataError::missing(&root, wanted));
        }
        Ok(classes.into_iter().collect())
    }

    fn frame(&self) -> Result<Frame, DataError> {
        if let Some(known) = self.frame.get() {
            return Ok(*known);
        }
        let frame = if let Some(schema) = self.form.schema {
            Frame::of_schema(schema)
        } else {
            let classes = self.classes()?;
            let files = match self.files(Split::Train, &classes) {
                // A coordinator may have only the test images.
                Err(DataError::Missing { .. }) => self.files(Split::Test, &classes),
                files => files,
            }?;
            Frame::of(&files, self.form.size, self.form.fit, None)?
        };
        Ok(*self.frame.get_or_init(|| frame))
    }
}

impl Reader for Folder<'_> {
    fn path(&self) -> &Path {
        self.path
    }

    fn images(&self, split: Split) -> Result<RawImages, DataError> {
        let classes = self.classes()?;
        let files = self.files(split, &classes)?;
        let (frame, Decoded { kept, pixels, damaged, several }) = self.decode(&files, split)?;
        let mut labels: Vec<u32> = kept.iter().map(|&index| files.all[index].class).collect();
        if self.form.tolerance == Tolerance::Tolerant {
            for (index, _) in &damaged {
                labels[*index] = BLANK;
            }
        }
        let mut line = counted(frame, &classes, &labels);
        if !damaged.is_empty() {
            let name = |(index, _): &(usize, String)| files.all[*index].path.display().to_string();
            let names: Vec<String> = damaged.iter().take(NAMED).map(name).collect();
            let more = if damaged.len() > NAMED { ", …" } else { "" };
            let _ = write!(line, "; warning: {} cannot be read ({}{more})", damaged.len(), names.join(", "));
        }
        if several > 0 {
            let _ = write!(line, "; files with several images: {several} (the first is read)");
        }
        let present: BTreeSet<u32> = labels.iter().copied().collect();
        let absent = classes.iter().zip(0..).filter(|(_, class)| !present.contains(class));
        let empty: Vec<&str> = absent.map(|(name, _)| name.as_str()).collect();
        if split == Split::Train && !empty.is_empty() {
            let _ = write!(line, "; warning: no image of {}", empty.join(", "));
        }
        for note in &files.notes {
            let _ = write!(line, "; {note}");
        }
        let keys = Some(if files.clients.is_empty() {
            KeyColumn {
                names: classes,
                of: labels.iter().map(|label| if *label == BLANK { 0 } else { *label }).collect(),
            }
        } else {
            let _ = write!(line, "; {} clients", files.clients.len());
            let of = kept.iter().map(|&index| files.all[index].client).collect();
            KeyColumn { names: files.clients, of }
        });
        Ok(RawImages { shape: frame.shape, pixels, labels, keys, line: Some(line) })
    }

    fn shape(&self) -> Result<Pixels, DataError> {
        Ok(self.frame()?.shape)
    }

    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        Ok(Some(self.classes()?.len()))
    }

    fn constants(&self, shape: Pixels, classes: usize) -> Option<Normalisation> {
        self.form.constants(shape, classes)
    }
}
