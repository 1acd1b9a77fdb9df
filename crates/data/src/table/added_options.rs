//! Keys that are newer than [`TableOptions`].
//!
//! A new field would break code that builds that struct. Released signatures take it alone and must not lose a key, so
//! `person` is held in `types`, and the others as JSON in a reserved entry of `not_missing`, where it has no other effect.
//! A reader decodes that entry once, into [`ResolvedOptions`].

use super::{
    ColumnType, ReleasedOptions, TableOptions, TableReadError,
    computed::{RunBinding, SiteOptions, VariableMappings},
};
use crate::database::DatabaseKeys;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};
use spec::all_keys::AllKeys;
use std::{borrow::Cow, collections::BTreeMap, ops::Deref};

const ENTRY: &str = "\0added";

/// The added keys of a table. Each is left out at its default, so that the stored options of other tables stay the same.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct AddedTableKeys {
    /// A column that identifies the person whom each row is about. Minimums then count people, a person's rows
    /// are held out together, and differential privacy protects all of them. No run can use the column.
    /// Default: each row is a different person.
    #[serde(skip_serializing_if = "Option::is_none")]
    person: Option<String>,
    /// Maps this site's columns to the variables of a study, with recoding, unit conversion and missing codes. The
    /// other keys refer to the table after these mappings. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) variables: VariableMappings,
    /// Mappings for single tables of a folder, by file name without its extension. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sites: BTreeMap<String, SiteOptions>,
}

/// The content of the reserved entry.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AddedOptions {
    pub(crate) keys: AddedTableKeys,
    pub(crate) database: DatabaseKeys,
    /// The run that the table is read for. It never appears in a file.
    pub(crate) run: Option<RunBinding>,
    /// The entries of `types` that a run has declared, and not the owner. They never appear in a file either.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) declared_types: Vec<String>,
    /// Whether categories keep the spelling of numbers, as they do in every run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) keeps_codes: bool,
    /// The columns whose cells a run uses as names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) nominal: super::parsing::exact_text::NominalColumns,
    /// The declarations of a model, with which the table is compared.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) declarations: BTreeMap<String, spec::schema::DeclaredVariable>,
    /// Whether the table is read for a model that was fitted on codes by their value and on dates in UTC.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_for_older_model: bool,
    /// How the run chooses its held-out rows, if it has `data.held_out`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) split: Option<spec::held_out::ContentSplit>,
    /// Whether every row gets a prediction, so that a row without values must keep its place.
    #[serde(skip)]
    pub(crate) keeps_blank_rows: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// All options of a table, decoded. It dereferences to the released ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResolvedOptions {
    released: TableOptions,
    pub(crate) added: AddedOptions,
}

impl Deref for ResolvedOptions {
    type Target = TableOptions;

    fn deref(&self) -> &TableOptions {
        &self.released
    }
}

impl ResolvedOptions {
    /// Decodes the reserved entry. It fails only if a program has changed that entry.
    pub(crate) fn new(options: &TableOptions) -> Result<Self, TableReadError> {
        let json = options.not_missing.iter().find_map(|entry| entry.strip_prefix(ENTRY));
        // The parser's message is dropped, because it could quote a query.
        let added = json.map_or_else(|| Ok(AddedOptions::default()), serde_json::from_str).map_err(|_| {
            let text = "the reserved entry of `not_missing` is damaged; parse the options again, and leave that entry \
                        unchanged";
            TableReadError::new("not_missing", text).with_public_message(text)
        })?;
        Ok(Self { released: options.clone(), added })
    }

    /// Returns the options with another `header`.
    pub(super) fn with_header(&self, header: Option<bool>) -> Self {
        Self { released: TableOptions { header, ..self.released.clone() }, added: self.added.clone() }
    }

    /// Returns the options without the query and the connection keys.
    pub(crate) fn without_database(&self) -> TableOptions {
        let mut options = self.released.clone();
        AddedOptions { database: DatabaseKeys::default(), ..self.added.clone() }.attach_to(&mut options);
        options
    }
}

impl AddedOptions {
    /// Replaces the reserved entry of `options`.
    pub(crate) fn attach_to(&self, options: &mut TableOptions) {
        options.not_missing.retain(|entry| !entry.starts_with(ENTRY));
        if *self != Self::default() {
            options.not_missing.push(format!("{ENTRY}{}", serde_json::json!(self)));
        }
    }
}

