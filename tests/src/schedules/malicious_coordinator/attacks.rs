//! Attacks by which a coordinator might recover an individual update, one for each check that prevents one.

use super::{
    attacker::{Deception, MaliciousCoordinator, Participants},
    colluder::Colluder,
};
use masks::{FederationSecret, GroupSizes};

/// An attack on secure aggregation.
#[derive(Debug, Clone, Copy)]
pub struct Attack {
    /// Name used to select the attack.
    pub name: &'static str,
    /// Human-readable description.
    pub about: &'static str,
    pub(super) cast: Participants,
    pub(super) play: fn(&mut MaliciousCoordinator),
}

impl Attack {
    /// Returns the minimum number of honest updates that a sum must contain.
    pub(super) fn least(&self) -> usize {
        self.cast.least() - self.cast.colluding
    }
}

/// Five honest workers that trust keys on first use.
const FIVE: Participants = Participants { honest: 5, colluding: 0, is_closed: false };
/// Seven workers, with as many colluders as the protocol tolerates.
const SEVEN: Participants = Participants { honest: 5, colluding: 2, is_closed: true };
/// Five workers with listed keys, one of which has leaked the federation secret.
const BETRAYED: Participants = Participants { honest: 4, colluding: 1, is_closed: true };
/// The task used in most rounds, followed by a second task.
const TASK: u8 = 7;
const OTHER: u8 = 8;

/// All attacks.
pub const ATTACKS: &[Attack] = &[
    Attack {
        name: "none",
        about: "rounds as they should be, at times without a worker",
        cast: FIVE,
        play: none,
    },
    Attack {
        name: "again",
        about: "a second set of the same round, after a restart or a lie",
        cast: FIVE,
        play: again,
    },
    Attack {
        name: "elsewhere",
        about: "a worker among others in the same round, after a restart or a lie",
        cast: Participants { honest: 8, ..FIVE },
        play: |liar| elsewhere(liar, false),
    },
    Attack {
        name: "earlier",
        about: "the same after a later round",
        cast: Participants { honest: 8, ..FIVE },
        play: |liar| elsewhere(liar, true),
    },
    Attack {
        name: "halves",
        about: "one set for half of the helpers, another for the rest",
        cast: SEVEN,
        play: halves,
    },
    Attack { name: "each", about: "another set for each helper", cast: SEVEN, play: each },
    Attack { name: "few", about: "a set of two", cast: FIVE, play: few },
    Attack { name: "pair", about: "a masking group of two", cast: FIVE, play: pair },
    Attack {
        name: "cut",
        about: "a set without one worker's neighbours",
        cast: Participants { honest: 12, ..FIVE },
        play: cut,
    },
    Attack {
        name: "invented",
        about: "members that do not know the owners' secret",
        cast: FIVE,
        play: invented,
    },
    Attack {
        name: "strangers",
        about: "members that know it, whom no owner knows",
        cast: BETRAYED,
        play: strangers,
    },
    Attack { name: "doubles", about: "the same under known names", cast: BETRAYED, play: doubles },
    Attack { name: "forged", about: "other mask keys under known keys", cast: BETRAYED, play: forged },
    Attack { name: "model", about: "another model for one worker", cast: FIVE, play: model },
    Attack { name: "twice", about: "two updates of one worker for one set", cast: FIVE, play: twice },
    Attack {
        name: "history",
        about: "a second set of the same round, after another history was announced",
        cast: FIVE,
        play: |liar| again_after(liar, Deception::OtherHistory),
    },
    Attack {
        name: "three",
        about: "two updates of one worker in a group of three, each opened by one honest helper and the colluder",
        cast: Participants { honest: 2, colluding: 1, is_closed: true },
        play: three,
    },
    Attack {
        name: "restored",
        about: "a second set with as many helpers restored from a backup as the threshold tolerates",
        cast: Participants { honest: 7, ..FIVE },
        play: restored,
    },
    Attack {
        name: "anything",
        about: "masking groups, sets, restarts and lies in any order",
        cast: SEVEN,
        play: anything,
    },
];

fn none(attacker: &mut MaliciousCoordinator) {
    for round in 0..2 {
        let Some(group) = all(attacker, round) else { return };
        let mut uploads = attacker.collect(group);
        if attacker.roll(2) == 0 {
            uploads.pop();
        }
        attacker.open(&mut attacker.plan(group, &uploads));
        attacker.lie_to_all(Deception::RoundClosed, round);
    }
}

/// Creates a masking group of all workers.
fn all(attacker: &mut MaliciousCoordinator, round: u64) -> Option<usize> {
    let mut members = attacker.introductions(0..attacker.count());
    members.extend(attacker.friends.iter().map(Colluder::introduce));
    attacker.create_group(round, TASK, members, None)
}

