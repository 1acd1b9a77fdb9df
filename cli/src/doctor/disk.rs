//! Checks that a process can write its state and read its data sets.

use super::Report;
use crate::table;
use ::data::{DataInfo, Dataset, Source, Split};
use proto::spec::{DataSpec, Predicts};
use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::Path,
};

/// Free space in bytes below which the store may fill up within a few models.
const SPACE: u64 = 1 << 30;
/// Text sequence length. Any value works for checking the shape.
const SEQUENCE: usize = 80;

/// Checks that a state folder exists or can be created, is writable and has free space.
pub(super) fn folder(report: &mut Report, what: &str, path: &Path) {
    let exists = path.exists();
    let place = path.ancestors().map(named).find(|place| place.exists()).unwrap_or(Path::new("."));
    let shown = path.display();
    if let Err(error) = try_write(place) {
        let advice = "give a folder that this user may write to, on a disk that works and is not full";
        return report.fail(what, format!("{shown}: cannot write into {}: {error}", place.display()), advice);
    }
    if exists {
        report.ok(what, format!("{shown} can be written to"));
    } else {
        report.ok(what, format!("{shown} does not exist yet and can be made in {}", place.display()));
    }
    match rustix::fs::statvfs(place) {
        Ok(of) => space(report, of.f_bavail.saturating_mul(of.f_frsize)),
        Err(error) => report.warn("free space", format!("{shown}: {error}"), "check with `df`"),
    }
}

/// Maps the empty path, which is the last ancestor of a relative path, to the current folder.
fn named(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

/// Writes and syncs a small anonymous file, which is removed when it is closed.
fn try_write(folder: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(folder)?;
    file.write_all(&[0x5a; 4096])?;
    file.sync_all()
}

pub(super) fn space(report: &mut Report, free: u64) {
    if free < SPACE {
        let advice =
            "make room, or use a larger disk: each round writes a model before the last one is removed";
        report.warn("free space", table::bytes(free), advice);
    } else {
        report.ok("free space", table::bytes(free));
    }
}

/// Checks that each data set can be read, and reports its shape.
pub(super) fn data_sets(report: &mut Report, sources: &BTreeMap<String, Source>) {
    for (name, source) in sources {
        let what = format!("data `{name}`");
        let found = match source {
            Source::Table(_) => source.load(Split::Train, SEQUENCE).map(|data| line(&data)),
            Source::Text { .. } => source.load_both(&DataSpec::default()).map(|both| line(&both.train)),
            _ => source.info(SEQUENCE).map(|info| words(&info)),
        };
        match found {
            Ok(found) => report.ok(&what, found),
            Err(error) if is_for_runs_to_say(source) => {
                let advice = format!(
                    "set `predicts` under [data.{name}], or leave it to run files that have it under [data]"
                );
                report.warn(&what, error, &advice);
            }
            Err(error) => {
                let advice = format!(
                    "correct [data.{name}]; a relative path starts at the working directory of the process"
                );
                report.fail(&what, error, &advice);
            }
        }
    }
}

/// Returns true if the table becomes readable when a run file sets `data.predicts`.
fn is_for_runs_to_say(source: &Source) -> bool {
    let run = DataSpec { predicts: Some(Predicts::Number), ..DataSpec::default() };
    matches!(source, Source::Table(_)) && source.load_both(&run).is_ok()
}

fn line(data: &Dataset) -> String {
    data.line().unwrap_or_default().to_owned()
}

fn words(info: &DataInfo) -> String {
    match info {
        DataInfo::Images { channels, height, width, classes } => {
            format!("images of {channels} × {height} × {width}, {classes} classes")
        }
        DataInfo::Features { dimension, classes } => format!("{dimension} features, {classes} classes"),
        DataInfo::Quantity { dimension } => format!("{dimension} features, a number to predict"),
        DataInfo::Text { vocabulary, .. } => format!("text of {vocabulary} characters"),
    }
}
