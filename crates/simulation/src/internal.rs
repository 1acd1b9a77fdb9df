//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    analysis::comparison::{compare_sites, score_groups},
    training::{comparison::compare_clients, participation::read_participation},
};
