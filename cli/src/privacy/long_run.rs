//! `starling privacy long-run`: privacy bounds for Noisy-FedAvg and Noisy-FedProx, with their assumptions and
//! threat models.

use super::accounting_args::{delta, format_epsilon, parse_bounded};
use crate::terminal::output;
use causes::CommandError;
use clap::ValueEnum;
use privacy::{
    Mu, Positive,
    long_run::{
        Assumption, LocalTraining, NoisyRun, RoundSensitivity, StepSizeSchedule, ThreatModel, published,
        strongly_convex,
    },
};
use serde_json::{Value, json};

/// The verdict printed for a published formula that is not a valid bound.
const FALSE: &str = "false as stated: two rounds with linear losses already leak more; never used to enforce \
    a budget";

/// Computes privacy bounds for long runs of Noisy-FedAvg and Noisy-FedProx.
///
/// Every client adds Gaussian noise to its upload, and neighbouring data sets differ in one record of one
/// client. The composition bound always holds. The last-iterate bound only holds if no earlier model is
/// observed, so it requires --threat last-model-only.
///
/// JSON fields: threat, delta, bounds (a list of objects with name, assumes, mu, epsilon). --published adds
/// published (name, mu, epsilon, verdict).
#[derive(Debug, clap::Args)]
pub(crate) struct LongRunArgs {
    /// V: gradient clipping norm
    #[arg(long, value_name = "V", value_parser = parse_bounded::<Positive>)]
    clip: Positive,
    /// m: number of clients, all of which take part in every round
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,
    /// K: local steps per round
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
    /// μ: base step size
    #[arg(long, value_name = "ETA", value_parser = parse_bounded::<Positive>)]
    learning_rate: Positive,
    /// L: every local loss has an L-Lipschitz gradient
    #[arg(long, value_name = "L", value_parser = parse_bounded::<Positive>)]
    smoothness: Positive,
    /// σ: standard deviation of each client's noise, in model units
    #[arg(long, value_name = "SIGMA", value_parser = parse_bounded::<Positive>)]
    noise: Positive,
    /// Number of rounds
    #[arg(long, value_name = "T", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rounds: u32,
    /// δ; should be below 1/n for n records
    #[arg(long, value_parser = delta)]
    delta: f64,
    /// Step size schedule
    #[arg(long, value_enum, default_value = "constant")]
    schedule: ScheduleName,
    /// α: proximal weight of FedProx, above the smoothness unless the losses are convex
    #[arg(long, value_name = "ALPHA", value_parser = parse_bounded::<Positive>)]
    proximal: Option<Positive>,
    /// Threat model
    #[arg(long, value_enum, default_value = "every-model")]
    threat: ThreatName,
    /// Assumes that the server projects the model after each round onto a set of this diameter
    #[arg(long, value_name = "D", value_parser = parse_bounded::<Positive>, conflicts_with = "convexity")]
    diameter: Option<Positive>,
    /// Assumes that every local loss is strongly convex with this constant and that clipping is never active
    #[arg(long, value_name = "BETA", value_parser = parse_bounded::<Positive>)]
    convexity: Option<Positive>,
    /// Also prints the formulas of arXiv 2408.15621, all but one of which are false as stated
    #[arg(long)]
    published: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ScheduleName {
    /// The base step size at every step
    Constant,
    /// base/(k + 1) at local step k, the same in every round
    Cyclic,
    /// base/(t + 1) in round t
    Stage,
    /// base/(tK + k + 1)
    Continuous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ThreatName {
    /// The adversary sees the averaged model of every round, as each client does
    EveryModel,
    /// The adversary sees every upload, as a server without secure aggregation does
    EveryUpload,
    /// The adversary sees only the last model, published by a trusted aggregator
    LastModelOnly,
}

struct PrivacyBound {
    name: &'static str,
    assumes: String,
    mu: Mu,
}

impl LongRunArgs {
    fn schedule(&self) -> StepSizeSchedule {
        match self.schedule {
            ScheduleName::Constant => StepSizeSchedule::Constant,
            ScheduleName::Cyclic => StepSizeSchedule::Cyclic,
            ScheduleName::Stage => StepSizeSchedule::Stage,
            ScheduleName::Continuous => StepSizeSchedule::Continuous,
        }
    }

    fn threat(&self) -> ThreatModel {
        match self.threat {
            ThreatName::EveryModel => ThreatModel::EveryModel,
            ThreatName::EveryUpload => ThreatModel::EveryUpload,
            ThreatName::LastModelOnly => ThreatModel::LastModelOnly,
        }
    }

    fn local(&self) -> LocalTraining {
        LocalTraining {
            clip: self.clip,
            clients: self.clients,
            steps: self.steps,
            learning_rate: self.learning_rate,
            smoothness: self.smoothness,
        }
    }

    fn assumption(&self) -> Assumption {
        match (self.diameter, self.convexity) {
            (Some(diameter), _) => Assumption::Projected { diameter },
            (_, Some(convexity)) => Assumption::StronglyConvex { convexity, proximal: self.proximal },
            _ => Assumption::None,
        }
    }

    fn check(&self) -> Result<(), CommandError> {
        let constant = self.schedule == ScheduleName::Constant;
        if !constant && (self.proximal.is_some() || self.convexity.is_some()) {
            let text = "`--proximal` and `--convexity` require `--schedule constant`";
            return Err(CommandError::usage(text));
        }
        let assumes = self.diameter.map(|_| "--diameter").or(self.convexity.map(|_| "--convexity"));
        match assumes {
            Some(flag) if self.threat != ThreatName::LastModelOnly => Err(CommandError::usage(format!(
                "`{flag}`: the bound holds only if the adversary sees no intermediate model; use `--threat \
                 last-model-only` in that case, or omit `{flag}` to get the composition bound"
            ))),
            _ => Ok(()),
        }
    }

    fn rounds(&self) -> Result<Vec<RoundSensitivity>, CommandError> {
        let local = self.local();
        let assumption = self.assumption();
        if let Assumption::StronglyConvex { .. } = assumption {
            return strongly_convex(local, assumption, self.rounds).map_err(CommandError::usage);
        }
        match self.proximal {
            Some(alpha) => local.fed_prox(alpha, self.rounds).map_err(CommandError::usage),
            None => Ok(local.fed_avg(self.schedule(), self.rounds)),
        }
    }

    fn bounds(&self) -> Result<Vec<PrivacyBound>, CommandError> {
        let run = NoisyRun { rounds: self.rounds()?, noise: self.noise, clients: self.clients };
        let mu = run.composition(self.threat()).map_err(CommandError::usage)?;
        let smooth = format!("gradients clipped to {}", self.clip.get());
        let convex = self.convexity.map(|beta| {
            format!(
                "losses {}-strongly convex, {}-smooth, clipping is never active",
                beta.get(),
                self.smoothness.get()
            )
        });
        let base = convex.unwrap_or(smooth);
        let mut bounds = vec![PrivacyBound { name: "composition", assumes: base.clone(), mu }];
        if self.threat == ThreatName::LastModelOnly {
            let mu = run.last_model(self.threat(), self.assumption()).map_err(CommandError::usage)?;
            let projects = self
                .diameter
                .map(|diameter| format!("; the server projects onto a set of diameter {}", diameter.get()));
            let assumes = format!(
                "{base}; losses {}-smooth; only the last model is seen{}",
                self.smoothness.get(),
                projects.unwrap_or_default()
            );
            bounds.push(PrivacyBound { name: "last model", assumes, mu });
        }
        Ok(bounds)
    }

    /// Returns the published formula's name, its μ and a verdict on its validity.
    fn published(&self) -> Result<(&'static str, f64, &'static str), CommandError> {
        let local = self.local();
        if let Some(alpha) = self.proximal {
            if alpha.get() <= self.smoothness.get() {
                return Err(CommandError::usage("theorem 4 needs a `--proximal` above the `--smoothness`"));
            }
            return Ok(("theorem 4", published::fed_prox(local, alpha, self.noise, self.rounds), FALSE));
        }
        let (name, verdict) = match self.schedule {
            ScheduleName::Constant => ("theorem 3(a)", FALSE),
            ScheduleName::Cyclic => ("theorem 3(b)", FALSE),
            ScheduleName::Stage | ScheduleName::Continuous => (
                "theorem 3(c)",
                "holds, since it exceeds the composition bound; never used to enforce a \
                    budget",
            ),
        };
        let mu = published::fed_avg(local, self.schedule(), self.noise, self.rounds);
        let none = "theorem 3(d) has a constant that depends on the number of local steps; there is no formula to print";
        Ok((name, mu.ok_or_else(|| CommandError::usage(none))?, verdict))
    }
}

/// Runs `starling privacy long-run`.
pub(crate) fn main(args: &LongRunArgs) -> Result<(), CommandError> {
    args.check()?;
    let bounds = args.bounds()?;
    let published = args.published.then(|| args.published()).transpose()?;
    let epsilon = |mu: f64| Mu::new(mu).map(|mu| mu.epsilon(args.delta)).map_err(CommandError::usage);
    let threat = args.threat.to_possible_value().map_or_default(|value| value.get_name().to_owned());
    if args.json {
        let list: Vec<Value> = bounds
            .iter()
            .map(|PrivacyBound { name, assumes, mu }| {
                json!({"name": name, "assumes": assumes, "mu": mu.get(), "epsilon": mu.epsilon(args.delta)})
            })
            .collect();
        let mut object = json!({"threat": threat, "delta": args.delta, "bounds": list});
        if let Some((name, mu, verdict)) = published {
            object["published"] =
                json!({"name": name, "mu": mu, "epsilon": epsilon(mu)?, "verdict": verdict});
        }
        return output::line(object);
    }
    output::line(format!("against `{threat}`, one record of one client, after {} rounds:", args.rounds))?;
    for PrivacyBound { name, assumes, mu } in &bounds {
        let epsilon = format_epsilon(mu.epsilon(args.delta));
        output::line(format!(
            "{name}: mu {:.6}, epsilon {epsilon} at delta {:e}; {assumes}",
            mu.get(),
            args.delta
        ))?;
    }
    if let Some((name, mu, verdict)) = published {
        let epsilon = format_epsilon(epsilon(mu)?);
        output::line(format!("published {name}: mu {mu:.6}, epsilon {epsilon}; {verdict}"))?;
    }
    Ok(())
}
