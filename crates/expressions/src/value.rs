//! The values of cells and expressions, and how they compare.

use crate::Type;
use std::cmp::Ordering;

/// The value of a cell or an expression.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value<'a> {
    /// A missing value.
    Null,
    /// A finite number.
    Number(f64),
    /// True or false, which count as 1 and 0.
    Boolean(bool),
    /// Days since 1970-01-01.
    Date(f64),
    /// Text.
    Text(&'a str),
    /// A cell that is both a number and text, such as the category `01` or the answer `Y`.
    Code(f64, &'a str),
}

impl<'a> Value<'a> {
    /// Returns the number, or a missing value if it is not finite.
    #[inline]
    pub fn from_number(number: f64) -> Self {
        // Adding zero turns -0 into 0.
        if number.is_finite() { Self::Number(number + 0.0) } else { Self::Null }
    }

    /// Returns the value as a number, or NaN if it is none.
    #[inline]
    pub fn number(self) -> f64 {
        match self {
            Self::Number(number) | Self::Code(number, _) => number,
            Self::Boolean(truth) => f64::from(truth),
            Self::Null | Self::Date(_) | Self::Text(_) => f64::NAN,
        }
    }

    /// Returns the value as a condition, or `None` if it is neither true nor false.
    #[inline]
    pub fn truth(self) -> Option<bool> {
        let number = self.number();
        (number == 0.0 || number == 1.0).then_some(number == 1.0)
    }

    /// Returns the value as text, if it has such a form.
    pub fn text(self) -> Option<&'a str> {
        match self {
            Self::Text(text) | Self::Code(_, text) => Some(text),
            Self::Boolean(truth) => Some(if truth { "yes" } else { "no" }),
            Self::Null | Self::Number(_) | Self::Date(_) => None,
        }
    }

    /// Returns the value's type.
    pub fn kind(self) -> Type {
        match self {
            Self::Null => Type::Unknown,
            Self::Number(_) => Type::Number,
            Self::Boolean(_) => Type::Boolean,
            Self::Date(_) => Type::Date,
            Self::Text(_) => Type::Text,
            Self::Code(_, text) if text.starts_with(char::is_alphabetic) => Type::Boolean,
            Self::Code(..) => Type::Code,
        }
    }

    /// Returns the exact value of an integer that a float may have rounded.
    #[inline]
    pub fn long_integer(self) -> Option<i128> {
        match self {
            Self::Code(number, digits) if number.abs() >= 1e15 => digits.parse().ok(),
            _ => None,
        }
    }

    /// Returns `None` if a value is missing or the two cannot be compared.
    #[inline]
    pub(crate) fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Number(left), Self::Number(right)) | (Self::Date(left), Self::Date(right)) => {
                left.partial_cmp(&right)
            }
            (Self::Text(text), value) | (value, Self::Text(text)) => {
                let words =
                    if value.truth() == Some(true) { ["yes", "true", "y"] } else { ["no", "false", "n"] };
                let is_same_answer =
                    value.kind() == Type::Boolean && words.iter().any(|word| word.eq_ignore_ascii_case(text));
                Some(if is_same_answer { Ordering::Equal } else { self.text()?.cmp(other.text()?) })
            }
            _ => match (self.long_integer(), other.long_integer()) {
                (Some(left), Some(right)) => Some(left.cmp(&right)),
                _ => self.number().partial_cmp(&other.number()),
            },
        }
    }
}
