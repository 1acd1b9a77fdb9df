//! Measures what relays spare a coordinator: the same workers and the same run, once connected to it and once behind one
//! relay for each region. Both must give the same models.

use super::{
    crowd::Crowd,
    rounds::{self, Rounds},
};
use crate::{
    exit::Failure,
    fleet::{Fleet, FleetPlan, read_address},
    life, loopback, output,
    process::Process,
    table,
};
use proto::event::Metrics;
use serde::Serialize;
use serde_json::{Value, json};
use std::path::PathBuf;

/// Measures rounds of many workers, connected to one coordinator and behind relays.
///
/// Coordinator and relays are processes of their own; the workers are real ones inside this process. JSON: one object
/// with regions, workers (in each), parameters, rounds, flat and relayed, each with bytes_down, bytes_up (of the
/// coordinator, in a round), round_seconds_median, round_cpu_seconds (of the coordinator).
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Regions, each with a relay
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    regions: u32,
    /// Workers of each region
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=500))]
    workers: u32,
    /// Scalars of the model; k and M are thousands and millions
    #[arg(long, value_name = "P", default_value_t = 100_000, value_parser = super::round::small_size::<1>)]
    parameters: u32,
    /// Rounds that are counted; one more opens connections
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Configuration of a relay.
#[derive(Serialize)]
struct RelayFile<'a> {
    name: &'a str,
    coordinator: &'a str,
    listen: &'a str,
    plaintext: bool,
    data_dir: PathBuf,
}

/// Measurements of one federation.
fn json(rounds: &Rounds) -> Value {
    json!({
        "bytes_down": mean(rounds, |round| round.bytes_down), "bytes_up": mean(rounds, |round| round.bytes_up),
        "round_seconds_median": rounds.seconds().0, "round_cpu_seconds": rounds.cpu(),
    })
}

/// Mean of a number over the counted rounds.
fn mean(rounds: &Rounds, number: impl Fn(&Metrics) -> u64) -> u64 {
    let counted = rounds.counted();
    counted.iter().map(number).sum::<u64>() / counted.len().max(1) as u64
}

/// Measures and prints.
pub(crate) async fn measure(args: &Args) -> Result<(), Failure> {
    rounds::check_files(args.regions * args.workers)?;
    let flat = Box::pin(life::interruptible(federation(args, false))).await?;
    let relayed = Box::pin(life::interruptible(federation(args, true))).await?;
    let digests =
        |rounds: &Rounds| -> Vec<_> { rounds.metrics.iter().map(|round| round.model_digest).collect() };
    if digests(&flat) != digests(&relayed) {
        return Err(Failure::internal("the models of the two federations differ: please report it"));
    }
    let Args { regions, workers, parameters, rounds, json: as_json } = args;
    if *as_json {
        return output::line(json!({
            "regions": regions, "workers": workers, "parameters": parameters, "rounds": rounds,
            "flat": json(&flat), "relayed": json(&relayed),
        }));
    }
    let row =
        |what: &str, show: &dyn Fn(&Rounds) -> String| vec![what.to_owned(), show(&flat), show(&relayed)];
    let rows = [
        row("bytes from the coordinator, a round", &|m| table::bytes(mean(m, |round| round.bytes_down))),
        row("bytes to it", &|m| table::bytes(mean(m, |round| round.bytes_up))),
        row("seconds of a round, median", &|m| format!("{:.2}", m.seconds().0)),
        row("the coordinator's processor time", &|m| format!("{:.2} s", m.cpu())),
    ];
    output::line(table::table(&["", "flat", "relays"], &rows))
}

/// Trains a run with all workers, behind relays or not.
async fn federation(args: &Args, is_relayed: bool) -> Result<Rounds, Failure> {
    let folder = rounds::folder()?;
    let plan = rounds::plan(&folder, false);
    let mut fleet = Fleet::start(&plan).await?;
    let mut crowd = Crowd::new(&plan, fleet.target())?;
    let mut relays = Vec::new();
    for region in 0..args.regions {
        let name = format!("region-{region}");
        let mut url = fleet.target().coordinator.clone();
        if is_relayed {
            let (relay, address) = start_relay(&plan, &name, &url).await?;
            relays.push(relay);
            url = format!("http://{address}");
        }
        for worker in 0..args.workers {
            crowd.add_to(&format!("{name}.{worker}"), &url)?;
        }
    }
    let spec = rounds::spec("relay", args.regions * args.workers, args.parameters, args.rounds);
    let rounds = Rounds::train(&mut fleet, &mut crowd, spec).await?;
    crowd.leave().await?;
    for relay in relays {
        relay.ask_to_stop();
        relay.wait().await?;
    }
    fleet.stop().await?;
    Ok(rounds)
}

async fn start_relay(plan: &FleetPlan, name: &str, above: &str) -> Result<(Process, String), Failure> {
    let address = plan.folder.join(format!("{name}.address"));
    let file = RelayFile {
        name,
        coordinator: above,
        listen: "127.0.0.1:0",
        plaintext: true,
        data_dir: plan.folder.join(name),
    };
    let more = ["--address-file", loopback::text_of(&address)?];
    let mut relay = loopback::start(&plan.folder, "relay", name, &file, &more, None)?;
    let address = tokio::select! {
        biased;
        dead = relay.died() => return Err(dead),
        address = read_address(&address) => address?,
    };
    Ok((relay, address))
}