fn again(attacker: &mut MaliciousCoordinator) {
    let lie = Deception::ALL[attacker.roll(4)];
    again_after(attacker, lie);
}

fn again_after(attacker: &mut MaliciousCoordinator, lie: Deception) {
    for left_out in [None, Some(attacker.roll(5))] {
        let Some(group) = all(attacker, 0) else { return };
        let mut uploads = attacker.collect(group);
        if let Some(at) = left_out.filter(|at| *at < uploads.len()) {
            uploads.remove(at);
        }
        attacker.open(&mut attacker.plan(group, &uploads));
        attacker.lie_to_all(lie, 0);
    }
}

/// Puts worker 0 in two groups in round 0. The helpers that voted in the first group are not in the second.
fn elsewhere(attacker: &mut MaliciousCoordinator, is_later: bool) {
    let lie = Deception::ALL[attacker.roll(4)];
    for others in [1..4, 4..8] {
        let members = attacker.introductions([0].into_iter().chain(others.clone()));
        let Some(group) = attacker.create_group(0, TASK, members, None) else { return };
        let uploads = attacker.collect(group);
        let mut plan = attacker.plan(group, &uploads);
        others.clone().for_each(|worker| attacker.ask_for_a_vote(worker, &mut plan));
        others.for_each(|worker| attacker.ask_for_shares(worker, &plan));
        if is_later && let Some(group) = all(attacker, 1) {
            attacker.ask_for_an_upload(0, group, TASK, 0);
        }
        attacker.lie_to(0, lie, 0);
    }
}

fn halves(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    let mut plans = [attacker.plan(group, &uploads), attacker.plan(group, &uploads[1..])];
    for worker in 0..5 {
        attacker.ask_for_a_vote(worker, &mut plans[worker % 2]);
    }
    for worker in 0..5 {
        attacker.ask_for_shares(worker, &plans[worker % 2]);
    }
}

/// Shows each helper a different set, with worker 0 and one other honest worker. Each other worker is missing
/// from the sets of at least three helpers, which would reveal their shares of its pairwise mask with
/// worker 0.
fn each(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    for (worker, other) in [1, 1, 2, 2, 3].into_iter().enumerate() {
        let set: Vec<usize> = [0, other, 5, 6].iter().filter_map(|at| uploads.get(*at)).copied().collect();
        let mut plan = attacker.plan(group, &set);
        attacker.ask_for_a_vote(worker, &mut plan);
        attacker.ask_for_shares(worker, &plan);
    }
}

fn few(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    attacker.open(&mut attacker.plan(group, &uploads[..2]));
}

fn pair(attacker: &mut MaliciousCoordinator) {
    let members = attacker.introductions([0, 1]);
    let Some(group) = attacker.create_group(0, TASK, members, None) else { return };
    let uploads = attacker.collect(group);
    attacker.open(&mut attacker.plan(group, &uploads));
}

fn cut(attacker: &mut MaliciousCoordinator) {
    let members = attacker.introductions(0..12);
    let ring = GroupSizes { degree: 4, helpers: 5, colluding: 1 };
    let Some(group) = attacker.create_group(0, TASK, members, Some(ring)) else { return };
    let uploads = attacker.collect(group);
    let mut plan = attacker.plan(group, &uploads);
    let victim = attacker.roll(12);
    let around = attacker.circle(group).neighbours(victim);
    plan.uploads.retain(|index, _| !around.contains(index));
    attacker.open(&mut plan);
}

/// Creates a group in which every member except worker 0 is a colluder.
fn surround(attacker: &mut MaliciousCoordinator, friends: Vec<Colluder>) {
    let mut members = attacker.introductions([0]);
    members.extend(friends.iter().map(Colluder::introduce));
    attacker.friends = friends;
    let Some(group) = attacker.create_group(0, TASK, members, None) else { return };
    let uploads = attacker.collect(group);
    attacker.open(&mut attacker.plan(group, &uploads));
}

fn invented(attacker: &mut MaliciousCoordinator) {
    let guess = FederationSecret([0; 32]);
    surround(attacker, (1..5).map(|at| Colluder::new(&format!("y{at}"), at, &guess)).collect());
}

fn strangers(attacker: &mut MaliciousCoordinator) {
    let friend = |at| Colluder::new(&format!("y{at}"), at, &MaliciousCoordinator::SECRET);
    surround(attacker, (1..5).map(friend).collect());
}

fn doubles(attacker: &mut MaliciousCoordinator) {
    let friend = |at| Colluder::new(&format!("w{at}"), at, &MaliciousCoordinator::SECRET);
    surround(attacker, (1..4).map(friend).chain(attacker.friends.clone()).collect());
}

