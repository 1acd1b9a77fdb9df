//! A daemon's whole configuration.

use crate::all_keys::AllKeys;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use std::ops::{Deref, DerefMut};

/// The whole configuration of a daemon: a released struct, to which it dereferences, and the keys added since.
#[derive(Debug, Clone, PartialEq)]
pub struct ExtendedConfig<Released, Added> {
    released: Released,
    added: Added,
}

impl<Released, Added> ExtendedConfig<Released, Added> {
    /// Converts a parsed configuration file.
    pub fn from_file(file: AllKeys<Released, Added>) -> Self {
        Self { released: file.released, added: file.added }
    }

    /// Returns the keys for which the released struct has no field.
    pub fn added_keys(&self) -> &Added {
        &self.added
    }

    /// Returns the released struct alone.
    pub fn into_released(self) -> Released {
        self.released
    }
}

impl<Released, Added: Default> From<Released> for ExtendedConfig<Released, Added> {
    fn from(released: Released) -> Self {
        Self { released, added: Added::default() }
    }
}

impl<Released, Added> Deref for ExtendedConfig<Released, Added> {
    type Target = Released;

    fn deref(&self) -> &Released {
        &self.released
    }
}

impl<Released, Added> DerefMut for ExtendedConfig<Released, Added> {
    fn deref_mut(&mut self) -> &mut Released {
        &mut self.released
    }
}

impl<'de, Released: DeserializeOwned, Added: DeserializeOwned> Deserialize<'de>
    for ExtendedConfig<Released, Added>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        AllKeys::deserialize(deserializer).map(Self::from_file)
    }
}
