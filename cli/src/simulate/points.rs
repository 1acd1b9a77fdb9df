//! The points of a sweep: one after the other or side by side, until all are done or time is up. One that fails does not
//! keep the others from running.

use super::{
    Args, Library,
    claims::{ClaimState, Claimant},
    data::Loaded,
    own, point,
    sweep::{Point, Sweep},
    turns::Turns,
};
use crate::{
    exit::{Code, Failure},
    life, output,
};
use engine::cuda::Placement;
use serde_json::Value;
use simulation::training::Stop;
use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// Outcome of the points.
pub(super) struct Outcome {
    /// Folders of those that are finished, in the sweep's order.
    pub(super) folders: Vec<PathBuf>,
    /// Points that are not finished: time was up, or a signal came.
    pub(super) left: usize,
    /// Points that other processes run.
    pub(super) elsewhere: usize,
    /// Points that failed while this process ran, here or in another one, and why.
    pub(super) failed: Vec<(String, Failure)>,
    /// The signal that came, if one did.
    pub(super) interrupted: Option<&'static str>,
}

struct Work<'a> {
    points: &'a [Point],
    /// Order in which they are run.
    order: Vec<usize>,
    args: &'a Args,
    placement: &'a Placement,
    stop: Stop,
    claimant: Claimant,
    turns: Mutex<Turns>,
    library: Mutex<Library>,
    done: Mutex<Done<'a>>,
}

struct Done<'a> {
    finished: Vec<usize>,
    failed: Vec<(usize, Failure)>,
    /// Failure that ends the whole sweep.
    failure: Option<Failure>,
    report: &'a mut (dyn FnMut(&Value) -> Result<(), Failure> + Send),
}

/// Outcome of an attempt to run a point.
enum Attempt {
    Finished(Value),
    /// Another process runs the point.
    Elsewhere,
    /// Another process ran it, and is watched.
    Silent,
}

/// Runs every point; `report` hears of each that is finished.
///
/// # Errors
/// The failure of the only point, or the first one that concerns all: what is printed or written cannot be. Points that
/// run beside it stop at their next round.
pub(super) fn run(
    sweep: &Sweep,
    args: &Args,
    placement: &Placement,
    report: &mut (dyn FnMut(&Value) -> Result<(), Failure> + Send),
) -> Result<Outcome, Failure> {
    let deadline = args.time_limit.and_then(|limit| Instant::now().checked_add(limit));
    let chosen = sweep.chosen(&args.only)?;
    let total = chosen.len();
    let stop = Stop::at(deadline);
    let shared = (sweep.points.len() > 1).then_some(args.out.as_path());
    let work = Work {
        points: &sweep.points,
        order: sweep.order(),
        args,
        placement,
        claimant: Claimant::new(shared, stop.clone()),
        stop,
        turns: Mutex::new(Turns::new(chosen.into_iter())),
        library: Mutex::new(Library::new(&args.data, args.examples, args.reading.keys()?)),
        done: Mutex::new(Done { finished: Vec::new(), failed: Vec::new(), failure: None, report }),
    };
    let interrupted = Arc::new(OnceLock::new());
    let stop = work.stop.clone();
    let told = Arc::clone(&interrupted);
    life::on_signal(move |why| {
        output::note(format!("{why}: stopping after the round that runs; once more: at once"));
        let _ = told.set(why);
        stop.say();
    })?;
    let lanes = work.lanes();
    thread::scope(|scope| {
        for _ in 1..lanes {
            scope.spawn(|| work.go());
        }
        work.go();
    });
    let elsewhere = work.turns().others();
    let Done { mut finished, mut failed, failure, .. } =
        work.done.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(failure) = failure {
        return Err(failure);
    }
    finished.sort_unstable();
    failed.sort_unstable_by_key(|(at, _)| *at);
    let left = total - finished.len() - failed.len() - elsewhere;
    let failed = failed.into_iter().map(|(at, why)| (sweep.points[at].name.clone(), why)).collect();
    let folders = finished.into_iter().map(|at| args.folder(&sweep.points, at)).collect();
    Ok(Outcome { folders, left, elsewhere, failed, interrupted: interrupted.get().copied() })
}

