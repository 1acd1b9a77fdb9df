//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    comparison::{ComparedScore, GROUPS, SiteComparison, measure_groups, row_groups, train_alone},
    forward_train,
};
