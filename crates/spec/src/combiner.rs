//! The `[combiner]` section (the aggregation rule) and the `[attack]` section (simulated Byzantine clients).

use super::{RunSpec, SpecError, check::require};
use algorithms::{
    combine::{Combiner, attacks::ByzantineAttack},
    fold::{Fold, Weighting},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

type Keys = serde_json::Map<String, serde_json::Value>;

/// Behaviour of the Byzantine clients.
#[derive(Debug, Clone, Copy, PartialEq, JsonSchema)]
#[schemars(untagged)]
pub enum AttackKind {
    /// The attackers upload a forged vector, computed from the honest updates.
    Forge(ByzantineAttack),
    /// The attackers train on flipped labels: with C classes, label y becomes C − 1 − y.
    #[schemars(extend("type" = "object", "properties" = { "kind": { "const": LABEL_FLIP } }, "required" = ["kind"]))]
    LabelFlip,
}

/// A simulated Byzantine attack: its `kind`, the parameters of that kind, and the `fraction` of attackers.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "Keys", into = "Keys")]
#[schemars(!try_from, !into)]
pub struct AttackSpec {
    /// The attack that the Byzantine clients carry out.
    #[schemars(flatten)]
    pub kind: AttackKind,
    /// Fraction of clients that are Byzantine: at least 0 and below 1. It is rounded to a whole number of
    /// clients.
    pub fraction: f64,
}

const LABEL_FLIP: &str = "label-flip";

impl TryFrom<Keys> for AttackSpec {
    type Error = SpecError;

    fn try_from(mut keys: Keys) -> Result<Self, SpecError> {
        let wrong = |detail: String| SpecError::new("attack", detail);
        let fraction = keys.remove("fraction").ok_or_else(|| wrong("missing field `fraction`".into()))?;
        let number = fraction.as_f64();
        let fraction = number.ok_or_else(|| wrong(format!("`fraction` is {fraction}, expected a number")))?;
        let kind = if keys.get("kind").is_some_and(|kind| kind == LABEL_FLIP) {
            if let Some(key) = keys.keys().find(|key| *key != "kind") {
                return Err(wrong(format!("unknown field `{key}`, `{LABEL_FLIP}` takes only `fraction`")));
            }
            AttackKind::LabelFlip
        } else {
            let forged = serde_json::from_value(keys.into());
            AttackKind::Forge(forged.map_err(|error| wrong(format!("{error}, or `{LABEL_FLIP}`")))?)
        };
        Ok(Self { kind, fraction })
    }
}

impl From<AttackSpec> for Keys {
    fn from(spec: AttackSpec) -> Self {
        let keys = match spec.kind {
            AttackKind::LabelFlip => Ok(serde_json::json!({ "kind": LABEL_FLIP })),
            AttackKind::Forge(attack) => serde_json::to_value(attack),
        };
        let mut keys = keys.ok().and_then(|keys| keys.as_object().cloned()).unwrap_or_default();
        keys.insert("fraction".into(), spec.fraction.into());
        keys
    }
}

/// Applies the combiner's weighting to `folds`: the `mean` combiner weights all updates equally.
pub(super) fn apply_weighting(spec: &RunSpec, mut folds: Vec<Fold>) -> Vec<Fold> {
    if spec.combiner == Some(Combiner::Mean {}) {
        for fold in &mut folds {
            fold.weighting = Weighting::Uniform;
        }
    }
    folds
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    if let Some(AttackSpec { fraction, .. }) = spec.attack {
        require((0.0..1.0).contains(&fraction), "attack.fraction", || {
            format!("{fraction}, expected at least 0 and below 1")
        })?;
    }
    let Some(combiner) = spec.combiner else { return Ok(()) };
    combiner.check().map_err(|error| SpecError::new("combiner", error.to_string()))?;
    let needed = combiner.min_updates();
    let least = spec.cohort.min_updates;
    require(least >= needed, "cohort.min_updates", || {
        format!("{least}, but the combiner needs at least {needed} updates in every round")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(section: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!(
            "name='c'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='digits'\n{section}"
        ))
    }

    #[test]
    fn sections_survive_the_wire() {
        for section in [
            "[combiner]\nkind='median'",
            "[combiner]\nkind='krum'\nbyzantine=1\n[cohort]\nmin_updates=5",
            "[attack]\nkind='alie'\nfraction=0.2",
            "[attack]\nkind='label-flip'\nfraction=0.0",
            "[attack]\nkind='sign-flip'\nscale=2.0\nfraction=0.1",
        ] {
            let spec = read(section).unwrap();
            assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec, "{section}");
        }
        let error = crate::plan::check_target(
            &read("[attack]\nkind='alie'\nfraction=0.2").unwrap(),
            crate::plan::Target::Coordinator,
        )
        .unwrap_err();
        assert!(error.to_string().contains("starling simulate"), "{error}");
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (section, want) in [
            ("[combiner]\nkind='trimed-mean'", "did you mean `trimmed-mean`"),
            ("[combiner]\nkind='trimmed-mean'\ntrim=0.5", "`trim`"),
            ("[combiner]\nkind='krum'\nbyzantine=2\n[cohort]\nmin_updates=6", "at least 7 updates"),
            ("[combiner]\nkind='median'\n[algorithm]\nkind='scaffold'", "`scaffold` must follow"),
            ("[combiner]\nkind='median'\n[algorithm]\nkind='afedpd'", "`afedpd` must follow"),
            ("[combiner]\nkind='norm-bounded'\nbound=1.0\n[algorithm]\nkind='fednova'", "`steps`"),
            ("[attack]\nkind='aliee'\nfraction=0.1", "did you mean `alie`"),
            ("[attack]\nkind='label-flip'\nfraction=0.1\nscale=2.0", "unknown field `scale`"),
            ("[attack]\nkind='alie'", "`fraction`"),
            ("[attack]\nkind='alie'\nfraction=1.0", "below 1"),
            ("[attack]\nkind='alie'\nfraction=0.1\n[compression]\nkind='f16'", "not simulated"),
        ] {
            let error = read(section).unwrap_err().to_string();
            assert!(error.contains(want), "{section}: {error}");
        }
    }
}
