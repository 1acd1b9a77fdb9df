//! Finds the line of the user's run file that an error is about.
//!
//! What gets validated is often not the user's text, because sweeps, overrides and custom algorithms change the
//! table first. An error is therefore reduced to the path of a key, and that path is looked up in the original text.

use causes::CommandError;
use spec::{RunSpec, SpecError, aliases::RUN_FILE, key_faults::value_at, run_file::find_run_file_fault};
use toml::{
    Spanned, Table, Value,
    de::{DeTable, DeValue},
};

/// The key of a `SpecError` that concerns the whole file.
const WHOLE_FILE: &str = "run file";
/// Maximum number of keys that are removed in turn to find the invalid one.
const PROBES: usize = 32;

/// An error, and the path of the key that caused it. An array index is one step of the path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyError {
    pub(crate) path: Vec<String>,
    pub(crate) message: String,
}

impl KeyError {
    /// Creates an error about the key with this dotted path.
    pub(crate) fn new(key: &str, message: impl Into<String>) -> Self {
        Self { path: key.split('.').map(str::to_owned).collect(), message: message.into() }
    }

    /// Returns the message, preceded by its line in `text` if the key or one of its tables is there.
    pub(crate) fn located(self, text: &str) -> String {
        match find(text, &self.path) {
            Some(found) => format!("line {}: {}", found.line, self.message),
            None => self.message,
        }
    }
}

impl From<SpecError> for KeyError {
    fn from(error: SpecError) -> Self {
        Self::new(&error.key, error.to_string())
    }
}

/// The position of a key in a text.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyPosition {
    /// Line number, from 1.
    pub(crate) line: usize,
    /// False if the text has only a table that would contain the key.
    pub(crate) is_exact: bool,
}

/// Replaces the standard names in `table`, which was parsed from `text`, by the released names.
///
/// # Errors
/// Names the line of a key that is given under both names.
pub fn translate_aliases(text: &str, table: &mut Table) -> Result<(), CommandError> {
    RUN_FILE.translate(table, &[]).map_err(|error| CommandError::usage(KeyError::from(error).located(text)))
}

/// Describes why the run file `text` is invalid, with the line. `validated` is the text that gave `error`: either
/// `text`, or text that was generated from it.
pub fn explain(text: &str, validated: &str, error: &SpecError) -> String {
    // A syntax error already names its line.
    let found = validated.parse::<Table>().ok().and_then(|mut table| {
        RUN_FILE
            .translate(&mut table, &[])
            .map_or_else(|error| Some(error.into()), |()| validate(&table).err())
    });
    found.map_or_else(|| error.to_string(), |error| error.located(text))
}

/// Returns the line of a key such as `cohort.size`, or else of the nearest table that would contain it.
pub fn line_of_dotted_key(text: &str, key: &str) -> Option<usize> {
    find(text, &KeyError::new(key, "").path).map(|found| found.line)
}

/// Validates a run file's table. The error's path is as precise as possible, and exists in the table.
pub(crate) fn validate(table: &Table) -> Result<RunSpec, KeyError> {
    let root = Value::Table(table.clone());
    let SpecError { key, detail } = match check(table) {
        Ok(spec) => return Ok(spec),
        Err(error) => error,
    };
    if let Some(fault) = find_run_file_fault(&root) {
        let key = if fault.path.is_empty() { WHOLE_FILE.to_owned() } else { fault.path.join(".") };
        return Err(KeyError { path: fault.path, message: SpecError::new(&key, fault.problem).to_string() });
    }
    let mut path = KeyError::new(&key, "").path;
    let is_present = value_at(&root, &path).is_some();
    while value_at(&root, &path).is_none() {
        path.pop();
    }
    while let Some(child) = is_present.then(|| culprit(&root, &path, &detail)).flatten() {
        path.push(child);
    }
    Err(KeyError { path, message: SpecError { key, detail }.to_string() })
}

fn check(table: &Table) -> Result<RunSpec, SpecError> {
    RunSpec::from_toml(
        &toml::to_string(table).map_err(|error| SpecError::new(WHOLE_FILE, error.to_string()))?,
    )
}

/// Returns the key of the table at `path` that an error is about. Validation reports only the table if its keys
/// depend on `kind`.
fn culprit(root: &Value, path: &[String], detail: &str) -> Option<String> {
    // Allowed text match: serde reports the kind of error only as text.
    let table =
        value_at(root, path)?.as_table().filter(|_| !path.is_empty() && !detail.contains("missing field"))?;
    let problem = detail.split("expected").next().unwrap_or_default();
    let quoted = || problem.split('`').skip(1).step_by(2);
    let by_name = quoted().find(|name| table.contains_key(*name)).map(str::to_owned);
    let is_quoted = |value: &Value| value.as_str().is_some_and(|text| quoted().any(|name| name == text));
    let by_value = || table.iter().find(|(_, value)| is_quoted(value)).map(|(key, _)| key.clone());
    let changes_error = |key: &&String| {
        let mut root = root.clone();
        let inner =
            path.iter().try_fold(&mut root, |value, step| value.get_mut(step)).and_then(Value::as_table_mut);
        inner.and_then(|inner| inner.remove(*key)).is_some()
            && root.as_table().and_then(|root| check(root).err()).is_none_or(|other| other.detail != detail)
    };
    let by_removal = || {
        let mut keys = table.keys().filter(|key| *key != "kind").take(PROBES).filter(changes_error);
        keys.next().filter(|_| keys.next().is_none()).cloned()
    };
    by_name.or_else(by_removal).or_else(by_value)
}

