//! Computes the statistics of a LEAF data set from which a schema is derived.

use rayon::prelude::*;
use spec::schema::{
    COLUMNS_MAX, ColumnFacts, Description, Fit, ImageSchema, ImageSite, LEAST, Moments, Site, TextSite,
    ToldColumn,
};
use spec::{DataSpec, Predicts};

use super::{ANSWER, CLASSES, Form, Leaf};
use crate::DataError;
use crate::alphabet::Characters;
use crate::augment::Pixels;
use crate::disclosure::{Disclosure, Histogram, disclosable_moments};
use crate::images::sums;
use crate::picture::{Decoded, Frame};

impl Leaf {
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
    pub(crate) fn disclose(&self, run: &DataSpec, site: &str) -> Result<Disclosure, DataError> {
        match (self.describe(run, site)?, &self.train.inputs) {
            (Site::Images(images), Form::Pixels(pixels)) => Disclosure::from_images(images, pixels),
            (Site::Images(images), Form::Pictures(pictures)) => {
                Disclosure::from_images(images, &pictures.own(&self.file, run)?.1.pixels)
            }
            (Site::Table(mut table), inputs) => {
                let numbers = inputs.numbers();
                let input = |(at, column): (usize, &mut ToldColumn)| {
                    filter_sums(column, || {
                        numbers.iter().skip(at).step_by(self.length).map(|x| f64::from(*x))
                    })
                };
                let mut histograms: Vec<Histogram> =
                    table.columns.par_iter_mut().enumerate().map(input).collect();
                histograms.push(filter_sums(&mut table.label, || self.train.answers.iter().copied()));
                Ok(Disclosure { histograms, ..Disclosure::unfiltered(Site::Table(table)) })
            }
            (site, _) => Ok(Disclosure::unfiltered(site)),
        }
    }

    /// Describes the training examples for local use. Integer targets are classes unless the run specifies
    /// regression.
    pub(super) fn describe(&self, run: &DataSpec, site: &str) -> Result<Site, DataError> {
        let count = self.train.of.len() as u64;
        let site = site.to_owned();
        if count < LEAST {
            let expected = format!("at least {LEAST}: a sum over fewer could reveal single examples");
            return Err(DataError::Config { key: "path", value: format!("{count} examples"), expected });
        }
        let classes = self.classes().filter(|_| run.predicts != Some(Predicts::Number));
        let is_image = classes.is_some() && self.train.inputs.has_shades();
        let is_text = matches!(self.train.inputs, Form::Texts(_));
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
            (Form::Texts(texts), _) => {
                Site::Text(TextSite { site, characters: Characters::of(texts).frequent() })
            }
            (Form::Pixels(bytes), Some(classes)) if is_image => {
                let frame = Frame { shape: self.shape(), fit: Fit::default(), bits: 8 };
                Site::Images(told(site, classes, frame, bytes))
            }
            (Form::Pictures(pictures), Some(classes)) => {
                let (frame, Decoded { pixels, .. }) = pictures.own(&self.file, run)?;
                Site::Images(told(site, classes, *frame, pixels))
            }
            (Form::Pictures(_), None) => {
                let problem = "images whose targets are not class numbers";
                return Err(DataError::malformed(&self.file, problem, "a class for each image"));
            }
            (inputs, classes) => {
                let numbers = inputs.numbers();
                let column = |at: usize| {
                    let values = numbers.iter().skip(at).step_by(self.length).map(|x| f64::from(*x));
                    let told = ColumnFacts::Number { unit: None, moments: Moments::of(values) };
                    ToldColumn { name: format!("x{at}"), told }
                };
                let told = if let Some(values) = classes {
                    ColumnFacts::Category { values }
                } else {
                    let moments = Moments::of(self.train.answers.iter().copied());
                    ColumnFacts::Number { unit: None, moments }
                };
                let label = ToldColumn { name: ANSWER.to_owned(), told };
                let columns = (0..self.length).into_par_iter().map(column).collect();
                Site::Table(Description { site, label, columns, is_ordered: true })
            }
        })
    }
}

/// Withholds a column's sums if they could reveal a value, and returns its histogram.
fn filter_sums<I: Iterator<Item = f64>>(column: &mut ToldColumn, values: impl Fn() -> I) -> Histogram {
    if let ColumnFacts::Number { moments, .. } = &mut column.told {
        *moments = disclosable_moments(&values);
    }
    Histogram::from_numbers(values())
}

/// Builds the description of a site's images.
fn told(site: String, classes: Vec<String>, frame: Frame, pixels: &[u8]) -> ImageSite {
    let Frame { shape, fit, bits } = frame;
    let (sums, squares) = sums(shape, pixels).into_iter().unzip();
    let Pixels { channels, height, width } = shape;
    let mean = vec![0.5; channels];
    let std = vec![0.5; channels];
    let images = ImageSchema { classes, channels, height, width, fit, bits, mean, std };
    let count = (pixels.len() / shape.len().max(1)) as u64;
    ImageSite { site, images, count, sums, squares }
}
