//! Decodes images to planar bytes as a viewer would show them: upright, composited over white, and scaled to
//! the bit depth in use.
//!
//! All images of a data set are converted to one format, a [`DecodeFormat`]. It is derived from all the images and
//! not just the first, so that a greyscale image among colour ones, or a dark image among bright ones, is
//! decoded like the rest.

mod bit_depth;
mod jpeg;
pub mod raw;
mod resampling;
#[cfg(test)]
mod tests;
mod tiff;
mod tiff_samples;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io::Cursor,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits, Rgb, imageops::FilterType};
use rayon::prelude::*;
use spec::{ImageFit, ImageSize, schema::ImageSchema};

use self::bit_depth::{is_deep, to_eight_bits};
use self::tiff::TiffPalette;
use super::DataError;
use super::augment::ImageShape;

/// Maximum width or height of an image, in pixels.
const LONGEST: u32 = 1 << 15;

/// Maximum number of pixels in an image. It exceeds the resolution of any camera.
const PIXELS: u64 = 1 << 28;

/// Maximum size of a decoded split, in bytes.
const MOST: usize = 1 << 33;

/// At most one in this many images may be corrupt.
const DAMAGED: usize = 10;

/// Maximum number of image sizes listed in a message.
const LISTED: usize = 6;

/// An indexed collection of encoded images.
pub(crate) trait EncodedImages: Sync {
    /// Number of images.
    fn len(&self) -> usize;
    /// Encoded bytes of an image.
    fn bytes(&self, index: usize) -> Result<Cow<'_, [u8]>, DataError>;
    /// Builds an error that locates the image at `index` and states the problem and what was expected.
    fn error_at(&self, index: usize, problem: String, expected: String) -> DataError;
}

/// The shape, resize mode and bit depth that all images of a data set are converted to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DecodeFormat {
    pub(crate) shape: ImageShape,
    pub(crate) fit: ImageFit,
    /// Number of significant bits per sample. The value `2^bits − 1` is white.
    pub(crate) bits: u8,
}

/// Decoded images in a common format, with a list of those that failed.
#[derive(Debug)]
pub(crate) struct DecodedImages {
    /// Indices of the images in `pixels`.
    pub(crate) kept: Vec<usize>,
    pub(crate) pixels: Vec<u8>,
    /// The index and error message of each corrupt image.
    pub(crate) damaged: Vec<(usize, String)>,
    /// Number of files with several pages or frames. Only the first is read.
    pub(crate) several: usize,
}

/// Runs a third-party decoder; `None` if it panicked.
///
/// Decoders of large formats panic on some damaged files (parquet 60 does on a negative offset), and a
/// worker that serves several runs must survive one bad file.
pub(crate) fn catch_decoder_panic<T>(decoder: impl FnOnce() -> T) -> Option<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(decoder)).ok()
}

fn try_decode<T>(decoder: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_decoder_panic(decoder).unwrap_or_else(|| Err("the image decoder failed unexpectedly".into()))
}

/// Image properties that are known before decoding.
#[derive(Clone, Copy)]
struct ImageHeader {
    height: usize,
    width: usize,
    coloured: bool,
    /// Whether samples have more than 8 bits.
    deep: bool,
}

impl ImageHeader {
    /// Returns whether this image can be decoded to the same format as `required`. A height of 0 in `required` matches
    /// any size.
    fn is_like(self, required: Self) -> bool {
        let has_size = required.height == 0 || (self.height, self.width) == (required.height, required.width);
        has_size && self.coloured == required.coloured && !self.deep
    }
}

fn decoder(encoded: &[u8]) -> Result<(impl ImageDecoder + '_, Orientation), String> {
    let mut reader =
        ImageReader::new(Cursor::new(encoded)).with_guessed_format().map_err(|e| e.to_string())?;
    if tiff::is_big_tiff(encoded) {
        reader.set_format(ImageFormat::Tiff);
    }
    let mut limits = Limits::default();
    limits.max_image_width = Some(LONGEST);
    limits.max_image_height = Some(LONGEST);
    reader.limits(limits);
    let mut decoder = reader.into_decoder().map_err(|e| e.to_string())?;
    let (width, height) = decoder.dimensions();
    check_dimensions(width, height)?;
    if is_cut_off(encoded, u64::from(width) * u64::from(height)) {
        return Err(format!("the file ends before its {width} × {height} pixels"));
    }
    // Corrupt metadata does not make the image unreadable.
    let orientation = decoder.orientation().unwrap_or(Orientation::NoTransforms);
    Ok((decoder, orientation))
}

