//! Released names and signatures that have been replaced. This module holds only aliases, wrappers and adapters.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

mod extended_config;
mod split;

pub(crate) mod in_added_keys {
    pub use super::{extended_config::ExtendedConfig, split::split};
}

pub(crate) mod in_root {
    use crate::{
        RunSpec, SpecError, UpdateValidationSpec, algorithm::AlgorithmSpec, gradient_estimate::QueryCounts,
        personal::PersonalSpec, schema, topology::MixingSpec,
    };
    use algorithms::{
        Algorithm, Vectors, combine::Combiner, compress::UploadCodec, fold::UploadMetadata, local::LocalPlan,
        personal::PersonalLayers,
    };
    use std::collections::BTreeMap;

    impl AlgorithmSpec {
        #[doc(hidden)]
        #[deprecated(note = "use `is_custom`")]
        pub fn is_own(&self) -> bool {
            Self::is_custom(self)
        }
    }

    impl RunSpec {
        #[doc(hidden)]
        #[deprecated(note = "use `check_custom_loop`")]
        pub fn check_own_loop(&self) -> Result<(), SpecError> {
            Self::check_custom_loop(self)
        }
    }

    impl RunSpec {
        #[doc(hidden)]
        #[deprecated(note = "use `model_metadata`")]
        pub fn notes(&self) -> BTreeMap<String, String> {
            Self::model_metadata(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `model_metadata_with`")]
        pub fn notes_with(&self, schema: Option<&schema::Schema>) -> BTreeMap<String, String> {
            Self::model_metadata_with(self, schema)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `partition_seed`")]
        pub fn division_seed(&self) -> u64 {
            Self::partition_seed(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `aggregation_metadata`")]
        #[must_use]
        pub fn fold_facts(&self, metadata: UploadMetadata) -> UploadMetadata {
            Self::aggregation_metadata(self, metadata)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `initial_server_state`")]
        pub fn first_vectors(
            &self,
            algorithm: &dyn Algorithm,
            weights: Vec<f32>,
            buffers: Vec<f32>,
        ) -> Result<Vectors, SpecError> {
            Self::initial_server_state(self, algorithm, weights, buffers)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `has_personal_tensors`")]
        pub fn keeps_parts(&self) -> bool {
            Self::has_personal_tensors(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `personal_tensors`")]
        pub fn own(&self, tensors: &[(String, Vec<usize>)]) -> Result<Option<PersonalLayers>, SpecError> {
            Self::personal_tensors(self, tensors)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `personal_phase`")]
        pub fn first_part(&self) -> Option<&PersonalSpec> {
            Self::personal_phase(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `has_noise_shares`")]
        pub fn has_shares(&self) -> bool {
            Self::has_noise_shares(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `spooled_combiner`")]
        pub fn spooled(&self) -> Option<Combiner> {
            Self::spooled_combiner(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `is_evaluated_centrally`")]
        pub fn is_judged_centrally(&self) -> bool {
            Self::is_evaluated_centrally(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `required_updates`")]
        pub fn least_updates(&self) -> usize {
            Self::required_updates(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `few_workers_warning`")]
        pub fn few_workers(&self) -> Option<&'static str> {
            Self::few_workers_warning(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `masks_without_noise_warning`")]
        pub fn masks_alone(&self) -> Option<&'static str> {
            Self::masks_without_noise_warning(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `summed_vectors`")]
        pub fn summed(&self, algorithm: &dyn Algorithm, length: usize) -> Vec<(&'static str, usize)> {
            Self::summed_vectors(self, algorithm, length)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `common_indices`")]
        pub fn common_places(
            &self,
            packing: &UploadCodec,
            round: u64,
            vector: &str,
        ) -> Option<(Vec<usize>, usize)> {
            Self::common_indices(self, packing, round, vector)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `queries_all_examples`")]
        pub fn asks_for_all(&self) -> bool {
            Self::queries_all_examples(self)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `QueryCounts`")]
    pub type Queries = QueryCounts;

    #[doc(hidden)]
    #[deprecated(note = "use `RunMode`")]
    pub use crate::RunMode as Mode;

    #[doc(hidden)]
    #[deprecated(note = "use `UpdateValidationSpec`")]
    pub type VettingSpec = UpdateValidationSpec;

    #[doc(hidden)]
    #[deprecated(note = "use `ResnetStem`")]
    pub use crate::model::ResnetStem as Stem;

    #[doc(hidden)]
    #[deprecated(note = "use `TrainingOrder`")]
    pub use crate::personal::TrainingOrder as Order;

    impl PersonalSpec {
        #[doc(hidden)]
        #[deprecated(note = "use `personal_plan`")]
        pub fn first(&self, own: &PersonalLayers) -> LocalPlan {
            Self::personal_plan(self, own)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `PredictionTarget`")]
    pub use crate::prediction_target::PredictionTarget as Predicts;

    #[doc(hidden)]
    #[deprecated(note = "use `MixingSpec`")]
    pub type Mixing = MixingSpec;

    impl MixingSpec {
        #[doc(hidden)]
        #[deprecated(note = "use `extra_vectors`")]
        pub fn beside(&self) -> Option<usize> {
            Self::extra_vectors(self)
        }
    }

    pub use super::in_schema::Fit;

    pub use super::in_schema::Size;
}

pub(crate) mod in_schema {
    use crate::schema::{
        ImageDescription, MIN_REPORTED_ROWS, Moments, NegotiatedSchema, ReportedColumn, SchemaConflicts,
        SiteDescription, TableDescription, TargetScale, TextDescription, negotiate_schema,
        negotiate_table_schema, negotiate_text_schema, normalise_name, normalise_value, to_nfc,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `SchemaConflict`")]
    pub use crate::schema::SchemaConflict as Disagreement;

    #[doc(hidden)]
    #[deprecated(note = "use `SchemaConflicts`")]
    pub use crate::schema::SchemaConflicts as Disagreements;

    impl Moments {
        #[doc(hidden)]
        #[deprecated(note = "use `from_values`")]
        pub fn of(numbers: impl Iterator<Item = f64>) -> Self {
            Self::from_values(numbers)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ImageDescription`")]
    pub type ImageSite = ImageDescription;

    #[doc(hidden)]
    #[deprecated(note = "use `ImageFit`")]
    pub use crate::schema::ImageFit as Fit;

    #[doc(hidden)]
    #[deprecated(note = "use `ImageSize`")]
    pub use crate::schema::ImageSize as Size;

    #[doc(hidden)]
    #[deprecated(note = "use `SchemaContent`")]
    pub use crate::schema::SchemaContent as Content;

    #[doc(hidden)]
    #[deprecated(note = "use `TargetScale`")]
    pub type Quantity = TargetScale;

    #[doc(hidden)]
    #[deprecated(note = "use `MIN_REPORTED_ROWS`")]
    pub const LEAST: u64 = MIN_REPORTED_ROWS;

    #[doc(hidden)]
    #[deprecated(note = "use `ColumnSummary`")]
    pub use crate::schema::ColumnSummary as ColumnFacts;

    #[doc(hidden)]
    #[deprecated(note = "use `ReportedColumn`")]
    pub type ToldColumn = ReportedColumn;

    #[doc(hidden)]
    #[deprecated(note = "use `TableDescription`")]
    pub type Description = TableDescription;

    #[doc(hidden)]
    #[deprecated(note = "use `NegotiatedSchema`")]
    pub type Agreed = NegotiatedSchema;

    #[doc(hidden)]
    #[deprecated(note = "use `negotiate_table_schema`")]
    pub fn agree(all: Vec<TableDescription>) -> Result<NegotiatedSchema, SchemaConflicts> {
        negotiate_table_schema(all)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `normalise_value`")]
    pub fn fold(word: &str) -> String {
        normalise_value(word)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `normalise_name`")]
    pub fn fold_name(name: &str) -> String {
        normalise_name(name)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `SiteDescription`")]
    pub use crate::schema::SiteDescription as Site;

    #[doc(hidden)]
    #[deprecated(note = "use `negotiate_schema`")]
    pub fn agree_on(sites: Vec<SiteDescription>) -> Result<NegotiatedSchema, SchemaConflicts> {
        negotiate_schema(sites)
    }

    impl SiteDescription {
        #[doc(hidden)]
        #[deprecated(note = "use `reuse_previous_sums`")]
        pub fn repeat(&mut self, before: &[Self]) {
            Self::reuse_previous_sums(self, before);
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `TextDescription`")]
    pub type TextSite = TextDescription;

    #[doc(hidden)]
    #[deprecated(note = "use `negotiate_text_schema`")]
    pub fn agree_on_text(sites: &[TextDescription]) -> NegotiatedSchema {
        negotiate_text_schema(sites)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `to_nfc`")]
    pub fn composed(text: String) -> String {
        to_nfc(text)
    }
}
