//! Hides from the coordinator by how many people an analysis differs from earlier ones.
//!
//! Masks hide only each site's counts, and a small total would itself describe a few people. Each site therefore adds a pad
//! that it derives from the federation's secret. Only the sites can remove the pads from the sum.

use analyses::disclosure::CountTable;
use site::Config;
use spec::{RunSpec, names::RunId};

/// The key of one run's pads.
pub(super) struct Blinding([u8; 32]);

impl Blinding {
    /// Returns `None` for a worker without a secret. Each size round has its own pads, except in a run that an earlier
    /// release has started.
    pub(super) fn new(config: &Config, run: &RunId, spec: &RunSpec, round: Option<u64>) -> Option<Self> {
        let round = round.map_or_default(|round| format!("\n{round}"));
        let material = format!("{}\n{run}\n{}{round}", config.secure.as_ref()?.secret.text(), spec.to_json());
        Some(Self(blake3::derive_key("starling pads for differences between runs", material.as_bytes())))
    }

    /// Returns the totals of the differences between cohorts and between cells, from the words after a size round's counts.
    pub(super) fn read_totals(
        config: &Config,
        run: &RunId,
        spec: &RunSpec,
        words: &[i64],
        sites: &[String],
    ) -> [Option<Vec<i64>>; 2] {
        let (sum, round) = words.split_at(words.len() - words.len() % CountTable::WORDS);
        let blinding = Self::new(config, run, spec, round.first().map(|round| *round as u64))
            .filter(|_| !sites.is_empty());
        let totals = blinding.map_or_default(|blinding| blinding.remove(sum, sites));
        let mut tables = totals.chunks(CountTable::WORDS).map(<[i64]>::to_vec);
        [tables.next(), tables.next()]
    }

    fn add_pad(&self, words: &mut [i64], site: &str, sign: i64) {
        let mut pad = vec![0; 4 * words.len()];
        blake3::Hasher::new_keyed(&self.0).update(site.as_bytes()).finalize_xof().fill(&mut pad);
        for (word, bytes) in words.iter_mut().zip(pad.as_chunks().0) {
            *word = word
                .wrapping_add(sign * i64::from(u32::from_le_bytes(*bytes)))
                .rem_euclid(CountTable::MODULUS);
        }
    }

    /// Adds the pad of `site` to its words.
    pub(super) fn apply(&self, mut words: Vec<i64>, site: &str) -> Vec<i64> {
        self.add_pad(&mut words, site, 1);
        words
    }

    /// Removes the pads of all `sites` from the sum of their words.
    fn remove(&self, sum: &[i64], sites: &[String]) -> Vec<i64> {
        let mut words = sum.to_vec();
        for site in sites {
            self.add_pad(&mut words, site, -1);
        }
        words
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_and_all_names_recover_the_total() {
        let (blinding, sites) = (Blinding([7; 32]), ["a", "b"].map(str::to_owned));
        let [a, b] = sites.each_ref().map(|site| blinding.apply(vec![2; CountTable::WORDS], site));
        let sum: Vec<i64> = a.iter().zip(b).map(|(a, b)| a + b).collect();
        assert_eq!(blinding.remove(&sum, &sites), vec![4; CountTable::WORDS]);
        for words in [Blinding([8; 32]).remove(&sum, &sites), blinding.remove(&sum, &sites[..1]), sum] {
            assert!(words.iter().all(|word| word % CountTable::MODULUS != 4));
        }
    }
}
