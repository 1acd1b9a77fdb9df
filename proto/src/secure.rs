//! Converts secure aggregation messages between protobuf and the types of the `masks` crate, for coordinators
//! and workers.

use crate::{
    limits::{MESSAGE_BYTES, OPENING_BYTES},
    v1::{self, Assignment, ElementType},
};
use masks::{Digest, KeyAnnouncement, MaskingGroup, RoundParameters, Salt, ShareRequest, WordWidth};
use spec::RunSpec;
use std::collections::{BTreeMap, BTreeSet};

/// Name of the vector with the masked integers in an upload.
pub const RING: &str = "ring";
/// Name of the vector that follows the masked integers in an upload. See [`masks::UploadTrailer`].
pub const SEALED: &str = "sealed";
/// Maximum number of sealed bytes per message.
const PIECE: usize = MESSAGE_BYTES / 2;

/// The reason a secure aggregation message is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecureError {
    /// A key, salt or digest has the wrong length.
    #[error("`{field}` has {found} bytes, expected {expected}")]
    Length {
        /// Name of the field.
        field: &'static str,
        /// Bytes found.
        found: usize,
        /// Bytes expected.
        expected: usize,
    },
    /// The integer width is not supported.
    #[error("integers of {0} bits, expected 64 or 32")]
    Width(u32),
    /// Two vectors have the same name.
    #[error("vector `{0}` is named twice, expected once")]
    Twice(String),
    /// The members do not form a valid masking group.
    #[error(transparent)]
    Objection(#[from] masks::ProtocolRefusal),
}

fn fixed_bytes<const N: usize>(field: &'static str, bytes: &[u8]) -> Result<[u8; N], SecureError> {
    bytes.try_into().map_err(|_| SecureError::Length { field, found: bytes.len(), expected: N })
}

/// Returns the digest of an assignment, which must be the same for all members of a round.
///
/// # Errors
/// Fails if a vector's digest is malformed or two vectors share a name. With a duplicate name, a worker could
/// train on one vector while the digest covers the other.
pub fn assignment_digest(assignment: &Assignment) -> Result<Digest, SecureError> {
    let mut vectors = masks::VectorDigests::new();
    for vector in &assignment.vectors {
        let wire = (vector.length, fixed_bytes("vectors.digest", &vector.digest)?);
        if vectors.insert(&vector.name, wire).is_some() {
            return Err(SecureError::Twice(vector.name.clone()));
        }
    }
    Ok(masks::task_digest(&assignment.spec, assignment.lr, assignment.clip_norm, &vectors))
}

/// Parses a worker's key announcement without verifying its signature. See [`Introduction::is_valid`].
///
/// # Errors
/// Fails if a key has the wrong length.
pub fn parse_introduction(introduction: &v1::Introduction) -> Result<KeyAnnouncement, SecureError> {
    Ok(KeyAnnouncement {
        worker: introduction.worker.clone(),
        mask_key: fixed_bytes("mask_key", &introduction.mask_key)?,
        vouching_key: fixed_bytes("vouching_key", &introduction.vouching_key)?,
        signature: introduction.signature.clone(),
    })
}

/// Builds the message that announces a worker's keys for a run.
pub fn introduction_message(run: &str, introduction: &KeyAnnouncement) -> v1::Introduction {
    v1::Introduction {
        run: run.to_owned(),
        worker: introduction.worker.clone(),
        mask_key: introduction.mask_key.to_vec(),
        vouching_key: introduction.vouching_key.to_vec(),
        signature: introduction.signature.clone(),
    }
}

/// Converts a number of bits to a `Width`.
///
/// # Errors
/// Fails unless `bits` is 32 or 64.
pub fn width(bits: u32) -> Result<WordWidth, SecureError> {
    let found =
        [WordWidth::Bits32, WordWidth::Bits64].into_iter().find(|width| u32::from(width.bits()) == bits);
    found.ok_or(SecureError::Width(bits))
}

/// Returns the width of the run's masked integers.
pub fn width_of(spec: &RunSpec) -> WordWidth {
    if spec.has_narrow_sums() { WordWidth::Bits32 } else { WordWidth::Bits64 }
}

