//! Writes the methods that a wrapper passes to the trainer that it wraps.
//!
//! A wrapper also denies `clippy::missing_trait_methods`, so it must forward or implement each method.

/// Implements the named methods of `Train` by calling the same methods of another trainer:
/// `forward_train!(self => self.inner; prepare, tensors);`.
///
/// The calling crate must depend on `algorithms`, `causes`, `data` and `spec`.
#[macro_export]
macro_rules! forward_train {
    ($this:ident => $inner:expr; $($method:ident),+ $(,)?) => {
        $($crate::forward_train!(@$method $this, $inner);)+
    };
    (@offers $this:ident, $inner:expr) => {
        fn offers(&$this) -> Vec<$crate::OfferedModel> {
            $inner.offers()
        }
    };
    (@begin_job $this:ident, $inner:expr) => {
        fn begin_job(&mut $this, run: &str, spec: &::spec::RunSpec) -> Result<(), $crate::TrainError> {
            $inner.begin_job(run, spec)
        }
    };
    (@release_run $this:ident, $inner:expr) => {
        fn release_run(&mut $this, run: &str) {
            $inner.release_run(run);
        }
    };
    (@take_data_failure $this:ident, $inner:expr) => {
        fn take_data_failure(&mut $this) -> Option<::causes::Message> {
            $inner.take_data_failure()
        }
    };
    (@data_notes $this:ident, $inner:expr) => {
        fn data_notes(&mut $this, spec: &::spec::RunSpec) -> Vec<::causes::Note> {
            $inner.data_notes(spec)
        }
    };
    (@count_records $this:ident, $inner:expr) => {
        fn count_records(
            &mut $this,
            spec: &::spec::RunSpec,
            split: ::data::Split,
        ) -> Result<Option<u64>, $crate::TrainError> {
            $inner.count_records(spec, split)
        }
    };
    (@training_examples $this:ident, $inner:expr) => {
        fn training_examples(&mut $this, spec: &::spec::RunSpec) -> Result<::data::Dataset, $crate::TrainError> {
            $inner.training_examples(spec)
        }
    };
    (@held_out_per_class $this:ident, $inner:expr) => {
        fn held_out_per_class(
            &mut $this,
            spec: &::spec::RunSpec,
        ) -> Result<Option<Vec<u64>>, $crate::TrainError> {
            $inner.held_out_per_class(spec)
        }
    };
    (@prepare $this:ident, $inner:expr) => {
        fn prepare(&mut $this, spec: &::spec::RunSpec) -> Result<usize, $crate::TrainError> {
            $inner.prepare(spec)
        }
    };
    (@query_capacity $this:ident, $inner:expr) => {
        fn query_capacity(
            &mut $this,
            spec: &::spec::RunSpec,
            round: u64,
            evaluates: bool,
        ) -> Result<Option<$crate::QueryCapacity>, $crate::TrainError> {
            $inner.query_capacity(spec, round, evaluates)
        }
    };
    (@tensors $this:ident, $inner:expr) => {
        fn tensors(
            &mut $this,
            spec: &::spec::RunSpec,
        ) -> Result<Vec<(String, Vec<usize>)>, $crate::TrainError> {
            $inner.tensors(spec)
        }
    };
    (@train $this:ident, $inner:expr) => {
        fn train(
            &mut $this,
            job: &$crate::TrainJob,
            report: $crate::ProgressCallback<'_>,
        ) -> Result<$crate::LocalResult, $crate::TrainError> {
            $inner.train(job, report)
        }
    };
    (@records_used $this:ident, $inner:expr) => {
        fn records_used(&$this) -> Option<u64> {
            $inner.records_used()
        }
    };
    (@set_evaluated_round $this:ident, $inner:expr) => {
        fn set_evaluated_round(&mut $this, round: u64) {
            $inner.set_evaluated_round(round);
        }
    };
    (@columns_used $this:ident, $inner:expr) => {
        fn columns_used(&mut $this, spec: &::spec::RunSpec) -> Option<Vec<String>> {
            $inner.columns_used(spec)
        }
    };
    (@record_counts $this:ident, $inner:expr) => {
        fn record_counts(
            &mut $this,
            spec: &::spec::RunSpec,
        ) -> Option<::spec::pretrained::protocol::RecordCounts> {
            $inner.record_counts(spec)
        }
    };
    (@row_tally $this:ident, $inner:expr) => {
        fn row_tally(&mut $this, spec: &::spec::RunSpec) -> Option<::causes::RowTally> {
            $inner.row_tally(spec)
        }
    };
    (@measure_groups $this:ident, $inner:expr) => {
        fn measure_groups(
            &mut $this,
            job: &$crate::EvaluateJob,
            groups: usize,
        ) -> Result<Vec<$crate::EvaluationResult>, $crate::TrainError> {
            $inner.measure_groups(job, groups)
        }
    };
    (@interrupt_flag $this:ident, $inner:expr) => {
        fn interrupt_flag(&$this) -> ::std::sync::Arc<::std::sync::atomic::AtomicBool> {
            $inner.interrupt_flag()
        }
    };
    (@code_digest $this:ident, $inner:expr) => {
        fn code_digest(&mut $this, spec: &::spec::RunSpec) -> Option<String> {
            $inner.code_digest(spec)
        }
    };
    (@frozen_hashes $this:ident, $inner:expr) => {
        fn frozen_hashes(&mut $this, spec: &::spec::RunSpec) -> Vec<(String, String)> {
            $inner.frozen_hashes(spec)
        }
    };
    (@device $this:ident, $inner:expr) => {
        fn device(&mut $this, spec: &::spec::RunSpec) -> Option<&'static str> {
            $inner.device(spec)
        }
    };
    (@set_base_commit $this:ident, $inner:expr) => {
        fn set_base_commit(&mut $this, run: &str, commit: &str) {
            $inner.set_base_commit(run, commit);
        }
    };
    (@open $this:ident, $inner:expr) => {
        fn open(&mut $this, spec: &::spec::RunSpec) -> Result<$crate::InitialModel, $crate::TrainError> {
            $inner.open(spec)
        }
    };
    (@layers $this:ident, $inner:expr) => {
        fn layers(&mut $this, spec: &::spec::RunSpec) -> Result<Vec<usize>, $crate::TrainError> {
            $inner.layers(spec)
        }
    };
    (@reuse $this:ident, $inner:expr) => {
        fn reuse(&mut $this, vector: Vec<f32>) {
            $inner.reuse(vector);
        }
    };
    (@evaluate $this:ident, $inner:expr) => {
        fn evaluate(
            &mut $this,
            job: &$crate::EvaluateJob,
            report: $crate::ProgressCallback<'_>,
        ) -> Result<$crate::EvaluationScores, $crate::TrainError> {
            $inner.evaluate(job, report)
        }
    };
    (@measure $this:ident, $inner:expr) => {
        fn measure(
            &mut $this,
            job: &$crate::EvaluateJob,
            report: $crate::ProgressCallback<'_>,
        ) -> Result<$crate::EvaluationResult, $crate::TrainError> {
            $inner.measure(job, report)
        }
    };
    (@measure_bounded $this:ident, $inner:expr) => {
        fn measure_bounded(
            &mut $this,
            job: &$crate::EvaluateJob,
            layout: &::algorithms::evaluation::BoundedLayout,
            report: $crate::ProgressCallback<'_>,
        ) -> Result<Vec<i64>, $crate::TrainError> {
            $inner.measure_bounded(job, layout, report)
        }
    };
    (@measure_in_detail $this:ident, $inner:expr) => {
        fn measure_in_detail(
            &mut $this,
            job: &$crate::EvaluateJob,
            report: $crate::ProgressCallback<'_>,
        ) -> $crate::DetailedResult {
            $inner.measure_in_detail(job, report)
        }
    };
    (@details $this:ident, $inner:expr) => {
        fn details(
            &mut $this,
            job: &$crate::EvaluateJob,
            report: $crate::ProgressCallback<'_>,
        ) -> Result<::algorithms::evaluation::EvaluationDetails, $crate::TrainError> {
            $inner.details(job, report)
        }
    };
}
