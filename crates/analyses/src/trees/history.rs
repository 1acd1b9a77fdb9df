//! The finished iterations, stored in the blocks of a question.
//!
//! The first block holds the [`Setup`]. The others hold 2^k iterations each, one block for each bit that is set
//! in the number of iterations. A question therefore has at most 15 blocks, and a site downloads each tree at
//! most 14 times. A site that has lost its cache rebuilds it from the blocks of any question.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    invalid, mix,
    problem::Problem,
    tree::{Setup, Tree, validate_iteration},
};
use crate::{
    AnalysisError, Question,
    analysis::{decode, encode},
};

/// Identifies a sequence of finished iterations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) iterations: u32,
    /// Lets a site notice that its cache follows other trees, as after the coordinator restores a backup.
    fingerprint: u64,
}

impl Head {
    fn then(self, iteration: &[u8]) -> Self {
        let fingerprint = iteration.iter().fold(self.fingerprint, |hash, &byte| mix(hash, byte.into()));
        Self { iterations: self.iterations + 1, fingerprint }
    }
}

/// The setup and the finished iterations.
#[derive(Debug, Clone)]
pub(super) struct History {
    pub(super) setup: Setup,
    pub(super) head: Head,
    blocks: Vec<Arc<[u8]>>,
}

impl History {
    pub(super) fn new(setup: Setup) -> Self {
        Self { blocks: vec![encode(&setup).into()], setup, head: Head::default() }
    }

    /// Validates the setup and the number of blocks. Trees are validated when they are replayed.
    pub(super) fn parse(question: &Question, head: Head, problem: &Problem) -> Result<Self, AnalysisError> {
        let blocks = question.blocks.clone();
        if head.iterations > problem.settings.count
            || blocks.len() != 1 + head.iterations.count_ones() as usize
        {
            return Err(invalid("the blocks do not fit the number of iterations"));
        }
        let setup: Setup = decode(&blocks[0])?;
        setup.validate(problem)?;
        Ok(Self { setup, head, blocks })
    }

    pub(super) fn push(&mut self, trees: &[Tree]) {
        let iteration = encode(&trees);
        let kept = self.blocks.len() - self.head.iterations.trailing_ones() as usize;
        self.head = self.head.then(&iteration);
        let mut merged = self.blocks.split_off(kept).concat();
        merged.extend(iteration);
        self.blocks.push(merged.into());
    }

    pub(super) fn into_question(self, body: &impl Serialize) -> Question {
        Question { blocks: self.blocks, body: encode(body) }
    }

    /// Passes the trees of each iteration after `from` to `visit`, and returns the head that this leads to.
    ///
    /// The result differs from `self.head` if `from` is not part of this history.
    pub(super) fn replay(
        &self,
        from: Head,
        problem: &Problem,
        mut visit: impl FnMut(Vec<Tree>),
    ) -> Result<Head, AnalysisError> {
        let sizes =
            (0..u32::BITS).rev().map(|bit| self.head.iterations & (1 << bit)).filter(|&size| size > 0);
        let (mut head, mut end) = (from, 0);
        for (block, size) in self.blocks[1..].iter().zip(sizes) {
            end += size;
            if end <= from.iterations {
                continue;
            }
            let mut bytes = &block[..];
            for index in end - size..end {
                let (trees, rest): (Vec<Tree>, _) =
                    postcard::take_from_bytes(bytes).map_err(|error| invalid(&error.to_string()))?;
                if index >= from.iterations {
                    validate_iteration(&trees, problem, &self.setup)?;
                    head = head.then(&bytes[..bytes.len() - rest.len()]);
                    visit(trees);
                }
                bytes = rest;
            }
        }
        Ok(head)
    }

    /// Returns the trees of each iteration.
    pub(super) fn iterations(&self, problem: &Problem) -> Result<Vec<Vec<Tree>>, AnalysisError> {
        let mut iterations = Vec::new();
        self.replay(Head::default(), problem, |trees| iterations.push(trees))?;
        Ok(iterations)
    }

    /// Returns the history of the first `iterations` iterations.
    pub(super) fn truncated(&self, iterations: u32, problem: &Problem) -> Result<Self, AnalysisError> {
        let mut history = Self::new(self.setup.clone());
        for trees in self.iterations(problem)?.iter().take(iterations as usize) {
            history.push(trees);
        }
        Ok(history)
    }
}
