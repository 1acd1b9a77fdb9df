//! Keys that are newer than [`TableOptions`].
//!
//! A new field would break code that builds that struct, so these keys are fields of its serialised form only. `person` is
//! held in `types`. The others are held as JSON in a reserved entry of `not_missing`, where it has no other effect.

use super::{
    TableOptions,
    computed::{RunBinding, SiteOptions, VariableMappings},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const ENTRY: &str = "\0added";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AddedOptions {
    pub(crate) variables: VariableMappings,
    pub(crate) sites: BTreeMap<String, SiteOptions>,
    pub(crate) database: crate::database::DatabaseKeys,
    /// The run that the table is read for. It never appears in a file.
    pub(crate) run: Option<RunBinding>,
}

impl TableOptions {
    pub(crate) fn added(&self) -> AddedOptions {
        let json = self.not_missing.iter().find_map(|entry| entry.strip_prefix(ENTRY));
        json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Returns the options without the query and the connection keys.
    pub(crate) fn without_database(&self) -> Self {
        let mut options = self.clone();
        options
            .set_added(&AddedOptions { database: crate::database::DatabaseKeys::default(), ..self.added() });
        options
    }

    pub(crate) fn set_added(&mut self, added: &AddedOptions) {
        self.not_missing.retain(|entry| !entry.starts_with(ENTRY));
        if *added != AddedOptions::default() {
            self.not_missing.push(format!("{ENTRY}{}", serde_json::json!(added)));
        }
    }
}

/// Defines the options and their serialised form from one list of fields.
macro_rules! with_added_keys {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$attribute:meta])* pub $field:ident: $kind:ty,)* }) => {
        // `DatabaseKeys` documents these keys. Flattening it would lose the suggestions for a misspelt key.
        added_options::with_added_keys! {
            [
                query: String, test_query: String, url: String, password_file: PathBuf, password_env: String,
                ca_file: PathBuf, query_seconds: std::num::NonZeroU32,
            ]
            $(#[$doc])* pub struct $name { $($(#[$attribute])* pub $field: $kind,)* }
        }
    };
    (
        [$($database_key:ident: $database_kind:ty,)*]
        $(#[$doc:meta])* pub struct $name:ident { $($(#[$attribute:meta])* pub $field:ident: $kind:ty,)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(from = "SerialisedOptions", into = "SerialisedOptions")]
        pub struct $name {
            $($(#[$attribute])* pub $field: $kind,)*
        }

        $(#[$doc])*
        #[derive(Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        struct SerialisedOptions {
            $($(#[$attribute])* $field: $kind,)*
            /// A column that identifies the person whom each row is about. Minimums then count people, a person's rows
            /// are held out together, and differential privacy protects all of them. No run can use the column.
            /// Default: each row is a different person.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            person: Option<String>,
            /// Maps this site's columns to the variables of a study, with recoding, unit conversion and missing codes. The
            /// other keys refer to the table after these mappings. Default: none.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            variables: computed::VariableMappings,
            /// Mappings for single tables of a folder, by file name without its extension. Default: none.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            sites: BTreeMap<String, computed::SiteOptions>,
            $(
                #[serde(default, skip_serializing_if = "Option::is_none")]
                #[schemars(skip)]
                $database_key: Option<$database_kind>,
            )*
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let shown = self.without_database();
                formatter.debug_struct(stringify!($name))$(.field(stringify!($field), &shown.$field))*.finish()
            }
        }

        impl From<SerialisedOptions> for $name {
            fn from(written: SerialisedOptions) -> Self {
                let mut options = Self { $($field: written.$field,)* };
                options.types.extend(written.person.map(|column| (column, ColumnType::Person)));
                let database = crate::database::DatabaseKeys { $($database_key: written.$database_key,)* };
                let (variables, sites) = (written.variables, written.sites);
                options.set_added(&AddedOptions { variables, sites, database, run: None });
                options
            }
        }

        impl From<$name> for SerialisedOptions {
            fn from(mut options: $name) -> Self {
                let person = options.person_column().map(str::to_owned);
                options.types.retain(|column, _| Some(column) != person.as_ref());
                let AddedOptions { variables, sites, database, .. } = options.added();
                options.set_added(&AddedOptions::default());
                Self { $($field: options.$field,)* $($database_key: database.$database_key,)* person, variables, sites }
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                SerialisedOptions::json_schema(generator)
            }
        }
    };
}

pub(super) use with_added_keys;
