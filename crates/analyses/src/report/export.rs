//! A report as CSV and as JSON, both in a form that pandas reads directly.
//!
//! Curves and histograms become tables with one row for each point or bin. A hidden cell is empty or null, and
//! a table that has one gains the column `hidden`, which names the hidden cells of each row.

use std::{borrow::Cow, collections::BTreeMap};

use serde::{Serialize, Serializer, ser::SerializeMap};

use super::{Cell, DisplayTable, Report, Table, models, parts, text};

impl Report {
    /// Returns every table that can be exported, with the main one first.
    fn export_tables(&self) -> Vec<Table> {
        let mut curves = Table::new("curves", "Curves", &["group", "time", "survival", "lower", "upper"]);
        for curve in &self.curves {
            curves.rows.extend(curve.points.iter().map(|point| {
                let numbers = [point.time, point.survival, point.lower, point.upper].map(Cell::from);
                [curve.group.as_str().into()].into_iter().chain(numbers).collect()
            }));
        }
        let mut bins =
            Table::new("histograms", "Histograms", &["column", "group", "lower", "upper", "count"]);
        for histogram in &self.histograms {
            bins.rows.extend(histogram.bins.iter().map(|bin| {
                let [lower, upper] = [bin.lower, bin.upper].map(|edge| edge.map_or(Cell::Empty, Cell::from));
                let (column, group) = (histogram.column.as_str(), histogram.group.as_str());
                vec![column.into(), group.into(), lower, upper, Cell::Count(bin.count)]
            }));
        }
        let if_filled = |table: Table| (!table.rows.is_empty()).then_some(table);
        let own = self.tables.iter().cloned();
        let named = self.parts.clone().into_iter().flat_map(|(name, part)| {
            part.export_tables()
                .into_iter()
                .map(move |table| Table { name: format!("{name}.{}", table.name), ..table })
        });
        let tables = if_filled(curves).into_iter().chain(own).chain(if_filled(bins));
        let table_1 = text::summary_table(self).map(|shown| for_paper("table1", shown));
        let models = models::side_by_side(self).map(|shown| for_paper(models::TABLE, shown));
        named.chain(tables.map(name_hidden_cells)).chain(table_1).chain(models).collect()
    }

    /// Returns the names that [`Self::to_csv`] accepts, with the main table first.
    pub fn table_names(&self) -> Vec<String> {
        self.export_tables().into_iter().map(|table| table.name).collect()
    }

    /// Returns the table with this name, or the main table, as CSV. Returns `None` if there is no such table. The name
    /// may leave out its analysis if only one has such a table.
    pub fn to_csv(&self, table: Option<&str>) -> Option<String> {
        let tables = self.export_tables();
        let found =
            tables.iter().find(|found| table.is_none_or(|name| found.name == name)).or_else(|| {
                let mut matches =
                    tables.iter().filter(|found| found.name.split_once('.').map(|(_, own)| own) == table);
                matches.next().filter(|_| matches.next().is_none())
            })?;
        let heading: Vec<Cell> = found.columns.iter().map(|name| name.as_str().into()).collect();
        let line = |row: &Vec<Cell>| row.iter().map(csv_field).collect::<Vec<_>>().join(",") + "\n";
        Some([&heading].into_iter().chain(&found.rows).map(line).collect())
    }

    /// Returns the content of [`Self::to_json`], to embed it in other JSON.
    pub fn exported(&self) -> impl Serialize + use<'_> {
        #[derive(Serialize)]
        struct Exported<'a> {
            kind: crate::AnalysisKind,
            title: &'a str,
            sites: &'a [String],
            rows_used: Plain<'a>,
            rows_left_out: Plain<'a>,
            tables: Tables,
            notes: &'a [String],
            #[serde(skip_serializing_if = "BTreeMap::is_empty")]
            analyses: BTreeMap<String, Part>,
        }
        Exported {
            kind: self.kind,
            title: &self.title,
            sites: &self.sites,
            rows_used: Plain(&self.rows_used),
            rows_left_out: Plain(&self.rows_left_out),
            tables: Tables(self.export_tables()),
            notes: &self.notes,
            analyses: parts::standalone_parts(self)
                .into_iter()
                .map(|(name, part)| (name, Part(part)))
                .collect(),
        }
    }

    /// Returns the report without its model as JSON. `tables` maps each name to a list of records.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(&self.exported()).expect("plain data can be serialised") + "\n"
    }
}

