//! `starling bench workers` and `starling bench runs`: how the coordinator's costs grow with the size of a federation.

mod daemon;
mod lightweight_workers;
pub(super) mod runs;
pub(super) mod workers;

use crate::{table, terminal::output};
use causes::{CommandError, FailureCode};
use serde::Serialize;
use std::{path::PathBuf, time::Duration};

/// The number of items on a measured page.
const PAGE_SIZE: u32 = 100;
/// The longest wait for the coordinator or its workers.
const TIMEOUT: Duration = Duration::from_mins(5);

/// The flags that both benchmarks have.
#[derive(Debug, clap::Args)]
struct ScaleArgs {
    /// Repetitions of each short step; the mean is reported
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=50))]
    repeats: u32,
    /// Another starling binary to measure, such as an earlier release
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// What one step costs the coordinator.
#[derive(Debug, Serialize)]
struct StepCost {
    step: &'static str,
    seconds: f64,
    cpu_seconds: f64,
    resident_bytes: Option<u64>,
}

impl ScaleArgs {
    /// Prints the steps of one size, after the numbers that describe it.
    fn print(&self, counts: &[(&str, u32)], steps: &[StepCost]) -> Result<(), CommandError> {
        if self.json {
            let mut object = serde_json::json!({ "steps": steps });
            for (name, count) in counts {
                object[name] = (*count).into();
            }
            return output::line(object);
        }
        let title: Vec<String> = counts.iter().map(|(name, count)| format!("{name}: {count}")).collect();
        let row = |cost: &StepCost| {
            vec![
                cost.step.to_owned(),
                format!("{:.1}", cost.seconds * 1e3),
                format!("{:.0}", cost.cpu_seconds * 1e3),
                table::or_dash(cost.resident_bytes, table::bytes),
            ]
        };
        let rows: Vec<_> = steps.iter().map(row).collect();
        let heading = ["step", "ms", "coordinator CPU ms", "coordinator memory"];
        output::line(format!("{}\n{}\n", title.join(", "), table::table(&heading, &rows)))
    }
}

/// Returns a run file that waits for `workers` workers, and samples as many as a round allows.
fn run_file(workers: u32, rounds: u32) -> String {
    format!(
        "name = \"bench\"\nrounds = {rounds}\n[model]\nkind = \"flat\"\nparameters = 1000\n[data]\nname = \"bench\"\n\
         [local]\nsteps = 1\nbatch = 1\n[cohort]\nmin_workers = {workers}\n[evaluation]\nevery = 0\n"
    )
}

/// Polls until `is_done` returns true.
async fn wait_until(
    what: &str,
    mut is_done: impl AsyncFnMut() -> Result<bool, CommandError>,
) -> Result<(), CommandError> {
    let started = std::time::Instant::now();
    while !is_done().await? {
        if started.elapsed() > TIMEOUT {
            let text = format!(
                "waited {} s for {what}; choose a smaller size or a less busy machine",
                TIMEOUT.as_secs()
            );
            return Err(CommandError::new(FailureCode::Failed, text));
        }
        // Long waits poll rarely, so that polling adds little to the coordinator's CPU time.
        tokio::time::sleep(started.elapsed() / 50).await;
    }
    Ok(())
}
