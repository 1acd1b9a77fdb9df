//! Schema negotiation for tables: each site describes its table, and the descriptions are merged into one
//! schema.
//!
//! Sites report column names, types and exact sums, never individual cells. The sums are integers, so the
//! schema is byte-identical however the rows are partitioned among sites.

use super::{
    Column, ColumnKind, ColumnSummary, MIN_REPORTED_ROWS, POOLED_VALUE, Schema, SchemaConflict,
    SchemaConflicts, TableDescription, TableSchema,
    column_merge::{SiteColumn, constant_reason, is_binary, join, kind, sites_by_value, summaries},
    normalise_name, normalise_value,
    profiles::{self, ComparedColumn, TableProfile},
    requirements::{RunRequirements, Sums, declared_kind, numeric_codes},
    site_differences::{self, column_remark},
};
use crate::escape_control_characters;
use causes::{Code, Note, Severity};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of classes that get a note of their own.
const LISTED_CLASSES: usize = 10;

/// The result of schema negotiation.
#[derive(Debug, Clone, PartialEq)]
pub struct NegotiatedSchema {
    /// The schema that all sites use.
    pub schema: Schema,
    /// Warnings for the user, such as columns that were left out.
    pub notes: Vec<String>,
}

/// A [`NegotiatedSchema`] with typed notes.
#[derive(Debug, Clone, PartialEq)]
pub struct Negotiation {
    /// The schema that all sites use.
    pub schema: Schema,
    /// What the negotiation has noticed.
    pub notes: Vec<Note>,
}

impl Negotiation {
    /// Puts `earlier` before the notes.
    #[must_use]
    pub fn after_notes(self, earlier: Vec<Note>) -> Self {
        Self { notes: earlier.into_iter().chain(self.notes).collect(), ..self }
    }

    /// Returns the released form, whose notes are sentences.
    pub fn render(self) -> NegotiatedSchema {
        NegotiatedSchema { schema: self.schema, notes: Note::render_all(&self.notes) }
    }
}

/// Merges the sites' table descriptions into one schema. The result does not depend on their order.
///
/// # Errors
/// Returns every conflict that prevents a common schema.
pub fn negotiate_table_schema(all: Vec<TableDescription>) -> Result<NegotiatedSchema, SchemaConflicts> {
    negotiate_profiled_tables(all, &BTreeMap::new()).map(Negotiation::render)
}

/// Like [`negotiate_table_schema`], and also compares the sites' `profiles`.
///
/// # Errors
/// Returns every conflict that prevents a common schema.
pub fn negotiate_profiled_tables(
    all: Vec<TableDescription>,
    profiles: &BTreeMap<String, TableProfile>,
) -> Result<Negotiation, SchemaConflicts> {
    negotiate_tables(all, profiles, &RunRequirements::default())
}

/// Lists each site's columns, and the notes that explain why none is left.
fn no_column(all: &[TableDescription], notes: &[Note]) -> SchemaConflict {
    let columns = |site: &TableDescription| {
        let names: Vec<&str> = site.columns.iter().map(|column| column.name.as_str()).collect();
        format!("{} has {}", site.site, if names.is_empty() { "none".to_owned() } else { names.join(", ") })
    };
    let is_analysis = all.iter().any(TableDescription::is_for_analysis);
    let causes = notes.iter().filter(|note| is_analysis || note.is(Code::SiteDifference));
    let parts: Vec<String> = all.iter().map(columns).chain(causes.map(Note::to_string)).collect();
    SchemaConflict::NoColumn(parts.join("; "))
}

