//! Copies an embedded store into an empty shared store.
//!
//! The first commit marks the target as unfinished, and the last one removes the mark. The source is retired just before
//! that, so the two stores can never both spend the same privacy budget.

use super::{
    Candidate, Term, copies,
    database::SharedDatabase,
    lease::Lease,
    lock,
    rows::{Changes, select},
    unavailable,
};
use crate::{
    config::store::StoreSettings,
    store::{
        BlobStore, DATABASE, FORMAT, MIGRATED_DATABASE, MigrationReport, RunRecord, StoreError, VECTORS,
        backend::{ALL_KEYS, Backend, Order, Query, Reader, Row, key_range},
        backup::COPIED,
        check_database_present, decode,
        directory::lock_database,
        handle::DatabaseHandle,
        misconfigured, newer_release,
        reconciliation::FILE_IDENTITY,
        tables::{ALL_TABLES, META, RUNS, RowValue, TableId},
        verify_vectors,
    },
};
use platform::files;
use redb::TableHandle;
use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// The key that is present while a migration is unfinished.
pub(super) const MIGRATING: &str = "migrating";
/// A commit ends once its rows reach this size.
const BATCH_BYTES: usize = 1 << 20;
const POLL: Duration = Duration::from_millis(250);

pub(super) fn is_unfinished(lease: &Lease) -> Result<bool, StoreError> {
    let key = key_range(&(MIGRATING..=MIGRATING));
    Ok(!lease.execute(async |client| select(client, META.id, &key, Order::Ascending, 1).await)?.is_empty())
}

