//! Placeholders for stored runs that cannot be loaded, so that no run prevents the coordinator from starting.
//!
//! A placeholder is a failed run without a model, which can be listed and deleted. It is never saved, and it protects
//! the run's vector files. The run therefore continues at the first start that can load it.

use crate::store::{RunRecord, StoredRunState, run_number};
use causes::{Code, Message};
use proto::digest::Digest;
use spec::RunSpec;

/// The name of a placeholder's data set, model and algorithm.
pub(crate) const UNKNOWN: &str = "unknown";

impl RunRecord {
    /// Returns whether this record stands for a run that cannot be loaded.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.spec.data.name == UNKNOWN && self.state.has_failed_with(Code::RunNotLoaded)
    }

    /// Returns the placeholder of this run.
    pub(crate) fn placeholder(&self, why: &str) -> Self {
        let mut record = empty_placeholder(&self.id, why, self.digests());
        (record.round, record.spec.rounds) = (self.round, self.spec.rounds.max(1));
        record.members.clone_from(&self.members);
        record.history.origin.clone_from(&self.history.origin);
        record
    }
}

/// Returns a placeholder that knows only the id and the vector files of its run.
pub(crate) fn empty_placeholder(id: &str, why: &str, vectors: impl IntoIterator<Item = Digest>) -> RunRecord {
    let text = format!(
        "name = 'run'\nrounds = 1\nmodel = {{ kind = 'flat', parameters = 1 }}\ndata.name = '{UNKNOWN}'"
    );
    let mut spec = RunSpec::from_toml(&text).expect("the run file is a valid constant");
    id.rsplit_once('-').map_or(id, |(name, _)| name).clone_into(&mut spec.name);
    let reason = Message::new(Code::RunNotLoaded).public("problem", why).public("run", id).into_public();
    RunRecord {
        id: id.to_owned(),
        state: StoredRunState::failed(reason),
        versions: (0..).zip(vectors).collect(),
        ..RunRecord::accepted(run_number(id), spec)
    }
}
