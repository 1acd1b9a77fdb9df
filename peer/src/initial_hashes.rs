//! Checks that all peers start from the same model.
//!
//! Built-in models derive from the run's seed. For custom models, peers compare a hash of each tensor before
//! the first round.

use proto::v1;

/// Hashes of the name, shape and values of each tensor in the initial model.
#[derive(Debug, Clone, Default)]
pub(crate) struct InitialTensorHashes {
    names: Vec<String>,
    /// Parts of a base model and their digests, whose hashes follow those of the tensors.
    base_parts: Vec<(String, String)>,
    marks: Vec<u64>,
}

impl InitialTensorHashes {
    /// Hashes each tensor of a model whose values are concatenated in `weights`.
    pub(crate) fn new(tensors: &[v1::Tensor], weights: &[f32]) -> Self {
        let mut rest = weights;
        let mark = |tensor: &v1::Tensor| {
            let (values, after) = rest.split_at(tensor.shape.iter().product::<u64>() as usize);
            rest = after;
            let mut hasher = blake3::Hasher::new_derive_key("starling 2026 first values of a tensor");
            hasher.update(&(tensor.name.len() as u64).to_le_bytes()).update(tensor.name.as_bytes());
            hasher.update(&(tensor.shape.len() as u64).to_le_bytes());
            for side in &tensor.shape {
                hasher.update(&side.to_le_bytes());
            }
            hasher.update(bytemuck::cast_slice(values));
            let digest = hasher.finalize();
            u64::from_le_bytes(*digest.as_bytes().first_chunk().expect("32 bytes"))
        };
        Self {
            marks: tensors.iter().map(mark).collect(),
            base_parts: Vec::new(),
            names: tensors.iter().map(|t| t.name.clone()).collect(),
        }
    }

    /// Adds the digests of a pretrained model's base, so that peers with different checkpoints do not start.
    pub(crate) fn with_base(mut self, digests: &[(String, String)]) -> Self {
        for (part, digest) in digests.iter().filter(|entry| !spec::pretrained::is_base_record(entry)) {
            let hash = blake3::hash(digest.as_bytes());
            self.marks.push(u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")));
            self.base_parts.push((part.clone(), digest.clone()));
        }
        self
    }

    /// Compares the base with that of a running peer, which no longer sends its hashes.
    pub(crate) fn check_base(&self, theirs: &[v1::FrozenTensor]) -> Result<(), String> {
        let differs =
            |own: &&(String, String)| theirs.iter().any(|part| part.name == own.0 && part.mark != own.1);
        self.base_parts.iter().find(differs).map_or(Ok(()), |(part, _)| {
            Err(format!("its base model differs in `{part}`; use the same checkpoint at every peer"))
        })
    }

    /// Returns the hashes to send to other peers.
    pub(crate) fn hashes(&self) -> Vec<u64> {
        self.marks.clone()
    }

    /// Describes the first difference from another peer's model. Returns `None` if they match or either side
    /// has no hashes.
    pub(crate) fn difference(&self, theirs: &[u64]) -> Option<String> {
        if self.marks.is_empty() || theirs.is_empty() || theirs == self.marks {
            return None;
        }
        if theirs.len() != self.marks.len() {
            return Some(format!("its model has {} tensors, this one's {}", theirs.len(), self.marks.len()));
        }
        let at = self.marks.iter().zip(theirs).position(|(own, theirs)| own != theirs)?;
        Some(match at.checked_sub(self.names.len()) {
            None => format!("tensor `{}` differs in name, shape or initial values", self.names[at]),
            Some(part) => format!("its base model differs in `{}`", self.base_parts[part].0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_tensor_that_differs_is_named() {
        let tensor = |name: &str, side: u64| v1::Tensor { name: name.into(), shape: vec![side] };
        let marks = |tensors: &[v1::Tensor], values: &[f32]| InitialTensorHashes::new(tensors, values);
        let ours = marks(&[tensor("a", 2), tensor("b", 1)], &[1.0, 2.0, 3.0]);
        let differs = |other: InitialTensorHashes| ours.difference(&other.hashes());
        assert_eq!(differs(ours.clone()), None);
        assert_eq!(ours.difference(&[]), None, "a model may have none");
        for (other, want) in [
            (marks(&[tensor("a", 2), tensor("b", 1)], &[1.0, 2.0, 4.0]), "tensor `b`"),
            (marks(&[tensor("a", 2), tensor("c", 1)], &[1.0, 2.0, 3.0]), "tensor `b`"),
            (marks(&[tensor("a", 1), tensor("b", 2)], &[1.0, 2.0, 3.0]), "tensor `a`"),
            (marks(&[tensor("a", 3)], &[1.0, 2.0, 3.0]), "has 1 tensors, this one's 2"),
        ] {
            assert!(differs(other).is_some_and(|text| text.contains(want)), "{want}");
        }
    }
}
