//! Encodes the header of a GGUF file, version 3.
//!
//! candle's writer needs all tensors in memory. Here the header is built from their shapes, and the data follows.

use crate::tensor_file::Dtype;

/// The data of each tensor starts at a multiple of this number of bytes.
const ALIGNMENT: usize = 32;
const VERSION: u32 = 3;

/// A type that can be the value of a metadata key.
pub(super) trait MetadataValue {
    const TYPE_CODE: u32;

    fn append_to(&self, bytes: &mut Vec<u8>);
}

macro_rules! numbers {
    ($($number:ty = $code:literal),*) => {$(
        impl MetadataValue for $number {
            const TYPE_CODE: u32 = $code;

            fn append_to(&self, bytes: &mut Vec<u8>) {
                bytes.extend(self.to_le_bytes());
            }
        }
    )*};
}

numbers!(u32 = 4, i32 = 5, f32 = 6, u64 = 10);

impl MetadataValue for bool {
    const TYPE_CODE: u32 = 7;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(u8::from(*self));
    }
}

impl MetadataValue for str {
    const TYPE_CODE: u32 = 8;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        (self.len() as u64).append_to(bytes);
        bytes.extend(self.as_bytes());
    }
}

impl MetadataValue for String {
    const TYPE_CODE: u32 = str::TYPE_CODE;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        self.as_str().append_to(bytes);
    }
}

impl<T: MetadataValue> MetadataValue for Vec<T> {
    const TYPE_CODE: u32 = 9;

    fn append_to(&self, bytes: &mut Vec<u8>) {
        T::TYPE_CODE.append_to(bytes);
        (self.len() as u64).append_to(bytes);
        for item in self {
            item.append_to(bytes);
        }
    }
}

/// The metadata and the tensor descriptions that have been added so far.
#[derive(Debug, Default)]
pub(super) struct Header {
    metadata: Vec<u8>,
    key_count: u64,
    tensors: Vec<u8>,
    tensor_count: u64,
    data_bytes: u64,
}

impl Header {
    /// Adds a key, which must be new.
    pub(super) fn set<T: MetadataValue + ?Sized>(&mut self, key: &str, value: &T) {
        key.append_to(&mut self.metadata);
        T::TYPE_CODE.append_to(&mut self.metadata);
        value.append_to(&mut self.metadata);
        self.key_count += 1;
    }

    /// Declares the type of most tensors.
    pub(super) fn set_file_type(&mut self, dtype: Dtype) {
        let code: u32 = match dtype {
            Dtype::F32 => 0,
            Dtype::F16 => 1,
            Dtype::Q8 => 7,
            Dtype::Bf16 => 32,
        };
        self.set("general.file_type", &code);
        self.set("general.quantization_version", &2_u32);
    }

    /// Describes the next tensor. `shape` is in row-major order, which is the reverse of the file's.
    pub(super) fn add_tensor(&mut self, name: &str, shape: &[usize], dtype: Dtype) {
        name.append_to(&mut self.tensors);
        (shape.len() as u32).append_to(&mut self.tensors);
        for size in shape.iter().rev() {
            (*size as u64).append_to(&mut self.tensors);
        }
        let code: u32 = match dtype {
            Dtype::F32 => 0,
            Dtype::F16 => 1,
            Dtype::Q8 => 8,
            Dtype::Bf16 => 30,
        };
        code.append_to(&mut self.tensors);
        self.data_bytes.append_to(&mut self.tensors);
        self.data_bytes += dtype.bytes(shape.iter().product()).next_multiple_of(ALIGNMENT) as u64;
        self.tensor_count += 1;
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        let mut bytes = b"GGUF".to_vec();
        VERSION.append_to(&mut bytes);
        self.tensor_count.append_to(&mut bytes);
        self.key_count.append_to(&mut bytes);
        bytes.extend(self.metadata);
        bytes.extend(self.tensors);
        bytes.extend(padding(bytes.len()));
        bytes
    }
}

/// Returns the zeros that follow a header or a tensor of `length` bytes.
pub(super) fn padding(length: usize) -> &'static [u8] {
    &[0; ALIGNMENT][..length.next_multiple_of(ALIGNMENT) - length]
}
