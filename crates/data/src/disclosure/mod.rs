//! Statistical disclosure control for the descriptions that a site sends when a schema is negotiated.
//!
//! `rules` decides which sums may leave the site. `history` prevents the difference between two descriptions
//! from revealing a record. These thresholds stop a single cell from being read off, but they are not
//! differential privacy. A schema that a simulation derives for its own use is not filtered.

mod history;
mod rules;

pub use history::DescriptionHistory;
pub(crate) use rules::{Histogram, disclosable_moments};

use crate::{
    DataError, Source, Split,
    dataset::Store,
    images::{self, NONE, Reading},
    leaf::Leaf,
    table::Tables,
    text::Text,
};
use rayon::prelude::*;
use spec::{
    DataSpec,
    schema::{ImageSite, LEAST, Site},
};

/// A description that may leave the site, together with related data that must stay local.
#[derive(Debug)]
pub(crate) struct Disclosure {
    pub(crate) site: Site,
    /// Value histograms. A table has one per input column and a last one for the label. Images have one, and
    /// text has none.
    pub(crate) histograms: Vec<Histogram>,
    /// Notes that tell the data owner what was withheld.
    pub(crate) notes: Vec<String>,
}

impl Disclosure {
    /// Wraps a description that needs no filtering, because it has no sums or does not leave the site.
    pub(crate) fn unfiltered(site: Site) -> Self {
        Self { site, histograms: Vec::new(), notes: Vec::new() }
    }

    /// Wraps the description of an image set. Fails if there are so few distinct images that the sums could
    /// reveal them.
    pub(crate) fn from_images(site: ImageSite, pixels: &[u8]) -> Result<Self, DataError> {
        let length = site.images.channels * site.images.height * site.images.width;
        let hashes: Vec<u64> = pixels.par_chunks(length.max(1)).map(rules::hash).collect();
        if !rules::is_varied(hashes.iter().copied()) {
            let value =
                format!("a set of images of which fewer than {LEAST} differ from the most common one");
            let expected =
                "more images, or `[data.schema]` in the run file: their sums would reveal single images";
            return Err(DataError::Config { key: "path", value, expected: expected.to_owned() });
        }
        Ok(Self { histograms: vec![Histogram::new(hashes)], ..Self::unfiltered(Site::Images(site)) })
    }
}

/// Describes a site's data as [`Source::tell`] does, and also returns notes for the owner on what was withheld.
///
/// # Errors
/// If the data cannot be read, or are too few to be described.
pub fn describe_site(
    source: &Source,
    run: &DataSpec,
    site: &str,
) -> Result<(Vec<Site>, Vec<String>), DataError> {
    let disclosures = disclose(source, run, site)?;
    let notes = disclosures.iter().flat_map(|disclosure| disclosure.notes.clone()).collect();
    Ok((disclosures.into_iter().map(|disclosure| disclosure.site).collect(), notes))
}

fn disclose(source: &Source, run: &DataSpec, site: &str) -> Result<Vec<Disclosure>, DataError> {
    if let Some(images) = disclose_images(source, run, site)? {
        return Ok(vec![images]);
    }
    let table = match source.as_table() {
        Source::Leaf { path } => return Ok(vec![Leaf::read(&path)?.disclose(run, site)?]),
        Source::Text { path, encoding, .. } => {
            let text = Text::read_all(&path, encoding.as_deref())?.describe(site);
            return Ok(vec![Disclosure::unfiltered(Site::Text(text))]);
        }
        Source::Table(table) => table.read_for(run),
        _ => return Ok(Vec::new()),
    };
    let mut disclosures = Tables::open(&table)?.disclose()?;
    let is_one = disclosures.len() == 1;
    for disclosure in &mut disclosures {
        if let Site::Table(table) = &mut disclosure.site {
            table.is_ordered = matches!(source, Source::Csv { .. });
            table.site = if is_one { site.to_owned() } else { format!("{site}/{}", table.site) };
        }
    }
    Ok(disclosures)
}

/// Describes a folder or Parquet files of images; `None` for other sources.
pub(crate) fn disclose_images(
    source: &Source,
    run: &DataSpec,
    site: &str,
) -> Result<Option<Disclosure>, DataError> {
    let Some(reader) = source.named_images(run, Reading::Split) else { return Ok(None) };
    let train = images::load(&*reader, NONE, Split::Train)?;
    let Store::Pixels { shape, bytes } = &train.parts().store else { return Ok(None) };
    let mut images = reader.schema_of(train.normalisation())?;
    let classes = std::mem::take(&mut images.classes).into_iter().zip(train.class_histogram());
    let (common, rare): (Vec<_>, Vec<_>) = classes.partition(|(_, count)| *count as u64 >= LEAST);
    if common.is_empty() {
        let value = format!("a set without a class of at least {LEAST} training images");
        let expected = "more images, or `[data.schema]` in the run file: rare classes are not reported";
        return Err(DataError::Config { key: "path", value, expected: expected.to_owned() });
    }
    images.classes = common.into_iter().map(|(class, _)| class).collect();
    let (sums, squares) = images::sums(*shape, bytes).into_iter().unzip();
    let site = ImageSite { site: site.to_owned(), images, count: train.len() as u64, sums, squares };
    let notes = rare_classes_note(rare.iter().map(|(class, _)| class)).into_iter().collect();
    Ok(Some(Disclosure { notes, ..Disclosure::from_images(site, bytes)? }))
}

/// Returns a warning for the data owner that lists the withheld classes, if there are any.
pub(crate) fn rare_classes_note<'a>(classes: impl Iterator<Item = &'a String>) -> Option<String> {
    let classes: Vec<String> = classes.map(|class| class.escape_debug().to_string()).collect();
    (!classes.is_empty()).then(|| {
        format!(
            "warning: classes with fewer than {LEAST} records are not reported ({}): add them to `[data.schema]` unless \
             another site has them",
            classes.join(", ")
        )
    })
}
