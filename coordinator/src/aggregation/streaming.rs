//! Closes a round of an elementwise algorithm by streaming from the old vector files to new ones.
//!
//! Only the round's sum and two slices of each vector are in memory. One slice is hashed and written while the next is
//! read and updated. The sum and the old files are not modified, so a failed attempt can be repeated.

use super::closing::{ClosingRound, advance_record, step_server};
use crate::store::{BlobStore, RunRecord, SliceReader, SliceWriter, StoreError};
use algorithms::{Vectors, compress::DOWNLOAD_ENCODING, fold::Accumulator};
use proto::limits::CHUNK_BYTES;
use rayon::prelude::*;
use std::{collections::BTreeMap, sync::Arc};

/// The number of elements in a slice, which is four chunks of a file.
const SLICE: usize = CHUNK_BYTES;

/// Stores the same vectors and advances the record in the same way as [`super::closing::close_round`].
///
/// # Errors
/// Fails if a vector cannot be read or written. The record is then unchanged.
pub(crate) fn close_streaming(
    blobs: &BlobStore,
    record: &mut RunRecord,
    sum: &Accumulator,
    closing: &ClosingRound<'_>,
) -> Result<(), StoreError> {
    let length = sum.length();
    let mut readers = BTreeMap::new();
    for (name, digest) in record.vectors.iter().filter(|(name, _)| *name != DOWNLOAD_ENCODING) {
        readers.insert(name, SliceReader::open(blobs, *digest)?);
    }
    let step = |start: usize| {
        let range = start..length.min(start + SLICE);
        let mut server = Vectors::new();
        for (name, reader) in &readers {
            server.insert((*name).clone(), Arc::new(reader.read(range.clone())?));
        }
        let means = Vectors::from([(sum.fold().into.to_owned(), Arc::new(sum.mean_of(range)))]);
        step_server(&record.spec, &mut server, &means, closing);
        Ok::<_, StoreError>(server)
    };
    // The step may add vectors, so the first slice determines which files are written.
    let mut slice = step(0)?;
    let mut lengths = BTreeMap::new();
    let mut writers = Vec::new();
    for name in slice.keys() {
        let format = record.spec.download.filter(|_| name == DOWNLOAD_ENCODING);
        let length = format.map_or(length, |format| format.words(length));
        lengths.insert(name.clone(), length as u64);
        writers.push((name.clone(), SliceWriter::create(blobs, length)?));
    }
    let mut write =
        |slice: &Vectors| writers.par_iter_mut().try_for_each(|(name, writer)| writer.append(&slice[name]));
    for start in (SLICE..length).step_by(SLICE) {
        let (written, next) = rayon::join(|| write(&slice), || step(start));
        slice = written.and(next)?;
    }
    write(&slice)?;
    let digests =
        blobs.collect_digests(writers.into_iter().map(|(name, writer)| Ok((name, writer.finish()?))))?;
    advance_record(record, closing, lengths, digests);
    Ok(())
}

/// Returns whether a run's vectors are worth streaming, and can all be divided into the same slices. Model buffers
/// cannot.
pub(crate) fn can_stream(record: &RunRecord) -> bool {
    record.length > SLICE as u64 && record.lengths.keys().all(|name| name == DOWNLOAD_ENCODING)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregation::closing::{close_round, digests};
    use algorithms::{
        Algorithm, MODEL, RoundMetadata,
        fold::{UploadMetadata, accumulators},
        initial_server_state,
        rules::RULES,
    };
    use spec::RunSpec;
    use std::{convert::Infallible, fs};

    const LENGTH: usize = 2 * SLICE + 301;

    /// A run whose vectors are both on disk and in memory.
    struct MirroredRun {
        folder: tempfile::TempDir,
        blobs: BlobStore,
        algorithm: Box<dyn Algorithm>,
        record: RunRecord,
        server: Vectors,
    }

    impl MirroredRun {
        fn new(keys: &str) -> Self {
            let text = format!("name='r'\nrounds=9\nmodel.kind='linear'\ndata.name='d'\n{keys}");
            let spec = RunSpec::from_toml(&text).unwrap();
            let folder = tempfile::tempdir().unwrap();
            let blobs = BlobStore::open(folder.path().to_owned()).unwrap();
            let algorithm = spec.make_algorithm().unwrap();
            let model = Arc::new((0..LENGTH).map(|at| (at as f32).sin()).collect());
            let server = initial_server_state(algorithm.as_ref(), model);
            let vectors = blobs.put_all(&server).unwrap();
            let record = RunRecord { length: LENGTH as u64, vectors, ..RunRecord::accepted(1, spec) };
            Self { folder, blobs, algorithm, record, server }
        }

        /// Closes a round in both ways and compares the results.
        fn close(&mut self) -> Result<(), StoreError> {
            let algorithm = self.algorithm.as_ref();
            let mut sum = accumulators(algorithm, LENGTH).remove(0);
            sum.accumulate(&self.server[MODEL], &UploadMetadata { examples: 3, steps: 2, lr: 0.1 });
            let facts = RoundMetadata { included: 1, population: 3, population_before: 2 };
            let closing =
                ClosingRound { algorithm, round: self.record.round, facts, population: 3, counted: &[] };
            let mut expected = self.record.clone();
            assert!(can_stream(&self.record));
            close_streaming(&self.blobs, &mut self.record, &sum, &closing)?;
            let means = Vectors::from([(sum.fold().into.to_owned(), Arc::new(sum.mean().unwrap()))]);
            let name = |server: &Vectors| Ok::<_, Infallible>(digests(server));
            let Ok(()) = close_round(&mut expected, &mut self.server, &means, &closing, name);
            assert_eq!(self.record, expected);
            for digest in self.record.digests() {
                assert_eq!(proto::digest::Digest::hash_vector(&self.blobs.get(digest, Vec::new)?), digest);
            }
            self.blobs.mark_referenced(&self.record.digests());
            self.blobs.retain(&self.record.digests())
        }
    }

    #[test]
    #[ignore = "slow: writes large vectors for many algorithms"]
    fn every_elementwise_algorithm_streams_to_the_same_bits() {
        for rule in RULES.iter().filter(|rule| (rule.make)(&(rule.defaults)()).unwrap().is_elementwise()) {
            let mut run = MirroredRun::new(&format!("algorithm.kind='{}'", rule.name));
            (0..2).for_each(|_| run.close().unwrap());
        }
    }

    #[test]
    fn streaming_does_not_change_compressed_downloads_or_averaged_models() {
        for kind in ["bf16", "int8", "int4"] {
            let mut run = MirroredRun::new(&format!("download.kind='{kind}'\naverage.swa.start=1"));
            (0..3).for_each(|_| run.close().unwrap());
        }
    }

    #[test]
    fn a_damaged_file_fails_the_attempt_and_leaves_nothing_behind() {
        let mut run = MirroredRun::new("");
        let path = run.folder.path().join(run.record.vectors[MODEL].to_string());
        let intact = fs::read(&path).unwrap();
        let mut damaged = intact.clone();
        damaged[4 * LENGTH - 1] ^= 1;
        fs::write(&path, damaged).unwrap();
        for symptom in ["damaged at byte", "its digest is"] {
            let error = run.close().unwrap_err().to_string();
            assert!(error.contains(symptom), "{error}");
            assert_eq!((run.record.round, fs::read_dir(run.folder.path()).unwrap().count()), (0, 1));
            run.blobs = BlobStore::open(run.folder.path().to_owned()).unwrap();
        }
        fs::write(&path, intact).unwrap();
        run.close().unwrap();
    }
}
