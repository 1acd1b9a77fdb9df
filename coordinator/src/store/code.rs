//! Stores delivered code, the digests of code that sites installed, and the logs that owners have released.

use super::{
    Store, StoreError,
    backend::{Query, Writer},
    tables::CODE,
};
use proto::v1::SiteText;

/// What a site has reported about a run.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SiteReport {
    /// The digest of installed code. A site has one row for each digest that it has used.
    InstalledCode,
    /// A released log. A later one replaces it.
    Log,
}

impl SiteReport {
    fn folder(self, run: &str) -> String {
        match self {
            Self::InstalledCode => format!("run/{run}/installed"),
            Self::Log => format!("run/{run}/log"),
        }
    }
}

/// Returns the bounds of the keys that start with `folder` and a slash, which `0` follows in ASCII.
fn bounds(folder: &str) -> [String; 2] {
    [format!("{folder}/"), format!("{folder}0")]
}

fn archive_key(digest: &str) -> String {
    format!("archive/{digest}")
}

pub(crate) fn archive(store: &Store, digest: &str) -> Result<Option<Vec<u8>>, StoreError> {
    store.database.begin_read()?.get(CODE, &archive_key(digest))
}

pub(crate) fn save_archive(store: &Store, digest: &str, archive: &[u8]) -> Result<(), StoreError> {
    save(store, &archive_key(digest), archive)
}

pub(crate) fn remove_archive(store: &Store, digest: &str) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    transaction.remove(CODE, &archive_key(digest))?;
    transaction.commit()
}

pub(crate) fn save_report(
    store: &Store,
    kind: SiteReport,
    run: &str,
    report: &SiteText,
) -> Result<(), StoreError> {
    let SiteText { site, text } = report;
    let version = if matches!(kind, SiteReport::InstalledCode) { text.as_str() } else { "" };
    save(store, &format!("{}/{site}/{version}", kind.folder(run)), text.as_bytes())
}

/// Writes a row unless it exists. None of these rows may use the space that a full disk keeps for recovery.
fn save(store: &Store, key: &str, value: &[u8]) -> Result<(), StoreError> {
    if store.database.begin_read()?.get(CODE, key)?.is_some_and(|stored| stored == value) {
        return Ok(());
    }
    store.database.check_headroom()?;
    let transaction = store.database.begin_write()?;
    transaction.insert(CODE, key, value.to_vec())?;
    transaction.commit()
}

/// Returns the first `limit` reports of a run, ordered by site.
pub(crate) fn reports(
    store: &Store,
    kind: SiteReport,
    run: &str,
    limit: usize,
) -> Result<Vec<SiteText>, StoreError> {
    let ([first, last], reader) = (bounds(&kind.folder(run)), store.database.begin_read()?);
    let rows = reader.scan(CODE, first.as_str()..last.as_str()).take(limit).map(|row| {
        let (key, text) = row?;
        let site = key.name[first.len()..].split('/').next().unwrap_or_default().to_owned();
        Ok(SiteText { site, text: String::from_utf8_lossy(&text).into_owned() })
    });
    rows.collect()
}

/// Removes what the sites have reported about a run.
pub(super) fn delete_reports(transaction: &dyn Writer, run: &str) -> Result<(), StoreError> {
    let [first, last] = bounds(&format!("run/{run}"));
    // The shared store deletes ranges only within one name.
    let keys = transaction.scan(CODE, first.as_str()..last.as_str()).map(|row| Ok(row?.0.name));
    keys.collect::<Result<Vec<_>, StoreError>>()?
        .iter()
        .try_for_each(|key| transaction.remove(CODE, key.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixture::TestStore;

    #[test]
    fn reports_belong_to_one_run_and_a_site_keeps_each_digest() {
        let location = TestStore::new();
        let store = location.open();
        let report = |site: &str, text: &str| SiteText { site: site.into(), text: text.into() };
        for run in ["x-1", "x-10"] {
            for (kind, text) in [SiteReport::InstalledCode, SiteReport::Log]
                .into_iter()
                .flat_map(|kind| [(kind, "1"), (kind, "2")])
            {
                save_report(&store, kind, run, &report("a", text)).unwrap();
            }
        }
        let transaction = store.database.begin_write().unwrap();
        delete_reports(&*transaction, "x-1").unwrap();
        transaction.commit().unwrap();
        assert_eq!(reports(&store, SiteReport::Log, "x-1", 9).unwrap(), []);
        assert_eq!(reports(&store, SiteReport::Log, "x-10", 9).unwrap(), [report("a", "2")]);
        assert_eq!(
            reports(&store, SiteReport::InstalledCode, "x-10", 9).unwrap(),
            [report("a", "1"), report("a", "2")]
        );
    }
}
