//! Compares a site's tables with the columns that a run names or declares, and lists every problem.

use super::{
    declarations::{self, Contradiction},
    spellings::MergedSpellings,
};
use crate::{
    DataError, DataSource,
    disclosure::ReportRule,
    notes::{SKIPPED_LINES, about_site, add_once},
    table::{
        AnalysisTables, ColumnType, ParsedTable, SourceTables, TableOptions, TableReadError,
        analysis::columns::{check_allowed, check_classes},
        loading::schema_mapping::column_values,
        typing::{dates, inference, label},
    },
};
use causes::{Code, EscapeName, Note};
use spec::{
    ColumnRequest, ColumnRole, ColumnSelection, RunSpec,
    schema::{
        Column, ColumnKind, ColumnRemark, ColumnSummary, DeclaredVariable, DeclaredVariables,
        MIN_REPORTED_ROWS, NegotiatedSchema, merge::negotiate_simulated, negotiation::Negotiation,
        normalise_name,
    },
};

/// A way in which one column of a table does not fit a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableProblem {
    table: String,
    column: String,
    message: String,
    severity: Severity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// An error that follows from the header and the configuration.
    Header,
    Cells,
    Warning,
}

impl TableProblem {
    /// Returns the name of the table.
    pub fn table(&self) -> &str {
        &self.table
    }

    /// Returns the name of the column in the run file.
    pub fn column(&self) -> &str {
        &self.column
    }

    /// Returns the problem and the next step. The text has no cell, count or line number.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns false if the problem follows from the header and the configuration. Otherwise one row may cause it.
    pub fn depends_on_rows(&self) -> bool {
        self.severity != Severity::Header
    }

    /// Returns whether the column is unreadable or contradicts the run file. Other problems are warnings.
    pub fn is_fatal(&self) -> bool {
        self.severity != Severity::Warning
    }
}

impl AnalysisTables {
    /// Lists the problems of all columns that a run names, declares or has in its schema. Excluded columns are not read.
    pub fn problems(&self, spec: &RunSpec) -> Vec<TableProblem> {
        let declared = DeclaredVariables::from_spec(spec);
        let request = |name: &str| ColumnRequest { name: name.to_owned(), role: ColumnRole::Values };
        let selection = ColumnSelection::for_run(spec).unwrap_or_else(|| ColumnSelection {
            named: declared.iter().map(|(name, _)| request(name)).collect(),
            all_others: true,
            with_sums: false,
        });
        let wanted: Vec<(ColumnRequest, Option<ColumnKind>)> = if spec.data.schema.is_some() {
            let columns = selection.in_schema(&spec.data).into_iter();
            columns.map(|column| (request(&column.name), Some(column.kind))).collect()
        } else {
            let kind = |name: &str| declared.get(name).and_then(DeclaredVariable::kind);
            selection.named.iter().map(|request| (request.clone(), kind(&request.name))).collect()
        };
        let is_analysis = spec.pipeline().is_analysis();
        let target = spec.data.schema.as_ref().filter(|_| !is_analysis).map(spec::schema::Schema::predicts);
        let mut problems = Vec::new();
        for (_, table, sheet) in &self.tables {
            let label = label::find(sheet, &self.keys).ok();
            for (request, kind) in &wanted {
                let (variable, is_target) = (declared.get(&request.name), target == Some(&request.name));
                let check =
                    ColumnCheck { sheet, keys: &self.keys, label, request, variable, is_target, is_analysis };
                if let Err((severity, message)) = check.run(kind.as_ref()) {
                    problems.push(TableProblem {
                        table: table.clone(),
                        column: request.name.clone(),
                        message,
                        severity,
                    });
                }
            }
        }
        problems
    }

    /// Returns warnings for the data owner on skipped files, and on spellings that these columns merge. They quote cells.
    pub fn local_warnings(&self, columns: &[Column]) -> Vec<String> {
        Note::render_all(&self.local_notes(columns))
    }

    /// Returns the notes that concern a run with these columns. Spellings do not matter in a column with declared values.
    pub fn run_notes(&self, spec: &RunSpec, columns: &[Column]) -> Vec<Note> {
        let declared = DeclaredVariables::from_spec(spec);
        let is_undeclared =
            |column: &&Column| declared.get(&column.name).is_none_or(|variable| variable.values().is_empty());
        self.local_notes(&columns.iter().filter(is_undeclared).cloned().collect::<Vec<_>>())
    }

