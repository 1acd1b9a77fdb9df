//! Planted defects in the simulated drivers, each paired with the invariants that must detect it. This shows
//! that no invariant is vacuous.

use crate::schedules::{FaultProfile, Schedule, run};

/// A planted defect in the code between a real state machine and its environment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mutation {
    /// No defect.
    #[default]
    None,
    /// A worker keeps its new client state as soon as its upload was accepted.
    CommitEarly,
    /// A worker sends an upload before persisting it.
    UploadBeforeSave,
    /// A worker uploads although writing its pending state failed.
    UploadUnsaved,
    /// A worker whose state is lost trains on from zero.
    TrainOnLostState,
    /// A worker resolves its pending update when any round closes.
    SettleAnyRound,
    /// A worker never retries an upload.
    ForgetRetry,
    /// The coordinator accumulates a duplicate.
    CountTwice,
    /// The coordinator accumulates an update that failed validation.
    CountRejected,
    /// The coordinator does not validate updates.
    SkipVetting,
    /// The coordinator sums in floating point, in order of arrival.
    ArrivalOrder,
    /// The coordinator keeps the accumulated updates of an abandoned round.
    KeepUploads,
    /// The coordinator announces a commit before it is durable.
    ConfirmBeforeDisk,
    /// The coordinator sends assignments before the round's opening is durable.
    AssignBeforeDisk,
    /// The coordinator overwrites a committed record with the previous one.
    StaleRecord,
    /// The coordinator does not respond to a repeated upload.
    SilentDuplicate,
    /// The coordinator leaves new workers out of the population size.
    ForgetNewcomers,
    /// The coordinator closes a round without recording its participants.
    ForgetCounted,
    /// The coordinator commits a round with the previous round's vector digests.
    NameOldVectors,
    /// The coordinator ignores deadline timers.
    IgnoreDeadline,
    /// The coordinator fires deadline timers after half the time.
    EarlyDeadline,
    /// The coordinator forgets quarantines when it restarts.
    ForgetQuarantine,
    /// The coordinator counts any rejection as a fault of the worker.
    BlameEverybody,
    /// The coordinator drops events when writing them fails.
    LoseEvents,
    /// The coordinator ignores progress reports.
    DeafToProgress,
    /// The coordinator releases a model before charging the ledger.
    ReleaseBeforeLedger,
    /// An asynchronous coordinator does not persist its buffer.
    LoseBuffer,
    /// An asynchronous coordinator keeps a buffer after committing it.
    BufferTwice,
    /// An asynchronous coordinator ignores staleness when weighting updates.
    FreshWeight,
    /// An asynchronous coordinator deletes model versions that are still in use.
    DropVersions,
    /// The coordinator draws new noise when it tries a round again.
    FreshNoise,
    /// The coordinator gives every sum of a round the same noise.
    NoiseOfTheRound,
    /// The coordinator samples new noise for the adaptive clipping count when it retries a round.
    FreshCount,
    /// The coordinator draws new noise on the metrics of a round when it tries it again.
    FreshMetrics,
    /// The coordinator stores the new clipping norm before charging the round to the ledger.
    NormBeforeLedger,
    /// The coordinator restarts the correlated noise sequence after a crash.
    StreamFromStart,
    /// The coordinator forgets how often workers took part when it restarts.
    ForgetParticipations,
    /// The coordinator releases sums of too few noise shares.
    FewShares,
    /// The coordinator does not rewrite its store after a failed sync.
    TrustFailedSync,
    /// The coordinator does not charge for releases that a restored ledger lacks.
    RefundRestored,
    /// A worker sends an upload without charging its ledger.
    OfferUnpaid,
    /// A worker retrains on every assignment, but charges its ledger only once per round.
    PayByRound,
    /// A worker appends to its ledger after a partially written entry.
    KeepHalfALine,
}

/// A planted defect and the invariants that detect it.
#[derive(Debug, Clone, Copy)]
pub struct PlantedDefect {
    /// The defect.
    pub mutation: Mutation,
    /// Description of the defect.
    pub about: &'static str,
    /// The fault profile that exposes it.
    pub profile: &'static str,
    /// Invariants that may find it first.
    pub caught_by: &'static [&'static str],
}

const fn trap(
    mutation: Mutation,
    about: &'static str,
    profile: &'static str,
    caught_by: &'static [&'static str],
) -> PlantedDefect {
    PlantedDefect { mutation, about, profile, caught_by }
}

