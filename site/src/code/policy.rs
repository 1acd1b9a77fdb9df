//! Applies `[policy.code]` to runs that deliver code.

use crate::{
    Config,
    admission::JobRefusal,
    config::policy::code::{AcceptanceRule, AcceptedCode, CodeAccess, CodePolicy},
};
use data::{DataSource, DatabaseSource};
use proto::v1::DeclineReason;
use spec::RunSpec;
use std::path::{Path, PathBuf};

/// Hides a file from delivered code. The caller must pass the configuration file, which can hold secrets.
pub fn hide_from_code(config: &mut Config, file: &Path) {
    if let Some(code) = &mut config.policy.code {
        code.access.hide.push(file.to_owned());
    }
}

/// States which code can read which data, or returns `None` if the site refuses delivered code.
pub fn describe_exposure(config: &Config) -> Option<String> {
    let CodeAccess { accept, data, .. } = CodePolicy::from_config(config)?.access;
    let code = match accept {
        AcceptedCode::Digests(_) => "code that you have listed",
        AcceptedCode::Rule(AcceptanceRule::Signed) => {
            "signed code, which you review only for data with a budget,"
        }
        AcceptedCode::Rule(_) => "code that you have approved",
    };
    Some(format!(
        "{code} reads all of `{}`, and can encode records in its updates; its errors leave as at most a type and a line",
        data.into_keys().collect::<Vec<_>>().join("`, `")
    ))
}

/// Returns the names of the data that delivered code may read, or `None` if the site runs no such code.
pub fn readable_data(config: &Config) -> Option<Vec<String>> {
    Some(CodePolicy::from_config(config)?.access.data.keys().cloned().collect())
}

/// Returns the paths that a run's code may read. The first is the data set.
pub(crate) fn data_paths(config: &Config, spec: &RunSpec) -> Vec<PathBuf> {
    let grant =
        CodePolicy::from_config(config).and_then(|mut policy| policy.access.data.remove(&spec.data.name));
    grant.map_or_default(|grant| grant.paths().to_vec())
}

/// Decides whether the site could run a run's code, apart from the owner's review. Of the data, it reads at most
/// the names of the columns.
pub(crate) fn check_run(config: &Config, spec: &RunSpec) -> Result<(), JobRefusal> {
    let Some(digest) = spec::code::digest(spec) else { return Ok(()) };
    let refuse = |reason, detail: String| Err(JobRefusal { reason, detail });
    let Some(CodePolicy { access, .. }) = CodePolicy::from_config(config) else {
        let detail = "this site does not run delivered code; its owner can allow that with `[policy.code]`";
        return refuse(DeclineReason::Model, detail.to_owned());
    };
    if matches!(&access.accept, AcceptedCode::Digests(listed) if !listed.iter().any(|known| known == digest))
    {
        return refuse(
            DeclineReason::Model,
            format!("this site's owner has not listed the code {digest} in `policy.code.accept`"),
        );
    }
    let name = &spec.data.name;
    let Some(grant) = access.data.get(name) else {
        return refuse(
            DeclineReason::Data,
            format!("this site's owner has not granted `{name}` to delivered code (`policy.code.data`)"),
        );
    };
    check_restrictions(config, name, grant.paths())
        .or_else(|detail| refuse(DeclineReason::Privacy, detail))?;
    if super::store::contains(config, digest) {
        return Ok(());
    }
    refuse(
        DeclineReason::State,
        format!("this worker has not stored the code {digest}; its log has the cause"),
    )
}

/// Refuses a grant that would bypass the limits of a `[data]` section. The code reads files itself, so the worker cannot
/// apply them.
pub(super) fn check_restrictions(config: &Config, name: &str, paths: &[PathBuf]) -> Result<(), String> {
    let is_granted = |other: &Path| paths.iter().any(|path| overlaps(path, other));
    for (dataset, source) in &config.datasets {
        let shares_files = source.paths().into_iter().any(is_granted);
        if let Some(key) = shares_files.then(|| column_restriction(source)).flatten() {
            return Err(format!(
                "delivered code would read whole files of `{dataset}`, so `{key}` could not be enforced; the site's owner \
                 can grant a copy with only the allowed columns in `policy.code.data`"
            ));
        }
        if (shares_files || dataset == name) && source.person_column().is_some() {
            return Err(format!(
                "`{dataset}` has a `person` column, but delivered code counts and protects single records; the site's \
                 owner can grant a table with one row per person under another name"
            ));
        }
        if shares_files && dataset != name && config.budgets.contains_key(dataset) {
            return Err(format!(
                "`{name}` contains files of `{dataset}`, whose privacy budget would not be charged; the site's owner must \
                 grant them under the name `{dataset}`"
            ));
        }
    }
    let data = CodePolicy::from_config(config).map_or_default(|policy| policy.access.data);
    match data.iter().find(|(other, files)| {
        *other != name
            && config.budgets.contains_key(*other)
            && files.paths().iter().any(|other| is_granted(other))
    }) {
        Some((other, _)) => {
            Err(format!("`{name}` contains files of `{other}`, whose privacy budget would not be charged"))
        }
        None => Ok(()),
    }
}

/// Names a key that keeps runs from reading a part of a table.
fn column_restriction(source: &DataSource) -> Option<&'static str> {
    match source {
        _ if DatabaseSource::from_source(source).is_some() => Some("query"),
        DataSource::Table(table) => {
            let keys = &table.keys;
            let restrictions = [
                ("exclude", !keys.leave_out.is_empty()),
                ("use", data::table::diagnostics::header_check::use_hides_columns(table)),
                ("key", keys.key.is_some()),
                ("sheet", keys.sheet.is_some()),
            ];
            restrictions.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
        }
        DataSource::Csv { key: Some(_), .. } => Some("key"),
        _ => None,
    }
}

/// Returns whether one path is or contains the other, after following links.
fn overlaps(one: &Path, other: &Path) -> bool {
    let resolve =
        |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_default();
    let (one, other) = (resolve(one), resolve(other));
    one.starts_with(&other) || other.starts_with(&one)
}
