//! Converts between Gregorian dates and days since 1970-01-01.

/// The days of the years 1 to 9999.
pub(crate) const RANGE: std::ops::RangeInclusive<f64> = -719_162.0..=2_932_896.0;

/// Returns the number of days from 1970-01-01 to a date, or `None` if the date is invalid.
pub fn days_of(year: i32, month: i32, day: i32) -> Option<i32> {
    let leap_years = |before: i32| (before - 1) / 4 - (before - 1) / 100 + (before - 1) / 400;
    let february = 28 + leap_years(year + 1) - leap_years(year);
    let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month = usize::try_from(month - 1).ok()?;
    let earlier = 365 * (year - 1970) + leap_years(year) - leap_years(1970);
    (1..=*lengths.get(month)?)
        .contains(&day)
        .then(|| earlier + lengths[..month].iter().sum::<i32>() + day - 1)
}

/// Returns the year, month and day of a date.
pub(crate) fn parts(days: f64) -> [i32; 3] {
    let days = days.clamp(*RANGE.start(), *RANGE.end()) as i32;
    let start = |year, month| days_of(year, month, 1).expect("every month has a first day");
    let estimate = 1971 + (f64::from(days) / 365.2425) as i32;
    let year = (1..=estimate).rfind(|year| start(*year, 1) <= days).unwrap_or(1);
    let month = (1..=12).rfind(|month| start(year, *month) <= days).unwrap_or(1);
    [year, month, days - start(year, month) + 1]
}

/// Formats a date like `2024-03-31`.
pub fn format(days: f64) -> String {
    let [year, month, day] = parts(days);
    format!("{year:04}-{month:02}-{day:02}")
}

/// Parses a date like `2024-03-31`.
pub(crate) fn parse(text: &str) -> Option<f64> {
    let [year, month, day] = text.split('-').collect::<Vec<_>>()[..] else { return None };
    let number =
        |part: &str, digits| part.parse::<u16>().ok().filter(|_| part.len() == digits).map(i32::from);
    days_of(number(year, 4)?, number(month, 2)?, number(day, 2)?).map(f64::from)
}
