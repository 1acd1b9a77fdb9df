//! Measures the duration, coordinator resources and traffic of a round without training.
//!
//! Real processes run FedAvg with the `flat` model on loopback. The first round is excluded, because workers
//! open connections and fetch the initial model. A round is timed from one commit to the next, including disk
//! time. The machine's lower bound is measured before and after, while the processes are not running.

use super::lower_bound::RoundLowerBound;
use crate::{Cluster, ClusterPlan, gloo::GlooBaseline, process};
use algorithms::compress::DownloadFormat;
use causes::{CommandError, FailureCode};
use data::DataSource;
use page::table;
use proto::event::RoundMetrics;
use serde_json::json;
use std::{path::Path, time::Instant};

/// The settings of one measurement.
#[derive(Debug, Clone, Copy)]
pub struct RoundCase {
    /// Number of worker processes.
    pub workers: u16,
    /// Number of model parameters.
    pub parameters: u64,
    /// Number of rounds to measure, after one warm-up round.
    pub rounds: u64,
    /// The format of both downloads and uploads, or `None` for `f32`. Uploads have no error feedback.
    pub format: Option<DownloadFormat>,
    /// Whether connections use TLS.
    pub tls: bool,
}

/// Measurements for one combination of worker count and model size.
#[derive(Debug)]
pub struct RoundReport {
    workers: u16,
    parameters: u64,
    /// Duration of each measured round in seconds, sorted.
    seconds: Vec<f64>,
    limit: RoundLowerBound,
    format: Option<DownloadFormat>,
    /// Median duration of a round of the gloo baseline, if it was measured.
    gloo: Option<f64>,
    /// The added round-trip time, and how many times a round waits for it.
    delay: Option<(std::time::Duration, f64)>,
    /// CPU seconds per round, for the coordinator and for all workers together.
    cpu: (f64, f64),
    coordinator_peak: Option<u64>,
    worker_peak: Option<u64>,
    bytes_down: u64,
    bytes_up: u64,
}

/// Estimates the total memory of all processes, in bytes.
///
/// In addition to a fixed base, the coordinator holds the accumulator (8 bytes per parameter) and up to two payloads. A
/// worker holds the model, its update and a vector in transit (measured at 9 bytes per parameter).
fn memory(workers: u16, parameters: u64) -> u64 {
    const BASE: u64 = 48 << 20;
    (BASE + 16 * parameters) + u64::from(workers) * (BASE + 12 * parameters)
}

/// Fails if the processes would need more than 90 % of the `available` bytes of memory.
pub fn check_memory(workers: u16, parameters: u64, available: u64) -> Result<(), CommandError> {
    let needed = memory(workers, parameters);
    if needed <= available / 10 * 9 {
        return Ok(());
    }
    Err(CommandError::new(
        FailureCode::Failed,
        format!(
            "{workers} workers with {parameters} parameters need about {}, but only {} of memory are available: \
             choose fewer --workers or smaller --parameters",
            table::bytes(needed),
            table::bytes(available)
        ),
    ))
}

fn spec(case: &RoundCase) -> String {
    let RoundCase { workers, parameters, rounds, format, .. } = *case;
    let compression = format.map(DownloadFormat::name).map_or_else(String::new, |kind| {
        format!("[download]\nkind = \"{kind}\"\n[compression]\nkind = \"{kind}\"\nfeedback = false\n")
    });
    format!(
        "name = \"bench-{workers}-{parameters}\"\nrounds = {}\n[model]\nkind = \"flat\"\nparameters = {parameters}\n\
         [data]\nname = \"bench\"\npartition = {{ kind = \"iid\" }}\n[local]\nsteps = 1\nbatch = 1\n\
         [cohort]\nmin_workers = {workers}\nmin_updates = {workers}\n[evaluation]\nevery = 0\n{compression}",
        rounds + 1
    )
}

/// Measures one combination of workers and model size. `on_round` is called after each round, including the first.
pub async fn measure<C: Cluster>(
    case: &RoundCase,
    gloo: Option<&GlooBaseline>,
    on_round: &dyn Fn(),
) -> Result<RoundReport, CommandError> {
    measure_on(async |plan| C::start(plan).await, case, gloo, on_round).await
}

