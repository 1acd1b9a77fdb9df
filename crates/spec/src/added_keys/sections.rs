//! Derives, from one list of added keys, the struct that holds them all and a struct for each section of the file.

use super::AddedKeys;
use crate::all_keys::{AllKeys, key_names};
use schemars::{JsonSchema, SchemaGenerator};
use serde::{
    Serialize,
    de::{DeserializeOwned, value::MapDeserializer},
};
use serde_json::{Map, Value, json};

/// The added keys of one section.
pub(crate) trait SectionKeys: Serialize + DeserializeOwned + JsonSchema {
    /// The name of the section, which is empty at the top level.
    const SECTION: &str;

    fn move_into(self, all: &mut AddedKeys);

    /// Returns the name that a dotted path has in this section.
    fn key_at(path: &str) -> Option<&str> {
        let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
        (section == Self::SECTION && key_names::<Self>()?.contains(&key)).then_some(key)
    }

    /// Reads this section's keys from a map by dotted path.
    fn from_paths(paths: &Map<String, Value>) -> Result<Self, serde_json::Error> {
        let keys = paths.iter().filter_map(|(path, value)| Some((Self::key_at(path)?, value)));
        Self::deserialize(MapDeserializer::new(keys))
    }

    /// Returns the keys that are set, by dotted path.
    fn to_paths(&self) -> Map<String, Value> {
        by_path(Self::SECTION, json!(self))
    }

    /// Returns the JSON Schema of each key, by dotted path.
    fn schemas(generator: &mut SchemaGenerator) -> Map<String, Value> {
        by_path(Self::SECTION, Self::json_schema(generator).to_value()["properties"].take())
    }
}

fn by_path(section: &str, keys: Value) -> Map<String, Value> {
    let Value::Object(keys) = keys else { return Map::new() };
    let path = |key: String| if section.is_empty() { key } else { format!("{section}.{key}") };
    keys.into_iter().map(|(key, value)| (path(key), value)).collect()
}

impl AddedKeys {
    /// Takes the added keys of a parsed section, and returns the rest.
    pub(crate) fn take_from<Released>(&mut self, section: AllKeys<Released, impl SectionKeys>) -> Released {
        section.added.move_into(self);
        section.released
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

macro_rules! added_keys {
    ($($keys:ident in $section:literal {
        $($(#[doc = $doc:literal])+ $(#[serde $options:tt])? $field:ident: $kind:ty,)*
    })*) => {
        /// The run-file keys that are newer than [`RunSpec`]. Each is serialised under its dotted path, and only if it
        /// differs from its default, so that the bytes of other runs stay the same.
        #[derive(Debug, Clone, Default, PartialEq)]
        #[non_exhaustive]
        pub struct AddedKeys {
            $($($(#[doc = $doc])+ pub(crate) $field: $kind,)*)*
        }

        $(
            #[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
            #[serde(default)]
            pub(crate) struct $keys {
                $($(#[doc = $doc])+ $(#[serde $options])? #[serde(skip_serializing_if = "is_default")] $field: $kind,)*
            }

            impl SectionKeys for $keys {
                const SECTION: &str = $section;

                #[allow(unused_variables, reason = "a section may have no added keys")]
                fn move_into(self, all: &mut AddedKeys) {
                    $(all.$field = self.$field;)*
                }
            }
        )*

        impl AddedKeys {
            /// Returns whether a dotted path is an added key.
            pub(crate) fn has_key(path: &str) -> bool {
                $($keys::key_at(path).is_some())||*
            }

            fn from_paths(paths: &Map<String, Value>) -> Result<Self, serde_json::Error> {
                if let Some(path) = paths.keys().find(|path| !Self::has_key(path)) {
                    return Err(de::Error::custom(format!("unknown field `{path}`")));
                }
                let mut all = Self::default();
                $($keys::from_paths(paths)?.move_into(&mut all);)*
                Ok(all)
            }

            fn to_paths(&self) -> Map<String, Value> {
                [$($keys { $($field: Clone::clone(&self.$field),)* }.to_paths()),*].into_iter().flatten().collect()
            }

            fn schemas(generator: &mut SchemaGenerator) -> Map<String, Value> {
                [$($keys::schemas(generator)),*].into_iter().flatten().collect()
            }
        }
    };
}

pub(super) use added_keys;
