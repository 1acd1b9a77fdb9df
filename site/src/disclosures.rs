//! The disclosure record: an append-only log of everything that leaves the site and depends on its data.
//!
//! Each entry is on disk before the disclosure is sent. The record may therefore list something that never
//! arrived, but it never omits something that did. Run files and statistics are stored once, by digest, in a
//! folder next to it.

pub use super::description::Description;
use platform::{
    files,
    fs::{FileExt, FileId, FileVersion, truncate_appended},
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
};

const FILE: &str = "disclosures.jsonl";
const FOLDER: &str = "disclosures";
/// A longer description is stored once by digest, instead of in every line.
const INLINE_BYTES: usize = 1_024;

/// Kind of information that was disclosed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DisclosureKind {
    /// Column names, classes and sums, for a schema.
    Statistics,
    /// The weights that a run starts from.
    InitialWeights,
    /// Progress reports of a run, whose step counts reveal the number of records, or counts of the records themselves.
    StepCounts,
    /// A model update.
    Update,
    /// Sums over the rows, in answer to a question of an analysis.
    Answer,
    /// Metrics on held-out records.
    Scores,
    /// The fact that a job failed, with the message that was sent.
    Failure,
}

/// One line of the record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Disclosure {
    /// Unix time in seconds.
    pub time: u64,
    /// Address of the coordinator that it was sent to. At a peer, `peers`, or the role and name of one recipient.
    pub coordinator: String,
    /// Id of the run.
    pub run: String,
    /// Round, counted from 0 as in a run's events; absent before the first.
    pub round: Option<u64>,
    /// Kind of information that was disclosed.
    pub kind: DisclosureKind,
    /// Data set, or the ledger name of a custom model.
    pub data: String,
    /// Digest under which the run file is stored.
    pub run_file: Digest,
    /// Public key that signed the run file, if the policy requires a signature.
    pub submitter: Option<String>,
    /// Size of the payload in bytes.
    pub bytes: u64,
    /// Digest of the payload. Statistics are stored under it.
    pub digest: Digest,
    /// Whether secure aggregation hid it from the coordinator.
    pub masked: bool,
    /// ε of the ledger after this release, if this worker added noise to it.
    pub epsilon: Option<f64>,
    /// The δ at which `epsilon` is reported.
    pub delta: Option<f64>,
    /// The failure message as it was sent, or a summary of the scores that were sent.
    pub message: Option<String>,
}

/// One line of the record, with the fields that are newer than [`Disclosure`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DisclosureEntry {
    /// What was sent, when and to whom.
    #[serde(flatten)]
    pub disclosure: Disclosure,
    /// ε of the owner's budget at the time, if the disclosure was charged to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget: Option<f64>,
    /// The largest ε of one further run that the budget still covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    description: Option<Description>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    description_file: Option<Digest>,
}

/// The disclosure record of one worker.
#[derive(Debug)]
pub struct DisclosureLog {
    state_dir: PathBuf,
    /// The open log file. `None` before the first write and after a failed write.
    file: Option<File>,
}

impl DisclosureLog {
    /// Creates a handle to the record in a state directory. Only the process that holds the directory's lock
    /// may append.
    pub fn new(state_dir: &Path) -> Self {
        Self { state_dir: state_dir.to_owned(), file: None }
    }

    /// Path of the record.
    pub fn path(&self) -> PathBuf {
        self.state_dir.join(FILE)
    }

    /// Path of the document that is stored under a digest.
    pub fn document(&self, digest: &Digest) -> PathBuf {
        self.state_dir.join(FOLDER).join(format!("{digest}.json"))
    }

