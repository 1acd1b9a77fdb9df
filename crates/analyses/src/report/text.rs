//! A report for people: rounded tables for terminals and pages.

use std::{fmt::Write, ops::Range};

use super::{
    Cell, Report, Table,
    labels::{self, Labels},
};
use crate::{
    AnalysisKind,
    rounding::{align_decimals, compact, shared_decimals, significant, to_spread, with_interval},
};

/// What stands in place of a hidden value.
pub(super) const HIDDEN: &str = "*";
pub(super) const HIDDEN_LEGEND: &str =
    "* is hidden: it describes very few rows, or would reveal a value that does.";
pub(super) const EMPTY: &str = "–";
/// Tables that are too long or too technical for the text report.
const EXPORTED_ONLY: [&str; 7] =
    ["history", super::SPLINES, "curves", "intervals", "covariance", "references", labels::TABLE];

/// A table whose cells are ready to show. They contain no control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisplayTable {
    /// The heading of the table.
    pub title: String,
    /// The heading of each column.
    pub headings: Vec<String>,
    /// Whether each column holds numbers, which are aligned to the right.
    pub is_numeric: Vec<bool>,
    /// The rows, each with one cell for each column.
    pub rows: Vec<Vec<String>>,
}

impl DisplayTable {
    fn write(&self, text: &mut String) {
        let lines = || [&self.headings].into_iter().chain(&self.rows);
        let width = |column: usize| lines().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..self.headings.len()).map(width).collect();
        for line in lines() {
            let start = text.len();
            for ((cell, &width), &is_numeric) in line.iter().zip(&widths).zip(&self.is_numeric) {
                let padding = " ".repeat(width - cell.chars().count());
                text.extend(if is_numeric { [&padding, cell, "  "] } else { [cell, &padding, "  "] });
            }
            text.truncate(start + text[start..].trim_end().len());
            text.push('\n');
        }
    }
}

pub(super) fn display_tables(report: &Report) -> Vec<DisplayTable> {
    if !report.parts.is_empty() {
        let own = report.tables.iter().map(display_table);
        return own.chain(super::models::side_by_side(report)).collect();
    }
    let summary = summary_table(report);
    let merged: &[&str] =
        if summary.is_some() { &["summary", "groups", "differences", "flags"] } else { &[] };
    let is_shown = |table: &&Table| !EXPORTED_ONLY.iter().chain(merged).any(|name| *name == table.name);
    summary
        .into_iter()
        .chain(labels::labelled(report).tables.iter().filter(is_shown).map(display_table))
        .collect()
}