impl Work<'_> {
    fn lanes(&self) -> usize {
        let is_one = own::is_shared(self.points, self.args) || self.args.asked.has_budget();
        let most = if is_one { 1 } else { self.points.len().max(1) };
        usize::from(self.args.parallel).clamp(1, most)
    }

    fn go(&self) {
        loop {
            if self.stop.is_due() {
                return;
            }
            let Some(place) = self.turns().next() else { return };
            let attempt = match self.attempt(place) {
                Ok(Attempt::Elsewhere) => {
                    self.turns().is_elsewhere(place);
                    continue;
                }
                Ok(Attempt::Silent) => {
                    self.turns().is_silent(place);
                    continue;
                }
                Ok(Attempt::Finished(summary)) => Ok(summary),
                Err(failure) => Err(failure),
            };
            let at = self.order[place];
            let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
            let fatal = match attempt {
                Ok(summary) => (done.report)(&summary).map(|()| done.finished.push(at)).err(),
                // The point is counted among those that are not finished.
                Err(failure) if failure.code == Code::Unfinished => None,
                Err(failure) if failure.code == Code::Create || !self.is_sweep() => Some(failure),
                Err(failure) => {
                    output::note(format!("{} failed: {failure}", self.points[at].name));
                    done.failed.push((at, failure));
                    None
                }
            };
            if let Some(failure) = fatal {
                self.stop.say();
                done.failure.get_or_insert(failure);
                return;
            }
        }
    }

    fn is_sweep(&self) -> bool {
        self.points.len() > 1
    }

    fn turns(&self) -> MutexGuard<'_, Turns> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a point, or what is missing of it, unless another process does.
    fn attempt(&self, place: usize) -> Result<Attempt, Failure> {
        let folder = self.args.folder(self.points, self.order[place]);
        if folder.join(point::SUMMARY).exists() {
            return self.one(place).map(Attempt::Finished);
        }
        let claim = match self.claimant.take(&folder).map_err(|error| point::unwritable(&folder, &error))? {
            Ok(claim) => claim,
            Err(ClaimState::Silent(_)) => return Ok(Attempt::Silent),
            Err(ClaimState::Failed { why, .. }) => return Err(Failure::new(Code::Failed, why)),
            Err(ClaimState::Taken(holder)) if !self.is_sweep() => {
                let text = format!(
                    "{}: {holder} simulates here; wait until it has ended, or choose another --out",
                    folder.display()
                );
                return Err(Failure::new(Code::Create, text));
            }
            Err(_) => return Ok(Attempt::Elsewhere),
        };
        let run = self.one(place);
        let code = run.as_ref().err().map(|failure| failure.code);
        if code != Some(Code::Unfinished) {
            self.turns().has_ended();
        }
        match &run {
            Ok(_) => claim.remove(),
            Err(failure) => {
                // Other processes on a sweep need to know what failed, even if it was before anything was written.
                let is_news = self.is_sweep() && failure.code != Code::Unfinished;
                let cannot_begin = failure.code == Code::Create && !point::is_unfinished(&folder);
                if cannot_begin || (!is_news && point::is_unused(&folder)) {
                    claim.remove();
                    let _ = std::fs::remove_dir(&folder);
                } else if matches!(failure.code, Code::Unfinished | Code::Create) {
                    claim.give_back("");
                } else {
                    claim.give_back(&failure.message);
                }
            }
        }
        run.map(Attempt::Finished)
    }

    fn one(&self, place: usize) -> Result<Value, Failure> {
        let at = self.order[place];
        let point = &self.points[at];
        let args = self.args;
        let many = self.points.len() > 1;
        if many && !args.json {
            output::note(format!("{}/{}: {}", place + 1, self.points.len(), point.name));
        }
        let data = if point.spec.external().is_some() {
            own::open(point, args)?
        } else {
            let loaded = self.library.lock().unwrap_or_else(PoisonError::into_inner).load(&point.spec)?;
            let Loaded { train, test, digest } = loaded;
            let clients = point.clients_of(&train)?;
            let is_new = point::is_unused(&args.folder(self.points, at));
            let answers = args.asked.of_simulation(&point.spec, clients, is_new)?;
            point::Examples { train, test, clients, digest, own: None, answers }
        };
        let how = point::How {
            threads: (args.threads() / self.lanes()).max(1),
            placement: self.placement.clone(),
            checkpoint: Duration::from_secs(args.checkpoint),
            memory: args.state_memory.saturating_mul(1_000_000) / self.lanes() as u64,
            quiet: args.json || self.lanes() > 1,
            reproducible_noise: args.reproducible_noise,
            stop: self.stop.clone(),
        };
        point::run(point, &args.folder(self.points, at), data, &how)
    }
}
