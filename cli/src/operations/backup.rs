//! `starling backup`: copies the state of a running coordinator.
//!
//! Vectors are content-addressed, so only new ones are transferred. The database is transferred last and
//! renamed into place, so an interrupted backup leaves the previous one intact.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use platform::files;
use proto::{
    digest::Digest,
    v1::{BackupFile, BackupPart, BackupRequest, backup_part::Body},
};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;
use tonic::Streaming;

const DATABASE: &str = "starling.redb";

/// Backs up the state of a running coordinator.
///
/// The backup is a data directory. To restore it, start a coordinator with the backup as `data_dir`. Later
/// backups to the same folder are incremental. A backup contains models and token digests, so protect it like
/// the original. Do not copy a running coordinator's files in any other way, except with a snapshot of the
/// whole volume. After a restore, private runs wait for the sites: see `starling privacy ledger reconcile`.
///
/// Exits with 65 if the coordinator has lost a vector. The rest of the backup is still written.
///
/// JSON fields: folder, runs, vectors, new_vectors, missing_vectors, bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Backup folder, created if it does not exist
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Creates or updates the backup.
pub(crate) async fn main(args: &BackupArgs) -> Result<(), CommandError> {
    let vectors = args.to.join("vectors");
    let database = args.to.join(DATABASE);
    let failed =
        |error: io::Error| CommandError::new(FailureCode::Create, format!("{}: {error}", args.to.display()));
    if args.to.join("holder").exists() {
        let text =
            format!("{} is the data directory of a coordinator; choose another folder", args.to.display());
        return Err(CommandError::new(FailureCode::Create, text));
    }
    let is_other =
        args.to.exists() && !database.exists() && fs::read_dir(&args.to).map_err(failed)?.next().is_some();
    if is_other && !vectors.exists() {
        let text = format!("{} is not empty and holds no backup; choose another folder", args.to.display());
        return Err(CommandError::new(FailureCode::Create, text));
    }
    platform::access::create_private_folder(&vectors).map_err(failed)?;
    let known = digests(&vectors).map_err(failed)?;
    let request = BackupRequest { vectors: known.iter().map(|digest| digest.0.to_vec()).collect() };
    let mut operator = OperatorConnection::connect(&args.remote.target).await?;
    let mut parts = operator.back_up(request).await?;
    let mut copy =
        BackupWriter { folder: &args.to, file: None, needed: BTreeSet::new(), runs: 0, new: 0, bytes: 0 };
    while !copy.write_part(next(&operator, &mut parts).await?).map_err(failed)? {}
    // Old vectors can only be removed once the new database is in place.
    for digest in known.difference(&copy.needed) {
        fs::remove_file(vectors.join(digest.to_string())).map_err(failed)?;
    }
    let BackupWriter { needed, runs, new, bytes, .. } = copy;
    let missing = &needed - &digests(&vectors).map_err(failed)?;
    let saved = needed.len() - missing.len();
    for digest in &missing {
        output::note(format!(
            "the backup lacks vector {digest}, whose file is missing or damaged at the coordinator; keep any \
             older backup that has it"
        ));
    }
    let outcome = match missing.len() {
        0 => Ok(()),
        count => Err(CommandError::new(
            FailureCode::Data,
            format!(
                "the backup is incomplete: it lacks {}; restore the files, or delete the runs that the coordinator's log names",
                table::pluralise(count, "vector")
            ),
        )),
    };
    if args.remote.json {
        let report = json!({
            "folder": args.to, "runs": runs, "vectors": needed.len(), "new_vectors": new,
            "missing_vectors": missing.len(), "bytes": bytes,
        });
        return output::line(report).and(outcome);
    }
    let size = table::bytes(bytes);
    output::line(format!(
        "{} and {}, {new} of them new, in {} ({size} fetched); to restore, start a coordinator with this \
         folder as `data_dir`, or pass it to `starling store migrate --from`",
        table::pluralise(runs as usize, "run"),
        table::pluralise(saved, "vector"),
        args.to.display()
    ))
    .and(outcome)
}

async fn next(
    operator: &OperatorConnection,
    parts: &mut Streaming<BackupPart>,
) -> Result<Body, CommandError> {
    let part = parts.message().await.map_err(|status| operator.failure(&status))?;
    let body = part.and_then(|part| part.body);
    body.ok_or_else(|| {
        CommandError::new(
            FailureCode::Unavailable,
            "the coordinator closed the connection before the \
        backup was complete",
        )
    })
}

/// Returns the digests of the complete vectors in a folder. Partial files have other names and are skipped.
fn digests(folder: &Path) -> io::Result<BTreeSet<Digest>> {
    let names = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.file_name()));
    names
        .map(|name| name.map(|name| name.to_str().and_then(|name| name.parse().ok())))
        .filter_map(Result::transpose)
        .collect()
}

/// A backup in progress.
struct BackupWriter<'a> {
    folder: &'a Path,
    /// The file being received, with the running hash of its contents.
    file: Option<(BackupFile, NamedTempFile, blake3::Hasher)>,
    needed: BTreeSet<Digest>,
    runs: u64,
    new: usize,
    bytes: u64,
}

impl BackupWriter<'_> {
    /// Writes the next part of the stream. Returns true if it was the last part.
    fn write_part(&mut self, part: Body) -> io::Result<bool> {
        match part {
            Body::Start(start) => {
                self.runs = start.runs;
                let vectors = start.vectors.iter().map(|digest| Digest::from_bytes(digest));
                self.needed = vectors.collect::<Result<_, _>>().map_err(io::Error::other)?;
            }
            Body::File(file) => {
                self.finish()?;
                let to =
                    if file.name == DATABASE { self.folder.to_owned() } else { self.folder.join("vectors") };
                self.file =
                    Some((file, NamedTempFile::with_suffix_in(".partial", to)?, blake3::Hasher::new()));
            }
            Body::Data(bytes) => {
                let (_, to, hasher) = self
                    .file
                    .as_mut()
                    .ok_or_else(|| io::Error::other("received data before a file header"))?;
                hasher.update(&bytes);
                self.bytes += bytes.len() as u64;
                to.write_all(&bytes)?;
            }
            Body::Done(_) => {
                self.finish()?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Verifies the received file and renames it into place.
    fn finish(&mut self) -> io::Result<()> {
        let Some((BackupFile { name, length }, file, hasher)) = self.file.take() else { return Ok(()) };
        let folder = file.path().parent().unwrap_or(self.folder).to_owned();
        if file.as_file().metadata()?.len() != length {
            return Err(io::Error::other(format!("{name} is incomplete")));
        }
        if name != DATABASE {
            // Parsing the name as a digest also prevents path traversal.
            let digest: Digest = name.parse().map_err(io::Error::other)?;
            if digest.0 != *hasher.finalize().as_bytes() {
                output::note(format!(
                    "vector {digest} is damaged at the coordinator: its run is incomplete in the backup"
                ));
                return Ok(());
            }
            self.new += 1;
        }
        file.as_file().sync_all()?;
        file.persist(folder.join(name)).map_err(|error| error.error)?;
        files::sync_folder(&folder)
    }
}