fn check_dimensions(width: u32, height: u32) -> Result<(), String> {
    if width == 0 || height == 0 {
        return Err(format!("{width} × {height} pixels is an empty image"));
    }
    if u64::from(width) * u64::from(height) > PIXELS || width.max(height) > LONGEST {
        return Err(format!("{width} × {height} pixels are more than {PIXELS} in all or {LONGEST} per side"));
    }
    Ok(())
}

/// Returns whether a GIF is too short to hold `pixels` pixels. Its decoder would allocate memory for all of
/// them before noticing. One 12-bit code encodes at most 4,096 pixels.
fn is_cut_off(encoded: &[u8], pixels: u64) -> bool {
    encoded.starts_with(b"GIF") && pixels > 1 << 24 && pixels / 2_731 > encoded.len() as u64
}

/// Whether a file holds several pages or frames.
fn has_several(encoded: &[u8]) -> bool {
    let start = &encoded[..encoded.len().min(1 << 10)];
    let is_animated = match start {
        [b'G', b'I', b'F', ..] => memchr::memmem::find(start, b"NETSCAPE2.0").is_some(),
        [b'R', b'I', b'F', b'F', ..] => {
            start.get(12..16) == Some(b"VP8X") && start[16..].get(4).is_some_and(|flags| flags & 2 != 0)
        }
        _ => false,
    };
    is_animated || tiff::has_pages(encoded)
}

fn header(encoded: &[u8]) -> Result<ImageHeader, String> {
    try_decode(|| {
        if tiff_samples::needs_conversion(encoded) {
            let image = tiff_samples::decode(encoded)?;
            let (height, width) = (image.height() as usize, image.width() as usize);
            // The result is either 8-bit colour or 16-bit grey.
            let coloured = image.color().has_color();
            return Ok(ImageHeader { height, width, coloured, deep: !coloured });
        }
        let palette = TiffPalette::parse(encoded);
        let (decoder, orientation) = decoder(palette.as_ref().map_or(encoded, |palette| &palette.as_grey))?;
        let (width, height) = decoder.dimensions();
        let lies = matches!(
            orientation,
            Orientation::Rotate90
                | Orientation::Rotate270
                | Orientation::Rotate90FlipH
                | Orientation::Rotate270FlipH
        );
        let (width, height) = if lies { (height, width) } else { (width, height) };
        let colour = decoder.color_type();
        let deep = colour.bytes_per_pixel() > colour.channel_count();
        let coloured = if stores_grey_as_colour(encoded) {
            open(encoded)?.color().has_color()
        } else {
            colour.has_color() || palette.is_some()
        };
        Ok(ImageHeader { height: height as usize, width: width as usize, coloured, deep })
    })
}

/// Returns whether the format stores greyscale as colour (BMP, GIF and WebP), so that only the pixels show
/// which it is.
fn stores_grey_as_colour(encoded: &[u8]) -> bool {
    matches!(image::guess_format(encoded), Ok(ImageFormat::Bmp | ImageFormat::Gif | ImageFormat::WebP))
}

/// Decodes an image, restoring greyscale if the file format stored it as colour.
fn open(encoded: &[u8]) -> Result<DynamicImage, String> {
    let image = upright(encoded)?;
    let grey = image.as_rgb8().filter(|_| stores_grey_as_colour(encoded)).and_then(|pixels| {
        let greys = pixels.pixels().map(|Rgb([r, g, b])| (r == g && g == b).then_some(*r));
        image::GrayImage::from_raw(pixels.width(), pixels.height(), greys.collect::<Option<_>>()?)
    });
    Ok(grey.map_or(image, DynamicImage::from))
}