/// Every mutation.
pub const PLANTED_DEFECTS: &[PlantedDefect] = &[
    trap(Mutation::CommitEarly, "client state kept without confirmation", "hostile", &["confirmed"]),
    trap(Mutation::UploadBeforeSave, "upload before the pending state is durable", "hostile", &["balance"]),
    trap(
        Mutation::UploadUnsaved,
        "a failed write of pending state ignored",
        "disks",
        &["balance", "nothing is lost"],
    ),
    trap(Mutation::TrainOnLostState, "lost client state replaced by zero", "disks", &["balance"]),
    trap(
        Mutation::SettleAnyRound,
        "pending state settled by another round",
        "silent",
        &["confirmed", "balance"],
    ),
    trap(Mutation::ForgetRetry, "a lost upload never sent again", "everybody", &["answered", "bounded"]),
    trap(Mutation::CountTwice, "double counting", "hostile", &["once"]),
    trap(Mutation::CountRejected, "a rejected update counted", "byzantine", &["once"]),
    trap(Mutation::SkipVetting, "vetting skipped", "byzantine", &["accepted"]),
    trap(Mutation::ArrivalOrder, "aggregate depends on the order of arrival", "hostile", &["aggregate"]),
    trap(Mutation::KeepUploads, "uploads of a given-up round kept", "hostile", &["once"]),
    trap(Mutation::ConfirmBeforeDisk, "commit announced before it is durable", "hostile", &["confirmed"]),
    trap(Mutation::AssignBeforeDisk, "round announced before it is durable", "hostile", &["announced"]),
    trap(Mutation::StaleRecord, "a late write undoes a commit", "hostile", &["balance", "monotone"]),
    trap(Mutation::SilentDuplicate, "a lost verdict not sent again", "silent", &["answered"]),
    trap(Mutation::ForgetNewcomers, "newcomers not counted in means", "hostile", &["balance"]),
    trap(Mutation::ForgetCounted, "a round closed without those it counted", "hostile", &["balance"]),
    trap(Mutation::NameOldVectors, "a round closed under the old vectors' names", "hostile", &["balance"]),
    trap(Mutation::IgnoreDeadline, "deadline ignored", "slow", &["armed"]),
    trap(Mutation::EarlyDeadline, "deadline too early", "slow", &["armed", "patient"]),
    trap(Mutation::ForgetQuarantine, "quarantine forgotten after a restart", "byzantine", &["quarantine"]),
    trap(Mutation::BlameEverybody, "an honest worker quarantined", "hostile", &["quarantine"]),
    trap(Mutation::LoseEvents, "events lost when the disk fails", "disks", &["log"]),
    trap(
        Mutation::TrustFailedSync,
        "a store trusted after a failed sync",
        "power",
        &["monotone", "nothing is lost", "balance", "confirmed", "log"],
    ),
    trap(Mutation::RefundRestored, "privacy given back by a restored backup", "restored", &["kept"]),
    trap(Mutation::ReleaseBeforeLedger, "a release that is not paid for", "private", &["paid"]),
    trap(Mutation::FreshNoise, "new noise on the same sum in a retry", "private", &["noise"]),
    trap(Mutation::NoiseOfTheRound, "the same noise on two different sums", "private", &["noise"]),
    trap(Mutation::FreshCount, "new noise on the same count in a retry", "private", &["noise"]),
    trap(Mutation::FreshMetrics, "new noise on the same metrics in a retry", "private", &["noise"]),
    trap(Mutation::NormBeforeLedger, "a norm that follows from what is not paid for", "private", &["norm"]),
    trap(Mutation::ReleaseBeforeLedger, "a run of DP-FTRL that is not paid for", "correlated", &["paid"]),
    trap(Mutation::FreshNoise, "noise of DP-FTRL that does not cancel", "correlated", &["noise"]),
    trap(Mutation::StreamFromStart, "noise of DP-FTRL that comes twice", "correlated", &["noise"]),
    trap(
        Mutation::ForgetParticipations,
        "a worker in more rounds than are paid for",
        "correlated",
        &["capped"],
    ),
    trap(Mutation::ReleaseBeforeLedger, "a sum of shares that is not paid for", "shares", &["paid"]),
    trap(Mutation::FewShares, "a sum with too little noise", "shares", &["enough"]),
    trap(Mutation::UploadBeforeSave, "a second noise on the same update", "shares", &["sealed"]),
    trap(Mutation::CountTwice, "a noise share counted twice", "shares", &["once"]),
    trap(Mutation::ReleaseBeforeLedger, "workers' noise that is not paid for", "ledgers", &["paid"]),
    trap(Mutation::OfferUnpaid, "an upload that its worker has not paid for", "ledgers", &["left"]),
    trap(Mutation::PayByRound, "two uploads of a round paid for once", "ledgers", &["left"]),
    trap(Mutation::KeepHalfALine, "a ledger that cannot be read after a crash", "ledgers", &["left"]),
    trap(Mutation::UploadBeforeSave, "a worker's noise drawn twice", "ledgers", &["sealed"]),
    trap(Mutation::LoseBuffer, "a buffer that does not survive", "buffered", &["told", "versions"]),
    trap(Mutation::BufferTwice, "a buffer committed twice", "buffered", &["counted", "versions"]),
    trap(Mutation::FreshWeight, "old updates counted like fresh ones", "buffered", &["aggregate"]),
    trap(Mutation::DropVersions, "models gone that are trained on", "buffered", &["announced", "versions"]),
    trap(Mutation::DeafToProgress, "slow taken for stuck", "slow", &["stragglers"]),
];

/// Maximum number of seeds to try for a defect.
const TRIES: u64 = 120;

/// Runs `algorithm` with the defect planted. Returns the first seed that violates an invariant, and that
/// invariant's name.
pub fn detect_defect(trap: &PlantedDefect, algorithm: &str) -> Option<(u64, &'static str)> {
    let profile = FaultProfile::named(trap.profile)?;
    (0..TRIES).find_map(|seed| {
        let schedule = Schedule { mutation: trap.mutation, ..profile.schedule(algorithm, seed) };
        Some((seed, run(&schedule).ok()?.violation?.invariant))
    })
}
