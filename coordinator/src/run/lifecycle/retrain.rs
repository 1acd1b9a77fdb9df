//! Client unlearning: plans how to retrain a run without one of its workers.
//!
//! Only retraining removes a worker from a model. Further rounds without it, gradient ascent on its data and
//! projected variants all leave behind what it shares with other workers. The new run therefore starts from
//! the newest checkpoint before the worker's first accepted update. The other workers' client states are
//! reset, because they depend on models that the worker influenced. So are the server vectors that are means
//! of client states.

use crate::store::{
    BestRoundModels, ReplacedRun, RunHistory, RunRecord, StoreError, StoredRunState, Tombstone,
};
use algorithms::{Vectors, evaluation::ModelSelection};
use proto::digest::Digest;
use spec::{RunSpec, SpecError};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum length of a run's name.
const NAME_MAX: usize = 48;

/// The reason why a run cannot be retrained without a worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RetrainError {
    /// The worker never contributed to the run.
    #[error("`{worker}` never contributed to run `{run}`{known}; there is nothing to retrain")]
    NeverCounted { run: String, worker: String, known: String },
    /// The run has already been replaced by a retrained one.
    #[error("run `{run}` was retrained and replaced by run `{by}`; use that run instead")]
    Replaced { run: String, by: String },
    /// Another run is already retraining this one.
    #[error(
        "run `{run}` is already being retrained without `{worker}`, as run `{by}`; `starling run watch {by}` shows it"
    )]
    UnderWay { run: String, worker: String, by: String },
    /// The run is itself an unfinished retraining of another run.
    #[error(
        "run `{run}` is an unfinished retraining of run `{of}`; wait for it to end (`starling run watch \
         {run}`), or cancel it and use `{of}`"
    )]
    NotDone { run: String, of: String },
    /// Too few workers would remain.
    #[error(
        "run `{run}` needs {needed} updates in each round (`cohort.min_updates`), and without `{worker}` it has {left} \
         workers; submit the run file with a smaller number instead"
    )]
    TooFew { run: String, worker: String, needed: usize, left: usize },
    /// The worker contributed to the model from which the run started.
    #[error(
        "run `{run}` started from the model of run `{origin}`, to which `{worker}` contributed; retrain that \
         run first, then submit this one again from the new model: `starling run submit FILE --from RUN`"
    )]
    Inherited { run: String, worker: String, origin: String },
    /// The worker contributed to the model from which the run started, and that run was deleted.
    #[error(
        "run `{run}` started from the model of run `{origin}`, to which `{worker}` contributed and which was \
         deleted; submit the run file as a new run without `{worker}` and without `--from` instead"
    )]
    InheritedFromDeleted { run: String, worker: String, origin: String },
    /// The run has no model yet.
    #[error("run `{run}` has no model yet; `starling run cancel {run}` ends it")]
    NoModel { run: String },
    /// The run uses secure aggregation, and the difference between the two runs would reveal the worker's
    /// updates.
    #[error(
        "run `{run}` uses secure aggregation, and retraining it without `{worker}` would reveal that worker's \
         updates; submit \
         the run file as a new run with another `seed` instead"
    )]
    Hidden { run: String, worker: String },
    /// The private run is still active and spending its budget.
    #[error(
        "run `{run}` is private and still spending its privacy budget; end it first with `starling run cancel {run}`"
    )]
    Paying { run: String },
    /// The run was started by an older version, which did not store its initial weights.
    #[error(
        "run `{run}` started from given weights, which the older version of starling that started it did not \
         keep; submit the \
         run file with the same `--weights` instead"
    )]
    NoFirstWeights { run: String },
}

/// A plan for retraining a run without a worker.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RetrainingPlan<'a> {
    record: &'a RunRecord,
    worker: &'a str,
    /// The first and last round that included the worker. `None` if the run hides who took part.
    pub(crate) counted: Option<(u64, u64)>,
    /// The number of rounds of the old run that are kept.
    pub(crate) from: u64,
}

/// The source of the initial weights when retraining starts from round 0.
#[derive(Debug, PartialEq)]
pub(crate) enum InitialWeightsSource {
    /// The weights are derived from the run file, or provided by another worker.
    Own,
    /// The old run's initial weights, as a record that refers to them.
    Kept(Box<RunRecord>),
}

