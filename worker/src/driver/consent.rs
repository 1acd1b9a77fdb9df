//! The task that answers offers of runs and watches for the owner's decisions. It is separate from the jobs, so that
//! neither waits for the other.

use super::TaggedEvent;
use crate::session::SessionEvent;
use site::{
    Config,
    consent::{self, ConsentEvent, ConsentWork, RunOffers},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    task::{JoinSet, spawn_blocking},
    time::{Instant, MissedTickBehavior, interval},
};

/// Capacity of the queue of consent work.
const QUEUE: usize = 512;
/// How often the state directory is checked for new decisions.
const POLL: Duration = Duration::from_millis(250);
/// Time allowed for a coordinator to repeat the offers of all its active runs in a new session.
const OFFERS_DUE: Duration = Duration::from_secs(30);

/// Starts the task if the owner requires approval or a signature. It ends when the sender is dropped.
pub(super) fn start(
    config: &Arc<Config>,
    hook: super::hook::RunHook,
    events: &mpsc::Sender<TaggedEvent>,
    tasks: &mut JoinSet<()>,
) -> Option<mpsc::Sender<ConsentWork>> {
    consent::is_required(config).then(|| {
        let (sender, queue) = mpsc::channel(QUEUE);
        tasks.spawn(serve(Arc::clone(config), hook, queue, events.clone()));
        sender
    })
}

async fn serve(
    config: Arc<Config>,
    hook: super::hook::RunHook,
    mut queue: mpsc::Receiver<ConsentWork>,
    events: mpsc::Sender<TaggedEvent>,
) {
    let mut offers = RunOffers::new(Arc::clone(&config));
    let mut poll = interval(POLL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut prune_at = None;
    loop {
        let work = tokio::select! {
            biased;
            _ = poll.tick() => None,
            work = queue.recv() => match work {
                Some(work) => Some(work),
                None => return,
            },
        };
        if work == Some(ConsentWork::Connected) {
            prune_at = Some(Instant::now() + OFFERS_DUE);
        }
        let is_prune_due = prune_at.take_if(|at| queue.is_empty() && *at <= Instant::now()).is_some();
        let (config, hook) = (Arc::clone(&config), hook.clone());
        let step = spawn_blocking(move || {
            let due = match work {
                Some(work) => offers.handle(work),
                None => offers.poll(),
            };
            for event in &due {
                if let ConsentEvent::Answered(answer) = event
                    && answer.state() == proto::v1::ApprovalState::Pending
                {
                    hook.approval_pending(&config, &answer.run);
                }
            }
            if is_prune_due && let Err(error) = offers.prune() {
                tracing::warn!(%error, "requests of ended runs cannot be removed");
            }
            (offers, due.into_iter().map(session_event).collect::<Vec<_>>())
        });
        let due;
        (offers, due) = match step.await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        };
        for event in due {
            let _ = events.send((None, event)).await;
        }
    }
}

fn session_event(event: ConsentEvent) -> SessionEvent {
    match event {
        ConsentEvent::Answered(answer) => SessionEvent::Answered(answer),
        ConsentEvent::Withdrawn(run) => SessionEvent::Withdrawn(run),
        ConsentEvent::Reconnect(why) => SessionEvent::Lost(why),
    }
}
