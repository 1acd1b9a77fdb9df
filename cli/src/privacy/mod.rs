//! `starling privacy`: privacy accounting before and after a run, with one module per subcommand. Only
//! `ledger` contacts a coordinator. The others work from their arguments or from files.

mod accounting_args;
mod audit;
mod curve;
mod curve_plot;
mod delta;
mod epsilon;
mod ledger;
mod long_run;
mod noise;
mod pairwise;
mod reconcile;
mod release;
mod rounds;
mod shared_args;
mod verify;

pub(crate) use accounting_args::{run_delta_warning, warn_if_run_delta_too_large};

use causes::CommandError;
use clap::Subcommand;

/// Plans, inspects and audits differential privacy guarantees.
#[derive(Debug, clap::Args)]
pub(crate) struct PrivacyArgs {
    #[command(subcommand)]
    what: PrivacyCommand,
}

#[derive(Debug, Subcommand)]
enum PrivacyCommand {
    Epsilon(epsilon::EpsilonArgs),
    Delta(delta::DeltaArgs),
    Noise(noise::NoiseArgs),
    Rounds(rounds::RoundsArgs),
    Curve(curve::CurveArgs),
    LongRun(long_run::LongRunArgs),
    Pairwise(pairwise::PairwiseArgs),
    Verify(verify::VerifyArgs),
    Audit(audit::PrivacyAuditArgs),
    Ledger(ledger::LedgerArgs),
    Release(release::ReleaseArgs),
}

/// Runs the selected `starling privacy` subcommand.
pub(crate) fn main(args: PrivacyArgs) -> Result<(), CommandError> {
    match args.what {
        PrivacyCommand::Epsilon(args) => epsilon::main(&args),
        PrivacyCommand::Delta(args) => delta::main(&args),
        PrivacyCommand::Noise(args) => noise::main(&args),
        PrivacyCommand::Rounds(args) => rounds::main(&args),
        PrivacyCommand::Curve(args) => curve::main(&args),
        PrivacyCommand::LongRun(args) => long_run::main(&args),
        PrivacyCommand::Pairwise(args) => pairwise::main(&args),
        PrivacyCommand::Verify(args) => verify::main(&args),
        PrivacyCommand::Audit(args) => audit::main(&args),
        PrivacyCommand::Ledger(args) => ledger::main(args),
        PrivacyCommand::Release(args) => release::main(&args),
    }
}
