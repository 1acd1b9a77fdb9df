//! Reads and validates a run file, for every command that takes one.

use crate::terminal::output;
use ::peer::MemberList;
use causes::CommandError;
use simulation::experiments::{
    custom_algorithm::CustomAlgorithmLoader,
    fine_tuning::{self, AppliedDefaults},
    run_file::{explain, line_of_dotted_key, translate_aliases},
};
use spec::{
    RunSpec, SpecError,
    json_schema::configuration_keys,
    key_faults::{Diagnosis, line_of_key},
};
use std::path::Path;

/// Reads and validates a run file locally, so that errors are reported before it is submitted.
pub(crate) fn read_spec(file: &Path) -> Result<(String, RunSpec), CommandError> {
    read_with_defaults(file).map(|(text, spec, _)| (text, spec))
}

/// Like [`read_spec`], and also returns the fine-tuning defaults that the run file was given.
pub(crate) fn read_with_defaults(file: &Path) -> Result<(String, RunSpec, AppliedDefaults), CommandError> {
    parse_with_defaults(file, &read_without_members(file)?)
}

/// Like [`read_with_defaults`], for a text that stands for `file`.
pub(crate) fn parse_with_defaults(
    file: &Path,
    original: &str,
) -> Result<(String, RunSpec, AppliedDefaults), CommandError> {
    let mut defaults = AppliedDefaults::default();
    let mut text = inline_analysis_model(file, original.to_owned())?;
    // Invalid TOML is reported by `from_toml` below.
    if let Ok(mut table) = text.parse::<toml::Table>() {
        if let Some(section) =
            ["simulation", "sweep"].into_iter().find(|section| table.contains_key(*section))
        {
            let problem = format!(
                "{section}: this section is only for `starling simulate`; remove it, and give that command --clients, --seeds or --set instead"
            );
            return Err(locate_key(file, section, CommandError::usage(problem)));
        }
        // The text is sent to the coordinator, which may be of a release without aliases.
        let stated = table.clone();
        translate_aliases(original, &mut table)
            .map_err(|error| CommandError::usage(format!("{}: {error}", file.display())))?;
        CustomAlgorithmLoader::for_run_file(file).inline_formulas(&mut table).map_err(|error| {
            locate_key(
                file,
                "algorithm.class",
                CommandError::new(error.code, format!("algorithm.class: {error}")),
            )
        })?;
        defaults = fine_tuning::complete(&mut table, &file.with_file_name(""))
            .map_err(|error| invalid(file, &error))?;
        if table != stated {
            text = toml::to_string(&table).map_err(CommandError::internal)?;
        }
    }
    match RunSpec::from_toml(&text) {
        Ok(spec) => Ok((text, spec, defaults)),
        Err(error) => {
            Err(CommandError::usage(format!("{}: {}", file.display(), explain(original, &text, &error))))
        }
    }
}

/// Reads a run file without its `[[member]]` entries, which are not part of the run. Their lines become empty, so that
/// errors keep their line numbers.
pub(crate) fn read_without_members(file: &Path) -> Result<String, CommandError> {
    let text = output::read_settings(file)?;
    let Ok(mut table) = text.parse::<toml::Table>() else { return Ok(text) };
    // In any other mode, the run's parser rejects the key.
    if table.get("mode").and_then(toml::Value::as_str) != Some("decentralised")
        || table.remove("member").is_none()
    {
        return Ok(text);
    }
    MemberList::parse(&text).map_err(|why| {
        CommandError::usage(format!("{}: {}", file.display(), member_fault(&text).unwrap_or(why.to_string())))
    })?;
    let mut is_member = false;
    let lines = text.split_inclusive('\n').map(|line| {
        if line.trim_start().starts_with('[') {
            is_member = line.trim_start().starts_with("[[member]]");
        }
        if is_member { "\n" } else { line }
    });
    let blanked: String = lines.collect();
    // Entries in another TOML syntax cannot be removed line by line.
    if blanked.parse::<toml::Table>().is_ok_and(|rest| rest == table) {
        Ok(blanked)
    } else {
        toml::to_string(&table).map_err(CommandError::internal)
    }
}

