//! `starling schema`: builds a run's schema from the sites' data or from their summary files.

use crate::{inputs::read_options::ReadOptionArgs, terminal::output};
use causes::{CommandError, FailureCode};
use data::{DataSource, TableDescriptions};
use serde_json::json;
use spec::{
    DataSpec, ImageSize,
    schema::{NegotiatedSchema, SchemaContent, SiteDescription, negotiate_schema, template},
};
use std::path::{Path, PathBuf};

/// Builds the data schema that all sites of a run share.
///
/// A schema defines the columns, image shape or text alphabet, the classes, and a common scaling.
///
/// FILES are tables, image folders, text files, or summaries that sites created with --summary. A summary
/// contains names, types and exact sums. It withholds values that occur fewer than 5 times and sums that
/// could reveal a cell. Sites may order and spell columns and classes differently, and all conflicts are
/// reported at once.
///
/// The output is the [data.schema] section of a run file. For a private run, use --template.
///
/// JSON fields: schema (or template), notes.
#[derive(Debug, clap::Args)]
pub(crate) struct SchemaArgs {
    /// Tables (.csv, .tsv, .xlsx and others), image folders, text files (.txt) or site summaries (.json)
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Writes a summary of this site's data to FILE, to send to the person who builds the schema
    #[arg(long = "summary", visible_alias = "tell", value_name = "FILE")]
    tell: Option<PathBuf>,
    /// Name of this site in messages [default: the name of its file or folder]
    #[arg(long, value_name = "NAME", requires = "tell")]
    site: Option<String>,
    /// Height and width to resize images to, if their sizes differ
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u16).range(1..))]
    size: Option<u16>,
    /// Prints a table schema with ranges to fill in instead of measured means and deviations, for private
    /// runs
    #[arg(long, conflicts_with = "tell")]
    template: bool,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Overwrites the --summary file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of TOML
    #[arg(long)]
    json: bool,
}

/// Runs `starling schema`.
pub(crate) fn main(args: &SchemaArgs) -> Result<(), CommandError> {
    let mut descriptions = Vec::new();
    let mut notes = Vec::new();
    for file in &args.files {
        let (sites, of_file) = describe(args, file)?;
        descriptions.extend(sites);
        notes.extend(of_file.into_iter().map(|note| format!("{}: {note}", file.display())));
    }
    if let Some(to) = &args.tell {
        let [mut descriptions] = <[SiteDescription; 1]>::try_from(descriptions).map_err(|_| {
            CommandError::usage(
                "--summary: expected exactly one table, image folder or text file with this \
                site's data",
            )
        })?;
        if let Some(name) = &args.site {
            descriptions.name_mut().clone_from(name);
        }
        notes.iter().for_each(output::note);
        let text = serde_json::to_string_pretty(&descriptions).map_err(CommandError::internal)?;
        return output::write_file(to, args.force, &[text.as_bytes(), b"\n"]);
    }
    let NegotiatedSchema { schema, notes: agreed } = negotiate_schema(descriptions)
        .map_err(|faults| CommandError::new(FailureCode::Data, faults.lines()))?;
    notes.extend(agreed);
    let (text, object) = match (args.template, schema.content()) {
        (false, _) => (schema.to_run_file(), json!({ "schema": schema, "notes": notes })),
        (true, SchemaContent::Table(table)) => {
            (template(table), json!({ "template": template(table), "notes": notes }))
        }
        (true, _) => {
            return Err(CommandError::usage(
                "--template: expected tables. For images, leave it out and replace `mean` and `std` by public constants",
            ));
        }
    };
    if args.json {
        return output::line(object);
    }
    notes.iter().for_each(output::note);
    output::line(text.trim_end())
}

/// Summarises the sites in a file or folder. Also returns notes for the data owner.
fn describe(args: &SchemaArgs, file: &Path) -> Result<(Vec<SiteDescription>, Vec<String>), CommandError> {
    if file.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("json"))
        && !data::holds_json_records(file)
    {
        let site: SiteDescription = serde_json::from_str(&output::read_settings(file)?).map_err(|error| {
            let expected = "expected a file written by `starling schema DATA --summary FILE`";
            CommandError::new(FailureCode::Data, format!("{}: {error}; {expected}", file.display()))
        })?;
        return Ok((vec![site], Vec::new()));
    }
    let unreadable = |error: data::DataError| CommandError::new(FailureCode::Data, error);
    let (name, source) = data::detect(file).map_err(unreadable)?;
    let source = source.with_keys(&args.reading.keys()?).with_exact_codes();
    if let DataSource::Folder { .. } | DataSource::Parquet(_) | DataSource::Text { .. } = source
        && source.negotiates_schema()
    {
        let run = DataSpec { size: args.size.map(ImageSize::Square), ..DataSpec::default() };
        return data::describe_site(&source, &run, &name).map_err(unreadable);
    }
    let descriptions = source.describe().map_err(unreadable)?;
    let TableDescriptions { sites, mut notes } = descriptions.ok_or_else(|| {
        CommandError::usage(format!("{}: expected a table, a folder of images or a text", file.display()))
    })?;
    notes.extend(causes::Note::render_all(&data::table::skipped_files(&source)));
    Ok((sites.into_iter().map(SiteDescription::Table).collect(), notes))
}
