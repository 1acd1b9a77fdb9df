//! Converts the report of an analysis to the files that `simulate` and `run export` write.

use analyses::Report;
use causes::CommandError;
use std::path::Path;

/// One file of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportFile<'a> {
    /// All tables, curves and histograms.
    Json,
    /// The table with this name, or else the main one.
    Csv(Option<&'a str>),
    /// The plot.
    Svg,
    /// The fitted model.
    Model,
}

impl<'a> ReportFile<'a> {
    /// Chooses the format from a file's extension. `table` selects the table of a CSV file.
    pub fn from_extension(file: &Path, table: Option<&'a str>) -> Result<Self, CommandError> {
        let extension = file.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        match (extension.as_str(), table) {
            ("csv", _) => Ok(Self::Csv(table)),
            (_, Some(_)) => {
                Err(CommandError::usage(format!("--table needs a .csv file, not {}", file.display())))
            }
            ("json", _) => Ok(Self::Json),
            ("svg", _) => Ok(Self::Svg),
            ("onnx", _) => Ok(Self::Model),
            ("html", _) => Err(CommandError::usage(format!(
                "{}: write an HTML report with `starling run report`",
                file.display()
            ))),
            _ => Err(CommandError::usage(format!(
                "{}: the result of an analysis is exported as .csv, .json or .svg, and its model also as .onnx; change the extension",
                file.display()
            ))),
        }
    }

    /// Returns the report from which to write this file: that of the analysis `name`, or else the whole one.
    pub fn select(self, report: Report, name: Option<&str>) -> Result<Report, CommandError> {
        let mut parts = analyses::report::standalone_parts(&report);
        let names = parts.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        let position = match name {
            None if parts.is_empty() || matches!(self, Self::Json | Self::Csv(Some(_))) => return Ok(report),
            None if parts.len() == 1 => Ok(0),
            None => Err(format!("the run has several analyses; choose one of {names} with --analysis")),
            Some(_) if parts.is_empty() => {
                Err("the run has no named analyses; leave --analysis out".to_owned())
            }
            Some(name) => {
                let found = parts.iter().position(|(known, _)| known == name);
                found.ok_or_else(|| format!("the run has no analysis `{name}`; use one of {names}"))
            }
        };
        Ok(parts.swap_remove(position.map_err(CommandError::usage)?).1)
    }

    /// Returns the file's contents, or an error if this report has no such part.
    pub fn render(self, report: &Report) -> Result<String, CommandError> {
        let is_single = report.parts.is_empty();
        let subject = if is_single { format!("`{}` analysis", report.kind) } else { "run".to_owned() };
        let lacks = |what: &str| CommandError::usage(format!("this {subject} has no {what}"));
        match self {
            Self::Json => Ok(report.to_json()),
            Self::Csv(table) => report.to_csv(table).ok_or_else(|| {
                lacks(&format!(
                    "table `{}`; use one of {}",
                    table.unwrap_or_default(),
                    report.table_names().join(", ")
                ))
            }),
            Self::Svg => report.to_svg().ok_or_else(|| lacks("plot; export it as .csv or .json")),
            Self::Model => {
                let model = report.model.as_ref().ok_or_else(|| {
                    let why = if report.has_hidden_coefficient() {
                        ", because a coefficient is hidden"
                    } else {
                        ""
                    };
                    lacks(&format!("model{why}; leave `--model` out, and export the result as .csv or .json"))
                })?;
                Ok(model.json().to_owned())
            }
        }
    }
}