/// Decodes an image, applies its orientation and composites any transparency over white.
fn upright(encoded: &[u8]) -> Result<DynamicImage, String> {
    if tiff_samples::needs_conversion(encoded) {
        return tiff_samples::decode(encoded);
    }
    if jpeg::is_truncated(encoded) {
        return Err("the JPEG file is truncated".into());
    }
    let palette = TiffPalette::parse(encoded);
    let (decoder, orientation) = decoder(palette.as_ref().map_or(encoded, |palette| &palette.as_grey))?;
    let mut image = DynamicImage::from_decoder(decoder).map_err(|e| e.to_string())?;
    if let Some(floats) = image.as_flat_samples_f32() {
        tiff_samples::check_floats(floats.samples)?;
    }
    if let Some(palette) = palette {
        image = palette.paint(&image.into_luma8()).into();
    }
    image.apply_orientation(orientation);
    if !image.color().has_alpha() {
        return Ok(image);
    }
    if is_deep(&image) {
        let coloured = image.color().has_color();
        let mut pixels = image.into_rgba16();
        for pixel in pixels.pixels_mut() {
            let alpha = u64::from(pixel[3]);
            for at in 0..3 {
                let over = u64::from(pixel[at]) * alpha + 65_535 * (65_535 - alpha);
                pixel[at] = ((over + 32_767) / 65_535) as u16;
            }
            pixel[3] = u16::MAX;
        }
        let image = DynamicImage::ImageRgba16(pixels);
        return Ok(if coloured { image.into_rgb16().into() } else { image.into_luma16().into() });
    }
    let coloured = image.color().has_color();
    let mut pixels = image.into_rgba8();
    for pixel in pixels.pixels_mut() {
        let alpha = u32::from(pixel[3]);
        for at in 0..3 {
            pixel[at] = ((u32::from(pixel[at]) * alpha + 255 * (255 - alpha) + 127) / 255) as u8;
        }
        pixel[3] = u8::MAX;
    }
    if coloured {
        return Ok(DynamicImage::ImageRgba8(pixels).into_rgb8().into());
    }
    // The three channels are equal, so take the first. A weighted mean could be off by one.
    let (width, height) = pixels.dimensions();
    let grey = pixels.pixels().map(|pixel| pixel[0]).collect();
    let grey = image::GrayImage::from_raw(width, height, grey).ok_or("no pixel")?;
    Ok(grey.into())
}

impl DecodeFormat {
    /// Returns the format that a schema specifies.
    pub(crate) fn from_schema(schema: &ImageSchema) -> Self {
        let ImageSchema { channels, height, width, fit, bits, .. } = *schema;
        Self { shape: ImageShape { channels, height, width }, fit, bits }
    }

    /// Determines the common format of a set of images. `size` is the height and width to scale them to, if
    /// any.
    pub(crate) fn from_images(
        images: &dyn EncodedImages,
        size: Option<ImageSize>,
        fit: ImageFit,
        bits: Option<u8>,
    ) -> Result<Self, DataError> {
        let read = |index| Ok((index, header(&images.bytes(index)?)));
        let headers: Vec<(usize, Result<ImageHeader, String>)> =
            (0..images.len()).into_par_iter().map(read).collect::<Result<_, DataError>>()?;
        let sound: Vec<(usize, ImageHeader)> =
            headers.iter().filter_map(|(index, header)| Some((*index, *header.as_ref().ok()?))).collect();
        let Some((_, first)) = sound.first() else {
            let problem = headers.into_iter().next().and_then(|(_, header)| header.err());
            return Err(images.error_at(0, problem.unwrap_or_else(|| "no image".into()), expected()));
        };
        let mut sizes: BTreeMap<(usize, usize), usize> = BTreeMap::new();
        for (_, header) in &sound {
            *sizes.entry((header.height, header.width)).or_default() += 1;
        }
        let (height, width) = match size {
            Some(size) => size.rows_and_columns(),
            None if sizes.len() == 1 => (first.height, first.width),
            None => {
                let each = sizes.iter().take(LISTED).map(|((h, w), count)| format!("{h}×{w}: {count}"));
                let each = each.collect::<Vec<_>>().join(", ");
                let more = if sizes.len() > LISTED { ", …" } else { "" };
                let problem = format!("the images have {} sizes ({each}{more})", sizes.len());
                let expected = "one size (rows × columns), or `size` to scale them to, e.g. `size = 224`";
                return Err(images.error_at(sound[0].0, problem, expected.into()));
            }
        };
        let deep: Vec<usize> =
            sound.iter().filter(|(_, header)| header.deep).map(|(index, _)| *index).collect();
        let bits = match bits {
            Some(bits) => bits,
            None if deep.is_empty() => 8,
            None => used_bits(images, &deep)?,
        };
        let channels = if sound.iter().any(|(_, header)| header.coloured) { 3 } else { 1 };
        Ok(Self { shape: ImageShape { channels, height, width }, fit, bits })
    }