impl<'a> RetrainingPlan<'a> {
    /// Decides whether `record` can be retrained, and from which round. `runs` holds all runs of the
    /// coordinator, and `deleted` those that it no longer has.
    pub(crate) fn plan(
        runs: &[RunRecord],
        deleted: &[Tombstone],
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
        let is_done =
            matches!(record.state, StoredRunState::Finished { .. } | StoredRunState::Exhausted { .. });
        if let Some(replaced) = record.history.replaces.as_ref().filter(|_| !is_done) {
            return Err(RetrainError::NotDone { run, of: replaced.run.clone() });
        }
        if record.spec.pipeline().is_masked() {
            return Err(RetrainError::Hidden { run, worker: name });
        }
        if !record.has_model() {
            return Err(RetrainError::NoModel { run });
        }
        check_ancestors(runs, deleted, record, worker)?;
        let is_private = record.spec.pipeline().is_private();
        let is_founder = record.history.founders.contains(worker);
        let as_founder = is_founder.then_some(0);
        // A private run may hide whose updates were accepted, but not who was a candidate.
        let first = if is_private {
            record.members.contains(worker).then_some(0)
        } else {
            record.first_counted(worker).or(as_founder)
        };
        let Some(first) = first else {
            return Err(RetrainError::NeverCounted { run, worker: name, known: list_contributors(record) });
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

    /// Returns the new run's run file. The schema is negotiated again if the worker's data contributed to it.
    pub(crate) fn spec(&self) -> RunSpec {
        let mut spec = self.record.spec.clone();
        let name = format!("{}-without-{}", spec.name, self.worker);
        if name.len() <= NAME_MAX {
            spec.name = name;
        }
        // The first round must not wait for the removed worker.
        spec.cohort.min_workers = spec.cohort.min_workers.min(self.others()).max(1);
        if self.is_founder() && spec.external().is_none() {
            spec.data.schema = spec::survey::declared_schema(&spec);
        }
        spec
    }

    /// Returns the source of the initial weights for retraining from round 0.
    pub(crate) fn initial_weights(&self) -> InitialWeightsSource {
        let kept = self.record.history.kept.get(&0).filter(|_| !self.is_founder());
        kept.map_or(InitialWeightsSource::Own, |first| {
            let record = RunRecord { vectors: first.vectors.clone(), ..self.record.clone() };
            InitialWeightsSource::Kept(Box::new(record))
        })
    }

    /// Returns the new run's record, which continues after [`Self::from`] rounds. `fresh` holds the initial
    /// server vectors, and `put` stores those that are reset.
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
        let reset_vectors: Vectors =
            fresh.into_iter().filter(|(name, _)| mirrored.contains(&name.as_str())).collect();
        let mut vectors = state.vectors;
        vectors.extend(put(&reset_vectors)?);
        // The best round is chosen only among the retrained rounds.
        let selection = ModelSelection::from_round(from);
        let selected = if spec.criteria().is_some() {
            BestRoundModels { selection, ..BestRoundModels::default() }
        } else {
            BestRoundModels::default()
        };
        let accepted = RunRecord::accepted(number, spec.clone());
        Ok(RunRecord {
            // Unlike a submitted run file, this one may list the model's tensors.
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

    /// Returns the history that the new run shares with the old one.
    pub(crate) fn history(&self, keep: bool) -> RunHistory {
        let old = &self.record.history;
        let from = self.from;
        let mut without = old.without.clone();
        without.insert(self.worker.to_owned());
        let kept = old.kept.range(..=from).map(|(rounds, state)| (*rounds, state.clone())).collect();
        RunHistory {
            first: old
                .first
                .iter()
                .filter(|(_, first)| **first < from)
                .map(|(worker, first)| (worker.clone(), *first))
                .collect(),
            kept: if self.is_founder() { BTreeMap::new() } else { kept },
            founders: if self.is_founder() { BTreeSet::new() } else { old.founders.clone() },
            comparison: None,
            origin: old.origin.clone(),
            starts_from_result: old.starts_from_result,
            without,
            awaited: self.workers(),
            replaces: Some(ReplacedRun {
                run: self.record.id.clone(),
                worker: self.worker.to_owned(),
                from,
                keep,
            }),
            replaced_by: None,
        }
    }

    /// Returns the vectors that the worker may have influenced. They are deleted when the new run finishes.
    pub(crate) fn stale(&self) -> BTreeSet<Digest> {
        self.record.vectors_since(self.from)
    }

    /// Returns the number of other workers in the old run.
    pub(crate) fn others(&self) -> usize {
        others(self.record, self.worker)
    }

    /// Returns the names of the other workers. The first round waits for them, because different workers
    /// would not reproduce the model of a run without the removed one.
    pub(crate) fn workers(&self) -> BTreeSet<String> {
        self.record.members.iter().filter(|member| *member != self.worker).cloned().collect()
    }

    /// Lists the places that still hold traces of the worker, one phrase for each.
    pub(crate) fn remaining_traces(&self, runs: &[RunRecord], keep: bool) -> Vec<String> {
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
        remains.extend(heirs.map(|heir| format!("run {}, which started from a model of {run}", heir.id)));
        let others = runs.iter().filter(|other| other.id != *run && other.may_include_worker(worker));
        remains.extend(others.map(|other| {
            let id = &other.id;
            format!(
                "run {id}, to which {worker} also contributed: `starling run unlearn {id} --worker {worker}`"
            )
        }));
        if self.record.spec.pipeline().is_private() {
            remains.push(format!(
                "the results that {run} has already released, whose privacy cost stays in \
                the ledger"
            ));
        }
        if keep {
            remains.push(format!(
                "the models of {run}, which are kept: anyone who has both them and the new ones can infer \
                 {worker}'s data from \
                 the difference"
            ));
        }
        remains
    }

    fn is_founder(&self) -> bool {
        self.record.history.founders.contains(self.worker)
    }
}

/// Returns the number of workers other than `worker` that were ever candidates for a cohort.
fn others(record: &RunRecord, worker: &str) -> usize {
    record.members.iter().filter(|member| *member != worker).count()
}

/// An error from creating the new run's record.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// This version does not accept the old run's run file.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Returns the run that replaces `run`, unless that one was cancelled or failed.
fn replacement<'a>(runs: &'a [RunRecord], run: &str) -> Option<&'a RunRecord> {
    let is_given_up = |state: &StoredRunState| {
        matches!(state, StoredRunState::Cancelled {} | StoredRunState::Failed { .. })
    };
    runs.iter().find(|other| {
        other.history.replaces.as_ref().is_some_and(|replaced| replaced.run == run)
            && !is_given_up(&other.state)
    })
}

/// Rejects a run if the worker contributed to the model of one of its ancestors, even a deleted one.
fn check_ancestors(
    runs: &[RunRecord],
    deleted: &[Tombstone],
    record: &RunRecord,
    worker: &str,
) -> Result<(), RetrainError> {
    let mut origin = record.history.origin.as_ref();
    // A parent always has a lower number than the run that starts from its model.
    let mut number = record.number;
    let run = || record.id.clone();
    while let Some(id) = origin {
        if let Some(parent) = runs.iter().find(|run| run.id == *id && run.number < number) {
            if parent.may_include_worker(worker) {
                return Err(RetrainError::Inherited {
                    run: run(),
                    worker: worker.into(),
                    origin: id.clone(),
                });
            }
            (origin, number) = (parent.history.origin.as_ref(), parent.number);
        } else if let Some(parent) = deleted.iter().find(|run| run.id == *id && run.number < number) {
            if parent.contributors.contains(worker) {
                return Err(RetrainError::InheritedFromDeleted {
                    run: run(),
                    worker: worker.into(),
                    origin: id.clone(),
                });
            }
            (origin, number) = (parent.origin.as_ref(), parent.number);
        } else {
            break;
        }
    }
    Ok(())
}

/// Returns a message suffix that lists the run's contributing workers, unless the run is private.
fn list_contributors(record: &RunRecord) -> String {
    /// The most names to list.
    const NAMED: usize = 8;
    if record.spec.pipeline().is_private() || record.committed.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = record.committed.keys().take(NAMED).map(String::as_str).collect();
    let more = record.committed.len().saturating_sub(NAMED);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!(", whose contributors are {}{more}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ServerState;
    use algorithms::MODEL;
    use std::sync::Arc;

    /// Returns a finished run with three workers. `c` joined in round 5, and rounds 2, 4 and 6 have
    /// checkpoints.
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
        let history = RunHistory {
            first: first.into(),
            kept: [2, 4, 6].map(|rounds| (u64::from(rounds), state(rounds))).into(),
            ..RunHistory::default()
        };
        RunRecord {
            state: StoredRunState::Finished { reason: None },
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
    fn retraining_starts_from_the_newest_checkpoint_without_the_worker() {
        let old = run("fedavg");
        let from =
            |worker| RetrainingPlan::plan(&[], &[], &old, worker).map(|plan| (plan.from, plan.counted));
        assert_eq!(from("a"), Ok((0, Some((0, 7)))));
        assert_eq!(from("b"), Ok((2, Some((3, 7)))));
        assert_eq!(from("c"), Ok((4, Some((5, 7)))));
        let plan = RetrainingPlan::plan(&[], &[], &old, "c").expect("it was counted");
        assert_eq!(plan.stale(), BTreeSet::from([6, 8].map(|at| Digest([at; 32]))));
        let history = plan.history(false);
        assert_eq!(history.first.keys().collect::<Vec<_>>(), ["a", "b"], "the others can leave later");
        assert_eq!(history.kept.keys().collect::<Vec<_>>(), [&2, &4]);
        assert_eq!(history.awaited, BTreeSet::from(["a", "b"].map(str::to_owned)), "they train it again");
        assert_eq!((plan.spec().name.as_str(), plan.spec().cohort.min_workers), ("heart-without-c", 2));
    }

    #[test]
    fn means_of_client_states_are_reset_and_other_server_vectors_are_kept() {
        let old = run("scaffold");
        let plan = RetrainingPlan::plan(&[], &[], &old, "c").expect("it was counted");
        let fresh: Vectors = [MODEL, "c"].map(|name| (name.to_owned(), Arc::new(vec![0.0; 2]))).into();
        let put = |reset_vectors: &Vectors| {
            assert_eq!(reset_vectors.keys().collect::<Vec<_>>(), ["c"]);
            Ok(reset_vectors.keys().map(|name| (name.clone(), Digest([0; 32]))).collect())
        };
        let new = plan.record(2, fresh, put).expect("a record");
        assert_eq!((new.vectors[MODEL], new.vectors["c"]), (Digest([4; 32]), Digest([0; 32])));
        assert_eq!((new.round, new.committed.len(), new.members.len()), (4, 0, 0));
    }

    #[test]
    fn all_rounds_are_retrained_if_the_worker_supplied_the_schema_or_weights() {
        let mut old = run("fedavg");
        old.history.founders.insert("c".to_owned());
        let plan = RetrainingPlan::plan(&[], &[], &old, "c").expect("it was counted");
        assert_eq!((plan.from, plan.history(false).kept.len()), (0, 0));
        assert_eq!(plan.initial_weights(), InitialWeightsSource::Own);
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
        let plan = RetrainingPlan::plan(&runs, &[], &old, "c").expect("it was counted");
        let remains = plan.remaining_traces(&runs, false).join("\n");
        assert!(remains.contains("`starling run unlearn lung-2 --worker c`"), "{remains}");
        assert_eq!(remains.matches("run unlearn").count(), 1, "{remains}");
    }

    #[test]
    fn refusals_name_the_run_and_the_next_step() {
        let good = run("fedavg");
        let changed = |change: &dyn Fn(&mut RunRecord)| {
            let mut record = good.clone();
            change(&mut record);
            Box::new(record)
        };
        let heir = |run: &str| ReplacedRun { run: run.into(), worker: "b".into(), from: 0, keep: false };
        let other = |history| RunRecord { id: "other-0".into(), number: 0, history, ..good.clone() };
        let under_way = other(RunHistory { replaces: Some(heir("heart-1")), ..RunHistory::default() });
        let parent = other(good.history.clone());
        for (runs, record, worker, want) in [
            (
                vec![],
                changed(&|_| ()),
                "d",
                "`d` never contributed to run `heart-1`, whose contributors are a, b, c",
            ),
            (vec![under_way], changed(&|_| ()), "a", "retrained without `b`, as run `other-0`"),
            (
                vec![parent],
                changed(&|r| r.history.origin = Some("other-0".into())),
                "a",
                "started from the model of run `other-0`",
            ),
            (vec![], changed(&|r| r.history.replaced_by = Some("x-9".into())), "a", "replaced by run `x-9`"),
            (vec![], changed(&|r| r.vectors.clear()), "a", "has no model yet"),
            (vec![], changed(&|r| r.spec.cohort.min_updates = 3), "a", "without `a` it has 2 workers"),
            (vec![], changed(&|r| r.is_given = true), "a", "did not keep"),
            (
                vec![],
                changed(&|r| {
                    r.history.replaces = Some(heir("x-0"));
                    r.state = StoredRunState::Active {};
                }),
                "a",
                "is an unfinished retraining of run `x-0`",
            ),
        ] {
            let error = RetrainingPlan::plan(&runs, &[], &record, worker).expect_err(want).to_string();
            assert!(error.contains(want), "{want}: {error}");
        }
        let old = changed(&|record| record.history.first.clear());
        let plan = RetrainingPlan::plan(&[], &[], &old, "c").expect("it was counted");
        assert_eq!(plan.from, 0, "an older version has not kept when it first counted");
    }
}
