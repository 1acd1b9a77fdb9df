//! Loads one table, or a folder with one table per client, as a data set.

use super::{people, schema_mapping::map_to_schema};
use crate::{
    DataError, DataInfo, Split,
    augment::Augmentation,
    dataset::{Dataset, DatasetParts, InputStore, KeyColumn, Normalisation},
    disclosure::{Disclosure, ReportRule, rare_classes_note},
    notes::{CLASSES, about_site, add_once},
    people::several_clients_note,
    table::{
        ParsedTable, ProfiledColumn, TableOptions, TableReadError, TableSource, TypedTable, access, computed,
        diagnostics::{schema_fit::InputMeans, summary::LoadReport},
        discovery::{
            listing::{TableFiles, locate},
            partitioned::{self, HoldOutCounter},
        },
        request::ReadRequest,
    },
};
use analyses::columns::HELD_OUT_FOLD;
use causes::{Code, EscapeName, Note, RowTally};
use spec::{
    escape_control_characters,
    schema::{
        ColumnSummary, MIN_REPORTED_ROWS, Schema, SchemaContent, SiteDescription, TableDescription,
        TableSchema, negotiate_table_schema,
        negotiation::{Negotiation, negotiate_profiled_tables},
        profiles::{ProfiledSite, TableProfile},
    },
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Without a test file, one in this many rows is held out.
pub(in crate::table) const HELD_OUT: usize = 10;

/// One of the tables of a source.
#[derive(Debug)]
struct NamedTable {
    path: PathBuf,
    /// The name of the table's client or split.
    name: String,
    sheet: ParsedTable,
}

impl NamedTable {
    fn open(table: TableFiles, request: ReadRequest<'_>) -> Result<Self, DataError> {
        let mut sheet = ParsedTable::open_files(&table, request)?;
        computed::apply(&mut sheet, request.keys, &table.name).map_err(DataError::table(&table.path))?;
        let TableFiles { path, name, .. } = table;
        Ok(Self { path, name, sheet })
    }
}

/// The parsed tables of a source, before they are mapped to a schema.
#[derive(Debug)]
pub(crate) struct SourceTables<'a> {
    source: &'a TableSource,
    all: Vec<NamedTable>,
    /// Whether these are the test tables, all of whose rows are held out.
    held_out: bool,
    /// The note that the label of the derived schema is a guess.
    label_note: Option<Note>,
}

/// Descriptions of a source's tables, with notes for the data owner.
#[derive(Debug, Clone)]
pub struct TableDescriptions {
    /// Descriptions, one for each table.
    pub sites: Vec<TableDescription>,
    /// Notes for the data owner on how the tables were read.
    pub notes: Vec<String>,
}

/// The descriptions of several sites, and notes for their owners.
type DescribedSites = (Vec<ProfiledSite>, Vec<Note>);

/// The rows of a table that go into a data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowSelection {
    /// Rows of a split.
    Of(Split),
    /// All rows, for a table that is not split.
    All,
}

impl RowSelection {
    pub(in crate::table) fn includes(self, is_held_out: bool) -> bool {
        match self {
            Self::Of(Split::Train) => !is_held_out,
            Self::Of(Split::Test) => is_held_out,
            Self::All => true,
        }
    }
}

/// Returns whether a split that ignores the cells holds out a row. A person's role depends only on their identifier, so it
/// is the same in every export. `is_by_position` varies the row that is taken from each ten, so that no period of the table
/// decides.
pub(in crate::table) fn is_held_out(row: usize, person: Option<u64>, is_by_position: bool) -> bool {
    let (row, period) = (row as u64, HELD_OUT as u64);
    match person {
        None if is_by_position => row % period == algorithms::seed::mix(row / period + 1) % period,
        _ => person.unwrap_or(row) % period == period - 1,
    }
}

/// Returns the table schema inside `schema`, or an error if it describes images or text.
pub(super) fn table_schema(schema: &Schema) -> Result<&TableSchema, DataError> {
    match schema.content() {
        SchemaContent::Table(table) => Ok(table),
        SchemaContent::Images(_) | SchemaContent::Text(_) => Err(DataError::Config {
            key: "schema",
            value: "for images or text".into(),
            expected: "a table schema".into(),
        }),
    }
}

