//! Adds the key `person` to [`TableOptions`](super::TableOptions).
//!
//! A new field would break code that builds that struct. The key is therefore a field of the serialised form only, and
//! is held in `types` as [`ColumnType::Person`](super::ColumnType::Person).

/// Defines the options and their serialised form from one list of fields.
macro_rules! with_person_key {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$attribute:meta])* pub $field:ident: $kind:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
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
        }

        impl From<SerialisedOptions> for $name {
            fn from(written: SerialisedOptions) -> Self {
                let mut options = Self { $($field: written.$field,)* };
                options.types.extend(written.person.map(|column| (column, ColumnType::Person)));
                options
            }
        }

        impl From<$name> for SerialisedOptions {
            fn from(mut options: $name) -> Self {
                let person = options.person_column().map(str::to_owned);
                options.types.retain(|column, _| Some(column) != person.as_ref());
                Self { $($field: options.$field,)* person }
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

pub(super) use with_person_key;