    /// Decodes an image to planar bytes in this format.
    pub(crate) fn decode_planes(&self, encoded: &[u8]) -> Result<Vec<u8>, String> {
        try_decode(|| {
            let image = self.scaled(open(encoded)?);
            let interleaved: Vec<u8> = match (self.shape.channels, is_deep(&image)) {
                (1, false) => image.into_luma8().into_raw(),
                (1, true) => to_eight_bits(&image.into_luma16(), self.bits)?,
                (_, false) => image.into_rgb8().into_raw(),
                (_, true) => to_eight_bits(&image.into_rgb16(), self.bits)?,
            };
            let channels = self.shape.channels;
            if channels == 1 {
                return Ok(interleaved);
            }
            let plane = |channel: usize| interleaved.chunks_exact(channels).map(move |pixel| pixel[channel]);
            Ok((0..channels).flat_map(plane).collect())
        })
    }

    fn scaled(&self, image: DynamicImage) -> DynamicImage {
        let width = self.shape.width as u32;
        let height = self.shape.height as u32;
        if (image.width(), image.height()) == (width, height) {
            return image;
        }
        let ratios = [width, height].into_iter().zip([image.width(), image.height()]);
        let ratios: Vec<f64> = ratios.map(|(to, from)| f64::from(to) / f64::from(from.max(1))).collect();
        let by = |scale: f64| {
            let side = |from: u32| ((f64::from(from) * scale).round() as u32).max(1);
            image.resize_exact(side(image.width()), side(image.height()), FilterType::Triangle)
        };
        match self.fit {
            ImageFit::Stretch => image.resize_exact(width, height, FilterType::Triangle),
            ImageFit::Crop => {
                let image = by(ratios[0].max(ratios[1]));
                let image = if image.width() < width || image.height() < height {
                    image.resize_exact(
                        image.width().max(width),
                        image.height().max(height),
                        FilterType::Triangle,
                    )
                } else {
                    image
                };
                image.crop_imm((image.width() - width) / 2, (image.height() - height) / 2, width, height)
            }
            ImageFit::Pad => {
                let image = by(ratios[0].min(ratios[1]));
                let mut ground = DynamicImage::new(width, height, image.color());
                let place = |to: u32, from: u32| i64::from(to.saturating_sub(from) / 2);
                let x = place(width, image.width());
                let y = place(height, image.height());
                image::imageops::overlay(&mut ground, &image, x, y);
                ground
            }
        }
    }
}

fn expected() -> String {
    "a PNG, JPEG, TIFF, BMP, GIF or WebP image".to_owned()
}

/// Returns the bit depth of the images in `deep`.
fn used_bits(images: &dyn EncodedImages, deep: &[usize]) -> Result<u8, DataError> {
    let depth = |index: &usize| Ok(bit_depth::used_bits(&images.bytes(*index)?));
    let depths: Vec<Option<u8>> = deep.par_iter().map(depth).collect::<Result<_, DataError>>()?;
    Ok(depths.into_iter().flatten().max().unwrap_or(8))
}

/// Decodes all images in parallel, skipping corrupt ones. If more than a tenth are corrupt, returns the error
/// of the first.
pub(crate) fn decode_all(
    images: &dyn EncodedImages,
    frame: DecodeFormat,
) -> Result<DecodedImages, DataError> {
    Ok(decode_like(images, frame, None)?.expect("decoding without a reference always returns images"))
}

/// Decodes all images in parallel without skipping any. An unreadable image is black and listed in `damaged`.
pub(crate) fn decode_keeping_positions(
    images: &dyn EncodedImages,
    frame: DecodeFormat,
) -> Result<DecodedImages, DataError> {
    let mut pixels = allocate(images, frame)?;
    let decode = |(index, slot): (usize, &mut [u8])| {
        let bytes = images.bytes(index).map_err(|error| error.to_string());
        let planes = bytes.and_then(|bytes| frame.decode_planes(&bytes));
        planes.map(|planes| slot.copy_from_slice(&planes)).err().map(|problem| (index, problem))
    };
    let damaged =
        pixels.par_chunks_exact_mut(frame.shape.len().max(1)).enumerate().filter_map(decode).collect();
    Ok(DecodedImages { kept: (0..images.len()).collect(), pixels, damaged, several: 0 })
}

