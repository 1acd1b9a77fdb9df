//! Writes the data, policy and budget sections of a site's configuration, for `init site` and `peer init`.

use super::column_list::ColumnList;
use causes::{CommandError, FailureCode};
use data::{
    ColumnType, DataSource,
    table::{diagnostics::column_facts::ColumnContent, doubtful_columns, find_identifiers},
};
use spec::aliases::CONFIGURATION;
use std::collections::BTreeMap;
use toml::{Table, Value};

/// A set of policy keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Preset {
    /// Every run and analysis, without approval; for public data
    Open,
    /// Runs that you approve, without this site's histograms of scores
    Consortium,
    /// Like consortium, and only runs with differential privacy within a budget
    Private,
}

impl Preset {
    /// Returns whether runs may use only the columns that the file lists.
    pub(crate) fn lists_columns(self) -> bool {
        self != Self::Open
    }
}

/// Lets the owner change the list that a preset proposes for a table.
pub(crate) type ReviewColumns = fn(&DataSource, ColumnList) -> Result<ColumnList, data::DataError>;

/// The kind of process that a file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SiteKind {
    Worker,
    Peer,
}

const MINIMUM: &str = "min_records = 5  # the fewest records, or people, behind an update or a statistic\n";
const PROFILES: &str =
    "send_profiles = true  # rounded correlations with the outcome, to find a site with other codes\n";
/// The ε of [`BUDGET`].
pub(crate) const PRESET_EPSILON: f64 = 3.0;
const BUDGET: &str = " = { epsilon = 3.0, delta = 1e-5 }  # the total of all runs, for each ";
const ALL_RUNS: &str = "runs = \"all\"  # with \"approved\", each run waits for `starling worker approve`\n";
const APPROVED_RUNS: &str = "runs = \"approved\"  # each new run waits for `starling worker approve`\n";
const POOLED_SCORES: &str = "score_histograms = \"pooled\"  # evaluations send sums by class, or masked bins of at least min_records in total\n";
const ALL_SCORES: &str =
    "score_histograms = true  # evaluations send histograms, whose bins can hold a single record\n";
const NO_SCORES: &str =
    "score_histograms = false  # only with noise, because a bin can hold a single record\n";
const ANALYSES: &str = r#"analyses = ["describe", "glm", "cox", "kaplan-meier", "trees", "thresholds"]  # the statistics that may run
expressions = true  # runs may filter rows and derive variables
"#;
const STUDY: &str = r#"site_variable = true  # runs may show this site's own results, as a meta-analysis does
counts = "pooled-across-runs"  # under masks, minimums apply to all sites together, as the coordinator and they report them
pool_levels = true  # so do the differences in each level, whose totals the other sites can read
explain_refusals = true  # the analyst learns which rule declines a run, but no count
"#;
const POOLED_TRUST: &str = "masked analyses apply the minimum to all sites together, which trusts the coordinator and the other \
    sites to report their counts honestly; to count only this site's rows, set `counts = \"site\"`";

/// The sections, and the notes to print for the owner.
pub(crate) struct SiteSections {
    pub(crate) text: String,
    pub(crate) notes: Vec<String>,
}

impl SiteSections {
    /// Also sets `person`, and `use` or `exclude`, in `datasets`.
    pub(crate) fn new(
        kind: SiteKind,
        preset: Preset,
        datasets: &mut BTreeMap<String, DataSource>,
        review: Option<ReviewColumns>,
    ) -> Result<Self, CommandError> {
        let (mut text, mut notes, mut budgets) = (String::new(), Vec::new(), String::new());
        for (name, source) in datasets {
            if preset.lists_columns() {
                notes.extend(list_columns(source, review)?);
            } else {
                notes.extend(protect_identifiers(source, true));
                notes.extend(doubtful_columns(source).iter().map(|name| {
                    format!("`{name}` has many different values; name it in `person` or `exclude` if they identify people")
                }));
            }
            let key = if name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
                name.clone()
            } else {
                Value::from(name.as_str()).to_string()
            };
            text += &data_section(&key, source)?;
            budgets.extend([
                key.as_str(),
                BUDGET,
                if source.person_column().is_some() { "person\n" } else { "row\n" },
            ]);
        }
        let analyses = if kind == SiteKind::Worker { ANALYSES } else { "" };
        let study = if kind == SiteKind::Worker { STUDY } else { "" };
        let policy = match preset {
            Preset::Open => format!("\n[policy]\n{ALL_RUNS}{ALL_SCORES}{MINIMUM}{PROFILES}{analyses}{study}"),
            Preset::Consortium => {
                format!("\n[policy]\n{APPROVED_RUNS}{POOLED_SCORES}{MINIMUM}{PROFILES}{analyses}{study}")
            }
            Preset::Private => {
                format!("\n[policy]\n{APPROVED_RUNS}{NO_SCORES}{MINIMUM}{analyses}\n[budgets]\n{budgets}")
            }
        };
        text += &policy;
        notes.extend(
            (preset == Preset::Consortium && kind == SiteKind::Worker).then(|| POOLED_TRUST.to_owned()),
        );
        Ok(Self { text, notes })
    }
}

/// Returns the section that lets runs use a pretrained model and download `base`, and a note about it.
pub(crate) fn pretrained_section(base: &str) -> (String, String) {
    let text = format!(
        "\n[pretrained]  # runs may train a pretrained model on this site's images or free text\n{}",
        entry("download", vec![base])
    );
    (
        text,
        format!("runs may use pretrained models, and download {base}; remove `[pretrained]` to forbid that"),
    )
}

