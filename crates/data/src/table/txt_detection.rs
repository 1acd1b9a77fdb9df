//! Detects tables in `.txt` files, as spreadsheets save them under "Unicode text" or "text (tab delimited)".
//!
//! A `.txt` file is assumed to be prose, so tabs alone are not enough. Files of sentence pairs have tabs too,
//! and sometimes a leading number.

use super::{decoding::decode, layout};
use std::{fs::File, io::Read, path::Path};

/// Number of leading bytes inspected.
const HEAD: u64 = 64 << 10;
/// Minimum number of rows in a table, including the header.
const ROWS: usize = 3;
/// Minimum number of numeric columns in a table.
const NUMBERS: usize = 2;

/// Returns whether a `.txt` file is a table: all rows have the same width, and several columns are numeric.
pub(crate) fn is_table(path: &Path) -> std::io::Result<bool> {
    let mut head = Vec::new();
    File::open(path)?.take(HEAD).read_to_end(&mut head)?;
    if head.len() as u64 == HEAD {
        // Drop the last line, which may end in the middle of a character. For UTF-16, keep an even number of
        // bytes.
        let end = memchr::memrchr(b'\n', &head).unwrap_or(0);
        let is_wide = head.starts_with(&[0xff, 0xfe]) || head.starts_with(&[0xfe, 0xff]);
        head.truncate(if is_wide { end & !1 } else { end });
    }
    Ok(decode(head, None).is_ok_and(|(text, _)| has_columns(&text)))
}

fn has_columns(text: &str) -> bool {
    let rows: Result<Vec<csv::StringRecord>, _> =
        layout::reader(text.as_bytes(), b'\t').into_records().collect();
    let Ok(rows) = rows else { return false };
    let width = rows.first().map_or(0, csv::StringRecord::len);
    if rows.len() < ROWS || rows.iter().any(|row| row.len() != width) {
        return false;
    }
    let is_number = |column: &usize| {
        let mut cells =
            rows[1..].iter().map(|row| &row[*column]).filter(|cell| !cell.trim().is_empty()).peekable();
        cells.peek().is_some() && cells.all(layout::is_number)
    };
    (0..width).filter(is_number).count() >= NUMBERS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_distinguished_from_texts_with_tabs() {
        let row = |at: usize| format!("{at}\t{},5\t\"{}\"\r\n", at * 7 % 50, ["böse", "gut"][at % 2]);
        let table = |rows: usize| format!("Nr\tCRP\tBefund\r\n{}", (0..rows).map(row).collect::<String>());
        let wide = |text: &str, number: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(number).collect()
        };
        let pairs = "1\tGo.\tVa !\n2\tHi.\tSalut !\n3\tRun!\tCours !\n";
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.txt");
        for (bytes, expected) in [
            (table(20).into_bytes(), true),
            (wide(&table(20), u16::to_le_bytes), true),
            (wide(&table(20), u16::to_be_bytes), true),
            (table(9_000).into_bytes(), true),
            (wide(&table(9_000), u16::to_le_bytes), true),
            (wide(&table(9_000), u16::to_be_bytes), true),
            (pairs.into(), false),
            (format!("{}and so on\n", table(20)).into_bytes(), false),
            (b"To be, or not to be\n1\t2\n1\t2\n".to_vec(), false),
            (Vec::new(), false),
        ] {
            std::fs::write(&path, &bytes).unwrap();
            let start = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
            assert_eq!(is_table(&path).unwrap(), expected, "{start}");
        }
    }
}