/// Zeroed memory for the pixels of all images.
fn allocate(images: &dyn EncodedImages, frame: DecodeFormat) -> Result<Vec<u8>, DataError> {
    let total = images.len().checked_mul(frame.shape.len().max(1)).filter(|&n| n <= MOST);
    total.map(|total| vec![0; total]).ok_or_else(|| {
        let problem = format!("{} images of {}", images.len(), frame.shape);
        images.error_at(0, problem, format!("at most {MOST} bytes of pixels"))
    })
}

/// Decodes the images in a single pass, assuming that all have the format of the first. Returns `None` if one
/// differs or has more than 8 bits per sample. The caller must then inspect them all with [`DecodeFormat::from_images`].
pub(crate) fn decode_if_uniform(
    images: &dyn EncodedImages,
    size: Option<ImageSize>,
    fit: ImageFit,
) -> Result<Option<(DecodeFormat, DecodedImages)>, DataError> {
    if images.len() == 0 {
        return Ok(None);
    }
    let Some(first) = header(&images.bytes(0)?).ok().filter(|first| !first.deep) else { return Ok(None) };
    let (height, width) = size.map_or((first.height, first.width), ImageSize::rows_and_columns);
    let shape = ImageShape { channels: if first.coloured { 3 } else { 1 }, height, width };
    if images.len().checked_mul(shape.len()).is_none_or(|bytes| bytes > MOST) {
        // The first image may be larger than the rest, so this is not yet an error.
        return Ok(None);
    }
    let frame = DecodeFormat { shape, fit, bits: 8 };
    let required = if size.is_some() { ImageHeader { height: 0, width: 0, ..first } } else { first };
    Ok(decode_like(images, frame, Some(required))?.map(|decoded| (frame, decoded)))
}

/// Decodes the images. Returns `None` if one does not match `required`, in which a height of 0 matches any size.
fn decode_like(
    images: &dyn EncodedImages,
    frame: DecodeFormat,
    required: Option<ImageHeader>,
) -> Result<Option<DecodedImages>, DataError> {
    let length = frame.shape.len().max(1);
    let mut pixels = allocate(images, frame)?;
    let slots = pixels.par_chunks_exact_mut(length).enumerate();
    let has_other = AtomicBool::new(false);
    let several = AtomicUsize::new(0);
    let is_like = |bytes: &[u8]| {
        let Some(required) = required else { return true };
        // Treat a corrupt header as a match, so that decoding reports the error.
        let is_other = header(bytes).is_ok_and(|found| !found.is_like(required));
        has_other.fetch_or(is_other, Ordering::Relaxed);
        !is_other
    };
    let fill = |(index, slot): (usize, &mut [u8])| {
        if has_other.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let bytes = images.bytes(index)?;
        if !is_like(&bytes) {
            return Ok(None);
        }
        several.fetch_add(usize::from(has_several(&bytes)), Ordering::Relaxed);
        match frame.decode_planes(&bytes) {
            Ok(planes) => {
                slot.copy_from_slice(&planes);
                Ok(None)
            }
            Err(problem) => Ok(Some((index, problem))),
        }
    };
    let damaged: Vec<Option<(usize, String)>> = slots.map(fill).collect::<Result<_, DataError>>()?;
    if has_other.load(Ordering::Relaxed) {
        return Ok(None);
    }
    let damaged: Vec<(usize, String)> = damaged.into_iter().flatten().collect();
    if damaged.len() * DAMAGED > images.len() {
        let (first, problem) = &damaged[0];
        let problem = if damaged.len() == 1 {
            problem.clone()
        } else {
            format!("{problem} ({} unreadable images in total)", damaged.len())
        };
        return Err(images.error_at(*first, problem, expected()));
    }
    let bad: BTreeSet<usize> = damaged.iter().map(|(index, _)| *index).collect();
    let is_kept = |index: &usize| !bad.contains(index);
    let kept: Vec<usize> = (0..images.len()).filter(is_kept).collect();
    if !damaged.is_empty() {
        for (to, &from) in kept.iter().enumerate() {
            pixels.copy_within(from * length..(from + 1) * length, to * length);
        }
        pixels.truncate(kept.len() * length);
    }
    Ok(Some(DecodedImages { kept, pixels, damaged, several: several.into_inner() }))
}
