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
mod scale;
mod secure;
mod simulate;
mod soak;
mod train;

use crate::runtime::lifecycle;
use causes::CommandError;
use clap::Subcommand;

/// Runs performance benchmarks on this machine.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    what: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    Round(round::BenchRoundArgs),
    Rule(rule::BenchRuleArgs),
    Gossip(gossip::BenchGossipArgs),
    Mixing(mixing::BenchMixingArgs),
    Simulate(simulate::BenchSimulateArgs),
    Aggregate(aggregate::BenchAggregateArgs),
    Train(train::BenchTrainArgs),
    Kernels(kernels::BenchKernelsArgs),
    Privacy(privacy::BenchPrivacyArgs),
    Secure(secure::BenchSecureArgs),
    Connections(connections::BenchConnectionsArgs),
    Relay(relay::BenchRelayArgs),
    Workers(scale::workers::BenchWorkersArgs),
    Runs(scale::runs::BenchRunsArgs),
    Soak(soak::BenchSoakArgs),
}

/// Runs the selected benchmark.
pub(crate) fn main(args: BenchArgs) -> Result<(), CommandError> {
    match args.what {
        BenchCommand::Aggregate(args) => aggregate::measure(&args),
        BenchCommand::Gossip(args) => lifecycle::runtime()?.block_on(gossip::measure(&args)),
        BenchCommand::Connections(args) => lifecycle::runtime()?.block_on(connections::measure(&args)),
        BenchCommand::Rule(args) => rule::measure(&args),
        BenchCommand::Relay(args) => lifecycle::runtime()?.block_on(relay::measure(&args)),
        BenchCommand::Workers(args) => lifecycle::runtime()?.block_on(scale::workers::measure(&args)),
        BenchCommand::Runs(args) => lifecycle::runtime()?.block_on(scale::runs::measure(&args)),
        BenchCommand::Soak(args) => lifecycle::runtime()?.block_on(soak::measure(&args)),
        BenchCommand::Mixing(args) => mixing::measure(&args),
        BenchCommand::Simulate(args) => simulate::measure(&args),
        BenchCommand::Kernels(args) => kernels::measure(&args),
        BenchCommand::Privacy(args) => privacy::measure(&args),
        BenchCommand::Secure(args) => secure::measure(&args),
        BenchCommand::Train(args) => train::measure(&args),
        BenchCommand::Round(args) => lifecycle::runtime()?.block_on(round::measure(&args)),
    }
}
