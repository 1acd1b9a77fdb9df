//! Training a run again without one of its workers: from which round on, and with what.
//!
//! Only that takes a worker out of a model: rounds that follow without it, steps uphill on its data, and projections of
//! such steps leave what it has in common with others. So the run begins again with the newest state that is older than
//! the worker's first counted round. Client states of the others begin anew, too, since they have followed models that
//! the worker has shaped; so do server vectors that are the mean of client states.

use crate::store::{History, Replaced, RunRecord, Selected, StoreError, Stored};
use algorithms::{Vectors, evaluation::Selection};
use proto::{
    digest::Digest,
    spec::{RunSpec, SpecError},
};
use std::collections::{BTreeMap, BTreeSet};

/// Longest name of a run.
const NAME_MAX: usize = 48;

/// Why a run is not trained again without a worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RetrainError {
    /// Nothing of the worker is in the run.
    #[error("`{worker}` was never counted in run `{run}`{known}; there is nothing to train again")]
    NeverCounted { run: String, worker: String, known: String },
    /// Another run has taken its place.
    #[error("run `{run}` was trained again as run `{by}`, which has taken its place; name that one")]
    Replaced { run: String, by: String },
    /// Another run does that already.
    #[error(
        "run `{run}` is trained again without `{worker}` already, as run `{by}`; `starling run watch {by}` shows it"
    )]
    UnderWay { run: String, worker: String, by: String },
    /// The run takes the place of another one, which is not over yet.
    #[error(
        "run `{run}` takes the place of run `{of}` and is not done; wait for its end (`starling run watch {run}`), or \
         cancel it and name `{of}`"
    )]
    NotDone { run: String, of: String },
    /// Nobody would be left to train it.
    #[error(
        "run `{run}` needs {needed} updates in each round (`cohort.min_updates`), and without `{worker}` it has {left} \
         workers; submit the run file with a smaller number instead"
    )]
    TooFew { run: String, worker: String, needed: usize, left: usize },
    /// The worker is in the model that the run began with.
    #[error(
        "run `{run}` began with the model of run `{origin}`, which has counted `{worker}`; train that one again first, \
         then begin this one anew with its model: `starling run submit FILE --from RUN`"
    )]
    Inherited { run: String, worker: String, origin: String },
    /// The run has no model yet.
    #[error("run `{run}` has no model yet; `starling run cancel {run}` ends it")]
    NoModel { run: String },
    /// The difference of two sums is an update.
    #[error(
        "run `{run}` hides single updates, and trained again without `{worker}` it would show those of `{worker}`; submit \
         the run file as a new run with another `seed` instead"
    )]
    Hidden { run: String, worker: String },
    /// The run still pays.
    #[error(
        "run `{run}` is private and under way, and its rounds are paid for; end it first with `starling run cancel {run}`"
    )]
    Paying { run: String },
    /// An older version has not kept the first weights.
    #[error(
        "run `{run}` began with given weights, and the version of starling that began it has not kept them; submit the \
         run file with the same `--weights` instead"
    )]
    NoFirstWeights { run: String },
}

/// How a run is trained again without a worker.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Retraining<'a> {
    record: &'a RunRecord,
    worker: &'a str,
    /// First and last round that counted the worker; `None`: the run does not tell who took part.
    pub(crate) counted: Option<(u64, u64)>,
    /// Rounds of the old run that stay as they were.
    pub(crate) from: u64,
}

/// Weights that the first round begins with.
#[derive(Debug, PartialEq)]
pub(crate) enum Beginning {
    /// Weights that follow from the run file, or that another worker gives.
    Own,
    /// Weights of the old run: its record as it was then.
    Kept(Box<RunRecord>),
}

