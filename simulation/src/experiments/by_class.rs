//! One-vs-rest metrics for each named class. Simulations store them, `evaluate` prints them and `compare`
//! reads them.

use crate::evaluation::{ClassMetrics, ConfusionMatrix};
use data::{DataInfo, Dataset};
use engine::{Model, load_safetensors};
use page::single_class::{class_name, only_predicted_class};
use serde::{Deserialize, Serialize};
use spec::ModelSpec;

/// The field of a trial's summary that names the class which the model predicts for all held-out examples, if any.
pub const ONLY_PREDICTED_CLASS: &str = "only_predicted_class";
/// Examples per forward pass while looking for a second predicted class.
const BATCH: usize = 64;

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
    let name = |class: usize| class_name(names, class);
    let area = |class: usize| areas.get(class).copied().flatten();
    let classes = confusion.by_class().into_iter().enumerate();
    classes.map(|(class, rates)| ClassReport { name: name(class), rates, auc: area(class) }).collect()
}

/// Returns the name of the class that a built-in classifier predicts for all of `data`, although `data` has other
/// classes. `model_file` holds its weights and `names` the class names. A useful model costs about one batch, since a second class ends the search.
pub fn constant_prediction(
    spec: &ModelSpec,
    model_file: &[u8],
    data: &Dataset,
    names: &[String],
) -> Option<String> {
    let (DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. }) = *data.info() else {
        return None;
    };
    if let ModelSpec::Flat { .. } | ModelSpec::External(_) | ModelSpec::BlackBox { .. } = spec {
        return None;
    }
    let model = Model::new(spec, data.info()).ok()?;
    let weights = load_safetensors(&model, model_file).ok()?;
    let mut confusion = ConfusionMatrix::new(classes);
    let mut first = None;
    for indices in (0..data.len()).collect::<Vec<_>>().chunks(BATCH) {
        let batch = data.batch(indices, None);
        let logits = model.logits(&weights, &batch).ok()?;
        for (logits, label) in logits.chunks_exact(classes).zip(&batch.labels) {
            let class =
                (0..classes).fold(0, |best, class| if logits[class] > logits[best] { class } else { best });
            if *first.get_or_insert(class) != class {
                return None;
            }
            *confusion.counts.get_mut(*label as usize * classes + class)? += 1;
        }
    }
    only_predicted_class(classes, &confusion.counts).map(|class| class_name(names, class))
}

/// Returns the macro average of `value`, skipping classes for which it is undefined.
pub fn macro_average(classes: &[ClassReport], value: impl Fn(&ClassReport) -> Option<f64>) -> Option<f64> {
    let known: Vec<f64> = classes.iter().filter_map(value).collect();
    (!known.is_empty()).then(|| known.iter().sum::<f64>() / known.len() as f64)
}
