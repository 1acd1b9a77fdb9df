//! Decompresses a file and decodes its bytes to text.
//!
//! Text that is not UTF-8 is read as Windows-1252 only if every word looks Western European. A wrong code
//! page would silently corrupt category and class names.

use super::content::TableFormat;
use crate::{
    DataError, DatabaseSource,
    database::snapshot_head,
    foreign_formats::ForeignFormat,
    gzip::LimitedGzipReader,
    table::{TableOptions, TableReadError, parsing::chunks},
};
use encoding_rs::{Encoding, KOI8_R, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1251, WINDOWS_1252};
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Maximum size in bytes of a file that must be read whole, such as a workbook or text that is not UTF-8.
const LARGEST: u64 = 4 << 30;
/// First bytes of a gzip file.
pub(in crate::table) const GZIP: [u8; 2] = [0x1f, 0x8b];
/// Number of leading bytes used to detect the file format.
const HEAD: u64 = 256 << 10;

/// Values that the key `separator` may have.
pub(in crate::table) const SEPARATORS: &str = ",;\t| ";
/// Values that the key `decimal` may have.
pub(in crate::table) const DECIMALS: &str = ".,";

/// Validates the value of the key `separator` or `decimal`.
pub(in crate::table) fn validate_character(
    key: &'static str,
    mark: Option<char>,
    allowed: &str,
) -> Result<Option<u8>, TableReadError> {
    match mark {
        Some(mark) if !allowed.contains(mark) => {
            Err(TableReadError::new(key, format!("`{key} = {mark:?}`: expected one of {allowed:?}")))
        }
        mark => Ok(mark.map(|mark| mark as u8)),
    }
}

/// Validates the value of the key `encoding`.
pub(in crate::table) fn encoding_named(name: &str) -> Result<&'static Encoding, TableReadError> {
    Encoding::for_label(name.as_bytes())
        .ok_or_else(|| TableReadError::new("encoding", format!("`encoding = \"{name}\"` is not known")))
}

/// Decompresses gzip data. Other data is returned unchanged.
pub(in crate::table) fn decompress(bytes: Vec<u8>) -> Result<Vec<u8>, TableReadError> {
    if !bytes.starts_with(&GZIP) {
        return Ok(bytes);
    }
    let mut out = Vec::new();
    let read = LimitedGzipReader::new(&bytes[..]).take(LARGEST + 1).read_to_end(&mut out);
    match read.map_err(|error| TableReadError::new("damaged", error.to_string()))? as u64 {
        0..=LARGEST => Ok(out),
        _ => Err(too_large()),
    }
}

fn too_large() -> TableReadError {
    let message = format!(
        "is larger than {} GiB, the limit except for UTF-8 training data without `encoding`: save it as UTF-8 text, or \
         split it",
        LARGEST >> 30
    );
    TableReadError::new("size", message)
}

/// Reads a whole file, unless it exceeds `LARGEST`.
pub(crate) fn read_whole(path: &Path) -> Result<Vec<u8>, DataError> {
    let size = std::fs::metadata(path).map_err(DataError::read(path))?.len();
    if size > LARGEST {
        return Err(DataError::table(path)(too_large()));
    }
    if let Some(format) = ForeignFormat::from_name(path)
        && crate::table::read_head(path, HEAD)
            .is_ok_and(|head| head.contains(&0) && TableFormat::from_head(&head) == TableFormat::Text)
    {
        return Err(format.error(path));
    }
    std::fs::read(path).map_err(DataError::read(path))
}

/// A UTF-8 text file, optionally gzipped, that can be streamed in chunks.
pub(in crate::table) struct TextFile<'a> {
    path: &'a Path,
    is_packed: bool,
    snapshot_types: Option<Vec<usize>>,
    /// Length of the byte order mark, or of the first line of a snapshot.
    mark: u64,
}

