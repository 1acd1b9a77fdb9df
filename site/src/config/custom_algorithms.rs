//! The `[algorithms]` section, which controls the custom algorithms that a worker runs.
//!
//! A custom algorithm can only do arithmetic, but it determines what is sent, so the data owner must allow
//! it.

use algorithms::custom::{AlgorithmProgram, PeerProgram};
use proto::digest::Digest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{RunSpec, names::RunId};

/// The custom algorithms that a worker or peer is allowed to run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AlgorithmPolicy {
    /// Custom algorithms (`kind = "custom"`) to allow: `refused`, `allowed`, or a list of digests from
    /// `starling algorithm show`. Defaults to `refused`.
    pub own: AllowedCustomAlgorithms,
}

/// The custom algorithms that a worker may run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected \"refused\", \"allowed\" or a list of digests (`starling algorithm show` prints them)"
)]
pub enum AllowedCustomAlgorithms {
    /// Allows either all custom algorithms or none.
    Any(BlanketDecision),
    /// Algorithms with one of these digests.
    Listed(Vec<Digest>),
}

/// A decision that applies to all custom algorithms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BlanketDecision {
    /// Runs no custom algorithms.
    Refused,
    /// Runs every custom algorithm. Intended for a cluster that you control.
    Allowed,
}

impl Default for AllowedCustomAlgorithms {
    fn default() -> Self {
        Self::Any(BlanketDecision::Refused)
    }
}

/// Returns the digest by which an owner allows an algorithm. It does not depend on the hyperparameter values.
pub fn digest(program: &AlgorithmProgram) -> Digest {
    Digest::hash(program.canonical().as_bytes())
}

/// Returns the digest of a decentralised custom algorithm.
pub fn peer_digest(program: &PeerProgram) -> Digest {
    Digest::hash(program.canonical().as_bytes())
}

/// Reason why a worker or peer refuses a custom algorithm.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AlgorithmRefusal {
    /// The run's custom algorithm is missing or cannot be parsed.
    #[error("the run's algorithm cannot be read")]
    Unreadable,
    /// The peer's owner has not allowed the algorithm.
    #[error(
        "this peer runs {allowed}; `starling algorithm show` with the run file prints this one, `starling algorithm allow \
         {digest} --config peer.toml` allows it"
    )]
    Peer {
        /// Description of the algorithms that the owner allows.
        allowed: &'static str,
        /// The algorithm's digest.
        digest: Digest,
    },
    /// The worker's owner has not allowed the algorithm.
    #[error(
        "this worker runs {allowed}; `starling algorithm show --run {run}` prints this one, `starling algorithm allow {digest} \
         --config worker.toml` allows it, from the worker's next start"
    )]
    Worker {
        /// Description of the algorithms that the owner allows.
        allowed: &'static str,
        /// The algorithm's digest.
        digest: Digest,
        /// Run id.
        run: RunId,
    },
    /// The owner allows all algorithms, but secure aggregation requires each one to be listed explicitly.
    #[error(
        "with [secure] this worker runs only algorithms that its owner has listed, since a custom algorithm \
         could isolate one update in a sum; `starling algorithm show --run {run}` prints this one, `custom = \
         [\"{digest}\"]` under [algorithms] allows it, from the worker's next start"
    )]
    Unlisted {
        /// The algorithm's digest.
        digest: Digest,
        /// Run id.
        run: RunId,
    },
}

impl AllowedCustomAlgorithms {
    /// Describes the allowed algorithms for an error message.
    fn allowed(&self) -> &'static str {
        match self {
            Self::Any(BlanketDecision::Allowed) => "every algorithm",
            Self::Any(BlanketDecision::Refused) => "no custom algorithms",
            Self::Listed(_) => "only algorithms that its owner has allowed",
        }
    }
}

impl AlgorithmPolicy {
    /// Rejects a decentralised run whose algorithm the owner has not allowed.
    ///
    /// # Errors
    /// Names the commands that print the algorithm and allow it.
    pub fn check_peer(&self, spec: &RunSpec) -> Result<(), AlgorithmRefusal> {
        if !spec.algorithm.is_custom() {
            return Ok(());
        }
        let program = spec.algorithm.peer_program().ok_or(AlgorithmRefusal::Unreadable)?;
        let digest = peer_digest(&program);
        match &self.own {
            AllowedCustomAlgorithms::Any(BlanketDecision::Allowed) => Ok(()),
            AllowedCustomAlgorithms::Listed(listed) if listed.contains(&digest) => Ok(()),
            own => Err(AlgorithmRefusal::Peer { allowed: own.allowed(), digest }),
        }
    }

