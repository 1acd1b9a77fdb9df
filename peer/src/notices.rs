//! Notices: the state that each peer publishes about its runs, and its copy of the other peers' notices.
//!
//! A notice is a whole state and never a change, so lost and repeated exchanges are harmless. It is accepted only from
//! its author, over a connection that authenticates that name. Proposals, approvals, schema negotiation and the
//! agreement on the final model are all functions of the notices.

use super::{
    base_commit::BaseState,
    final_model::{RoundScores, Vote},
    host::PeerHost,
    net::ConnectionKind,
    schema_negotiation::SchemaState,
    sum::SumNotice,
    trainer_states::TrainerState,
};
use platform::sync::lock;
use proto::v1::PeerNotice;
use serde::{Deserialize, Serialize};
use spec::names::{RunId, WorkerName};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::Status;

/// Interval at which tasks look at the notices.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Interval between exchanges with one of up to eight peers, while this peer's notice is unchanged.
const INTERVAL: Duration = Duration::from_secs(2);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of contacts. Their names come from other peers.
const CONTACTS_MAX: usize = 4_096;

/// What one peer publishes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notice {
    /// The start time of the process, and the number of changes since.
    version: (u64, u64),
    pub(crate) runs: BTreeMap<RunId, RunStanding>,
    /// The run that the peer executes or waits for.
    pub(crate) current: RunId,
    /// The peer's part in that run. Only peers in the same run receive it.
    pub(crate) progress: RunProgress,
    /// Whether the peer waits for space on its disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_disk_full: bool,
}

/// A site's position on one run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunStanding {
    pub(crate) verdict: Verdict,
    /// The time at which this site proposed the run, if it did.
    pub(crate) proposed: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    Pending,
    Accepted,
    /// The reason does not depend on the site's records, unless its policy allows that.
    Refused(String),
    Finished,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunProgress {
    pub(crate) schema: SchemaState,
    /// The digest of the header of a `csv` data set that the run reads by position.
    pub(crate) csv_header: Option<String>,
    pub(crate) base: BaseState,
    pub(crate) has_started: bool,
    /// The number of sites that the notes of its schema cover.
    pub(crate) compared: usize,
    /// Whether it has joined after the negotiation, and offers a description of its data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) awaits_comparison: bool,
    pub(crate) vote: Vote,
    pub(crate) trainer: TrainerState,
    pub(crate) facts: Option<summary::SiteFacts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sum: Option<SumNotice>,
    pub(crate) round_scores: RoundScores,
}

impl Notice {
    /// Distinguishes the peer's processes.
    pub(crate) fn process(&self) -> u64 {
        self.version.0
    }

    pub(crate) fn verdict(&self, run: &RunId) -> Option<&Verdict> {
        self.runs.get(run).map(|standing| &standing.verdict)
    }
}

/// The result of the latest exchange with a peer.
#[derive(Debug, Clone)]
pub(crate) enum ContactState {
    Unknown,
    Known(Arc<Notice>),
    /// The peer speaks this other protocol version.
    OtherVersion(u32),
    Unreachable,
}

#[derive(Debug)]
struct Contact {
    address: String,
    state: ContactState,
    /// The latest notice, which outlasts the peer's process.
    last: Option<Arc<Notice>>,
}

/// This peer's notice and those of the others.
#[derive(Debug)]
pub(crate) struct NoticeBoard {
    name: String,
    own: watch::Sender<Notice>,
    contacts: Mutex<BTreeMap<String, Contact>>,
}

impl NoticeBoard {
    pub(crate) fn new(name: &str, started: u64, current: RunId) -> Self {
        let own = Notice {
            version: (started, 0),
            runs: BTreeMap::new(),
            current,
            progress: RunProgress::default(),
            is_disk_full: false,
        };
        Self { name: name.to_owned(), own: watch::Sender::new(own), contacts: Mutex::default() }
    }

    pub(crate) fn own(&self) -> Notice {
        self.own.borrow().clone()
    }

    /// Edits this peer's notice. A change is sent to the others at once.
    pub(crate) fn publish(&self, edit: impl FnOnce(&mut Notice)) {
        self.own.send_if_modified(|notice| {
            let before = notice.clone();
            edit(notice);
            let has_changed = *notice != before;
            notice.version.1 += u64::from(has_changed);
            has_changed
        });
    }

    /// Records a peer's address.
    fn introduce(&self, name: &str, address: String) {
        let mut contacts = lock(&self.contacts);
        let has_room = contacts.len() < CONTACTS_MAX;
        match contacts.get_mut(name) {
            Some(contact) => contact.address = address,
            None if has_room && name != self.name && name.parse::<WorkerName>().is_ok() => {
                contacts
                    .insert(name.to_owned(), Contact { address, state: ContactState::Unknown, last: None });
            }
            None => {}
        }
    }

    pub(crate) fn address_of(&self, name: &str) -> Option<String> {
        lock(&self.contacts).get(name).map(|contact| contact.address.clone())
    }

