//! Prepares a run with exact sums from the open model, and decides which other peers may be its members.

use super::rounds::{RunState, SumRounds};
use crate::{
    host::{ActiveRun, PeerHost},
    initial_hashes::InitialTensorHashes,
    schema_negotiation,
    site_trainer::SiteJobs,
};
use gossip::sum::Status;
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use site::{WorkerError, trainers::initial_weights::first_model};
use spec::{ModelSpec, RunSpec};
use std::{collections::BTreeMap, sync::Arc};
use training::InitialModel;

/// What a peer publishes about its part in a run with exact sums.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SumNotice {
    status: Status,
    /// The digest of the tensors' names and shapes, and of a pretrained model's base.
    layout: Digest,
    /// The hash of each initial tensor, until the peer has founded or joined the run.
    initial: Vec<u64>,
}

/// Returns the run's arithmetic and its first state.
pub(super) fn rounds(site: &SiteJobs, opened: InitialModel) -> Result<(SumRounds, RunState), WorkerError> {
    let refused = WorkerError::RunKey;
    let (first, mut spec) = (first_model(opened), RunSpec::clone(&site.spec));
    // A coordinator adds these to the run file when it receives the initial weights.
    if let ModelSpec::External(model) = &mut spec.model
        && !first.parts.buffers.is_empty()
    {
        (model.tensors, model.buffers) = (first.parts.tensors.clone(), first.parts.buffers.clone());
    }
    let mut algorithm = spec.make_algorithm().map_err(refused)?;
    algorithm.lay_out(&first.parts.tensors.iter().map(|(_, shape)| shape.clone()).collect::<Vec<_>>());
    let noised = site.noised_totals(first.weights.len())?;
    let vectors =
        spec.initial_server_state(algorithm.as_ref(), first.weights, first.buffers).map_err(refused)?;
    let rounds = SumRounds::new(Arc::new(spec), algorithm.into(), &vectors, noised);
    Ok((rounds, RunState { vectors, ..RunState::default() }))
}

/// This peer's model, as far as the members must agree on it.
pub(super) struct ModelIdentity {
    layout: Digest,
    initial: InitialTensorHashes,
}

impl ModelIdentity {
    pub(super) fn new(tensors: &[proto::v1::Tensor], values: &[f32], base: &[(String, String)]) -> Self {
        let shapes: Vec<_> = tensors.iter().map(|tensor| (&tensor.name, &tensor.shape)).collect();
        let parts: Vec<_> = base.iter().filter(|entry| !spec::pretrained::is_base_record(entry)).collect();
        let layout = Digest::hash(serde_json::json!([shapes, parts]).to_string().as_bytes());
        Self { layout, initial: InitialTensorHashes::new(tensors, values).with_base(base) }
    }

    pub(super) fn notice(&self, status: &Status) -> SumNotice {
        let initial = if status.has_state() { Vec::new() } else { self.initial.hashes() };
        SumNotice { status: status.clone(), layout: self.layout, initial }
    }

    /// Returns the statuses of the peers that answer and have the same model and schema. Reports those that differ.
    pub(super) fn reached(
        &self,
        host: &PeerHost,
        active: &ActiveRun,
        own: &Status,
    ) -> BTreeMap<String, Status> {
        let (mut reached, mut difference) = (BTreeMap::new(), None);
        for (name, notice) in host.notices.in_run(&active.run.id) {
            let Some(theirs) = notice.progress.sum.as_ref() else { continue };
            let other_start = self.initial.difference(&theirs.initial).filter(|_| !own.has_state());
            let other_layout =
                || (theirs.layout != self.layout).then(|| "its tensors or its base model differ".to_owned());
            if let Some(why) = other_start.or_else(other_layout) {
                difference = Some(format!(
                    "`{name}`: {why}; all peers must start from the same model: create the module in a function, or give all \
                     the same `weights`"
                ));
            } else if !host.certificates.is_revoked(&name)
                && schema_negotiation::check_csv_header(host, active, &name).is_ok()
                && schema_negotiation::agrees(host, active, &name)
            {
                reached.insert(name, theirs.status.clone());
            }
        }
        let mut view = active.shared.view();
        view.set_blocker("initial model", difference.clone().filter(|_| !own.has_state()));
        view.set_warning("initial model", difference.filter(|_| own.has_state()));
        reached
    }
}
