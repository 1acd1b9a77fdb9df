//! The summary and the keys of each built-in algorithm and topology. A test compares the lists with the registries.

use super::{inline, normalise::merge};
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use std::fmt::Write as _;

/// Builds one schema for each module of `$registry`. The doc comment is the summary, and `module::Type` names the
/// settings of a kind that has any.
macro_rules! kinds {
    ($generator:ident, $registry:ident, $entry:ident; $($(#[doc = $summary:literal])+ $module:ident $(::$settings:ident)?,)+) => {
        vec![$(kind_schema(
            $registry::$module::$entry.name,
            concat!($($summary),+),
            &[$(inline::<$registry::$module::$settings>($generator))?],
        )),+]
    };
}

fn kind_schema(name: &str, summary: &str, settings: &[Value]) -> Value {
    let mut schema = json!({ "description": summary.trim() });
    for keys in settings {
        merge(&mut schema, keys);
    }
    with_kind(name, schema)
}

/// Makes a table require `kind = name`.
pub(super) fn with_kind(name: &str, mut table: Value) -> Value {
    let kind = json!({ "type": "string", "const": name });
    merge(&mut table, &json!({ "type": "object", "properties": { "kind": kind }, "required": ["kind"] }));
    table
}

pub(super) fn federated_algorithms(generator: &mut SchemaGenerator) -> Vec<Value> {
    use algorithms::rules;
    let mut kinds = kinds! { generator, rules, RULE;
        /// A-FedPD: absent workers receive a virtual dual update from the mean of the participating workers, so that
        /// the duals do not drift from the model (Sun et al., "A-FedPD: Aligning Dual-Drift is All Federated
        /// Primal-Dual Learning Needs", 2024).
        afedpd::AFedPd,
        /// A-FedPDSAM: A-FedPD with sharpness-aware minimisation (SAM) in the local steps (Sun et al., "A-FedPD:
        /// Aligning Dual-Drift is All Federated Primal-Dual Learning Needs", 2024).
        afedpdsam::AFedPdSam,
        /// DiLoCo: local AdamW whose state persists across rounds, and Nesterov momentum on the server (Douillard et
        /// al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023).
        diloco::DiLoCo,
        /// Ditto: each worker also trains a personal model that is regularised towards the shared model (Li, Hu,
        /// Beirami and Smith, "Ditto: Fair and Robust Federated Learning Through Personalization", 2021, Algorithm
        /// 1).
        ditto::Config,
        /// FedAdagrad: the server applies Adagrad to the mean change (Reddi et al., "Adaptive Federated
        /// Optimization", 2021, Algorithm 2).
        fedadagrad::FedAdagrad,
        /// FedAdam: the server applies Adam to the mean change (Reddi et al., "Adaptive Federated Optimization",
        /// 2021, Algorithm 2).
        fedadam::FedAdam,
        /// FedADMM: FedPD with partial participation.
        fedadmm::FedAdmm,
        /// FedAvg: the server adds the mean of the local changes to the model (McMahan et al.,
        /// "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017, Algorithm 1).
        fedavg::FedAvg,
        /// FedAvgM: the server applies momentum to the mean change (Hsu, Qi and Brown, "Measuring the Effects of
        /// Non-Identical Data Distribution for Federated Visual Classification", 2019, §4).
        fedavgm::FedAvgM,
        /// FedCM: local gradients are mixed with the previous round's mean direction (Xu et al., "FedCM: Federated
        /// Learning with Client-level Momentum", 2021, Algorithm 2).
        fedcm::FedCm,
        /// FedDyn: a dynamic regulariser aligns the local optima with the global optimum (Acar et al., "Federated
        /// Learning Based on Dynamic Regularization", 2021, Algorithm 1).
        feddyn::FedDyn,
        /// FedGamma: SCAFFOLD with sharpness-aware minimisation (SAM) in the local steps (Dai et al., "FedGAMMA:
        /// Federated Learning With Global Sharpness-Aware Minimization", 2023).
        fedgamma::FedGamma,
        /// FedInit: each worker starts slightly away from the global model, in the direction opposite to its
        /// previous local model (Sun, Shen and Tao, "Understanding How Consistency Works in Federated Learning via
        /// Stage-wise Relaxed Initialization", 2023).
        fedinit::Config,
        /// FedLADA: local AMSGrad with a shared second moment, corrected by the previous round's mean direction g_a
        /// (Sun et al., "Efficient Federated Learning via Local Adaptive Amended Optimizer with Linear Speedup",
        /// 2023, Algorithm 1).
        fedlada::FedLada,
        /// FedLESAM: sharpness-aware minimisation with one gradient per step.
        fedlesam::FedLesam,
        /// FedLESAM-D: FedDyn with FedLESAM's perturbation, which needs one gradient per step.
        fedlesam_d::FedLesamD,
        /// FedLESAM-S: SCAFFOLD with FedLESAM's perturbation, which needs one gradient per step.
        fedlesam_s::FedLesamS,
        /// FedNova: updates are normalised by their number of local steps, so that workers with more steps do not
        /// dominate (Wang et al., "Tackling the Objective Inconsistency Problem in Heterogeneous Federated
        /// Optimization", 2020, eqs. 6 and 7, for local SGD).
        fednova::FedNova,
        /// FedPD: every worker minimises an augmented Lagrangian, and the server averages the dual-corrected models
        /// of all workers (Zhang et al., "FedPD: A Federated Learning Framework with Adaptivity to Non-IID Data",
        /// 2021, Algorithm 1, communicating in every round).
        fedpd::FedPd,
        /// FedProx: a proximal term keeps the local model close to the round's starting point (Li et al., "Federated
        /// Optimization in Heterogeneous Networks", 2020, Algorithm 2, with a fixed number of local steps).
        fedprox::FedProx,
        /// FedSAM: local steps use sharpness-aware minimisation (SAM), which finds flatter minima by taking the
        /// gradient at a nearby point of high loss (Qu et al., "Generalized Federated Learning via Sharpness Aware
        /// Minimization", 2022, Algorithm 1; Caldarola et al. 2022).
        fedsam::FedSam,
        /// FedSLR: a low-rank shared model plus a sparse personal component for each worker, trained in two stages
        /// (Huang, Shen, Sun, Lin and Tao, "Fusion of Global and Local Knowledge for Personalized Federated
        /// Learning", 2023).
        fedslr::FedSlr,
        /// FedSMOO: dynamic regularisation with a SAM perturbation that is kept consistent across workers (Sun et
        /// al., "Dynamic Regularized Sharpness Aware Minimization in Federated Learning", 2023).
        fedsmoo::FedSmoo,
        /// FedSpeed: dynamic regularisation with gradients from an ascent step (Sun et al., "FedSpeed: Larger Local
        /// Interval, Less Communication Round, and Higher Generalization Accuracy", 2023).
        fedspeed::FedSpeed,
        /// FedYogi: the server applies Yogi to the mean change (Reddi et al., "Adaptive Federated Optimization",
        /// 2021, Algorithm 2).
        fedyogi::FedYogi,
        /// MoFedSAM: FedCM with sharpness-aware minimisation (SAM) in the local steps (Qu et al., "Generalized
        /// Federated Learning via Sharpness Aware Minimization", 2022, Algorithm 2).
        mofedsam::MoFedSam,
        /// q-FedAvg: workers with a high loss get more weight, which evens out accuracy across workers (Li et al.,
        /// "Fair Resource Allocation in Federated Learning", 2020, Algorithm 2, with `L = 1/η`).
        qfedavg::QFedAvg,
        /// SCAFFOLD: control variates correct client drift (Karimireddy et al., "SCAFFOLD: Stochastic Controlled
        /// Averaging for Federated Learning", 2020, Algorithm 1, option II).
        scaffold::Scaffold,
    };
    let weighting = inline::<algorithms::weighted::WeightingKey>(generator);
    for (kind, rule) in kinds.iter_mut().zip(rules::RULES) {
        let defaults = (rule.defaults)();
        if !defaults.contains_key("base") && kind["properties"].get(algorithms::weighted::KEY).is_none() {
            merge(kind, &json!({ "properties": weighting["properties"] }));
        }
    }
    kinds
}

pub(super) fn decentralised_algorithms(generator: &mut SchemaGenerator) -> Vec<Value> {
    use gossip::{rule::LocalStepConfig, rules};
    let mut kinds = kinds! { generator, rules, ROW;
        /// AD-PSGD: a node computes a gradient, averages its model with one partner, and applies the gradient to the
        /// average.
        adpsgd,
        /// CHOCO-SGD: nodes send compressed updates to the public copies of their models that their neighbours hold.
        choco::Config,
        /// ClippedGossip: each node clips the difference from each neighbour's model before averaging.
        clipped_gossip::Config,
        /// DFedAvg: each node takes K local steps and then averages once with its neighbours.
        dfedavg,
        /// DFedAvgM: DFedAvg with heavy-ball momentum in the local steps.
        dfedavgm,
        /// DFedInit: DFedAvg with FedInit's relaxed initialisation (arXiv:2306.05706).
        dfedinit,
        /// DFedSAM: DFedAvg with sharpness-aware minimisation (SAM) in the local steps.
        dfedsam,
        /// DFedSAM-MGS: DFedSAM with Q gossip steps per round.
        dfedsam_mgs::Config,
        /// DFedSGPSM: stochastic gradient push (SGP) with SAM and momentum in the local steps.
        dfedsgpsm,
        /// D-PSGD: each node takes one or more local steps and averages with its neighbours.
        dpsgd::Config,
        /// Gossip DiLoCo: each node trains with AdamW, applies outer Nesterov momentum to its own change, and averages
        /// with its neighbours.
        gossip_diloco::OuterOptimizer,
        /// Gradient tracking (adapt-then-combine): a second vector tracks the mean gradient, so that a constant step
        /// size reaches the global optimum even on non-IID data.
        gradient_tracking,
        /// OSGP (overlap SGP): stochastic gradient push in which nodes train later rounds while shares are still in
        /// flight.
        osgp::Config,
        /// Push-DIGing: gradient tracking on directed graphs, using push-sum.
        push_diging,
        /// Quantised DFedAvgM, implemented with public copies as CHOCO-SGD with K momentum steps.
        qdfedavgm::Config,
        /// Quasi-global momentum: the momentum follows a model's change over the whole round, including mixing,
        /// instead of the node's own gradients.
        qgm::Config,
        /// RelaySGD: nodes in a tree relay sums of models instead of averages.
        relaysum,
        /// Stochastic gradient push (SGP): nodes push shares of their numerator and mass over any strongly connected
        /// graph.
        sgp,
    };
    // An algorithm can override the defaults of the shared keys.
    let shared = json!(LocalStepConfig::SGD);
    for (kind, entry) in kinds.iter_mut().zip(rules::RULES) {
        let (Value::String(summary), Value::Object(local)) = (&mut kind["description"], json!(entry.local))
        else {
            continue;
        };
        for (key, value) in local.iter().filter(|(key, value)| shared[key] != **value) {
            let _ = write!(summary, " `{key}` defaults to `{value}`.");
        }
    }
    kinds
}

pub(super) fn topologies(generator: &mut SchemaGenerator) -> Vec<Value> {
    use gossip::topologies;
    kinds! { generator, topologies, ROW;
        /// The Base-(k+1) graph: a short schedule of undirected graphs with at most k neighbours per node, after
        /// which every node holds the exact mean.
        base_graph::Config,
        /// The broadcast hub, a test topology: a star with push weights, so that mass gathers at the hub.
        broadcast_hub,
        /// The directed ring: each node sends half of its mass to its successor.
        directed_ring,
        /// A graph given as a list of edges.
        edges::Config,
        /// The Erdős–Rényi graph: each pair of nodes is connected with the same probability.
        erdos_renyi::Config,
        /// The complete graph: every node is connected to every other, so one round gives the exact mean.
        full,
        /// The two-dimensional grid without wrap-around, with up to four neighbours per node.
        grid::Config,
        /// The hypercube: each node is connected to the nodes whose ids differ in one bit.
        hypercube,
        /// The k-peer exponential graph: in round t, each node sends to the nodes `j·(k + 1)^(t mod τ)` positions
        /// ahead, for j from 1 to k and `τ = ⌈log_{k+1} n⌉`.
        k_peer_exponential::Config,
        /// The one-peer exponential graph: in round t, each node sends half of its mass to the node `2^(t mod τ)`
        /// positions ahead, where `τ = ⌈log₂ n⌉`.
        one_peer_exponential,
        /// The one-peer hypercube: in round t, each pair of nodes whose ids differ in bit `t mod D` averages.
        one_peer_hypercube,
        /// The path: nodes form a line, and each is connected to its predecessor and its successor.
        path,
        /// The random k-out graph: each node sends to k random nodes and to its successor on a ring.
        random_k_out::Config,
        /// Random pairs: in each round, one uniformly chosen pair of nodes averages.
        random_pair::Config,
        /// The reset chain, a test topology: node i sends to i + 1 and to 0, and node 0 sends only to 1.
        reset_chain,
        /// The ring: each node is connected to its two neighbours.
        ring,
        /// The star: node 0 is connected to every other node, and there are no other edges.
        star,
        /// The static exponential graph: each node sends to the `τ = ⌈log₂ n⌉` nodes that are 1, 2, 4, … positions
        /// ahead.
        static_exponential,
        /// The torus: a grid whose rows and columns wrap around, with four neighbours per node.
        torus::Config,
    }
}
