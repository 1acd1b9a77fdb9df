//! The default weighting of a new run: by examples, wherever the method has that form and the sizes are not secret.
//!
//! It is written into the run, because a stored run without the key has the weighting of its paper.

use crate::{
    RunSpec, SpecError, check::require, peer_algorithm::tracks_gradients, plan::Noise,
    topology::PeerWeighting,
};
use algorithms::{fold::Weighting, weighted::KEY};

pub(crate) fn resolve_default(spec: &mut RunSpec) -> Result<(), SpecError> {
    let pipeline = spec.pipeline();
    let is_per_record = pipeline.noise() == Some(Noise::Records);
    let trains =
        spec.model.has_inputs() && !pipeline.is_evaluation() && !crate::external::computes_sums(spec);
    // A guarantee for whole sites and a robust combiner both bound each site's influence.
    if !trains || pipeline.is_private() && !is_per_record || pipeline.ignores_weights() {
        return Ok(());
    }
    let mut weighted = spec.clone();
    if pipeline.is_gossip() {
        let Some(section) = weighted.topology.as_mut().filter(|section| section.weighting.is_none()) else {
            return Ok(());
        };
        section.weighting = Some(PeerWeighting::Examples);
        if spec.algorithm.is_custom() {
            return Ok(());
        }
        if tracks_gradients(spec) {
            // A partition divides a benchmark, and the method's paper weights its parts equally.
            return require(spec.data.partition.is_some(), "topology.weighting", || {
                format!(
                    "`{}` counts a small site as much as a large one, so its predictions differ from those of the pooled rows; \
                     use another algorithm, such as `dfedavg`, or set the key to \"peers\" to accept equal weights",
                    spec.algorithm.label()
                )
            });
        }
    } else {
        let is_uniform =
            spec.make_algorithm()?.folds().iter().any(|fold| fold.weighting == Weighting::Uniform);
        // A custom algorithm's class states its weighting, and `dp_sgd` sends sizes only if the key is present.
        let needs_key = if is_uniform { !spec.algorithm.is_custom() } else { is_per_record };
        if !needs_key || spec.algorithm.params.contains_key(KEY) {
            return Ok(());
        }
        weighted.algorithm.params.insert(KEY.to_owned(), serde_json::json!(Weighting::Examples));
    }
    weighted.check()?;
    *spec = weighted;
    Ok(())
}

/// Writes the equal weights of a stored run, if a new run would need a key for them.
pub(crate) fn state_stored_default(spec: &mut RunSpec) {
    let mut new = spec.clone();
    if resolve_default(&mut new).is_ok() && new == *spec {
        return;
    }
    let is_gossip = spec.pipeline().is_gossip();
    match spec.topology.as_mut().filter(|_| is_gossip) {
        Some(section) => section.weighting = Some(PeerWeighting::Peers),
        None => drop(spec.algorithm.params.insert(KEY.to_owned(), serde_json::json!(Weighting::Uniform))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_run_is_weighted_by_examples_unless_sizes_are_secret_or_ignored() {
        let private = |mechanism: &str, unit: &str, adjacency: &str| {
            format!(
                "privacy = {{ mechanism = '{mechanism}', unit = '{unit}', adjacency = '{adjacency}', clip_norm = 1.0, \
                 epsilon = 2.0, delta = 1e-5, sampling.kind = 'everyone' }}"
            )
        };
        let peers = |kind: &str, more: &str| {
            format!(
                "mode = 'decentralised'\nalgorithm.kind = '{kind}'\ntopology = {{ kind = 'full', nodes = 3{more} }}"
            )
        };
        for (keys, is_written) in [
            ("algorithm.kind = 'scaffold'".to_owned(), true),
            ("algorithm = { kind = 'ditto', base = 'feddyn' }".to_owned(), true),
            ("algorithm.kind = 'diloco'".to_owned(), true),
            (peers("fedcm", ""), true),
            (peers("dfedavg", ""), true),
            (private("dp_sgd", "record", "zero_out"), true),
            (String::new(), false),
            ("algorithm = { kind = 'scaffold', weighting = 'uniform' }".to_owned(), false),
            ("algorithm.kind = 'diloco'\ncombiner.kind = 'median'".to_owned(), false),
            (peers("dfedavg", ", weighting = 'peers'"), false),
            (peers("gradient-tracking", ", weighting = 'peers'"), false),
            (peers("gradient-tracking", "") + "\ndata.partition.kind = 'iid'", false),
            (private("local_gaussian", "client", "replace_one"), false),
        ] {
            let text = format!(
                "name = 'r'\nrounds = 2\nmodel.kind = 'cnn'\ndata.name = 'd'\nlocal.steps = 1\n{keys}"
            );
            let spec = RunSpec::from_toml(&text).unwrap();
            assert_eq!(spec.to_json().contains("\"weighting\":\"examples\""), is_written, "{keys}");
            assert!(!RunSpec::from_stored_toml(&text).unwrap().to_json().contains("examples"), "{keys}");
            let stored = RunSpec::from_stored_toml(&text).unwrap().with_stored_defaults();
            assert_eq!(stored.clone().with_new_defaults().unwrap(), stored, "{keys}");
            assert_eq!(RunSpec::from_toml(&crate::project::to_run_file(&spec).unwrap()).unwrap(), spec);
        }
    }

    #[test]
    fn a_method_without_a_weighted_form_needs_the_key() {
        for kind in ["gradient-tracking", "push-diging"] {
            let text = format!(
                "name='r'\nrounds=2\nmodel.kind='linear'\ndata.name='d'\nmode='decentralised'\nalgorithm.kind='{kind}'\n\
                 topology={{kind='full',nodes=3}}"
            );
            let error = RunSpec::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains("topology.weighting") && error.contains("small site"), "{error}");
            let stored = RunSpec::from_stored_toml(&text).unwrap().with_stored_defaults();
            assert_eq!(stored.topology.unwrap().weighting, Some(PeerWeighting::Peers));
        }
    }
}
