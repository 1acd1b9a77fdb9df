//! Named fault profiles. A profile, an algorithm and a seed identify a run, so one command can replay any
//! failure.

use crate::schedules::{ByzantineBehaviour, FaultRates, Millis, NoiseSetting, Schedule};
use algorithms::{compress::DownloadFormat, seed, staleness::StalenessWeight};
use spec::AsyncSpec;

/// A named family of fault schedules.
#[derive(Debug, Clone, Copy)]
pub struct FaultProfile {
    /// Name used to select the profile.
    pub name: &'static str,
    /// Description of the faults.
    pub about: &'static str,
    make: fn(&str, u64) -> Schedule,
}

impl FaultProfile {
    /// The schedule for an algorithm and a seed.
    pub fn schedule(&self, algorithm: &str, seed: u64) -> Schedule {
        Schedule { profile: self.name, ..(self.make)(algorithm, seed) }
    }

    /// The profile of that name.
    pub fn named(name: &str) -> Option<&'static Self> {
        PROFILES.iter().find(|profile| profile.name == name)
    }
}

/// Every profile.
pub const PROFILES: &[FaultProfile] = &[
    FaultProfile {
        name: "hostile",
        about: "lost, late and repeated messages, broken connections, crashes, pauses",
        make: Schedule::hostile,
    },
    FaultProfile {
        name: "silent",
        about: "the same, losses go unnoticed, messages of a session overtake each other",
        make: |algorithm, seed| with(algorithm, seed, FaultRates { silent: true, reorder: 0.05, ..HOSTILE }),
    },
    FaultProfile {
        name: "impatient",
        about: "the same with so short deadlines that substitutes are asked all the time",
        make: |algorithm, seed| {
            let faults = FaultRates { silent: seed % 2 == 1, ..HOSTILE };
            Schedule { deadline_s: 3, rejoin_s: 2, ..with(algorithm, seed, faults) }
        },
    },
    FaultProfile {
        name: "partitioned",
        about: "partitions in one direction or both, on a network that is good otherwise",
        make: |algorithm, seed| {
            with(algorithm, seed, FaultRates { partitions: 6.0, down_ms: 12_000, until: UNTIL, ..LIGHT })
        },
    },
    FaultProfile {
        name: "slow",
        about: "trainings that take longer than the deadline, and some that hang",
        make: |algorithm, seed| with(algorithm, seed, FaultRates { slow: 2.0, stuck: 1.5, ..LIGHT }),
    },
    FaultProfile {
        name: "disks",
        about: "disks that fail for a while on both sides, workers that lose theirs",
        make: |algorithm, seed| {
            let disks = FaultRates { full_disks: 1.0, disk_losses: 0.3, store_failures: 3.0, ..HOSTILE };
            with(algorithm, seed, disks)
        },
    },
    FaultProfile {
        name: "power",
        about: "syncs that fail once, and a coordinator whose machine loses power",
        make: |algorithm, seed| {
            with(algorithm, seed, FaultRates { sync_failures: 3.0, coordinator_crashes: 4.0, ..HOSTILE })
        },
    },
    FaultProfile {
        name: "downloads",
        about: "compressed downloads, with crashes and a failing store",
        make: |algorithm, seed| {
            let download = Some(DownloadFormat::ALL[seed as usize % DownloadFormat::ALL.len()]);
            // `fedslr` compresses its downloads itself, and refuses the setting.
            Schedule { download: download.filter(|_| algorithm != "fedslr"), ..full(algorithm, seed) }
        },
    },
    FaultProfile {
        name: "byzantine",
        about: "three of nine workers are Byzantine, under light faults",
        make: byzantine,
    },
    FaultProfile {
        name: "everything",
        about: "all of it at once",
        make: |algorithm, seed| {
            let faults = FaultRates {
                reorder: 0.02,
                partitions: 2.0,
                slow: 0.7,
                stuck: 0.3,
                full_disks: 0.4,
                disk_losses: 0.1,
                store_failures: 1.5,
                ..HOSTILE
            };
            Schedule { faults, ..byzantine(algorithm, seed) }
        },
    },
    FaultProfile {
        name: "private",
        about: "clipped sums with noise, cohorts drawn in secret, a coordinator that crashes all the time",
        make: |_, seed| Schedule { cohort: None, min_updates: 1, ..private(NoiseSetting::CENTRAL, seed) },
    },
    FaultProfile {
        name: "restored",
        about: "private runs whose coordinator is put back from an older copy",
        make: restored,
    },
    FaultProfile {
        name: "correlated",
        about: "the same with noise that is correlated over rounds (DP-FTRL) and a cap on a worker's rounds",
        make: correlated,
    },
    FaultProfile {
        name: "shares",
        about: "noise that workers add together, workers and coordinator that crash all the time",
        make: |_, seed| {
            let base = Schedule {
                cohort: None,
                min_updates: 3,
                ..private_with_worker_crashes(NoiseSetting::SHARED, seed)
            };
            // Every other pair of seeds uses deadlines so short that few shares arrive.
            if seed / 2 % 2 == 0 { base } else { Schedule { deadline_s: 3, rejoin_s: 2, ..base } }
        },
    },
    FaultProfile {
        name: "ledgers",
        about: "local noise charged to each worker's ledger, with the same crashes",
        make: |_, seed| private_with_worker_crashes(NoiseSetting::LOCAL, seed),
    },
    FaultProfile {
        name: "buffered",
        about: "asynchronous training (FedBuff, FedAsync) under varied faults",
        make: buffered,
    },
    FaultProfile { name: "full", about: "everybody takes part in every round, whatever fails", make: full },
    FaultProfile {
        name: "everybody",
        about: "the same, and a round cannot do without anybody",
        make: |algorithm, seed| Schedule { min_updates: 6, ..full(algorithm, seed) },
    },
];