/// Describes a table whose columns cannot be listed.
pub(crate) fn unlistable(error: &data::DataError) -> CommandError {
    let advice = "This preset lists the table's columns. Set a reading option with --read KEY=VALUE.";
    CommandError::new(FailureCode::Data, format!("{error}\n{advice}"))
}

/// Sets `person` and `use` of a table, and says what is left out and who is protected.
fn list_columns(source: &mut DataSource, review: Option<ReviewColumns>) -> Result<Vec<String>, CommandError> {
    let DataSource::Table(table) = source else { return Ok(protect_identifiers(source, false)) };
    let given = DataSource::Table(table.clone());
    let list = match (ColumnList::new(&given), review) {
        (Ok(list), Some(review)) => review(&given, list).map_err(|error| unlistable(&error))?,
        (Ok(list), None) => list,
        (Err(_), _) if !table.keys.only.is_empty() => return Ok(protect_identifiers(source, false)),
        (Err(error), _) => return Err(unlistable(&error)),
    };
    let keys = &mut table.keys;
    let mut notes = vec![match &list.person {
        Some(person) => {
            keys.leave_out.retain(|name| name != person);
            keys.types.insert(person.clone(), ColumnType::Person);
            format!("`{person}` is taken to identify people, so minimums and budgets protect each person; change `person` if it does not")
        }
        None => "warning: minimums and budgets protect each row, because no column is known to identify people; set `person` if a \
                 person can have several rows".to_owned(),
    }];
    if !keys.only.is_empty() {
        return Ok(notes);
    }
    keys.only = list.listed().map(str::to_owned).collect();
    let (mut left_out, is_empty) = (Vec::new(), keys.only.is_empty());
    for column in list.columns.iter().filter(|column| column.facts.is_allowed.is_none()) {
        let name = &column.facts.name;
        if let Some(why) = &column.left_out {
            left_out.push(format!("`{name}` ({why})"));
            // An empty `use` would allow every column.
            keys.leave_out.extend((is_empty && column.facts.is_in_every_table).then(|| name.clone()));
        } else if column.facts.content == ColumnContent::Empty {
            // Text that a later export puts there must not leave unseen.
            keys.types.entry(name.clone()).or_insert(ColumnType::Number);
        }
    }
    let left_out = left_out.join(", ");
    if is_empty {
        notes.push(format!(
            "warning: runs can use no column: {left_out}; name those that may leave with `--read use=NAME,NAME`"
        ));
    } else if !left_out.is_empty() {
        notes.push(format!(
            "not listed in `use`: {left_out}; add a column to `use` if its values may leave the site"
        ));
    }
    Ok(notes)
}

/// Sets `person` and `exclude` for the repeated identifiers and names of a table, or only reports them.
fn protect_identifiers(source: &mut DataSource, may_change: bool) -> Vec<String> {
    let mut found = match find_identifiers(source) {
        Ok(found) => found,
        Err(error) => return vec![format!("warning: the data were not checked for identifiers: {error}")],
    };
    let listed = |columns: &[data::table::IdentifierColumn]| {
        columns.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    };
    let (has_person, mut notes) = (source.person_column().is_some(), Vec::new());
    found.retain(|column| Some(column.name.as_str()) != source.person_column());
    let (DataSource::Table(table), true) = (source, may_change) else {
        notes.extend((!found.is_empty() && !has_person).then(|| {
            format!(
                "warning: {} may identify people, but minimums count rows; set `person` if they do",
                listed(&found)
            )
        }));
        return notes;
    };
    if !has_person && found.first().is_some_and(|first| first.can_be_person) {
        let person = found.remove(0);
        notes.push(format!("{person} is taken to identify people, so minimums and budgets count those; change `person` if it does not"));
        table.keys.leave_out.retain(|name| *name != person.name);
        table.keys.types.insert(person.name, ColumnType::Person);
    } else if !has_person && !found.is_empty() {
        notes.push("warning: no column certainly identifies a person in every row; set `person` if people have several rows".to_owned());
    }
    found.retain(|column| {
        !table.keys.leave_out.iter().chain(&table.keys.key).any(|name| *name == column.name)
    });
    if !found.is_empty() {
        notes.push(format!("excluded as likely identifiers or names: {}", listed(&found)));
        table.keys.leave_out.extend(found.into_iter().map(|column| column.name));
    }
    notes
}

/// Formats one line of TOML. `key` must need no quotes.
pub(crate) fn entry(key: &str, value: impl Into<Value>) -> String {
    format!("{key} = {}\n", value.into())
}

/// Writes `[data.KEY]` with standard names, and without the keys that are empty.
fn data_section(key: &str, source: &DataSource) -> Result<String, CommandError> {
    let mut keys = Table::try_from(source).map_err(|error| {
        CommandError::usage(format!(
            "cannot write the data's path as TOML ({error}); rename the file or its folder"
        ))
    })?;
    keys.retain(|_, value| {
        !value.as_array().is_some_and(Vec::is_empty) && !value.as_table().is_some_and(Table::is_empty)
    });
    let mut text = format!("\n[data.{key}]\n");
    text.extend(["kind", "path"].into_iter().filter_map(|key| Some(entry(key, keys.remove(key)?))));
    text.extend(keys.into_iter().map(|(key, value)| entry(CONFIGURATION.standard_name(&key), value)));
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_simulator_applies_the_policy_that_the_preset_writes() {
        let sections = SiteSections::new(
            SiteKind::Worker,
            Preset::Consortium,
            &mut std::collections::BTreeMap::new(),
            None,
        );
        let config: ::site::Config =
            toml::from_str(&format!("name = 'a'\n{}", sections.unwrap().text)).unwrap();
        assert_eq!(config.policy, ::site::config::policy::SitePolicy::consortium());
    }
}
