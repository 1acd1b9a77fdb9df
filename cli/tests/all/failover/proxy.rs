//! A proxy between the coordinators and their stores, which holds a leader at one step of a round's commit.
//!
//! Held bytes are delivered late, even if their sender has died, as a slow network would deliver them.

use std::{
    collections::VecDeque,
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Instant,
};

/// A request, recognised by the texts that it contains, or the reply to it.
#[derive(Debug, Clone, Copy)]
pub(super) enum CommitStep {
    Request(&'static [&'static str]),
    Reply(&'static [&'static str]),
}

const TAKEOVER: &[&str] = &["UPDATE lease SET epoch"];
pub(super) const UPLOAD: &[&str] = &["PUT /", "/objects/"];
pub(super) const COMMIT: &[&str] = &["commit_records", "manifests", "round_committed"];
pub(super) const MARK: &[&str] = &["PUT /", "/marks/"];
pub(super) const DELETION: &[&str] = &["DELETE /", "/objects/"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Standby,
    Elected,
    /// The coordinator has sent a round's commit, so the next planned step will hold it.
    Training,
    Held,
}

#[derive(Default)]
struct ProxyState {
    plan: VecDeque<CommitStep>,
    stages: [Stage; 2],
    /// The held coordinators that the test has not seen yet.
    held: VecDeque<usize>,
    connections: Vec<TcpStream>,
    /// Connections to this port that were opened before this time carry nothing any more.
    silenced: Option<(u16, Instant)>,
}

#[derive(Default)]
pub(super) struct StoreProxy {
    state: Mutex<ProxyState>,
    released: Condvar,
}

impl StoreProxy {
    /// Forwards a coordinator's connections to a server's port. Returns the port that the coordinator must use.
    pub(super) fn listen(self: &Arc<Self>, coordinator: usize, server: u16) -> u16 {
        let (listener, proxy) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::clone(self));
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(("127.0.0.1", server)) else { continue };
                proxy.state.lock().unwrap().connections.push(client.try_clone().unwrap());
                let proxy = Arc::clone(&proxy);
                thread::spawn(move || proxy.forward(coordinator, &client, &server));
            }
        });
        port
    }

    fn forward(&self, coordinator: usize, client: &TcpStream, server: &TcpStream) {
        let (holds_reply, opened) = (AtomicBool::new(false), Instant::now());
        let port = server.peer_addr().map_or(0, |address| address.port());
        thread::scope(|scope| {
            scope.spawn(|| copy(server, client, |_| self.pass(coordinator, holds_reply.swap(false, SeqCst))));
            copy(client, server, |bytes| {
                let is_silent =
                    |state: &mut ProxyState| state.silenced.is_some_and(|(of, at)| of == port && opened < at);
                drop(self.released.wait_while(self.state.lock().unwrap(), is_silent).unwrap());
                let step = self.take_step(coordinator, &String::from_utf8_lossy(bytes));
                holds_reply.fetch_or(matches!(step, Some(CommitStep::Reply(_))), SeqCst);
                self.pass(coordinator, matches!(step, Some(CommitStep::Request(_))));
            });
        });
    }

    /// Returns the next planned step if this request belongs to it.
    fn take_step(&self, coordinator: usize, request: &str) -> Option<CommitStep> {
        let is = |texts: &[&str]| texts.iter().all(|text| request.contains(text));
        let state = &mut *self.state.lock().unwrap();
        let stage = &mut state.stages[coordinator];
        match (*stage, state.plan.front()) {
            (Stage::Standby, _) if is(TAKEOVER) => *stage = Stage::Elected,
            (Stage::Elected, _) if is(COMMIT) => *stage = Stage::Training,
            (Stage::Training, Some(CommitStep::Request(texts) | CommitStep::Reply(texts))) if is(texts) => {
                // Each term gets one fault.
                *stage = Stage::Standby;
                return state.plan.pop_front();
            }
            _ => {}
        }
        None
    }

    /// Blocks while the coordinator is held.
    fn pass(&self, coordinator: usize, starts_hold: bool) {
        let mut state = self.state.lock().unwrap();
        if starts_hold {
            state.stages[coordinator] = Stage::Held;
            state.held.push_back(coordinator);
        }
        drop(self.released.wait_while(state, |state| state.stages[coordinator] == Stage::Held).unwrap());
    }

    pub(super) fn plan(&self, steps: &[CommitStep]) {
        self.state.lock().unwrap().plan.extend(steps);
    }

    pub(super) fn take_held(&self) -> Option<usize> {
        self.state.lock().unwrap().held.pop_front()
    }

    pub(super) fn stage(&self, coordinator: usize) -> Stage {
        self.state.lock().unwrap().stages[coordinator]
    }

    pub(super) fn release(&self, coordinator: usize, stage: Stage) {
        self.state.lock().unwrap().stages[coordinator] = stage;
        self.released.notify_all();
    }

    /// Drops the traffic of the open connections to a server, as a firewall does that has forgotten them.
    pub(super) fn silence(&self, server: u16) {
        self.state.lock().unwrap().silenced = Some((server, Instant::now()));
    }

    /// Closes the coordinators' connections, so that held replies are lost.
    pub(super) fn disconnect(&self) {
        for connection in self.state.lock().unwrap().connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn copy(mut from: &TcpStream, mut to: &TcpStream, inspect: impl Fn(&[u8])) {
    let mut buffer = vec![0; 1 << 18];
    let _ = to.set_nodelay(true);
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        inspect(&buffer[..length]);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
