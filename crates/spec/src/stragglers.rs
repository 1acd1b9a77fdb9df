//! The `[stragglers]` section: slow clients in a simulation, timed on a virtual clock.

use super::{RunSpec, SpecError, check::require};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How the speeds of simulated clients differ.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StragglerSpec {
    /// Fraction of clients that are slow, from 0 to 1. It is rounded to a whole number of clients.
    /// Default: 0.
    #[serde(default)]
    pub fraction: f64,
    /// Factor by which a local step takes longer on a slow client, from 1 to 1,000,000. Default: 1.
    #[serde(default = "one")]
    pub slowdown: f64,
    /// Log-normal spread σ of client speeds, from 0 to 3. Each client's step time is multiplied by `exp(σ
    /// z)`, where z is standard normal. Default: 0.
    #[serde(default)]
    pub sigma: f64,
}

fn one() -> f64 {
    1.0
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(StragglerSpec { fraction, slowdown, sigma }) = spec.stragglers else { return Ok(()) };
    require((0.0..=1.0).contains(&fraction), "stragglers.fraction", || "expected 0 to 1".into())?;
    require((1.0..=1e6).contains(&slowdown), "stragglers.slowdown", || "expected 1 to 10^6".into())?;
    require((0.0..=3.0).contains(&sigma), "stragglers.sigma", || "expected 0 to 3".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speeds_are_for_simulations() {
        let read = |section: &str| {
            RunSpec::from_toml(&format!(
                "name='s'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='digits'\n[stragglers]\n{section}"
            ))
        };
        let spec = read("fraction=0.2\nslowdown=10.0").unwrap();
        assert_eq!(spec.stragglers, Some(StragglerSpec { fraction: 0.2, slowdown: 10.0, sigma: 0.0 }));
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let error =
            crate::plan::check_target(&spec, crate::plan::Target::Coordinator).unwrap_err().to_string();
        assert!(error.contains("starling simulate"), "{error}");
        for (section, want) in [
            ("fraction=1.1", "stragglers.fraction"),
            ("slowdown=0.5", "stragglers.slowdown"),
            ("sigma=9.0", "sigma"),
        ] {
            let error = read(section).unwrap_err().to_string();
            assert!(error.contains(want), "{section}: {error}");
        }
    }
}