impl TableSource {
    /// Returns the columns that every table has and that are left out of training because they seem to identify records.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn identifier_columns(&self) -> Result<Vec<String>, DataError> {
        let tables = SourceTables::open(self, None)?;
        let mut names: Vec<String> = Vec::new();
        for table in &tables.all {
            let (typed, _) = tables.infer_types(table)?;
            let found: Vec<&str> =
                typed.identifiers().filter(|name| !names.iter().any(|known| known == name)).collect();
            names.extend(found.into_iter().map(str::to_owned));
        }
        let held_out = SourceTables::open_held_out(self, None)?.map_or_default(|tables| tables.all);
        names.retain(|name| tables.all.iter().chain(&held_out).all(|table| table.sheet.find(name).is_some()));
        Ok(names)
    }
}

impl<'a> SourceTables<'a> {
    /// Reads the training tables. `schema` is the one that they will be mapped to, if it is known already.
    pub(crate) fn open(source: &'a TableSource, schema: Option<&Schema>) -> Result<Self, DataError> {
        Self::read(source, &source.path, schema, false)
    }

    /// Reads the test tables, if the source has any.
    pub(crate) fn open_held_out(
        source: &'a TableSource,
        schema: Option<&Schema>,
    ) -> Result<Option<Self>, DataError> {
        source.test.as_ref().map(|path| Self::read(source, path, schema, true)).transpose()
    }

    fn read(
        source: &'a TableSource,
        path: &Path,
        schema: Option<&Schema>,
        held_out: bool,
    ) -> Result<Self, DataError> {
        let mut keys = source.keys.clone();
        let holds_out_test = keys.run.split.take_if(|_| source.test.is_some()).is_some();
        let request =
            ReadRequest { held_out, ..ReadRequest::strict(&keys, schema.map(table_schema).transpose()?) };
        let tables = locate(source, path, held_out)?.into_iter();
        let mut all: Vec<_> =
            tables.map(|table| NamedTable::open(table, request)).collect::<Result<_, _>>()?;
        for NamedTable { sheet, .. } in all.iter_mut().filter(|_| holds_out_test) {
            sheet.computed.folds = Some(vec![HELD_OUT_FOLD + u8::from(!held_out); sheet.len()]);
        }
        Ok(Self { source, all, held_out, label_note: None })
    }

    /// Describes the tables for other machines.
    pub(crate) fn disclose(&self, minimum: u64, with_profiles: bool) -> Result<Vec<Disclosure>, DataError> {
        let disclose = |table: &NamedTable| {
            let (typed, mut notes) = self.infer_types(table)?;
            notes.extend(typed.label_note(self.keys()).map(|note| self.prefixed(table, note)));
            let exact = typed.describe(&table.name);
            let people = people::read(&table.sheet, self.keys()).map_err(DataError::table(&table.path))?;
            let rule = ReportRule { minimum, people: people.as_deref() };
            let (description, bases) = typed.disclose(&table.name, self.keys(), rule);
            notes.extend(withheld(&exact, &description).map(|note| self.prefixed(table, note)));
            Ok(Disclosure {
                site: SiteDescription::Table(self.keys().with_schema_classes(description)),
                bases,
                notes,
                profile: if with_profiles { typed.profile(self.keys(), rule) } else { Vec::new() },
            })
        };
        self.all.iter().map(disclose).collect()
    }

    /// Returns the warnings that loading each table by itself would give.
    pub(crate) fn load_warnings(&self) -> Vec<Note> {
        let mut warnings = Vec::new();
        for table in &self.all {
            let of_file = table.sheet.notes.iter().filter(|note| note.is_warning()).cloned();
            let all = of_file.chain(self.cell_warnings(table).unwrap_or_default());
            warnings.extend(all.map(|warning| self.prefixed(table, warning)));
        }
        warnings
    }

    /// Returns the warnings about units and missing labels, or `None` if the table alone gives no schema.
    fn cell_warnings(&self, table: &NamedTable) -> Option<Vec<Note>> {
        let NamedTable { sheet, name, .. } = table;
        let description =
            self.keys().with_schema_classes(sheet.infer_types(self.keys()).ok()?.describe(name));
        let agreed = negotiate_table_schema(vec![description]).ok()?;
        let schema = table_schema(&agreed.schema).ok()?;
        let mapped = map_to_schema(sheet, schema, self.keys(), true).ok()?;
        let without_label = mapped.labels(sheet).filter(Option::is_none).count();
        let mut report = LoadReport { rows: sheet.len(), without_label, ..LoadReport::default() };
        report.cells.add(&mapped.counts);
        Some(report.warnings(schema))
    }

