//! Dates as numbers, for a column that its owner wants as an input: days since 1970. The time of day does not count.
//! A time with a zone has its day in UTC, which is all that Parquet keeps of it.
//!
//! The month of 03/04/2024 follows from all cells of its column, or from the key `dates`.

use super::{Refusal, Sheet, TableKeys, cell, columns::Meaning, packed::word_of};
use serde::{Deserialize, Serialize};

/// Unit of such a column in a schema, by which every site knows to read dates there.
pub(super) const UNIT: &str = "days since 1970";

/// Order in dates that end with their year.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DateOrder {
    /// 31/03/2024.
    DayFirst,
    /// 03/31/2024.
    MonthFirst,
}

/// The days of a cell in both orders; `None` in one where there is no such day.
fn readings(cell: &str) -> [Option<i32>; 2] {
    let (date, time) = cell.split_once(['T', ' ']).unwrap_or((cell, ""));
    let parts: Vec<&str> = date.split(['-', '/', '.']).collect();
    let number = |part: &str| part.parse::<u16>().ok().map(i32::from);
    let of = |year: &str, month: &str, day: &str| {
        // Of two digits nobody knows the century, nor whether they are the year.
        let year = number(year).filter(|_| year.len() == 4)?;
        Some(days_of(year, number(month)?, number(day)?)? + days_to_utc(time).unwrap_or(0))
    };
    match parts[..] {
        [year, month, day] if year.len() == 4 => [of(year, month, day); 2],
        [first, second, year] => [of(year, second, first), of(year, first, second)],
        _ => [None; 2],
    }
}

/// Days by which the date is later in UTC than at a time like `23:30:00-05:00`; `None` for a time without a zone.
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
    // No zone lies beyond these; `14:00-16:00` is a span of time.
    (-12 * 60..=14 * 60).contains(&offset).then(|| (minutes - offset).div_euclid(24 * 60))
}

/// Days from 1970-01-01 to a day of the Gregorian calendar, if there is such a day.
fn days_of(year: i32, month: i32, day: i32) -> Option<i32> {
    let leap_years = |before: i32| (before - 1) / 4 - (before - 1) / 100 + (before - 1) / 400;
    let february = 28 + leap_years(year + 1) - leap_years(year);
    let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month = usize::try_from(month - 1).ok()?;
    let earlier = 365 * (year - 1970) + leap_years(year) - leap_years(1970);
    (1..=*lengths.get(month)?)
        .contains(&day)
        .then(|| earlier + lengths[..month].iter().sum::<i32>() + day - 1)
}

/// Reads one date without looking at the rest of its column.
pub(super) fn single_day(cell: &str, order: Option<DateOrder>) -> Result<i32, &'static str> {
    let has_points = cell.split(' ').take(1).any(|date| date.contains('.'));
    let day = match (order.or(has_points.then_some(DateOrder::DayFirst)), readings(cell)) {
        (Some(order), days) => days[order as usize],
        (None, [Some(one), Some(other)]) if one != other => return Err("an ambiguous date: set `dates`"),
        (None, [day_first, month_first]) => day_first.or(month_first),
    };
    day.ok_or("not a date")
}

/// Reads the cells of a column as dates.
pub(super) fn days(sheet: &Sheet, at: usize, keys: &TableKeys) -> Result<Meaning, Refusal> {
    let raw = sheet.column(at);
    let refuse = |key: &'static str, number: Option<usize>, problem: &str| {
        let place = sheet.place(at, |cell| word_of(cell) == number);
        let cell =
            number.map_or_else(|| "a number".to_owned(), |number| format!("`{}`", raw.words[number - 1]));
        Refusal::new(key, format!("{place}: {cell} {problem}")).at(format!("{place}: the cell {problem}"))
    };
    let no_date = "is no date like 2024-03-31 in the order of the others: correct it or name it in `gaps`";
    if raw.numbers() > 0 {
        return Err(refuse("gaps", None, no_date));
    }
    let is_gap = |word: &str| cell::is_gap(word) || keys.gaps.iter().any(|gap| gap == word);
    let dates: Vec<(usize, [Option<i32>; 2])> = raw
        .used_words()
        .filter(|(_, word)| !is_gap(word))
        .map(|(number, word)| (number, readings(word)))
        .collect();
    let misfits = |order: usize| dates.iter().filter(|(_, days)| days[order].is_none()).count();
    let unclear = dates.iter().find(|(_, [day_first, month_first])| day_first != month_first);
    // Between points the day comes first, unless the owner says otherwise.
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
    Ok(Meaning { words, codes: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_those_of_the_calendar() {
        for (cell, due) in [
            ("1970-01-01", [Some(0); 2]),
            ("1900-03-01T10:00:00", [Some(-25_508); 2]),
            ("2024/02/29 23:59", [Some(19_782); 2]),
            ("1970-01-02 23:30:00-05:00", [Some(2); 2]),
            ("1970-01-02T05:29:59.5+0530", [Some(0); 2]),
            ("1970-01-02 01:00:00+01", [Some(1); 2]),
            ("1970-01-02 23:59:59.000 +00:00", [Some(1); 2]),
            ("1970-01-02 11:30 PM -05:00", [Some(2); 2]),
            ("1970-01-02 14:00-16:00", [Some(1); 2]),
            ("1970-01-02 11:00-12:00", [Some(1); 2]),
            ("3.4.24", [None; 2]),
            ("03/04/2024", [Some(19_816), Some(19_786)]),
            ("12/31/1999", [None, Some(10_956)]),
            ("2100-02-29", [None; 2]),
            ("2024-00-10", [None; 2]),
            ("12:30", [None; 2]),
        ] {
            assert_eq!(readings(cell), due, "{cell}");
        }
    }
}
