//! A serde adapter that takes some keys out of a file before a released type sees them. Errors in the other keys keep
//! their positions, which they would lose in an intermediate value.

use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, Visitor,
};
use serde_json::{Map, Value};
use std::fmt;

/// Parses one file into two types. `Added` gets the keys at the dotted `paths`, each as a field that is named after its
/// whole path. `Released` gets all other keys.
///
/// # Errors
/// Fails if either type rejects its keys.
#[deprecated(note = "parse the file with one struct that has all of its keys")]
pub fn split<'de, Released: Deserialize<'de>, Added: DeserializeOwned, D: Deserializer<'de>>(
    deserializer: D,
    paths: &[&str],
) -> Result<(Released, Added), D::Error> {
    let mut added = Map::new();
    let released = if paths.is_empty() {
        Released::deserialize(deserializer)?
    } else {
        Released::deserialize(Filtered(
            deserializer,
            Section { prefix: String::new(), paths, added: &mut added },
        ))?
    };
    let names = added.keys().cloned().collect::<Vec<_>>().join(" or ");
    Ok((released, Added::deserialize(added).map_err(|error| D::Error::custom(format!("{names}: {error}")))?))
}

/// A section of the file that may contain added keys.
struct Section<'a> {
    /// The section's path and a dot, or nothing at the top level.
    prefix: String,
    paths: &'a [&'a str],
    added: &'a mut Map<String, Value>,
}

/// A deserializer, visitor or seed for a section.
struct Filtered<'a, T>(T, Section<'a>);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Filtered<'_, D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Filtered(visitor, self.1))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Filtered(visitor, self.1))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq
        tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Filtered<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Filtered(deserializer, self.1))
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Filtered<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Filtered(deserializer, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(FilteredEntries { entries, section: self.1, path: String::new() })
    }
}

struct FilteredEntries<'a, A> {
    entries: A,
    section: Section<'a>,
    /// The path of the latest key.
    path: String,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for FilteredEntries<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, mut seed: K) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.entries.next_key_seed(KeySeed {
                seed,
                section: &self.section,
                path: &mut self.path,
            })? {
                None => return Ok(None),
                Some(Key::Released(key)) => return Ok(Some(key)),
                Some(Key::Added(unused)) => seed = unused,
            }
            self.section.added.insert(self.path.clone(), self.entries.next_value()?);
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let prefix = format!("{}.", self.path);
        let paths = self.section.paths;
        if !paths.iter().any(|path| path.starts_with(&prefix)) {
            return self.entries.next_value_seed(seed);
        }
        self.entries.next_value_seed(Filtered(seed, Section { prefix, paths, added: self.section.added }))
    }
}

/// A key that the released type has parsed, or its unused seed if the key is an added one.
enum Key<Parsed, Seed> {
    Released(Parsed),
    Added(Seed),
}

struct KeySeed<'a, 'b, K> {
    seed: K,
    section: &'a Section<'b>,
    path: &'a mut String,
}

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<'_, '_, K> {
    type Value = Key<K::Value, K>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let key = String::deserialize(deserializer)?;
        *self.path = format!("{}{key}", self.section.prefix);
        if self.section.paths.contains(&self.path.as_str()) {
            return Ok(Key::Added(self.seed));
        }
        self.seed.deserialize(key.into_deserializer()).map(Key::Released)
    }
}
