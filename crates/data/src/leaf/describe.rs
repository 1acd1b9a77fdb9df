//! Computes the statistics of a LEAF data set from which a schema is derived.

use rayon::prelude::*;
use spec::schema::{
    COLUMNS_MAX, ColumnSummary, ImageDescription, ImageFit, ImageSchema, Moments, ReportedColumn,
    SiteDescription, TableDescription, TextDescription,
};
use spec::{DataSpec, PredictionTarget};

use super::{ANSWER, CLASSES, LeafDataset, StoredInputs};
use crate::DataError;
use crate::alphabet::CharacterCounts;
use crate::augment::ImageShape;
use crate::disclosure::{Disclosure, ReportBasis, ReportRule};
use crate::image_decoding::{DecodeFormat, DecodedImages};
use crate::images::channel_sums;

impl LeafDataset {
    /// Returns the class names, which are the integers from 0 to the largest target. Returns `None` if a
    /// target is not a valid class number.
    fn classes(&self) -> Option<Vec<String>> {
        let answers = || self.train.answers.iter().chain(&self.test.answers);
        let is_class = |&answer: &f64| answer.fract() == 0.0 && (0.0..CLASSES).contains(&answer);
        let most = answers().copied().fold(0.0, f64::max);
        answers().all(is_class).then(|| (0..=most as usize).map(|class| class.to_string()).collect())
    }

    /// Describes the training examples for other machines, with disclosure control. Every integer up to the
    /// largest label is reported as a class, even if it has few examples.
    pub(crate) fn disclose(&self, run: &DataSpec, site: &str, minimum: u64) -> Result<Disclosure, DataError> {
        let rule = ReportRule { minimum, people: None };
        match (self.describe(run, site, minimum)?, &self.train.inputs) {
            (SiteDescription::Images(images), StoredInputs::Pixels(pixels)) => {
                Disclosure::from_images(images, pixels, minimum)
            }
            (SiteDescription::Images(images), StoredInputs::Pictures(pictures)) => {
                Disclosure::from_images(images, &pictures.decode_cached(&self.file, run)?.1.pixels, minimum)
            }
            (SiteDescription::Table(mut table), inputs) => {
                let numbers = inputs.numbers();
                let input = |(at, column): (usize, &mut ReportedColumn)| {
                    filter_sums(
                        column,
                        numbers.iter().skip(at).step_by(self.length).map(|x| f64::from(*x)),
                        rule,
                    )
                };
                let mut bases: Vec<ReportBasis> =
                    table.columns.par_iter_mut().enumerate().map(input).collect();
                bases.push(filter_sums(&mut table.label, self.train.answers.iter().copied(), rule));
                Ok(Disclosure { bases, ..Disclosure::unfiltered(SiteDescription::Table(table)) })
            }
            (site, _) => Ok(Disclosure::unfiltered(site)),
        }
    }

    /// Describes the training examples for local use. Integer targets are classes unless the run specifies
    /// regression.
    pub(super) fn describe(
        &self,
        run: &DataSpec,
        site: &str,
        minimum: u64,
    ) -> Result<SiteDescription, DataError> {
        let count = self.train.of.len() as u64;
        let site = site.to_owned();
        if count < minimum {
            let expected = format!("at least {minimum}: a sum over fewer could reveal single examples");
            return Err(DataError::Config {
                key: "path",
                value: "a set of too few examples".to_owned(),
                expected,
            });
        }
        let classes = self.classes().filter(|_| run.predicts != Some(PredictionTarget::Number));
        let is_image = classes.is_some() && self.train.inputs.has_shades();
        let is_text = matches!(self.train.inputs, StoredInputs::Texts(_));
        let is_wide = self.length > COLUMNS_MAX && !is_image && !is_text;
        if is_wide {
            let expected = format!("at most {COLUMNS_MAX} features per example, except for images");
            return Err(DataError::Config {
                key: "path",
                value: format!("{} numbers", self.length),
                expected,
            });
        }
        Ok(match (&self.train.inputs, classes) {
            (StoredInputs::Texts(texts), _) => SiteDescription::Text(TextDescription {
                site,
                characters: CharacterCounts::from_text(texts).frequent(minimum),
            }),
            (StoredInputs::Pixels(bytes), Some(classes)) if is_image => {
                let frame = DecodeFormat { shape: self.shape(), fit: ImageFit::default(), bits: 8 };
                SiteDescription::Images(describe_images(site, classes, frame, bytes))
            }
            (StoredInputs::Pictures(pictures), Some(classes)) => {
                let (frame, DecodedImages { pixels, .. }) = pictures.decode_cached(&self.file, run)?;
                SiteDescription::Images(describe_images(site, classes, *frame, pixels))
            }
            (StoredInputs::Pictures(_), None) => {
                let problem = "images whose targets are not class numbers";
                return Err(DataError::malformed(&self.file, problem, "a class for each image"));
            }
            (inputs, classes) => {
                let numbers = inputs.numbers();
                let column = |at: usize| {
                    let values = numbers.iter().skip(at).step_by(self.length).map(|x| f64::from(*x));
                    let summary = ColumnSummary::Number { unit: None, moments: Moments::from_values(values) };
                    ReportedColumn { name: format!("x{at}"), told: summary }
                };
                let summary = if let Some(values) = classes {
                    ColumnSummary::Category { values }
                } else {
                    let moments = Moments::from_values(self.train.answers.iter().copied());
                    ColumnSummary::Number { unit: None, moments }
                };
                let label = ReportedColumn { name: ANSWER.to_owned(), told: summary };
                let columns = (0..self.length).into_par_iter().map(column).collect();
                SiteDescription::Table(TableDescription {
                    site,
                    label,
                    columns,
                    is_ordered: true,
                    reports: Vec::new(),
                })
            }
        })
    }
}

/// Withholds a column's sums if they could reveal a value.
fn filter_sums(
    column: &mut ReportedColumn,
    values: impl Iterator<Item = f64>,
    rule: ReportRule<'_>,
) -> ReportBasis {
    let (sums, basis) = rule.sums(values);
    if let ColumnSummary::Number { moments, .. } = &mut column.told {
        *moments = sums;
    }
    basis
}

/// Builds the description of a site's images.
fn describe_images(
    site: String,
    classes: Vec<String>,
    frame: DecodeFormat,
    pixels: &[u8],
) -> ImageDescription {
    let DecodeFormat { shape, fit, bits } = frame;
    let (sums, squares) = channel_sums(shape, pixels).into_iter().unzip();
    let ImageShape { channels, height, width } = shape;
    let mean = vec![0.5; channels];
    let std = vec![0.5; channels];
    let images = ImageSchema { classes, channels, height, width, fit, bits, mean, std };
    let count = (pixels.len() / shape.len().max(1)) as u64;
    ImageDescription { site, images, count, sums, squares }
}