    /// Infers a table's column types. Also returns notes for the data owner.
    fn infer_types<'t>(&self, table: &'t NamedTable) -> Result<(TypedTable<'t>, Vec<Note>), DataError> {
        let typed = table.sheet.infer_types(self.keys()).map_err(DataError::table(&table.path))?;
        let notes = typed.notes(self.keys()).into_iter().map(|note| self.prefixed(table, note)).collect();
        Ok((typed, notes))
    }

    /// Derives a schema from these tables alone, for local use, with notes for the data owner. If the label is a
    /// guess, the summary of the data set will say so.
    pub(crate) fn derive_schema(&mut self) -> Result<Negotiation, DataError> {
        let (sites, notes) = self.describe_exactly()?;
        let (mut tables, mut profiles) = (Vec::new(), BTreeMap::new());
        for ProfiledSite { site, profile } in sites {
            if let SiteDescription::Table(table) = site {
                profiles.insert(table.site.clone(), profile);
                tables.push(table);
            }
        }
        let agreed = negotiate_profiled_tables(tables, &profiles).map_err(|faults| {
            DataError::table(&self.source.path)(TableReadError::new("schema", faults.to_string()))
        })?;
        Ok(agreed.after_notes(notes))
    }

    /// Describes the tables for local use, with notes for the data owner.
    pub(in crate::table) fn describe_exactly(&mut self) -> Result<DescribedSites, DataError> {
        let mut sites = Vec::new();
        let mut notes = Vec::new();
        for table in &self.all {
            let (typed, remarks) = self.infer_types(table)?;
            let site = SiteDescription::Table(self.keys().with_schema_classes(typed.describe(&table.name)));
            // Loading reports a row without an identifier.
            let people = people::read(&table.sheet, self.keys()).unwrap_or_default();
            let rule = ReportRule { minimum: MIN_REPORTED_ROWS, people: people.as_deref() };
            sites.push(ProfiledSite { site, profile: by_name(typed.profile(self.keys(), rule)) });
            notes.extend(remarks);
            notes.extend(
                typed.missing_code_warnings().into_iter().map(|warning| self.prefixed(table, warning)),
            );
            self.label_note = typed.label_note(self.keys());
        }
        Ok((sites, notes))
    }

    /// Returns what each table's own worker would report for schema negotiation, with notes for the data owners. Returns
    /// `None` unless there are several tables and each is one site.
    pub(crate) fn describe_as_sites(&self) -> Result<Option<DescribedSites>, DataError> {
        if self.all.len() < 2 || self.keys().key.is_some() {
            return Ok(None);
        }
        let described =
            |one: Disclosure| (ProfiledSite { site: one.site, profile: by_name(one.profile) }, one.notes);
        let (sites, notes): (_, Vec<_>) =
            self.disclose(MIN_REPORTED_ROWS, true)?.into_iter().map(described).unzip();
        Ok(Some((sites, notes.concat())))
    }

    /// Like [`Self::derive_schema`], but passes the descriptions of separate sites to `negotiate`.
    pub(crate) fn negotiate_schema(
        &mut self,
        negotiate: impl FnOnce(Vec<ProfiledSite>) -> Result<Negotiation, String>,
    ) -> Result<Negotiation, DataError> {
        let Some((sites, notes)) = self.describe_as_sites()? else { return self.derive_schema() };
        let (notes, agreed) = match negotiate(sites) {
            Ok(agreed) => (notes, agreed),
            Err(conflicts) => {
                let warning = format!(
                    "real workers would need `[data.schema]`, because they could not negotiate one: {conflicts}. \
                     The simulation derives it from all rows instead"
                );
                let warning = Note::warning(Code::NoCommonSchema, warning).about_sites(self.sites());
                (vec![warning], self.derive_schema()?)
            }
        };
        Ok(with_site_notes(agreed, notes))
    }

    /// The tables, each with its path.
    pub(in crate::table) fn sheets(&self) -> impl Iterator<Item = (&Path, &ParsedTable)> {
        self.all.iter().map(|table| (table.path.as_path(), &table.sheet))
    }

    /// Returns the tables, each with its path and its name.
    pub(in crate::table) fn into_tables(self) -> Vec<(PathBuf, String, ParsedTable)> {
        self.all.into_iter().map(|table| (table.path, table.name, table.sheet)).collect()
    }

    /// Returns the configured read options.
    pub(in crate::table) fn keys(&self) -> &TableOptions {
        &self.source.keys
    }

    /// Refuses a schema that uses a column which the owner has excluded.
    fn check_access(&self, sheet: &ParsedTable, schema: &TableSchema) -> Result<(), TableReadError> {
        let keys = self.keys();
        access::check_header(sheet.header(), keys, schema)?;
        if self.held_out { Ok(()) } else { access::check_left_out_exist(sheet.header(), keys) }
    }

    /// Returns the names of the tables if there are several, and otherwise none.
    fn sites(&self) -> Vec<String> {
        self.all.iter().filter(|_| self.all.len() > 1).map(|table| table.name.clone()).collect()
    }

    /// Escapes a note, and names its table if there are several.
    fn prefixed(&self, table: &NamedTable, mut note: Note) -> Note {
        if self.all.len() > 1 {
            note = note.map_text(|text| format!("{}: {text}", table.name)).about_sites([&table.name]);
        }
        note.map_text(escape_control_characters)
    }

    /// Like [`Self::into_datasets`], for a single row selection.
    pub(crate) fn into_dataset(self, schema: &Schema, rows: RowSelection) -> Result<Dataset, DataError> {
        let [dataset] = self.into_datasets(schema, [rows])?;
        Ok(dataset)
    }

    /// Builds one data set per row selection, encoded as the schema specifies. Rows without a label are
    /// skipped. The tables' memory is freed during the conversion.
    pub(crate) fn into_datasets<const N: usize>(
        self,
        schema: &Schema,
        rows: [RowSelection; N],
    ) -> Result<[Dataset; N], DataError> {
        let table = table_schema(schema)?;
        let label = self.keys().label.as_ref().unwrap_or(&table.label.name);
        let by_partition =
            matches!(&self.all[..], [only] if partitioned::are_clients(&only.sheet.parts, label));
        let natural = self.source.keys.key.is_some() || self.all.len() > 1 || by_partition;
        let mut all =
            rows.map(|rows| SelectedRows::new(if self.held_out { RowSelection::All } else { rows }));
        let notes = self.label_note.iter().cloned().collect();
        let mut load_report = LoadReport { notes, sites: self.sites(), ..LoadReport::default() };
        for part in &self.all {
            self.check_access(&part.sheet, table).map_err(DataError::table(&part.path))?;
            load_report.notes.extend(part.sheet.notes.iter().map(|note| self.prefixed(part, note.clone())));
        }
        for mut part in self.all {
            if !by_partition {
                part.sheet.parts.iter_mut().for_each(|file| file.partition = None);
            }
            let path = part.path.clone();
            add(part, table, &self.source.keys, natural, &mut all, &mut load_report)
                .map_err(DataError::table(&path))?;
        }
        if all.iter().any(|all| all.labels.is_empty()) {
            let message =
                &format!("has no row with a known label ({} is held out)", self.source.keys.held_out_part());
            return Err(DataError::table(&self.source.path)(
                TableReadError::new("label", message).with_public_message(message),
            ));
        }
        load_report
            .notes
            .extend(several_clients_note(all[0].people.iter().copied().zip(all[0].clients.iter().copied())));
        if self.source.keys.key.is_some() && all[0].index.contains_key("") {
            let text = "the rows without a value in `key` form one client";
            load_report
                .notes
                .push(Note::warning(Code::MissingIdentifier, text).in_columns(&self.source.keys.key));
        }
        let notes = load_report.summary(table);
        let mut tally = (!self.held_out && all[0].rows != RowSelection::Of(Split::Test)).then(|| {
            let LoadReport { rows, filtered, held_out, without_label, .. } = load_report;
            let (read, used) = (Some((rows + filtered) as u64), all[0].labels.len() as u64);
            let mut tally = RowTally { read, used, held_out: held_out as u64, ..RowTally::default() };
            tally.leave_out(Code::Filtered, "", filtered as u64);
            tally.leave_out(Code::MissingValue, &table.label.name, without_label as u64);
            tally
        });
        Ok(all.map(|all| {
            all.into_dataset(schema, natural).with_summary(notes.clone()).with_row_tally(tally.take())
        }))
    }
}

