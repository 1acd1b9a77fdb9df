//! The bytes of a payload, on the wire and on disk: the length of a JSON header, that header, and the raw vectors.

use super::rounds::{Part, RunState, SumRounds, Total};
use algorithms::Vectors;
use bytes::Bytes;
use gossip::sum::Payload;
use proto::chunk::bytes_of;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(super) type SumPayload = Payload<RunState, Part, Total>;

#[derive(Serialize, Deserialize)]
struct Header {
    payload: SumPayload,
    /// The name and length of each vector of `f32`.
    vectors: Vec<(String, usize)>,
    /// The length of each sum of `i64`. They follow the vectors.
    sums: Vec<usize>,
}

fn vectors_of(payload: &mut SumPayload) -> Option<&mut Vectors> {
    match payload {
        Payload::Part(part, _) => Some(&mut part.separate),
        Payload::Total(total, _) => total.as_mut().map(|total| &mut total.means),
        Payload::Replica(replica) => Some(&mut replica.state.vectors),
    }
}

/// Returns the pieces of a payload's bytes. Its vectors are not copied.
pub(super) fn encode(mut payload: SumPayload) -> Vec<Bytes> {
    let vectors = vectors_of(&mut payload).map_or_default(std::mem::take);
    let sums = if let Payload::Part(part, _) = &payload { Arc::clone(&part.sums) } else { Arc::default() };
    let header = Header {
        payload,
        vectors: vectors.iter().map(|(name, vector)| (name.clone(), vector.len())).collect(),
        sums: sums.iter().map(Vec::len).collect(),
    };
    let header = serde_json::to_vec(&header).expect("a header has string keys only");
    let mut pieces = vec![Bytes::from([&(header.len() as u64).to_le_bytes()[..], &header].concat())];
    pieces.extend(vectors.values().map(bytes_of));
    pieces.extend(sums.iter().map(|sum| Bytes::copy_from_slice(bytemuck::cast_slice(sum))));
    pieces
}

fn take<'a>(bytes: &mut &'a [u8], count: usize, size: usize) -> Result<&'a [u8], String> {
    count
        .checked_mul(size)
        .and_then(|length| bytes.split_off(..length))
        .ok_or_else(|| "it is cut off".to_owned())
}

/// Reads a payload, and checks that it has the shapes of the run.
pub(super) fn decode(mut bytes: &[u8], rounds: &SumRounds) -> Result<SumPayload, String> {
    let length = u64::from_le_bytes(take(&mut bytes, 1, 8)?.as_chunks::<8>().0[0]);
    let header = take(&mut bytes, usize::try_from(length).unwrap_or(usize::MAX), 1)?;
    let Header { mut payload, vectors, sums } =
        serde_json::from_slice(header).map_err(|error| error.to_string())?;
    for (name, length) in vectors {
        let values = take(&mut bytes, length, 4)?.as_chunks::<4>().0.iter().copied().map(f32::from_le_bytes);
        vectors_of(&mut payload)
            .ok_or("it has an unexpected vector")?
            .insert(name, Arc::new(values.collect()));
    }
    let read_sum = |length| {
        Ok(take(&mut bytes, length, 8)?.as_chunks::<8>().0.iter().copied().map(i64::from_le_bytes).collect())
    };
    let sums = sums.into_iter().map(read_sum).collect::<Result<_, String>>()?;
    let is_valid = match &mut payload {
        Payload::Part(part, _) => {
            part.sums = Arc::new(sums);
            rounds.is_valid_part(part)
        }
        Payload::Total(total, _) => total.as_ref().is_none_or(|total| rounds.is_valid_total(total)),
        Payload::Replica(replica) => rounds.is_valid_state(&replica.state),
    };
    if is_valid && bytes.is_empty() {
        Ok(payload)
    } else {
        Err("its vectors do not fit this peer's model".to_owned())
    }
}
