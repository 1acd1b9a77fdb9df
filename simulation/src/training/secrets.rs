//! The key for a simulation's noise and secret sampling. It comes from the operating system and is stored
//! until the simulation finishes, so that a resumed run uses the same randomness.

use super::{SimulationError, SimulationSetup};
use algorithms::seed;
use coordinator::private::RoundSecret;
use platform::files;
use privacy::sampler::NoiseKey;
use rand_chacha::rand_core::Rng;
use std::{fs, io::Write, path::Path};

/// Name of the key file in the state folder.
const FILE: &str = "secret";
/// Stream ids for the server's and the clients' randomness within a round.
const SERVER: u32 = 0;
const CLIENTS: u32 = 1;
const EVALUATIONS: u32 = 2;

/// Returns the noise key of a zero-based client in one round of a simulation with reproducible noise. Tests use it to
/// give real workers the same noise. It provides no privacy.
pub fn reproducible_noise_key(seed: u64, client: usize, round: u64) -> NoiseKey {
    Secrets::of_seed(seed).client(client, round)
}

/// The root key of a simulation.
#[derive(Debug, Clone)]
pub(super) struct Secrets(NoiseKey);

impl Secrets {
    /// Loads the key of a resumed simulation, or generates a new one.
    pub(super) fn open(
        setup: &SimulationSetup,
        folder: &Path,
        is_resumed: bool,
    ) -> Result<Self, SimulationError> {
        if setup.reproducible_noise {
            return Ok(Self::of_seed(setup.spec.seed));
        }
        let path = folder.join(FILE);
        let fail = |error: std::io::Error| SimulationError::file(&path, error);
        let mut bits = [0; 32];
        if is_resumed {
            let known = fs::read(&path).map_err(fail)?;
            bits = known.try_into().map_err(|_| fail(std::io::ErrorKind::InvalidData.into()))?;
        } else {
            getrandom::fill(&mut bits).map_err(|error| {
                SimulationError::Failed(format!("the operating system gives no randomness: {error}"))
            })?;
            files::replace_file(&path, files::SECRET, |out| out.write_all(&bits)).map_err(fail)?;
        }
        Ok(Self(NoiseKey::new(bits)))
    }

    fn of_seed(from: u64) -> Self {
        let mut bits = [0; 32];
        for (part, chunk) in (0_u64..).zip(bits.chunks_mut(8)) {
            chunk.copy_from_slice(&seed::derive(from, "simulated secret", &[part]).to_le_bytes());
        }
        Self(NoiseKey::new(bits))
    }

    /// Derives the secret for noise that is correlated across rounds.
    pub(super) fn stream(&self) -> RoundSecret {
        RoundSecret::new(self.bits(u64::MAX, SERVER, 0))
    }

    /// Derives the server's secret for a round.
    pub(super) fn round(&self, round: u64) -> RoundSecret {
        RoundSecret::new(self.bits(round, SERVER, 0))
    }

    /// Derives a client's key for a round.
    pub(super) fn client(&self, client: usize, round: u64) -> NoiseKey {
        NoiseKey::new(self.bits(round, CLIENTS, client as u32))
    }

    /// Derives a client's key for the evaluation after a round.
    pub(super) fn evaluation(&self, client: usize, round: u64) -> NoiseKey {
        NoiseKey::new(self.bits(round, EVALUATIONS, client as u32))
    }

    fn bits(&self, round: u64, kind: u32, of: u32) -> [u8; 32] {
        let mut bits = [0; 32];
        self.0.release(round).stream(kind, of).fill_bytes(&mut bits);
        bits
    }
}
