//! Plain-text tables and human-readable formatting of numbers, sizes and times. Control characters in
//! cells are escaped, because cells hold names from data files.

use spec::escape_control_characters as escape;

/// Formats rows under a heading. Columns that contain only numbers are right-aligned.
pub fn table(heading: &[&str], rows: &[Vec<String>]) -> String {
    let cell = |row: &[String], column: usize| row.get(column).map_or_else(String::new, |cell| escape(cell));
    let heading: Vec<String> = heading.iter().map(|name| escape(name)).collect();
    let columns: Vec<(usize, bool)> = (0..heading.len())
        .map(|column| {
            let cells = || rows.iter().map(|row| cell(row, column));
            let width = cells().map(|c| c.chars().count()).chain([heading[column].chars().count()]).max();
            (width.unwrap_or(0), !rows.is_empty() && cells().all(|c| is_number(&c)))
        })
        .collect();
    let line = |cells: &dyn Fn(usize) -> String| {
        let parts = columns.iter().enumerate().map(|(i, &(width, right))| {
            let text = cells(i);
            if right { format!("{text:>width$}") } else { format!("{text:<width$}") }
        });
        parts.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    let head = std::iter::once(line(&|i| heading[i].clone()));
    head.chain(rows.iter().map(|row| line(&|i| cell(row, i)))).collect::<Vec<_>>().join("\n")
}

/// Formats name and value pairs, one per line.
pub fn pairs(rows: &[(&str, String)]) -> String {
    let rows: Vec<(String, String)> =
        rows.iter().map(|(name, value)| (escape(name), escape(value))).collect();
    let width = rows.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    rows.iter().map(|(name, value)| format!("{name:<width$}  {value}")).collect::<Vec<_>>().join("\n")
}

fn is_number(cell: &str) -> bool {
    cell.is_empty() || cell == "–" || cell.starts_with(|c: char| c.is_ascii_digit() || c == '-')
}

/// Formats the best round and its metric value.
pub fn best(round: u64, metric: &str, value: f64) -> String {
    let value = if metric == "accuracy" {
        percent(value)
    } else if (f64::MIN_POSITIVE..5e-5).contains(&value.abs()) {
        format!("{value:.2e}")
    } else {
        format!("{value:.4}")
    };
    format!("round {round}, {metric} {value}")
}

/// Formats an integer with thousands separators.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let apart = |at: usize| at > 0 && (digits.len() - at).is_multiple_of(3);
    digits
        .chars()
        .enumerate()
        .flat_map(|(at, digit)| apart(at).then_some(',').into_iter().chain([digit]))
        .collect()
}

/// Formats a count with a singular or plural noun: `1 round`, `2 rounds`.
pub fn pluralise(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Formats a byte count with decimal units (kB, MB, GB or TB).
pub fn bytes(count: u64) -> String {
    let mut value = count as f64;
    for unit in ["B", "kB", "MB", "GB"] {
        if value < 999.5 {
            return if unit == "B" { format!("{count} B") } else { format!("{value:.1} {unit}") };
        }
        value /= 1000.0;
    }
    format!("{value:.1} TB")
}

/// Formats an elapsed time, such as `5 min ago`.
pub fn ago(milliseconds: u64) -> String {
    let seconds = milliseconds as f64 / 1000.0;
    for (unit, length) in [("d", 86_400.0), ("h", 3600.0), ("min", 60.0)] {
        if seconds >= 2.0 * length {
            return format!("{:.0} {unit} ago", (seconds / length).floor());
        }
    }
    format!("{seconds:.1} s ago")
}

/// Formats a Unix timestamp in seconds as a UTC date and time.
pub fn instant(seconds: u64) -> String {
    let at = i64::try_from(seconds).ok().and_then(|s| time::OffsetDateTime::from_unix_timestamp(s).ok());
    at.map_or_else(
        || seconds.to_string(),
        |at| {
            let date = at.date();
            let h = at.hour();
            let m = at.minute();
            let s = at.second();
            format!("{date} {h:02}:{m:02}:{s:02}Z")
        },
    )
}

/// Formats a fraction as a percentage.
pub fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

/// Formats a value with `show`, or returns a dash if it is `None`.
pub fn or_dash<T>(value: Option<T>, show: impl Fn(T) -> String) -> String {
    value.map_or_else(|| "–".to_owned(), show)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_before_columns_are_aligned() {
        let rows = vec![vec!["a\nb".into(), "x".into()]];
        assert_eq!(table(&["\t", "n"], &rows), "\\t    n\na\\nb  x");
        assert_eq!(pairs(&[("\r", "\u{1b}".into())]), r"\r  \u{1b}");
    }

    #[test]
    fn numbers_align_right_and_text_aligns_left() {
        let rows = vec![vec!["a".into(), "9".into()], vec!["long".into(), "100".into()]];
        assert_eq!(table(&["name", "n"], &rows), "name    n\na       9\nlong  100");
    }

    #[test]
    fn byte_counts_are_formatted_with_units() {
        let words =
            [(0, "0 B"), (999, "999 B"), (1_000, "1.0 kB"), (1_740_000, "1.7 MB"), (5_000_000_000, "5.0 GB")];
        for (count, want) in words {
            assert_eq!(bytes(count), want);
        }
    }
}
