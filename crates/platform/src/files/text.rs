//! Reading of user-edited text files, in the encodings that common editors produce.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// Maximum size of a settings file, in bytes.
const SETTINGS_BYTES_MAX: u64 = 64 << 20;

/// Reads a settings file like [`read_text`], after checking its size.
///
/// # Errors
/// Fails if the file is too large, or if `read_text` fails.
pub fn read_settings(path: &Path) -> io::Result<String> {
    refuse_large(path)?;
    read_text(path)
}

/// Checks that a file is not too large to be a settings or key file.
///
/// # Errors
/// Fails if the file is too large or its metadata cannot be read.
pub fn refuse_large(path: &Path) -> io::Result<()> {
    let size = fs::metadata(path)?.len();
    if size <= SETTINGS_BYTES_MAX {
        return Ok(());
    }
    let message = format!("{size} bytes, expected at most {SETTINGS_BYTES_MAX}: is it another file?");
    Err(io::Error::new(ErrorKind::FileTooLarge, message))
}

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark (as written by `>` in Windows PowerShell). The
/// byte order mark is removed.
///
/// # Errors
/// Fails if the file cannot be read or has another encoding. For invalid UTF-8, the error names the line.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let damaged = |text: String| io::Error::new(ErrorKind::InvalidData, text);
    let wide = |number: fn([u8; 2]) -> u16| {
        let numbers: Vec<u16> =
            bytes[2..].as_chunks::<2>().0.iter().map(|pair| number([pair[0], pair[1]])).collect();
        String::from_utf16(&numbers).map_err(|_| damaged("damaged UTF-16: save it as UTF-8".to_owned()))
    };
    match bytes[..] {
        [0xff, 0xfe, ..] => return wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => return wide(u16::from_be_bytes),
        _ => {}
    }
    match String::from_utf8(bytes) {
        Ok(mut text) => {
            if text.starts_with('\u{feff}') {
                text.remove(0);
            }
            Ok(text)
        }
        Err(error) => {
            let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = good.split(|byte| *byte == b'\n').count();
            Err(damaged(format!("line {line} is not UTF-8: save the file as UTF-8")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_every_editor_is_read_or_refused_with_its_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("run.toml");
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            read_text(&path).map_err(|error| error.to_string())
        };
        let text = "name = \"Köln\"\r\n";
        let wide = |number: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(number).collect()
        };
        for bytes in
            [text.into(), ["\u{feff}", text].concat().into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)]
        {
            assert_eq!(read(&bytes).as_deref(), Ok(text));
        }
        assert_eq!(read(b"a\nK\xf6ln\n"), Err("line 2 is not UTF-8: save the file as UTF-8".to_owned()));
        assert!(read(b"\xff\xfe\x00\xd8").is_err());
    }

    #[test]
    fn a_file_that_is_too_large_for_settings_is_not_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 40).unwrap();
        let refusal = read_settings(file.path()).unwrap_err().to_string();
        assert_eq!(refusal, "1099511627776 bytes, expected at most 67108864: is it another file?");
    }
}
