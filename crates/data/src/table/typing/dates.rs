//! Converts a date column to days since 1970, when the data owner selects it as an input.
//!
//! The time of day is ignored. A time with a zone keeps the date that is written, except for older models. The
//! order of day and month in a date like 03/04/2024 is inferred from the whole column or set with the `dates`
//! key.

use super::inference::CellMapping;
use crate::table::{
    ParsedTable, TableOptions, TableReadError,
    parsing::{cell::split_named_date, packed::word_id},
};
use expressions::calendar::days_of;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, btree_map::Entry};

/// The unit of a date column in a schema. It tells every site to parse the column as dates.
pub const UNIT: &str = "days since 1970";

/// The order of day and month in dates that end with the year.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DateOrder {
    /// The day comes first, as in 31/03/2024.
    DayFirst,
    /// The month comes first, as in 03/31/2024.
    MonthFirst,
}

/// Parses a date as day-first and as month-first, giving days since 1970. An entry is `None` if the date is
/// invalid in that order.
fn readings(cell: &str) -> [Option<i32>; 2] {
    if let Some([year, month, day]) = split_named_date(cell) {
        return [days_of(year, month, day); 2];
    }
    let date = cell.split(['T', ' ']).next().unwrap_or(cell);
    let parts: Vec<&str> = date.split(['-', '/', '.']).collect();
    let number = |part: &str| part.parse::<u16>().ok().map(i32::from);
    let of = |year: &str, month: &str, day: &str| {
        // A two-digit year is rejected, because both its century and its position are ambiguous.
        let year = number(year).filter(|_| year.len() == 4)?;
        days_of(year, number(month)?, number(day)?)
    };
    match parts[..] {
        [digits] if digits.len() == 8 && digits.is_ascii() => {
            [of(&digits[..4], &digits[4..6], &digits[6..]); 2]
        }
        [year, month, day] if year.len() == 4 => [of(year, month, day); 2],
        [first, second, year] => [of(year, second, first), of(year, first, second)],
        _ => [None; 2],
    }
}

/// Returns the number of days to add to a local date to get the UTC date, for a time like `23:30:00-05:00`.
/// Returns `None` if the time has no zone.
fn days_to_utc(time: &str) -> Option<i32> {
    let (clock, zone) = time.split_at(time.rfind(['+', '-'])?);
    let number = |digits: &str| digits.parse::<u8>().ok().map(i32::from);
    let (hours, rest) = clock.trim_start().split_once(':')?;
    let hours = match rest.trim_end().to_lowercase() {
        rest if rest.ends_with("am") => number(hours)? % 12,
        rest if rest.ends_with("pm") => number(hours)? % 12 + 12,
        _ => number(hours)?,
    };
    let minutes = 60 * hours + number(rest.get(..2)?)?;
    let digits = zone[1..].replace(':', "");
    let offset = 60 * number(digits.get(..2)?)? + digits.get(2..4).map_or(Some(0), number)?;
    let offset = if zone.starts_with('+') { offset } else { -offset };
    // No time zone lies outside this range. `14:00-16:00` is a time span.
    (-12 * 60..=14 * 60).contains(&offset).then(|| (minutes - offset).div_euclid(24 * 60))
}

/// Reads one date without looking at the rest of its column.
pub(in crate::table) fn parse_date(cell: &str, order: Option<DateOrder>) -> Result<i32, &'static str> {
    let has_points = cell.split(' ').take(1).any(|date| date.contains('.'));
    let day = match (order.or(has_points.then_some(DateOrder::DayFirst)), readings(cell)) {
        (Some(order), days) => days[order as usize],
        (None, [Some(one), Some(other)]) if one != other => return Err("an ambiguous date: set `dates`"),
        (None, [day_first, month_first]) => day_first.or(month_first),
    };
    day.ok_or("not a date")
}

