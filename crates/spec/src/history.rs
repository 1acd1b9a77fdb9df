//! The `[history]` section: checkpoints of the server state for client unlearning. They let a run be
//! retrained without one worker from an intermediate round.

use super::{RunSpec, SpecError, check::require};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How often the coordinator retains a checkpoint for client unlearning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HistorySpec {
    /// Number of rounds between retained checkpoints, at least 1.
    pub every: u64,
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(HistorySpec { every }) = spec.history else { return Ok(()) };
    require(every > 0, "history.every", || "expected at least 1 round".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "name='r'\nrounds=9\nmodel={kind='linear'}\ndata={name='d'}\n";

    #[test]
    fn checkpoints_are_kept_periodically_and_not_sent_to_workers() {
        let spec = RunSpec::from_toml(&format!("{RUN}[history]\nevery=3\n")).unwrap();
        let kept: Vec<u64> = (1..=9).filter(|rounds| spec.keeps_state_after(*rounds)).collect();
        assert_eq!(kept, [3, 6]);
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert!(!spec.for_workers().to_json().contains("history"), "approvals do not cover the key");
        assert!(!RunSpec::from_toml(RUN).unwrap().keeps_state_after(3));
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let peers = "mode='decentralised'\ntopology={kind='ring',nodes=4}\n";
        for (keys, want) in [
            ("[history]\nevery=0\n", "history.every: expected at least 1"),
            ("[history]\nevry=2\n", "`every`"),
            ("async={kind='fedbuff'}\n[history]\nevery=2\n", "but `[async]`"),
            (&format!("{peers}[history]\nevery=2\n"), "kept by a coordinator"),
        ] {
            let error = RunSpec::from_toml(&format!("{RUN}{keys}")).unwrap_err().to_string();
            assert!(error.contains(want), "{keys}: {error}");
        }
    }
}
