//! Reads NumPy's `.npz` and `.npy` files as tables.
//!
//! The first dimension of each array is the row. A one-dimensional array is a column, and any other array is
//! flattened to the columns `NAME[0]`, `NAME[1]` and so on. Arrays named like `x_train` and `x_test` are the
//! two splits of the column `x`.

mod array;

pub(in crate::table) use array::MAGIC;

use super::{
    archive::{ZipFile, are_arrays},
    converted::{ColumnPlan, ColumnShape, ConvertedTable, SizeLimit, list_shape},
};
use crate::{
    folder::HELD_OUT,
    table::{TableReadError, parsing::layout::too_wide, request::ReadRequest},
};
use array::NumpyArray;
use spec::schema::COLUMNS_MAX;
use std::{fs::File, io::Cursor, path::Path};

const TRAIN: &str = "train";

/// Splits a member's name into its split, if it names one, and the name of its column.
fn split_and_column(member: &str) -> (Option<&'static str>, &str) {
    let name = member.rsplit_once('.').map_or(member, |(name, _)| name);
    let find =
        |word: &str| HELD_OUT.into_iter().chain([TRAIN]).find(|split| word.eq_ignore_ascii_case(split));
    let prefixed = || name.split_once('_').and_then(|(word, column)| Some((find(word)?, column)));
    let suffixed = name.rsplit_once('_').and_then(|(column, word)| Some((find(word)?, column)));
    suffixed.or_else(prefixed).map_or((None, name), |(split, column)| (Some(split), column))
}

/// Returns the first of `splits` that a member belongs to.
fn find_split(members: &[String], splits: &[&'static str]) -> Option<&'static str> {
    splits
        .iter()
        .copied()
        .find(|split| members.iter().any(|member| split_and_column(member).0 == Some(split)))
}

/// Returns whether a `.npz` file has arrays for both training and testing.
pub(crate) fn has_test_arrays(path: &Path) -> bool {
    let archive = File::open(path).ok().and_then(|file| ZipFile::open(file).ok());
    let members = archive.map_or_default(|archive| archive.members());
    are_arrays(&members)
        && find_split(&members, &[TRAIN]).is_some()
        && find_split(&members, &HELD_OUT).is_some()
}

fn parse(name: &str, bytes: Vec<u8>) -> Result<NumpyArray, TableReadError> {
    let damaged =
        || TableReadError::new("damaged", format!("{name} is damaged or cut off: save it again with NumPy"));
    NumpyArray::parse(bytes).ok_or_else(damaged)
}

/// Converts a `.npz` file to text. `packed` is the size of the file as it is stored.
pub(super) fn convert_archive(
    bytes: &[u8],
    packed: u64,
    request: ReadRequest<'_>,
) -> Result<ConvertedTable, TableReadError> {
    let mut archive = ZipFile::open(Cursor::new(bytes))?;
    let members = archive.members();
    let (train, test) = (find_split(&members, &[TRAIN]), find_split(&members, &HELD_OUT));
    let split = if request.held_out { test.or(train) } else { train.or(test) };
    // Next to ordinary arrays and without a training split, a name such as `blood_test` is an ordinary column.
    let in_split = |split| members.iter().filter(|member| split_and_column(member).0 == split).count();
    let split = split.filter(|_| train.is_some() || in_split(split) > in_split(None));
    let (read, others): (Vec<String>, Vec<String>) =
        members.iter().cloned().partition(|member| split.is_none() || split_and_column(member).0 == split);
    let mut arrays = Vec::new();
    for (member, bytes) in read.iter().zip(archive.unpack(&read, packed)?) {
        let name =
            if split.is_some() { split_and_column(member).1 } else { &member[..member.len() - ".npy".len()] };
        arrays.push((name.to_owned(), parse(&format!("the array {name}"), bytes)?));
    }
    let mut table = convert(&arrays, packed, request)?;
    if !others.is_empty() {
        let names: Vec<&str> = others.iter().map(|member| &member[..member.len() - ".npy".len()]).collect();
        let text = format!("arrays outside the split {}: {}", split.unwrap_or_default(), names.join(", "));
        table.notes.push(causes::Note::remark(text));
    }
    Ok(table)
}

/// Converts a `.npy` file to text. Its columns are numbered from 0.
pub(super) fn convert_array(
    bytes: Vec<u8>,
    packed: u64,
    request: ReadRequest<'_>,
) -> Result<ConvertedTable, TableReadError> {
    let array = parse("the array", bytes)?;
    if let Some(content) = array.unsupported() {
        return Err(TableReadError::new(
            "format",
            format!("holds {content}: save an array of numbers, or a CSV file"),
        ));
    }
    let width = array.width();
    if width > COLUMNS_MAX {
        return Err(too_wide(width));
    }
    let plan =
        ColumnPlan::new((0..width).map(|index| (index.to_string(), ColumnShape::Scalar)).collect(), request)?;
    plan.convert(request, SizeLimit::new(packed), |writer| {
        (0..array.rows().unwrap_or(0)).try_for_each(|row| {
            (0..width).for_each(|column| writer.put(column, 0, array.cell(row, column)));
            writer.end_row()
        })
    })
}

fn convert(
    arrays: &[(String, NumpyArray)],
    packed: u64,
    request: ReadRequest<'_>,
) -> Result<ConvertedTable, TableReadError> {
    let readable = arrays.iter().map(|(_, array)| array).filter(|array| array.unsupported().is_none());
    let largest = readable.max_by_key(|array| array.rows().unwrap_or(0) * array.width());
    let rows = largest.filter(|array| array.width() > 0).and_then(NumpyArray::rows).unwrap_or(0);
    let mut columns = Vec::new();
    for (name, array) in arrays {
        let shape = match (array.unsupported(), array.width()) {
            (Some(content), _) => ColumnShape::Unread(content),
            _ if array.rows() != Some(rows) => ColumnShape::Unread("another number of rows"),
            (None, 0) => ColumnShape::Unread("empty rows"),
            (None, 1) => ColumnShape::Scalar,
            (None, width) => list_shape(name, request, || Ok(ColumnShape::List(width)))?,
        };
        columns.push((name.clone(), shape));
    }
    let plan = ColumnPlan::new(columns, request)?;
    plan.convert(request, SizeLimit::new(packed), |writer| {
        (0..rows).try_for_each(|row| {
            for (column, (_, array)) in arrays.iter().enumerate() {
                let width = plan.shape(column).cells().min(array.width());
                (0..width).for_each(|index| writer.put(column, index, array.cell(row, index)));
            }
            writer.end_row()
        })
    })
}