/// Measures like [`measure`], on the cluster that `start` returns.
pub async fn measure_on<C: Cluster>(
    start: impl AsyncFnOnce(&ClusterPlan) -> Result<C, CommandError>,
    case: &RoundCase,
    gloo: Option<&GlooBaseline>,
    on_round: &dyn Fn(),
) -> Result<RoundReport, CommandError> {
    let RoundCase { workers, parameters, format, tls, .. } = *case;
    let gloo = match gloo {
        Some(gloo) => Some(C::interruptible(gloo.measure(case)).await?),
        None => None,
    };
    let folder = super::round_measurements::temporary_folder()?;
    let source = DataSource::Digits { train: usize::from(workers) * 10, test: 10, seed: 0 };
    let plan = ClusterPlan {
        folder: folder.path().to_owned(),
        workers: usize::from(workers),
        data: ("bench".to_owned(), source),
        tls,
    };
    let before = measure_limit(workers, parameters, folder.path()).await?;
    let mut fleet = C::interruptible(start(&plan)).await?;
    let (coordinator_id, worker_ids) = fleet.ids();
    let mut metrics: Vec<RoundMetrics> = Vec::new();
    let mut cpu = Vec::new();
    let mut ends = Vec::new();
    let work = async {
        let run = fleet.submit(spec(case)).await?;
        let each = |line: &RoundMetrics| {
            metrics.push(line.clone());
            ends.push(Instant::now());
            cpu.push(cpu_seconds(coordinator_id, &worker_ids));
            on_round();
            Ok(())
        };
        fleet.follow(&run, each).await
    };
    let done = C::interruptible(work).await;
    let (coordinator_peak, worker_peak) = fleet.peak_memory();
    let stopped = fleet.stop().await;
    done?;
    stopped?;
    let limit = before.component_min(measure_limit(workers, parameters, folder.path()).await?);
    let mut seconds: Vec<f64> = ends.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64()).collect();
    seconds.sort_by(f64::total_cmp);
    let last = metrics.last().ok_or_else(|| CommandError::internal("the run ended without metrics"))?;
    let bytes_down = last.bytes_down;
    let bytes_up = last.bytes_up;
    let cpu = mean_per_round(&cpu);
    Ok(RoundReport {
        workers,
        parameters,
        seconds,
        limit,
        format,
        gloo,
        delay: None,
        cpu,
        coordinator_peak,
        worker_peak,
        bytes_down,
        bytes_up,
    })
}

async fn measure_limit(
    workers: u16,
    parameters: u64,
    folder: &Path,
) -> Result<RoundLowerBound, CommandError> {
    let folder = folder.to_owned();
    let measured =
        tokio::task::spawn_blocking(move || RoundLowerBound::measure(workers, parameters, &folder)).await;
    measured.map_err(CommandError::internal)?.map_err(|error| {
        CommandError::new(
            FailureCode::Failed,
            format!("cannot measure the lower bound for this machine: {error}"),
        )
    })
}

/// Returns the CPU seconds used so far by the coordinator and by all workers together.
fn cpu_seconds(coordinator: Option<u32>, workers: &[u32]) -> (f64, f64) {
    let of = |id: &u32| process::cpu_seconds(*id).unwrap_or(f64::NAN);
    (coordinator.as_ref().map_or(f64::NAN, of), workers.iter().map(of).sum())
}

/// Returns the mean increase per round of cumulative CPU times, excluding the first round.
fn mean_per_round(so_far: &[(f64, f64)]) -> (f64, f64) {
    let (Some(first), Some(last)) = (so_far.first(), so_far.last()) else { return (f64::NAN, f64::NAN) };
    let rounds = (so_far.len() - 1) as f64;
    ((last.0 - first.0) / rounds, (last.1 - first.1) / rounds)
}

impl RoundReport {
    /// Returns the median seconds of a round.
    pub fn median(&self) -> f64 {
        let middle = self.seconds.len() / 2;
        match self.seconds.len() {
            0 => f64::NAN,
            n if n % 2 == 1 => self.seconds[middle],
            _ => f64::midpoint(self.seconds[middle - 1], self.seconds[middle]),
        }
    }

    /// Compares this measurement, which had an added round-trip time, with one that had none.
    pub fn count_round_trips(&mut self, delay: std::time::Duration, undelayed: &Self) -> f64 {
        self.delay.insert((delay, (self.median() - undelayed.median()) / delay.as_secs_f64())).1
    }

    /// Returns the CPU time of a round divided by its lower bound.
    fn ratio_cpu(&self) -> f64 {
        (self.cpu.0 + self.cpu.1) / (self.limit.loopback + self.limit.passes)
    }

