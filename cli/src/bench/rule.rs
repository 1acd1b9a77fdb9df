//! Costs of a server step that is formulas: an algorithm of one's own against one of the program's, in turns, on the
//! same vectors.

use super::round::Size;
use crate::{
    exit::{Code, Failure},
    output, process, rule, table,
};
use algorithms::{Algorithm, Params, RoundFacts, Vectors, fresh_server, own};
use serde_json::json;
use std::{sync::Arc, time::Instant};

/// Vectors of two algorithms with their means, and one to spare.
const VECTORS: u64 = 16;

/// Measures the server step of an algorithm of your own beside one of the program's.
///
/// JSON: one object with rule, against, parameters, seconds, against_seconds (medians), ratio.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The class, as FILE.py:CLASS
    rule: String,
    /// The algorithm beside it, with the defaults of its keys
    #[arg(long, value_name = "KIND", default_value = "fedavg")]
    against: String,
    /// Scalars of the model; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: Size,
    /// Times that both are measured
    #[arg(long, value_name = "N", default_value_t = 31, value_parser = clap::value_parser!(u16).range(1..=1000))]
    repeats: u16,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Measures and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let size = args.parameters.get();
    let needed = size * 4 * VECTORS;
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(Failure::new(Code::Failed, message));
    }
    let program = rule::read(&args.rule)?;
    let params: Params = [("program".to_owned(), json!(program))].into_iter().collect();
    let mut both =
        [Server::new(own::NAME, &params, size)?, Server::new(&args.against, &Params::new(), size)?];
    // The first time is for fresh memory.
    for _ in 0..=args.repeats {
        both.iter_mut().for_each(Server::step);
    }
    let [seconds, against] = both.map(Server::median);
    let ratio = seconds / against;
    if args.json {
        return output::line(json!({
            "rule": program.name, "against": args.against, "parameters": size, "seconds": seconds,
            "against_seconds": against, "ratio": ratio,
        }));
    }
    let ours = seconds * 1e3;
    let theirs = against * 1e3;
    output::line(format!(
        "server step of {size} parameters: {} {ours:.2} ms, {} {theirs:.2} ms, ratio {ratio:.2}",
        program.name, args.against
    ))
}

/// An algorithm's side of the server.
struct Server {
    algorithm: Box<dyn Algorithm>,
    vectors: Vectors,
    mean: Vectors,
    seconds: Vec<f64>,
}

impl Server {
    fn new(kind: &str, params: &Params, size: u64) -> Result<Self, Failure> {
        let algorithm = algorithms::make(kind, params).map_err(Failure::usage)?;
        let size = size as usize;
        let vectors = fresh_server(algorithm.as_ref(), Arc::new(vec![0.5; size]));
        let shapes = algorithm.upload(size);
        let length =
            |name: &str| shapes.iter().find(|(known, _)| *known == name).map_or(size, |(_, length)| *length);
        let folds = algorithm.folds();
        let mean = folds.iter().map(|fold| (fold.into.to_owned(), Arc::new(vec![0.01; length(fold.from)])));
        Ok(Self { vectors, mean: mean.collect(), algorithm, seconds: Vec::new() })
    }

    fn step(&mut self) {
        let facts = RoundFacts { included: 10, population: 100, population_before: 100 };
        let began = Instant::now();
        self.algorithm.apply(&mut self.vectors, &self.mean, &facts);
        self.seconds.push(began.elapsed().as_secs_f64());
    }

    fn median(mut self) -> f64 {
        self.seconds.remove(0);
        self.seconds.sort_by(f64::total_cmp);
        self.seconds[self.seconds.len() / 2]
    }
}
