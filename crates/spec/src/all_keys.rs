//! One table of a file whose keys belong to several structs.
//!
//! Serde's `flatten` joins the parts. It loses the position of an error, which [`crate::key_faults`] finds again.

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error, IgnoredAny, Visitor, value},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// All keys of one table. `Main` must reject unknown keys. `Extra` and `More` are structs, and take a key that an
/// earlier part also has.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(expecting = "a table")]
#[serde(bound(deserialize = "Main: DeserializeOwned, Extra: DeserializeOwned, More: DeserializeOwned"))]
pub struct AllKeys<Main, Extra, More = NoKeys> {
    #[serde(flatten, deserialize_with = "reject_unknown_keys::<_, Main, Extra, More>")]
    known: NoKeys,
    /// Keys that another module defines.
    #[serde(flatten)]
    pub more: More,
    /// The keys of the second struct.
    #[serde(flatten)]
    pub extra: Extra,
    /// The other keys.
    #[serde(flatten, deserialize_with = "remaining_keys")]
    pub main: Main,
}

/// A part of a table that has no keys.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub struct NoKeys {}

impl<Main: JsonSchema, Extra: JsonSchema, More: JsonSchema> JsonSchema for AllKeys<Main, Extra, More> {
    fn schema_name() -> Cow<'static, str> {
        Main::schema_name()
    }

    // A type that contains itself, such as a model with a `base`, keeps a single definition.
    fn schema_id() -> Cow<'static, str> {
        Main::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut schema = Main::json_schema(generator);
        join_schemas(&mut schema, &Extra::json_schema(generator));
        join_schemas(&mut schema, &More::json_schema(generator));
        schema
    }
}

fn join_schemas(schema: &mut Schema, extra: &Schema) {
    let (schema, extra) = (schema.ensure_object(), extra.as_value());
    for (key, property) in extra["properties"].as_object().into_iter().flatten() {
        schema.entry("properties").or_insert(serde_json::Value::Null)[key] = property.clone();
    }
    for key in extra["required"].as_array().into_iter().flatten() {
        let required = schema.entry("required").or_insert_with(|| serde_json::json!([]));
        required.as_array_mut().expect("`required` is an array").push(key.clone());
    }
}

/// Returns the keys of a struct, or `None` for a type whose keys depend on its content, such as a tagged enum.
pub(crate) fn key_names<T: DeserializeOwned>() -> Option<&'static [&'static str]> {
    let mut names = None;
    T::deserialize(KeyNames(&mut names)).err().and(names)
}

/// A deserializer that records the keys for which a struct asks, and then fails.
struct KeyNames<'a>(&'a mut Option<&'static [&'static str]>);

impl<'de> Deserializer<'de> for KeyNames<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(Error::custom("no input"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = Some(names);
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Fails with the keys of all parts. The error of `Main` would list only its own.
fn reject_unknown_keys<'de, D, Main, Extra, More>(table: D) -> Result<NoKeys, D::Error>
where
    D: Deserializer<'de>,
    Main: DeserializeOwned,
    Extra: DeserializeOwned,
    More: DeserializeOwned,
{
    let parts = [key_names::<Main>(), key_names::<Extra>(), key_names::<More>()];
    let Some(parts) = parts.into_iter().collect::<Option<Vec<_>>>() else { return Ok(NoKeys {}) };
    let known: BTreeSet<&str> = parts.concat().into_iter().collect();
    #[expect(clippy::zero_sized_map_values, reason = "the input is a map")]
    let given = BTreeMap::<String, IgnoredAny>::deserialize(table)?;
    given.keys().find(|key| !known.contains(key.as_str())).map_or(Ok(NoKeys {}), |key| {
        Err(Error::custom(format!(
            "unknown field `{key}`, expected one of `{}`",
            Vec::from_iter(known).join("`, `")
        )))
    })
}

/// Gives a flattened struct every key that is left. By default it would see only those that it knows.
fn remaining_keys<'de, D: Deserializer<'de>, T: Deserialize<'de>>(table: D) -> Result<T, D::Error> {
    T::deserialize(WholeTable(table))
}

struct WholeTable<D>(D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for WholeTable<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_map(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CohortSpec;

    #[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
    #[serde(default)]
    struct Extra {
        retries: u32,
    }

    type Section = AllKeys<CohortSpec, Extra>;

    #[test]
    fn one_field_adds_a_key_to_the_parser_its_errors_and_the_schema() {
        let section: Section = toml::from_str("size = 3\nretries = 2").unwrap();
        assert_eq!((section.main.size, section.extra.retries), (Some(3), 2));
        let error = toml::from_str::<Section>("retrys = 2").unwrap_err().to_string();
        assert!(error.contains("`size`") && error.contains("`retries`"), "{error}");
        let keys = &schemars::schema_for!(Section).to_value()["properties"];
        assert!(keys["retries"]["type"] == "integer" && keys["size"].is_object(), "{keys}");
    }
}
