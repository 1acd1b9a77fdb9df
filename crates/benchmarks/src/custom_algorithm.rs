//! Compares the server step of a formula-based custom algorithm with that of a built-in algorithm. The two
//! are timed alternately on the same input.

use crate::process;
use algorithms::{Algorithm, Params, RoundMetadata, Vectors, custom, initial_server_state};
use causes::{CommandError, FailureCode};
use page::table;
use serde_json::json;
use std::{sync::Arc, time::Instant};

/// Number of model-sized vectors to budget for: the state and means of both algorithms, plus one spare.
const VECTORS: u64 = 16;

/// Fails if vectors of `size` parameters would not fit into the available memory.
pub fn check_memory(size: u64) -> Result<(), CommandError> {
    let needed = size * 4 * VECTORS;
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(CommandError::new(FailureCode::Failed, message));
    }
    Ok(())
}

/// Returns the median seconds of a server step of `program` and of the built-in algorithm `against`, in that order.
pub fn measure(
    program: &custom::AlgorithmProgram,
    against: &str,
    size: u64,
    repeats: u16,
) -> Result<[f64; 2], CommandError> {
    let params: Params = [("program".to_owned(), json!(program))].into_iter().collect();
    let mut both =
        [TimedServer::new(custom::NAME, &params, size)?, TimedServer::new(against, &Params::new(), size)?];
    // The extra first step is a warm-up that touches fresh memory.
    for _ in 0..=repeats {
        both.iter_mut().for_each(TimedServer::step);
    }
    Ok(both.map(TimedServer::median))
}

/// The server state of one algorithm, with its step timings.
struct TimedServer {
    algorithm: Box<dyn Algorithm>,
    vectors: Vectors,
    mean: Vectors,
    seconds: Vec<f64>,
}

impl TimedServer {
    fn new(kind: &str, params: &Params, size: u64) -> Result<Self, CommandError> {
        let algorithm = algorithms::make(kind, params).map_err(CommandError::usage)?;
        let size = size as usize;
        let vectors = initial_server_state(algorithm.as_ref(), Arc::new(vec![0.5; size]));
        let shapes = algorithm.upload(size);
        let length =
            |name: &str| shapes.iter().find(|(known, _)| *known == name).map_or(size, |(_, length)| *length);
        let folds = algorithm.folds();
        let mean = folds.iter().map(|fold| (fold.into.to_owned(), Arc::new(vec![0.01; length(fold.from)])));
        Ok(Self { vectors, mean: mean.collect(), algorithm, seconds: Vec::new() })
    }

    fn step(&mut self) {
        let metadata = RoundMetadata { included: 10, population: 100, population_before: 100 };
        let started = Instant::now();
        self.algorithm.apply(&mut self.vectors, &self.mean, &metadata);
        self.seconds.push(started.elapsed().as_secs_f64());
    }

    fn median(mut self) -> f64 {
        self.seconds.remove(0);
        self.seconds.sort_by(f64::total_cmp);
        self.seconds[self.seconds.len() / 2]
    }
}