pub(super) fn negotiate_tables(
    mut all: Vec<TableDescription>,
    profiles: &BTreeMap<String, TableProfile>,
    run: &RunRequirements,
) -> Result<Negotiation, SchemaConflicts> {
    all.sort_by(|a, b| a.site.cmp(&b.site));
    let codes = numeric_codes(&all);
    let mut notes = run.remark_notes(&all);
    notes.extend(super::expression_inputs::compare_reports(&all, &run.cohort));
    let mut profiles = profiles.clone();
    let mut faults: Vec<_> = all
        .iter_mut()
        .flat_map(|table| {
            let profile = profiles.get_mut(&table.site);
            run.adopt_names(table, profile)
        })
        .collect();
    let Some(first) = all.first() else { return Err(SchemaConflict::Nobody("a table").into()) };
    let label = negotiate_label(&all, run, &mut notes, &mut faults);
    let key = column_key(&all);
    let mut columns: BTreeMap<_, Vec<SiteColumn<'_>>> = BTreeMap::new();
    for site in &all {
        for column in &site.columns {
            columns.entry(key(&column.name)).or_default().push(SiteColumn { site: &site.site, column });
        }
    }
    let (mut compared, first_column_note) = (Vec::new(), notes.len());
    for reports in columns.values() {
        let (name, sites) = (&reports[0].column.name, summaries(reports));
        let declared =
            run.declared.get(name).and_then(|variable| declared_kind(name, variable, &sites, &mut faults));
        let is_stratum = run.is_local_stratum(name);
        if is_stratum
            && declared.is_none()
            && sites.iter().any(|(_, summary)| **summary == ColumnSummary::Empty {})
        {
            continue;
        }
        match declared.map_or_else(|| negotiate_input(reports, &all, run, &mut notes), |kind| Ok(Ok(kind))) {
            Ok(Ok(kind)) => {
                if !is_stratum {
                    notes.extend(site_differences::disjoint_categories(name, &sites));
                }
                notes.extend(site_differences::other_symbols(
                    reports.iter().map(|one| (one.site, &*one.column.name)),
                ));
                let reports = reports.iter().map(|report| report.column).collect();
                compared.push(ComparedColumn { column: Column { name: name.clone(), kind }, reports });
            }
            Ok(Err(left_out)) => notes.push(left_out),
            Err(conflicts) => faults.extend(conflicts),
        }
    }
    let mut agreed: Vec<Column> = compared.iter().map(|compared| compared.column.clone()).collect();
    let outcome = label.as_ref().ok().filter(|_| !first.is_for_analysis()).map(|kind| ComparedColumn {
        column: Column { name: first.label.name.clone(), kind: kind.clone() },
        reports: all.iter().map(|table| &table.label).collect(),
    });
    if run.sums == Sums::BySite {
        let differences = profiles::compare(&all, &profiles, compared, outcome, run, &notes);
        notes.splice(first_column_note..first_column_note, differences);
    }
    if all.iter().all(|site| site.is_ordered) {
        let order = |site: &TableDescription| {
            let positions: BTreeMap<_, usize> =
                site.columns.iter().map(|column| key(&column.name)).zip(0..).collect();
            let mut columns = agreed.clone();
            columns.sort_by_cached_key(|column| positions.get(&key(&column.name)).copied());
            columns
        };
        let first = order(&all[0]);
        if all.iter().all(|site| order(site) == first) {
            agreed = first;
        }
    }
    if agreed.is_empty() && faults.is_empty() {
        faults.push(no_column(&all, &notes));
    }
    match label {
        Ok(kind) if faults.is_empty() => {
            let label = Column { name: first.label.name.clone(), kind };
            let notes = notes.into_iter().map(|note| note.map_text(escape_control_characters)).collect();
            let also_numeric = agreed
                .iter()
                .filter(|column| {
                    run.is_also_numeric(column) && !codes.contains(&normalise_name(&column.name))
                })
                .map(|column| column.name.clone())
                .collect();
            let schema = Schema { also_numeric, ..Schema::from(TableSchema { label, columns: agreed }) };
            let spellings =
                super::Spellings::from_tables(&schema, all.iter().filter(|_| !run.is_decentralised));
            Ok(Negotiation { schema: schema.with_spellings(spellings), notes })
        }
        Ok(_) => Err(SchemaConflicts(faults)),
        Err(conflicts) => Err(SchemaConflicts([conflicts, faults].concat())),
    }
}

/// Returns the key by which columns are matched between sites. It ignores spelling, unless one table has two spellings.
fn column_key(all: &[TableDescription]) -> impl Fn(&str) -> (String, String) {
    let mut ambiguous = BTreeSet::new();
    for table in all {
        let mut seen = BTreeSet::new();
        let names = table.columns.iter().map(|column| normalise_name(&column.name));
        ambiguous.extend(names.filter(|name| !seen.insert(name.clone())));
    }
    move |name| {
        let normalised = normalise_name(name);
        let spelling = if ambiguous.contains(&normalised) { name } else { "" };
        (normalised, spelling.to_owned())
    }
}