impl<'a> Retraining<'a> {
    /// Decides whether and from where `record` is trained again. `runs`: all that the coordinator knows.
    pub(crate) fn plan(
        runs: &[RunRecord],
        record: &'a RunRecord,
        worker: &'a str,
    ) -> Result<Self, RetrainError> {
        let run = record.id.clone();
        let name = worker.to_owned();
        if let Some(by) = &record.history.replaced_by {
            return Err(RetrainError::Replaced { run, by: by.clone() });
        }
        if let Some(other) = replacement(runs, &record.id) {
            let replaced = other.history.replaces.as_ref().map(|replaced| replaced.worker.clone());
            let worker = replaced.unwrap_or_default();
            return Err(RetrainError::UnderWay { run, worker, by: other.id.clone() });
        }
        let is_done = matches!(record.state, Stored::Finished { .. } | Stored::Exhausted { .. });
        if let Some(replaced) = record.history.replaces.as_ref().filter(|_| !is_done) {
            return Err(RetrainError::NotDone { run, of: replaced.run.clone() });
        }
        if record.spec.secure.is_some() {
            return Err(RetrainError::Hidden { run, worker: name });
        }
        if !record.has_model() {
            return Err(RetrainError::NoModel { run });
        }
        if let Some(origin) = heirloom(runs, record, worker) {
            return Err(RetrainError::Inherited { run, worker: name, origin });
        }
        let is_private = record.spec.privacy.is_some();
        let is_founder = record.history.founders.contains(worker);
        let as_founder = is_founder.then_some(0);
        // A private run may keep secret who was counted, not who was ever in a draw.
        let first = if is_private {
            record.members.contains(worker).then_some(0)
        } else {
            record.first_counted(worker).or(as_founder)
        };
        let Some(first) = first else {
            return Err(RetrainError::NeverCounted { run, worker: name, known: known(record) });
        };
        if is_private && !record.has_ended() {
            return Err(RetrainError::Paying { run });
        }
        let older = record.history.kept.range(..=first).next_back();
        let from = older.filter(|_| !is_founder).map_or(0, |(rounds, _)| *rounds);
        if from == 0 && record.is_given && !record.history.kept.contains_key(&0) {
            return Err(RetrainError::NoFirstWeights { run });
        }
        let needed = record.spec.cohort.min_updates;
        let left = others(record, worker);
        if left < needed {
            return Err(RetrainError::TooFew { run, worker: name, needed, left });
        }
        let last = record.committed.get(worker).copied().unwrap_or(first);
        let counted = (!is_private).then_some((first, last.max(first)));
        Ok(Self { record, worker, counted, from })
    }

    /// The run file of the new run. The schema of the data is asked for anew if the worker's are in it.
    pub(crate) fn spec(&self) -> RunSpec {
        let mut spec = self.record.spec.clone();
        let name = format!("{}-without-{}", spec.name, self.worker);
        if name.len() <= NAME_MAX {
            spec.name = name;
        }
        // The first round must not wait for the one that has left.
        spec.cohort.min_workers = spec.cohort.min_workers.min(self.others()).max(1);
        if self.is_founder() && spec.external().is_none() {
            spec.data.schema = None;
        }
        spec
    }

    /// First weights of a run that begins with its first round.
    pub(crate) fn beginning(&self) -> Beginning {
        let kept = self.record.history.kept.get(&0).filter(|_| !self.is_founder());
        kept.map_or(Beginning::Own, |first| {
            let record = RunRecord { vectors: first.vectors.clone(), ..self.record.clone() };
            Beginning::Kept(Box::new(record))
        })
    }

    /// The new run's record, which goes on after [`Self::from`] rounds. `fresh` has the server's vectors as they are
    /// before a first round; `put` writes those that begin anew.
    pub(crate) fn record(
        &self,
        number: u64,
        fresh: Vectors,
        put: impl FnOnce(&Vectors) -> Result<BTreeMap<String, Digest>, StoreError>,
    ) -> Result<RunRecord, RecordError> {
        let old = self.record;
        let from = self.from;
        let state = old.history.kept.get(&from).cloned().unwrap_or_default();
        let spec = self.spec();
        let mirrored = spec.make_algorithm()?.mirrored();
        let anew: Vectors = fresh.into_iter().filter(|(name, _)| mirrored.contains(&name.as_str())).collect();
        let mut vectors = state.vectors;
        vectors.extend(put(&anew)?);
        // Earlier rounds are not looked at again: the best one is one of those that follow.
        let selection = Selection::from_round(from);
        let selected = if spec.criteria().is_some() {
            Selected { selection, ..Selected::default() }
        } else {
            Selected::default()
        };
        let accepted = RunRecord::accepted(number, spec.clone());
        Ok(RunRecord {
            // Unlike a run file that somebody brings, this one may name the parts of its model.
            spec,
            tensors: old.tensors.clone(),
            length: old.length,
            lengths: state.lengths,
            file: old.file.clone(),
            is_given: old.is_given,
            round: from,
            vectors,
            selected,
            ..accepted
        })
    }

