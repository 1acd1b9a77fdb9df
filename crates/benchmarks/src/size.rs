//! Model sizes written with a unit, such as `100k` or `10M`.

use causes::CommandError;
use proto::limits;
use std::str::FromStr;

/// A number of model parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelSize(u64);

impl ModelSize {
    /// Returns the number of parameters.
    pub fn get(self) -> u64 {
        self.0
    }
}

/// Parses a model size of at least `LEAST` parameters that is small enough for hundreds of workers in one
/// process.
pub fn parse_small_size<const LEAST: u32>(text: &str) -> Result<u32, CommandError> {
    const MOST: u32 = 10_000_000;
    let size = text.parse::<ModelSize>().map_err(CommandError::usage)?.get();
    let fitting = u32::try_from(size).ok().filter(|size| (LEAST..=MOST).contains(size));
    fitting.ok_or_else(|| CommandError::usage(format!("{size} is out of range, expected {LEAST} to {MOST}")))
}

impl FromStr for ModelSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}`: expected a number such as 5000, 100k, 10M or 1G");
        let scales = [('k', 1_000_u64), ('M', 1_000_000), ('G', 1_000_000_000)];
        let scale = scales.into_iter().find_map(|(unit, scale)| Some((text.strip_suffix(unit)?, scale)));
        let (digits, scale) = scale.unwrap_or((text, 1));
        match scaled(digits, scale) {
            Some(size) if (1..=limits::PARAMETERS_MAX).contains(&size) => Ok(Self(size)),
            Some(size) => Err(format!("{size} is out of range, expected 1 to {}", limits::PARAMETERS_MAX)),
            None => Err(wrong()),
        }
    }
}

/// Multiplies a decimal number by `scale`. Returns `None` unless the result is an integer.
fn scaled(digits: &str, scale: u64) -> Option<u64> {
    let (whole, part) = digits.split_once('.').unwrap_or((digits, "0"));
    let unit = 10_u64.checked_pow(u32::try_from(part.len()).ok()?)?;
    let part = part.parse::<u64>().ok()?.checked_mul(scale)?;
    let whole = whole.parse::<u64>().ok()?.checked_mul(scale)?;
    if part.is_multiple_of(unit) { whole.checked_add(part / unit) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_with_suffixes_are_parsed() {
        for (text, want) in
            [("7", 7), ("100k", 100_000), ("0.1M", 100_000), ("10M", 10_000_000), ("1G", 1_000_000_000)]
        {
            assert_eq!(text.parse::<ModelSize>(), Ok(ModelSize(want)));
        }
        for wrong in ["", "k", "1m", "0", "-1", "0.5", "1.M", "99999999999999999999", "99G"] {
            assert!(wrong.parse::<ModelSize>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_accept_suffixes_and_are_range_checked() {
        assert_eq!(parse_small_size::<1>("0.1M"), Ok(100_000));
        assert_eq!(
            parse_small_size::<1000>("999").unwrap_err().message,
            "999 is out of range, expected 1000 to 10000000"
        );
        assert!(parse_small_size::<1>("11M").is_err());
    }
}
