//! A custom model's buffers, such as BatchNorm's running means and variances.
//!
//! The buffers are known only once the model has been instantiated. They are then added to the run
//! specification.

use super::{RunSpec, SpecError};
use algorithms::personal::PersonalLayers;

/// Returns the name and element count of each buffer.
pub(super) fn lengths(spec: &RunSpec) -> impl Iterator<Item = (String, usize)> {
    let buffers = spec.external().map_or_default(|model| model.buffers.as_slice());
    buffers.iter().map(|(name, shape)| (name.clone(), shape.iter().product()))
}

/// Returns whether the model has buffers that are aggregated across workers.
pub(super) fn are_shared(spec: &RunSpec) -> Result<bool, SpecError> {
    let Some(model) = spec.external().filter(|model| !model.buffers.is_empty()) else {
        return Ok(false);
    };
    Ok(!spec.personal_tensors(&model.tensors)?.as_ref().is_some_and(PersonalLayers::has_all_buffers))
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{MODEL, model_buffers::BUFFERS};

    const MODEL_OF_OWN: &str = "name='b'\nrounds=2\n[model]\nkind='external'\nname='cnn'\n\
        tensors=[['bn.weight',[2]],['fc.weight',[2,3]]]\nbuffers=[['bn.running_mean',[2]],['bn.running_var',[2]]]\n";

    fn read(rest: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&[MODEL_OF_OWN, rest].concat())
    }

    #[test]
    fn buffers_are_aggregated_separately_unless_they_are_personal() {
        let (weights, buffers) = (vec![0.5; 8], vec![0.0, 0.0, 1.0, 1.0]);
        let spec = read("[algorithm]\nkind='fedadam'\n").unwrap();
        let algorithm = spec.make_algorithm().unwrap();
        let server = spec.initial_server_state(algorithm.as_ref(), weights.clone(), buffers.clone()).unwrap();
        assert_eq!((server[MODEL].as_ref(), server[BUFFERS].as_ref()), (&weights, &buffers));
        assert_eq!(algorithm.upload(8), [(BUFFERS, 4), ("delta", 8)]);
        let error =
            spec.initial_server_state(algorithm.as_ref(), weights, Vec::new()).unwrap_err().to_string();
        assert!(error.contains("0 buffer elements, expected 4"), "{error}");
        // FedBN; a pattern may also name some buffers alone.
        for (patterns, uploads) in [("'bn.*'", 1), ("'*running*'", 1), ("'*running_mean'", 2)] {
            let spec = read(&format!("[personal]\ntensors=[{patterns}]\n")).unwrap();
            let algorithm = spec.make_algorithm().unwrap();
            assert_eq!(algorithm.upload(8).len(), uploads, "{patterns}");
        }
    }

    #[test]
    fn buffers_without_a_privacy_guarantee_are_refused_with_advice() {
        const PRIVATE: &str = "[cohort]\npopulation=9\n[privacy]\nunit='client'\nadjacency='zero_out'\n\
            mechanism='central_gaussian'\nclip_norm=0.5\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.2}\n";
        const AT_HOME: &str = "[personal]\ntensors=['*running*']\n";
        for (section, key) in [
            (PRIVATE, "privacy"),
            ("[combiner]\nkind='median'\n", "combiner"),
            ("[async]\nkind='fedbuff'\n", "async"),
            ("[algorithm]\nkind='ditto'\n", "algorithm.kind"),
        ] {
            let error = read(section).unwrap_err();
            assert_eq!(error.key, key);
            assert!(
                error.detail.contains("`bn.running_mean`") && error.detail.contains("GroupNorm"),
                "{error}"
            );
            if error.detail.contains("[personalisation]") {
                read(&[section, AT_HOME].concat()).unwrap();
            }
        }
        read("[combiner]\nkind='mean'\n").unwrap();
    }
}
