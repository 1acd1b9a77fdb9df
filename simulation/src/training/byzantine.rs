//! Byzantine clients, for experiments with robust aggregation. The seed determines which clients are
//! Byzantine.
//!
//! Colluding attackers see every honest update of the round. Their updates arrive last, and the honest
//! updates stay in memory until then.

use super::{SimulationError, client_index, client_name};
use algorithms::{
    LocalRun, Vectors, axpy, cohort, combine::attacks::ByzantineAttack, model_buffers::BUFFERS, seed,
};
use data::Dataset;
use spec::{AttackKind, RunSpec};
use std::{collections::BTreeSet, sync::Arc};
use training::{LocalResult, TrainError, TrainJob};

/// Magnitude above which a forged weight counts as diverged. Mixing smaller weights cannot overflow.
const DIVERGED: f32 = 1e30;

/// The Byzantine clients of a run, and their knowledge of the open round.
#[derive(Debug)]
pub(crate) struct ByzantineClients {
    kind: AttackKind,
    who: BTreeSet<usize>,
    round: u64,
    /// Byzantine clients assigned to the open round.
    asked: BTreeSet<usize>,
    honest: Vec<Vectors>,
}

impl ByzantineClients {
    /// Selects the Byzantine clients, or returns `None` if the run has no attack.
    pub(crate) fn from_spec(
        spec: &RunSpec,
        clients: usize,
        train: &Dataset,
    ) -> Result<Option<Self>, SimulationError> {
        let Some(attack) = spec.attack else { return Ok(None) };
        if attack.kind == AttackKind::LabelFlip && train.labels().is_none() {
            let text = "attack: text and regression data have no class labels to flip";
            return Err(SimulationError::Setup(text.into()));
        }
        let names: Vec<String> = (0..clients).map(client_name).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let count = (attack.fraction * clients as f64).round() as usize;
        let drawn = cohort::sample(seed::derive(spec.seed, "attack", &[]), 0, 0, &names, count);
        let who = drawn.into_iter().filter_map(client_index).collect();
        Ok(Some(Self { kind: attack.kind, who, round: 0, asked: BTreeSet::new(), honest: Vec::new() }))
    }

    /// Returns the clients that train on flipped labels.
    pub(crate) fn flipped(&self) -> BTreeSet<usize> {
        if self.kind == AttackKind::LabelFlip { self.who.clone() } else { BTreeSet::new() }
    }

    pub(crate) fn contains(&self, client: usize) -> bool {
        self.who.contains(&client)
    }

    /// Returns the local run that a Byzantine peer passes on, given its honest `result`.
    ///
    /// A peer trains from its own forged model, which can diverge. It then has no update, and keeps sending that model.
    pub(crate) fn forge_local_run(
        &self,
        job: &TrainJob,
        result: Result<LocalResult, TrainError>,
    ) -> Result<LocalResult, TrainError> {
        let AttackKind::Forge(attack) = self.kind else { return result };
        match result {
            Ok(mut result) => {
                let end = &mut result.run.end;
                axpy(end, -1.0, &job.model);
                *end = attack.forge(end, &[], self.who.len());
                axpy(end, 1.0, &job.model);
                if end.iter().all(|value| value.abs() < DIVERGED) {
                    return Ok(result);
                }
            }
            Err(TrainError::Training(_)) => {}
            Err(error) => return Err(error),
        }
        let mut run = LocalRun::new(Arc::clone(&job.model), job.model.to_vec(), 0, job.lr);
        run.carried.extend(job.buffers.clone().map(|buffers| (BUFFERS.to_owned(), buffers)));
        Ok(LocalResult { run, examples: 0, loss: f64::NAN })
    }

    fn conspire(&self) -> bool {
        matches!(
            self.kind,
            AttackKind::Forge(ByzantineAttack::Alie { .. } | ByzantineAttack::InnerProduct { .. })
        )
    }

    fn enter(&mut self, round: u64) {
        if self.round != round {
            (self.round, self.asked, self.honest) = (round, BTreeSet::new(), Vec::new());
        }
    }

    /// Records that a client was assigned. Returns true if it colludes and must wait for all honest updates.
    pub(super) fn record_assignment(&mut self, client: usize, round: u64) -> bool {
        self.enter(round);
        if !self.who.contains(&client) {
            return false;
        }
        self.asked.insert(client);
        self.conspire()
    }

    /// Returns the upload that a client actually sends: a forgery for an attacker, and `upload` otherwise.
    pub(super) fn forge(&mut self, client: usize, round: u64, upload: Vectors) -> Vectors {
        self.enter(round);
        let AttackKind::Forge(attack) = self.kind else { return upload };
        if !self.who.contains(&client) {
            if self.conspire() {
                self.honest.push(upload.clone());
            }
            return upload;
        }
        let forged = |(name, own): (&String, &Arc<Vec<f32>>)| {
            let honest: Vec<&[f32]> = self.honest.iter().map(|upload| upload[name].as_slice()).collect();
            (name.clone(), Arc::new(attack.forge(own, &honest, self.asked.len())))
        };
        upload.iter().map(forged).collect()
    }
}
