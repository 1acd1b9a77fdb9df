//! The type in which released signatures take a daemon's configuration.

use super::split::split;
use crate::all_keys::AllKeys;
use schemars::{JsonSchema, SchemaGenerator};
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
    #[doc(hidden)]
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

impl<'de, Released: Deserialize<'de>, Added: DeserializeOwned + JsonSchema> Deserialize<'de>
    for ExtendedConfig<Released, Added>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let schema = Added::json_schema(&mut SchemaGenerator::default()).to_value();
        let keys = schema["properties"].as_object().into_iter().flatten();
        let paths: Vec<&str> = keys.map(|(path, _)| path.as_str()).collect();
        split(deserializer, &paths).map(|(released, added)| Self { released, added })
    }
}
