//! Decentralised runs with a coordinator's algorithm, whose peers agree on one exact sum in every round, and the key
//! `evaluation.share_scores`.

use crate::{
    RunMode, RunSpec, SpecError, check::require, plan::Noise, private_peers, topology::PeerWeighting,
};
use algorithms::Algorithm;
use gossip::sum::{SumConfig, SumGraph};

const SHARE_SCORES: &str = "evaluation.share_scores";
/// Up to this many values in an update, latency costs more than bandwidth, so the tree is as shallow as the graph allows.
const SMALL_UPDATE: usize = 1 << 18;
/// The children of a member for larger updates.
const FAN_IN: usize = 4;

/// Returns whether the run names a built-in algorithm for a coordinator.
pub(crate) fn has_federated_algorithm(spec: &RunSpec) -> bool {
    algorithms::rules::RULES.iter().any(|rule| rule.name == spec.algorithm.kind)
}

/// Returns whether the members of a decentralised run send each other scores during the run, or noised ones at all.
pub fn shares_scores(spec: &RunSpec) -> bool {
    spec.evaluation.share_scores == Some(true)
}

/// Returns the settings of a run with exact sums, whose updates have `values` values.
///
/// # Errors
/// Fails if the run has no valid `[topology]`.
pub fn sum_config(spec: &RunSpec, values: usize) -> Result<SumConfig, SpecError> {
    let section = crate::topology::section(spec)?;
    Ok(SumConfig {
        graph: SumGraph { topology: section.topology()?, seed: spec.seed },
        founders: section.nodes,
        quorum: spec.required_updates(),
        fan_in: if values <= SMALL_UPDATE { usize::MAX } else { FAN_IN },
        rejoin_ms: spec.cohort.rejoin_s.saturating_mul(1_000),
    })
}

pub(crate) fn check_sharing(spec: &RunSpec) -> Result<(), SpecError> {
    let (evaluation, pipeline) = (&spec.evaluation, spec.pipeline());
    if !shares_scores(spec) {
        let keys =
            [("evaluation.best", evaluation.best.is_some()), ("evaluation.federated", evaluation.federated)];
        return keys.into_iter().try_for_each(|(key, is_set)| {
            require(!is_set || !pipeline.is_peer_sum(), key, || {
                format!("the members would send each other their scores during the run; set `{SHARE_SCORES} = true` to allow that")
            })
        });
    }
    require(spec.mode == RunMode::Decentralised, SHARE_SCORES, || {
        "is for peers; with a coordinator, set `federated = true` instead".into()
    })?;
    require(evaluation.every > 0, SHARE_SCORES, || {
        "`evaluation.every = 0` disables evaluation; remove one of the two".into()
    })?;
    require(pipeline.noise().is_none_or(|noise| noise == Noise::Records), SHARE_SCORES, || {
        "noised scores hide one record, but this run must hide a whole site; use `dp_sgd`, or remove the key"
            .into()
    })
}

/// Rejects the settings of a coordinator's run that peers cannot follow.
pub(crate) fn check(spec: &RunSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    let (config, section) = (sum_config(spec, 0)?, crate::topology::section(spec)?);
    let (name, topology) = (spec.algorithm.label(), &config.graph.topology);
    gossip::MixingSchedule::new(topology.clone(), section.nodes, spec.seed)
        .map_err(|error| SpecError::new("topology", error.to_string()))?;
    require(topology.fixed_nodes().is_none() || topology.names().is_some(), "topology.edges", || {
        format!(
            "`{name}` must find the same edges after a member has failed; write them with the peers' names"
        )
    })?;
    require(config.graph.connects(section.nodes), "topology.kind", || {
        format!(
            "`{name}` needs a path from every peer to every other, which this graph lacks; add edges, or use `full`"
        )
    })?;
    require(section.weighting != Some(PeerWeighting::Examples), "topology.weighting", || {
        format!(
            "is for gossip algorithms; `{name}` weights the sites as it does with a coordinator, so remove the key"
        )
    })?;
    require(spec.compression.is_none(), "compression", || {
        format!(
            "peers add up the updates of `{name}` without rounding (this combination is not built); remove the section"
        )
    })?;
    let has_state = spec.has_client_state(algorithm) || !algorithm.recalled().is_empty();
    require(!has_state && !algorithm.needs_everyone(), "algorithm.kind", || {
        format!(
            "`{name}` keeps state for each site, which peers cannot roll back after a failure (this combination is not \
             built); use `fedavg`, `fedprox`, `fedavgm`, `fedadam` or a gossip algorithm, or use a coordinator"
        )
    })?;
    let cohort = &spec.cohort;
    require(cohort.fraction.is_none() && cohort.size.is_none(), "cohort", || {
        "every peer takes part in every round; remove `fraction` and `size`".into()
    })?;
    private_peers::check(spec)
}

