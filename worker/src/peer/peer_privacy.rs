//! Local differential privacy for a peer.
//!
//! In a private run, each model update is clipped, noised with an exact sampler and charged to the peer's
//! ledger before it reaches the mixing state machine. Everything that others see (models, shares, sketches
//! and digests) derives from these updates.
//!
//! The guarantee holds against an observer of all messages, so no party has to be trusted. Individual peers
//! learn less, which `starling privacy pairwise` quantifies.
//!
//! Every update that may have been released is charged, even if a round is repeated after an eviction or a
//! rejoin. Once the budget is exhausted, the peer stops training but continues to mix.

use crate::{
    client_state,
    ledger::{PrivacyCharge, PrivacyLedgers},
};
use privacy::{
    BudgetGate, NoisePlan, PrivacyJournal, PrivacySpec,
    accountants::report,
    sampler::{GaussianKind, GaussianSampler, shards},
};
use proto::spec::RunSpec;
use std::{fs::File, num::NonZeroU64, path::Path};
use training::generate_key;

/// A peer's privacy settings, noise sampler and ledgers.
#[derive(Debug)]
pub(super) struct PeerPrivacy {
    spec: PrivacySpec,
    plan: NoisePlan,
    sampler: GaussianSampler,
    run: String,
    dataset: String,
    ledgers: PrivacyLedgers,
    /// Lock that lets only one process charge the ledgers at a time.
    _lock: Option<File>,
}

impl PeerPrivacy {
    /// Sets up privacy for a model with `length` parameters, using the ledgers in `folder`. Returns `None` if
    /// the run is not private. If `shared`, other runs also use the folder, so it gets its own lock.
    ///
    /// # Errors
    /// Fails if no noise level meets the guarantee or the ledgers cannot be used.
    pub(super) fn open(
        spec: &RunSpec,
        folder: &Path,
        shared: bool,
        length: usize,
    ) -> Result<Option<Self>, String> {
        let Some(privacy) = &spec.privacy else { return Ok(None) };
        let plan = privacy.plan(spec.peer_facts(length)).map_err(|error| error.to_string())?;
        let variance = plan.grid.variance(plan.noise_multiplier).map_err(|error| error.to_string())?;
        let sampler =
            GaussianSampler::new(GaussianKind::Rounded, variance).map_err(|error| error.to_string())?;
        let lock = if shared {
            std::fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
            Some(client_state::lock(folder).map_err(|error| format!("{}: {error}", folder.display()))?)
        } else {
            None
        };
        let ledgers = PrivacyLedgers::open(folder).map_err(|error| error.to_string())?;
        let run = spec.name.clone();
        let dataset = spec.data.name.clone();
        Ok(Some(Self { spec: privacy.clone(), plan, sampler, run, dataset, ledgers, _lock: lock }))
    }

    fn journal(&self) -> Option<&PrivacyJournal> {
        self.ledgers.journals().find(|journal| journal.dataset() == self.dataset)
    }

    fn payment(&self, round: u64, rounds: NonZeroU64) -> Option<PrivacyCharge> {
        let each = self.plan.each_round.clone()?;
        Some(PrivacyCharge {
            dataset: self.dataset.clone(),
            run: self.run.clone(),
            round,
            unit: self.spec.unit(),
            adjacency: self.spec.adjacency(),
            event: privacy::PrivacyEvent { count: each.count.saturating_mul(rounds), ..each },
            gates: self.plan.gate.into_iter().collect(),
        })
    }

    /// Checks that `rounds` rounds fit the remaining budget. A rejoining peer has already been charged for
    /// its earlier rounds, so only one more must fit.
    ///
    /// # Errors
    /// Names the largest number of rounds that fits.
    pub(super) fn admit(&self, rounds: u64) -> Result<(), String> {
        let known = self.journal().is_some_and(|journal| journal.has_run(&self.run));
        let rounds = NonZeroU64::new(if known { 1 } else { rounds }).unwrap_or(NonZeroU64::MIN);
        let Some(payment) = self.payment(1, rounds) else { return Ok(()) };
        let Err(error) = self.ledgers.admit(&payment) else { return Ok(()) };
        let fits = |gate: &BudgetGate| {
            let ledger = self.journal()?.ledger();
            gate.rounds(ledger, self.plan.each_round.as_ref()?).ok()
        };
        let most = self.plan.gate.as_ref().and_then(fits);
        let most = most.map_or_else(String::new, |most| format!("; at most {most} rounds fit"));
        Err(format!("{error}{most}"))
    }

    /// Returns the reason if the budget cannot cover another round.
    pub(super) fn exhaustion_reason(&self) -> Option<String> {
        let payment = self.payment(1, NonZeroU64::MIN)?;
        self.ledgers.admit(&payment).err().map(|error| error.to_string())
    }

    /// Returns the total ε that this peer has spent, at the run's δ.
    pub(super) fn epsilon(&self) -> f64 {
        let Some(ledger) = self.journal().map(PrivacyJournal::ledger) else { return 0.0 };
        let watched = |gate: &BudgetGate| gate.epsilon(ledger).epsilon;
        self.plan.gate.as_ref().map_or_else(|| report::epsilon(ledger, self.spec.delta(), 1).epsilon, watched)
    }

