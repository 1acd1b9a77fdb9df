//! Keeps a site's personal tensors of the rounds that may become a run's result, and passes those of the result on to a
//! later run.
//!
//! ```text
//! STATE_DIR/runs/RUN.rounds/N            the tensors with which the site evaluated round N
//! STATE_DIR/results/RUN/personal.state   those of the result
//! ```

use super::{ClientStateStore, DurableClientState, StateError};
use crate::model_states::ignore_not_found;
use algorithms::{
    Vectors,
    personal::{OWN, OWN_BUFFERS, PERSONAL},
};
use platform::files;
use proto::v1::CandidateRounds;
use spec::names::RunId;
use std::{fs, io, path::Path};

/// The most rounds without a verdict that are kept, so that a coordinator cannot fill the disk.
const OPEN_ROUNDS_MAX: u64 = 16;

/// Returns the part of a client state that belongs to the site's own model.
pub fn personal_vectors(state: &Vectors) -> Vectors {
    let mut personal = state.clone();
    personal.retain(|name, _| [PERSONAL, OWN, OWN_BUFFERS].contains(&name.as_str()));
    personal
}

/// Deletes the rounds in `folder` that cannot become the result, now that `round` is evaluated.
fn prune(folder: &Path, round: u64, candidates: CandidateRounds) -> io::Result<()> {
    let open = candidates.first_open.clamp(round.saturating_sub(OPEN_ROUNDS_MAX), round)..=round;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let kept = entry.file_name().to_str().and_then(|name| name.parse().ok());
        if !kept.is_some_and(|kept| open.contains(&kept) || candidates.best == Some(kept)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl ClientStateStore {
    /// Stores the personal tensors with which the site evaluates `round`.
    pub fn keep_round(
        &mut self,
        run: &RunId,
        algorithm: &str,
        round: u64,
        candidates: CandidateRounds,
    ) -> Result<(), StateError> {
        let state = personal_vectors(&self.get(run, algorithm, true)?.state);
        let folder = self.rounds_folder(run);
        let prepared = fs::create_dir_all(&folder).and_then(|()| prune(&folder, round, candidates));
        prepared.map_err(|error| StateError::Write { path: folder.clone(), error })?;
        self.write_vectors(&folder.join(round.to_string()), run, algorithm, state)
    }

    /// Returns what [`Self::keep_round`] has stored, and deletes the other rounds of the finished run.
    pub fn select_round(
        &self,
        run: &RunId,
        algorithm: &str,
        round: u64,
    ) -> Result<Option<Vectors>, StateError> {
        let folder = self.rounds_folder(run);
        let pruned =
            ignore_not_found(prune(&folder, round, CandidateRounds { best: None, first_open: round }));
        pruned.map_err(|error| StateError::Write { path: folder.clone(), error })?;
        Ok(self.read_file(folder.join(round.to_string()), run, algorithm)?.map(|kept| kept.state))
    }

    /// Stores the personal tensors of a run's result.
    pub fn keep_result(&self, run: &RunId, algorithm: &str, state: &Vectors) -> Result<(), StateError> {
        self.write_vectors(&self.results().personal_state(run), run, algorithm, personal_vectors(state))
    }

    /// Returns the personal tensors of a finished run's result. Before 0.2.0, they were only in its archived state.
    pub fn result_of(&self, run: &RunId, algorithm: &str) -> Result<Option<Vectors>, StateError> {
        let [_, archived] = self.files(run);
        let kept = match self.read_file(self.results().personal_state(run), run, algorithm)? {
            None => self.read_file(archived, run, algorithm)?,
            kept => kept,
        };
        Ok(kept.map(|kept| personal_vectors(&kept.state)))
    }

    fn write_vectors(
        &self,
        path: &Path,
        run: &RunId,
        algorithm: &str,
        state: Vectors,
    ) -> Result<(), StateError> {
        let (owner, durable) =
            (self.owner(run, algorithm), DurableClientState { state, ..Default::default() });
        files::replace_file(path, files::SECRET, |out| super::file::write(out, &owner, &durable))
            .map_err(|error| StateError::Write { path: path.to_owned(), error })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::vectors, *};

    #[test]
    fn only_the_rounds_that_may_become_the_result_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let run: RunId = "r-1".parse().unwrap();
        let open = || ClientStateStore::open(dir.path(), &"w".parse().unwrap()).unwrap();
        let mut states = open();
        let folder = states.rounds_folder(&run);
        let kept = || {
            let names = fs::read_dir(&folder).unwrap().map(|file| file.unwrap().file_name());
            let mut rounds: Vec<u64> = names.map(|name| name.to_str().unwrap().parse().unwrap()).collect();
            rounds.sort_unstable();
            rounds
        };
        for round in 0..40 {
            let state = &mut states.get(&run, "scaffold", true).unwrap().state;
            *state = vectors(OWN, round as f32).into_iter().chain(vectors("c", 1.0)).collect();
            let first_open = if round < 10 { round } else { 0 };
            states
                .keep_round(&run, "scaffold", round, CandidateRounds { best: Some(3), first_open })
                .unwrap();
            assert!(round != 9 || kept() == [3, 9]);
        }
        assert_eq!(kept(), [3].into_iter().chain(23..40).collect::<Vec<_>>());
        drop(states);
        let mut states = open();
        assert_eq!(states.select_round(&run, "scaffold", 3).unwrap(), Some(vectors(OWN, 3.0)));
        assert_eq!(kept(), [3]);
        states.forget(&run).unwrap();
        assert!(!folder.exists());
        assert_eq!(states.select_round(&run, "scaffold", 3).unwrap(), None);
    }
}
