//! Compares the cells of a column with what a run declares about it.

use crate::{
    DataError,
    table::{
        ParsedTable, TableOptions, TableReadError,
        loading::schema_mapping::column_values,
        parsing::{cell, packed::word_id},
        typing::{dates, units},
    },
};
use causes::{Code, EscapeName, Note};
use spec::schema::{Column, ColumnKind, DeclaredVariable, DeclaredVariables};

/// How a cell contradicts a declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::table) enum Contradiction {
    Value,
    Range,
    Unit,
}

/// Returns how each row contradicts the declaration, if it does. Fails if a cell is not of the declared type.
pub(in crate::table) fn check(
    sheet: &ParsedTable,
    keys: &TableOptions,
    index: usize,
    variable: &DeclaredVariable,
) -> Result<Vec<Option<Contradiction>>, TableReadError> {
    let (raw, Some(mut kind)) = (sheet.column(index), variable.kind()) else { return Ok(Vec::new()) };
    if let ColumnKind::Number { unit, .. } = &mut kind {
        let has_dates = raw.numbers() == 0 && raw.used_words().any(|(_, word)| cell::is_date(word));
        *unit = has_dates.then(|| dates::UNIT.to_owned());
    }
    let mut values = Vec::new();
    column_values(sheet, keys, &Column { name: String::new(), kind }, index, false, &mut values)?;
    let differs = |own: Option<String>| {
        own.zip(variable.unit()).is_some_and(|(own, unit)| !own.is_empty() && !units::is_same(&own, unit))
    };
    let in_words = raw.words.iter().map(|word| differs(cell::split_unit(word).map(|number| number.unit)));
    let (in_words, in_header): (Vec<bool>, _) =
        (std::iter::once(false).chain(in_words).collect(), differs(sheet.unit(index)));
    let judge = |(cell, value): (f64, f64)| match variable.range() {
        _ if value.is_nan() => None,
        _ if !variable.values().is_empty() => (value < 0.0).then_some(Contradiction::Value),
        _ if in_header || word_id(cell).is_some_and(|word| in_words[word]) => Some(Contradiction::Unit),
        Some([low, high]) if value < low || value > high => Some(Contradiction::Range),
        _ => None,
    };
    Ok(raw.cells.iter().zip(values).map(judge).collect())
}

/// Counts the rows that contradict the declarations of a model, for the person who applies it.
pub(in crate::table) fn warnings(sheet: &ParsedTable, keys: &TableOptions) -> Vec<Note> {
    let mut warnings = Vec::new();
    for (name, variable) in &keys.run.declarations {
        // A column that is missing or unreadable is an error elsewhere, unless the model does not need it.
        let Some(Ok(rows)) =
            sheet.find(keys.local_name(name)).map(|index| check(sheet, keys, index, variable))
        else {
            continue;
        };
        let [low, high] = variable.range().unwrap_or_default();
        let problems = [
            (Contradiction::Value, "has a value that the run does not declare".to_owned()),
            (Contradiction::Range, format!("is outside its declared range of {low} to {high}")),
            (Contradiction::Unit, format!("is not in {}", variable.unit().unwrap_or_default().escape_name())),
        ];
        for (kind, problem) in problems {
            let count = rows.iter().filter(|row| **row == Some(kind)).count();
            warnings.extend((count > 0).then(|| {
                let text = format!(
                    "column `{}` {problem} in {count} of {} rows: check its unit and codes",
                    name.escape_name(),
                    rows.len()
                );
                Note::warning(Code::SiteDifference, text).in_columns([name])
            }));
        }
    }
    warnings
}

/// Returns options with which reading a table also compares it with the declarations of a model. `model` is the JSON of
/// the model or of its schema.
///
/// # Errors
/// Fails if the options cannot be decoded.
pub fn with_declarations(mut keys: TableOptions, model: &str) -> Result<TableOptions, DataError> {
    let added = &mut keys.run;
    added.keeps_codes = true;
    added.is_for_older_model = spec::schema::variables::reads_cells_by_value(model);
    for (name, variable) in DeclaredVariables::from_model(model).iter() {
        added.nominal.declared.extend((!variable.values().is_empty()).then(|| name.to_owned()));
        added.declarations.insert(name.to_owned(), variable.clone());
    }
    Ok(keys)
}
