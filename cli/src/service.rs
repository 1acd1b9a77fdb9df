//! `starling service`: the entry point for the Windows service manager.

use crate::{Cli, Command};
use causes::{CommandError, FailureCode};
use clap::FromArgMatches;
use std::{ffi::OsString, path::PathBuf};

/// Runs a worker, peer, relay or coordinator as a Windows service.
///
/// Register this command with `sc.exe create`. Stopping the service drains the daemon, as Ctrl-C does. The daemon's exit
/// code becomes the service's.
#[derive(Debug, clap::Args)]
pub(crate) struct ServiceArgs {
    /// Working directory of the daemon, from which relative paths start
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// File to which the daemon's output is appended
    #[arg(long, value_name = "FILE", default_value = "starling.log")]
    log: PathBuf,
    /// The daemon's command and flags
    #[arg(last = true, required = true, value_name = "COMMAND")]
    daemon: Vec<OsString>,
}

pub(crate) fn main(args: ServiceArgs) -> Result<(), CommandError> {
    let ServiceArgs { dir, log, daemon } = args;
    // A service has no console, so even a mistake in the flags must reach the log.
    let run = move || {
        let Err(error) = parse(daemon).and_then(crate::dispatch) else { return 0 };
        let code = error.code as u8;
        let _ = crate::terminal::exit::report(&error, false);
        code
    };
    match platform::service::run_as_windows_service(&dir, &log, Box::new(run)).map_err(CommandError::usage)? {
        0 => Ok(()),
        code => {
            Err(CommandError::new(FailureCode::Failed, format!("the daemon ended with exit code {code}")))
        }
    }
}

fn parse(arguments: Vec<OsString>) -> Result<Command, CommandError> {
    let matches =
        crate::command().try_get_matches_from([OsString::from("starling")].into_iter().chain(arguments));
    let cli = matches
        .and_then(|matches| Cli::from_arg_matches(&matches))
        // Allowed text match: clap's prefix.
        .map_err(|error| CommandError::usage(error.to_string().trim_start_matches("error: ")))?;
    match cli.command {
        daemon @ (Command::Worker(_) | Command::Peer(_) | Command::Relay(_) | Command::Coordinator(_)) => {
            Ok(daemon)
        }
        _ => Err(CommandError::usage("a service must run `worker`, `peer`, `relay` or `coordinator`")),
    }
}
