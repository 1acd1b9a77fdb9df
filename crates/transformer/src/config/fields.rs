//! Typed access to the keys of `config.json`, with errors that name the key and its value.

use crate::{Error, Result};
use serde_json::{Map, Value};
use std::cell::RefCell;
use std::collections::BTreeSet;

/// The largest size of any dimension. Products of three sizes fit in 64 bits.
const MAX_SIZE: u64 = 1 << 21;

/// The addresses of the values that were read. An address identifies a key at any depth.
pub(super) type ReadValues = RefCell<BTreeSet<*const Value>>;

/// A JSON object that records which keys are read. `null` counts as absent, except in `nullable_*`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fields<'a> {
    object: Option<&'a Map<String, Value>>,
    read: &'a ReadValues,
}

impl<'a> Fields<'a> {
    pub(super) fn new(object: &'a Map<String, Value>, read: &'a ReadValues) -> Self {
        Self { object: Some(object), read }
    }

    pub(super) fn get(self, key: &str) -> Option<&'a Value> {
        let value = self.object?.get(key)?;
        self.read.borrow_mut().insert(value);
        Some(value).filter(|value| !value.is_null())
    }

    pub(super) fn entries(self) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.object.into_iter().flatten()
    }

    pub(super) fn is_empty(self) -> bool {
        self.object.is_none_or(Map::is_empty)
    }

    pub(super) fn was_read(self, value: &Value) -> bool {
        self.read.borrow().contains(&std::ptr::from_ref(value))
    }

    /// Reads a nested object. An absent one is empty.
    pub(super) fn object(self, key: &str) -> Result<Self> {
        Ok(Self {
            object: self.read(key, Some(None), "an object", |value| value.as_object().map(Some))?,
            ..self
        })
    }

    /// Returns the error for a key whose value is not what was `expected`.
    pub(super) fn invalid(self, key: &str, expected: &str) -> Error {
        let value = self.get(key).map_or_else(|| "missing".into(), Value::to_string);
        let value: String = value.chars().filter(|c| !c.is_control()).take(200).collect();
        Error::Config(format!(
            "`{key}` is {value}; expected {expected}. Choose another base model, or train this one with PyTorch"
        ))
    }

    /// Reads a key with `parse`. An absent key gives `default`, or an error if there is none.
    fn read<T>(
        self,
        key: &str,
        default: Option<T>,
        expected: &str,
        parse: impl Fn(&'a Value) -> Option<T>,
    ) -> Result<T> {
        self.get(key).map_or(default, parse).ok_or_else(|| self.invalid(key, expected))
    }

    pub(super) fn size(self, key: &str, default: usize) -> Result<usize> {
        self.read(key, Some(default), &format!("a whole number from 1 to {MAX_SIZE}"), as_size)
    }

    pub(super) fn index(self, key: &str, default: usize) -> Result<usize> {
        self.read(key, Some(default), &format!("a whole number from 0 to {MAX_SIZE}"), |value| {
            value.as_u64().filter(|index| *index <= MAX_SIZE).map(|index| index as usize)
        })
    }

    /// Reads a height and a width, which may be given as one number.
    pub(super) fn size_pair(self, key: &str, default: usize) -> Result<[usize; 2]> {
        self.read(key, Some([default; 2]), "a size or a list of two sizes", |value| {
            match value.as_array().map(Vec::as_slice) {
                Some([height, width]) => Some([as_size(height)?, as_size(width)?]),
                _ => Some([as_size(value)?; 2]),
            }
        })
    }

    pub(super) fn positive(self, key: &str, default: Option<f32>) -> Result<f32> {
        self.read(key, default, "a positive number", as_positive)
    }

    /// Reads a key for which `null` switches a feature off, while an absent key gives `default`.
    fn nullable<T>(self, key: &str, default: Option<T>, read: impl Fn() -> Result<T>) -> Result<Option<T>> {
        match self.object.and_then(|object| object.get(key)) {
            None => Ok(default),
            Some(Value::Null) => Ok(None),
            Some(_) => read().map(Some),
        }
    }

    pub(super) fn nullable_size(self, key: &str, default: Option<usize>) -> Result<Option<usize>> {
        self.nullable(key, default, || self.size(key, 0))
    }

    pub(super) fn nullable_positive(self, key: &str, default: Option<f32>) -> Result<Option<f32>> {
        self.nullable(key, default, || self.positive(key, None))
    }

    /// Reads a list of `length` values. `expected` describes one of them.
    pub(super) fn list<T>(
        self,
        key: &str,
        default: Option<Vec<T>>,
        length: usize,
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>> {
        self.read(key, default, &format!("a list of {length} values, each {expected}"), |value| {
            value.as_array().filter(|list| list.len() == length)?.iter().map(&parse).collect()
        })
    }

    pub(super) fn positive_list(self, key: &str, length: usize) -> Result<Vec<f32>> {
        self.list(key, None, length, "a positive number", as_positive)
    }

    pub(super) fn flag(self, key: &str, default: bool) -> Result<bool> {
        self.read(key, Some(default), "true or false", Value::as_bool)
    }

    /// Reads a key whose value is one of the names in `choices`.
    pub(super) fn choice<T: Copy>(self, key: &str, default: Option<T>, choices: &[(&str, T)]) -> Result<T> {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        self.read(key, default, &format!("one of {}", names.join(", ")), |value| {
            choices.iter().find(|(name, _)| value == name).map(|(_, choice)| *choice)
        })
    }

    /// Refuses a key that is present with a value other than `supported`.
    pub(super) fn require(self, key: &str, supported: &Value) -> Result<()> {
        let is_supported =
            |value: &Value| value == supported || (value.is_number() && value.as_f64() == supported.as_f64());
        if self.get(key).is_none_or(is_supported) {
            return Ok(());
        }
        Err(self.invalid(key, &format!("{supported}, the only supported value")))
    }
}

fn as_size(value: &Value) -> Option<usize> {
    value.as_u64().filter(|size| (1..=MAX_SIZE).contains(size)).map(|size| size as usize)
}

fn as_positive(value: &Value) -> Option<f32> {
    value.as_f64().map(|number| number as f32).filter(|number| number.is_finite() && *number > 0.0)
}