/// Exports a table as it is shown. Negative numbers get a minus sign, because a hyphen would start a spreadsheet formula.
fn for_paper(name: &str, shown: DisplayTable) -> Table {
    let is_number = |word: &str| word.trim_matches(['[', ']', '(', ')', ',', '%']).parse::<f64>().is_ok();
    let signed = |word: &str| if is_number(word) { word.replace('-', "−") } else { word.to_owned() };
    let cell = |(column, text): (usize, String)| match column {
        _ if text.is_empty() => Cell::Empty,
        0 => Cell::Text(text),
        _ => Cell::Text(text.split(' ').map(signed).collect::<Vec<_>>().join(" ")),
    };
    let rows = shown.rows.into_iter().map(|row| row.into_iter().enumerate().map(cell).collect()).collect();
    let mut columns = shown.headings;
    "variable".clone_into(&mut columns[0]);
    Table { name: name.to_owned(), title: shown.title, columns, rows }
}

fn name_hidden_cells(mut table: Table) -> Table {
    if table.rows.iter().flatten().any(|cell| *cell == Cell::Hidden) {
        for row in &mut table.rows {
            let hidden = table.columns.iter().zip(&*row).filter(|(_, cell)| **cell == Cell::Hidden);
            let names: Vec<&str> = hidden.map(|(name, _)| name.as_str()).collect();
            row.push(if names.is_empty() { Cell::Empty } else { Cell::Text(names.join(" ")) });
        }
        table.columns.push("hidden".to_owned());
    }
    table
}

fn csv_field(cell: &Cell) -> Cow<'_, str> {
    let text = match cell {
        Cell::Empty | Cell::Hidden => return "".into(),
        Cell::Count(count) => return count.to_string().into(),
        Cell::Number(number) => return format!("{number:?}").into(),
        Cell::Text(text) => text,
    };
    // A spreadsheet would run such a cell as a formula. A leading apostrophe keeps it text.
    let starts_formula = text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
    let is_formula = starts_formula && !text.parse().is_ok_and(f64::is_finite);
    let text: Cow<str> = if is_formula { format!("'{text}").into() } else { text.into() };
    if text.contains([',', ';', '"', '\t', '\r', '\n']) {
        format!("\"{}\"", text.replace('"', "\"\"")).into()
    } else {
        text
    }
}

/// Serialises a cell as a JSON number, string or null.
struct Plain<'a>(&'a Cell);

impl Serialize for Plain<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Cell::Empty | Cell::Hidden => serializer.serialize_none(),
            Cell::Count(count) => serializer.serialize_u64(*count),
            Cell::Number(number) => serializer.serialize_f64(*number),
            Cell::Text(text) => serializer.serialize_str(text),
        }
    }
}

/// Serialises one row as an object, with its keys in the order of the columns.
struct Record<'a>(&'a [String], &'a [Cell]);

impl Serialize for Record<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().zip(self.1.iter().map(Plain)))
    }
}

/// Serialises the report of one named analysis.
struct Part(Report);

impl Serialize for Part {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.exported().serialize(serializer)
    }
}

struct Tables(Vec<Table>);

impl Serialize for Tables {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for table in &self.0 {
            let records: Vec<Record> = table.rows.iter().map(|row| Record(&table.columns, row)).collect();
            map.serialize_entry(&table.name, &records)?;
        }
        map.end()
    }
}
