//! `starling bench`: performance benchmarks, with one module per subcommand.

mod aggregate;
mod cluster;
mod connections;
mod gossip;
mod kernels;
mod mixing;
mod privacy;
mod relay;
mod round;
mod rule;
mod secure;
mod simulate;
mod soak;
mod train;

use crate::{exit::Failure, life};
use clap::Subcommand;

/// Runs performance benchmarks on this machine.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    Round(round::Args),
    Rule(rule::Args),
    Gossip(gossip::Args),
    Mixing(mixing::Args),
    Simulate(simulate::Args),
    Aggregate(aggregate::Args),
    Train(train::Args),
    Kernels(kernels::Args),
    Privacy(privacy::Args),
    Secure(secure::Args),
    Connections(connections::Args),
    Relay(relay::Args),
    Soak(soak::Args),
}

/// Runs the selected benchmark.
pub(crate) fn main(args: Args) -> Result<(), Failure> {
    match args.what {
        What::Aggregate(args) => aggregate::measure(&args),
        What::Gossip(args) => life::runtime()?.block_on(gossip::measure(&args)),
        What::Connections(args) => life::runtime()?.block_on(connections::measure(&args)),
        What::Rule(args) => rule::measure(&args),
        What::Relay(args) => life::runtime()?.block_on(relay::measure(&args)),
        What::Soak(args) => life::runtime()?.block_on(soak::measure(&args)),
        What::Mixing(args) => mixing::measure(&args),
        What::Simulate(args) => simulate::measure(&args),
        What::Kernels(args) => kernels::measure(&args),
        What::Privacy(args) => privacy::measure(&args),
        What::Secure(args) => secure::measure(&args),
        What::Train(args) => train::measure(&args),
        What::Round(args) => life::runtime()?.block_on(round::measure(&args)),
    }
}