    pub(crate) fn state_of(&self, name: &str) -> ContactState {
        lock(&self.contacts).get(name).map_or(ContactState::Unknown, |contact| contact.state.clone())
    }

    /// Returns the last verdict on `run` that has arrived from a peer, even if it no longer answers.
    pub(crate) fn last_verdict(&self, name: &str, run: &RunId) -> Option<Verdict> {
        lock(&self.contacts).get(name)?.last.as_ref()?.verdict(run).cloned()
    }

    pub(crate) fn states(&self) -> BTreeMap<String, ContactState> {
        lock(&self.contacts).iter().map(|(name, contact)| (name.clone(), contact.state.clone())).collect()
    }

    /// Returns the notices of the other peers that answer.
    pub(crate) fn others(&self) -> BTreeMap<String, Arc<Notice>> {
        let known =
            |(name, state)| if let ContactState::Known(notice) = state { Some((name, notice)) } else { None };
        self.states().into_iter().filter_map(known).collect()
    }

    /// Returns the notices of the other peers that execute `run`.
    pub(crate) fn in_run(&self, run: &RunId) -> BTreeMap<String, Arc<Notice>> {
        let mut notices = self.others();
        notices.retain(|_, notice| {
            notice.current == *run
                && matches!(notice.verdict(run), Some(Verdict::Accepted | Verdict::Finished))
        });
        notices
    }

    /// Stores the notice of the authenticated peer `author`.
    pub(crate) fn receive(&self, author: &str, notice: &PeerNotice) -> Result<(), Status> {
        let notice: Notice = serde_json::from_str(&notice.json)
            .map_err(|error| Status::invalid_argument(format!("the notice is malformed: {error}")))?;
        if let Some(contact) = lock(&self.contacts).get_mut(author)
            && !matches!(&contact.state, ContactState::Known(old) if old.version.0 == notice.version.0 && old.version > notice.version)
        {
            contact.state = ContactState::Known(Arc::clone(contact.last.insert(Arc::new(notice))));
        }
        Ok(())
    }
}

/// Returns this peer's notice, without the parts that `recipient` may not see.
pub(crate) fn notice_for(host: &PeerHost, recipient: &str) -> PeerNotice {
    let mut notice = host.notices.own();
    let is_together = matches!(host.notices.state_of(recipient), ContactState::Known(theirs) if theirs.current == notice.current);
    match host.active().filter(|_| is_together) {
        None => notice.progress = RunProgress::default(),
        Some(active) if !active.shared.view().has_been_member(recipient) => {
            (notice.progress.vote, notice.progress.trainer, notice.progress.facts) = Default::default();
            notice.progress.round_scores = RoundScores::default();
        }
        Some(_) => {}
    }
    PeerNotice { json: serde_json::to_string(&notice).expect("a notice has string keys only") }
}

/// Exchanges notices with every peer that becomes known.
pub(crate) async fn exchange_forever(host: Arc<PeerHost>) {
    let mut tasks = JoinSet::new();
    let mut followed = BTreeSet::new();
    loop {
        // The failure detector may know a peer before its route has arrived.
        let detected = host.active().map_or_default(|active| active.shared.view().detected.clone());
        let detected = detected.into_iter().map(|(name, address)| (name, address.to_string()));
        for (name, address) in detected.chain(host.network.connections.members()).collect::<BTreeMap<_, _>>()
        {
            host.notices.introduce(&name, address);
        }
        for name in host.notices.states().into_keys().filter(|name| followed.insert(name.clone())) {
            tasks.spawn(follow(Arc::clone(&host), name));
        }
        sleep(TICK).await;
    }
}

async fn follow(host: Arc<PeerHost>, name: String) {
    let mut changes = host.notices.own.subscribe();
    loop {
        changes.mark_unchanged();
        if let Err(status) = exchange(&host, &name).await
            && let Some(contact) = lock(&host.notices.contacts).get_mut(&name)
        {
            let theirs = super::version::refusing_version(&status);
            if let Some(theirs) = theirs
                && !matches!(contact.state, ContactState::OtherVersion(_))
            {
                tracing::warn!(
                    "{}",
                    proto::version::mismatch(&format!("peer `{name}`"), theirs, "this peer")
                );
            }
            contact.state = theirs.map_or(ContactState::Unreachable, ContactState::OtherVersion);
        }
        let groups = lock(&host.notices.contacts).len().div_ceil(8);
        let _ = timeout(INTERVAL * groups as u32, changes.changed()).await;
    }
}

async fn exchange(host: &PeerHost, name: &str) -> Result<(), Status> {
    let mut client = host.client(name, ConnectionKind::Small).map_err(Status::unavailable)?;
    let reply = timeout(EXCHANGE_TIMEOUT, client.exchange_notices(notice_for(host, name))).await;
    host.notices.receive(name, reply.map_err(|_| Status::unavailable("no answer"))??.get_ref())
}