impl<'de> Deserialize<'de> for TableOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let AllKeys { released, added: mut keys, more: database, .. } =
            AllKeys::<ReleasedOptions, AddedTableKeys, DatabaseKeys>::deserialize(deserializer)?;
        let mut options = Self::from(released);
        options.types.extend(keys.person.take().map(|column| (column, ColumnType::Person)));
        AddedOptions { keys, database, ..AddedOptions::default() }.attach_to(&mut options);
        Ok(options)
    }
}

impl Serialize for TableOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Written {
            #[serde(flatten)]
            released: ReleasedOptions,
            #[serde(flatten)]
            keys: AddedTableKeys,
            #[serde(flatten)]
            database: DatabaseKeys,
        }
        let ResolvedOptions { mut released, added } =
            ResolvedOptions::new(self).map_err(ser::Error::custom)?;
        let person = self.person_column().map(str::to_owned);
        released.types.retain(|column, _| Some(column) != person.as_ref());
        AddedOptions::default().attach_to(&mut released);
        let keys = AddedTableKeys { person, ..added.keys };
        Written { released: released.into(), keys, database: added.database }.serialize(serializer)
    }
}

/// Describes a table in a file. Only `kind = "sql"` documents the database's keys.
impl JsonSchema for TableOptions {
    fn schema_name() -> Cow<'static, str> {
        "TableOptions".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        AllKeys::<ReleasedOptions, AddedTableKeys>::json_schema(generator)
    }
}

/// Returns whether the options query a test split. Reading the table reports options that cannot be decoded.
pub(crate) fn has_test_query(options: &TableOptions) -> bool {
    ResolvedOptions::new(options).is_ok_and(|options| options.added.database.test_query.is_some())
}

/// Returns the options without anything that could hold a query or a database's address.
pub(super) fn printable(options: &TableOptions) -> TableOptions {
    let without_entry = |_| {
        let mut options = options.clone();
        AddedOptions::default().attach_to(&mut options);
        options
    };
    ResolvedOptions::new(options).map_or_else(without_entry, |resolved| resolved.without_database())
}

/// Defines the options, and a copy for serde that has only their own keys.
macro_rules! with_added_keys {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[doc = $text:literal])+ #[serde $keys:tt] pub $field:ident: $kind:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Default, PartialEq)]
        pub struct $name {
            $($(#[doc = $text])+ pub $field: $kind,)*
        }

        $(#[$doc])*
        #[derive(Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        struct ReleasedOptions {
            $($(#[doc = $text])+ #[serde $keys] $field: $kind,)*
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let shown = added_options::printable(self);
                formatter.debug_struct(stringify!($name))$(.field(stringify!($field), &shown.$field))*.finish()
            }
        }

        impl From<ReleasedOptions> for $name {
            fn from(written: ReleasedOptions) -> Self {
                Self { $($field: written.$field,)* }
            }
        }

        impl From<$name> for ReleasedOptions {
            fn from(options: $name) -> Self {
                Self { $($field: options.$field,)* }
            }
        }
    };
}

pub(super) use with_added_keys;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::ParsedTable;

    /// Stored trials hold options in this form.
    const WRITTEN: &str = r#"{"label":"y","not_missing":["NA"],"person":"id","variables":{"x":{"from":"a * 2"}},"sites":{"s":{"variables":{}}},"query":"SELECT secret"}"#;

    #[test]
    fn added_keys_are_typed_fields_and_keep_their_bytes() {
        let options: TableOptions = serde_json::from_str(WRITTEN).unwrap();
        assert_eq!(serde_json::to_string(&options).unwrap(), WRITTEN);
        let resolved = ResolvedOptions::new(&options).unwrap();
        assert!(resolved.added.keys.variables.contains_key("x") && resolved.added.database.query.is_some());
        assert_eq!((resolved.label.as_deref(), resolved.person_column()), (Some("y"), Some("id")));
        assert!(!format!("{options:?}{resolved:?}").contains("secret"));
    }

    #[test]
    fn a_misspelling_lists_the_keys_of_every_part() {
        let error = serde_json::from_str::<TableOptions>(r#"{"qeury":""}"#).unwrap_err().to_string();
        assert!(["`label`", "`person`", "`query`"].iter().all(|key| error.contains(key)), "{error}");
    }

    #[test]
    fn a_damaged_entry_is_an_error_and_not_a_table_without_its_mappings() {
        let mut options: TableOptions = serde_json::from_str(WRITTEN).unwrap();
        options.not_missing.last_mut().unwrap().pop();
        let error = ParsedTable::read(b"a,id,y\n1,1,0\n".to_vec(), &options).unwrap_err();
        assert!(error.key == "not_missing" && !error.text.contains("secret"), "{error}");
        assert!(serde_json::to_string(&options).is_err());
        assert!(!format!("{options:?}").contains("secret"));
    }
}
