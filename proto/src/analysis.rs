//! The wire format of an analysis: questions, answers and reports as vectors.
//!
//! A question's body takes the place of the model, and each of its blocks is a further vector. Vectors are identified by
//! digest, so a site downloads an unchanged block only once.

use algorithms::{MODEL, Vector, Vectors};
use analyses::Question;
use std::sync::Arc;

/// Name of an empty vector in each question of an exact analysis. Markers share its file.
pub const COUNTS_PEOPLE: &str = "counts-people";
/// Name of an empty vector that asks for a site's counts instead of an answer to the question.
pub const SIZE_REQUEST: &str = "size-request";
/// Name of an empty vector that adds the differences from earlier runs to the counts of a size round.
pub const DIFFERENCE_REQUEST: &str = "difference-request";
/// Name of an empty vector that asks whether a site accepts the run, before any site sends a sum. The answer is one word,
/// which is 1 if the site has left out rows since the size round.
pub const AGREEMENT_REQUEST: &str = "agreement-request";
/// Name of an empty vector that adds the flags of hidden cells to the first sums, and the differences in cells to those of
/// [`DIFFERENCE_REQUEST`].
pub const CELL_REQUEST: &str = "cell-request";
/// Name of the vector with the sums of a size round, as packed 64-bit integers. The number of that round follows any
/// differences in cells.
pub const POOLED_COUNTS: &str = "pooled-counts";
/// The `algorithm` in the summary of an analysis. Its `model` is the kind of analysis.
pub const ALGORITHM: &str = "analysis";
/// Name of the vector of 64-bit integers in an answer.
pub const ANSWER: &str = "answer";
/// Name prefix of a question's blocks.
pub const BLOCK_PREFIX: &str = "block.";
/// The most bytes that [`pack`] adds.
pub const PACKING_BYTES: usize = LENGTH_BYTES + 3;
const LENGTH_BYTES: usize = 8;

/// A vector does not hold what [`pack`] writes, or a question lacks its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a vector of the analysis is missing or malformed")]
pub struct MalformedVector;

/// Stores bytes in a vector: their number, the bytes, and zeros up to a multiple of four.
pub fn pack(bytes: &[u8]) -> Vector {
    let mut vector = vec![0.0_f32; (LENGTH_BYTES + bytes.len()).div_ceil(4)];
    let (length, rest) = bytemuck::cast_slice_mut::<f32, u8>(&mut vector).split_at_mut(LENGTH_BYTES);
    length.copy_from_slice(&(bytes.len() as u64).to_le_bytes());
    rest[..bytes.len()].copy_from_slice(bytes);
    Arc::new(vector)
}

/// Returns the bytes that [`pack`] stored.
///
/// # Errors
/// Fails if the vector is shorter than it declares.
pub fn unpack(vector: &[f32]) -> Result<&[u8], MalformedVector> {
    let bytes: &[u8] = bytemuck::cast_slice(vector);
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>().ok_or(MalformedVector)?;
    usize::try_from(u64::from_le_bytes(*length))
        .ok()
        .and_then(|length| rest.get(..length))
        .ok_or(MalformedVector)
}

/// Returns whether the sites receive the stored vector with this name, in addition to a question's body.
pub fn accompanies_question(name: &str) -> bool {
    name.starts_with(BLOCK_PREFIX)
        || [COUNTS_PEOPLE, SIZE_REQUEST, DIFFERENCE_REQUEST, AGREEMENT_REQUEST, CELL_REQUEST, POOLED_COUNTS]
            .contains(&name)
}

/// Returns the vectors of a question. The names of its blocks sort in their order.
pub fn question_vectors(question: &Question) -> Vectors {
    let blocks = question.blocks.iter().enumerate();
    let blocks = blocks.map(|(index, block)| (format!("{BLOCK_PREFIX}{index:08}"), pack(block)));
    blocks.chain([(MODEL.to_owned(), pack(&question.body))]).collect()
}

/// Rebuilds a question from its vectors, and ignores any others.
///
/// # Errors
/// Fails if a vector is missing or malformed.
pub fn parse_question(vectors: &Vectors) -> Result<Question, MalformedVector> {
    let blocks = vectors.iter().filter(|(name, _)| name.starts_with(BLOCK_PREFIX));
    Ok(Question {
        blocks: blocks.map(|(_, block)| unpack(block).map(Arc::from)).collect::<Result<_, _>>()?,
        body: unpack(vectors.get(MODEL).ok_or(MalformedVector)?)?.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_survives_packing_for_any_length_and_number_of_blocks() {
        for count in 0..13_u8 {
            let blocks = (0..count).map(|length| vec![0xff; length.into()].into()).collect();
            let question = Question { blocks, body: (0..count).collect() };
            assert_eq!(parse_question(&question_vectors(&question)), Ok(question));
        }
    }

    #[test]
    fn a_truncated_vector_is_rejected() {
        let vector = pack(&[7; 9]);
        assert!((0..vector.len()).all(|length| unpack(&vector[..length]).is_err()));
    }
}
