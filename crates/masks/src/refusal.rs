//! Reasons why a worker declines a round or refuses to help unmask a sum. Each check prevents a way of
//! exposing an individual update.

use thiserror::Error;

/// Why a worker refused a step of the secure aggregation protocol.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProtocolRefusal {
    /// The group size is unsupported. A group of one hides nothing, and the size table ends at 10,000.
    #[error("a secure round has 2 to 10,000 members, this one has {members}")]
    Size {
        /// Number of members in the group.
        members: usize,
    },
    /// The members are not sorted by name, so workers could disagree about their indices.
    #[error("members must be sorted by name, but `{worker}` is out of order")]
    Order {
        /// The first member that is out of order.
        worker: String,
    },
    /// Two members have the same key, so one worker would count twice.
    #[error("`{worker}` has the same key as another member")]
    SameKey {
        /// The second member with that key.
        worker: String,
    },
    /// A mask key is invalid or lacks a valid signature, so it could be forged.
    #[error("the mask key of `{worker}` is not signed for this run by its signing key")]
    Unsigned {
        /// The member that the key is attributed to.
        worker: String,
    },
    /// The group lists the wrong keys for this worker, which would let the coordinator mask and vote in its
    /// name.
    #[error("the member list contains keys for `{worker}` that are not its own")]
    NotMyKeys {
        /// Name of this worker.
        worker: String,
    },
    /// A member is not on the list of known workers. The coordinator may have fabricated it.
    #[error("`{worker}` is not among the known workers; once its owner has confirmed its key, add it there")]
    Stranger {
        /// Name of the unknown member.
        worker: String,
    },
    /// A member's signing key differs from the stored key. It may be an impostor.
    #[error("the key of `{worker}` has changed; ask its owner whether the worker was reinstalled")]
    OtherKey {
        /// The member whose key changed.
        worker: String,
    },
    /// The group is smaller than the site owner's minimum.
    #[error(
        "{members} members and sums of at least {least} updates are too few: this worker's `secure.min_updates` is \
         {floor}, which {} members and sums of {floor} updates would satisfy",
        crate::participant::members_needed(*members, *floor).max(*members)
    )]
    TooFew {
        /// Number of members in the group.
        members: usize,
        /// The group's minimum number of updates in a sum.
        least: usize,
        /// The minimum that the site owner requires.
        floor: usize,
    },
    /// This worker has already uploaded for another group or a later round. The coordinator could otherwise
    /// include its update in two different sums.
    #[error(
        "this worker has already uploaded for another masking group of round {round} or for a later \
         round"
    )]
    AnotherCircle {
        /// The requested round.
        round: u64,
    },
    /// In a group of three, one colluding member could help to unmask both uploads.
    #[error(
        "this worker has already uploaded an update for round {round}, and a group of three workers allows only one; \
         it takes part again in the next round"
    )]
    SecondUpload {
        /// The requested round.
        round: u64,
    },
    /// The group's task differs from this worker's assignment. An update trained on a different model could
    /// be extracted from the sum.
    #[error(
        "the masking group of round {round} names a different task from the one that this worker \
         trained on"
    )]
    AnotherTask {
        /// The requested round.
        round: u64,
    },
    /// This worker has already voted for another set or in a later round. The difference of two sums could
    /// reveal an update.
    #[error("this worker has voted for another set of round {round} or in a later round")]
    AnotherSet {
        /// The requested round.
        round: u64,
    },
    /// This worker has not received the round's masking group.
    #[error("this worker has not received the members of round {round}")]
    NoCircle {
        /// The requested round.
        round: u64,
    },
    /// The set contains an index outside the group, which would inflate its size.
    #[error("the set names member {index}, who does not exist")]
    NoMember {
        /// The invalid index.
        index: usize,
    },
    /// The set has too few updates to hide an individual one.
    #[error("{there} of at least {least} updates")]
    FewUpdates {
        /// Number of updates in the set.
        there: usize,
        /// Minimum number of updates in a sum.
        least: usize,
    },
    /// Too few of a member's neighbours are in the set, so its update could be isolated.
    #[error("`{worker}` has {there} of {degree} neighbours left, which is less than three quarters")]
    CutOff {
        /// The member whose neighbours are missing.
        worker: String,
        /// Number of its neighbours in the set.
        there: usize,
        /// Total number of its neighbours.
        degree: usize,
    },
    /// The set is not the one that this helper last voted for.
    #[error("this worker did not vote for this set of round {round}, or has voted since")]
    NotVoted {
        /// The requested round.
        round: u64,
    },
    /// Too few helpers voted for the set to rule out a second set.
    #[error("{there} of {threshold} votes")]
    FewVotes {
        /// Number of valid votes.
        there: usize,
        /// Number of votes required.
        threshold: usize,
    },
    /// A vote is for another set or was signed with another key.
    #[error("the vote of `{worker}` is not for this set")]
    BadVote {
        /// The helper that the vote is attributed to.
        worker: String,
    },
    /// Encrypted shares failed to decrypt. They belong to another upload or another helper.
    #[error("the shares that `{worker}` encrypted for this worker cannot be decrypted")]
    Seal {
        /// The member that encrypted the shares.
        worker: String,
    },
    /// A message does not have the length that the group's parameters require.
    #[error("{found} bytes instead of {expected}")]
    Length {
        /// Actual length, in bytes.
        found: usize,
        /// Expected length, in bytes.
        expected: usize,
    },
}
