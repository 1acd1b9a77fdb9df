//! Measures the cost of gossip mixing without sockets, disks or training.
//!
//! All peers run as state machines in one process. The state machines and the bare mixing loops are both
//! compared with plain copies of the vectors that are sent. Mixing costs at least three such copies: each
//! share is read and written twice, and its source and destination vectors are read and written too.

use crate::ModelSize;
use causes::CommandError;
use gossip::{
    kernel::Slices,
    machine::{Envelope, Member, Membership, PeerAction, PeerEvent, PeerMachine},
};
use serde_json::{Value, json};
use spec::{MixingSpec, RunSpec};
use std::{collections::VecDeque, hint::black_box, time::Instant};

/// Number of warm-up rounds, which are not measured.
const WARM_UP_ROUNDS: u64 = 2;

/// Federation that the mixing benchmark simulates.
#[derive(Debug, Clone)]
pub struct MixingOptions {
    /// Number of model parameters.
    pub parameters: ModelSize,
    /// Name of the communication topology.
    pub topology: String,
    /// Name of the gossip algorithm.
    pub algorithm: String,
    /// Number of rounds to measure.
    pub rounds: u64,
}

/// Measures one number of peers and returns the result as a JSON object.
pub fn measure(options: &MixingOptions, peers: u16) -> Result<Value, CommandError> {
    let run = format!(
        "name='bench'\nmode='decentralised'\nrounds={}\n[model]\nkind='flat'\nparameters={}\n[data]\nname='none'\n\
         [algorithm]\nkind='{}'\n[topology]\nkind='{}'\nnodes={peers}\n",
        options.rounds + WARM_UP_ROUNDS,
        options.parameters.get(),
        options.algorithm,
        options.topology
    );
    let mixing = RunSpec::from_toml(&run).and_then(|spec| spec.mixing()).map_err(CommandError::usage)?;
    if mixing.compressor.is_some() {
        return Err(CommandError::usage(format!(
            "--algorithm {}: this benchmark does not cover compression; use `bench gossip`",
            options.algorithm
        )));
    }
    let length = options.parameters.get() as usize;
    let mut network = Network::new(&mixing, length)?;
    let mut seconds = Vec::new();
    let mut sent = 0;
    for round in 0..options.rounds + WARM_UP_ROUNDS {
        let (spent, bytes) = network.round(round)?;
        if round >= WARM_UP_ROUNDS {
            seconds.push(spent);
            sent = bytes;
        }
    }
    seconds.sort_by(f64::total_cmp);
    let median = seconds[seconds.len() / 2];
    drop(network);
    let times = (sent / (4 * length as u64)).max(1);
    let (copy, kernel) = time_loops(times, length);
    Ok(json!({
        "peers": peers, "parameters": length, "topology": options.topology, "algorithm": options.algorithm,
        "rounds": options.rounds, "seconds": median, "seconds_each": median / f64::from(peers),
        "bytes_each": sent as f64 / f64::from(peers), "copy_seconds": copy, "ratio": median / copy,
        "kernel_seconds": kernel, "kernel_ratio": kernel / (3.0 * copy),
    }))
}

/// All peers and the messages in transit between them.
struct Network {
    nodes: Vec<PeerMachine<f32>>,
    mail: VecDeque<Envelope<f32>>,
    sent: u64,
}

impl Network {
    fn new(mixing: &MixingSpec, length: usize) -> Result<Self, CommandError> {
        let members = Membership::new((0..mixing.nodes as u64).map(|id| Member { id, incarnation: 0 }));
        let node = |member: Member| {
            let model: Vec<f32> = (0..length).map(|k| ((k as u64 + member.id) % 113) as f32 * 0.01).collect();
            PeerMachine::begin(mixing.config.clone(), member, members.clone(), 0, model)
        };
        let nodes: Result<Vec<_>, _> = members.live().into_iter().map(node).collect();
        Ok(Self { nodes: nodes.map_err(CommandError::internal)?, mail: VecDeque::new(), sent: 0 })
    }

    /// Runs one round. Returns the seconds spent in the state machines and the number of vector bytes sent.
    fn round(&mut self, round: u64) -> Result<(f64, u64), CommandError> {
        self.sent = 0;
        let mut spent = 0.0;
        for id in 0..self.nodes.len() {
            let Some(request) = self.nodes[id].train_request() else { continue };
            let change = vec![1e-3; request.model.len()];
            spent +=
                self.handle(id, PeerEvent::Trained { round, done: request.answer(change, 0.1, 1, None) });
        }
        while let Some(envelope) = self.mail.pop_front() {
            spent += self.handle(envelope.to.id as usize, PeerEvent::Received(envelope));
        }
        if self.nodes.iter().all(|node| node.round() == round + 1) {
            Ok((spent, self.sent))
        } else {
            Err(CommandError::internal("the round did not finish although no message was lost"))
        }
    }

    fn handle(&mut self, id: usize, event: PeerEvent<f32>) -> f64 {
        let started = Instant::now();
        let actions = self.nodes[id].handle(event, 0);
        let spent = started.elapsed().as_secs_f64();
        for action in actions {
            if let PeerAction::Send(envelope) = action {
                let (_, payload) = proto::peers::write(&envelope);
                self.sent += payload.map_or(0, |payload| 4 * payload.len() as u64);
                self.mail.push_back(envelope);
            }
        }
        spent
    }
}

/// Size in bytes of the source and of the destination of a copy, chosen to exceed any cache.
const BEYOND: u64 = 256 << 20;

/// Returns the seconds to copy `times` vectors, and the seconds to split off and add `times` shares.
///
/// The two are timed alternately over the same memory, which is too large for the cache. Each result is the
/// best of three.
fn time_loops(times: u64, length: usize) -> (f64, f64) {
    let pairs = (BEYOND / (4 * length as u64)).clamp(2, times.max(2)) as usize;
    let mut x = vec![vec![1.0_f32; length]; pairs];
    let mut shares: Vec<[(f32, Vec<f32>); 1]> = (0..pairs).map(|_| [(0.5, vec![0.0; length])]).collect();
    let mut copy = f64::INFINITY;
    let mut kernel = f64::INFINITY;
    let each = || (0..times as usize).map(|k| k % pairs);
    for _ in 0..3 {
        let started = Instant::now();
        for k in each() {
            shares[k][0].1.copy_from_slice(black_box(&x[k]));
            black_box(&mut shares[k][0].1);
        }
        copy = started.elapsed().as_secs_f64().min(copy);
        let started = Instant::now();
        for k in each() {
            f32::split(black_box(&mut x[k]), &mut shares[k]);
        }
        for k in each() {
            f32::add_all(black_box(&mut x[(k + 1) % pairs]), &[&shares[k][0].1]);
        }
        kernel = started.elapsed().as_secs_f64().min(kernel);
    }
    (copy, kernel)
}
