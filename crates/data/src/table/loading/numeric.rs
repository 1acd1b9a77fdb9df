//! Loads `kind = "csv"` sources for runs without a schema: comma-separated numbers with one integer label column.
//!
//! The records come from the table reader's parser in `parts`. The later steps of that reader are skipped, because
//! they would change existing data sets and model digests. They drop titles, totals and identifier columns, merge
//! keys such as `01` and `1`, and round numbers through `f64`.

use crate::{
    DataError, DataInfo, Split,
    augment::Augmentation,
    dataset::{Dataset, DatasetParts, InputStore, KeyColumn, Normalisation},
    error::plural,
    images::{MAX_CLASSES, SourceOverrides, check_labels},
    table::{
        loading::load::is_held_out,
        parsing::chunks::{RecordReader, TextChunker},
    },
};
use causes::Note;
use std::{collections::BTreeMap, fs::File, io::Read, ops::ControlFlow, path::Path};

/// The byte order mark of UTF-8.
const BOM: &[u8] = b"\xef\xbb\xbf";
/// The next step for a file that is not plain CSV, for error messages.
const TABLE_HINT: &str = "`kind = \"table\"` reads other separators, encodings and layouts";

/// The files and columns of a `csv` source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NumericCsv<'a> {
    pub(crate) path: &'a Path,
    pub(crate) test: Option<&'a Path>,
    pub(crate) label: &'a str,
    pub(crate) key: Option<&'a str>,
    pub(crate) header: bool,
    /// Whether a hash of the position chooses the held-out rows, instead of taking every tenth.
    pub(crate) is_by_position: bool,
}

/// The features, labels and client keys of some rows.
#[derive(Debug, Default)]
struct NumericRows {
    /// Names of the feature columns, in order.
    features: Vec<String>,
    values: Vec<f32>,
    labels: Vec<u32>,
    keys: Vec<String>,
}

/// The column names of a file, and the indices of its label and key.
struct ColumnRoles {
    names: Vec<String>,
    label: usize,
    key: Option<usize>,
}