    /// Returns the measurements as a JSON object.
    pub fn json(&self) -> serde_json::Value {
        json!({
            "workers": self.workers, "parameters": self.parameters, "rounds": self.seconds.len(),
            "seconds_median": self.median(), "seconds_min": self.seconds.first(),
            "seconds_max": self.seconds.last(), "limit_bytes_seconds": self.limit.bytes(),
            "ratio_bytes": self.median() / self.limit.bytes(), "limit_seconds": self.limit.seconds(),
            "ratio": self.median() / self.limit.seconds(), "ratio_cpu": self.ratio_cpu(), "limit_loopback_cpu_seconds": self.limit.loopback,
            "limit_passes_cpu_seconds": self.limit.passes, "limit_disk_seconds": self.limit.disk,
            "coordinator_cpu_seconds": self.cpu.0, "workers_cpu_seconds": self.cpu.1,
            "coordinator_peak_bytes": self.coordinator_peak,
            "worker_peak_bytes": self.worker_peak, "bytes_down": self.bytes_down, "bytes_up": self.bytes_up,
            "format": self.format.map_or("f32", DownloadFormat::name), "delay_ms": self.delay.map(|(delay, _)| delay.as_millis() as u64),
            "round_trips": self.delay.map(|(_, count)| count),
            "gloo_seconds": self.gloo,
            "ratio_gloo": self.gloo.map(|gloo| self.median() / gloo),
        })
    }
}

/// Formats the measurements as a table.
pub fn format_table(all: &[RoundReport]) -> String {
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|one| {
            let mut row = vec![
                one.workers.to_string(),
                one.parameters.to_string(),
                format!("{:.3}", one.median()),
                format!("{:.3} {:.1} ×", one.limit.bytes(), one.median() / one.limit.bytes()),
                format!("{:.3} {:.2} ×", one.limit.seconds(), one.median() / one.limit.seconds()),
                format!("{:.2} + {:.2} {:.2} ×", one.cpu.0, one.cpu.1, one.ratio_cpu()),
                table::or_dash(one.coordinator_peak, table::bytes),
                table::or_dash(one.worker_peak, table::bytes),
                table::bytes(one.bytes_down),
                table::bytes(one.bytes_up),
            ];
            row.extend(one.gloo.map(|gloo| format!("{gloo:.3} {:.2} ×", one.median() / gloo)));
            row.extend(one.delay.map(|(_, count)| format!("{count:.1}")));
            row
        })
        .collect();
    let mut heading = vec![
        "workers",
        "parameters",
        "s/round (median)",
        "transfer bound, ratio",
        "full bound, ratio",
        "CPU s/round (coordinator + workers), ratio to bound",
        "coordinator peak",
        "largest worker peak",
        "down/round",
        "up/round",
    ];
    heading.extend(all.iter().any(|one| one.gloo.is_some()).then_some("gloo, ratio"));
    heading.extend(all.iter().any(|one| one.delay.is_some()).then_some("round trips/round"));
    table::table(&heading, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spec::RunSpec;

    #[test]
    fn the_measured_run_is_valid() {
        for format in DownloadFormat::ALL.map(Some).into_iter().chain([None]) {
            let case = RoundCase { workers: 10, parameters: 1_000_000, rounds: 5, format, tls: false };
            let spec = RunSpec::from_toml(&spec(&case)).unwrap();
            assert_eq!((spec.rounds, spec.evaluation.every, spec.cohort.min_updates), (6, 0, 10));
            assert_eq!((spec.download, spec.pipeline().compression().is_some()), (format, format.is_some()));
        }
    }

    #[test]
    fn a_benchmark_too_large_for_memory_is_refused_with_the_sizes() {
        check_memory(10, 1_000_000, 8 << 30).unwrap();
        let failure = check_memory(10, 100_000_000, 8 << 30).unwrap_err();
        assert!(failure.message.contains("10 workers") && failure.message.contains("14.2 GB"), "{failure}");
    }

    #[test]
    fn the_report_gives_the_median_round_time() {
        let with = |seconds: &[f64]| {
            let (coordinator_peak, worker_peak) = (Some(1_000), None);
            let seconds = seconds.to_vec();
            RoundReport {
                delay: None,
                workers: 2,
                parameters: 5,
                seconds,
                limit: RoundLowerBound { loopback: 0.0, passes: 0.0, disk: 0.75 },
                format: None,
                gloo: Some(0.5),
                cpu: (1.0, 2.0),
                coordinator_peak,
                worker_peak,
                bytes_down: 1,
                bytes_up: 1,
            }
        };
        assert_eq!(with(&[1.0, 2.0, 9.0]).median(), 2.0);
        assert_eq!(with(&[1.0, 2.0]).median(), 1.5);
        let listing = format_table(&[with(&[1.5])]);
        assert!(listing.contains("1.0 kB") && listing.contains("2.00 ×"), "{listing}");
        assert!(listing.contains("gloo, ratio") && listing.contains("0.500 3.00 ×"), "{listing}");
        assert_eq!(mean_per_round(&[(5.0, 1.0), (6.0, 3.0), (9.0, 5.0)]), (2.0, 2.0));
    }
}
