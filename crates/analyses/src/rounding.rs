//! Round numbers for grids and axes, and numbers as text for people.

/// The magnitudes that are written without an exponent. They include Unix times in microseconds.
const PLAIN: std::ops::Range<f64> = 1e-4..1e16;

/// Returns the smallest number of the form 1, 2 or 5 times a power of ten that is at least `least`.
pub(crate) fn round_step(least: f64) -> f64 {
    let power = libm::exp10(libm::floor(libm::log10(least)));
    let steps = [1.0, 2.0, 5.0].map(|factor| tidy(factor * power));
    steps.into_iter().find(|&step| step >= least).unwrap_or_else(|| tidy(10.0 * power))
}

/// Rounds to 14 significant digits, so that 3 × 0.1 is 0.3.
pub(crate) fn tidy(number: f64) -> f64 {
    format!("{number:.13e}").parse().unwrap_or(number) + 0.0
}

/// Returns at most `limit` multiples of `step` from `low` to `high`, inclusive.
pub(crate) fn multiples(step: f64, low: f64, high: f64, limit: usize) -> Vec<f64> {
    let first = libm::floor(low / step);
    let candidates = (0..limit + 2).map(|index| tidy((first + index as f64) * step));
    let mut found: Vec<f64> = candidates.filter(|value| (low..=high).contains(value)).take(limit).collect();
    found.dedup();
    found
}

/// Formats a number with four significant digits, or with all digits before the decimal point.
pub fn significant(number: f64) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    if !PLAIN.contains(&number.abs()) {
        return format!("{number:.3e}");
    }
    let decimals = (3.0 - libm::floor(libm::log10(number.abs()))).max(0.0) as usize;
    format!("{number:.decimals$}")
}

/// Formats a number that is already round, such as a time or a quantile, without trailing zeros.
pub(crate) fn compact(number: f64) -> String {
    let is_long = (1e7..PLAIN.end).contains(&number.abs());
    let rounded =
        if is_long { libm::round(number) } else { format!("{number:.6e}").parse().unwrap_or(number) };
    if rounded == 0.0 || PLAIN.contains(&rounded.abs()) {
        (rounded + 0.0).to_string()
    } else {
        format!("{rounded:e}")
    }
}

/// Formats a number to two digits of `spread`, if it is so much larger that four digits would hide the differences.
pub(crate) fn to_spread(number: f64, spread: f64) -> Option<String> {
    (spread > 0.0 && number.abs() >= 1e3 * spread).then(|| {
        let decimals = (1.0 - libm::floor(libm::log10(spread))).max(0.0) as usize;
        format!("{number:.decimals$}")
    })
}

/// Formats an estimate and the ends of its interval with the same decimals. The estimate gets `digits` significant digits,
/// unless it is much closer to 0 than both ends, and the width of the interval gets at least two.
pub(crate) fn with_interval(values @ [estimate, lower, upper]: [f64; 3], digits: u8) -> [String; 3] {
    let size = estimate.abs().max(lower.abs().min(upper.abs()));
    if size != 0.0 && !PLAIN.contains(&size) {
        return values.map(|value| format!("{value:.*e}", usize::from(digits) - 1));
    }
    let decimals = |size: f64, digits: u8| {
        if size > 0.0 { f64::from(digits) - 1.0 - libm::floor(libm::log10(size)) } else { 0.0 }
    };
    // The rounding errors of a perfect fit are not worth showing.
    let width = Some(upper - lower).filter(|width| *width > 1e-12 * size).unwrap_or(0.0);
    let decimals = decimals(size, digits).max(decimals(width, 2)).max(0.0) as usize;
    values
        .map(|value| if value.abs() < PLAIN.end { format!("{value:.decimals$}") } else { significant(value) })
}

/// Returns `estimate [lower, upper]`, in the format of [`with_interval`].
pub(crate) fn interval_text(values: [f64; 3], digits: u8) -> String {
    let [estimate, lower, upper] = with_interval(values, digits);
    format!("{estimate} [{lower}, {upper}]")
}