/// Returns the element type used to upload integers of this width.
pub fn element(width: WordWidth) -> ElementType {
    match width {
        WordWidth::Bits32 => ElementType::Ring32,
        WordWidth::Bits64 => ElementType::Ring64,
    }
}

/// Builds the message that announces a round's masking group.
pub fn mask_message(group: &MaskingGroup) -> v1::Mask {
    let terms = group.terms();
    v1::Mask {
        run: terms.run.clone(),
        round: terms.round,
        members: group.members().iter().map(|member| introduction_message(&terms.run, member)).collect(),
        task: terms.task.to_vec(),
        length: terms.length,
        bits: terms.width.bits().into(),
        min_updates: terms.min_updates as u32,
    }
}

/// Parses the masking group announced by the coordinator. [`masks::Participant`] then checks that the worker
/// is a member, that the owner's policy allows the group, and that `task` matches the worker's assignment.
///
/// # Errors
/// Fails if the message is malformed or the group is invalid.
pub fn parse_masking_group(wire: &v1::Mask) -> Result<MaskingGroup, SecureError> {
    let members = wire.members.iter().map(parse_introduction).collect::<Result<_, _>>()?;
    let terms = RoundParameters {
        run: wire.run.clone(),
        round: wire.round,
        task: fixed_bytes("task", &wire.task)?,
        width: width(wire.bits)?,
        length: wire.length,
        min_updates: wire.min_updates as usize,
    };
    Ok(MaskingGroup::new(terms, members)?)
}

/// Builds the message that requests a vote on the set of updates.
pub fn close_message(group: &MaskingGroup, salts: &BTreeMap<usize, Salt>) -> v1::Close {
    let salts = salts.iter().map(|(index, salt)| (*index as u32, salt.to_vec())).collect();
    v1::Close { run: group.terms().run.clone(), round: group.terms().round, salts }
}

/// Returns the salts of the updates to be summed, by member index.
///
/// # Errors
/// Fails if a salt has the wrong length.
pub fn salts(wire: &v1::Close) -> Result<BTreeMap<usize, Salt>, SecureError> {
    wire.salts.iter().map(|(index, salt)| Ok((*index as usize, fixed_bytes("salts", salt)?))).collect()
}

/// Builds the message that requests unmasking shares.
pub fn open_message(group: &MaskingGroup, opening: &ShareRequest) -> v1::Open {
    v1::Open {
        run: group.terms().run.clone(),
        round: group.terms().round,
        set: opening.set.iter().map(|index| *index as u32).collect(),
        votes: opening.votes.iter().map(|(helper, vote)| (*helper as u32, vote.clone())).collect(),
        sealed: opening.sealed.clone(),
        rest: 0,
    }
}

/// Splits an `Open` message into pieces, because for a large masking group it exceeds the message size limit.
pub fn split_open(mut whole: v1::Open) -> Vec<v1::Open> {
    let more = whole.sealed.split_off(whole.sealed.len().min(PIECE));
    let run = whole.run.clone();
    let round = whole.round;
    whole.rest = more.len() as u64;
    let mut pieces = vec![whole];
    for (at, piece) in more.chunks(PIECE).enumerate() {
        let rest = (more.len() - at * PIECE - piece.len()) as u64;
        pieces.push(v1::Open {
            run: run.clone(),
            round,
            sealed: piece.to_vec(),
            rest,
            ..v1::Open::default()
        });
    }
    pieces
}

/// Reassembles an `Open` message that was sent in pieces.
#[derive(Debug, Default)]
pub struct OpenAssembler(Option<v1::Open>);

impl OpenAssembler {
    /// Adds a piece and returns the whole message after the last one. An oversized message is returned
    /// incomplete, and cannot unmask anything.
    pub fn join(&mut self, piece: v1::Open) -> Option<v1::Open> {
        let is_next =
            |first: &v1::Open| piece.set.is_empty() && first.run == piece.run && first.round == piece.round;
        let whole = match self.0.take().filter(is_next) {
            Some(mut whole) => {
                whole.sealed.extend_from_slice(&piece.sealed);
                whole.rest = piece.rest;
                whole
            }
            None => piece,
        };
        if whole.rest == 0 || whole.sealed.len() > OPENING_BYTES {
            return Some(whole);
        }
        self.0 = Some(whole);
        None
    }
}

