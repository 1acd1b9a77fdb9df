//! Tests whether a malicious coordinator can recover an individual update under secure aggregation.
//!
//! The workers are real ([`site::secure::SecureRounds`] with on-disk state). The coordinator may deceive
//! any of them, may collude with some, and sends the requests that an [`Attack`] prescribes. Gaussian
//! elimination then determines what it has learnt. Each upload is an update plus masks, identified by their
//! tags. Masks that the coordinator knows or can reconstruct are removed. The invariant
//! [`hidden`](super::invariants::hidden) defines which mask-free combinations are allowed.
//!
//! `tests/mutations.sh` removes the workers' checks one at a time and confirms that the matching attack then
//! succeeds.

mod attacker;
mod attacks;
mod colluder;
mod sums;

use super::invariants::{HiddenUpdate, hidden};
use attacker::MaliciousCoordinator;
pub use attacks::{ATTACKS, Attack};

const RUN: &str = "heart-1";

/// The sums that the coordinator can compute, as updates with their coefficients.
pub type Sums = Vec<Vec<(HiddenUpdate, i64)>>;

impl Attack {
    /// Returns the attack with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        ATTACKS.iter().find(|trick| trick.name == name)
    }

    /// Runs the attack and returns every sum that the coordinator can compute.
    ///
    /// # Errors
    /// Fails if the sums reveal an individual update.
    pub fn run(&self, seed: u64) -> Result<Sums, String> {
        let mut attacker = MaliciousCoordinator::new(seed, self.cast);
        (self.play)(&mut attacker);
        self.check_secrecy(&attacker, seed)
    }

    /// Runs the attack twice, and restores all workers from backups in between. This exceeds what the
    /// protocol tolerates.
    ///
    /// # Errors
    /// Fails if the sums reveal an individual update.
    pub fn run_with_restore(&self, seed: u64) -> Result<Sums, String> {
        let mut attacker = MaliciousCoordinator::new(seed, self.cast);
        (self.play)(&mut attacker);
        (0..attacker.count()).for_each(|worker| attacker.restore_from_backup(worker));
        (self.play)(&mut attacker);
        self.check_secrecy(&attacker, seed)
    }

    fn check_secrecy(&self, attacker: &MaliciousCoordinator, seed: u64) -> Result<Sums, String> {
        let sums = attacker.sums();
        let unasked = match attacker.unasked() {
            0 => Ok(()),
            more => Err(format!("{more} shares beyond those that the set needs")),
        };
        let checked = unasked.and_then(|()| hidden(&sums, self.least()));
        checked
            .map_err(|detail| format!("under {}, seed {seed}: invariant: \"hidden\": {detail}", self.name))?;
        Ok(sums)
    }
}
