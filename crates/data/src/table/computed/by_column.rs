//! Carries out a plan on a parsed table. Cells are decoded in blocks, and filtered in place.

use super::{
    cohort_rows::FilteredRows,
    input_reports::{self, InputValues},
    inputs::{TypedInput, is_missing_word},
    plan::{Computation, SiteValue, Slot, Stage, TablePlan},
    public_error,
};
use crate::table::{
    ColumnType, ParsedTable, TableOptions, TableReadError,
    parsing::{
        packed::{EMPTY_CELL, word_cell, word_id},
        rows::{RawColumn, plain_number},
    },
    typing::label,
};
use expressions::{Type, Value, calendar};
use rayon::prelude::*;
use std::{collections::BTreeMap, mem::take, ops::Range};

/// Number of rows that are decoded at a time, chosen to fit in the CPU cache.
const BLOCK: usize = 4 << 10;

/// Where the columns and rows of a table come from. It is empty for a table that is read as it is.
#[derive(Debug, Default)]
pub(in crate::table) struct ComputedColumns {
    origins: Vec<ColumnOrigin>,
    /// The label, which is chosen before new columns and filters could change the guess.
    pub(in crate::table) label: Option<usize>,
    pub(in crate::table) has_built_in_site: bool,
    /// Each row's fold, if the run has `data.held_out`.
    pub(in crate::table) folds: Option<Vec<u8>>,
    pub(in crate::table) identities: crate::table::RowIdentities,
    pub(super) filtered: Option<FilteredRows>,
    pub(super) inputs: Vec<InputValues>,
}

impl ComputedColumns {
    /// Counts the rows that the filters have excluded.
    pub(in crate::table) fn filtered_rows(&self) -> usize {
        self.filtered.iter().flat_map(|all| &all.excluded_by).filter(|filter| **filter > 0).count()
    }
}

#[derive(Debug, Default)]
struct ColumnOrigin {
    slot: Slot,
    /// The type of an expression's result. It is unknown for recoded cells, and `None` for the file's own.
    kind: Option<Type>,
    is_site: bool,
}

impl ComputedColumns {
    /// Returns whether an expression gives this column numbers.
    pub(in crate::table) fn is_computed_number(&self, index: usize) -> bool {
        self.static_type(index) == Some(Type::Number)
    }

    pub(super) fn static_type(&self, index: usize) -> Option<Type> {
        self.origins.get(index)?.kind.filter(|kind| *kind != Type::Unknown)
    }

    /// Returns whether a column's cells were computed. Only its empty cells are then missing.
    pub(in crate::table) fn is_computed(&self, index: usize) -> bool {
        self.origins.get(index).is_some_and(|origin| origin.kind.is_some())
    }

    /// Returns the type that a computed column must be read as.
    pub(in crate::table) fn column_type(&self, index: usize) -> Option<ColumnType> {
        match self.static_type(index) {
            Some(Type::Date) => Some(ColumnType::Date),
            Some(Type::Text | Type::Code) => Some(ColumnType::Category),
            _ => self.origins.get(index)?.slot.configured,
        }
    }

    /// Returns whether a column is the built-in `site`, whose value does not come from the records.
    pub(in crate::table) fn is_site(&self, index: usize) -> bool {
        self.origins.get(index).is_some_and(|origin| origin.is_site)
    }

    /// Returns whether two columns are computed from a common column of the file.
    pub(in crate::table) fn share_a_source(&self, one: usize, other: usize) -> bool {
        let both = self.origins.get(one).zip(self.origins.get(other));
        both.is_some_and(|(one, other)| !one.slot.sources.is_disjoint(&other.slot.sources))
    }
}