pub(super) fn coverage(report: &Report) -> String {
    let count = |cell: &Cell, what: &str| match cell {
        Cell::Empty => None,
        Cell::Hidden => Some(format!("Rows {what}: very few.")),
        _ => Some(format!("Rows {what}: {}.", show(cell, compact))),
    };
    let sites =
        (!report.sites.is_empty()).then(|| format!("Sites: {}.", printable(&report.sites.join(", "))));
    let used = split_of_trees(report).or_else(|| count(&report.rows_used, "used"));
    let parts = [sites, used, count(&report.rows_left_out, "left out")];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// The rows of trees include those for validation, which a run's summary counts as held out.
fn split_of_trees(report: &Report) -> Option<String> {
    let fit = report.table("fit").filter(|_| report.kind == AnalysisKind::Trees)?;
    match [fit.rows.first()?.get(1)?, fit.rows.get(1)?.get(1)?] {
        [Cell::Count(used), Cell::Count(held_out)] => {
            Some(format!("Rows used: {used}. Rows held out: {held_out}."))
        }
        _ => None,
    }
}

pub(super) fn display_notes(report: &Report) -> Vec<String> {
    let mut cells = report.tables.iter().flat_map(|table| table.rows.iter().flatten());
    let legend = cells.any(|cell| *cell == Cell::Hidden).then(|| HIDDEN_LEGEND.to_owned());
    report.notes.iter().map(|note| printable(note)).chain(legend).collect()
}

pub(super) fn to_text(report: &Report) -> String {
    let mut text = format!("{}\n{}\n", printable(&report.title), report.coverage());
    for (index, table) in report.display_tables().iter().enumerate() {
        text.push('\n');
        if index > 0 {
            let _ = writeln!(text, "{}", table.title);
        }
        table.write(&mut text);
    }
    let notes = report.display_notes();
    if !notes.is_empty() {
        let _ = writeln!(text, "\n{}", notes.join("\n"));
    }
    for (name, part) in report.parts.clone() {
        let _ = write!(text, "\n[{}] {}", printable(&name), part.to_text());
    }
    text
}

/// Escapes the characters that could control a terminal, reorder text or invalidate XML.
pub(crate) fn printable(text: &str) -> String {
    let is_unsafe = |c: char| {
        c.is_control()
            || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{fffe}' | '\u{ffff}')
    };
    text.chars().map(|c| if is_unsafe(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

pub(super) fn show(cell: &Cell, format: impl Fn(f64) -> String) -> String {
    match cell {
        Cell::Empty => EMPTY.to_owned(),
        Cell::Hidden => HIDDEN.to_owned(),
        Cell::Count(count) => count.to_string(),
        Cell::Number(number) => format(*number),
        Cell::Text(text) => printable(text),
    }
}

fn interval(lower: &Cell, upper: &Cell, format: impl Fn(f64) -> String + Copy) -> String {
    if lower.number().is_none() && lower == upper {
        return show(lower, format);
    }
    format!("[{}, {}]", show(lower, format), show(upper, format))
}

/// Returns the columns of each estimate and of the ends of its interval. A bare `lower` follows its estimate.
fn estimates_with_intervals(names: &[&str]) -> Vec<[String; 3]> {
    let triple = |(index, name): (usize, &&str)| {
        let stem = name.strip_suffix("lower")?;
        let estimate = match stem.strip_suffix('_') {
            Some(estimate) => estimate,
            None => *names[..index].iter().rfind(|name| !name.ends_with("std_error"))?,
        };
        Some([estimate.to_owned(), (*name).to_owned(), format!("{stem}upper")])
    };
    names.iter().enumerate().filter_map(triple).collect()
}

/// Formats each cell, and joins each pair of columns `…lower` and `…upper` into one interval.
fn display_table(table: &Table) -> DisplayTable {
    let has_ratio = table.columns.iter().any(|name| name.ends_with("_ratio_lower"));
    let mut shown = DisplayTable {
        title: printable(&table.title),
        headings: Vec::new(),
        is_numeric: Vec::new(),
        rows: vec![Vec::new(); table.rows.len()],
    };
    let has = |name: &str| table.columns.iter().any(|column| column == name);
    let mut names: Vec<&str> = table.columns.iter().map(String::as_str).collect();
    if matches!(table.name.as_str(), "coefficients" | "site_estimates") {
        names.retain(|&name| name != "statistic" && !(has_ratio && matches!(name, "lower" | "upper")));
        names.sort_by_key(|&name| (name == "noise_share", name == "p_value"));
    }
    let triples = estimates_with_intervals(&names);
    for name in names {
        if name.strip_suffix("upper").is_some_and(|stem| has(&format!("{stem}lower"))) {
            continue;
        }
        let upper = name.strip_suffix("lower").map(|stem| format!("{stem}upper")).filter(|upper| has(upper));
        let format: fn(f64) -> String = match name {
            "p_value" => |p| if p < 0.001 { "<0.001".to_owned() } else { format!("{p:.3}") },
            "noise_share" => |share| format!("{:.0}%", 100.0 * share),
            "log_likelihood" | "aic" => |value| format!("{value:.2}"),
            "time" | "median" | "median_lower" | "threshold" | "budget" | "above" | "at_most" => compact,
            _ => significant,
        };
        shown.headings.push(match name {
            _ if upper.is_some() => "95% CI".to_owned(),
            "p_value" => "p".to_owned(),
            "aic" => "AIC".to_owned(),
            _ => printable(&name.replace('_', " ")),
        });
        shown.is_numeric.push((0..table.rows.len()).all(|row| table.cell(row, name).text().is_none()));
        for (row, cells) in shown.rows.iter_mut().enumerate() {
            let cell = table.cell(row, name);
            let texts =
                triples.iter().find(|triple| triple[..2].iter().any(|own| own == name)).and_then(|triple| {
                    let [estimate, lower, upper] = triple.each_ref().map(|own| table.cell(row, own).number());
                    let values = [estimate?, lower?, upper?];
                    Some(if triple[0] == "median" {
                        align_decimals(values.map(|value| (Some(value), compact(value))))
                    } else {
                        with_interval(values, 4)
                    })
                });
            cells.push(match (texts, &upper) {
                (Some([_, lower, upper]), Some(_)) => format!("[{lower}, {upper}]"),
                (Some([estimate, ..]), None) => estimate,
                (None, Some(upper)) => interval(cell, table.cell(row, upper), format),
                (None, None) => show(cell, format),
            });
        }
    }
    shown
}

/// Arranges the result of `describe` with one column for each group.
pub(super) fn summary_table(report: &Report) -> Option<DisplayTable> {
    let summary = report.table("summary").filter(|_| report.kind == AnalysisKind::Describe)?;
    let groups = report.table("groups")?;
    let group_count = groups.rows.len().max(1);
    let of_groups =
        |name: &'static str| (0..group_count).map(move |row| show(groups.cell(row, name), compact));
    let mut labels = Labels::from_report(report);
    let mut headings: Vec<String> = [String::new()]
        .into_iter()
        .chain(of_groups("group").map(|name| printable(&labels.name(&name))))
        .collect();
    let mut rows = vec![["rows".to_owned()].into_iter().chain(of_groups("count")).collect::<Vec<_>>()];
    let differences = report.table("differences");
    headings.extend(differences.map(|_| "SMD".to_owned()));

    // Each block has one row for each group, and describes one numeric column or one level.
    let blocks: Vec<usize> = (0..summary.rows.len()).step_by(group_count).collect();
    let columns = blocks.chunk_by(|&a, &b| summary.cell(a, "column") == summary.cell(b, "column"));
    for (index, blocks) in columns.enumerate() {
        let first_line = rows.len();
        rows.extend(summary_lines(report, summary, blocks, group_count));
        if let Some(differences) = differences {
            let difference = differences.cell(index, "standardised_difference");
            rows[first_line].push(show(difference, |value| format!("{value:.3}")));
        }
    }
    for row in &mut rows {
        row.resize(headings.len(), String::new());
    }
    let is_numeric = (0..headings.len()).map(|column| column > 0).collect();
    Some(DisplayTable { title: printable(&summary.title), headings, is_numeric, rows })
}

/// Returns the table `flags` and a column's first row in it, if the column is a 0/1 flag.
pub(super) fn flag_rows<'a>(report: &'a Report, column: &Cell) -> Option<(&'a Table, usize)> {
    let flags = report.table("flags")?;
    Some((flags, (0..flags.rows.len()).find(|&row| flags.cell(row, "column") == column)?))
}

/// Formats how many rows of a group have a 0/1 flag, whose mean in that group is `mean`.
fn flag_count(flags: &Table, row: usize, mean: &Cell) -> String {
    let count = show(flags.cell(row, "count"), compact);
    match (flags.cell(row, "percent").number(), mean.number()) {
        (Some(percent), _) => format!("{count} ({percent:.1}%)"),
        // The count would reveal a hidden number of missing values.
        (None, Some(mean)) if count == HIDDEN => format!("{count} ({:.1}% of known)", 100.0 * mean),
        _ => count,
    }
}

/// Returns the lines of one column. `blocks` has the first row of each of its blocks.
fn summary_lines(report: &Report, summary: &Table, blocks: &[usize], group_count: usize) -> Vec<Vec<String>> {
    let first = blocks[0];
    let column = show(summary.cell(first, "column"), compact);
    let labelled = |name: &str| printable(&Labels::from_report(report).name(name));
    let name = labelled(&column);
    let line = |label: String, block: usize, cell: &dyn Fn(usize) -> String| -> Vec<String> {
        [label].into_iter().chain((block..block + group_count).map(cell)).collect()
    };
    let deviations = (first..first + group_count).filter_map(|row| summary.cell(row, "sd").number());
    let spread = deviations.fold(0.0, f64::max);
    let precise = |value: f64| to_spread(value, spread).unwrap_or_else(|| significant(value));
    let pair = |row: usize, main: &str, detail: String| match summary.cell(row, main) {
        cell if cell.number().is_some() => format!("{} {detail}", show(cell, precise)),
        cell => show(cell, significant),
    };
    let mut lines = Vec::new();
    if summary.cell(first, "level").text().is_some() {
        for &block in blocks {
            let percent = |row| show(summary.cell(row, "percent"), |value| format!("{value:.1}%"));
            let label = labelled(&format!("{column} = {}", show(summary.cell(block, "level"), compact)));
            lines.push(line(label, block, &|row| pair(row, "count", format!("({})", percent(row)))));
            if summary.columns.iter().any(|column| column == "percent_lower") {
                let bounds = |row| ["percent_lower", "percent_upper"].map(|name| summary.cell(row, name));
                let cell = |row| interval(bounds(row)[0], bounds(row)[1], |value| format!("{value:.1}%"));
                lines.push(line("  95% CI".to_owned(), block, &cell));
            }
        }
    } else if let Some((flags, start)) = flag_rows(report, summary.cell(first, "column")) {
        let cell = |group| flag_count(flags, start + group, summary.cell(first + group, "mean"));
        lines.push(line(labelled(&format!("{column} = 1")), 0, &cell));
    } else {
        let numbers = |names: &[&str]| -> Vec<f64> {
            let cells = (first..first + group_count)
                .flat_map(|row| names.iter().map(move |name| summary.cell(row, name)));
            cells.filter_map(Cell::number).collect()
        };
        // All groups get the same decimals, unless the numbers have intervals or differ only in their last digits.
        let is_ordinary = !summary.columns.iter().any(|column| column == "mean_lower")
            && numbers(&["mean"]).iter().all(|mean| to_spread(*mean, spread).is_none());
        let decimals = |numbers: &[f64]| shared_decimals(numbers).filter(|_| is_ordinary);
        let fixed = |row, name: &str, decimals: usize| {
            show(summary.cell(row, name), |value| format!("{value:.decimals$}"))
        };
        let sd = |row| format!("({})", show(summary.cell(row, "sd"), significant));
        let mean_with_interval = |row: usize| {
            align_decimals(
                ["mean", "mean_lower", "mean_upper"]
                    .map(|name| summary.cell(row, name))
                    .map(|cell| (cell.number(), show(cell, precise))),
            )
        };
        lines.push(line(format!("{name}, mean (SD)"), first, &|row| match (
            summary.cell(row, "mean"),
            decimals(&numbers(&["sd"])),
        ) {
            (Cell::Number(_), Some(decimals)) => {
                format!("{} ({})", fixed(row, "mean", decimals), fixed(row, "sd", decimals))
            }
            (Cell::Number(_), None) => format!("{} {}", mean_with_interval(row)[0], sd(row)),
            (cell, _) => show(cell, significant),
        }));
        if summary.columns.iter().any(|column| column == "mean_lower") {
            let cell = |row| match mean_with_interval(row) {
                [_, lower, upper] if lower == upper && lower.parse::<f64>().is_err() => lower,
                [_, lower, upper] => format!("[{lower}, {upper}]"),
            };
            lines.push(line(format!("{name}, 95% CI of mean"), first, &cell));
        }
        let format = |value: f64| {
            to_spread(value, spread).unwrap_or_else(|| compact(significant(value).parse().unwrap_or(value)))
        };
        let quantile = |row, name: &str| show(summary.cell(row, name), format);
        let is_quantile = |name: &&String| name.starts_with('q') && !name.contains('_');
        let quantiles: Vec<&String> = summary.columns.iter().filter(is_quantile).collect();
        let confidence = |label: String, column: &str| {
            let [lower, upper] = ["lower", "upper"].map(|end| format!("{column}_{end}"));
            let cell = |row| interval(summary.cell(row, &lower), summary.cell(row, &upper), format);
            summary.columns.contains(&lower).then(|| line(label, first, &cell))
        };
        if quantiles == ["q25", "q50", "q75"] {
            let values = numbers(&["q25", "q50", "q75"]);
            let needed =
                |value: &f64| compact(*value).split_once('.').map_or(0, |(_, fraction)| fraction.len());
            let decimals = decimals(&values).min(values.iter().map(needed).max());
            let cell = |row| quartiles(summary, row, decimals, format);
            lines.push(line(format!("{name}, median [Q1, Q3]"), first, &cell));
            for (what, column) in [("median", "q50"), ("Q1", "q25"), ("Q3", "q75")] {
                lines.extend(confidence(format!("{name}, 95% CI of {what}"), column));
            }
        } else {
            for column in quantiles {
                let label = format!("{name}, {}% quantile", printable(&column[1..]));
                lines.push(line(label, first, &|row| quantile(row, column)));
                lines.extend(confidence("  95% CI".to_owned(), column));
            }
        }
    }
    lines.extend(missing_line(report, summary, first..first + group_count, &name));
    lines
}

/// Returns the line of a column's missing values, if any group has some. `rows` is the column's first block.
fn missing_line(report: &Report, summary: &Table, rows: Range<usize>, name: &str) -> Option<Vec<String>> {
    rows.clone().find(|&row| *summary.cell(row, "missing") != Cell::Count(0))?;
    // Allowed text match: a stored report has only its notes.
    let has_rare = summary.cell(rows.start, "level").text().is_some()
        && report.notes.iter().any(|note| note == super::UNLISTED_NOTE);
    let label = format!("{name}, missing{}", if has_rare { " or rare" } else { "" });
    Some([label].into_iter().chain(rows.map(|row| show(summary.cell(row, "missing"), compact))).collect())
}

/// Formats a group's median and quartiles. Without `decimals`, they get as many as the longest of their texts has.
fn quartiles(summary: &Table, row: usize, decimals: Option<usize>, format: impl Fn(f64) -> String) -> String {
    let cells = ["q50", "q25", "q75"].map(|name| summary.cell(row, name));
    if !matches!(cells[0], Cell::Number(_)) {
        return show(cells[0], format);
    }
    let [median, low, high] = match decimals {
        Some(decimals) => cells.map(|cell| show(cell, |value| format!("{value:.decimals$}"))),
        None => align_decimals(cells.map(|cell| (cell.number(), show(cell, &format)))),
    };
    format!("{median} [{low}, {high}]")
}