    /// Like [`Self::local_warnings`], as typed notes.
    pub fn local_notes(&self, columns: &[Column]) -> Vec<Note> {
        let mut notes = Vec::new();
        for (_, name, sheet) in &self.tables {
            let site = (self.tables.len() > 1).then_some(name.as_str());
            let mut add = |note| add_once(&mut notes, about_site(note, site));
            for note in &sheet.notes {
                if note.is_warning() || !note.argument(SKIPPED_LINES).is_empty() {
                    add(note.clone().map_text(|text| format!("{name}: {text}")));
                } else if note.is(Code::NotRead) {
                    add(note.clone());
                }
            }
            for (column, index) in
                columns.iter().zip(sheet.header().locate(columns, &self.keys).unwrap_or_default())
            {
                if let ColumnKind::Category { values } = &column.kind {
                    MergedSpellings::find(sheet, index, &self.keys)
                        .warning(values)
                        .into_iter()
                        .for_each(&mut add);
                }
            }
        }
        notes.sort_by_cached_key(Note::to_string);
        notes
    }
}

/// One column of one table, with what the run expects of it.
struct ColumnCheck<'a> {
    sheet: &'a ParsedTable,
    keys: &'a TableOptions,
    /// The index of the site's label column.
    label: Option<usize>,
    request: &'a ColumnRequest,
    variable: Option<&'a DeclaredVariable>,
    /// Whether this is the label in the schema of a training run.
    is_target: bool,
    is_analysis: bool,
}

type Verdict<T = ()> = Result<T, (Severity, String)>;

const MAP_IT: &str = "correct the run file, or map the column in the site's `[data.NAME.variables]`";

impl ColumnCheck<'_> {
    fn fail<T>(&self, severity: Severity, problem: &str) -> Verdict<T> {
        Err((severity, format!("column `{}` {problem}", self.request.name.escape_name())))
    }

    fn unreadable<T>(&self, error: &TableReadError) -> Verdict<T> {
        let problem = match error.key {
            "units" => "has another unit than the run, or several",
            "classes" => "has a class that the run lacks, or does not fit the site's `classes` and `label`",
            "predicts" => {
                return self.fail(Severity::Cells, "may hold classes or numbers: set `data.predicts`");
            }
            "use" => "holds text, dates or identifiers that cannot be analysed",
            _ => "has cells that do not match its type",
        };
        self.fail(Severity::Cells, &format!("{problem}: {MAP_IT}"))
    }

    fn run(&self, kind: Option<&ColumnKind>) -> Verdict {
        let Self { sheet, keys, label, request, .. } = *self;
        let column =
            Column { name: request.name.clone(), kind: kind.cloned().unwrap_or(ColumnKind::YesNo {}) };
        let located = if self.is_target {
            sheet.header().locate_label(&column, keys)
        } else {
            sheet.header().locate(std::slice::from_ref(&column), keys).map(|indices| indices[0])
        };
        let index = located
            .and_then(|index| check_allowed(sheet.header(), keys, label, index).map(|()| index))
            .map_err(|error| (Severity::Header, error.without_cells()))?;
        if self.is_analysis {
            check_classes(sheet, keys, label, index).or_else(|error| self.unreadable(&error))?;
        }
        if kind.is_some() { self.check_cells(column, index) } else { self.check_inferred(index) }
    }

    fn check_inferred(&self, index: usize) -> Verdict {
        let rule = ReportRule { minimum: MIN_REPORTED_ROWS, people: None };
        let found = inference::disclose_alone(self.sheet, self.keys, index, Some(self.request), rule);
        match found.or_else(|error| self.unreadable(&error))?.map(|(column, _)| column.told) {
            Some(ColumnSummary::Empty {}) if !self.sheet.has_private_strata(index, rule.minimum) => {
                self.fail(Severity::Warning, "has only missing values")
            }
            Some(ColumnSummary::Category { .. })
                if MergedSpellings::find(self.sheet, index, self.keys).warning(&[]).is_some() =>
            {
                self.fail(Severity::Warning, ColumnRemark::MergedSpellings.explanation())
            }
            _ => Ok(()),
        }
    }

    fn check_cells(&self, mut column: Column, index: usize) -> Verdict {
        let Self { sheet, keys, .. } = *self;
        // Before negotiation, a declared number may turn out to be a date.
        if let ColumnKind::Number { unit: unit @ None, .. } = &mut column.kind
            && sheet.column(index).numbers() == 0
            && sheet.column(index).used_words().any(|(_, word)| crate::table::parsing::cell::is_date(word))
        {
            *unit = Some(dates::UNIT.to_owned());
        }
        let is_label = self.is_target || self.label == Some(index) && !keys.classes.is_empty();
        let mut values = Vec::new();
        let unknown = column_values(sheet, keys, &column, index, is_label, &mut values)
            .or_else(|error| self.unreadable(&error))?;
        if unknown > 0 {
            return if self.variable.is_some_and(|variable| !variable.values().is_empty()) {
                self.fail(
                    Severity::Cells,
                    &format!("has values that `[data.variables]` does not declare: {MAP_IT}"),
                )
            } else {
                self.fail(
                    Severity::Warning,
                    "has values that the schema does not list, which count as missing",
                )
            };
        }
        if let Some(variable) = self.variable
            && let Some([low, high]) = variable.range()
            && declarations::check(sheet, keys, index, variable)
                .is_ok_and(|rows| rows.contains(&Some(Contradiction::Range)))
        {
            let problem = format!("has values outside its declared range of {low} to {high}: {MAP_IT}");
            return self.fail(Severity::Cells, &problem);
        }
        if values.iter().all(|x| x.is_nan()) {
            return self.fail(Severity::Warning, "has only missing values");
        }
        Ok(())
    }
}