type Node<'text> = Spanned<DeValue<'text>>;

fn parse(text: &str) -> Option<Node<'_>> {
    let root = DeTable::parse(text).ok()?;
    Some(Spanned::new(root.span(), DeValue::Table(root.into_inner())))
}

/// Lists the entries of a table or an array, each with its name and the offset of its key.
fn children<'a, 'text>(node: &'a Node<'text>) -> Vec<(String, usize, &'a Node<'text>)> {
    match node.get_ref() {
        DeValue::Table(table) => {
            table.iter().map(|(key, value)| (key.get_ref().to_string(), key.span().start, value)).collect()
        }
        DeValue::Array(items) => items
            .iter()
            .enumerate()
            .map(|(index, item)| (index.to_string(), item.span().start, item))
            .collect(),
        _ => Vec::new(),
    }
}

/// Finds a key, or else the innermost table on its path. A quoted key with dots matches several steps, and a key
/// matches under either of its names.
pub(crate) fn find(text: &str, mut path: &[String]) -> Option<KeyPosition> {
    let root = parse(text)?;
    let mut node = &root;
    let mut offset = None;
    while let Some(first) = path.first() {
        let steps = |name: &str| {
            let is_named = |steps: &usize| {
                let wanted = path[..*steps].join(".");
                wanted.split('.').count() == name.split('.').count()
                    && wanted.split('.').zip(name.split('.')).all(|(a, b)| RUN_FILE.is_same_key(a, b))
            };
            (1..=path.len()).find(is_named)
        };
        let entries = children(node);
        let matching = entries.iter().filter_map(|(name, at, child)| Some((steps(name)?, *at, *child)));
        // The formulas in `program` are generated from the class that `rule` names.
        let rule =
            || entries.iter().find(|(name, ..)| first == "program" && RUN_FILE.is_same_key(name, "rule"));
        let found = matching
            .max_by_key(|(steps, ..)| *steps)
            .or_else(|| rule().map(|(_, at, child)| (path.len(), *at, *child)));
        let Some((steps, at, child)) = found else { break };
        (node, offset, path) = (child, Some(at), &path[steps..]);
    }
    Some(KeyPosition { line: text.get(..offset?)?.matches('\n').count() + 1, is_exact: path.is_empty() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str =
        "# A comment.\nrounds = 2\nname = 'r'\n\n[model]\nkind = 'mlp'\n\n[data]\nname = 'digits'\n";

    #[test]
    fn an_error_names_the_line_of_its_key() {
        for (old, new, want) in [
            ("rounds = 2", "rouns = 2", "line 2: rouns: unknown field"),
            ("rounds = 2", "rounds = 0", "line 2: rounds: 0 is out of range"),
            ("rounds = 2", "", "run file: missing field `rounds`"),
            ("rounds = 2", "rounds = = 2", "run file: TOML parse error at line 2"),
            ("'mlp'", "'mpl'", "line 6: model.kind: unknown variant"),
            ("'mlp'", "'mlp'\nhiden = [1]", "line 7: model.hiden: unknown field"),
            ("'mlp'", "'mlp'\nhidden = 'x'", "line 7: model.hidden: invalid type"),
            (
                "'digits'",
                "'digits'\npartition.kind = 'dirichlet'\npartition.alpha = -1",
                "line 11: data.partition.alpha",
            ),
            ("'digits'", "'digits'\n[local]\nbatch = 4\nlr = 'a'", "line 12: local.lr: invalid type"),
            ("'digits'", "'digits'\n[algorithm]\nkind = 'fedprox'\nprox = -1", "line 12: algorithm: "),
            ("'digits'", "'digits'\n[algorithm]\nprox = 1", "line 10: algorithm: missing field `kind`"),
            ("'digits'", "'digits'\n[cohort]\nsize = 2\ntimeout_s = 0", "line 12: cohort.timeout_s: "),
            ("'digits'", "'digits'\n[cohort]\nsize = 2\ndeadline_s = 'x'", "line 12: cohort.timeout_s: "),
            ("'digits'", "'digits'\n[compression]\nkind = 'topk'", "line 11: compression.kind"),
        ] {
            let text = FILE.replace(old, new);
            let error = explain(&text, &text, &RunSpec::from_toml(&text).unwrap_err());
            assert!(error.starts_with(want), "{new}: {error}");
        }
    }

    #[test]
    fn a_later_error_is_located_by_the_key_that_it_names() {
        assert_eq!(line_of_dotted_key(FILE, "data.name"), Some(9));
        assert_eq!(line_of_dotted_key(FILE, "privacy.epsilon"), None);
    }
}