impl NumericCsv<'_> {
    /// Loads one split. Unless `overrides` sets them, the classes and normalisation come from the training rows.
    pub(crate) fn load(&self, overrides: SourceOverrides<'_>, split: Split) -> Result<Dataset, DataError> {
        let all = self.read(self.path)?;
        let (train, test) = match self.test {
            None => all.hold_out(self.is_by_position),
            Some(path) => (all, if split == Split::Test { self.read(path)? } else { NumericRows::default() }),
        };
        let dimension = train.features.len();
        let classes = overrides.classes(self.path, || Ok(train.labels.clone()))?;
        let normalisation = match overrides.normalisation(dimension)? {
            Some(configured) => configured,
            None => train.measure(),
        };
        let (rows, path) = match split {
            Split::Train => (train, self.path),
            Split::Test => {
                let path = self.test.unwrap_or(self.path);
                if test.features != train.features {
                    let problem = format!("feature columns {:?}", test.features);
                    return Err(DataError::malformed(
                        path,
                        problem,
                        format!("{:?}, as for training", train.features),
                    ));
                }
                (test, path)
            }
        };
        if rows.labels.is_empty() {
            return Err(DataError::malformed(path, format!("no row for {split:?}"), "at least one"));
        }
        check_labels(path, &rows.labels, classes)?;
        let order = format!(
            "columns are matched by their order, which must be the same at all sites: {} (`[data.schema]` in the run file \
             matches them by name)",
            rows.features.join(", ")
        );
        let notes = vec![Note::remark(plural(rows.labels.len(), "row")), Note::remark(order)];
        let dataset = Dataset::new(DatasetParts {
            info: DataInfo::Features { dimension, classes },
            store: InputStore::Features { dimension, values: rows.values },
            labels: rows.labels,
            keys: self.key.map(|_| intern(&rows.keys)),
            normalisation,
            augment: Augmentation::NONE,
        });
        Ok(dataset.with_summary(notes))
    }

    fn read(&self, path: &Path) -> Result<NumericRows, DataError> {
        self.parse(path, File::open(path).map_err(DataError::read(path))?)
    }

    fn parse(&self, path: &Path, content: impl Read + Send) -> Result<NumericRows, DataError> {
        let mut rows = NumericRows::default();
        let mut columns = None;
        for_each_record(path, content, |line, cells| {
            if let Some(columns) = &columns {
                rows.push(columns, path, line, cells)?;
            } else {
                let found = columns.insert(self.find_columns(path, cells)?);
                rows.features = found.features();
                if !self.header {
                    rows.push(found, path, line, cells)?;
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if rows.labels.is_empty() {
            return Err(DataError::malformed(path, "no row", "at least one"));
        }
        Ok(rows)
    }

    /// Finds the label and key columns, given the first record of a file.
    fn find_columns(&self, path: &Path, first: &[&str]) -> Result<ColumnRoles, DataError> {
        let name =
            |(index, cell): (usize, &&str)| if self.header { (*cell).to_owned() } else { index.to_string() };
        let names: Vec<String> = first.iter().enumerate().map(name).collect();
        let lacks = |expected: &str| {
            let hint = if names.len() == 1 { format!(" ({TABLE_HINT})") } else { String::new() };
            DataError::malformed(path, format!("columns {names:?}"), format!("{expected}{hint}"))
        };
        let find = |name: &str| {
            names.iter().position(|column| column == name).ok_or_else(|| lacks(&format!("a column {name}")))
        };
        let label = find(self.label)?;
        let key = self.key.map(find).transpose()?;
        if (0..names.len()).all(|index| index == label || Some(index) == key) {
            return Err(lacks("at least one feature column"));
        }
        Ok(ColumnRoles { names, label, key })
    }
}

impl ColumnRoles {
    /// Returns the names of all columns except the label and the key.
    fn features(&self) -> Vec<String> {
        let names = self.names.iter().enumerate();
        let features = names.filter(|(index, _)| *index != self.label && Some(*index) != self.key);
        features.map(|(_, name)| name.clone()).collect()
    }
}

impl NumericRows {
    /// Validates the cells of a row and appends them.
    fn push(
        &mut self,
        columns: &ColumnRoles,
        path: &Path,
        line: usize,
        cells: &[&str],
    ) -> Result<(), DataError> {
        if cells.len() != columns.names.len() {
            let problem = format!("line {line} has {}", plural(cells.len(), "cell"));
            return Err(DataError::malformed(
                path,
                problem,
                format!("{} ({TABLE_HINT})", columns.names.len()),
            ));
        }
        for (index, &cell) in cells.iter().enumerate() {
            let invalid = |expected: &'static str| DataError::Cell {
                path: path.to_owned(),
                line: line as u64,
                column: columns.names[index].clone(),
                cell: cell.to_owned(),
                expected,
            };
            if index == columns.label {
                self.labels.push(class(cell).ok_or_else(|| invalid("a class, a whole number from 0"))?);
            } else if Some(index) == columns.key {
                self.keys.push(cell.to_owned());
            } else {
                let value = cell.parse().ok().filter(|value: &f32| value.is_finite());
                self.values.push(value.ok_or_else(|| invalid("a finite number"))?);
            }
        }
        Ok(())
    }

    /// Splits the rows into training and test rows, holding out one in ten.
    fn hold_out(self, is_by_position: bool) -> (Self, Self) {
        let dimension = self.features.len();
        let mut parts = [Self::default(), Self::default()];
        for (index, &label) in self.labels.iter().enumerate() {
            let part = &mut parts[usize::from(is_held_out(index, None, is_by_position))];
            part.labels.push(label);
            part.values.extend_from_slice(&self.values[index * dimension..][..dimension]);
            part.keys.extend(self.keys.get(index).cloned());
        }
        let [train, test] = parts;
        (Self { features: self.features.clone(), ..train }, Self { features: self.features, ..test })
    }

    fn measure(&self) -> Normalisation {
        let dimension = self.features.len();
        let count = self.labels.len() as f64;
        let mean_of = |value: &dyn Fn(usize, f32) -> f64| {
            let mut sums = vec![0.0; dimension];
            for row in self.values.chunks_exact(dimension) {
                row.iter().enumerate().for_each(|(column, &x)| sums[column] += value(column, x));
            }
            sums.into_iter().map(|sum| sum / count).collect::<Vec<f64>>()
        };
        let mean = mean_of(&|_, x| f64::from(x));
        let variance = mean_of(&|column, x| (f64::from(x) - mean[column]).powi(2));
        // Divide a constant feature by 1, so that it becomes 0 and not NaN.
        let std = variance.iter().map(|v| v.sqrt() as f32).map(|s| if s > 0.0 { s } else { 1.0 });
        Normalisation { std: std.collect(), mean: mean.iter().map(|&m| m as f32).collect() }
    }
}

/// Numbers the distinct keys in alphabetical order.
fn intern(keys: &[String]) -> KeyColumn {
    let mut index: BTreeMap<String, u32> = keys.iter().map(|key| (key.clone(), 0)).collect();
    index.values_mut().enumerate().for_each(|(i, number)| *number = i as u32);
    let of = keys.iter().map(|key| index[key]).collect();
    KeyColumn { names: index.into_keys().collect(), of }
}

/// Returns a digest of the names and order of a `csv` source's feature columns. Returns `None` for other sources, and
/// for a file without a readable header.
pub fn csv_header_digest(source: &crate::DataSource) -> Option<String> {
    let crate::DataSource::Csv { path, label, key, header: true, .. } = source else { return None };
    // The first line may be a record if it lacks the label's name, or if that name is a number.
    let names =
        csv_header(path).ok().filter(|names| names.contains(label) && label.parse::<f64>().is_err())?;
    let features = names.iter().filter(|name| *name != label && Some(*name) != key.as_ref());
    let features: Vec<_> =
        features.map(|name| spec::schema::normalise_name(name) + &analyses::name_symbols(name)).collect();
    Some(format!("{:016x}", crate::disclosure::hash_bytes(features.join("\n").as_bytes())))
}

/// Returns the cells of a CSV file's first record.
pub(crate) fn csv_header(path: &Path) -> Result<Vec<String>, DataError> {
    let mut names = Vec::new();
    for_each_record(path, File::open(path).map_err(DataError::read(path))?, |_, cells| {
        names.extend(cells.iter().map(|cell| (*cell).to_owned()));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(names)
}

/// Calls `visit` with the line number and trimmed cells of each record, until it breaks or fails.
fn for_each_record(
    path: &Path,
    mut content: impl Read + Send,
    mut visit: impl FnMut(usize, &[&str]) -> Result<ControlFlow<()>, DataError>,
) -> Result<(), DataError> {
    let mut start = Vec::new();
    content.by_ref().take(BOM.len() as u64).read_to_end(&mut start).map_err(DataError::read(path))?;
    let text = start.strip_prefix(BOM).unwrap_or(&start).chain(content);
    let mut chunks = TextChunker::new(Box::new(text), Some(b',')).without_record_limit();
    while let Some(mut chunk) = chunks.next_chunks(1).map_err(DataError::table(path))?.pop() {
        chunk.protect_leading_bom();
        let mut records = RecordReader::new(&chunk.bytes, b',', chunk.line);
        while let Some((line, record)) = records.next_record() {
            let cells = record.iter().map(|cell| str::from_utf8(cell).map(str::trim));
            let cells: Vec<&str> = cells.collect::<Result<_, _>>().map_err(|_| {
                DataError::malformed(
                    path,
                    format!("line {line} has invalid bytes"),
                    format!("UTF-8 ({TABLE_HINT})"),
                )
            })?;
            if visit(line, &cells)?.is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Parses a class number. `3.0` is accepted as 3, because some exporters write every column as floats.
fn class(field: &str) -> Option<u32> {
    let value: f64 = field.parse().ok()?;
    ((0.0..MAX_CLASSES as f64).contains(&value) && value.fract() == 0.0).then_some(value as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn table<'a>(label: &'a str, key: Option<&'a str>, header: bool) -> NumericCsv<'a> {
        NumericCsv { path: Path::new("t.csv"), test: None, label, key, header, is_by_position: false }
    }

    fn parse_text(text: &str) -> Result<NumericRows, DataError> {
        table("y", Some("who"), true).parse(Path::new("t.csv"), text.as_bytes())
    }

    #[test]
    fn columns_are_split_into_features_labels_and_client_keys() {
        let rows = parse_text("a,y,who,b\n1.5,2,eve,-3\n0,0.0,bob,4e1\n").unwrap();
        assert_eq!(rows.features, ["a", "b"]);
        assert_eq!(rows.values, [1.5, -3.0, 0.0, 40.0]);
        assert_eq!(rows.labels, [2, 0]);
        let keys = intern(&rows.keys);
        assert_eq!((keys.names, keys.of), (vec!["bob".to_owned(), "eve".to_owned()], vec![1, 0]));
    }

    #[test]
    fn errors_name_the_defect_in_the_file() {
        let cases = [
            ("a,y,who\n1,0,x\nred,1,x\n", "line 3, column a: \"red\""),
            ("a,y,who\nNaN,0,x\n", "line 2, column a"),
            ("a,y,who\n1,-1,x\n", "line 2, column y"),
            ("a,y,who\n1,0\n", "line 2 has 2 cells; expected 3"),
            ("a,y,who\r\n1,0,x\r\n\r\nred,1,x\r\n", "line 4, column a"),
            ("a;y;who\n1;0;x\n", "expected a column y (`kind = \"table\"`"),
            ("a,z,who\n1,0,x\n", "expected a column y"),
            ("y,who\n1,x\n", "at least one feature"),
            ("a,y,who\n", "no row"),
            ("", "no row"),
        ];
        for (text, words) in cases {
            let message = parse_text(text).unwrap_err().to_string();
            assert!(message.contains(words) && message.starts_with("t.csv"), "{text:?}: {message}");
        }
    }

    #[test]
    fn invalid_utf8_is_reported_with_its_line() {
        let error = table("y", Some("who"), true).parse(Path::new("t.csv"), &b"a,y,who\n1,0,K\xf6ln\n"[..]);
        let message = error.unwrap_err().to_string();
        assert!(message.contains("line 2 has invalid bytes; expected UTF-8"), "{message}");
    }

    #[test]
    fn constant_features_become_zero_not_nan() {
        let rows = NumericRows {
            features: vec!["a".into()],
            values: vec![3.0, 3.0],
            labels: vec![0, 1],
            keys: vec![],
        };
        assert_eq!(rows.measure(), Normalisation { mean: vec![3.0], std: vec![1.0] });
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), header: bool) {
            let _ = table("0", None, header).parse(Path::new("t.csv"), bytes.as_slice());
        }

        #[test]
        fn arbitrary_rows_never_panic(rows in "([0-9a-z.,\"-]{0,12}\n){0,6}") {
            let _ = parse_text(&format!("a,y,who\n{rows}"));
        }
    }
}
