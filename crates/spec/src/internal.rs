//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    all_keys::{AllKeys, NoKeys, with_keys_of},
    held_out::{ContentSplit, has_held_out_key},
    json_schema::{configuration_keys, configuration_schema, run_file_schema},
    key_faults::{Diagnosis, KeyFault, UnknownKey, line_of_key, non_finite_number, value_at},
    run_file::find_run_file_fault,
    schema::{
        continuation::{check_continuation, derivation_warning},
        merge::{negotiate_sites_with_notes, negotiate_with_notes, unused_key_notes},
        negotiation::{Negotiation, negotiate_tables_with_notes},
        normalise::{NO_WORDS, YES_WORDS, to_nfd},
        profiles::{ProfiledSite, TableProfile, profile_column, profile_level},
        public_scale::is_handwritten,
        remark::described_column,
        spellings::Spellings,
    },
    secure::sum_format,
    worker_selection::requires_all_sites,
};

pub use crate::guarantee::{model_guarantee, run_epsilon};

/// What a model's own training loop must report, and what it does not receive.
pub mod custom_loop {
    pub use crate::custom_loop::{
        LoopReport, OPTIONS, missing_report, unreceived_keys, unreceived_keys_note,
    };
}

/// The private survey of scales before a training run.
pub mod survey {
    pub use crate::survey::{
        declared_schema, final_schema, fits, for_reading, has_survey, is_pending, ranges,
    };
}

/// Returns whether a run computes Python sums, whatever its model is called.
pub fn computes_sums(spec: &crate::RunSpec) -> bool {
    spec.external()
        .is_some_and(|model| ["computation", "about"].iter().all(|key| model.options.contains_key(*key)))
}

/// Returns whether a private run's guarantee treats the sites' sizes as public. DP-SGD does, unless it hides whether a record
/// exists.
pub(crate) fn has_public_sizes(spec: &crate::RunSpec) -> bool {
    spec.privacy.as_ref().is_some_and(|privacy| {
        privacy.mechanism() == privacy::spec::MechanismKind::DpSgd
            && privacy.adjacency() != privacy::Adjacency::AddRemove
    })
}

/// Returns whether the sites of a DP-SGD run send their sizes as weights.
pub fn weights_private_sites(spec: &crate::RunSpec) -> bool {
    has_public_sizes(spec)
        && spec.algorithm.params.get("weighting").is_some_and(|weighting| weighting == "examples")
}

pub use crate::prediction_target::check as check_prediction_target;

pub use crate::schema::expression_inputs::{rare_constants_report, unit_report};

pub use crate::cohort::needs_exact_cells;

pub use crate::schema::variables::reads_cells_by_value;

pub use crate::{
    noised_totals::{NoisedTotals, summarise_totals},
    peer_sum::{shares_scores, sum_config},
};
