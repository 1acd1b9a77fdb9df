//! The parts of [`TableOptions`] that are not plain keys: mappings, a database query, and what a run adds.

use super::{
    ColumnType, TableOptions,
    computed::{RunBinding, SiteOptions, VariableMappings},
};
use crate::database::DatabaseKeys;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use spec::all_keys::AllKeys;
use std::collections::BTreeMap;

/// What a run or a model adds to the options. It never appears in a file.
#[derive(Debug, Clone, Default, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct RunOptions {
    /// The run that the table is read for.
    pub(crate) binding: Option<RunBinding>,
    /// The entries of `types` that a run has declared, and not the owner.
    pub(crate) declared_types: Vec<String>,
    /// Whether categories keep the spelling of numbers, as they do in every run.
    pub(crate) keeps_codes: bool,
    /// The columns whose cells a run uses as names.
    pub(crate) nominal: super::parsing::exact_text::NominalColumns,
    /// The declarations of a model, with which the table is compared.
    pub(crate) declarations: BTreeMap<String, spec::schema::DeclaredVariable>,
    /// Whether the table is read for a model that was fitted on codes by their value and on dates in UTC.
    pub(crate) is_for_older_model: bool,
    /// How the run chooses its held-out rows, if it does so by their content.
    pub(crate) split: Option<spec::held_out::ContentSplit>,
    /// Whether the run chooses them by a hash of their position instead.
    pub(crate) is_by_position: bool,
    /// Whether every row gets a prediction, so that a row without values must keep its place.
    pub(crate) keeps_blank_rows: bool,
    /// What happens to the rows that the site leaves out of every result.
    pub(crate) rows: super::left_out::RowTreatment,
}

/// The keys `variables` and `sites`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TableMappings {
    pub(crate) variables: VariableMappings,
    pub(crate) sites: BTreeMap<String, SiteOptions>,
}

// In memory, the person's column is an entry of `types`, so that every reader sees it.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct OtherKeys {
    /// A column that identifies the person whom each row is about. Minimums then count people, a person's rows
    /// are held out together, and differential privacy protects all of them. No run can use the column.
    /// Default: each row is a different person.
    #[serde(skip_serializing_if = "Option::is_none")]
    person: Option<String>,
    /// Maps this site's columns to the variables of a study, with recoding, unit conversion and missing codes. The
    /// other keys refer to the table after these mappings. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    variables: VariableMappings,
    /// Mappings for single tables of a folder, by file name without its extension. Default: none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    sites: BTreeMap<String, SiteOptions>,
}

/// The plain keys alone.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct PlainKeys(#[serde(with = "TableOptions")] TableOptions);

impl TableOptions {
    /// Returns the options with another `header`.
    pub(super) fn with_header(&self, header: Option<bool>) -> Self {
        Self { header, ..self.clone() }
    }

    /// Returns the options without the query and the connection keys.
    pub(crate) fn without_database(&self) -> Self {
        Self { database: DatabaseKeys::default(), ..self.clone() }
    }
}

impl<'de> Deserialize<'de> for TableOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let AllKeys {
            main: PlainKeys(mut options),
            extra: OtherKeys { person, variables, sites },
            more: database,
            ..
        } = AllKeys::deserialize(deserializer)?;
        options.types.extend(person.map(|column| (column, ColumnType::Person)));
        Ok(Self { mappings: TableMappings { variables, sites }, database, ..options })
    }
}

impl Serialize for TableOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Written<'a> {
            #[serde(flatten)]
            plain: PlainKeys,
            #[serde(flatten)]
            other: OtherKeys,
            #[serde(flatten)]
            database: &'a DatabaseKeys,
        }
        let (mut plain, person) = (self.clone(), self.person_column().map(str::to_owned));
        plain.types.retain(|column, _| Some(column) != person.as_ref());
        let TableMappings { variables, sites } = self.mappings.clone();
        Written {
            plain: PlainKeys(plain),
            other: OtherKeys { person, variables, sites },
            database: &self.database,
        }
        .serialize(serializer)
    }
}
