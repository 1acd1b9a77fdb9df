//! Checks a custom algorithm on a toy problem with a known optimum.
//!
//! Each of four clients has its own quadratic objective in 5 dimensions, and two or three clients take part
//! in each round. This reveals mistakes that static checks of the formulas miss.

use algorithms::{
    Algorithm, MODEL, Params, RoundMetadata, Vectors,
    custom::{AlgorithmProgram, NAME, RoundContext, client_numbers},
    fold::{Fold, Weighting},
    initial_server_state,
    local::{LocalSteps, StepSettings},
    make_as,
};
use causes::CommandError;
use serde::Serialize;
use std::{convert::Infallible, fmt, sync::Arc};

const ROUNDS: usize = 60;
const STEPS: u32 = 5;
const LR: f64 = 0.05;
/// Number of examples of each client.
const EXAMPLES: [f64; 4] = [10.0, 20.0, 30.0, 40.0];
/// Curvature and minimum of each client in each dimension.
const PARABOLAS: [[(f64, f64); 5]; 4] = [
    [(0.5, 1.0), (1.0, -2.0), (2.0, 0.5), (0.8, 3.0), (1.5, 0.0)],
    [(1.5, -1.0), (0.6, 1.0), (1.0, 2.5), (1.2, -1.0), (0.4, 4.0)],
    [(0.9, 2.0), (1.4, 0.0), (0.5, -3.0), (2.0, 1.0), (1.0, -2.0)],
    [(1.1, 0.5), (0.7, 3.0), (1.6, 1.0), (0.5, -2.0), (0.9, 1.0)],
];
/// The cohorts, which repeat in this order.
const COHORTS: [&[usize]; 4] = [&[0, 1], &[1, 2, 3], &[0, 3], &[0, 2, 3]];
/// Factor by which uploads are scaled to simulate lossy compression.
const READ: f64 = 0.7;
/// Relative tolerance for comparing vectors.
const SMALL: f64 = 1e-9;

/// Result of checking an algorithm on the toy problem.
#[derive(Debug, Serialize)]
pub struct ToyProblemReport {
    /// Distance to the optimum before the first round.
    start: f64,
    /// Distance after the last round.
    end: f64,
    /// Final distance of `fedavg` with the same client weighting, as a baseline.
    fedavg: f64,
    /// Descriptions of the problems found.
    findings: Vec<String>,
}

impl fmt::Display for ToyProblemReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start, end, fedavg, findings } = self;
        write!(
            f,
            "distance to the optimum: {start:.3} before, {end:.3} after {ROUNDS} rounds (fedavg: {fedavg:.3})"
        )?;
        if findings.is_empty() {
            f.write_str(
                "\nno fault found; the distances come from a toy problem and should not be used to rank \
                 algorithms",
            )?;
        }
        findings.iter().try_for_each(|finding| write!(f, "\n{finding}"))
    }
}

/// Runs the algorithm on the toy problem and reports any problems.
pub fn run(program: &AlgorithmProgram) -> Result<ToyProblemReport, CommandError> {
    let params: Params = [("program".to_owned(), serde_json::json!(program))].into_iter().collect();
    let own = || ToyFederation::new(NAME, &params).map_err(CommandError::usage);
    let weighting = [("weighting".to_owned(), serde_json::json!(program.weighting))];
    let mut fedavg =
        ToyFederation::new("fedavg", &weighting.into_iter().collect()).map_err(CommandError::usage)?;
    let mut plain = own()?;
    let mut lossy = own()?;
    lossy.read = READ;
    let start = plain.distance(program.weighting);
    [&mut plain, &mut lossy, &mut fedavg].into_iter().for_each(ToyFederation::train);
    let end = plain.distance(program.weighting);
    let mut findings = Vec::new();
    if !plain.is_finite() {
        findings.push(format!("a vector is not finite after {} rounds", plain.rounds));
    } else if end > start {
        findings.push(
            "the model moves away from the optimum; smaller steps, of the server or of the clients, may help"
                .to_owned(),
        );
    }
    if plain.is_finite() {
        findings.extend(balance(program, &plain, &lossy));
    }
    Ok(ToyProblemReport { start, end, fedavg: fedavg.distance(program.weighting), findings })
}

/// Checks that a server vector equals the mean of a client vector exactly when the two share a name.
fn balance(program: &AlgorithmProgram, plain: &ToyFederation, lossy: &ToyFederation) -> Vec<String> {
    let mut findings = Vec::new();
    for server in program.server() {
        for client in program.client() {
            let follows = plain.follows(server, client);
            if server == client && !follows {
                findings.push(format!(
                    "`{server}` names both a server vector and a client vector, so the first must be the \
                     mean of the second, but it is not: rename one of them, or multiply what `apply` adds by \
                     `round.share`"
                ));
            } else if server == client && !lossy.follows(server, client) {
                findings.push(format!(
                    "`{server}` of the server diverges from the mean of the clients' when uploads are compressed: \
                     compute what `finish` keeps from the vector that it sends, as in `own.{client} + sent`"
                ));
            } else if server != client && follows {
                findings.push(format!(
                    "the server's `{server}` is the mean of the clients' `{client}`: give both the same \
                     name, so that this still holds when clients join"
                ));
            }
        }
    }
    findings
}

/// An in-memory federation that computes in `f64`.
struct ToyFederation {
    algorithm: Box<dyn Algorithm<f64>>,
    server: Vectors<f64>,
    clients: Vec<Vectors<f64>>,
    read: f64,
    rounds: usize,
}