/// Extracts the update set, the votes and the sealed shares from an `Open` message.
pub fn parse_opening(wire: v1::Open) -> ShareRequest {
    ShareRequest {
        set: wire.set.iter().map(|index| *index as usize).collect::<BTreeSet<_>>(),
        votes: wire.votes.into_iter().map(|(helper, vote)| (helper as usize, vote)).collect(),
        sealed: wire.sealed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use masks::{MaskKey, WorkerSigningKey};

    fn ring() -> MaskingGroup {
        let member = |name: &str, seed: u8| {
            KeyAnnouncement::new("r-1", name, &MaskKey::new([seed; 32]), &WorkerSigningKey::new(&[seed; 32]))
        };
        let vectors = BTreeMap::from([("w", (7, [3; 32]))]);
        let terms = RoundParameters {
            run: "r-1".into(),
            round: 4,
            task: masks::task_digest("{}", 0.1, None, &vectors),
            width: WordWidth::Bits64,
            length: 10,
            min_updates: 3,
        };
        MaskingGroup::new(terms, vec![member("a", 1), member("b", 2), member("c", 3)]).unwrap()
    }

    #[test]
    fn a_masking_group_survives_the_wire() {
        assert_eq!(parse_masking_group(&mask_message(&ring())).unwrap(), ring());
    }

    #[test]
    fn the_task_matches_the_assignment() {
        let vectors = vec![v1::VectorRef { name: "w".into(), digest: vec![3; 32], length: 7, encoded: None }];
        let assignment = Assignment { spec: "{}".into(), lr: 0.1, vectors, ..Assignment::default() };
        let later = Assignment { committed: Some(3), remaining_ms: 5, ..assignment.clone() };
        assert_eq!(assignment_digest(&assignment).unwrap(), ring().terms().task);
        assert_eq!(assignment_digest(&later).unwrap(), ring().terms().task);
    }

    #[test]
    fn an_assignment_with_a_duplicate_vector_name_is_refused() {
        let model =
            |digest| v1::VectorRef { name: "w".into(), digest: vec![digest; 32], length: 7, encoded: None };
        let assignment = Assignment { vectors: vec![model(8), model(3)], ..Assignment::default() };
        assert_eq!(assignment_digest(&assignment), Err(SecureError::Twice("w".into())));
    }

    #[test]
    fn unmasking_messages_round_trip() {
        let salts_of = BTreeMap::from([(0, [1; 16]), (2, [2; 16])]);
        assert_eq!(salts(&close_message(&ring(), &salts_of)).unwrap(), salts_of);
        let opened = ShareRequest {
            set: BTreeSet::from([0, 2]),
            votes: BTreeMap::from([(1, vec![7; 64])]),
            sealed: vec![9; 33],
        };
        assert_eq!(parse_opening(open_message(&ring(), &opened)), opened);
    }

    #[test]
    fn an_oversized_request_is_split_into_several_messages() {
        let sealed: Vec<u8> = (0..2 * PIECE + 7).map(|at| (at % 251) as u8).collect();
        let opened =
            ShareRequest { set: BTreeSet::from([0, 1]), votes: BTreeMap::from([(1, vec![7; 64])]), sealed };
        let whole = open_message(&ring(), &opened);
        let sent = split_open(whole.clone());
        assert_eq!(sent.iter().map(|piece| piece.rest).collect::<Vec<_>>(), [PIECE as u64 + 7, 7, 0]);
        let mut pieces = OpenAssembler::default();
        // On the first attempt the connection breaks after two pieces.
        let received = sent[..2].iter().chain(&sent).filter_map(|piece| pieces.join(piece.clone()));
        assert_eq!(received.collect::<Vec<_>>(), [whole]);
    }

    #[test]
    fn malformed_keys_are_reported() {
        let mut wire = mask_message(&ring());
        wire.members[1].mask_key = vec![0; 31];
        assert_eq!(
            parse_masking_group(&wire).unwrap_err().to_string(),
            "`mask_key` has 31 bytes, expected 32"
        );
        let wire = v1::Mask { bits: 16, ..mask_message(&ring()) };
        assert_eq!(
            parse_masking_group(&wire).unwrap_err().to_string(),
            "integers of 16 bits, expected 64 or 32"
        );
    }
}
