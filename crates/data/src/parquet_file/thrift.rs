//! A minimal parser for Thrift's compact protocol, which Parquet uses for its footer and page headers.
//!
//! Each function consumes one value from the start of `bytes`, and returns `None` if it is corrupt or
//! truncated. Every list element consumes at least one byte, so parsing time is bounded by the input length
//! and not by declared counts.

/// Maximum nesting depth of structs and lists.
const DEPTH_MAX: usize = 64;

// Type ids of the compact protocol.
pub(super) const TRUE: u8 = 1;
pub(super) const FALSE: u8 = 2;
const BYTE: u8 = 3;
const I16: u8 = 4;
pub(super) const I32: u8 = 5;
pub(super) const I64: u8 = 6;
const DOUBLE: u8 = 7;
pub(super) const BINARY: u8 = 8;
pub(super) const LIST: u8 = 9;
const SET: u8 = 10;
pub(super) const STRUCT: u8 = 12;

/// Reads an unsigned ULEB128 integer. Parquet's delta encodings use the same format.
pub(super) fn unsigned(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads a zigzag-encoded signed integer.
pub(super) fn signed(bytes: &mut &[u8]) -> Option<i64> {
    unsigned(bytes).map(|value| (value >> 1) as i64 ^ -((value & 1) as i64))
}

/// A callback that consumes a field's value, given the field's id and type.
type ReadField<'a> = &'a mut dyn FnMut(&mut &[u8], i64, u8) -> Option<()>;

/// Reads a struct, calling `read` for each field. The first fields must have the types in `known`.
pub(super) fn fields(bytes: &mut &[u8], known: &[u8], read: ReadField<'_>) -> Option<()> {
    let mut field = 0;
    loop {
        let header = *bytes.split_off_first()?;
        let kind = header & 15;
        if kind == 0 {
            return Some(());
        }
        field = match header >> 4 {
            0 => i64::from(signed(bytes)? as i16),
            step => field + i64::from(step),
        };
        if usize::try_from(field - 1)
            .ok()
            .and_then(|at| known.get(at))
            .is_some_and(|expected| *expected != kind)
        {
            return None;
        }
        read(bytes, field, kind)?;
    }
}

/// Reads the element count and element type of a list.
pub(super) fn list_header(bytes: &mut &[u8]) -> Option<(u64, u8)> {
    let header = *bytes.split_off_first()?;
    let elements = if header >> 4 == 15 { unsigned(bytes)? } else { u64::from(header >> 4) };
    Some((elements, header & 15))
}

/// Skips a value. Maps and boolean lists are rejected, because footers and headers have neither.
pub(super) fn skip(bytes: &mut &[u8], kind: u8) -> Option<()> {
    skip_at(bytes, kind, 0)
}

fn skip_at(bytes: &mut &[u8], kind: u8, depth: usize) -> Option<()> {
    let length = match kind {
        TRUE | FALSE => 0,
        BYTE => 1,
        DOUBLE => 8,
        BINARY => usize::try_from(unsigned(bytes)?).ok()?,
        I16 | I32 | I64 => return unsigned(bytes).map(drop),
        LIST | SET if depth < DEPTH_MAX => {
            let (elements, kind) = list_header(bytes)?;
            if matches!(kind, TRUE | FALSE) {
                return None;
            }
            return (0..elements).try_for_each(|_| skip_at(bytes, kind, depth + 1));
        }
        STRUCT if depth < DEPTH_MAX => {
            return fields(bytes, &[], &mut |bytes, _, kind| skip_at(bytes, kind, depth + 1));
        }
        _ => return None,
    };
    bytes.split_off(..length).map(drop)
}
