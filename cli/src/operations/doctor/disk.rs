//! Checks that a process can write its state and read its data sets.

use super::DoctorReport;
use crate::{inputs::data_check::DataCheck, table};
use ::coordinator::check_writable;
use ::data::DataSource;
use std::{collections::BTreeMap, path::Path};

/// Free space in bytes below which the store may fill up within a few models.
const SPACE: u64 = 1 << 30;

/// Checks that a state folder exists or can be created, is writable and has free space.
pub(super) fn folder(report: &mut DoctorReport, what: &str, path: &Path) {
    let exists = path.exists();
    let place =
        path.ancestors().map(or_current_folder).find(|place| place.exists()).unwrap_or(Path::new("."));
    let shown = path.display();
    if let Err(error) = check_writable(place) {
        let advice = platform::access::advice(path).unwrap_or_else(|| {
            "give a folder that this user may write to, on a disk that works and is not full".to_owned()
        });
        return report.fail(
            what,
            format!("{shown}: cannot write into {}: {error}", place.display()),
            &advice,
        );
    }
    if exists {
        report.ok(what, format!("{shown} can be written to"));
    } else {
        report.ok(what, format!("{shown} does not exist yet and can be made in {}", place.display()));
    }
    match platform::fs::disk_space(place) {
        Ok(disk) => space(report, disk.free),
        Err(error) => report.warn("free space", format!("{shown}: {error}"), "check with `df`"),
    }
}

/// Maps the empty path, which is the last ancestor of a relative path, to the current folder.
fn or_current_folder(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

pub(super) fn space(report: &mut DoctorReport, free: u64) {
    if free < SPACE {
        let advice =
            "make room, or use a larger disk: each round writes a model before the last one is removed";
        report.warn("free space", table::bytes(free), advice);
    } else {
        report.ok("free space", table::bytes(free));
    }
}

/// Checks that each data set can be read, and reports its shape.
pub(super) fn data_sets(report: &mut DoctorReport, sources: &BTreeMap<String, DataSource>) {
    for (name, source) in sources {
        let what = format!("data `{name}`");
        match DataCheck::run(source) {
            DataCheck::Readable(found) => report.ok(&what, found),
            DataCheck::NeedsPredictionType(error) => {
                let advice =
                    format!("set `predicts` under [data.{name}], or set it under [data] in the run files");
                report.warn(&what, error, &advice);
            }
            DataCheck::Unreadable(error) => {
                let advice = format!(
                    "correct [data.{name}]; a relative path starts at the working directory of the process"
                );
                report.fail(&what, error, &advice);
            }
        }
        if let Some(warning) = ::data::table::hidden_variables_warning(source) {
            report.warn(
                &format!("variables of data `{name}`"),
                warning,
                crate::inputs::missing_data::LIST_VARIABLE,
            );
        }
    }
}
