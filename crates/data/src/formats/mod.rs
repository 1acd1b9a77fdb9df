//! Image data set formats, one per file. To add one, declare its module here, add it to `FORMATS`, and add a
//! variant to [`DataSource`](crate::DataSource).

pub mod cifar_binary;
pub mod idx;
pub mod parquet;

/// Every format, in the order in which detection tries them.
pub(crate) const FORMATS: &[crate::images::ImageDatasetFormat] =
    &[cifar_binary::FORMAT, idx::FORMAT, parquet::FORMAT];