impl<'a> TextFile<'a> {
    /// Inspects the start of a file. Returns `None` if the file cannot be streamed and must be read whole.
    pub(in crate::table) fn find(path: &'a Path, keys: &TableOptions) -> io::Result<Option<Self>> {
        if keys.encoding.is_some() || DatabaseSource::new(path, keys).is_some() {
            return Ok(None);
        }
        let mut start = Vec::new();
        File::open(path)?.take(GZIP.len() as u64).read_to_end(&mut start)?;
        let mut file = Self { path, is_packed: start == GZIP, snapshot_types: None, mark: 0 };
        let mut head = Vec::new();
        if file.reader()?.take(HEAD).read_to_end(&mut head).is_err() {
            // The caller then reads the whole file, which reports the error.
            return Ok(None);
        }
        if let Some((length, texts)) = snapshot_head(&head) {
            return Ok(Some(Self { snapshot_types: Some(texts), mark: length as u64, ..file }));
        }
        let marked = Encoding::for_bom(&head);
        file.mark = marked.map_or(0, |(_, length)| length as u64);
        let is_other = marked.is_some_and(|(encoding, _)| encoding != UTF_8);
        // Old Macs end lines with CR alone.
        let is_odd = head.contains(&b'\r') && !head.contains(&b'\n');
        let is_text =
            !is_other && !is_odd && !head.contains(&0) && TableFormat::from_head(&head) == TableFormat::Text;
        Ok(is_text.then_some(file))
    }

    fn reader(&self) -> io::Result<Box<dyn Read + Send>> {
        let file = File::open(self.path)?;
        Ok(if self.is_packed { Box::new(LimitedGzipReader::streaming(file)) } else { Box::new(file) })
    }
}

impl chunks::TextSource for TextFile<'_> {
    fn snapshot_types(&self) -> Option<Vec<usize>> {
        self.snapshot_types.clone()
    }

    fn open(&self) -> Result<Box<dyn Read + Send + '_>, TableReadError> {
        let open = || -> io::Result<_> {
            let mut reader = self.reader()?;
            io::copy(&mut reader.by_ref().take(self.mark), &mut io::sink())?;
            Ok(reader)
        };
        open().map_err(|error| TableReadError::new("damaged", error.to_string()))
    }
}

/// Whether a text begins with a byte order mark.
pub(in crate::table) fn has_bom(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some()
}

/// Decodes text, detecting the encoding unless it is `named`. Also returns a note if the encoding was
/// guessed.
pub(crate) fn decode(
    bytes: Vec<u8>,
    named: Option<&str>,
) -> Result<(String, Option<String>), TableReadError> {
    if bytes.starts_with(&[0xff, 0xfe, 0, 0]) || bytes.starts_with(&[0, 0, 0xfe, 0xff]) {
        return Err(TableReadError::new("encoding", "is UTF-32; save it as UTF-8"));
    }
    if let Some((encoding, _)) = Encoding::for_bom(&bytes) {
        let (text, _, bad) = encoding.decode(&bytes);
        return if bad { Err(broken(encoding.name())) } else { Ok((text.into_owned(), None)) };
    }
    if let Some(name) = named {
        return all_of(encoding_named(name)?, &bytes, name);
    }
    let head = &bytes[..bytes.len().min(4096) & !1];
    let zeros =
        |odd: usize| head.iter().skip(odd).step_by(2).filter(|&&b| b == 0).count() * 10 > head.len() * 3;
    for (odd, encoding) in [(1, UTF_16LE), (0, UTF_16BE)] {
        if zeros(odd) && !zeros(1 - odd) {
            return all_of(encoding, &bytes, "UTF-16");
        }
    }
    if head.contains(&0) {
        return Err(TableReadError::new("damaged", "contains null bytes, so it is not text"));
    }
    match String::from_utf8(bytes) {
        Ok(text) => Ok((text, None)),
        Err(other) => guess(other.as_bytes()),
    }
}

fn all_of(
    encoding: &'static Encoding,
    bytes: &[u8],
    name: &str,
) -> Result<(String, Option<String>), TableReadError> {
    let (text, bad) = encoding.decode_without_bom_handling(bytes);
    if bad { Err(broken(name)) } else { Ok((text.into_owned(), None)) }
}