fn by_name(columns: Vec<ProfiledColumn>) -> TableProfile {
    columns.into_iter().map(|column| (column.name, column.profile)).collect()
}

/// Returns notes for the data owner on what was withheld from the `disclosed` description.
fn withheld(exact: &TableDescription, disclosed: &TableDescription) -> impl Iterator<Item = Note> + use<> {
    let without_sums =
        disclosed.columns.iter().chain([&disclosed.label]).filter(
            |column| matches!(&column.told, ColumnSummary::Number { moments, .. } if moments.count == 0),
        );
    let names: Vec<&String> = without_sums.map(|column| &column.name).collect();
    let shown: Vec<String> = names.iter().map(|name| name.escape_name()).collect();
    let sums = (!names.is_empty()).then(|| {
        let text = format!(
            "no sums are reported for {}: fewer than {MIN_REPORTED_ROWS} values differ from the most common one, or one outlier \
             dominates them",
            shown.join(", ")
        );
        Note::remark(text).in_columns(names)
    });
    let classes = match (&exact.label.told, &disclosed.label.told) {
        (ColumnSummary::Category { values }, ColumnSummary::Category { values: common }) => {
            rare_classes_note(values.iter().filter(|class| !common.contains(class)))
                .map(|note| note.in_columns([&exact.label.name]))
        }
        _ => None,
    };
    sums.into_iter().chain(classes)
}

