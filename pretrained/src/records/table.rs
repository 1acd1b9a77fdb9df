//! Chooses the text and label columns of a table, and converts its rows to records.

use super::{
    Position, Problem, ReadMode, Record,
    columns::{SourceColumns, is_allowed, is_left_out, is_same, no_label_in_use},
    extension, text_content,
};
use crate::error::{Failure, Result};
use data::{
    ColumnType, TableOptions,
    raw::{LABEL_COLUMNS, RawRow, RawTable, TEXT_COLUMNS},
};
use spec::pretrained::PretrainedTask;
use std::{path::Path, sync::Arc};

/// Returns whether a file's name is that of a table.
pub(crate) fn is_table_file(path: &Path) -> bool {
    ["csv", "tsv", "tab", "xlsx", "xlsm", "xls", "xlsb", "ods", "parquet", "zip"]
        .contains(&extension(path).as_str())
}

/// Returns the text column that the configuration determines, if any.
pub(super) fn configured_text_column(keys: &TableOptions) -> Result<Option<&str>> {
    let is_label = |name: &str| keys.label.as_ref().is_some_and(|label| is_same(label, name));
    let used: Vec<&str> = keys.only.iter().map(String::as_str).filter(|name| !is_label(name)).collect();
    let is_text =
        |(name, kind): &(&String, &ColumnType)| **kind == ColumnType::Text && !is_left_out(keys, name);
    let typed: Vec<&str> = keys.types.iter().filter(is_text).map(|(name, _)| name.as_str()).collect();
    let only_typed = typed.first().copied().filter(|_| typed.len() == 1);
    let alias = keys.columns.iter().find(|(name, _)| is_same(name, "text")).map(|(_, local)| local.as_str());
    let is_used = |name: &&str| keys.only.is_empty() || used.iter().any(|used| is_same(used, name));
    let chosen = match used[..] {
        [only] => Some(only),
        _ => alias
            .into_iter()
            .chain(only_typed)
            .chain(TEXT_COLUMNS.into_iter().filter(|_| !used.is_empty()))
            .find(is_used),
    };
    let refuse = |text: &str| Err(Failure::usage(text).into_public());
    match chosen {
        None if !keys.only.is_empty() => {
            refuse("the data set's `use` does not name one text column; set `use = [\"NAME\"]`")
        }
        Some(name) if is_left_out(keys, name) => {
            refuse("the data set's `leave_out` or `key` names its text column; remove it there")
        }
        _ => Ok(chosen),
    }
}

struct ColumnChooser<'a> {
    table: &'a RawTable,
    keys: &'a TableOptions,
    mode: ReadMode,
}

impl ColumnChooser<'_> {
    fn find(&self, name: &str) -> Option<usize> {
        let names = &self.table.names;
        names
            .iter()
            .position(|other| other == name)
            .or_else(|| names.iter().position(|other| is_same(other, name)))
    }

    /// The list of columns stays at the site, because the header of a misread table is a record.
    fn refuse(&self, problem: &str, advice: &str) -> Failure {
        let columns = self.table.names.join(", ");
        Failure::damaged(&self.table.path, format!("{problem}; it has the columns {columns}; {advice}"))
            .with_public(format!("the table {problem}; {advice}"))
    }

    fn require(&self, key: &str, name: &str) -> Result<usize> {
        let advice = format!("correct the data set's `{key}`");
        self.find(name).ok_or_else(|| self.refuse(&format!("has no column `{name}`"), &advice))
    }

    /// Returns the columns that have a name and are not excluded.
    fn allowed(&self) -> Vec<usize> {
        let names = &self.table.names;
        (0..names.len()).filter(|at| !names[*at].is_empty() && is_allowed(self.keys, &names[*at])).collect()
    }

    fn conventional(&self, names: &[&str], except: Option<usize>) -> Option<usize> {
        let allowed = self.allowed();
        names.iter().filter_map(|name| self.find(name)).find(|at| allowed.contains(at) && Some(*at) != except)
    }

    /// Returns whether most of a column's values have at least `words` words.
    fn holds_words(&self, column: usize, words: usize) -> bool {
        let cells = || self.table.rows.iter().map(|row| &row.cells[column]).filter(|cell| !cell.is_empty());
        let is_long = |cell: &&String| {
            cell.split_whitespace().filter(|word| word.contains(char::is_alphabetic)).nth(words - 1).is_some()
        };
        2 * cells().filter(is_long).count() > cells().count()
    }

    fn text(&self, label: Option<usize>) -> Result<usize> {
        if let Some(name) = configured_text_column(self.keys)? {
            return self.require("use", name);
        }
        if let Some(found) = self.conventional(&TEXT_COLUMNS, label) {
            return Ok(found);
        }
        let mut candidates = self.allowed();
        candidates.retain(|at| Some(*at) != label);
        if self.mode != ReadMode::Private {
            candidates.retain(|at| self.holds_words(*at, 1));
            if candidates.len() > 1 {
                candidates.retain(|at| self.holds_words(*at, 2));
            }
        }
        match candidates[..] {
            [only] => Ok(only),
            _ => Err(self.refuse(
                "has no column that is clearly the text",
                "name it with `use = [\"NAME\"]`, or with `--read use=NAME` on the command line",
            )),
        }
    }

    /// Returns the text column and, if it is needed, the label column.
    fn choose(&self, needs_label: bool) -> Result<(usize, Option<usize>)> {
        let named = match &self.keys.label {
            Some(name) if needs_label => Some(self.require("label", name)?),
            Some(name) => self.find(name),
            None => self.conventional(LABEL_COLUMNS, None),
        };
        let text = self.text(named)?;
        if !needs_label {
            return Ok((text, None));
        }
        let label =
            named.filter(|at| *at != text).or_else(|| self.allowed().into_iter().rfind(|at| *at != text));
        if label.is_none() && !self.keys.only.is_empty() {
            return Err(no_label_in_use());
        }
        let label =
            label.ok_or_else(|| self.refuse("has no label column", "add one, and name it with `label`"))?;
        Ok((text, Some(label)))
    }
}

pub(crate) fn table_records(
    table: &RawTable,
    keys: &TableOptions,
    task: PretrainedTask,
    mode: ReadMode,
    notes: &mut Vec<String>,
    columns: &mut SourceColumns,
) -> Result<Vec<Record>> {
    let chooser = ColumnChooser { table, keys, mode };
    if mode.is_training() {
        // A misspelled name would leave the intended column unprotected.
        keys.leave_out.iter().try_for_each(|name| chooser.require("leave_out", name).map(drop))?;
    }
    let (text, label) = chooser.choose(mode.needs_label(task))?;
    columns.present.extend(table.names.iter().cloned());
    columns.inputs.insert(table.names[text].clone());
    columns.labels.extend(label.map(|label| table.names[label].clone()));
    let labelled = label.map(|label| format!(", label in `{}`", table.names[label])).unwrap_or_default();
    let note = format!("text in column `{}`{labelled}", table.names[text]);
    if !notes.contains(&note) {
        notes.push(note);
    }
    notes.extend(table.notes.iter().cloned());
    let file: Arc<Path> = table.path.as_path().into();
    let record = |row: &RawRow| Record {
        file: Arc::clone(&file),
        position: Position::Line(row.line),
        content: match &row.cells[text] {
            _ if row.has_extra_cells => Err(Problem::ExtraCells.into()),
            cell if keys.gaps.contains(cell) => Err(Problem::NoText.into()),
            cell => text_content(cell),
        },
        label: label.map(|label| row.cells[label].clone()),
    };
    Ok(table.rows.iter().map(record).collect())
}
