//! The sum of an analysis's answers. Wrapping integer addition gives the same bits for any order of arrival.

/// The element-wise sum of the answers received so far.
#[derive(Debug, Default)]
pub struct AnswerSum(pub(super) Vec<i64>);

/// An answer with another length than its question requires.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("an answer has {found} integers, expected {length}")]
pub struct AnswerLengthError {
    found: usize,
    length: usize,
}

impl AnswerSum {
    /// Adds one site's answer, or a relay's sum of answers.
    ///
    /// # Errors
    /// Fails if the answer does not have `length` integers.
    pub fn add(&mut self, answer: Vec<i64>, length: usize) -> Result<(), AnswerLengthError> {
        if answer.len() != length {
            return Err(AnswerLengthError { found: answer.len(), length });
        }
        if self.0.is_empty() {
            self.0 = answer;
        } else {
            self.0.iter_mut().zip(answer).for_each(|(sum, word)| *sum = sum.wrapping_add(word));
        }
        Ok(())
    }

    /// Returns the sum.
    pub fn into_integers(self) -> Vec<i64> {
        self.0
    }
}