/// Appends a table's rows to each selection in `all`. If `natural` is set, also records each row's client.
fn add<const N: usize>(
    part: NamedTable,
    schema: &TableSchema,
    keys: &TableOptions,
    natural: bool,
    all: &mut [SelectedRows; N],
    load_report: &mut LoadReport,
) -> Result<(), TableReadError> {
    let NamedTable { mut sheet, name, .. } = part;
    let fitted = map_to_schema(&sheet, schema, keys, true)?;
    let column = keys.key.as_deref().map(|key| sheet.require("key", key)).transpose()?;
    let people = people::read(&sheet, keys)?;
    let mut chosen = [const { Vec::new() }; N];
    let mut classes = vec![0; schema.classes().len()];
    let mut labelled = 0;
    let mut counter = HoldOutCounter::new(&sheet.parts);
    for (row, label) in (0_u32..).zip(fitted.labels(&sheet)) {
        let Some(label) = label else { continue };
        if let Some(count) = classes.get_mut(label as usize) {
            *count += 1;
        }
        let number = counter.number(row as usize);
        let person = people.as_ref().map(|people| people[row as usize]);
        let fold = sheet.computed.folds.as_ref().map(|folds| folds[row as usize]);
        let is_held_out = fold.map_or(is_held_out(number, person, false), |fold| fold == HELD_OUT_FOLD);
        for (all, chosen) in all.iter_mut().zip(&mut chosen).filter(|(all, _)| all.rows.includes(is_held_out))
        {
            all.labels.push(label);
            all.people.extend(person);
            chosen.push(row);
        }
        load_report.held_out += usize::from(!all[0].rows.includes(is_held_out));
        labelled += 1;
    }
    for (all, chosen) in all.iter_mut().zip(&chosen) {
        if let Some(at) = column {
            all.add_clients(&sheet, at, chosen);
        } else if sheet.parts.iter().any(|part| part.partition.is_some()) {
            for row in chosen {
                let client = all.client(partitioned::partition_at(&sheet.parts, *row as usize));
                all.clients.push(client);
            }
        } else if natural {
            let client = all.client(&name);
            all.clients.resize(all.labels.len(), client);
        }
    }
    for (class, count) in (0..).zip(classes).filter(|(_, count)| *count > 0) {
        *load_report.classes.entry(class).or_default() += count;
    }
    load_report.people.extend(people.into_iter().flatten());
    load_report.rows += sheet.len();
    let site = (!load_report.sites.is_empty()).then_some(name.as_str());
    if labelled == 0 && !sheet.is_empty() && !name.is_empty() {
        let text = format!("{name} is left out, because none of its rows has a label");
        let note = Note::warning(Code::UnlabelledExamples, text).in_columns([&schema.label.name]);
        load_report.notes.push(about_site(note, site));
    }
    load_report.filtered += sheet.computed.filtered_rows();
    load_report.without_label += sheet.len() - labelled;
    load_report.cells.add(&fitted.counts);
    for warning in fitted.spelling_warnings(&sheet, keys) {
        add_once(&mut load_report.notes, about_site(warning, site));
    }
    let values = fitted.into_values(&mut sheet, chosen.each_ref().map(Vec::as_slice));
    let labels = &all[0].labels[all[0].labels.len() - chosen[0].len()..];
    let misfits = InputMeans::new(schema, &values[0], labels).scale_warnings(&name);
    load_report.notes.extend(misfits.into_iter().map(|note| about_site(note, site)));
    for (all, values) in all.iter_mut().zip(values) {
        crate::table::diagnostics::schema_fit::check_magnitudes(schema, &values)?;
        if all.values.is_empty() {
            all.values = values;
        } else {
            all.values.extend(values);
        }
    }
    Ok(())
}