fn negotiate_label(
    all: &[TableDescription],
    run: &RunRequirements,
    notes: &mut Vec<Note>,
    faults: &mut Vec<SchemaConflict>,
) -> Result<ColumnKind, Vec<SchemaConflict>> {
    let name = &all[0].label.name;
    let labels = all.iter().map(|site| SiteColumn { site: &site.site, column: &site.label });
    let (labels, others): (Vec<_>, Vec<_>) =
        labels.partition(|label| normalise_name(&label.column.name) == normalise_name(name));
    faults.extend(others.iter().map(|other| SchemaConflict::Label {
        first: all[0].site.clone(),
        here: name.clone(),
        other: other.site.to_owned(),
        there: other.column.name.clone(),
    }));
    let sites = summaries(&labels);
    notes.extend(site_differences::disjoint_categories(name, &sites));
    if let Some(kind) =
        run.declared.get(name).and_then(|variable| declared_kind(name, variable, &sites, faults))
    {
        return Ok(kind);
    }
    notes.extend(site_differences::shifted_codes(name, &sites));
    let kind = kind(join(&labels, notes)?).ok_or_else(|| vec![SchemaConflict::NoValue(name.clone())])?;
    notes.extend(single_site_class_warnings(&kind, &labels));
    let ColumnKind::Category { values } = &kind else { return Ok(kind) };
    if values.len() == 1 {
        let text = format!(
            "only one class is known: check `label`, or list all classes in `[data.schema]` (sites do not \
             report classes with fewer than {MIN_REPORTED_ROWS} rows)"
        );
        notes.push(Note::warning(Code::OneKnownClass, text).in_columns([name]));
    }
    Ok(both_codes(values).unwrap_or(kind))
}

