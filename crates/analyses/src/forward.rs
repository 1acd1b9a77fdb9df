//! Writes the methods that a wrapper passes to the analysis that it wraps.
//!
//! A wrapper also denies `clippy::missing_trait_methods`, so it must forward or implement each method.

/// Implements the named methods of `Analysis` by calling the same methods of another analysis:
/// `forward_analysis!(self => self.inner; limits, start);`.
#[macro_export]
macro_rules! forward_analysis {
    ($this:ident => $inner:expr; $($method:ident),+ $(,)?) => {
        $($crate::forward_analysis!(@$method $this, $inner);)+
    };
    (@limits $this:ident, $inner:expr) => {
        fn limits(&$this) -> $crate::Limits {
            $inner.limits()
        }
    };
    (@parts $this:ident, $inner:expr) => {
        fn parts(&$this) -> Vec<(&str, &dyn $crate::Analysis)> {
            $inner.parts()
        }
    };
    (@start $this:ident, $inner:expr) => {
        fn start(&$this) -> $crate::State {
            $inner.start()
        }
    };
    (@answer_length $this:ident, $inner:expr) => {
        fn answer_length(&$this, question: &$crate::Question) -> Result<usize, $crate::AnalysisError> {
            $inner.answer_length(question)
        }
    };
    (@check_site $this:ident, $inner:expr) => {
        fn check_site(
            &$this,
            rows: &$crate::Columns,
            rules: &$crate::SiteRules,
        ) -> Result<(), $crate::AnalysisError> {
            $inner.check_site(rows, rules)
        }
    };
    (@figures $this:ident, $inner:expr) => {
        fn figures(
            &$this,
            rows: &$crate::Columns,
        ) -> Result<Vec<$crate::disclosure::Figure>, $crate::AnalysisError> {
            $inner.figures(rows)
        }
    };
    (@question_figures $this:ident, $inner:expr) => {
        fn question_figures(
            &$this,
            question: &$crate::Question,
            rows: &$crate::Columns,
            cache: &mut $crate::Cache,
        ) -> Result<Vec<$crate::disclosure::Figure>, $crate::AnalysisError> {
            $inner.question_figures(question, rows, cache)
        }
    };
    (@rows_used $this:ident, $inner:expr) => {
        fn rows_used(&$this, rows: &$crate::Columns) -> Vec<bool> {
            $inner.rows_used(rows)
        }
    };
    (@is_screening $this:ident, $inner:expr) => {
    };
    (@fitted_models $this:ident, $inner:expr) => {
        fn fitted_models(&$this, question: &$crate::Question) -> Vec<u64> {
            $inner.fitted_models(question)
        }
    };
    (@answer $this:ident, $inner:expr) => {
        fn answer(
            &$this,
            question: &$crate::Question,
            rows: &$crate::Columns,
            cache: &mut $crate::Cache,
        ) -> Result<Vec<i64>, $crate::AnalysisError> {
            $inner.answer(question, rows, cache)
        }
    };
    (@step $this:ident, $inner:expr) => {
        fn step(&$this, state: &$crate::State, sum: &[i64]) -> Result<$crate::Step, $crate::AnalysisError> {
            $inner.step(state, sum)
        }
    };
    (@sensitivity $this:ident, $inner:expr) => {
        fn sensitivity(&$this, question: &$crate::Question) -> Option<f64> {
            $inner.sensitivity(question)
        }
    };
}