/// The selected rows of all tables.
pub(in crate::table) struct SelectedRows {
    pub(in crate::table) rows: RowSelection,
    pub(in crate::table) values: Vec<f32>,
    pub(in crate::table) labels: Vec<u32>,
    pub(in crate::table) clients: Vec<u32>,
    /// Each row's person. Empty without a `person` column.
    pub(in crate::table) people: Vec<u64>,
    names: Vec<String>,
    /// The index of each client, by name.
    index: BTreeMap<String, u32>,
}

impl SelectedRows {
    pub(in crate::table) fn new(rows: RowSelection) -> Self {
        let values = Vec::new();
        let labels = Vec::new();
        let clients = Vec::new();
        let names = Vec::new();
        Self { rows, values, labels, clients, people: Vec::new(), names, index: BTreeMap::new() }
    }

    /// Builds a data set from the rows. If `has_clients` is set, it records each row's natural client.
    pub(super) fn into_dataset(self, schema: &Schema, has_clients: bool) -> Dataset {
        let dimension = schema.inputs();
        let dataset = Dataset::with_blanks(DatasetParts {
            info: DataInfo::from_schema(schema),
            store: InputStore::Features { dimension, values: self.values },
            labels: self.labels,
            keys: has_clients.then_some(KeyColumn { names: self.names, of: self.clients }),
            normalisation: Normalisation { mean: vec![0.0; dimension], std: vec![1.0; dimension] },
            augment: Augmentation::NONE,
        });
        dataset.with_people(self.people).with_schema(Some(schema.clone()))
    }

    /// Returns the index of a client, adding the client if it is new.
    pub(in crate::table) fn client(&mut self, name: &str) -> u32 {
        if let Some(known) = self.index.get(name) {
            return *known;
        }
        let number = self.names.len() as u32;
        self.names.push(name.to_owned());
        self.index.insert(name.to_owned(), number);
        number
    }

    /// Records the client of each of `rows`, taking its name from `column`.
    fn add_clients(&mut self, sheet: &ParsedTable, column: usize, rows: &[u32]) {
        let mut cells = Vec::with_capacity(sheet.len());
        sheet.column(column).cells.append_to(&mut cells, 0..sheet.len());
        let mut known: BTreeMap<u64, u32> = BTreeMap::new();
        for row in rows.iter().map(|row| *row as usize) {
            let client = *known
                .entry(cells[row].to_bits())
                .or_insert_with(|| self.client(&sheet.cell_text(column, row).unwrap_or_default()));
            self.clients.push(client);
        }
    }
}

/// Adds the sites' notes to a schema, except those on a locally rare class that another site has reported.
pub(in crate::table) fn with_site_notes(agreed: Negotiation, mut notes: Vec<Note>) -> Negotiation {
    let known = agreed.schema.classes();
    let is_settled = |note: &Note| {
        note.is(Code::ClassesWithheld) && note.argument(CLASSES).iter().all(|class| known.contains(class))
    };
    notes.retain(|note| !is_settled(note));
    agreed.after_notes(notes)
}
