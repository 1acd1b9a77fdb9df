//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::table::{
    DATE_UNIT, IdentifierColumn, compare_with_run,
    diagnostics::{
        column_facts::{ColumnContent, ColumnFacts, TextFacts, column_facts},
        header_check::use_hides_columns,
        problems::negotiate_declared,
        record_numbers::{MANY_VALUES, likely_person},
        survey::{TableSurvey, survey},
    },
    doubtful_columns, find_identifiers, has_several_sites, hidden_variables_warning,
    loading::{
        folds::{FOLD_COUNT, load_folds, with_content_split},
        raw::{is_missing_label, label_key},
        splits::load_negotiated,
        text_patterns::{CellMeaning, TextPatterns, WHITESPACE_PATTERN},
    },
    skipped_files, split_people_warning, unnamed_person, with_declarations,
};
pub use crate::{
    detect::site_texts,
    folder::raw::list_images_with_notes,
    image_decoding::raw::{decode_with_bits, used_bits},
    notes::{format_notes, summary_line},
    people::several_clients_note,
};