    /// Stores a JSON document durably under its digest, unless it is there.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn store(&self, json: &str) -> io::Result<()> {
        let path = self.document(&Digest::hash(json.as_bytes()));
        if path.exists() {
            return Ok(());
        }
        fs::create_dir_all(self.state_dir.join(FOLDER))?;
        files::sync_folder(&self.state_dir)?;
        files::replace_file(&path, files::SECRET, |out| out.write_all(json.as_bytes()))
    }

    /// Appends a line durably.
    ///
    /// # Errors
    /// If it cannot be written; the disclosure must then not be sent.
    pub fn append(&mut self, disclosure: &Disclosure) -> io::Result<()> {
        self.append_line(disclosure)
    }

    /// Appends a line with its description, and with the total and the remainder of its budget.
    pub(crate) fn append_described(
        &mut self,
        disclosure: Disclosure,
        description: Description,
        budget: Option<(f64, f64)>,
    ) -> io::Result<()> {
        let json = serde_json::to_string(&description)?;
        let (description, description_file) = if json.len() > INLINE_BYTES {
            self.store(&json)?;
            (None, Some(Digest::hash(json.as_bytes())))
        } else {
            (Some(description), None)
        };
        let (budget, remaining) = budget.unzip();
        self.append_line(&DisclosureEntry { disclosure, budget, remaining, description, description_file })
    }

    /// Returns what an entry was computed from, unless a stored document is missing. An entry of an earlier release has
    /// only columns.
    pub fn describe(&self, entry: &DisclosureEntry) -> Option<Description> {
        let read = |digest| fs::read_to_string(self.document(digest)).ok();
        if let Some(digest) = &entry.description_file {
            serde_json::from_str(&read(digest)?).ok()
        } else if entry.description.is_some() {
            entry.description.clone()
        } else if entry.disclosure.kind == DisclosureKind::Statistics {
            Some(Description::from_statistics(
                &serde_json::from_str::<Vec<_>>(&read(&entry.disclosure.digest)?).ok()?,
            ))
        } else {
            Some(Description::from_run_file(
                &serde_json::from_str::<RunSpec>(&read(&entry.disclosure.run_file)?).ok()?,
            ))
        }
    }

    fn append_line(&mut self, entry: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(entry)?;
        line.push(b'\n');
        let mut file = match self.file.take().filter(|file| self.is_current(file)) {
            Some(file) => file,
            None => self.open()?,
        };
        file.write_all(&line)?;
        file.sync_data()?;
        self.file = Some(file);
        Ok(())
    }

    /// Reads the entries, oldest first. An incomplete last line is skipped, because nothing was sent for it.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. An individual item fails if its line is corrupt.
    pub fn read(&self) -> io::Result<impl Iterator<Item = io::Result<Disclosure>> + use<>> {
        Ok(self.entries()?.map(|entry| entry.map(|entry| entry.disclosure)))
    }

    /// Like [`Self::read`], with all fields.
    ///
    /// # Errors
    /// The same as for [`Self::read`].
    pub fn entries(&self) -> io::Result<impl Iterator<Item = io::Result<DisclosureEntry>> + use<>> {
        let mut reader = match File::open(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            file => Some(BufReader::new(file?)),
        };
        let mut number = 0;
        Ok(std::iter::from_fn(move || {
            let mut line = Vec::new();
            if let Err(error) = reader.as_mut()?.read_until(b'\n', &mut line) {
                reader = None;
                return Some(Err(error));
            }
            number += 1;
            let damaged = |_| io::Error::new(io::ErrorKind::InvalidData, format!("line {number} is damaged"));
            line.ends_with(b"\n").then(|| serde_json::from_slice(&line).map_err(damaged))
        }))
    }

    /// Returns whether an open file is still at the record's path. The owner may have archived or replaced
    /// it.
    fn is_current(&self, file: &File) -> bool {
        FileVersion::read(&self.path())
            .is_ok_and(|found| FileId::from_file(file).is_ok_and(|open| open == found.id()))
    }

    /// Opens the file for appending, and cuts off a line that a crash or a full disk left incomplete.
    fn open(&self) -> io::Result<File> {
        let file = platform::access::open_for_appending(&self.path(), files::SECRET)?;
        let mut length = file.metadata()?.len();
        let mut last = [0];
        while length > 0 {
            file.read_exact_at(&mut last, length - 1)?;
            if last == *b"\n" {
                break;
            }
            length -= 1;
        }
        truncate_appended(&file, &self.path(), length)?;
        files::sync_folder(&self.state_dir)?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(round: u64) -> Disclosure {
        Disclosure {
            time: 1,
            coordinator: "https://coordinator:7077".into(),
            run: "r-1".into(),
            round: Some(round),
            kind: DisclosureKind::Update,
            data: "ward".into(),
            run_file: Digest::hash(b"{}"),
            submitter: None,
            bytes: 8,
            digest: Digest::hash(b"payload"),
            masked: false,
            epsilon: None,
            delta: None,
            message: None,
        }
    }

    fn rounds(log: &DisclosureLog) -> Vec<u64> {
        log.read().unwrap().map(|line| line.unwrap().round.unwrap()).collect()
    }

    #[test]
    fn a_crash_in_the_middle_of_a_line_loses_no_other_line() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = DisclosureLog::new(folder.path());
        assert!(rounds(&log).is_empty());
        log.append(&update(1)).unwrap();
        log.append(&update(2)).unwrap();
        let whole = fs::read(log.path()).unwrap();
        for cut in [1, whole.len() / 2, whole.len() / 2 + 1, whole.len() - 1] {
            fs::write(log.path(), &whole[..cut]).unwrap();
            let mut log = DisclosureLog::new(folder.path());
            let mut expected = if cut < whole.len() / 2 { vec![] } else { vec![1] };
            assert_eq!(rounds(&log), expected);
            log.append(&update(3)).unwrap();
            expected.push(3);
            assert_eq!(rounds(&log), expected);
        }
    }

    #[test]
    fn a_damaged_line_is_named_and_the_rest_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = DisclosureLog::new(folder.path());
        fs::write(log.path(), "nonsense\n").unwrap();
        log.append(&update(1)).unwrap();
        let lines: Vec<_> = log.read().unwrap().map(|line| line.map_err(|error| error.to_string())).collect();
        assert_eq!(lines, [Err("line 1 is damaged".to_owned()), Ok(update(1))]);
    }

    #[test]
    fn a_record_that_was_moved_or_replaced_loses_no_line() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = DisclosureLog::new(folder.path());
        log.append(&update(1)).unwrap();
        fs::rename(log.path(), folder.path().join("archive")).unwrap();
        log.append(&update(2)).unwrap();
        assert_eq!(rounds(&log), [2]);
        fs::copy(log.path(), folder.path().join("copy")).unwrap();
        fs::rename(folder.path().join("copy"), log.path()).unwrap();
        log.append(&update(3)).unwrap();
        assert_eq!(rounds(&log), [2, 3]);
    }
}
