//! Functions on text, and `CAST`.

use crate::{Type, Value, calendar};
use std::borrow::Cow;

/// The most bytes to which `replace` can lengthen a text. Nested calls could otherwise exhaust the memory.
const MAX_REPLACED: usize = 256;

/// Holds each distinct text that an expression has computed, so that a [`Value`] can borrow it.
#[derive(Default)]
pub(crate) struct ComputedTexts(elsa::sync::FrozenMap<String, String>);

impl ComputedTexts {
    pub(crate) fn keep<'a>(&'a self, text: Cow<'a, str>) -> Value<'a> {
        Value::Text(match text {
            Cow::Borrowed(text) => text,
            Cow::Owned(text) => self.0.get(&text).unwrap_or_else(|| self.0.insert(text.clone(), text)),
        })
    }
}

impl Clone for ComputedTexts {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// The texts do not affect any result.
impl PartialEq for ComputedTexts {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl std::fmt::Debug for ComputedTexts {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("..")
    }
}

/// Returns `length` characters from position `start`, as SQLite does. A negative start counts from the end, and a negative
/// length takes the characters before the start.
pub(crate) fn substring(text: &str, start: f64, length: f64) -> Option<&str> {
    if start.is_nan() || length.is_nan() {
        return None;
    }
    let (start, length) = (libm::trunc(start), libm::trunc(length));
    let first = if start < 0.0 { text.chars().count() as f64 + start } else { start - 1.0 };
    let offset = |position: f64| text.char_indices().nth(position as usize).map_or(text.len(), |(at, _)| at);
    Some(&text[offset(first + length.min(0.0))..offset(first + length.max(0.0))])
}

pub(crate) fn replace<'a>(text: &'a str, from: &str, to: &str) -> Option<Cow<'a, str>> {
    let count = if from.is_empty() { 0 } else { text.matches(from).count() };
    if count == 0 {
        return Some(text.into());
    }
    let length = text.len() - count * from.len() + count * to.len();
    (length <= text.len().max(MAX_REPLACED)).then(|| text.replace(from, to).into())
}

/// The type to which `CAST` converts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after their SQL")]
pub enum CastType {
    Integer,
    Real,
    Text,
    Date,
}

impl CastType {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Some(match name.to_lowercase().as_str() {
            "integer" | "int" | "bigint" | "smallint" => Self::Integer,
            "real" | "float" | "double" | "numeric" | "decimal" => Self::Real,
            "text" | "varchar" => Self::Text,
            "date" => Self::Date,
            _ => return None,
        })
    }

    pub(crate) fn result(self) -> Type {
        match self {
            Self::Integer | Self::Real => Type::Number,
            Self::Text => Type::Text,
            Self::Date => Type::Date,
        }
    }

    /// Returns `None` if the value cannot be converted.
    pub(crate) fn apply<'a>(self, value: Value<'a>, texts: &'a ComputedTexts) -> Option<Value<'a>> {
        Some(match (self, value) {
            (Self::Text, Value::Number(number)) => texts.keep(number.to_string().into()),

            (Self::Text, _) => Value::Text(value.text()?),
            (Self::Date, Value::Date(_)) => value,
            (Self::Date, _) => Value::Date(calendar::parse(value.text()?.trim().split([' ', 'T']).next()?)?),
            (_, Value::Text(text)) => {
                let number = text.trim().parse().ok().filter(|number: &f64| number.is_finite())?;
                self.apply(Value::Code(number, text.trim()), texts)?
            }
            (Self::Integer, _) if value.long_integer().is_some() => value,
            (Self::Integer, _) => Value::from_number(libm::trunc(value.number())),
            (Self::Real, _) => Value::from_number(value.number()),
        })
    }
}
