//! Divides the rows of a table into ten folds by their content, for `data.held_out`. The first fold is held out.
//!
//! The division is made on the file's own cells, before mappings and filters, so it is the same for every model. The
//! outcome is not hashed, because that would separate equal inputs by their outcome and bias both sides.

use super::{
    load::{is_held_out, table_schema},
    people,
    schema_mapping::map_to_schema,
};
use crate::{
    DataError, DataSource, Dataset,
    disclosure::hash_bytes,
    table::{
        ParsedTable, RowSelection, SourceTables, TableOptions, TableReadError,
        discovery::partitioned::HoldOutCounter,
        parsing::{cell, packed::word_id, rows::plain_number},
        typing::{identifiers::is_row_name, label},
    },
};
use algorithms::seed::mix;
use analyses::columns::HELD_OUT_FOLD;
use causes::{Code, Note};
use spec::{
    held_out::ContentSplit,
    schema::{Schema, normalise_name, normalise_value},
};
use std::collections::BTreeMap;

/// The number of folds.
pub const FOLD_COUNT: u8 = 10;
const FOLDS: usize = FOLD_COUNT as usize;
/// The fewest equal rows that can be different records, and not copies of one.
const COMMON_ROWS: usize = 10;
/// Equal rows are different records if independent columns would give at least this share of them.
const CHANCE_SHARE: f64 = 0.25;
/// 2⁶⁴ divided by the golden ratio. Any number of its multiples are spread evenly.
const EVEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns each row's fold. Adds a note to the table if its duplicates affect the division.
pub(in crate::table) fn assign(
    sheet: &mut ParsedTable,
    keys: &TableOptions,
    split: &ContentSplit,
) -> Result<Vec<u8>, TableReadError> {
    let positions = match people::read(sheet, keys)? {
        Some(people) => people.into_iter().map(mix).collect(),
        None => content_positions(sheet, keys, split),
    };
    let folds = divide(&positions);
    let held_out = folds.iter().map(|fold| usize::from(*fold == HELD_OUT_FOLD)).sum();
    if folds.len() >= 2 * FOLDS && !is_usable_share(held_out, folds.len()) {
        let text = format!(
            "{held_out} of {} rows are held out instead of a tenth, because equal rows and a person's rows stay together, so \
             the scores are unreliable: remove the copies, or set `test`",
            folds.len()
        );
        sheet.notes.push(Note::warning(Code::DataSuspect, text));
    }
    Ok(folds)
}

/// Marks the rows that a private run holds out. It counts every row, as the reader of such a run does.
pub(in crate::table) fn assign_by_position(
    sheet: &ParsedTable,
    keys: &TableOptions,
) -> Result<Vec<u8>, TableReadError> {
    let (people, mut counter) = (people::read(sheet, keys)?, HoldOutCounter::new(&sheet.parts));
    let fold = |row: usize| {
        let person = people.as_ref().map(|people| people[row]);
        HELD_OUT_FOLD + u8::from(!is_held_out(counter.number(row), person, true))
    };
    Ok((0..sheet.len()).map(fold).collect())
}

/// Hashes the cells of a column. The result depends neither on the spelling of a value nor on the reading options.
fn cell_hashes(sheet: &ParsedTable, index: usize) -> impl Iterator<Item = u64> {
    let column = sheet.column(index);
    let salt = hash_bytes(normalise_name(&sheet.names()[index]).as_bytes());
    let bits = |number: f64| (number + 0.0).to_bits();
    let word = |word: &String| match plain_number(word, b'.') {
        Some((number, _)) => bits(number),
        None if cell::is_missing(word) => 1,
        None => hash_bytes(normalise_value(word).as_bytes()),
    };
    let words: Vec<u64> = std::iter::once(1).chain(column.words.iter().map(word)).collect();
    column.cells.iter().map(move |cell| mix(salt ^ mix(word_id(cell).map_or(bits(cell), |word| words[word]))))
}

fn row_hashes(sheet: &ParsedTable, columns: &[usize]) -> Vec<u64> {
    let mut hashes = vec![0_u64; sheet.len()];
    for index in columns {
        hashes
            .iter_mut()
            .zip(cell_hashes(sheet, *index))
            .for_each(|(sum, cell)| *sum = sum.wrapping_add(cell));
    }
    hashes.into_iter().map(mix).collect()
}

/// Gives each row a pseudorandom position. Copies of a record share theirs.
fn content_positions(sheet: &mut ParsedTable, keys: &TableOptions, split: &ContentSplit) -> Vec<u64> {
    let mut outcomes: Vec<usize> =
        split.outcomes.iter().filter_map(|name| sheet.find(keys.local_name(name))).collect();
    if outcomes.is_empty() {
        outcomes.extend(label::find(sheet, keys).ok());
    }
    let is_input = |index: &usize| !outcomes.contains(index) && !is_row_name(&sheet.names()[*index]);
    let inputs: Vec<usize> = (0..sheet.names().len()).filter(is_input).collect();
    let mut positions = row_hashes(sheet, &inputs);
    let common = common_patterns(sheet, &inputs, &positions);
    if common.is_empty() {
        return positions;
    }
    let mut seen: BTreeMap<u64, u64> = BTreeMap::new();
    for (position, outcome) in positions.iter_mut().zip(row_hashes(sheet, &outcomes)) {
        if common.binary_search(position).is_ok() {
            let first = mix(*position ^ outcome);
            let earlier = seen.entry(first).or_default();
            *position = first.wrapping_add(earlier.wrapping_mul(EVEN_STEP));
            *earlier += 1;
        }
    }
    sheet.notes.push(Note::remark("the columns have few values, so equal rows count as different records"));
    positions
}