#[cfg(test)]
mod tests {
    use crate::{
        RunSpec,
        plan::{RunPlan, Target},
        private_evaluation::PrivateEvaluation,
    };

    const RUN: &str = "name='r'\nmode='decentralised'\nrounds=9\nmodel={kind='linear'}\ndata={name='d'}\n\
        local={steps=2}\nalgorithm={kind='fedadam'}\ntopology={kind='full',nodes=4}\n\
        evaluation={share_scores=true,every=3,best='loss'}\n";
    const PRIVATE: &str = "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\n\
        epsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

    fn compile(text: &str, target: Target) -> Result<RunPlan, String> {
        RunSpec::from_toml(text)
            .and_then(|spec| RunPlan::compile(spec, target))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn peers_and_the_simulator_plan_a_coordinators_algorithm_as_training() {
        for (text, target) in [RUN.to_owned(), format!("{RUN}{PRIVATE}")]
            .iter()
            .flat_map(|text| [(text, Target::Peer), (text, Target::Simulator)])
        {
            let plan = compile(text, target).unwrap();
            assert!(plan.algorithm().is_some() && plan.pipeline().is_peer_sum() && plan.evaluation.federated);
            assert_eq!(RunSpec::from_json(&plan.to_json()).unwrap(), **plan.spec());
            assert_eq!(plan.warnings(), []);
        }
        assert!(compile(RUN, Target::Coordinator).unwrap_err().contains("needs no coordinator"));
    }

    #[test]
    fn what_peers_cannot_follow_is_refused_by_key() {
        for (from, to, key) in [
            ("share_scores=true", "share_scores=false", "evaluation.best"),
            (
                "share_scores=true,every=3,best='loss'",
                "share_scores=false,federated=true",
                "evaluation.federated",
            ),
            ("fedadam", "scaffold", "algorithm.kind"),
            ("fedadam", "sgp", "evaluation.best"),
            ("nodes=4", "nodes=4,weighting='examples'", "topology.weighting"),
            ("nodes=4", "nodes=4,barrier='asynchronous'", "topology.barrier"),
            ("'full',nodes=4", "'edges',nodes=2,edges=[['a','b']],directed=true", "topology.kind"),
            ("rounds=9", "rounds=9\ncohort={size=2}", "cohort"),
            ("rounds=9", "rounds=9\ncompression={kind='bf16'}", "compression"),
            ("rounds=9", "rounds=9\ncombiner={kind='median'}", "combiner"),
            ("rounds=9", "rounds=9\nsecure={}", "secure"),
        ] {
            let error = compile(&RUN.replace(from, to), Target::Peer).unwrap_err();
            assert!(error.starts_with(key), "{to}: {error}");
        }
    }

    #[test]
    fn private_gossip_weights_by_size_and_pays_for_one_evaluation() {
        let run = RUN
            .replace("fedadam", "sgp")
            .replace(",best='loss'", "")
            .replace("=4", "=4,weighting='examples'");
        let plan = compile(&format!("{run}{PRIVATE}"), Target::Peer).unwrap();
        assert_eq!(PrivateEvaluation::from_spec(&plan).unwrap().count.get(), 1);
        let whole_sites = PRIVATE.replace("'record'", "'client'").replace("'dp_sgd'", "'local_gaussian'");
        let whole_sites =
            whole_sites.replace("zero_out", "replace_one").replace("'poisson',rate=0.1", "'everyone'");
        for (run, key) in [
            (run.clone(), "evaluation.share_scores"),
            (run.replace("share_scores=true,", ""), "topology.weighting"),
        ] {
            let error = compile(&format!("{run}{whole_sites}"), Target::Peer).unwrap_err();
            assert!(error.starts_with(key), "{error}");
        }
    }
}
