//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::{
    columns::{FOLDS, HELD_OUT_FOLD, UNREADABLE},
    cox::local_strata::{NO_STRATUM, stratum_column, stratum_key},
    disclosure::earlier_runs::{
        Audience, ComparedRows, DIFFERENCE_MODULUS, DIFFERENCE_WORDS, Releases, RunComparison,
        SmallDifference, item_keys, pooled_difference_refusal,
    },
    disclosure::levels::{AnalysedRun, LevelHistory},
    evaluation::evaluate_at_site,
    fingerprint::model_fingerprint,
    formula::{Shape, Spline},
    forward_analysis,
    model_structure::{Factor, ModelStructure, PredictionNode, ProductTerm},
    report::evaluation::ModelEvaluation,
    report::excluded_site_rows,
    rounding::significant,
    site_comparison::{
        association::is_sampled,
        comparison::{Comparison, Finding, Outcome},
        layout::Difference,
        profile::ColumnProfile,
    },
    study::checked::{FIRST_MARKER, build_checked},
    study::combined::LOCAL_FITS_MARKER,
    study::held_out::unfitted_rows,
    study::row_filter::{is_filtered, is_row_filter},
    variables::Reading,
};
