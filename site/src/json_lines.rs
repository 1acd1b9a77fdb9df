//! Appends to JSON Lines files whose last line a crash may have cut off.

use platform::fs::{FileExt, truncate_appended};
use serde::Serialize;
use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

/// Appends one line with a single write, after removing an incomplete last line. `mode` applies to a new file.
pub fn append(path: &Path, mode: u32, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    let mut file = platform::access::open_for_appending(path, mode)?;
    let length = file.metadata()?.len();
    let complete = line_start(&file, length)?;
    if complete < length {
        truncate_appended(&file, path, complete)?;
    }
    file.write_all(&line)
}

/// Returns the offset after the last line break before `end`, or 0 if there is none.
fn line_start(file: &File, mut end: u64) -> io::Result<u64> {
    let mut block = [0; 512];
    while end > 0 {
        let start = end.saturating_sub(block.len() as u64);
        let block = &mut block[..(end - start) as usize];
        file.read_exact_at(block, start)?;
        if let Some(at) = block.iter().rposition(|byte| *byte == b'\n') {
            return Ok(start + at as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_incomplete_last_line_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lines");
        let long = "7".repeat(2_000);
        for (before, after) in
            [("", "2\n"), ("1\n", "1\n2\n"), (&long, "2\n"), (&format!("1\n{long}"), "1\n2\n")]
        {
            fs::write(&path, before).unwrap();
            append(&path, platform::files::SHARED, &2).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), after);
        }
    }
}