/// Applies the mappings and the run in `keys` to the table called `name`.
pub(in crate::table) fn apply(
    sheet: &mut ParsedTable,
    keys: &TableOptions,
    name: &str,
) -> Result<(), TableReadError> {
    if let Some(split) = &keys.run.split {
        sheet.computed.folds = Some(crate::table::loading::folds::assign(sheet, keys, split)?);
    } else if keys.run.is_by_position {
        sheet.computed.folds = Some(crate::table::loading::folds::assign_by_position(sheet, keys)?);
    }
    crate::table::left_out::apply(sheet, keys)?;
    let Some(plan) = TablePlan::new(sheet.names(), keys, name)? else {
        sheet.notes.extend(crate::table::diagnostics::declarations::warnings(sheet, keys));
        return Ok(());
    };
    let width = sheet.names().len();
    sheet.layout.unit_of.resize(width, String::new());
    let origin = |index: usize| ColumnOrigin { slot: plan.slots[index].clone(), ..ColumnOrigin::default() };
    sheet.computed.origins = (0..width).map(origin).collect();
    if let Some(site) = &plan.site {
        let column = site_column(sheet, site);
        push(
            sheet,
            spec::SITE,
            column,
            String::new(),
            ColumnOrigin { kind: Some(Type::Unknown), is_site: true, ..origin(width) },
        );
        sheet.computed.has_built_in_site = true;
    }
    for step in &plan.variables {
        let origin = origin(sheet.names().len());
        add_variable(sheet, keys, step, origin)?;
    }
    let mut excluded_by = vec![0; if plan.filters.is_empty() { 0 } else { sheet.len() }];
    for (number, filter) in (1..).zip(&plan.filters) {
        let slots: Vec<usize> = filter.inputs.iter().map(|input| input.slot).collect();
        let (inputs, _) = typed_inputs(sheet, keys, filter, &slots)?;
        excluded_by.par_chunks_mut(BLOCK).enumerate().for_each(|(block, marks)| {
            evaluate_block(filter, &inputs, block * BLOCK..block * BLOCK + marks.len(), |row, value| {
                marks[row] += number * u8::from(marks[row] == 0 && value.truth() != Some(true));
            });
        });
    }
    sheet.computed.inputs = input_reports::record(sheet, keys, &plan, &excluded_by);
    let suspects = super::suspect_rows::find(sheet, keys, &plan, &excluded_by);
    sheet.computed.inputs.extend(suspects.into_iter().map(InputValues::from));
    arrange(sheet, keys, &plan, width);
    sheet.notes.extend(crate::table::diagnostics::declarations::warnings(sheet, keys));
    if !plan.filters.is_empty() {
        drop_rows(sheet, keys, &plan, excluded_by)?;
    }
    Ok(())
}

fn push(sheet: &mut ParsedTable, name: &str, column: RawColumn, unit: String, origin: ColumnOrigin) {
    sheet.layout.names.push(name.to_owned());
    sheet.layout.unit_of.push(unit);
    sheet.rows.columns.push(column);
    sheet.computed.origins.push(origin);
}

fn site_column(sheet: &ParsedTable, site: &SiteValue) -> RawColumn {
    match site {
        SiteValue::Column(key) => without_codes(sheet.column(*key), &|_| false),
        SiteValue::Name(name) => {
            let mut column = ColumnBuilder::default();
            let cell = column.word(name);
            (0..sheet.len()).for_each(|_| column.push(cell));
            column.finish()
        }
    }
}

fn add_variable(
    sheet: &mut ParsedTable,
    keys: &TableOptions,
    step: &Computation,
    mut origin: ColumnOrigin,
) -> Result<(), TableReadError> {
    let width = sheet.names().len();
    let mut slots: Vec<usize> = step.inputs.iter().map(|input| input.slot).collect();
    let mut unit = String::new();
    let mut column = if step.copies_cells() {
        unit.clone_from(&sheet.layout.unit_of[slots[0]]);
        let source = &sheet.computed.origins[slots[0]];
        (origin.kind, origin.is_site) = (source.kind, source.is_site);
        without_codes(sheet.column(slots[0]), &|cell| step.mapping.is_missing(cell))
    } else {
        // Missing codes such as `n.d.` must not affect the type, so temporary copies without them are typed.
        for slot in slots.iter_mut().filter(|_| !step.mapping.missing.is_empty()) {
            let copy = without_codes(sheet.column(*slot), &|cell| step.mapping.is_missing(cell));
            let origin =
                ColumnOrigin { slot: sheet.computed.origins[*slot].slot.clone(), ..ColumnOrigin::default() };
            let name = sheet.names()[*slot].clone();
            *slot = sheet.names().len();
            push(sheet, &name, copy, String::new(), origin);
        }
        let (inputs, kind) = typed_inputs(sheet, keys, step, &slots)?;
        let mut column = ColumnBuilder::default();
        for start in (0..sheet.len()).step_by(BLOCK) {
            evaluate_block(step, &inputs, start..sheet.len().min(start + BLOCK), |_, value| {
                let cell = column.encode(value, kind);
                column.push(cell);
            });
        }
        origin.kind = Some(kind);
        select_columns(sheet, &(0..width).collect::<Vec<_>>());
        column.finish()
    };
    if !step.mapping.values.is_empty() {
        column = recode(&column, keys, step, &sheet.rows.lines)?;
        origin.kind = Some(Type::Unknown);
    }
    push(sheet, &step.name, column, step.mapping.unit.clone().unwrap_or(unit), origin);
    Ok(())
}

