//! Reads gzip files, and refuses those that expand without end.

use std::io::{Error, ErrorKind, Read, Result};

use flate2::read::MultiGzDecoder;

/// Bytes up to which every file may expand.
const SMALL: u64 = 64 << 20;
/// Most bytes that a packed one may become beyond that; zeros become a thousand, tables and images some ten.
const RATIO: u64 = 500;

/// The content of a gzip file.
#[derive(Debug)]
pub(crate) struct Unpacked<R> {
    decoder: MultiGzDecoder<Counted<R>>,
    bytes: u64,
    /// Whether little of it is in memory at a time, so that it may become as large as it likes.
    in_parts: bool,
}

/// Most bytes that a packed file of this size may become.
pub(crate) fn most_unpacked(packed: u64) -> u64 {
    SMALL.max(packed.saturating_mul(RATIO))
}

/// Whether a file of this size becomes more than any data does.
pub(crate) fn is_endless(packed: u64, unpacked: u64) -> bool {
    unpacked > most_unpacked(packed)
}

/// Complaint about a file that [`is_endless`].
pub(crate) fn too_large() -> String {
    format!("becomes more than {RATIO} times its size when unpacked, as no data do")
}

impl<R: Read> Unpacked<R> {
    pub(crate) fn new(packed: R) -> Self {
        Self { decoder: MultiGzDecoder::new(Counted { source: packed, bytes: 0 }), bytes: 0, in_parts: false }
    }

    /// Unpacks a file that is read in parts.
    pub(crate) fn in_parts(packed: R) -> Self {
        Self { in_parts: true, ..Self::new(packed) }
    }
}

impl<R: Read> Read for Unpacked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let read = self.decoder.read(buffer).map_err(|error| {
            Error::new(error.kind(), format!("the compressed file is cut off or damaged ({error})"))
        })?;
        self.bytes += read as u64;
        if !self.in_parts && is_endless(self.decoder.get_ref().bytes, self.bytes) {
            let said = format!("{}: unpack it first if it is right so", too_large());
            return Err(Error::new(ErrorKind::FileTooLarge, said));
        }
        Ok(read)
    }
}

/// Counts the bytes that were read.
#[derive(Debug)]
struct Counted<R> {
    source: R,
    bytes: u64,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let read = self.source.read(buffer)?;
        self.bytes += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write as _;

    fn packed(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn a_file_that_expands_without_end_is_refused() {
        let member = packed(&vec![b'0'; 16 << 20]);
        let endless = std::iter::repeat_n(member, 16).flatten().collect::<Vec<u8>>();
        let error = std::io::copy(&mut Unpacked::new(&endless[..]), &mut std::io::sink()).unwrap_err();
        assert!(error.to_string().contains("500 times its size"), "{error}");
        let unpacked = std::io::copy(&mut Unpacked::in_parts(&endless[..]), &mut std::io::sink());
        assert_eq!(unpacked.unwrap(), 256 << 20, "as a table that is read in parts may");
    }

    #[test]
    fn a_file_of_several_members_is_read_as_one() {
        let both = [packed(b"one, "), packed(b"two")].concat();
        assert_eq!(std::io::read_to_string(Unpacked::new(&both[..])).unwrap(), "one, two");
    }
}
