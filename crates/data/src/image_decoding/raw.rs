//! Decodes one image file and resizes it as Pillow does.

use super::{bit_depth, header, open, resampling::AxisResampler, try_decode};
use crate::{DataError, size_limits};
use std::path::Path;

/// A resampling filter. All but `Nearest` antialias when they shrink an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResizeFilter {
    /// The nearest pixel.
    Nearest,
    /// Linear interpolation.
    Bilinear,
    /// Catmull-Rom interpolation.
    Bicubic,
    /// Lanczos interpolation with three lobes.
    Lanczos,
}

/// Returns the bits that an image file uses, or `None` if it has 8 bits or cannot be read. The depth of a data set is the
/// largest of its images.
pub fn used_bits(path: &Path) -> Option<u8> {
    let encoded = size_limits::read_whole(path, size_limits::IMAGE).ok()?;
    header(&encoded).ok().filter(|header| header.deep).and_then(|_| bit_depth::used_bits(&encoded))
}

/// Decodes an image to interleaved 8-bit RGB or grey samples. Scales it to the size that `scale` returns for its own, but
/// not below `size`, and keeps the central `size` pixels. Sizes are `[height, width]`. Of 16-bit samples, only `bits` are
/// significant.
///
/// # Errors
/// Fails if the file cannot be read, is not a valid image, or has many samples that need more bits.
pub fn decode_with_bits(
    path: &Path,
    size: [u32; 2],
    colour: bool,
    filter: ResizeFilter,
    bits: Option<u8>,
    scale: &dyn Fn([u32; 2]) -> [u32; 2],
) -> Result<Vec<u8>, DataError> {
    let encoded = size_limits::read_whole(path, size_limits::IMAGE)?;
    let decoded = try_decode(|| {
        let image = match (open(&encoded)?, bits) {
            (image, Some(bits)) if bit_depth::is_deep(&image) => {
                let samples = bit_depth::to_eight_bits(&image.to_rgb16(), bits)?;
                image::RgbImage::from_raw(image.width(), image.height(), samples).ok_or("no pixel")?
            }
            (image, _) => image.into_rgb8(),
        };
        let own = [image.height(), image.width()];
        // The weights of ITU-R BT.601, in 16 bits.
        let grey = |pixel: &image::Rgb<u8>| {
            let [red, green, blue] = pixel.0.map(u32::from);
            ((19_595 * red + 38_470 * green + 7_471 * blue + 0x8000) >> 16) as u8
        };
        let (samples, channels) =
            if colour { (image.into_raw(), 3) } else { (image.pixels().map(grey).collect(), 1) };
        let scaled = scale(own);
        let [rows, columns] = [0, 1]
            .map(|axis| AxisResampler::new(own[axis], scaled[axis].max(size[axis]), size[axis], filter));
        // The order of the passes affects the rounding. This is the choice of Pillow 13.
        let [fewer_rows, fewer_columns] = [0, 1].map(|axis| own[axis].saturating_sub(scaled[axis]));
        Ok(if fewer_rows > fewer_columns.saturating_mul(2) {
            columns.apply(&rows.apply(&samples, own[1] as usize * channels), channels)
        } else {
            rows.apply(&columns.apply(&samples, channels), size[1] as usize * channels)
        })
    });
    decoded
        .map_err(|problem| DataError::malformed(path, problem, "a PNG, JPEG, TIFF, BMP, GIF or WebP image"))
}