    /// The past that the new run has in common with the old one.
    pub(crate) fn history(&self, keep: bool) -> History {
        let old = &self.record.history;
        let from = self.from;
        let mut without = old.without.clone();
        without.insert(self.worker.to_owned());
        let kept = old.kept.range(..=from).map(|(rounds, state)| (*rounds, state.clone())).collect();
        History {
            first: old
                .first
                .iter()
                .filter(|(_, first)| **first < from)
                .map(|(worker, first)| (worker.clone(), *first))
                .collect(),
            kept: if self.is_founder() { BTreeMap::new() } else { kept },
            founders: if self.is_founder() { BTreeSet::new() } else { old.founders.clone() },
            origin: old.origin.clone(),
            without,
            awaited: self.workers(),
            replaces: Some(Replaced {
                run: self.record.id.clone(),
                worker: self.worker.to_owned(),
                from,
                keep,
            }),
            replaced_by: None,
        }
    }

    /// Vectors that the worker is in, or may be in: they go once the new run is done.
    pub(crate) fn stale(&self) -> BTreeSet<Digest> {
        self.record.vectors_since(self.from)
    }

    /// Number of workers that the old run knew besides this one.
    pub(crate) fn others(&self) -> usize {
        others(self.record, self.worker)
    }

    /// Names of the other workers. The first round waits for them: with others the new run would have another model than
    /// if the worker had never been there.
    pub(crate) fn workers(&self) -> BTreeSet<String> {
        self.record.members.iter().filter(|member| *member != self.worker).cloned().collect()
    }

    /// Everything that remembers the worker all the same, a sentence each.
    pub(crate) fn remains(&self, runs: &[RunRecord], keep: bool) -> Vec<String> {
        let run = &self.record.id;
        let worker = self.worker;
        let mut remains = vec![
            format!("models of {run} that were exported, or that workers have fetched"),
            format!("the log and the metrics of {run}: names, counts, losses"),
            "backups of the coordinator".to_owned(),
        ];
        if self.record.spec.personal.is_some() {
            remains.push(
                "personal models at the other workers, until they have trained in the new run".to_owned(),
            );
        }
        if self.record.spec.make_algorithm().is_ok_and(|algorithm| algorithm.has_client_state()) {
            remains.push(format!(
                "client states of {run} at the other workers, which delete them after 30 days"
            ));
        }
        let heirs = runs.iter().filter(|other| other.history.origin.as_ref() == Some(run));
        remains.extend(heirs.map(|heir| format!("run {}, which began with a model of {run}", heir.id)));
        let others = runs.iter().filter(|other| other.id != *run && other.has_counted(worker));
        remains.extend(others.map(|other| {
            let id = &other.id;
            format!("run {id}, which counted {worker}, too: `starling run forget {id} --worker {worker}`")
        }));
        if self.record.spec.privacy.is_some() {
            remains.push(format!("the privacy that {run} has spent: others may have learnt from it"));
        }
        if keep {
            remains.push(format!(
                "the models of {run}, which are kept: who has them and the new ones can work out {worker}'s data from \
                 the difference"
            ));
        }
        remains
    }

    fn is_founder(&self) -> bool {
        self.record.history.founders.contains(self.worker)
    }
}

/// Number of workers that were ever in a draw, besides one.
fn others(record: &RunRecord, worker: &str) -> usize {
    record.members.iter().filter(|member| *member != worker).count()
}

