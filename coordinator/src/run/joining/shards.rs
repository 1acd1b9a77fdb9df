//! Detects workers whose `[shard]` settings overlap.
//!
//! Two workers with the same `index`, or with different values of `of`, use some records twice and leave others out.
//! An ordinary run reports this and continues. A private run refuses such a worker, because its accounting assumes
//! that each record belongs to one worker. For the same reason, a member of a private run keeps its shard until the
//! run ends, even while it is disconnected.

use crate::store::RunRecord;
use proto::{
    alert::AlertKind,
    v1::{DataShard, RunAlert},
};
use spec::{ModelSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

const REMEDY: &str = "give every worker the same `of` and a different `index` under `[shard]`, and restart those that you change";

/// Returns whether the workers' `[shard]` settings decide which records the run reads.
pub(crate) fn uses_shards(spec: &RunSpec) -> bool {
    match spec.model {
        ModelSpec::Flat { .. } | ModelSpec::None => false,
        ModelSpec::External(_) => spec.data.partition.is_some(),
        // A worker with a shard evaluates on that shard even if the run does not partition the training data.
        _ => spec.data.partition.is_some() || spec.evaluation.federated,
    }
}

/// Describes the overlaps among these workers' shards.
pub(crate) fn shard_conflicts(holders: &BTreeMap<String, DataShard>) -> Vec<RunAlert> {
    let mut conflicts = Vec::new();
    let mut first_by_shard = BTreeMap::new();
    let mut first_by_count = BTreeMap::new();
    for (worker, DataShard { index, of }) in holders {
        first_by_count.entry(of).or_insert(worker);
        let first = *first_by_shard.entry((index, of)).or_insert(worker);
        if first != worker {
            let detail = format!(
                "workers `{first}` and `{worker}` both have `[shard]` index {index} of {of}, so they use the same records"
            );
            conflicts.push(RunAlert::new(AlertKind::ShardConflict, worker, detail, REMEDY));
        }
    }
    if first_by_count.len() > 1 {
        let examples = first_by_count.iter().take(5).map(|(of, worker)| format!("`{worker}` has {of}"));
        let detail = format!(
            "workers disagree on `of` under `[shard]` ({}), so their records may overlap",
            examples.collect::<Vec<_>>().join(", ")
        );
        conflicts.insert(0, RunAlert::new(AlertKind::ShardConflict, "", detail, REMEDY));
    }
    conflicts
}

/// The shards of a run's workers.
#[derive(Debug)]
pub(crate) struct ShardRegistry {
    is_used: bool,
    is_private: bool,
    holders: BTreeMap<String, DataShard>,
    /// Connected workers that a private run has refused.
    refused: BTreeSet<String>,
    /// Derived from `holders` when the run's status is next refreshed.
    conflicts: OnceLock<Vec<RunAlert>>,
}

impl ShardRegistry {
    pub(crate) fn new(record: &RunRecord) -> Self {
        let mut holders = record.shards.clone();
        holders.retain(|worker, _| record.members.contains(worker));
        Self {
            is_used: uses_shards(&record.spec),
            is_private: record.spec.pipeline().is_private(),
            holders,
            refused: BTreeSet::new(),

            conflicts: OnceLock::new(),
        }
    }

    /// Registers the shard that a joining worker has reported. `is_member` tells whether the worker may already have
    /// trained in this run.
    ///
    /// # Errors
    /// Returns the reason why a private run refuses the worker.
    pub(super) fn claim(
        &mut self,
        worker: &str,
        shard: Option<DataShard>,
        is_member: bool,
    ) -> Result<(), String> {
        if !self.is_used {
            return Ok(());
        }
        self.forget(worker, is_member);
        if let Some(shard) = shard.filter(|shard| shard.of > 0) {
            if let Some(why) = self.refusal(worker, shard) {
                self.refused.insert(worker.to_owned());
                return Err(why);
            }
            self.holders.insert(worker.to_owned(), shard);
        }
        self.conflicts.take();
        Ok(())
    }

    fn refusal(&self, worker: &str, shard: DataShard) -> Option<String> {
        if !self.is_private {
            return None;
        }
        let DataShard { index, of } = shard;
        let collides = |(holder, held): &(&String, &DataShard)| {
            if *holder == worker { **held != shard } else { held.of != of || held.index == index }
        };
        let (holder, held) = self.holders.iter().find(collides)?;
        Some(format!(
            "its `[shard]` is index {index} of {of}, but `{holder}` joined this private run with index {} of {}, so \
             one record could count for two workers",
            held.index, held.of
        ))
    }

    /// Records that a worker has left. Returns the refused workers, if its shard is now free for one of them.
    pub(crate) fn release(&mut self, worker: &str, is_member: bool) -> BTreeSet<String> {
        if !self.forget(worker, is_member) {
            return BTreeSet::new();
        }
        self.conflicts.take();
        std::mem::take(&mut self.refused)
    }

    /// Returns whether the worker has given up a shard.
    fn forget(&mut self, worker: &str, is_member: bool) -> bool {
        self.refused.remove(worker);
        !(self.is_private && is_member) && self.holders.remove(worker).is_some()
    }

    /// Returns the claims that must survive a restart.
    pub(crate) fn durable_claims(&self) -> BTreeMap<String, DataShard> {
        if self.is_private { self.holders.clone() } else { BTreeMap::new() }
    }

    pub(crate) fn alerts(&self) -> impl Iterator<Item = RunAlert> {
        self.conflicts.get_or_init(|| shard_conflicts(&self.holders)).iter().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITIONED: &str =
        "name='r'\nrounds=2\nmodel={kind='linear'}\ndata={name='d',partition={kind='iid'}}\n";
    const PRIVATE: &str = "cohort={population=100}\n[privacy]\nunit='client'\nadjacency='add_remove'\n\
        mechanism='central_gaussian'\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

    fn record(text: &str) -> RunRecord {
        RunRecord::accepted(1, RunSpec::from_toml(text).unwrap())
    }

    #[expect(clippy::unnecessary_wraps, reason = "matches the type that workers report")]
    fn shard(index: u64, of: u64) -> Option<DataShard> {
        Some(DataShard { index, of })
    }

    fn details(registry: &ShardRegistry) -> String {
        registry.alerts().map(|alert| alert.detail + "\n").collect()
    }

    #[test]
    fn an_ordinary_run_reports_overlaps_until_they_are_fixed() {
        let mut registry = ShardRegistry::new(&record(PARTITIONED));
        for (worker, shard) in [("a", shard(0, 2)), ("b", shard(1, 2)), ("old", None), ("own", shard(0, 0))] {
            registry.claim(worker, shard, false).unwrap();
        }
        assert_eq!(details(&registry), "");
        registry.claim("b", shard(0, 2), true).unwrap();
        assert!(details(&registry).contains("`a` and `b` both have `[shard]` index 0 of 2"));
        registry.claim("b", shard(1, 3), true).unwrap();
        assert!(details(&registry).contains("(`a` has 2, `b` has 3)") && registry.alerts().count() == 1);
        registry.release("b", true);
        assert_eq!(details(&registry), "");
    }

    #[test]
    fn shards_do_not_matter_to_a_run_that_does_not_use_them() {
        let mut registry = ShardRegistry::new(&record(
            &PARTITIONED.replace(",partition={kind='iid'}}", "}\nevaluation.federated=false"),
        ));
        for worker in ["a", "b"] {
            registry.claim(worker, shard(0, 2), false).unwrap();
        }
        assert_eq!(details(&registry), "");
    }

    #[test]
    fn a_member_of_a_private_run_keeps_its_shard_after_it_leaves_and_after_a_restart() {
        let mut record = record(&format!("{PARTITIONED}{PRIVATE}"));
        let mut registry = ShardRegistry::new(&record);
        registry.claim("a", shard(0, 2), false).unwrap();
        assert!(registry.claim("b", shard(0, 2), false).unwrap_err().contains("`a` joined"));
        assert!(registry.claim("c", shard(1, 3), false).is_err());
        assert_eq!(registry.release("a", false), ["b", "c"].map(str::to_owned).into(), "no round has opened");
        registry.claim("b", shard(0, 2), false).unwrap();
        assert!(registry.release("b", true).is_empty());
        (record.shards, record.members) = (registry.durable_claims(), ["b".to_owned()].into());
        let mut registry = ShardRegistry::new(&record);
        assert!(registry.claim("a", shard(0, 2), false).is_err());
        assert!(registry.claim("b", shard(1, 2), true).is_err(), "a member cannot change its shard");
        registry.claim("b", shard(0, 2), true).unwrap();
        registry.claim("a", shard(1, 2), false).unwrap();
    }
}
