//! Opens the database of a data directory, and decides whether a new one may be created.
//!
//! A new database has no privacy ledgers and no revocations. It must therefore never take the place of one
//! that was lost, for example in a failed copy.

use super::{
    CACHE_MARKER, DATABASE, MIGRATED_DATABASE, StoreError, VECTORS,
    handle::{self, DatabaseHandle},
    misconfigured,
};
use redb::{DatabaseError, StorageError};
use std::{fs, io::ErrorKind, path::Path};

/// The file that names the process that has, or last had, the directory open.
const HOLDER: &str = "holder";

/// Checks that a data directory that was used before still has its database. Changes and locks nothing.
///
/// # Errors
/// Returns [`StoreError::DatabaseLost`] if the database file is missing or empty.
pub fn check_database_present(dir: &Path) -> Result<(), StoreError> {
    let has_other_files = || fs::read_dir(dir).is_ok_and(|entries| entries.count() > 1);
    let detail = match fs::metadata(dir.join(DATABASE)) {
        Err(_) if dir.join(MIGRATED_DATABASE).exists() => {
            return Err(misconfigured(format!(
                "{} was migrated to PostgreSQL; start the coordinator with that [store] section. If the migration \
                 did not finish, rename {MIGRATED_DATABASE} to {DATABASE} and repeat it",
                dir.display()
            )));
        }
        Err(_) if dir.join(CACHE_MARKER).exists() => {
            return Err(misconfigured(format!(
                "{} is the cache of a shared store, and has no runs, privacy ledgers or revocations; add the [store] \
                 section again, or restore a backup as `data_dir`",
                dir.display()
            )));
        }
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && (dir.join(HOLDER).exists() || dir.join(VECTORS).exists()) =>
        {
            format!("is not empty and holds no {DATABASE}")
        }
        Ok(metadata) if metadata.len() == 0 && has_other_files() => {
            format!("{DATABASE} is empty (0 bytes), but the directory was used before")
        }
        _ => return Ok(()),
    };
    Err(StoreError::DatabaseLost { path: dir.to_owned(), detail })
}

/// Opens and locks the database in `dir`. Creates it only if the directory holds nothing else.
pub(super) fn open_database(dir: &Path) -> Result<DatabaseHandle, StoreError> {
    let fail = |detail: String| StoreError::Directory { path: dir.to_owned(), detail };
    fs::create_dir_all(dir).map_err(|error| fail(format!("cannot be created: {error}")))?;
    check_database_present(dir)?;
    let file = dir.join(DATABASE);
    let entries = fs::read_dir(dir).map_err(|error| fail(error.to_string()))?.count();
    match fs::metadata(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(fail(unopened(&error))),
        Err(_) if entries == 0 => {}
        Err(_) => {
            return Err(fail(format!(
                "is not empty and holds no {DATABASE}; give an empty or a new directory"
            )));
        }
        // A store that was ever fully opened also has `holder` and `vectors`, so a lone database may be
        // unfinished.
        Ok(_) if entries == 1 => {
            handle::empty_if_unfinished(&file).map_err(|error| fail(unopened(&error)))?;
        }
        Ok(_) => {}
    }
    let database = lock_database(dir)?;
    // This file only improves the error message for the next process. The actual lock is on the database.
    let _ = fs::write(dir.join(HOLDER), format!(" (process {})", std::process::id()));
    Ok(database)
}

/// Opens and locks the database file, without marking the directory as a coordinator's.
pub(super) fn lock_database(dir: &Path) -> Result<DatabaseHandle, StoreError> {
    DatabaseHandle::open(&dir.join(DATABASE)).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => {
            let holder = fs::read_to_string(dir.join(HOLDER)).unwrap_or_default();
            StoreError::InUse { path: dir.to_owned(), holder: holder.chars().take(80).collect() }
        }
        error if is_corruption(&error) => {
            StoreError::DatabaseLost { path: dir.to_owned(), detail: unopened(&error) }
        }
        error => StoreError::Directory { path: dir.to_owned(), detail: unopened(&error) },
    })
}

fn unopened(error: &dyn std::fmt::Display) -> String {
    format!("{DATABASE} cannot be opened: {error}")
}

/// Returns whether the file's content is at fault, and not the disk or the permissions.
fn is_corruption(error: &DatabaseError) -> bool {
    match error {
        DatabaseError::Storage(StorageError::Corrupted(_)) => true,
        DatabaseError::Storage(StorageError::Io(error)) => {
            matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;

    #[test]
    fn an_empty_truncated_or_missing_database_is_never_replaced_by_a_new_one() {
        let folder = tempfile::tempdir().unwrap();
        Store::open(folder.path()).unwrap().set_quarantine("w", true).unwrap();
        let file = folder.path().join(DATABASE);
        let whole = fs::read(&file).unwrap();
        let refuses = |case: &str| {
            // A service manager tries again, which must not succeed either.
            for _ in 0..2 {
                let error = Store::open(folder.path()).unwrap_err();
                assert!(matches!(error, StoreError::DatabaseLost { .. }), "{case}: {error:?}");
                assert!(error.to_string().contains("restore a backup"), "{case}: {error}");
            }
        };
        for length in [0, 1, 8, 9, 100, 320, 4096, 8192, whole.len() / 2] {
            fs::write(&file, &whole[..length]).unwrap();
            refuses(&format!("{length} bytes"));
        }
        fs::remove_file(&file).unwrap();
        refuses("missing");
        fs::write(&file, whole).unwrap();
        assert_eq!(Store::open(folder.path()).unwrap().quarantined().unwrap().len(), 1);
    }
}
