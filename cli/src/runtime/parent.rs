//! Detects a parent training process that started this one, as `starling.work(model)` does in Python.

use ::site::ParentProcess;
use causes::CommandError;
use platform::channel::{connect_to_parent, wait_until_closed};
use std::thread;
use tokio_util::sync::CancellationToken;

/// Returns the parent training process, if there is one. `stop` is cancelled when the parent disconnects.
pub(crate) fn find(
    model: Option<&String>,
    stop: &CancellationToken,
) -> Result<Option<ParentProcess>, CommandError> {
    let cannot = |error| {
        CommandError::internal(format!("the connection to the model's process cannot be used: {error}"))
    };
    let Some(line) = connect_to_parent().map_err(cannot)? else {
        return match model {
            None => Ok(None),
            Some(name) => Err(CommandError::usage(format!(
                "--model {name} is only valid when the model's process starts this worker; to have the \
                 worker start that process instead, add `[model.{name}]` with `command = [...]` to its \
                 configuration"
            ))),
        };
    };
    let watched = line.try_clone().map_err(cannot)?;
    let stop = stop.clone();
    thread::spawn(move || {
        wait_until_closed(&watched);
        stop.cancel();
    });
    Ok(Some(ParentProcess { model: model.cloned(), line }))
}