/// Returns, in order, the hashes that many rows have because their columns have few values. Holding out all rows of such a
/// pattern would hide a whole population from the model.
fn common_patterns(sheet: &ParsedTable, inputs: &[usize], hashes: &[u64]) -> Vec<u64> {
    let groups: Vec<(usize, usize)> = groups(hashes, |rows| (rows[0] as usize, rows.len()))
        .into_iter()
        .filter(|(_, rows)| *rows >= COMMON_ROWS)
        .collect();
    if groups.is_empty() {
        return Vec::new();
    }
    let total = hashes.len() as f64;
    // The sum of integers does not depend on the order of the columns.
    let scaled_log = |share: f64| (share.log2() * 1024.0).round() as i64;
    let mut expected = vec![scaled_log(total); groups.len()];
    for index in inputs {
        let cells: Vec<u64> = cell_hashes(sheet, *index).collect();
        let mut counts: BTreeMap<u64, usize> = groups.iter().map(|(row, _)| (cells[*row], 0)).collect();
        for cell in &cells {
            counts.entry(*cell).and_modify(|count| *count += 1);
        }
        for ((row, _), expected) in groups.iter().zip(&mut expected) {
            *expected += scaled_log(counts[&cells[*row]] as f64 / total);
        }
    }
    let is_common =
        |((_, rows), expected): &((usize, usize), i64)| *expected >= scaled_log(CHANCE_SHARE * *rows as f64);
    groups.into_iter().zip(expected).filter(is_common).map(|((row, _), _)| hashes[row]).collect()
}

/// Maps the rows of each position, in the order of the positions.
fn groups<T>(positions: &[u64], map: impl FnMut(&[u32]) -> T) -> Vec<T> {
    let mut rows: Vec<u32> = (0..positions.len() as u32).collect();
    rows.sort_unstable_by_key(|row| positions[*row as usize]);
    rows.chunk_by(|a, b| positions[*a as usize] == positions[*b as usize]).map(map).collect()
}

fn is_usable_share(held_out: usize, rows: usize) -> bool {
    (rows / (2 * FOLDS)..=2 * rows.div_ceil(FOLDS)).contains(&held_out)
}

/// Holds out the lowest tenth of all possible positions, so that a row keeps its role in every export. If chance makes
/// that far from a tenth of the rows, it takes rows in the order of their positions instead. The other folds are balanced.
fn divide(positions: &[u64]) -> Vec<u8> {
    let tenth = positions.len() / FOLDS;
    let is_low = |position: u64| position < u64::MAX / FOLDS as u64;
    let low = positions.iter().filter(|position| is_low(**position)).count();
    let keeps_low = is_usable_share(low, positions.len()) && low >= tenth.clamp(1, FOLDS);
    let (mut folds, mut sizes) = (vec![0; positions.len()], [0; FOLDS]);
    groups(positions, |rows| {
        let taken = sizes[usize::from(HELD_OUT_FOLD)];
        let is_held_out = if keeps_low {
            is_low(positions[rows[0] as usize])
        } else {
            taken < tenth.max(1)
                && (taken + rows.len() <= 2 * tenth || taken == 0 && 3 * rows.len() <= positions.len())
        };
        let emptiest = || {
            (0..FOLD_COUNT).filter(|fold| *fold != HELD_OUT_FOLD).min_by_key(|fold| sizes[usize::from(*fold)])
        };
        let fold = if is_held_out { HELD_OUT_FOLD } else { emptiest().unwrap_or_default() };
        sizes[usize::from(fold)] += rows.len();
        for row in rows {
            folds[*row as usize] = fold;
        }
    });
    folds
}

/// Returns options with which a table is divided by the rule in a model file.
///
/// # Errors
/// Fails if the options cannot be decoded.
pub fn with_content_split(mut keys: TableOptions, split: ContentSplit) -> Result<TableOptions, DataError> {
    keys.run.split = Some(split);
    Ok(keys)
}

/// Loads every row with a label, and returns the fold of each. `source` comes from [`DataSource::for_run`]. Returns `None`
/// unless the run divides the table by its content.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn load_folds(source: &DataSource, schema: &Schema) -> Result<Option<(Dataset, Vec<u8>)>, DataError> {
    let DataSource::Table(source @ crate::TableSource { test: None, .. }) = source else { return Ok(None) };
    let tables = SourceTables::open(source, Some(schema))?;
    let mut all = Vec::new();
    for (path, sheet) in tables.sheets() {
        let Some(folds) = &sheet.computed.folds else { return Ok(None) };
        let mapped = map_to_schema(sheet, table_schema(schema)?, tables.keys(), true)
            .map_err(DataError::table(path))?;
        all.extend(mapped.labels(sheet).zip(folds).filter_map(|(label, fold)| label.map(|_| *fold)));
    }
    Ok(Some((tables.into_dataset(schema, RowSelection::All)?, all)))
}