/// Describes the key of a `[[member]]` entry that cannot be parsed, with its line.
fn member_fault(text: &str) -> Option<String> {
    let member = text.parse::<toml::Table>().ok()?.remove_entry("member")?;
    let file = toml::Value::Table(toml::Table::from_iter([member]));
    let parse = |file: &toml::Value| Some(file.clone().try_into::<MemberList>().err()?.message().to_owned());
    let diagnosis = Diagnosis::new(&file, &parse)?;
    let fault =
        diagnosis.schema_fault(configuration_keys::<MemberList>()).unwrap_or_else(|| diagnosis.narrow());
    Some(format!("line {}: {}: {}", line_of_key(text, &fault.path)?, fault.path.join("."), fault.problem))
}

/// Replaces the path in the `model` of each `thresholds` or `evaluate` analysis with the contents of that file, so that the sites receive the model with the run
/// file. The path is relative to the run file. Any other text is returned unchanged.
pub(crate) fn inline_analysis_model(file: &Path, text: String) -> Result<String, CommandError> {
    let Ok(mut table) = text.parse::<toml::Table>() else { return Ok(text) };
    let mut is_changed = false;
    let analyses = table.iter_mut().flat_map(|(key, section)| match (key.as_str(), section) {
        ("analysis", only) => vec![only],
        ("analyses", toml::Value::Table(named)) => named.iter_mut().map(|(_, analysis)| analysis).collect(),
        _ => Vec::new(),
    });
    for analysis in analyses {
        if analysis
            .get("kind")
            .and_then(toml::Value::as_str)
            .is_some_and(|kind| ["thresholds", "evaluate"].contains(&kind))
            && let Some(toml::Value::String(model)) = analysis.get_mut("model")
            && !model.trim_start().starts_with('{')
        {
            *model = output::read_settings(&file.with_file_name("").join(&*model))?;
            is_changed = true;
        }
    }
    if is_changed { toml::to_string(&table).map_err(CommandError::internal) } else { Ok(text) }
}

/// Converts an error about a key of the run file, and adds the file and the line.
pub(crate) fn invalid(file: &Path, error: &SpecError) -> CommandError {
    locate_key(file, &error.key, CommandError::usage(error))
}

fn locate_key(file: &Path, key: &str, error: CommandError) -> CommandError {
    with_line(file, output::read_settings(file).ok().and_then(|text| line_of_dotted_key(&text, key)), error)
}

/// Adds the file and the line to an error about a key. Other errors are unchanged.
pub(crate) fn locate(file: &Path, error: CommandError) -> CommandError {
    match error.key.clone() {
        Some(key) => locate_key(file, &key, error),
        None => error,
    }
}

fn with_line(file: &Path, line: Option<usize>, error: CommandError) -> CommandError {
    match line {
        Some(line) => CommandError::new(error.code, format!("{}: line {line}: {error}", file.display())),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use causes::FailureCode;

    #[test]
    fn the_text_that_is_submitted_has_only_released_names() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("run.toml");
        let run = |kind: &str, key: &str| {
            format!("name = 'a'\nrounds = 3\n[model]\nkind = '{kind}'\nname = 'm'\n[cohort]\n{key} = 9\n")
        };
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            read_spec(&file)
        };
        let released = run("external", "deadline_s");
        let (text, spec) = read(&run("custom", "timeout_s")).unwrap();
        assert_eq!(text.parse::<toml::Table>(), released.parse());
        assert_eq!(read(&released).unwrap(), (released.clone(), spec));
        let error = read(&(released + "timeout_s = 9")).unwrap_err().message;
        assert!(error.contains("line 8: cohort.timeout_s: `timeout_s` and `deadline_s`"), "{error}");
    }

    #[test]
    fn a_run_file_is_validated_before_submission() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("run.toml");
        std::fs::write(&file, "name = \"a\"\nrouns = 3\n[model]\nkind = \"linear\"\n[data]\nname = \"d\"\n")
            .unwrap();
        let failure = read_spec(&file).unwrap_err();
        assert_eq!(failure.code, FailureCode::Usage);
        assert!(
            failure.message.contains("run.toml: line 2") && failure.message.contains("`rounds`"),
            "{failure}"
        );
        assert_eq!(read_spec(&folder.path().join("none.toml")).unwrap_err().code, FailureCode::NotFound);
    }
}
