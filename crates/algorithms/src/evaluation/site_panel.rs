//! Decides whether the figures of two rounds come from comparable sites.

use serde::{Deserialize, Serialize};

/// From this many sites, two panels count as samples of one population.
const SAMPLE_MIN: usize = 30;

/// A fingerprint of the sites behind a figure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SitePanel {
    sites: usize,
    /// Sum of the hashes of all names.
    all: u32,
    /// Sum of the hashes of the sites with more than a fifth of the rows.
    large: u32,
}

impl SitePanel {
    /// Creates the panel of sites with these names and numbers of rows. Pass 0 for rows that are unknown.
    pub fn new(sites: &[(&str, u64)]) -> Self {
        let total = sites.iter().map(|(_, rows)| *rows).fold(0, u64::saturating_add);
        let large = sites.iter().filter(|(_, rows)| *rows > total / 5);
        Self {
            sites: sites.len(),
            all: sites.iter().map(|(name, _)| Self::hash(name)).fold(0, u32::wrapping_add),
            large: large.map(|(name, _)| Self::hash(name)).fold(0, u32::wrapping_add),
        }
    }

    /// Creates the panel of sites of which only the number is known.
    pub fn from_count(sites: usize) -> Self {
        Self { sites, ..Self::default() }
    }

    /// FNV-1a with a final mixing step, without which the sums of similar names would collide.
    fn hash(name: &str) -> u32 {
        let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        let mix = |hash: u64| (hash ^ (hash >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mix(mix(hash)) >> 32) as u32
    }

    /// Returns the number of sites.
    pub fn sites(&self) -> usize {
        self.sites
    }

    /// Returns whether both panels have the same sites, or are large samples of similar size with the same large sites.
    pub(super) fn is_comparable(&self, other: &Self) -> bool {
        let (fewer, more) = (self.sites.min(other.sites), self.sites.max(other.sites));
        (self.sites, self.all) == (other.sites, other.all)
            || (fewer >= SAMPLE_MIN && more <= 2 * fewer && self.large == other.large)
    }
}