/// Returns the type of an undeclared input column, or the note on why it is left out.
fn negotiate_input(
    reports: &[SiteColumn<'_>],
    all: &[TableDescription],
    run: &RunRequirements,
    notes: &mut Vec<Note>,
) -> Result<Result<ColumnKind, Note>, Vec<SchemaConflict>> {
    if let Some(note) = unshared_note(reports, all) {
        return Ok(Err(note));
    }
    let (name, joined) = (&reports[0].column.name, join(reports, notes)?);
    if let (true, ColumnSummary::Category { values }) = (run.is_outcome(name), &joined) {
        notes.extend(site_differences::shifted_codes(name, &summaries(reports)));
        if let Some(kind) = both_codes(values) {
            return Ok(Ok(kind));
        }
    }
    let awaits_sums = run.sums == Sums::Pending && matches!(joined, ColumnSummary::Number { .. });
    let reason = constant_reason(&joined).filter(|_| !awaits_sums);
    // An analysis needs no scale, and it can summarise a column that is nearly constant.
    let kind = kind(joined).filter(|_| reason.is_none() || all[0].is_for_analysis());
    Ok(kind.ok_or_else(|| column_remark(name, format!("is left out: {}", reason.unwrap_or_default()))))
}

/// Completes a 0/1 outcome, of which either code may be too rare at every site to be reported.
fn both_codes(values: &[String]) -> Option<ColumnKind> {
    is_binary(values).then(|| ColumnKind::Category { values: vec!["0".to_owned(), "1".to_owned()] })
}

/// Returns why the sites cannot share an input column, if that is no reason to refuse the run.
fn unshared_note(reports: &[SiteColumn<'_>], all: &[TableDescription]) -> Option<Note> {
    let name = &reports[0].column.name;
    if reports.len() < all.len() {
        let has = |site: &str| reports.iter().any(|report| report.site == site);
        let lacks: Vec<&str> = all.iter().map(|site| site.site.as_str()).filter(|site| !has(site)).collect();
        let text =
            format!("column {name} is left out: {} has no usable column of that name", lacks.join(", "));
        return Some(
            Note::new(Code::SetupMismatch, Severity::Note, text).in_columns([name]).about_sites(lacks),
        );
    }
    // A site without stage `3a` sees only numbers, and earlier releases read `3a` as a number with a unit.
    let numeric = reports.iter().find(|report| matches!(report.column.told, ColumnSummary::Number { .. }))?;
    let is_categorical =
        |report: &&SiteColumn<'_>| matches!(report.column.told, ColumnSummary::Category { .. });
    let categorical = reports.iter().find(is_categorical)?;
    let mut values = reports.iter().filter(is_categorical).flat_map(|report| report.column.told.values());
    let resembles_number = |value: &String| {
        value == POOLED_VALUE || value.starts_with(|c: char| c.is_ascii_digit() || "+-±".contains(c))
    };
    values.all(resembles_number).then(|| {
        let finding = format!(
            "is left out: {} reads it as a number and {} as categories; to use it, set its type with `types` at the sites, or \
             in `[data.variables]`",
            numeric.site, categorical.site
        );
        let note = Note::new(Code::SetupMismatch, Severity::Note, format!("column {name} {finding}"));
        note.in_columns([name]).about_sites([numeric.site, categorical.site])
    })
}

/// Returns a warning for each class that only one of three or more sites has, because it may be a
/// misspelling.
fn single_site_class_warnings(label: &ColumnKind, sites: &[SiteColumn<'_>]) -> Vec<Note> {
    let ColumnKind::Category { values } = label else { return Vec::new() };
    if sites.len() <= 2 {
        return Vec::new();
    }
    let reporters = sites_by_value(sites);
    let mut notes = values.iter().filter_map(|value| match reporters.get(&normalise_value(value))?[..] {
        [site] => {
            let note = Note::remark(format!(
                "only {site} reports class {value}, which is rare or absent elsewhere: another spelling?"
            ));
            Some(note.in_columns([&sites[0].column.name]).with("classes", [value]).about_sites([site]))
        }
        _ => None,
    });
    let mut listed: Vec<Note> = notes.by_ref().take(LISTED_CLASSES).collect();
    let more = notes.count();
    listed.extend((more > 0).then(|| Note::remark(format!("{more} more classes are at one site only"))));
    listed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::SchemaContent;
    use crate::schema::{Moments, ReportedColumn, VALUES_MAX};

    fn column(name: &str, summary: ColumnSummary) -> ReportedColumn {
        ReportedColumn { name: name.to_owned(), told: summary }
    }

    fn number(name: &str, unit: Option<&str>, values: &[f64]) -> ReportedColumn {
        let mut moments = Moments::default();
        assert!(values.iter().all(|x| moments.push(*x)));
        column(name, ColumnSummary::Number { unit: unit.map(str::to_owned), moments })
    }

    fn words(name: &str, values: &[&str]) -> ReportedColumn {
        column(
            name,
            ColumnSummary::Category { values: values.iter().map(|value| (*value).to_owned()).collect() },
        )
    }

    fn site(name: &str, label: ReportedColumn, columns: Vec<ReportedColumn>) -> TableDescription {
        TableDescription { site: name.to_owned(), label, columns, is_ordered: false, reports: Vec::new() }
    }

    #[test]
    fn sites_with_other_spellings_classes_and_orders_agree() {
        let one = site(
            "a",
            words("Diagnosis", &["benign"]),
            vec![
                number("Mean radius", None, &[1.0, 2.0]),
                words("sex", &["f", "m"]),
                number("own", None, &[1.0]),
            ],
        );
        let two = site(
            "b",
            words("diagnosis", &["Malignant", "Benign "]),
            vec![column("sex", ColumnSummary::Empty {}), number("mean.radius", Some("mm"), &[3.0, 4.0])],
        );
        let agreed = negotiate_table_schema(vec![two.clone(), one.clone()]).unwrap();
        assert_eq!(agreed, negotiate_table_schema(vec![one, two]).unwrap());
        let SchemaContent::Table(table) = agreed.schema.content() else { panic!("a table") };
        assert_eq!(table.classes(), ["benign", "Malignant"]);
        let radius = ColumnKind::Number { mean: 2.5, std: 1.25_f64.sqrt(), unit: Some("mm".into()) };
        assert_eq!(table.columns[0], Column { name: "Mean radius".into(), kind: radius });
        assert_eq!(table.columns.len(), 2);
        assert_eq!(agreed.notes, ["column own is left out: b has no usable column of that name"]);
    }

    #[test]
    fn all_schema_conflicts_are_reported_together() {
        let one = site(
            "a",
            words("ill", &["0", "1"]),
            vec![number("crp", Some("mg/l"), &[1.0, 2.0]), words("sex", &["f", "m"])],
        );
        let two = site(
            "b",
            words("outcome", &["0", "1"]),
            vec![number("crp", Some("µg/l"), &[1.0, 2.0]), number("sex", None, &[1.0, 2.0])],
        );
        let faults = negotiate_table_schema(vec![one, two]).unwrap_err();
        assert_eq!(
            faults.lines(),
            "a predicts ill, b predicts outcome: set `label` under `[data.NAME]` of a worker, or remove it to use the run's target\n\
             column crp is in mg/l at a, in µg/l at b\n\
             column sex is words at a, a number at b"
        );
    }

    #[test]
    fn numbers_at_one_site_are_not_further_classes_beside_the_names_at_another() {
        let table = |name: &str, label: &[&str]| {
            site(name, words("ill", label), vec![number("crp", None, &[1.0, 2.0])])
        };
        let faults = negotiate_table_schema(vec![table("a", &["healthy", "ill"]), table("b", &["0", "1"])])
            .unwrap_err();
        assert_eq!(faults.to_string(), "column ill is words at a, coded 0/1 at b");
        negotiate_table_schema(vec![table("a", &["1", "2"]), table("b", &["2", "3"])]).unwrap();
        negotiate_table_schema(vec![table("a", &["1", "2", "3a"]), table("b", &["2", "3"])]).unwrap();
    }

    #[test]
    fn a_column_that_an_earlier_release_reads_as_numbers_does_not_prevent_a_schema() {
        let table = |name: &str, stage| {
            site(name, words("ill", &["0", "1"]), vec![number("crp", None, &[1.0, 2.0]), stage])
        };
        let old = table("old", number("stage", Some("a"), &[1.0, 3.0]));
        let new = table("new", words("stage", &["1", "3", "3a"]));
        let agreed = negotiate_table_schema(vec![old, new]).unwrap();
        assert_eq!(agreed.schema.columns(), 1);
        let note = "column stage is left out: old reads it as a number and new as categories; to use it, set its type";
        assert!(agreed.notes[0].starts_with(note), "{:?}", agreed.notes);
    }

    #[test]
    fn values_beyond_the_limit_are_pooled_starting_with_those_of_the_fewest_sites() {
        let table = |name: &str, codes: std::ops::Range<usize>| {
            let values = codes.map(|code| code.to_string()).collect();
            site(name, words("ill", &["0", "1"]), vec![column("zip", ColumnSummary::Category { values })])
        };
        let agreed = negotiate_table_schema(vec![table("a", 0..6_000), table("b", 5_000..11_000)]).unwrap();
        let schema = Schema::from_json(&agreed.schema.to_json()).unwrap();
        let SchemaContent::Table(table) = schema.content() else { panic!("a table") };
        let ColumnKind::Category { values } = &table.columns[0].kind else { panic!("categories") };
        assert_eq!((values.len(), values[VALUES_MAX - 1].as_str()), (VALUES_MAX, POOLED_VALUE));
        assert!(values.contains(&"5999".to_owned()) && !values.contains(&"10999".to_owned()));
    }

    #[test]
    fn punctuation_in_names_changes_no_code_or_argument() {
        for mark in [" ", "; ", ", ", "`", "; warning: ", " is left out: "] {
            let [a, b, lacking, scaled] = ["a", "b", "smoker", "crp"].map(|name| format!("{name}{mark}x"));
            let label = || words("ill", &["0", "1"]);
            let one =
                site(&a, label(), vec![number(&scaled, None, &[3.0, 3.2]), words(&lacking, &["n", "y"])]);
            let two = site(&b, label(), vec![number(&scaled, None, &[3_000.0, 3_200.0])]);
            let notes = negotiate_profiled_tables(vec![one, two], &BTreeMap::new()).unwrap().notes;
            let found: Vec<_> =
                notes.iter().map(|note| (note.code(), note.columns(), note.sites())).collect();
            let sites = [a, b];
            assert_eq!(
                found,
                [
                    (Some(Code::SiteDifference), &[scaled][..], &sites[..]),
                    (Some(Code::SetupMismatch), &[lacking], &sites[1..])
                ]
            );
        }
    }

    #[test]
    fn very_different_scales_cause_a_warning_about_units() {
        let table = |site_: &str, values: &[f64]| {
            site(site_, words("ill", &["0", "1"]), vec![number("crp", None, values)])
        };
        let agreed =
            negotiate_table_schema(vec![table("a", &[3.0, 3.2]), table("b", &[3_000.0, 3_200.0])]).unwrap();
        let expected = "warning: column crp is about 3.100 at a, but about 3100 at b;";
        assert!(matches!(&agreed.notes[..], [note] if note.starts_with(expected)), "{:?}", agreed.notes);
    }
}
