//! One-vs-rest metrics for each named class. Simulations store them, `evaluate` prints them and `compare`
//! reads them.

use serde::{Deserialize, Serialize};
use simulation::evaluation::{ClassMetrics, ConfusionMatrix};

/// One-vs-rest metrics of one class.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClassReport {
    /// Name of the class, or its number.
    pub name: String,
    /// Rates derived from the confusion matrix.
    #[serde(flatten)]
    pub rates: ClassMetrics,
    /// Area under the ROC curve.
    pub auc: Option<f64>,
}

/// Returns the metrics of each class. Classes without a name are numbered from 0. `areas` holds the AUC
/// values and may be empty.
pub fn by_class(confusion: &ConfusionMatrix, names: &[String], areas: &[Option<f64>]) -> Vec<ClassReport> {
    let name = |class: usize| names.get(class).cloned().unwrap_or_else(|| class.to_string());
    let area = |class: usize| areas.get(class).copied().flatten();
    let classes = confusion.by_class().into_iter().enumerate();
    classes.map(|(class, rates)| ClassReport { name: name(class), rates, auc: area(class) }).collect()
}

/// Returns the macro average of `value`, skipping classes for which it is undefined.
pub fn macro_average(classes: &[ClassReport], value: impl Fn(&ClassReport) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = classes.iter().filter_map(value).collect();
    (!known.is_empty()).then(|| known.iter().sum::<f64>() / known.len() as f64)
}
