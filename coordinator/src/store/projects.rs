//! Persists projects, the owners of runs, the people who have signed in, and the catalogue. Each function commits its
//! change with the audit entry, and then updates the [`ProjectRegistry`]. Callers serialise changes to the same row.

use super::{
    Store, StoreError, access,
    audit::{AuditNote, exact_entry},
    backend::{Backend, Query, Writer},
    decode, encode,
    rollback::lost_label,
    tables::{CATALOGUE, PEOPLE, PROJECTS, RUN_FILES, RUN_OWNERS, Table},
};
use crate::{
    Clock,
    projects::{CachedTable, PersonRecord, Project, ProjectRegistry, RunOwner},
};
use proto::v1::CatalogueEntry;
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// An audit entry, and its action under a name that released clients do not know.
pub(crate) type ExactNote = (AuditNote, &'static str);

pub(super) fn load(database: &dyn Backend) -> Result<ProjectRegistry, StoreError> {
    fn table<T: DeserializeOwned>(
        reader: &(impl Query + ?Sized),
        table: Table<&str, Vec<u8>>,
    ) -> Result<CachedTable<T>, StoreError> {
        let rows = reader.scan(table, ..).map(|row| {
            let (key, bytes) = row?;
            let value = decode(&format!("`{}` in {}", key.name, table.id.name), &bytes)?;
            Ok((key.name, Arc::new(value)))
        });
        rows.collect::<Result<_, StoreError>>().map(CachedTable::new)
    }
    let reader = database.begin_read()?;
    let registry = ProjectRegistry {
        projects: table(&*reader, PROJECTS)?,
        owners: table(&*reader, RUN_OWNERS)?,
        people: table(&*reader, PEOPLE)?,
        catalogue: table(&*reader, CATALOGUE)?,
    };
    Ok(registry.with_default_project())
}

/// Replaces or removes one row, and runs `more` in the same transaction.
fn save_row<T: Serialize>(
    store: &Store,
    table: Table<&str, Vec<u8>>,
    cache: &CachedTable<T>,
    name: &str,
    value: Option<T>,
    more: impl FnOnce(&dyn Writer) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let transaction = store.database.begin_write()?;
    match &value {
        Some(value) => transaction.insert(table, name, encode(value))?,
        None => transaction.remove(table, name)?,
    }
    more(&*transaction)?;
    transaction.commit()?;
    match value {
        Some(value) => cache.write().insert(name.to_owned(), value.into()),
        None => cache.write().remove(name),
    };
    Ok(())
}

fn append(transaction: &dyn Writer, note: Option<ExactNote>) -> Result<(), StoreError> {
    let Some((note, action)) = note else { return Ok(()) };
    access::tables(transaction)
        .append_entry(|previous| encode(&exact_entry(note, action, Clock::unix_ms(), previous)))
}

/// Stores a project, or deletes it if `project` is `None`.
pub(crate) fn save_project(
    store: &Store,
    name: &str,
    project: Option<Project>,
    note: ExactNote,
) -> Result<(), StoreError> {
    save_row(store, PROJECTS, &store.projects.projects, name, project, |writer| append(writer, Some(note)))
}

/// Stores the owner and the file of a run. Call this before the run's first record is written, so that the run never
/// appears in another project. Run ids are not reused, so a row without a run is harmless.
pub(crate) fn save_owner(
    store: &Store,
    run: &str,
    owner: RunOwner,
    file: Option<&str>,
) -> Result<(), StoreError> {
    save_row(store, RUN_OWNERS, &store.projects.owners, run, Some(owner), |writer| {
        file.map_or(Ok(()), |file| writer.insert(RUN_FILES, run, file.as_bytes().to_vec()))
    })
}

/// Records the project whose allowance covers the releases of a run that a restored store lacks.
pub(crate) fn save_lost_owner(store: &Store, run: &str, project: &str) -> Result<(), StoreError> {
    let label = lost_label(run);
    if store.projects.owner(&label).project == project {
        return Ok(());
    }
    save_owner(store, &label, RunOwner::in_project(project), None)
}

/// Returns a run's file as it was submitted, unless an older release accepted it.
pub(crate) fn run_file(store: &Store, run: &str) -> Result<Option<String>, StoreError> {
    let stored = store.database.begin_read()?.get(RUN_FILES, run)?;
    Ok(stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

pub(crate) fn save_person(
    store: &Store,
    name: &str,
    person: PersonRecord,
    note: ExactNote,
) -> Result<(), StoreError> {
    save_row(store, PEOPLE, &store.projects.people, name, Some(person), |writer| append(writer, Some(note)))
}

/// Replaces all catalogue entries of a site.
pub(crate) fn save_catalogue(
    store: &Store,
    site: &str,
    entries: Vec<CatalogueEntry>,
    note: Option<ExactNote>,
) -> Result<(), StoreError> {
    let entries = Some(entries).filter(|entries| !entries.is_empty());
    save_row(store, CATALOGUE, &store.projects.catalogue, site, entries, |writer| append(writer, note))
}