/// Formats the intervals of one forest plot, which share an axis, with the same decimals: two for ratios, and otherwise
/// three significant digits of the largest estimate. An interval that would then hide its size or width gets its own.
pub(crate) fn forest_text(values: [f64; 3], largest: f64, is_ratio: bool) -> String {
    let [estimate, lower, upper] = if is_ratio { values.map(libm::exp) } else { values };
    let decimals = if is_ratio { 2.0 } else { (2.0 - libm::floor(libm::log10(largest))).clamp(0.0, 6.0) };
    let step = libm::exp10(-decimals);
    if upper - lower < step || is_ratio && lower < step || upper.max(-lower) >= PLAIN.end {
        return interval_text([estimate, lower, upper], 3);
    }
    let decimals = decimals as usize;
    format!("{estimate:.decimals$} [{lower:.decimals$}, {upper:.decimals$}]")
}

/// Returns the decimals for one row of a table: four significant digits of its largest size, and two of its smallest.
/// Returns `None` if the sizes are all 0, or if one needs an exponent.
pub(crate) fn shared_decimals(numbers: &[f64]) -> Option<usize> {
    let sizes = || numbers.iter().map(|number| number.abs()).filter(|size| *size > 0.0);
    let decimals = |size: f64, digits: f64| (digits - 1.0 - libm::floor(libm::log10(size))).max(0.0) as usize;
    let (smallest, largest) = (sizes().reduce(f64::min)?, sizes().reduce(f64::max)?);
    (PLAIN.contains(&smallest) && PLAIN.contains(&largest))
        .then(|| decimals(largest, 4.0).max(decimals(smallest, 2.0)))
}

/// Takes numbers with their separate texts, and gives the plain ones as many decimals as the longest has.
pub(crate) fn align_decimals<const N: usize>(numbers: [(Option<f64>, String); N]) -> [String; N] {
    let decimals = |text: &str| {
        let is_plain = !text.contains('e') && text.parse::<f64>().is_ok();
        is_plain.then(|| text.split_once('.').map_or(0, |(_, fraction)| fraction.len()))
    };
    let most = numbers.iter().filter_map(|(_, text)| decimals(text)).max().unwrap_or(0);
    numbers.map(|(number, text)| match number.zip(decimals(&text)) {
        Some((number, _)) => format!("{number:.most$}"),
        None => text,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forest_plot_has_the_same_decimals_unless_they_hide_an_interval() {
        let ratio = |values: [f64; 3]| forest_text(values.map(libm::log), 2.0, true);
        assert_eq!(ratio([0.9392, 0.5085, 1.7347]), "0.94 [0.51, 1.73]");
        assert_eq!(ratio([7.604, 3.807, 15.187]), "7.60 [3.81, 15.19]");
        assert_eq!(ratio([1.0002, 1.0001, 1.0003]), "1.00020 [1.00010, 1.00030]");
        assert_eq!(forest_text([0.52, -1.23, 2.27], 31.0, false), "0.5 [-1.2, 2.3]");
    }

    #[test]
    fn an_estimate_and_its_interval_have_the_same_decimals() {
        for (values, expected) in [
            ([1.3891, 0.92103, 2.0951], "1.389 [0.921, 2.095]"),
            ([1.000_02, 0.999_96, 1.000_08], "1.00002 [0.99996, 1.00008]"),
            ([0.000_1, -1.2, 1.200_2], "0.000 [-1.200, 1.200]"),
            ([-12_345.6, -23_456.7, -1_234.4], "-12346 [-23457, -1234]"),
            ([2e-7, 1e-7, 3e-7], "2.000e-7 [1.000e-7, 3.000e-7]"),
            ([0.0; 3], "0 [0, 0]"),
        ] {
            assert_eq!(interval_text(values, 4), expected);
        }
        let numbers = [(Some(53.0), "53"), (Some(9.975), "9.975"), (Some(25.175), "25.18"), (None, "*")];
        let aligned = align_decimals(numbers.map(|(number, text)| (number, text.to_owned())));
        assert_eq!(aligned, ["53.000", "9.975", "25.175", "*"]);
    }
}