/// Checks a source against the `[data.variables]` of a training run. A run that charges the site's privacy budget is
/// not checked, because no refusal may depend on a single row.
///
/// # Errors
/// Fails if the source is not a table, and otherwise lists every contradiction.
pub fn check_declared_variables(source: &DataSource, spec: &RunSpec) -> Result<(), DataError> {
    if DeclaredVariables::from_spec(spec).is_empty() || spec.charges_workers() {
        return Ok(());
    }
    let DataSource::Table(table) = source.as_table() else {
        let expected = "`table` or `csv`, because the run has `data.variables`".to_owned();
        return Err(DataError::Config { key: "kind", value: "not a table".to_owned(), expected });
    };
    let mut problems = AnalysisTables::open(source)?.problems(spec);
    problems.retain(TableProblem::is_fatal);
    if problems.is_empty() {
        return Ok(());
    }
    let local: Vec<String> =
        problems.iter().map(|problem| format!("at {}, {}", problem.table, problem.message)).collect();
    let public: Vec<&str> = problems.iter().map(TableProblem::message).collect();
    Err(DataError::table(&table.path)(
        TableReadError::new("variables", local.join("; ")).with_public_message(public.join("; ")),
    ))
}

/// Returns a source with the types and the target that a training run declares. The owner's keys take precedence.
pub fn with_declared_types(source: &DataSource, declared: &DeclaredVariables) -> DataSource {
    let mut source = source.clone();
    let DataSource::Table(table) = &mut source else { return source };
    // Reading the table reports options that cannot be decoded.
    let configured: Vec<String> = table.keys.types.keys().cloned().collect();
    for (name, variable) in declared.iter() {
        let kind = match variable.kind() {
            Some(ColumnKind::Category { .. }) => ColumnType::Category,
            Some(_) => ColumnType::Number,
            None => continue,
        };
        let local = table.keys.local_name(name).to_owned();
        if !configured.iter().any(|other| normalise_name(other) == normalise_name(&local)) {
            table.keys.run.declared_types.push(local.clone());
            table.keys.types.insert(local, kind);
        }
    }
    let keys = &mut table.keys;
    let target = declared.target().map(|name| keys.local_name(name).to_owned());
    // The owner's `classes` belong to the column that the owner expects to be the label.
    if keys.label.is_none() && keys.classes.is_empty() {
        let is_key =
            |name: &str| keys.key.as_ref().is_some_and(|key| normalise_name(key) == normalise_name(name));
        keys.label = target.filter(|name| {
            keys.uses(name) && !keys.leaves_out(name) && !keys.is_person(name) && !is_key(name)
        });
    }
    source
}

/// Checks the tables of a simulated training run against its `[data.variables]`, and derives its schema. Returns `None`
/// if the run has a schema or declares nothing. With `as_sites`, each table reports only what a worker would.
///
/// # Errors
/// Fails if the tables contradict the declarations or each other.
pub fn declared_schema(
    source: &DataSource,
    spec: &RunSpec,
    as_sites: bool,
) -> Result<Option<NegotiatedSchema>, DataError> {
    Ok(negotiate_declared(source, spec, as_sites)?.map(Negotiation::render))
}

/// Like [`declared_schema`], with typed notes.
///
/// # Errors
/// Fails if the tables contradict the declarations or each other.
pub fn negotiate_declared(
    source: &DataSource,
    spec: &RunSpec,
    as_sites: bool,
) -> Result<Option<Negotiation>, DataError> {
    check_declared_variables(source, spec)?;
    let declared = DeclaredVariables::from_spec(spec);
    let source = match with_declared_types(&source.as_table(), &declared) {
        DataSource::Table(table) if spec.data.schema.is_none() && !declared.is_empty() => {
            table.for_run(&spec.data_to_read())
        }
        _ => return Ok(None),
    };
    let mut tables = SourceTables::open(&source, None)?;
    let (sites, notes) = if as_sites && let Some(described) = tables.describe_as_sites()? {
        described
    } else {
        tables.describe_exactly()?
    };
    let conflict = |text: String| DataError::table(&source.path)(TableReadError::new("schema", text));
    let agreed =
        negotiate_simulated(Some(spec), sites).map_err(|conflicts| conflict(conflicts.join("; ")))?;
    let mut completed = spec.clone();
    completed.data.schema = Some(agreed.schema.clone());
    completed.check().map_err(|error| conflict(error.to_string()))?;
    Ok(Some(crate::table::loading::load::with_site_notes(agreed, notes)))
}