    /// Clips and noises a round's update in place, and durably charges it.
    ///
    /// # Errors
    /// Fails if the budget is insufficient or the ledger cannot be written. The update must then not be sent.
    pub(super) fn release(&mut self, round: u64, change: &mut [f32]) -> Result<(), String> {
        if !change.iter().all(|x| x.is_finite()) {
            // Use a zero update, because an error would reveal information about the data.
            change.fill(0.0);
        }
        let grid = self.plan.grid;
        grid.clip(&mut [change]).map_err(|error| error.to_string())?;
        let mut quanta = grid.round_sum(change).map_err(|error| error.to_string())?;
        let key = generate_key().map_err(|error| error.to_string())?.release(0);
        for (shard, part) in shards(&mut quanta) {
            key.noise_shard(&self.sampler, 0, shard, part, 1);
        }
        for (change, quanta) in change.iter_mut().zip(&quanta) {
            *change = (*quanta as f64 * grid.quantum()) as f32;
        }
        let Some(payment) = self.payment(round + 1, NonZeroU64::MIN) else { return Ok(()) };
        let digest = blake3::hash(bytemuck::cast_slice(change)).to_string();
        self.ledgers.charge(&payment, &digest).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn spec(rest: &str) -> RunSpec {
        RunSpec::from_toml(&format!(
            "name='p'\nmode='decentralised'\nrounds=4\n[model]\nkind='flat'\nparameters=3\n[data]\nname='d'\n\
             [algorithm]\nkind='sgp'\n[topology]\nkind='ring'\nnodes=4\n[privacy]\nunit='client'\n\
             adjacency='replace_one'\nmechanism='local_gaussian'\nclip_norm=1.0\ndelta=1e-5\n\
             sampling={{kind='everyone'}}\n{rest}"
        ))
        .unwrap()
    }

    #[test]
    fn each_update_is_charged_and_noised_until_the_budget_is_exhausted() {
        let folder = tempfile::tempdir().unwrap();
        let spec = spec("epsilon=8.0\n");
        let open = || PeerPrivacy::open(&spec, folder.path(), true, 3).unwrap().unwrap();
        let mut private = open();
        private.admit(4).unwrap();
        assert!(private.admit(5).unwrap_err().contains("above the budget of 8"));
        let release = |private: &mut PeerPrivacy, round| {
            let mut change = vec![30.0, 0.0, 0.0];
            private.release(round, &mut change).map(|()| change)
        };
        let (one, two) = (release(&mut private, 0).unwrap(), release(&mut private, 0).unwrap());
        assert_ne!(one, two, "fresh noise each time, and each is paid for");
        assert!(PeerPrivacy::open(&spec, folder.path(), true, 3).is_err(), "another process pays from it");
        drop(private);
        // Simulate a crash while writing an entry, before its release was sent.
        let path = folder.path().join("ledger/d.jsonl");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{text}{{\"entry\":\"rel")).unwrap();
        let mut private = open();
        private.admit(4).unwrap();
        release(&mut private, 1).unwrap();
        assert!(private.exhaustion_reason().is_none());
        release(&mut private, 2).unwrap();
        assert!(private.exhaustion_reason().unwrap().contains("above the budget of 8"));
        assert!(release(&mut private, 3).unwrap_err().contains("above the budget"));
        let journal = PrivacyJournal::parse(&fs::read_to_string(&path).unwrap()).unwrap();
        let again = report::epsilon(journal.ledger(), 1e-5, 1).epsilon;
        assert!((again - private.epsilon()).abs() < 1e-9 && again <= 8.0 && again > 7.9, "{again}");
        drop(private);
        let again = PeerPrivacy::open(&self::spec("epsilon=9.0\n"), folder.path(), true, 3).unwrap().unwrap();
        let why = again.admit(4).unwrap_err();
        assert!(why.contains("at most 0 rounds fit"), "{why}");
    }

    #[test]
    fn the_noise_has_the_promised_size_and_a_ledger_of_others_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let text = spec("noise_multiplier=2.0\n");
        let mut private = PeerPrivacy::open(&text, folder.path(), false, 3).unwrap().unwrap();
        let mut squares = 0.0;
        for round in 0..200 {
            let mut change = if round == 0 { vec![f32::NAN; 10] } else { vec![0.0; 10] };
            private.release(round, &mut change).unwrap();
            squares += change.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>();
        }
        // With 2,000 samples, 8 % is a five-sigma tolerance.
        let deviation = (squares / 2_000.0).sqrt();
        assert!((deviation / 2.0 - 1.0).abs() < 0.08, "{deviation}");
        drop(private);
        let file = folder.path().join("ledger/d.jsonl");
        let other = fs::read_to_string(&file).unwrap().replace("replace_one", "zero_out");
        fs::write(&file, other).unwrap();
        let private = PeerPrivacy::open(&text, folder.path(), false, 3).unwrap().unwrap();
        assert!(private.admit(4).unwrap_err().contains("state the same"));
        fs::write(&file, "nonsense\n").unwrap();
        assert!(PeerPrivacy::open(&text, folder.path(), false, 3).unwrap_err().contains("damaged"));
    }
}
