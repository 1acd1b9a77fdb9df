//! Reasons for which a worker takes no part in a round, or does not help to open a sum. Each of them closes a way to
//! a single update.

use thiserror::Error;

/// Why a worker says no.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Objection {
    /// Nobody is hidden in a circle of one, and there is no row for more than 10,000.
    #[error("a secure round has 2 to 10,000 members, this one has {members}")]
    Size {
        /// Members named.
        members: usize,
    },
    /// An index would not mean the same to everybody.
    #[error("members must ascend by name, and `{worker}` does not")]
    Order {
        /// The first that does not.
        worker: String,
    },
    /// One member would count as two.
    #[error("`{worker}` shows a key that another member has as well")]
    SameKey {
        /// The second one.
        worker: String,
    },
    /// Somebody else could have made up this key.
    #[error("the mask key of `{worker}` is not signed for this run by its vouching key")]
    Unsigned {
        /// Whose introduction it is.
        worker: String,
    },
    /// The coordinator could mask and vote in this worker's name.
    #[error("the members' list has other keys for `{worker}` than it has itself")]
    NotMyKeys {
        /// This worker.
        worker: String,
    },
    /// The coordinator may have invented it.
    #[error("`{worker}` is not among the known workers; once its owner has confirmed its key, add it there")]
    Stranger {
        /// The unknown one.
        worker: String,
    },
    /// Somebody else may go by that name.
    #[error("`{worker}` shows another key than before; ask its owner whether it was set up anew")]
    OtherKey {
        /// Whose key it is.
        worker: String,
    },
    /// The owner wants to be hidden among more.
    #[error(
        "{members} members and sums of at least {least} updates are too few: this worker's `secure.least` is {floor}"
    )]
    TooFew {
        /// Members of the circle.
        members: usize,
        /// Fewest updates in its sum.
        least: usize,
        /// Fewest that the owner allows.
        floor: usize,
    },
    /// The coordinator could sum up this worker's update twice, with different others.
    #[error("this worker has uploaded for another circle of round {round} or for a later round")]
    AnotherCircle {
        /// Round that was asked for.
        round: u64,
    },
    /// In a group of three, one colluding member could help to unmask both uploads.
    #[error(
        "this worker has already uploaded an update for round {round}, and a group of three workers allows only one; \
         it takes part again in the next round"
    )]
    SecondUpload {
        /// Round that was asked for.
        round: u64,
    },
    /// An update of another model could be read out of the sum.
    #[error("this worker has trained on something else than the circle of round {round} names")]
    AnotherTask {
        /// Round that was asked for.
        round: u64,
    },
    /// The difference of two sums is somebody's update.
    #[error("this worker has voted for another set of round {round} or in a later round")]
    AnotherSet {
        /// Round that was asked for.
        round: u64,
    },
    /// The worker knows no circle of this round.
    #[error("this worker was not told the members of round {round}")]
    NoCircle {
        /// Round that was asked for.
        round: u64,
    },
    /// Would count without being anybody.
    #[error("the set names member {index}, who does not exist")]
    NoMember {
        /// Its index.
        index: usize,
    },
    /// Too few to hide among.
    #[error("{there} of at least {least} updates")]
    FewUpdates {
        /// Updates in the set.
        there: usize,
        /// Fewest that may be summed up.
        least: usize,
    },
    /// Could be summed up with hardly anybody.
    #[error("`{worker}` has {there} of {degree} neighbours left, which is less than three quarters")]
    CutOff {
        /// Whose neighbours are missing.
        worker: String,
        /// Neighbours in the set.
        there: usize,
        /// All its neighbours.
        degree: usize,
    },
    /// Shares are given for the set of the last vote only.
    #[error("this worker did not vote for this set of round {round}, or has voted since")]
    NotVoted {
        /// Round that was asked for.
        round: u64,
    },
    /// An honest majority has not seen this set.
    #[error("{there} of {threshold} votes")]
    FewVotes {
        /// Good votes.
        there: usize,
        /// Votes that it takes.
        threshold: usize,
    },
    /// A vote for something else, or of somebody else.
    #[error("the vote of `{worker}` is not for this set")]
    BadVote {
        /// Whose vote it should be.
        worker: String,
    },
    /// A seal belongs to another upload, or to another helper.
    #[error("what `{worker}` sealed for this worker cannot be opened")]
    Seal {
        /// The member that sealed it.
        worker: String,
    },
    /// Bytes of another length than the circle says.
    #[error("{found} bytes instead of {expected}")]
    Length {
        /// Length found.
        found: usize,
        /// Length that follows from the circle.
        expected: usize,
    },
}