/// Decodes text that is not UTF-8 as Windows-1252, if that is plausible.
fn guess(bytes: &[u8]) -> Result<(String, Option<String>), TableReadError> {
    // Mostly valid UTF-8 with a few corrupt bytes must not be mistaken for another encoding.
    let letters: usize =
        bytes.utf8_chunks().map(|chunk| chunk.valid().chars().filter(|c| !c.is_ascii()).count()).sum();
    let damaged = bytes.utf8_chunks().filter(|chunk| !chunk.invalid().is_empty()).count();
    if letters >= 4 * damaged {
        let line = bytes.utf8_chunks().next().map_or(0, |chunk| chunk.valid().matches('\n').count()) + 1;
        return Err(TableReadError::new(
            "encoding",
            format!(
                "line {line} holds a byte that is not UTF-8, although the rest is: correct it, or set `encoding`"
            ),
        ));
    }
    let (text, _) = WINDOWS_1252.decode_without_bom_handling(bytes);
    let word = check_western_european(&text).map_err(|word| {
        let message = format!(
            "is not UTF-8, and `{word}` shows that it is not Windows-1252 either; save it as UTF-8, or set \
             `encoding`, e.g. \"{}\"",
            suggest_encoding(bytes)
        );
        TableReadError::new("encoding", message)
    })?;
    Ok((text.into_owned(), Some(format!("not UTF-8, read as Windows-1252 (`{word}`)"))))
}

/// Suggests an encoding for text that is not Western European. Prefers a Cyrillic encoding if it yields
/// plausible words.
fn suggest_encoding(bytes: &[u8]) -> &'static str {
    let cyrillic = |encoding: &'static Encoding| {
        let (text, _) = encoding.decode_without_bom_handling(bytes);
        let mut right = 0;
        let mut words = 0;
        let mut small = 0;
        for word in text.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_ascii()) {
            let is_cyrillic = word.chars().all(|c| ('\u{400}'..'\u{460}').contains(&c));
            // The wrong encoding would put capitals in the middle of words.
            let is_written =
                word.chars().skip(1).all(char::is_lowercase) || word.chars().all(char::is_uppercase);
            words += 1;
            right += usize::from(is_cyrillic && is_written);
            small += word.chars().filter(|c| c.is_lowercase()).count();
        }
        (words > 0 && 10 * right >= 9 * words).then_some((small, encoding.name()))
    };
    let found = [KOI8_R, WINDOWS_1251].into_iter().filter_map(cyrillic).max_by_key(|(small, _)| *small);
    match found {
        Some((_, "KOI8-R")) => "koi8-r",
        Some(_) => "windows-1251",
        None => "windows-1250",
    }
}

fn broken(name: &str) -> TableReadError {
    TableReadError::new(
        "encoding",
        format!("holds bytes that are not {name}; save it as UTF-8, or set `encoding`"),
    )
}

/// Checks that every non-ASCII word looks Western European. Returns the first such word, or as the error the
/// first that does not.
fn check_western_european(text: &str) -> Result<String, String> {
    const LETTERS: &str = "àáâäåæçèéêëìíîïñòóôöøœßùúûüÀÁÂÄÅÆÇÈÉÊËÌÍÎÏÑÒÓÔÖØŒÙÚÛÜ";
    const SIGNS: &str = "€£°µ²³·±×§«»„“”‘’–—…\u{a0}ºª";
    let mut first = None;
    let ends = |c: char| c.is_ascii() && !c.is_ascii_alphabetic();
    for word in text.split(ends).filter(|word| !word.is_ascii()) {
        let chars: Vec<char> = word.chars().collect();
        let foreign = |c: &char| !c.is_ascii() && !LETTERS.contains(*c) && !SIGNS.contains(*c);
        let letter = |c: &char| !c.is_ascii() && LETTERS.contains(*c);
        // A symbol between letters suggests another code page. Three accented letters in a row suggest
        // another alphabet.
        let inside = chars
            .windows(3)
            .any(|w| w[0].is_alphabetic() && "²³·±×§°µºª£".contains(w[1]) && w[2].is_alphabetic());
        if chars.iter().any(foreign) || inside || chars.windows(3).any(|w| w.iter().all(letter)) {
            return Err(word.chars().take(20).collect());
        }
        first.get_or_insert_with(|| word.chars().take(20).collect());
    }
    Ok(first.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggested_encoding_decodes_to_readable_text() {
        for (text, encoding, want) in [
            ("город;диагноз\nПермь;здоров\nТверь;болен\n", WINDOWS_1251, "\"windows-1251\""),
            ("город;диагноз\nПермь;здоров\nТверь;болен\n", KOI8_R, "\"koi8-r\""),
            ("miasto;wynik\nŁódź;zdrów\nGdańsk;chory\n", encoding_rs::WINDOWS_1250, "\"windows-1250\""),
        ] {
            let (bytes, _, _) = encoding.encode(text);
            let refused = decode(bytes.into_owned(), None).unwrap_err().to_string();
            assert!(refused.contains(want), "{}: {refused}", encoding.name());
        }
    }
}
