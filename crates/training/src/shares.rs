//! Noise that clients add together: an upload leaves the worker as integers with its share of the noise,
//! and never without.
//!
//! Upload and noise are on disk before they leave, so that nobody sees two noises on one update.
//!
//! Where masks are added to them, the integers are not reduced to the ring before they are summed up. Such an upload has
//! two elements for each of them, since an `f32` holds 24 bits.

use super::TrainError;
use algorithms::{Algorithm, Vectors};
use privacy::{
    sampler::ReleaseKey,
    shares::{Noise, Shares},
};
use spec::{RunSpec, SHARES};
use std::sync::Arc;

/// Turns the uploads of a run into integers with a share of the noise.
#[derive(Debug, Clone)]
pub struct ShareMaker {
    spec: Arc<RunSpec>,
    shares: Shares,
    noise: Noise,
}

impl ShareMaker {
    /// Makes that of a run, for a model of `length` scalars; `None` if its clients add no noise.
    ///
    /// # Errors
    /// If no noise keeps what the run promises.
    pub fn of(
        spec: &Arc<RunSpec>,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<Option<Self>, TrainError> {
        let Some(privacy) = spec.privacy.as_ref().filter(|_| spec.has_shares()) else { return Ok(None) };
        let failed = |error: &dyn std::fmt::Display| TrainError::Training(format!("privacy: {error}"));
        let plan = privacy.plan(spec.privacy_facts(algorithm, length)).map_err(|error| failed(&error))?;
        let Some(shares) = plan.shares else { return Ok(None) };
        let noise = shares.noise().map_err(|error| failed(&error))?;
        Ok(Some(Self { spec: Arc::clone(spec), shares, noise }))
    }

    /// Replaces an upload by its integers with noise. One that has no norm counts as zero: that it has none is
    /// a fact about the data.
    pub(super) fn make(&self, upload: &mut Vectors, round: u64, key: &ReleaseKey) -> Result<(), TrainError> {
        let mut whole: Vec<f32> = upload.values().flat_map(|vector| vector.iter().copied()).collect();
        if !algorithms::is_finite(&whole) {
            whole.fill(0.0);
        }
        let rotation = self.spec.rotation(round);
        let sent = if self.spec.secure.is_some() {
            self.shares.integers(&whole, rotation, &self.noise, key).map(|integers| halves(&integers))
        } else {
            self.shares.message(&whole, rotation, &self.noise, key)
        };
        let sent = sent.map_err(|error| TrainError::Training(format!("clipping: {error}")))?;
        *upload = Vectors::from([(SHARES.to_owned(), Arc::new(sent))]);
        Ok(())
    }
}

/// Lower bits of an integer, which an `f32` holds exactly.
const LOW: i64 = 1 << 24;

/// The lower bits of all integers, and behind them the upper ones. No noise of a run reaches the 49th bit.
fn halves(integers: &[i64]) -> Vec<f32> {
    let low = integers.iter().map(|x| x.rem_euclid(LOW) as f32);
    low.chain(integers.iter().map(|x| x.div_euclid(LOW) as f32)).collect()
}

/// The integers of such an upload.
pub(super) fn whole(halves: &[f32]) -> impl Iterator<Item = i64> {
    let (low, high) = halves.split_at(halves.len() / 2);
    low.iter().zip(high).map(|(low, high)| *high as i64 * LOW + *low as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_beyond_the_bits_of_a_float_survive_the_upload() {
        let integers = [0, 1, -1, LOW - 1, LOW, LOW + 1, -LOW, -LOW - 1, (1 << 47) + 1, -(1 << 47) - 1];
        assert!(whole(&halves(&integers)).eq(integers));
    }
}