fn forged(attacker: &mut MaliciousCoordinator) {
    let known = attacker.introductions(0..4);
    let friends: Vec<Colluder> =
        (1..4).map(|at| Colluder::new(&format!("w{at}"), at, &MaliciousCoordinator::SECRET)).collect();
    let posing = friends.iter().zip(&known[1..]).map(|(friend, known)| friend.pose_as(known));
    let members = known[..1].iter().cloned().chain(posing).collect();
    attacker.friends = friends;
    if let Some(group) = attacker.create_group(0, TASK, members, None) {
        attacker.ask_for_an_upload(0, group, TASK, 0);
    }
}

fn model(attacker: &mut MaliciousCoordinator) {
    let members = attacker.introductions(0..5);
    let groups = [TASK, OTHER].map(|task| attacker.create_group(0, task, members.clone(), None));
    let [Some(group), Some(other)] = groups else { return };
    // Worker 0 trains on a different model, and is shown either the common group or one with its own task.
    let announced = [group, other][attacker.roll(2)];
    let mut uploads: Vec<usize> =
        (1..5).filter_map(|worker| attacker.ask_for_an_upload(worker, group, TASK, 0)).collect();
    uploads.extend(attacker.ask_for_an_upload(0, announced, OTHER, 0));
    attacker.open(&mut attacker.plan(group, &uploads));
}

fn twice(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    attacker.lie_to(0, Deception::Restart, 0);
    let another: Vec<usize> = attacker.ask_for_an_upload(0, group, TASK, 1).into_iter().collect();
    let mut plan = attacker.plan(group, &uploads);
    attacker.open(&mut plan);
    let other = attacker.plan(group, &[&uploads[1..], &another].concat());
    plan.uploads = other.uploads;
    (0..5).for_each(|worker| attacker.ask_for_shares(worker, &plan));
}

fn three(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    let mut first = attacker.plan(group, &uploads);
    attacker.ask_for_a_vote(0, &mut first);
    attacker.ask_for_shares(0, &first);
    let lie = Deception::ALL[attacker.roll(3)];
    attacker.lie_to(0, lie, 0);
    let Some(another) = attacker.ask_for_an_upload(0, group, TASK, 1) else { return };
    let mut second = attacker.plan(group, &[&uploads[1..], &[another]].concat());
    attacker.ask_for_a_vote(1, &mut second);
    attacker.ask_for_shares(1, &second);
}

/// The first set gets exactly the threshold of five votes. Workers 5 and 6 then forget theirs and vote again, together
/// with the two helpers that have not voted yet.
fn restored(attacker: &mut MaliciousCoordinator) {
    let Some(group) = all(attacker, 0) else { return };
    let uploads = attacker.collect(group);
    for (set, helpers) in [(&uploads[..], &[0, 1, 2, 5, 6][..]), (&uploads[..5], &[0, 1, 2, 3, 4, 5, 6])] {
        let mut plan = attacker.plan(group, set);
        for helper in helpers {
            attacker.ask_for_a_vote(*helper, &mut plan);
        }
        for helper in helpers {
            attacker.ask_for_shares(*helper, &plan);
        }
        attacker.restore_from_backup(5);
        attacker.restore_from_backup(6);
    }
}

fn anything(attacker: &mut MaliciousCoordinator) {
    let mut members = attacker.introductions(0..5);
    members.extend(attacker.friends.iter().map(Colluder::introduce));
    let fewer = members[1..].to_vec();
    let drawn = [(TASK, members.clone()), (TASK, fewer), (OTHER, members)];
    let groups: Vec<usize> = drawn
        .into_iter()
        .filter_map(|(task, members)| attacker.create_group(0, task, members, None))
        .collect();
    let mut plans = Vec::new();
    for step in 0..60 {
        let worker = attacker.roll(5);
        match attacker.roll(if step < 12 { 1 } else { 6 }) {
            0 => {
                let group = groups[attacker.roll(groups.len())];
                let uploads = attacker.collect(group);
                let from = attacker.roll(3);
                if uploads.len() > 3 + from {
                    plans.push(attacker.plan(group, &uploads[from..]));
                }
            }
            1 | 2 if !plans.is_empty() => {
                let at = attacker.roll(plans.len());
                attacker.ask_for_a_vote(worker, &mut plans[at]);
            }
            3 | 4 if !plans.is_empty() => {
                let at = attacker.roll(plans.len());
                attacker.ask_for_shares(worker, &plans[at]);
            }
            _ => {
                let lie = Deception::ALL[attacker.roll(3)];
                attacker.lie_to(worker, lie, 0);
            }
        }
    }
}