/// Returns an expression's inputs, which are in `slots`, and the type of its result.
fn typed_inputs<'a>(
    sheet: &'a ParsedTable,
    keys: &TableOptions,
    step: &'a Computation,
    slots: &[usize],
) -> Result<(Vec<TypedInput<'a>>, Type), TableReadError> {
    let mut inputs = Vec::new();
    for (input, &slot) in step.inputs.iter().zip(slots) {
        inputs.push(TypedInput::new(sheet, slot, keys, sheet.computed.column_type(slot), step, input)?);
    }
    let kind = step.check(&inputs.iter().map(|input| input.kind).collect::<Vec<_>>()).map_err(|error| {
        let keys = if step.stage == Stage::Mapping {
            "`missing` or `types`"
        } else {
            "`variables` or `types` at the site"
        };
        if let Some((_, name)) = inputs.iter().zip(step.expression.columns()).find(|(input, _)| input.resembles_dates()) {
            return step.error(&format!(
                "{error}: `{name}` has dates with two-digit years, or cells that are no dates, such as Stata's `.a`; export \
                 four-digit years, or list such cells in `missing_values` at the site"
            ));
        }
        step.error(&format!("{error}: correct the expression, or set {keys}"))
    })?;
    Ok((inputs, kind))
}

/// Calls `visit` with the result for each of `rows`, which it numbers from 0.
fn evaluate_block<'a>(
    step: &'a Computation,
    inputs: &'a [TypedInput<'a>],
    rows: Range<usize>,
    mut visit: impl FnMut(usize, Value<'a>),
) {
    let mut cells = Vec::with_capacity(inputs.len() * rows.len());
    for input in inputs {
        input.raw.cells.append_to(&mut cells, rows.clone());
    }
    let mut values = vec![Value::Null; inputs.len()];
    for row in 0..rows.len() {
        for (index, (value, input)) in values.iter_mut().zip(inputs).enumerate() {
            *value = input.value(cells[index * rows.len() + row]);
        }
        visit(row, step.evaluate(&values));
    }
}