pub(in crate::store) fn migrate(
    settings: &StoreSettings,
    from: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<MigrationReport, StoreError> {
    let candidate = Candidate::new(settings)?;
    let source = open_source(from)?;
    let reader = source.begin_snapshot()?;
    let mut report = check_runs(&*reader, from, progress)?;
    progress("connecting");
    let term = await_lease(candidate)?;
    let target = prepare_target(&term.0, from)?;
    for &table in ALL_TABLES {
        report.rows += copy_table(&*reader, &target, table, progress)?;
    }
    verify_objects(&target, progress)?;

    report.is_backup = reader.get(META, COPIED)?.is_some();
    let identity = source.identity()?;
    let is_copy = reader.get(META, FILE_IDENTITY)?.is_some_and(|known| known != identity);
    let transaction = target.begin_write()?;
    transaction.remove(META, MIGRATING)?;
    transaction.remove(META, copies::UNCONFIRMED)?;
    // A copied directory may lack private releases, so the first leader must still see a different identity.
    transaction.insert(META, FILE_IDENTITY, if is_copy { 0 } else { target.identity()? })?;
    if !report.is_backup {
        retire(&source, from)?;
    }
    transaction.commit()?;
    Ok(report)
}

fn unusable(from: &Path, detail: impl std::fmt::Display) -> StoreError {
    StoreError::Directory { path: from.to_owned(), detail: detail.to_string() }
}

fn open_source(from: &Path) -> Result<DatabaseHandle, StoreError> {
    check_database_present(from)?;
    if !from.join(DATABASE).exists() {
        return Err(unusable(
            from,
            format!("holds no {DATABASE}; give a coordinator's `data_dir` or a backup"),
        ));
    }
    let source = lock_database(from)?;
    let reader = source.read_transaction()?;
    if let Some(format) = reader.get(META, "format")?.filter(|format| *format != FORMAT) {
        return Err(unusable(from, newer_release::describe_format(format)));
    }
    let unknown =
        reader.list_tables()?.find(|table| ALL_TABLES.iter().all(|known| known.name != table.name()));
    if let Some(table) = unknown {
        let detail =
            format!("has the table `{}` of a newer release; migrate with that release", table.name());
        return Err(unusable(from, detail));
    }
    Ok(source)
}

/// Checks that every run can be copied, before anything is written.
fn check_runs(
    reader: &dyn Reader,
    from: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<MigrationReport, StoreError> {
    let blobs = BlobStore::open(from.join(VECTORS))?;
    let (mut runs, mut vectors) = (0, BTreeSet::new());
    for row in reader.scan(RUNS, ..) {
        let (id, bytes) = row?;
        progress(&format!("checking run {}", id.name));
        let refuse = |problem: String| {
            let advice = "To migrate without this run, start a coordinator on the directory and use";
            unusable(from, format!("{problem}. {advice} `starling run delete {}`", id.name))
        };
        let run: RunRecord = decode(&id.name, &bytes).map_err(|error| refuse(error.to_string()))?;
        verify_vectors(&blobs, &run).map_err(refuse)?;
        vectors.extend(run.digests());
        runs += 1;
    }
    Ok(MigrationReport { runs, vectors: vectors.len(), rows: 0, is_backup: false })
}

/// Waits long enough for the lease of an interrupted migration to expire.
fn await_lease(mut candidate: Candidate) -> Result<Term, StoreError> {
    let deadline = Instant::now() + Duration::from_secs(candidate.check.settings.lease_s + 1);
    loop {
        let is_last = Instant::now() > deadline;
        match candidate.try_lease().map_err(|fault| fault.error)? {
            Some(term) => return Ok(term),
            None if is_last => {
                return Err(misconfigured(
                    "a coordinator or another migration is using this [store]; migrate into a new `schema` and bucket prefix",
                ));
            }
            None => std::thread::sleep(POLL),
        }
    }
}

/// Marks an empty target as unfinished, or removes what an interrupted migration has left.
fn prepare_target(lease: &Arc<Lease>, from: &Path) -> Result<Arc<SharedDatabase>, StoreError> {
    if lease.commits.load(Ordering::SeqCst) > 0 && !is_unfinished(lease)? {
        return Err(misconfigured(
            "this [store] is not empty, and stores cannot be merged; migrate into a new `schema` and bucket prefix",
        ));
    }
    copies::begin_term(lease, true)?;
    let mut mark = Changes::default();
    mark.put(META.id, (MIGRATING.into(), 1_u64.into_bytes()));
    lease.commit(&mark, 0)?;
    // Only TRUNCATE can remove rows of the insert-only tables. Like a commit, it is fenced by the epoch.
    let clear = format!(
        "DO $$ DECLARE mark records; BEGIN PERFORM FROM lease WHERE epoch = {} FOR UPDATE; IF FOUND THEN \
         SELECT * INTO STRICT mark FROM records WHERE kind = 'meta' AND name = '{MIGRATING}'; \
         TRUNCATE records; INSERT INTO records VALUES (mark.*); END IF; END $$",
        lease.epoch
    );
    lease.execute(async |client| client.batch_execute(&clear).await)?;
    let (target, orphans) = SharedDatabase::load(Arc::clone(lease), from.join(VECTORS))?;
    lease.discard(orphans);
    Ok(Arc::new(target))
}

/// Copies a table and compares the copy with it. Committing a run uploads its vectors. Returns the number of rows.
fn copy_table(
    source: &dyn Reader,
    target: &Arc<SharedDatabase>,
    table: TableId,
    progress: &mut dyn FnMut(&str),
) -> Result<u64, StoreError> {
    let (mut changes, mut bytes, mut rows) = (Changes::default(), 0, 0);
    for row in source.scan_encoded(table, ALL_KEYS) {
        let row = row?;
        (rows, bytes) = (rows + 1, bytes + row.0.name.len() + row.1.len());
        changes.put(table, row);
        if bytes >= BATCH_BYTES || table == RUNS.id {
            progress(&format!("copying {}: {rows}", table.name));
            target.commit(std::mem::take(&mut changes))?;
            bytes = 0;
        }
    }
    target.commit(changes)?;
    progress(&format!("verifying {}", table.name));
    let is_mark = |row: &Row| table == META.id && row.0.name == MIGRATING;
    let mut copies = target.scan_encoded(table, ALL_KEYS).filter(|row| !row.as_ref().is_ok_and(is_mark));
    for row in source.scan_encoded(table, ALL_KEYS) {
        let (row, copy) = (row?, copies.next().transpose()?.unwrap_or_default());
        // A record with noise secrets is encoded again.
        let record = |row: &Row| decode::<RunRecord>(&row.0.name, &row.1);
        if row != copy && (table != RUNS.id || record(&row)? != record(&copy)?) {
            return Err(unavailable(format!(
                "the copy of the table `{}` differs; repeat the migration",
                table.name
            )));
        }
    }
    Ok(rows)
}

/// Downloads every object, which authenticates its content.
fn verify_objects(target: &SharedDatabase, progress: &mut dyn FnMut(&str)) -> Result<(), StoreError> {
    for (run, manifest) in lock(&target.manifests).iter() {
        progress(&format!("verifying the vectors of run {run}"));
        for object in manifest.vectors.values().chain(&manifest.sealed_secrets) {
            if !target.lease.wait(target.lease.bucket.download(object, &mut std::io::sink()))? {
                return Err(unavailable(format!(
                    "object storage has lost a vector of run `{run}`; repeat the migration"
                )));
            }
        }
    }
    Ok(())
}

/// Renames the database, so that no release starts from it. If it is renamed back, it counts as a restored copy.
fn retire(source: &DatabaseHandle, from: &Path) -> Result<(), StoreError> {
    let transaction = source.begin_write()?;
    transaction.insert(META, FILE_IDENTITY, 0)?;
    transaction.commit()?;
    platform::fs::rename(from.join(DATABASE), from.join(MIGRATED_DATABASE))
        .and_then(|()| files::sync_folder(from))
        .map_err(|error| unusable(from, error))
}
