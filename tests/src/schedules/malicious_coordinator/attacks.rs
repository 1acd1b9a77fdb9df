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

fn none(liar: &mut MaliciousCoordinator) {
    for round in 0..2 {
        let Some(circle) = all(liar, round) else { return };
        let mut uploads = liar.collect(circle);
        if liar.roll(2) == 0 {
            uploads.pop();
        }
        liar.open(&mut liar.plan(circle, &uploads));
        liar.lie_to_all(Deception::RoundClosed, round);
    }
}

/// Creates a masking group of all workers.
fn all(liar: &mut MaliciousCoordinator, round: u64) -> Option<usize> {
    let mut members = liar.introductions(0..liar.count());
    members.extend(liar.friends.iter().map(Colluder::introduce));
    liar.create_group(round, TASK, members, None)
}

fn again(liar: &mut MaliciousCoordinator) {
    let lie = Deception::ALL[liar.roll(4)];
    again_after(liar, lie);
}

fn again_after(liar: &mut MaliciousCoordinator, lie: Deception) {
    for left_out in [None, Some(liar.roll(5))] {
        let Some(circle) = all(liar, 0) else { return };
        let mut uploads = liar.collect(circle);
        if let Some(at) = left_out.filter(|at| *at < uploads.len()) {
            uploads.remove(at);
        }
        liar.open(&mut liar.plan(circle, &uploads));
        liar.lie_to_all(lie, 0);
    }
}

/// Puts worker 0 in two groups in round 0. The helpers that voted in the first group are not in the second.
fn elsewhere(liar: &mut MaliciousCoordinator, is_later: bool) {
    let lie = Deception::ALL[liar.roll(4)];
    for others in [1..4, 4..8] {
        let members = liar.introductions([0].into_iter().chain(others.clone()));
        let Some(circle) = liar.create_group(0, TASK, members, None) else { return };
        let uploads = liar.collect(circle);
        let mut plan = liar.plan(circle, &uploads);
        others.clone().for_each(|worker| liar.ask_for_a_vote(worker, &mut plan));
        others.for_each(|worker| liar.ask_for_shares(worker, &plan));
        if let Some(circle) = Some(1).filter(|_| is_later).and_then(|round| all(liar, round)) {
            liar.ask_for_an_upload(0, circle, TASK, 0);
        }
        liar.lie_to(0, lie, 0);
    }
}

fn halves(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    let mut plans = [liar.plan(circle, &uploads), liar.plan(circle, &uploads[1..])];
    for worker in 0..5 {
        liar.ask_for_a_vote(worker, &mut plans[worker % 2]);
    }
    for worker in 0..5 {
        liar.ask_for_shares(worker, &plans[worker % 2]);
    }
}

/// Shows each helper a different set, with worker 0 and one other honest worker. Each other worker is missing
/// from the sets of at least three helpers, which would reveal their shares of its pairwise mask with
/// worker 0.
fn each(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    for (worker, other) in [1, 1, 2, 2, 3].into_iter().enumerate() {
        let set: Vec<usize> = [0, other, 5, 6].iter().filter_map(|at| uploads.get(*at)).copied().collect();
        let mut plan = liar.plan(circle, &set);
        liar.ask_for_a_vote(worker, &mut plan);
        liar.ask_for_shares(worker, &plan);
    }
}

fn few(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    liar.open(&mut liar.plan(circle, &uploads[..2]));
}

fn pair(liar: &mut MaliciousCoordinator) {
    let members = liar.introductions([0, 1]);
    let Some(circle) = liar.create_group(0, TASK, members, None) else { return };
    let uploads = liar.collect(circle);
    liar.open(&mut liar.plan(circle, &uploads));
}

fn cut(liar: &mut MaliciousCoordinator) {
    let members = liar.introductions(0..12);
    let ring = GroupSizes { degree: 4, helpers: 5, colluding: 1 };
    let Some(circle) = liar.create_group(0, TASK, members, Some(ring)) else { return };
    let uploads = liar.collect(circle);
    let mut plan = liar.plan(circle, &uploads);
    let victim = liar.roll(12);
    let around = liar.circle(circle).neighbours(victim);
    plan.uploads.retain(|index, _| !around.contains(index));
    liar.open(&mut plan);
}

/// Creates a group in which every member except worker 0 is a colluder.
fn surround(liar: &mut MaliciousCoordinator, friends: Vec<Colluder>) {
    let mut members = liar.introductions([0]);
    members.extend(friends.iter().map(Colluder::introduce));
    liar.friends = friends;
    let Some(circle) = liar.create_group(0, TASK, members, None) else { return };
    let uploads = liar.collect(circle);
    liar.open(&mut liar.plan(circle, &uploads));
}

fn invented(liar: &mut MaliciousCoordinator) {
    let guess = FederationSecret([0; 32]);
    surround(liar, (1..5).map(|at| Colluder::new(&format!("y{at}"), at, &guess)).collect());
}