/// Copies a column, and empties the cells that are missing codes.
fn without_codes(raw: &RawColumn, is_missing: &dyn Fn(Value<'_>) -> bool) -> RawColumn {
    let mut column = ColumnBuilder::default();
    let words = raw
        .words
        .iter()
        .map(|word| if is_missing(Value::Text(word)) { EMPTY_CELL } else { column.word(word) });
    let words: Vec<f64> = std::iter::once(EMPTY_CELL).chain(words).collect();
    for cell in raw.cells.iter() {
        let word = word_id(cell).or_else(|| is_missing(Value::Number(cell)).then_some(0));
        column.push(word.map_or(cell, |word| words[word]));
    }
    column.finish()
}

fn recode(
    raw: &RawColumn,
    keys: &TableOptions,
    step: &Computation,
    lines: &[u32],
) -> Result<RawColumn, TableReadError> {
    let mut column = ColumnBuilder::default();
    let mut known = BTreeMap::new();
    for (cell, line) in raw.cells.iter().zip(lines) {
        let text = || {
            word_id(cell)
                .map_or_else(|| cell.to_string(), |id| raw.words[..id].last().cloned().unwrap_or_default())
        };
        let recoded = *known.entry(cell.to_bits()).or_insert_with(|| {
            let text = text();
            let is_missing = text.is_empty() || is_missing_word(keys, &text);
            Some(column.encode(
                step.mapping.recode(Value::Text(&text)).or(is_missing.then_some(Value::Null))?,
                Type::Unknown,
            ))
        });
        column.push(recoded.ok_or_else(|| {
            step.error(&format!("line {line} has the code `{}`: add it to `values` or `missing`", text()))
                .with_public_message(format!(
                    "`{}` has a code that this site's mapping does not list: ask the site's owner",
                    step.name
                ))
        })?);
    }
    Ok(column.finish())
}

/// Keeps the columns in `slots`, in that order.
fn select_columns(sheet: &mut ParsedTable, slots: &[usize]) {
    fn select<T: Default>(all: &mut Vec<T>, slots: &[usize]) {
        *all = slots.iter().map(|slot| take(&mut all[*slot])).collect();
    }
    select(&mut sheet.layout.names, slots);
    select(&mut sheet.layout.unit_of, slots);
    select(&mut sheet.rows.columns, slots);
    select(&mut sheet.computed.origins, slots);
}

/// Gives the table its resulting columns, and chooses the label. A new column is the label only by its name.
fn arrange(sheet: &mut ParsedTable, keys: &TableOptions, plan: &TablePlan, width: usize) {
    select_columns(sheet, &plan.output);
    let named = (0..plan.names.len())
        .filter(|at| plan.output[*at] >= width && label::is_conventional(&plan.names[*at]));
    sheet.layout.names = plan.names[..plan.in_place].to_vec();
    sheet.computed.label = match named.collect::<Vec<_>>()[..] {
        [] => label::find(sheet, keys).ok(),
        [only] if keys.uses(&plan.names[only]) && !keys.leaves_out(&plan.names[only]) => Some(only),
        _ => None,
    };
    sheet.layout.names.clone_from(&plan.names);
}

fn drop_rows(
    sheet: &mut ParsedTable,
    keys: &TableOptions,
    plan: &TablePlan,
    excluded_by: Vec<u8>,
) -> Result<(), TableReadError> {
    let filtered = FilteredRows::new(sheet, keys, excluded_by, plan.filters.len())?;
    let marks = &filtered.excluded_by;
    let mut counts = [0; 256];
    for mark in marks {
        counts[usize::from(*mark)] += 1;
    }
    if counts[0] == 0 && plan.run.is_training {
        return Err(public_error(
            "expression",
            "`data.where` leaves no rows: check the codes and units, or leave this site out",
        ));
    }
    let notes = plan.filters.iter().zip(&counts[1..]);
    sheet.notes.extend(notes.map(|(filter, count)| {
        causes::Note::remark(format!("`{}` excludes {}", filter.name, crate::error::plural(*count, "row")))
    }));
    remove_rows(sheet, marks);
    sheet.computed.filtered = Some(filtered);
    Ok(())
}

/// Removes each row whose mark is not 0.
pub(in crate::table) fn remove_rows(sheet: &mut ParsedTable, marks: &[u8]) {
    let (mut read, mut kept) = (0, 0);
    for part in &mut sheet.parts {
        let first = part.first_row.min(marks.len());
        kept += memchr::memchr_iter(0, &marks[read..first]).count();
        (read, part.first_row) = (first, kept);
    }
    sheet.rows.columns.par_iter_mut().for_each(|column| {
        column.cells.remove_marked(marks);
        if !column.counts.is_empty() {
            column.counts.fill(0);
            column.cells.iter().filter_map(word_id).for_each(|word| column.counts[word] += 1);
        }
    });
    crate::table::parsing::packed::remove_marked(&mut sheet.rows.lines, marks);
    if let Some(folds) = &mut sheet.computed.folds {
        crate::table::parsing::packed::remove_marked(folds, marks);
    }
    sheet.rows.len = memchr::memchr_iter(0, marks).count();
}

/// Builds a column in the form that parsing gives.
#[derive(Default)]
struct ColumnBuilder {
    column: RawColumn,
    pending: Vec<f64>,
    ids: BTreeMap<String, u32>,
}

impl ColumnBuilder {
    fn word(&mut self, text: &str) -> f64 {
        let known = if text.is_empty() { Some(0) } else { self.ids.get(text).copied() };
        word_cell(known.unwrap_or_else(|| {
            self.column.words.push(text.to_owned());
            *self.ids.entry(text.to_owned()).or_insert(self.column.words.len() as u32)
        }))
    }

    /// Converts a result to a cell of a column with the type `kind`.
    fn encode(&mut self, value: Value<'_>, kind: Type) -> f64 {
        let value = value.truth().filter(|_| kind == Type::Boolean).map_or(value, Value::Boolean);
        match (value, value.text().filter(|_| kind != Type::Number)) {
            (Value::Null, _) => EMPTY_CELL,
            (Value::Date(days), _) => self.word(&calendar::format(days)),
            (Value::Code(_, digits), _) if value.long_integer().is_some() => self.word(digits),
            (Value::Code(number, text), _)
                if plain_number(text, b'.').is_some()
                    && !crate::table::parsing::exact_text::is_respelled(text) =>
            {
                number
            }
            (_, Some(text)) => self.word(text),
            (_, None) => Some(value.number()).filter(|number| number.is_finite()).unwrap_or(EMPTY_CELL),
        }
    }

    fn push(&mut self, cell: f64) {
        if let Some(word) = word_id(cell) {
            self.column.counts.resize(self.column.words.len() + 1, 0);
            self.column.counts[word] += 1;
        }
        self.pending.push(cell);
        if self.pending.len() == BLOCK {
            self.column.cells.push(std::mem::replace(&mut self.pending, Vec::with_capacity(BLOCK)), 0);
        }
    }

    fn finish(mut self) -> RawColumn {
        self.column.cells.push(self.pending, 0);
        self.column
    }
}
