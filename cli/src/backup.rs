//! `starling backup`: a copy of all that a working coordinator keeps.
//!
//! Vectors are named by their content, so that only new ones travel. The database comes last and is renamed into its
//! place: an interrupted backup leaves the one before.

use crate::{
    client::{Operator, Remote},
    exit::{Code, Failure},
    output, table,
};
use proto::{
    digest::Digest,
    v1::{BackupFile, BackupPart, BackupRequest, backup_part::Body},
};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;
use tonic::Streaming;

const DATABASE: &str = "starling.redb";

/// Copies all that a coordinator keeps, while it works
///
/// The copy is a data directory: a coordinator with it as `data_dir` goes on from there. A second backup to the same
/// folder fetches what is new. It holds models and the digests of tokens, so keep it as you keep the original. Files
/// of a working coordinator must not be copied by other means, unless by a snapshot of the whole volume. JSON: an
/// object with folder, runs, vectors, new_vectors, bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The folder of the copy; made if there is none
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    remote: Remote,
}

/// Makes or renews the copy.
pub(crate) async fn main(args: &Args) -> Result<(), Failure> {
    let vectors = args.to.join("vectors");
    let database = args.to.join(DATABASE);
    let failed = |error: io::Error| Failure::new(Code::Create, format!("{}: {error}", args.to.display()));
    if args.to.join("holder").exists() {
        let text =
            format!("{} is the data directory of a coordinator; choose another folder", args.to.display());
        return Err(Failure::new(Code::Create, text));
    }
    let is_other =
        args.to.exists() && !database.exists() && fs::read_dir(&args.to).map_err(failed)?.next().is_some();
    if is_other && !vectors.exists() {
        let text = format!("{} is not empty and holds no backup; choose another folder", args.to.display());
        return Err(Failure::new(Code::Create, text));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&vectors).map_err(failed)?;
    let known = digests(&vectors).map_err(failed)?;
    let request = BackupRequest { vectors: known.iter().map(|digest| digest.0.to_vec()).collect() };
    let mut operator = Operator::connect(&args.remote.target).await?;
    let mut parts = operator.back_up(request).await?;
    let mut copy = Copy { folder: &args.to, file: None, needed: BTreeSet::new(), runs: 0, new: 0, bytes: 0 };
    while !copy.take(next(&operator, &mut parts).await?).map_err(failed)? {}
    // Only now nobody needs them.
    for digest in known.difference(&copy.needed) {
        fs::remove_file(vectors.join(digest.to_string())).map_err(failed)?;
    }
    let Copy { needed, runs, new, bytes, .. } = copy;
    if args.remote.json {
        return output::line(json!({
            "folder": args.to, "runs": runs, "vectors": needed.len(), "new_vectors": new, "bytes": bytes,
        }));
    }
    let size = table::bytes(bytes);
    output::line(format!(
        "{} and {}, {new} of them new, in {} ({size} fetched); a coordinator with it as `data_dir` \
         goes on from there",
        table::things(runs as usize, "run"),
        table::things(needed.len(), "vector"),
        args.to.display()
    ))
}

async fn next(operator: &Operator, parts: &mut Streaming<BackupPart>) -> Result<Body, Failure> {
    let part = parts.message().await.map_err(|status| operator.failure(&status))?;
    let body = part.and_then(|part| part.body);
    body.ok_or_else(|| Failure::new(Code::Unavailable, "the coordinator ended before the backup was whole"))
}

/// The vectors that a folder has. Half written ones have other names.
fn digests(folder: &Path) -> io::Result<BTreeSet<Digest>> {
    let names = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.file_name()));
    names
        .map(|name| name.map(|name| name.to_str().and_then(|name| name.parse().ok())))
        .filter_map(Result::transpose)
        .collect()
}

/// A copy that is being written.
struct Copy<'a> {
    folder: &'a Path,
    /// The file that is coming, and the digest of what is there of it.
    file: Option<(BackupFile, NamedTempFile, blake3::Hasher)>,
    needed: BTreeSet<Digest>,
    runs: u64,
    new: usize,
    bytes: u64,
}

impl Copy<'_> {
    /// Takes the next part; whether it was the last.
    fn take(&mut self, part: Body) -> io::Result<bool> {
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
                let (_, to, hasher) =
                    self.file.as_mut().ok_or_else(|| io::Error::other("data of no file"))?;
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

    /// Puts the file that has come into its place.
    fn finish(&mut self) -> io::Result<()> {
        let Some((BackupFile { name, length }, file, hasher)) = self.file.take() else { return Ok(()) };
        let folder = file.path().parent().unwrap_or(self.folder).to_owned();
        if file.as_file().metadata()?.len() != length {
            return Err(io::Error::other(format!("{name} is not whole")));
        }
        if name != DATABASE {
            // Also keeps a name from leading out of the folder.
            let digest: Digest = name.parse().map_err(io::Error::other)?;
            if digest.0 != *hasher.finalize().as_bytes() {
                output::note(format!(
                    "vector {digest} is damaged at the coordinator: its run is not whole in the copy"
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
