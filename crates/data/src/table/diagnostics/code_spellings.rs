//! Warns when a column that `types` declares categorical has codes that differ only as text, such as the ICD-9 codes
//! `250.1` and `250.10`.
//!
//! That happens only for a model of an earlier release, and for a table that is read without a run. Their
//! inputs must keep their number. Parsing discards the spelling of numbers, which is why the text is read again.

use crate::table::{
    ColumnType, ParsedTable, TableOptions, TableReadError,
    parsing::{
        chunks::{RecordReader, TextChunker, TextSource},
        rows::plain_number,
    },
};
use causes::{Code, Note};
use std::collections::BTreeMap;

/// The numeric codes seen so far in one column.
struct CodeSpellings {
    column: usize,
    /// The first spelling of each code, keyed by the bits of its value.
    spellings: BTreeMap<u64, String>,
    /// The first spelling that is lost, described for the warning.
    example: Option<String>,
}

impl CodeSpellings {
    fn add(&mut self, cell: &str, code: f64) {
        let first = self.spellings.entry(code.to_bits()).or_insert_with(|| cell.to_owned());
        if first != cell {
            self.example = Some(format!("`{first}` and `{cell}` are one category"));
        } else if cell.contains(['e', 'E']) {
            self.example = Some(format!("`{cell}` is the category `{code}`"));
        }
    }
}

/// Returns a warning for each configured categorical column that loses a spelling. `sheet` was parsed from `text`.
pub(in crate::table) fn warnings(
    sheet: &ParsedTable,
    text: &dyn TextSource,
    keys: &TableOptions,
) -> Result<Vec<Note>, TableReadError> {
    let categories = keys.types.iter().filter(|(_, kind)| **kind == ColumnType::Category);
    let mut columns: Vec<CodeSpellings> = categories
        .filter_map(|(name, _)| {
            sheet.find(name).filter(|column| {
                sheet.layout.exactness[*column] < crate::table::parsing::exact_text::Exactness::Spelling
                    && sheet.column(*column).numbers() > 0
            })
        })
        .map(|column| CodeSpellings { column, spellings: BTreeMap::new(), example: None })
        .collect();
    if columns.is_empty() {
        return Ok(Vec::new());
    }
    let separator = sheet.layout.separator;
    let mut chunks = TextChunker::new(text.open()?, Some(separator));
    while columns.iter().any(|codes| codes.example.is_none())
        && let Some(chunk) = chunks.next_chunks(1)?.pop()
    {
        let mut records = RecordReader::new(&chunk.bytes, separator, chunk.line);
        while let Some((line, record)) = records.next_record() {
            if sheet.rows.lines.first().is_some_and(|first| line < *first as usize) {
                continue;
            }
            for codes in columns.iter_mut().filter(|codes| codes.example.is_none()) {
                let cell = record.get(codes.column).and_then(|cell| str::from_utf8(cell).ok());
                let cell = cell.unwrap_or_default().trim();
                if let Some((code, _)) = plain_number(cell, sheet.decimal as u8) {
                    codes.add(cell, code);
                }
            }
        }
    }
    let warning = |codes: CodeSpellings| {
        let name = &sheet.names()[codes.column];
        let text = format!(
            "codes in {name} are compared as numbers, so {}: to keep their spelling, put a letter before each code",
            codes.example?
        );
        Some(Note::warning(Code::MergedValues, text).in_columns([name]))
    };
    Ok(columns.into_iter().filter_map(warning).collect())
}
