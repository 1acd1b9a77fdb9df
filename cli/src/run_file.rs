//! Reads and validates a run file, for every command that takes one.

use crate::{exit::CommandError, output};
use experiments::custom_algorithm::CustomAlgorithmLoader;
use proto::spec::RunSpec;
use std::path::Path;

/// Reads and validates a run file locally, so that errors are reported before it is submitted.
pub(crate) fn read_spec(file: &Path) -> Result<(String, RunSpec), CommandError> {
    let mut text = output::read_settings(file)?;
    // Invalid TOML is reported by `from_toml` below.
    if let Ok(mut table) = text.parse::<toml::Table>()
        && CustomAlgorithmLoader::for_run_file(file).inline_formulas(&mut table)?
    {
        text = toml::to_string(&table).map_err(CommandError::internal)?;
    }
    let spec = RunSpec::from_toml(&text);
    spec.map(|spec| (text, spec)).map_err(|error| CommandError::usage(format!("{}: {error}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::FailureCode;

    #[test]
    fn a_run_file_is_checked_before_it_travels() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("run.toml");
        std::fs::write(&file, "name = \"a\"\nrouns = 3\n[model]\nkind = \"linear\"\n[data]\nname = \"d\"\n")
            .unwrap();
        let failure = read_spec(&file).unwrap_err();
        assert_eq!(failure.code, FailureCode::Usage);
        assert!(failure.message.contains("run.toml") && failure.message.contains("`rounds`"), "{failure}");
        assert_eq!(read_spec(&folder.path().join("none.toml")).unwrap_err().code, FailureCode::NotFound);
    }
}