impl ToyFederation {
    fn new(kind: &str, params: &Params) -> Result<Self, String> {
        let algorithm = make_as::<f64>(kind, params).map_err(|error| error.to_string())?;
        let server = initial_server_state(algorithm.as_ref(), Arc::new(vec![0.0; PARABOLAS[0].len()]));
        Ok(Self { algorithm, server, clients: vec![Vectors::new(); EXAMPLES.len()], read: 1.0, rounds: 0 })
    }

    fn train(&mut self) {
        while self.rounds < ROUNDS && self.is_finite() {
            self.round(COHORTS[self.rounds % COHORTS.len()]);
            self.rounds += 1;
        }
    }

    fn round(&mut self, cohort: &[usize]) {
        let uploads: Vec<Vectors<f64>> = cohort.iter().map(|client| self.client(*client)).collect();
        let mean = |fold: Fold| {
            let scale = fold.scale.factor(STEPS, LR);
            let weights = cohort.iter().map(|client| weight(fold.weighting, *client));
            let total: f64 = weights.clone().sum();
            let mut mean = vec![0.0; uploads[0][fold.from].len()];
            for (upload, weight) in uploads.iter().zip(weights) {
                algorithms::axpy(&mut mean, scale * weight / total, &upload[fold.from]);
            }
            (fold.into.to_owned(), Arc::new(mean))
        };
        let mean: Vectors<f64> = self.algorithm.folds().into_iter().map(mean).collect();
        let population = EXAMPLES.len();
        let metadata = RoundMetadata { included: cohort.len(), population, population_before: population };
        let bound = self.algorithm.for_round(RoundContext::server(0, self.rounds as u64));
        bound.as_ref().unwrap_or(&self.algorithm).apply(&mut self.server, &mean, &metadata);
    }

    /// Trains one client for a round. Returns its upload as the server receives it.
    fn client(&mut self, client: usize) -> Vectors<f64> {
        let bound =
            self.algorithm.for_round(RoundContext::client(0, self.rounds as u64, &client.to_string()));
        let algorithm = bound.as_ref().unwrap_or(&self.algorithm);
        let down = &self.server;
        let state = &self.clients[client];
        let size = StepSettings { lr: LR, weight_decay: 0.0, clip: None, compat: false };
        let mut steps = LocalSteps::new(&down[MODEL], &algorithm.plan(down, state), size);
        let loss = |w: &[f64]| -> f64 {
            w.iter()
                .zip(&PARABOLAS[client])
                .map(|(w, (curvature, minimum))| curvature * (w - minimum).powi(2) / 2.0)
                .sum()
        };
        let (start_loss, mut total) = (loss(steps.weights()), 0.0);
        for _ in 0..STEPS {
            total += loss(steps.weights());
            let done: Result<(), Infallible> = steps.step(|w, gradient| {
                for ((g, w), (curvature, minimum)) in gradient.iter_mut().zip(w).zip(&PARABOLAS[client]) {
                    *g = curvature * (w - minimum);
                }
                Ok(())
            });
            let Ok(()) = done;
        }
        let mut run = algorithms::LocalRun { start_loss: Some(start_loss), ..steps.finish() };
        client_numbers::provide(&mut run, client_numbers::LOSS, total / f64::from(STEPS));
        client_numbers::provide(&mut run, client_numbers::EXAMPLES, EXAMPLES[client]);
        let finished = algorithm.finish(run.clone(), down, state);
        let arrives = |(name, vector): (String, Arc<Vec<f64>>)| {
            (name, Arc::new(vector.iter().map(|value| value * self.read).collect()))
        };
        let read: Vectors<f64> = finished.upload.into_iter().map(arrives).collect();
        self.clients[client] = algorithm.keep(&run, &read, down, state).unwrap_or(finished.next);
        read
    }

    fn is_finite(&self) -> bool {
        let vectors = self.server.values().chain(self.clients.iter().flat_map(Vectors::values));
        vectors.flat_map(|vector| vector.iter()).all(|value| value.is_finite())
    }

    fn distance(&self, weighting: Weighting) -> f64 {
        let squares = self.server[MODEL].iter().enumerate().map(|(at, w)| {
            let parts = (0..EXAMPLES.len()).map(|client| {
                let (curvature, minimum) = PARABOLAS[client][at];
                (weight(weighting, client) * curvature, minimum)
            });
            let slope: f64 = parts.clone().map(|(weight, minimum)| weight * minimum).sum();
            let optimum = slope / parts.map(|(weight, _)| weight).sum::<f64>();
            (w - optimum).powi(2)
        });
        squares.sum::<f64>().sqrt()
    }

    /// Returns true if the vector `server` is non-zero and equals the mean of the clients' vectors named
    /// `client`.
    fn follows(&self, server: &str, client: &str) -> bool {
        let count = self.clients.len() as f64;
        let server = &self.server[server];
        let mut max_imbalance = 0.0_f64;
        let mut size = 0.0_f64;
        for (at, value) in server.iter().enumerate() {
            let own = |state: &Vectors<f64>| state.get(client).map_or(0.0, |vector| vector[at]);
            let mean = self.clients.iter().map(own).sum::<f64>() / count;
            max_imbalance = max_imbalance.max((mean - value).abs());
            size = size.max(mean.abs());
        }
        size > 0.0 && max_imbalance <= SMALL * size.max(1.0)
    }
}

fn weight(weighting: Weighting, client: usize) -> f64 {
    match weighting {
        Weighting::Examples => EXAMPLES[client],
        Weighting::Uniform => 1.0,
    }
}