/// Why the record of a new run cannot be made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// The old run's file is not one that this version takes.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The run that takes the place of another one, unless it was given up.
fn replacement<'a>(runs: &'a [RunRecord], run: &str) -> Option<&'a RunRecord> {
    let is_given_up = |state: &Stored| matches!(state, Stored::Cancelled {} | Stored::Failed { .. });
    runs.iter().find(|other| {
        other.history.replaces.as_ref().is_some_and(|replaced| replaced.run == run)
            && !is_given_up(&other.state)
    })
}

/// The run among those that a run descends from which has counted a worker.
fn heirloom(runs: &[RunRecord], record: &RunRecord, worker: &str) -> Option<String> {
    let mut origin = record.history.origin.as_ref();
    // Each began before the one that it gave its model to.
    let mut number = record.number;
    while let Some(parent) = runs.iter().find(|run| Some(&run.id) == origin && run.number < number) {
        if parent.has_counted(worker) {
            return Some(parent.id.clone());
        }
        (origin, number) = (parent.history.origin.as_ref(), parent.number);
    }
    None
}

/// The workers that a run has counted, in words, if it may tell them.
fn known(record: &RunRecord) -> String {
    /// Names that fit into a sentence.
    const NAMED: usize = 8;
    if record.spec.privacy.is_some() || record.committed.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = record.committed.keys().take(NAMED).map(String::as_str).collect();
    let more = record.committed.len().saturating_sub(NAMED);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!(", which has counted {}{more}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ServerState;
    use algorithms::MODEL;
    use std::sync::Arc;

    /// A finished run of three workers, of which `c` came in round 5; states of rounds 2, 4 and 6 are kept.
    fn run(algorithm: &str) -> RunRecord {
        let spec = RunSpec::from_toml(&format!(
            "name='heart'\nrounds=8\nmodel={{kind='flat',parameters=2}}\ndata={{name='d'}}\n\
             algorithm={{kind='{algorithm}'}}\ncohort={{min_workers=3}}\nhistory={{every=2}}\n"
        ));
        let state = |at: u8| ServerState {
            vectors: [MODEL, "c"].map(|name| (name.to_owned(), Digest([at; 32]))).into(),
            lengths: BTreeMap::new(),
        };
        let first = [("a", 0), ("b", 3), ("c", 5)].map(|(worker, round)| (worker.to_owned(), round));
        let history = History {
            first: first.into(),
            kept: [2, 4, 6].map(|rounds| (u64::from(rounds), state(rounds))).into(),
            ..History::default()
        };
        RunRecord {
            state: Stored::Finished { reason: None },
            vectors: state(8).vectors,
            length: 2,
            round: 8,
            members: ["a", "b", "c"].map(str::to_owned).into(),
            committed: ["a", "b", "c"].map(|worker| (worker.to_owned(), 7)).into(),
            history,
            ..RunRecord::accepted(1, spec.expect("a run file"))
        }
    }

    #[test]
    fn the_newest_state_that_the_worker_has_not_shaped_is_the_start() {
        let old = run("fedavg");
        let from = |worker| Retraining::plan(&[], &old, worker).map(|plan| (plan.from, plan.counted));
        assert_eq!(from("a"), Ok((0, Some((0, 7)))));
        assert_eq!(from("b"), Ok((2, Some((3, 7)))));
        assert_eq!(from("c"), Ok((4, Some((5, 7)))));
        let plan = Retraining::plan(&[], &old, "c").expect("it was counted");
        assert_eq!(plan.stale(), BTreeSet::from([6, 8].map(|at| Digest([at; 32]))));
        let history = plan.history(false);
        assert_eq!(history.first.keys().collect::<Vec<_>>(), ["a", "b"], "the others can leave later");
        assert_eq!(history.kept.keys().collect::<Vec<_>>(), [&2, &4]);
        assert_eq!(history.awaited, BTreeSet::from(["a", "b"].map(str::to_owned)), "they train it again");
        assert_eq!((plan.spec().name.as_str(), plan.spec().cohort.min_workers), ("heart-without-c", 2));
    }

    #[test]
    fn means_of_client_states_begin_anew_and_other_server_vectors_go_on() {
        let old = run("scaffold");
        let plan = Retraining::plan(&[], &old, "c").expect("it was counted");
        let fresh: Vectors = [MODEL, "c"].map(|name| (name.to_owned(), Arc::new(vec![0.0; 2]))).into();
        let put = |anew: &Vectors| {
            assert_eq!(anew.keys().collect::<Vec<_>>(), ["c"]);
            Ok(anew.keys().map(|name| (name.clone(), Digest([0; 32]))).collect())
        };
        let new = plan.record(2, fresh, put).expect("a record");
        assert_eq!((new.vectors[MODEL], new.vectors["c"]), (Digest([4; 32]), Digest([0; 32])));
        assert_eq!((new.round, new.committed.len(), new.members.len()), (4, 0, 0));
    }

    #[test]
    fn a_worker_whose_data_or_weights_began_the_run_costs_all_rounds() {
        let mut old = run("fedavg");
        old.history.founders.insert("c".to_owned());
        let plan = Retraining::plan(&[], &old, "c").expect("it was counted");
        assert_eq!((plan.from, plan.history(false).kept.len()), (0, 0));
        assert_eq!(plan.beginning(), Beginning::Own);
    }

    #[test]
    fn other_runs_that_counted_the_worker_are_named() {
        let old = run("fedavg");
        let other = |id: &str, change: &dyn Fn(&mut RunRecord)| {
            let mut other = RunRecord { id: id.to_owned(), number: 2, ..old.clone() };
            change(&mut other);
            other
        };
        let without_c = |record: &mut RunRecord| {
            record.history.first.remove("c");
            record.committed.remove("c");
        };
        let runs = [
            old.clone(),
            other("lung-2", &|_| ()),
            other("skin-3", &without_c),
            other("gone-4", &|record| record.drop_models()),
        ];
        let plan = Retraining::plan(&runs, &old, "c").expect("it was counted");
        let remains = plan.remains(&runs, false).join("\n");
        assert!(remains.contains("`starling run forget lung-2 --worker c`"), "{remains}");
        assert_eq!(remains.matches("run forget").count(), 1, "{remains}");
    }

    #[test]
    fn refusals_name_the_run_and_the_way_on() {
        let good = run("fedavg");
        let changed = |change: &dyn Fn(&mut RunRecord)| {
            let mut record = good.clone();
            change(&mut record);
            Box::new(record)
        };
        let heir = |run: &str| Replaced { run: run.into(), worker: "b".into(), from: 0, keep: false };
        let other = |history| RunRecord { id: "other-0".into(), number: 0, history, ..good.clone() };
        let under_way = other(History { replaces: Some(heir("heart-1")), ..History::default() });
        let parent = other(good.history.clone());
        for (runs, record, worker, want) in [
            (
                vec![],
                changed(&|_| ()),
                "d",
                "`d` was never counted in run `heart-1`, which has counted a, b, c",
            ),
            (vec![under_way], changed(&|_| ()), "a", "without `b` already, as run `other-0`"),
            (
                vec![parent],
                changed(&|r| r.history.origin = Some("other-0".into())),
                "a",
                "began with the model of run `other-0`",
            ),
            (vec![], changed(&|r| r.history.replaced_by = Some("x-9".into())), "a", "as run `x-9`"),
            (vec![], changed(&|r| r.vectors.clear()), "a", "has no model yet"),
            (vec![], changed(&|r| r.spec.cohort.min_updates = 3), "a", "without `a` it has 2 workers"),
            (vec![], changed(&|r| r.is_given = true), "a", "has not kept them"),
            (
                vec![],
                changed(&|r| {
                    r.history.replaces = Some(heir("x-0"));
                    r.state = Stored::Active {};
                }),
                "a",
                "takes the place of run `x-0` and is not done",
            ),
        ] {
            let error = Retraining::plan(&runs, &record, worker).expect_err(want).to_string();
            assert!(error.contains(want), "{want}: {error}");
        }
        let old = changed(&|record| record.history.first.clear());
        let plan = Retraining::plan(&[], &old, "c").expect("it was counted");
        assert_eq!(plan.from, 0, "an older version has not kept when it first counted");
    }
}
