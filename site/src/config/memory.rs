//! Parses `policy.memory`, the memory limit for a job.

/// Size units in lower case, with their values in bytes.
const UNITS: [(&str, f64); 9] = [
    ("b", 1.0),
    ("kb", 1e3),
    ("mb", 1e6),
    ("gb", 1e9),
    ("tb", 1e12),
    ("kib", 1_024.0),
    ("mib", 1_048_576.0),
    ("gib", 1_073_741_824.0),
    ("tib", 1_099_511_627_776.0),
];

/// A value of `policy.memory` that is neither a size nor a percentage.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MemorySettingError(String);

/// Converts a setting such as `80%`, `8 GB` or `512 MiB` into bytes. A percentage refers to the memory that this process
/// may use: the least of the machine's memory, its control groups' limits, `RLIMIT_AS` and `RLIMIT_DATA`. A size is capped
/// at that amount. Where the system reports none of them, a percentage means no limit, and a warning is
/// logged.
///
/// # Errors
/// If the setting is neither a percentage nor a size.
pub fn limit_bytes(setting: &str) -> Result<u64, MemorySettingError> {
    let bytes = resolve(setting, platform::system::memory_limit()).map_err(MemorySettingError)?;
    if bytes == u64::MAX {
        static WARNING: std::sync::Once = std::sync::Once::new();
        WARNING.call_once(|| {
            tracing::warn!(
                "the system does not report its memory, so `policy.memory` = {setting:?} limits nothing; give a size \
                 such as \"8 GB\""
            );
        });
    }
    Ok(bytes)
}

fn resolve(setting: &str, available: Option<u64>) -> Result<u64, String> {
    let text = setting.trim().to_ascii_lowercase();
    let unit = text.trim_start_matches(|character: char| character.is_ascii_digit() || character == '.');
    let number = text[..text.len() - unit.len()].parse::<f64>().ok().filter(|number| *number > 0.0);
    let bytes = number.and_then(|number| match unit.trim_start() {
        "%" if number <= 100.0 => {
            Some(available.map_or(u64::MAX, |bytes| (bytes as f64 * number / 100.0) as u64))
        }
        unit => UNITS.iter().find(|(name, _)| *name == unit).map(|(_, bytes)| (number * bytes) as u64),
    });
    bytes.map(|bytes| bytes.min(available.unwrap_or(u64::MAX))).ok_or_else(|| {
        format!(
            "`policy.memory` is {setting:?}; expected a size above 0 such as \"8 GB\" or \"512 MiB\", or a percentage up \
             to \"100%\""
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_percentages_become_bytes() {
        let available = Some(10_000_000_000);
        let cases = [
            ("80%", 8_000_000_000),
            (" 12.5 % ", 1_250_000_000),
            ("8 GB", 8_000_000_000),
            ("1.5gb", 1_500_000_000),
            ("512 MiB", 512 << 20),
            ("1 TB", 10_000_000_000),
        ];
        for (setting, bytes) in cases {
            assert_eq!(resolve(setting, available), Ok(bytes), "{setting}");
        }
        assert_eq!(resolve("80%", None), Ok(u64::MAX));
        assert_eq!(resolve("1 TB", None), Ok(1_000_000_000_000));
    }

    #[test]
    fn other_settings_are_refused_with_the_key_and_the_value() {
        for setting in
            ["", "8", "GB", "0%", "101%", "-1 GB", "0 GB", "8 Gigs", "1.2.3 GB", "inf GB", "8\u{1b}GB"]
        {
            let refusal = resolve(setting, Some(1 << 30)).unwrap_err();
            assert!(refusal.starts_with(&format!("`policy.memory` is {setting:?}; expected")), "{refusal}");
        }
    }

    #[test]
    fn the_limit_is_within_the_memory_of_this_process() {
        let whole = limit_bytes("100%").unwrap();
        assert!((1 << 20..=platform::system::memory_limit().unwrap()).contains(&whole));
        assert_eq!(limit_bytes("50%").unwrap(), whole / 2);
    }
}
