//! `starling privacy`: privacy accounting before and after a run, with one module per subcommand. Only
//! `ledger` contacts a coordinator. The others work from their arguments or from files.

mod audit;
mod curve;
mod delta;
mod epsilon;
mod given;
mod ledger;
mod long_run;
mod noise;
mod pairwise;
mod picture;
mod release;
mod rounds;
mod setting;
mod verify;

pub(crate) use setting::warn_of_run;

use crate::exit::Failure;
use clap::Subcommand;

/// Plans, inspects and audits differential privacy guarantees.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    Epsilon(epsilon::Args),
    Delta(delta::Args),
    Noise(noise::Args),
    Rounds(rounds::Args),
    Curve(curve::Args),
    LongRun(long_run::Args),
    Pairwise(pairwise::Args),
    Verify(verify::Args),
    Audit(audit::Args),
    Ledger(ledger::Args),
    Release(release::Args),
}

/// Runs the selected `starling privacy` subcommand.
pub(crate) fn main(args: Args) -> Result<(), Failure> {
    match args.what {
        What::Epsilon(args) => epsilon::main(&args),
        What::Delta(args) => delta::main(&args),
        What::Noise(args) => noise::main(&args),
        What::Rounds(args) => rounds::main(&args),
        What::Curve(args) => curve::main(&args),
        What::LongRun(args) => long_run::main(&args),
        What::Pairwise(args) => pairwise::main(&args),
        What::Verify(args) => verify::main(&args),
        What::Audit(args) => audit::main(&args),
        What::Ledger(args) => ledger::main(args),
        What::Release(args) => release::main(&args),
    }
}
