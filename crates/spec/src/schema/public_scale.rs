//! Schemas for private runs, whose scaling must not be computed from the records. Provides a template to fill
//! in, and a heuristic that detects schemas computed from data.
//!
//! A schema does not record its origin, because all releases must serialise it identically. The heuristic
//! therefore counts digits: people write short numbers, whereas measured statistics have many digits.

use super::{ColumnKind, Schema, SchemaContent, TableSchema, TextSchema, VERSION};
use std::fmt::Write as _;

/// Maximum significant digits in a handwritten `range` bound.
const RANGE_DIGITS: usize = 6;
/// Maximum significant digits in a handwritten `mean` or `std` of a column.
const COLUMN_DIGITS: usize = 2;
/// Maximum significant digits in published image constants, such as MNIST's 0.1307.
const CHANNEL_DIGITS: usize = 4;

/// Returns whether a schema's scaling or alphabet appears to be computed from data.
pub(crate) fn looks_measured(schema: &Schema) -> bool {
    match schema.content() {
        SchemaContent::Table(table) => {
            table.columns.iter().chain([&table.label]).any(|column| match column.kind {
                ColumnKind::Number { mean, std, .. } => !is_handwritten(mean, std),
                ColumnKind::YesNo {} | ColumnKind::Category { .. } => false,
            })
        }
        // Constants may have passed through `f32`.
        SchemaContent::Images(images) => {
            !images.mean.iter().chain(&images.std).all(|x| is_short(*x, CHANNEL_DIGITS, 1e-7 * x.abs()))
        }
        SchemaContent::Text(text) => *text != TextSchema::plain(),
    }
}

/// Returns whether the scale of a numeric column appears to be declared, rather than computed from data.
pub fn is_handwritten(mean: f64, std: f64) -> bool {
    let half_range = std * 3.0_f64.sqrt();
    let tolerance = 1e-14 * (mean.abs() + half_range);
    [mean - half_range, mean + half_range].iter().all(|end| is_short(*end, RANGE_DIGITS, tolerance))
        || [mean, std].iter().all(|x| is_short(*x, COLUMN_DIGITS, 0.0))
}

/// Returns whether `x` is within `tolerance` of zero or of a number with at most `digits` significant digits.
fn is_short(x: f64, digits: usize, tolerance: f64) -> bool {
    let rounded = format!("{x:.*e}", digits - 1).parse::<f64>();
    x.abs() <= tolerance || rounded.is_ok_and(|rounded| (rounded - x).abs() <= tolerance)
}

/// Returns a `[data.schema]` template with an empty `range` in place of each mean and standard deviation. The
/// template is invalid until the ranges are filled in.
pub fn template(table: &TableSchema) -> String {
    let quoted = |text: &String| toml::Value::from(text.as_str()).to_string();
    let mut text = format!(
        "[data.schema]\n# Fill in each range from public knowledge, and complete each list of values from your codebook.\n\
         version = {VERSION}\nkind = \"table\"\n"
    );
    let inputs = table.columns.iter().map(|column| ("[[data.schema.columns]]", column));
    for (heading, column) in std::iter::once(("[data.schema.label]", &table.label)).chain(inputs) {
        let _ = writeln!(text, "\n{heading}\nname = {}", quoted(&column.name));
        let _ = match &column.kind {
            ColumnKind::Number { unit, .. } => {
                let unit = unit.as_ref().map_or_default(|unit| format!("unit = {}\n", quoted(unit)));
                writeln!(text, "kind = \"number\"\n{unit}range = []  # [least, largest]")
            }
            ColumnKind::YesNo {} => writeln!(text, "kind = \"yes-no\""),
            ColumnKind::Category { values } => {
                let values: Vec<String> = values.iter().map(quoted).collect();
                writeln!(text, "kind = \"category\"\nvalues = [{}]", values.join(", "))
            }
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use crate::RunSpec;

    const PRIVACY: &str = "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\n\
        epsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

    fn warns(schema: &str, privacy: &str) -> bool {
        let text = format!(
            "name='p'\nrounds=1\nmodel={{kind='linear'}}\nlocal={{steps=3}}\n{privacy}[data]\nname='d'\n\
             [data.schema]\nversion=1\n{schema}"
        );
        // The coordinator sees the run as JSON, in which ranges have become means and deviations.
        let spec = RunSpec::from_json(&RunSpec::from_toml(&text).unwrap().to_json()).unwrap();
        spec.measured_schema_warning().is_some()
    }

    #[test]
    fn only_a_private_run_with_a_measured_scale_is_warned() {
        let table = |scale: &str| {
            format!(
                "kind='table'\nlabel={{name='y',kind='yes-no'}}\ncolumns=[{{name='x',kind='number',{scale}}}]"
            )
        };
        for scale in
            ["range=[0,120]", "range=[35.5,42.25]", "range=[-0.001,250000]", "mean=0,std=1", "mean=50,std=15"]
        {
            assert!(!warns(&table(scale), PRIVACY), "{scale}");
        }
        for scale in ["mean=54.5,std=20.205197351176753", "mean=52.3,std=18.1"] {
            assert!(warns(&table(scale), PRIVACY) && !warns(&table(scale), ""), "{scale}");
        }
        let images =
            |scale: &str| format!("kind='images'\nclasses=['a','b']\nchannels=1\nheight=8\nwidth=8\n{scale}");
        assert!(!warns(&images("mean=[0.1307]\nstd=[0.3081]"), PRIVACY));
        assert!(warns(&images("mean=[0.13066047]\nstd=[0.30810780]"), PRIVACY));
    }
}