/// Reads the cells of a column as dates.
pub(in crate::table) fn parse_column(
    sheet: &ParsedTable,
    at: usize,
    keys: &TableOptions,
) -> Result<CellMapping, TableReadError> {
    let raw = sheet.column(at);
    let refuse = |key: &'static str, number: Option<usize>, problem: &str| {
        let place = sheet.cell_location(at, |cell| word_id(cell) == number);
        let cell =
            number.map_or_else(|| "a number".to_owned(), |number| format!("`{}`", raw.words[number - 1]));
        TableReadError::new(key, format!("{place}: {cell} {problem}"))
            .with_public_message(format!("{place}: the cell {problem}"))
    };
    let no_date =
        "is not a date like 2024-03-31 in the order of the others: correct it or name it in `missing_values`";
    // A date minus a number is a date, so the fault may be in the other table.
    let no_computed_date = "results from the expression here, but a date is expected, as from another table: check that the \
                            expression's inputs are dates at every site, and not day numbers as SAS and Excel store them";
    let no_date_number = if sheet.computed.is_computed_number(at) { no_computed_date } else { no_date };
    // The only plain numbers that are dates have the form 20240331.
    let mut codes = BTreeMap::new();
    for number in raw.cells.iter().filter(|cell| !cell.is_nan()).take(raw.numbers()) {
        if let Entry::Vacant(entry) = codes.entry(number.to_bits()) {
            let [day, _] = readings(&number.to_string());
            entry.insert(f64::from(day.ok_or_else(|| refuse("gaps", None, no_date_number))?));
        }
    }
    let dates: Vec<(usize, [Option<i32>; 2])> = raw
        .used_words()
        .filter(|(_, word)| !keys.is_missing(word))
        .map(|(number, word)| {
            let time = word.split_once(['T', ' ']).filter(|_| sheet.layout.is_for_older_model);
            let shift = time.and_then(|(_, time)| days_to_utc(time)).unwrap_or(0);
            (number, readings(word).map(|day| Some(day? + shift)))
        })
        .collect();
    let misfits = |order: usize| dates.iter().filter(|(_, days)| days[order].is_none()).count();
    let unclear = dates.iter().find(|(_, [day_first, month_first])| day_first != month_first);
    // Dates written with dots are day-first, unless `dates` is set.
    let has_points = dates
        .iter()
        .all(|(number, _)| raw.words[number - 1].split(' ').take(1).any(|date| date.contains('.')));
    let order = match (keys.dates.or(has_points.then_some(DateOrder::DayFirst)), unclear) {
        (Some(order), _) => order as usize,
        (None, Some((number, _))) if misfits(0) + misfits(1) == 0 => {
            let problem =
                "can begin with the day or the month: set `dates` to \"day-first\" or \"month-first\"";
            return Err(refuse("dates", Some(*number), problem));
        }
        (None, _) => usize::from(misfits(1) < misfits(0)),
    };
    let mut words = vec![f64::NAN; raw.words.len() + 1];
    for (number, days) in dates {
        words[number] = days[order].ok_or_else(|| refuse("gaps", Some(number), no_date))?.into();
    }
    Ok(CellMapping { words, codes: (!codes.is_empty()).then_some(codes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn day_numbers_match_the_calendar() {
        for (cell, expected) in [
            ("1970-01-01", [Some(0); 2]),
            ("1900-03-01T10:00:00", [Some(-25_508); 2]),
            ("2024/02/29 23:59", [Some(19_782); 2]),
            ("1970-01-02 23:30:00-05:00", [Some(1); 2]),
            ("1970-01-02T05:29:59.5+0530", [Some(1); 2]),
            ("1970-01-02 01:00:00+01", [Some(1); 2]),
            ("1970-01-02 23:59:59.000 +00:00", [Some(1); 2]),
            ("1970-01-02 11:30 PM -05:00", [Some(1); 2]),
            ("1970-01-02 14:00-16:00", [Some(1); 2]),
            ("1970-01-02 11:00-12:00", [Some(1); 2]),
            ("3.4.24", [None; 2]),
            ("20240229", [Some(19_782); 2]),
            ("03/04/2024", [Some(19_816), Some(19_786)]),
            ("12/31/1999", [None, Some(10_956)]),
            ("2100-02-29", [None; 2]),
            ("2024-00-10", [None; 2]),
            ("12:30", [None; 2]),
            ("02JAN1970", [Some(1); 2]),
            ("1OCT1970:10:30:00.5", [Some(273); 2]),
            ("01oct1970 10:30:00", [Some(273); 2]),
            ("01-Oct-1970", [Some(273); 2]),
            ("01 Oct 1970", [Some(273); 2]),
            ("01/Oct/1970", [Some(273); 2]),
            ("October 1, 1970", [Some(273); 2]),
            ("October 1970", [None; 2]),
            ("1 Octet 1970", [None; 2]),
            ("30FEB1970", [None; 2]),
            ("01OCT70", [None; 2]),
        ] {
            assert_eq!(readings(cell), expected, "{cell}");
        }
    }
}
