//! Commands that evaluate, compare, serve and use models.

pub(crate) mod analysis_model;
pub(crate) mod compare;
pub(crate) mod compute_metrics;
pub(crate) mod convert;
pub(crate) mod describe;
pub(crate) mod evaluate;
pub(crate) mod predict;
pub(crate) mod pretrained;
pub(crate) mod provider;