fn strangers(liar: &mut MaliciousCoordinator) {
    let friend = |at| Colluder::new(&format!("y{at}"), at, &MaliciousCoordinator::SECRET);
    surround(liar, (1..5).map(friend).collect());
}

fn doubles(liar: &mut MaliciousCoordinator) {
    let friend = |at| Colluder::new(&format!("w{at}"), at, &MaliciousCoordinator::SECRET);
    surround(liar, (1..4).map(friend).chain(liar.friends.clone()).collect());
}

fn forged(liar: &mut MaliciousCoordinator) {
    let known = liar.introductions(0..4);
    let friends: Vec<Colluder> =
        (1..4).map(|at| Colluder::new(&format!("w{at}"), at, &MaliciousCoordinator::SECRET)).collect();
    let posing = friends.iter().zip(&known[1..]).map(|(friend, known)| friend.pose_as(known));
    let members = known[..1].iter().cloned().chain(posing).collect();
    liar.friends = friends;
    if let Some(circle) = liar.create_group(0, TASK, members, None) {
        liar.ask_for_an_upload(0, circle, TASK, 0);
    }
}

fn model(liar: &mut MaliciousCoordinator) {
    let members = liar.introductions(0..5);
    let circles = [TASK, OTHER].map(|task| liar.create_group(0, task, members.clone(), None));
    let [Some(circle), Some(other)] = circles else { return };
    // Worker 0 trains on a different model, and is shown either the common group or one with its own task.
    let told = [circle, other][liar.roll(2)];
    let mut uploads: Vec<usize> =
        (1..5).filter_map(|worker| liar.ask_for_an_upload(worker, circle, TASK, 0)).collect();
    uploads.extend(liar.ask_for_an_upload(0, told, OTHER, 0));
    liar.open(&mut liar.plan(circle, &uploads));
}

fn twice(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    liar.lie_to(0, Deception::Restart, 0);
    let another: Vec<usize> = liar.ask_for_an_upload(0, circle, TASK, 1).into_iter().collect();
    let mut plan = liar.plan(circle, &uploads);
    liar.open(&mut plan);
    let other = liar.plan(circle, &[&uploads[1..], &another].concat());
    plan.uploads = other.uploads;
    (0..5).for_each(|worker| liar.ask_for_shares(worker, &plan));
}

fn three(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    let mut first = liar.plan(circle, &uploads);
    liar.ask_for_a_vote(0, &mut first);
    liar.ask_for_shares(0, &first);
    let lie = Deception::ALL[liar.roll(3)];
    liar.lie_to(0, lie, 0);
    let Some(another) = liar.ask_for_an_upload(0, circle, TASK, 1) else { return };
    let mut second = liar.plan(circle, &[&uploads[1..], &[another]].concat());
    liar.ask_for_a_vote(1, &mut second);
    liar.ask_for_shares(1, &second);
}

/// The first set gets exactly the threshold of five votes. Workers 5 and 6 then forget theirs and vote again, together
/// with the two helpers that have not voted yet.
fn restored(liar: &mut MaliciousCoordinator) {
    let Some(circle) = all(liar, 0) else { return };
    let uploads = liar.collect(circle);
    for (set, helpers) in [(&uploads[..], &[0, 1, 2, 5, 6][..]), (&uploads[..5], &[0, 1, 2, 3, 4, 5, 6])] {
        let mut plan = liar.plan(circle, set);
        for helper in helpers {
            liar.ask_for_a_vote(*helper, &mut plan);
        }
        for helper in helpers {
            liar.ask_for_shares(*helper, &plan);
        }
        liar.restore_from_backup(5);
        liar.restore_from_backup(6);
    }
}

fn anything(liar: &mut MaliciousCoordinator) {
    let mut members = liar.introductions(0..5);
    members.extend(liar.friends.iter().map(Colluder::introduce));
    let fewer = members[1..].to_vec();
    let drawn = [(TASK, members.clone()), (TASK, fewer), (OTHER, members)];
    let circles: Vec<usize> =
        drawn.into_iter().filter_map(|(task, members)| liar.create_group(0, task, members, None)).collect();
    let mut plans = Vec::new();
    for step in 0..60 {
        let worker = liar.roll(5);
        match liar.roll(if step < 12 { 1 } else { 6 }) {
            0 => {
                let circle = circles[liar.roll(circles.len())];
                let uploads = liar.collect(circle);
                let from = liar.roll(3);
                if uploads.len() > 3 + from {
                    plans.push(liar.plan(circle, &uploads[from..]));
                }
            }
            1 | 2 if !plans.is_empty() => {
                let at = liar.roll(plans.len());
                liar.ask_for_a_vote(worker, &mut plans[at]);
            }
            3 | 4 if !plans.is_empty() => {
                let at = liar.roll(plans.len());
                liar.ask_for_shares(worker, &plans[at]);
            }
            _ => {
                let lie = Deception::ALL[liar.roll(3)];
                liar.lie_to(worker, lie, 0);
            }
        }
    }
}