    /// Refuses a run whose algorithm the owner has not allowed.
    ///
    /// # Errors
    /// Names the commands that print the algorithm and allow it.
    pub fn check(&self, spec: &RunSpec, run: &RunId) -> Result<(), AlgorithmRefusal> {
        if !spec.algorithm.is_custom() {
            return Ok(());
        }
        let program = spec.algorithm.program().ok_or(AlgorithmRefusal::Unreadable)?;
        let digest = digest(&program);
        let run = run.clone();
        match &self.own {
            AllowedCustomAlgorithms::Any(BlanketDecision::Allowed) if !spec.pipeline().is_masked() => Ok(()),
            AllowedCustomAlgorithms::Any(BlanketDecision::Allowed) => {
                Err(AlgorithmRefusal::Unlisted { digest, run })
            }
            AllowedCustomAlgorithms::Listed(listed) if listed.contains(&digest) => Ok(()),
            own => Err(AlgorithmRefusal::Worker { allowed: own.allowed(), digest, run }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::SecureSpec;

    fn rules(own: &str) -> Result<AlgorithmPolicy, serde_json::Error> {
        serde_json::from_str(&format!("{{\"own\":{own}}}"))
    }

    fn spec(beta: f64) -> RunSpec {
        let program = r#"{"name":"Slow","keys":{"beta":0.9},"folds":[{"into":"delta","from":"delta"}],
            "finish":{"nodes":[["vector","run.end"],["vector","run.start"],["sub",0,1]],"out":{"delta":2}},
            "apply":{"nodes":[["vector","server.w"],["number","key.beta"],["vector","mean.delta"],["mul",1,2],
            ["add",0,3]],"out":{"w":4}}}"#;
        let text = format!(
            r#"{{"name":"r","rounds":1,"model":{{"kind":"linear"}},"data":{{"name":"d"}},
            "algorithm":{{"kind":"own","beta":{beta},"program":{program}}}}}"#
        );
        RunSpec::from_json(&text).unwrap()
    }

    #[test]
    fn an_owner_can_refuse_allow_or_list_custom_algorithms() {
        let run = "slow-1".parse().unwrap();
        let check =
            |own: &str, beta| rules(own).unwrap().check(&spec(beta), &run).map_err(|error| error.to_string());
        let digest = digest(&spec(0.5).algorithm.program().unwrap());
        let refused = check("\"refused\"", 0.5).unwrap_err();
        assert!(
            refused.contains("show --run slow-1") && refused.contains(&format!("allow {digest}")),
            "{refused}"
        );
        assert_eq!(rules("\"refused\"").unwrap(), AlgorithmPolicy::default());
        check("\"allowed\"", 0.5).unwrap();
        let masked = RunSpec { secure: Some(SecureSpec::default()), ..spec(0.5) };
        let refused = rules("\"allowed\"").unwrap().check(&masked, &run).unwrap_err().to_string();
        assert!(refused.contains(&format!("custom = [\"{digest}\"]")), "{refused}");
        rules(&format!("[\"{digest}\"]")).unwrap().check(&masked, &run).unwrap();
        assert!(check("[]", 0.5).is_err());
        let listed = format!("[\"{digest}\"]");
        check(&listed, 0.5).unwrap();
        check(&listed, 0.25).unwrap();
        for strange in ["\"yes\"", "true", "[\"288e\"]"] {
            assert!(rules(strange).unwrap_err().to_string().contains("list of digests"), "{strange}");
        }
    }

    #[test]
    fn built_in_algorithms_need_no_approval() {
        let spec =
            RunSpec::from_toml("name='r'\nrounds=1\nmodel={kind='linear'}\ndata={name='d'}\n").unwrap();
        AlgorithmPolicy::default().check(&spec, &"r-1".parse().unwrap()).unwrap();
    }
}
