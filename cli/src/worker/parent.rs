//! Detects a parent training process that started this one, as `starling.work(model)` does in Python.

use crate::exit::CommandError;
use ::worker::ParentProcess;
use std::{
    io::stdin,
    os::{fd::AsFd, unix::net::UnixStream},
    thread,
};
use tokio_util::sync::CancellationToken;
use training::objective::wait_until_closed;

/// Environment variable that marks stdin as a socket to the parent training process.
const SOCKET: &str = "STARLING_MODEL_SOCKET";

/// Returns the parent training process, if there is one. `stop` is cancelled when the parent disconnects.
pub(crate) fn find(
    model: Option<&String>,
    stop: &CancellationToken,
) -> Result<Option<ParentProcess>, CommandError> {
    if std::env::var_os(SOCKET).is_none_or(|value| value != "stdin") {
        return match model {
            None => Ok(None),
            Some(name) => Err(CommandError::usage(format!(
                "--model {name} is only valid when the model's process starts this worker; to have the \
                 worker start that process instead, add `[model.{name}]` with `command = [...]` to its \
                 configuration"
            ))),
        };
    }
    let cannot = |error| {
        CommandError::internal(format!("the connection to the model's process cannot be used: {error}"))
    };
    let line = UnixStream::from(stdin().as_fd().try_clone_to_owned().map_err(cannot)?);
    let watched = line.try_clone().map_err(cannot)?;
    let stop = stop.clone();
    thread::spawn(move || {
        wait_until_closed(&watched);
        stop.cancel();
    });
    Ok(Some(ParentProcess { model: model.cloned(), line }))
}
