//! Rates of each class against all others, by name: `evaluate` prints and `compare` reads them, simulations keep them.

use serde::{Deserialize, Serialize};
use simulation::evaluation::{ByClass, Confusion};

/// A class and how it fares against all others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Class {
    /// Name of the class, or its number.
    pub name: String,
    /// Rates derived from the confusion matrix.
    #[serde(flatten)]
    pub rates: ByClass,
    /// Area under the ROC curve.
    pub auc: Option<f64>,
}

/// Rates of each class. Classes without a name are numbered from 0; `areas` may be empty.
pub fn by_class(confusion: &Confusion, names: &[String], areas: &[Option<f64>]) -> Vec<Class> {
    let name = |class: usize| names.get(class).cloned().unwrap_or_else(|| class.to_string());
    let area = |class: usize| areas.get(class).copied().flatten();
    let classes = confusion.by_class().into_iter().enumerate();
    classes.map(|(class, rates)| Class { name: name(class), rates, auc: area(class) }).collect()
}

/// Mean over the classes that have a value.
pub fn mean(classes: &[Class], value: impl Fn(&Class) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = classes.iter().filter_map(value).collect();
    (!known.is_empty()).then(|| known.iter().sum::<f64>() / known.len() as f64)
}