const HOSTILE: FaultRates = FaultRates::HOSTILE;
const UNTIL: Millis = 60_000;
const LIGHT: FaultRates = FaultRates {
    delay_ms: 200,
    drop: 0.01,
    duplicate: 0.05,
    cuts: 0.3,
    worker_crashes: 0.3,
    coordinator_crashes: 0.7,
    down_ms: 4_000,
    until: UNTIL,
    ..FaultRates::CALM
};

fn with(algorithm: &str, seed: u64, faults: FaultRates) -> Schedule {
    Schedule { faults, ..Schedule::hostile(algorithm, seed) }
}

/// Returns a schedule with one of these mechanisms and frequent coordinator crashes.
fn private(settings: &[NoiseSetting], seed: u64) -> Schedule {
    let faults = FaultRates { coordinator_crashes: 6.0, store_failures: 1.5, ..HOSTILE };
    let setting = settings[seed as usize % settings.len()];
    Schedule { private: Some(setting), evaluate_every: 0, ..with("fedavg", seed, faults) }
}

/// Returns a schedule with restores. It uses independent noise, because a run with correlated noise cannot
/// resume from a backup.
fn restored(_: &str, seed: u64) -> Schedule {
    let base = Schedule { cohort: None, min_updates: 1, ..private(NoiseSetting::CENTRAL, seed) };
    // Disable crashes. Workers report missing rounds in any order, and a crash could hide some of them.
    let faults = FaultRates { coordinator_crashes: 0.0, restores: 4.0, ..base.faults };
    Schedule { faults, ..base }
}

/// Returns a DP-FTRL schedule, in which a worker never takes part in consecutive rounds.
fn correlated(_: &str, seed: u64) -> Schedule {
    let base = Schedule {
        cohort: Some(2),
        min_updates: 1,
        min_workers: 2,
        workers: 12,
        ..private(NoiseSetting::CORRELATED, seed)
    };
    // The tree setting allows only one round per worker.
    if base.private == Some(NoiseSetting::Tree) { Schedule { rounds: 4, ..base } } else { base }
}

/// Returns a private schedule that adds frequent worker crashes and occasional full disks.
fn private_with_worker_crashes(settings: &[NoiseSetting], seed: u64) -> Schedule {
    let base = private(settings, seed);
    let faults = FaultRates { worker_crashes: 4.0, full_disks: 0.5, ..base.faults };
    Schedule { faults, ..base }
}

/// Returns a schedule with three Byzantine workers, whose behaviours depend on the seed.
fn byzantine(algorithm: &str, seed: u64) -> Schedule {
    let draw = |n| {
        ByzantineBehaviour::ALL
            [(seed::derive(seed, "vice", &[n]) % ByzantineBehaviour::ALL.len() as u64) as usize]
    };
    Schedule { workers: 9, byzantine: (0..3).map(draw).collect(), ..with(algorithm, seed, LIGHT) }
}

/// Returns an asynchronous schedule. The seed cycles through FedBuff, FedAsync and several sets of faults.
fn buffered(_: &str, seed: u64) -> Schedule {
    let staleness = StalenessWeight::default();
    let max_staleness = if seed.is_multiple_of(5) { 2 } else { 20 };
    let concurrency = [None, Some(4), Some(2)][(seed / 2 % 3) as usize];
    let (section, rounds) = if seed.is_multiple_of(2) {
        let buffer_size = [3, 2, 9][(seed / 4 % 3) as usize];
        (AsyncSpec::FedBuff { buffer_size, concurrency, staleness, max_staleness }, 24)
    } else {
        (AsyncSpec::FedAsync { alpha: 0.6, concurrency, staleness, max_staleness }, 50)
    };
    let algorithm = if seed % 4 == 2 { "fedadam" } else { "fedavg" };
    let faults = match seed / 2 % 4 {
        0 => FaultRates { coordinator_crashes: 5.0, store_failures: 1.5, ..HOSTILE },
        1 => FaultRates { silent: true, reorder: 0.05, partitions: 2.0, ..HOSTILE },
        2 => FaultRates { slow: 2.0, stuck: 1.5, ..LIGHT },
        _ => LIGHT,
    };
    let base = if seed / 2 % 4 == 3 { byzantine(algorithm, seed) } else { with(algorithm, seed, faults) };
    let least = [1, 2][(seed / 8 % 2) as usize].min(section.buffer_size());
    let cohort = None;
    let evaluate_every = 0;
    let deadline_s = 8;
    let rejoin_s = 4;
    Schedule {
        asynchronous: Some(section),
        rounds,
        cohort,
        evaluate_every,
        deadline_s,
        rejoin_s,
        min_updates: least,
        ..base
    }
}

/// Returns a schedule in which every worker recovers in time and training is deterministic. The model must
/// then match a run without faults.
fn full(algorithm: &str, seed: u64) -> Schedule {
    let faults = FaultRates { partitions: 2.0, store_failures: 1.5, ..HOSTILE };
    Schedule {
        cohort: None,
        min_workers: 6,
        deadline_s: 900,
        rejoin_s: 300,
        noise: 0.0,
        ..with(algorithm, seed, faults)
    }
}
