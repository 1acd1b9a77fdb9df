//! Methods whose payload belongs to a link: compressed differences of public copies, and sums along a tree.
//!
//! **Compressed**: an exchange adds `q_j − q_i` to what this end knows of `x̂_j − x̂_i`, and the opposite at the
//! other end, exactly once. A difference that was not exchanged is not lost: the next payload of that link is
//! the sum of all since its last exchange. The weights come in when the round is closed, so that
//! `Σ_i Σ_j W_ij (x̂_j − x̂_i) = 0` whatever has arrived, and a change of the membership spoils nothing.
//!
//! **Relay**: the message to a neighbour is the own model and what the others sent last, with their number;
//! a message that does not arrive is replaced by the next.
//!
//! That takes d for each neighbour. The form with one sum over all neighbours needs less memory and cannot be
//! mended when weights change. Public copies are counted from the model that all start from; a node that
//! begins with another one owes the whole difference. An exchange that is used in rounds which the offerer
//! closed without it would move the sum of the models, so the offerer makes up for the rounds that it missed.
//!
//! Sums of another tree leave with as many rounds as it has hops, since messages replace each other; they are
//! dropped with each epoch all the same, and counts that exceed the nodes are scaled.
//!
//! While peers disagree on who takes part, the two ends of an edge may use other weights for a round, which
//! may move the sum of the models by `γ (W − W') (x̂_j − x̂_i)`.

use super::exchange::Ends;
use super::graph::Graph;
use super::link::{Link, Links, Owed};
use super::message::{Content, Payload, Transfer};
use super::{Config, Member, Method, State, Vector};
use crate::kernel::{Scalar, add, axpy};
use std::collections::BTreeSet;

/// A relayed sum of more models than this is none.
const MOST: f64 = 65_536.0;

impl<T: Scalar> Link<T> {
    /// One more difference for the peer, which has (or is owed) the whole copy: `all` where it is not zero.
    fn owe(&mut self, difference: &Payload<T>, all: Option<&Vector<T>>) {
        self.owed = Owed::This(match &self.owed {
            Owed::This(before) => sum(before, difference),
            Owed::Settled => difference.clone(),
            Owed::Untold => all.map_or_else(|| difference.clone(), |all| all.clone().into()),
        });
    }

    /// Notes the payloads that both ends gave each other in an exchange.
    pub(super) fn exchanged(&mut self, method: Method, mine: &Payload<T>, theirs: &Payload<T>) {
        if method == Method::Relay {
            self.got = theirs.values.clone();
            return;
        }
        if self.got.is_empty() {
            self.got = vec![T::default(); theirs.len()].into();
        }
        let got = self.got.edit();
        add(got, theirs);
        axpy(got, T::of(-1.0), mine);
    }

    /// An offer that the other end will never take: a difference is owed still.
    pub(super) fn owe_again(&mut self, method: Method, transfer: &Transfer<T>) {
        if let (Method::Compressed { .. }, Content::Offer { .. }) = (method, transfer.content) {
            let later = self.owed.take();
            let both = later.map_or_else(|| transfer.payload.clone(), |later| sum(&transfer.payload, &later));
            self.owed = Owed::This(both);
        }
    }
}

fn sum<T: Scalar>(a: &[T], b: &[T]) -> Payload<T> {
    a.iter().zip(b).map(|(a, b)| *a + *b).collect::<Vec<T>>().into()
}

/// Notes the difference for every neighbour, and for everybody who was told before. `all`: the whole copy.
pub(super) fn owe<T: Scalar>(
    links: &mut Links<T>,
    column: &[(Member, f64)],
    difference: &Payload<T>,
    all: Option<&Vector<T>>,
) {
    let neighbours: BTreeSet<u64> = column.iter().map(|(peer, _)| peer.id).collect();
    for link in links.values_mut() {
        if !matches!(link.owed, Owed::Untold) || neighbours.contains(&link.peer.id) {
            link.owe(difference, all);
        }
    }
}

/// Notes the message of this round for every neighbour.
pub(super) fn relay<T: Scalar>(state: &mut State<T>, column: &[(Member, f64)]) {
    let neighbours: Vec<u64> = column.iter().map(|(peer, _)| peer.id).collect();
    let got = |id: &u64| state.links.get(id).map(|link| &link.got).filter(|got| !got.is_empty());
    let mut messages = Vec::new();
    for to in &neighbours {
        let mut message = state.x.to_vec();
        message.push(T::of(1.0));
        neighbours.iter().filter(|other| *other != to).filter_map(got).for_each(|got| add(&mut message, got));
        messages.push((*to, Payload::from(message)));
    }
    for (to, message) in messages {
        state.link_mut(to, |link| link.owed = Owed::This(message));
    }
}

/// An exchange of a round that this node closed without knowing of it, by its deadline: the other end has
/// stepped by it since, and the sum of the models is kept only if this end does as well.
/// `missed` is the number of rounds closed since.
pub(super) fn make_up<T: Scalar>(
    x: &mut Vector<T>,
    config: &Config,
    missed: u64,
    weight: f64,
    ends: Ends<'_, T>,
) {
    let Method::Compressed { gamma } = config.method else { return };
    if config.in_step() && missed > 0 {
        let step = T::of(gamma * weight * missed as f64);
        axpy(x.edit(), step, ends.theirs);
        axpy(x.edit(), T::of(-1.0) * step, ends.mine);
    }
}

/// Whether a relayed sum says of how many models it is.
pub(super) fn counted<T: Scalar>(method: Method, payload: &[T]) -> bool {
    let count = payload.last().map_or(0.0, |count| count.wide());
    method != Method::Relay || ((1.0..=MOST).contains(&count) && count.trunc() == count)
}

/// Closes a round: the step towards the neighbours' copies, or the average of what was relayed.
pub(super) fn gather<T: Scalar>(state: &mut State<T>, method: Method, graph: &Graph) {
    let column = graph.column(state.round);
    let near = column.iter().filter_map(|(peer, weight)| Some((state.links.get(&peer.id)?, *weight)));
    let near = near.filter(|(link, _)| !link.got.is_empty());
    match method {
        Method::Compressed { gamma } => {
            let mut step = vec![T::default(); state.x.len()];
            near.for_each(|(link, weight)| axpy(&mut step, T::of(weight), &link.got));
            axpy(state.x.edit(), T::of(gamma), &step);
        }
        Method::Relay => {
            let d = state.x.len();
            let mut sum = vec![T::default(); d];
            let mut count = 0.0;
            for (link, _) in near {
                add(&mut sum, &link.got[..d]);
                count += link.got[d].wide();
            }
            // More than there are: a sum along another tree, for as many rounds as it has hops.
            let own = (graph.live.len() as f64 - count).max(1.0);
            for (x, sum) in state.x.edit().iter_mut().zip(&sum) {
                *x = T::of((own * x.wide() + sum.wide()) / (own + count));
            }
        }
        Method::Average | Method::Momentum { .. } | Method::Tracking => {}
    }
}
