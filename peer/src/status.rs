//! Builds a peer's status reply and the header of its exported model.

use super::{
    context::PeerContext, participation::Participation, reachability::Reachability,
    round_log::PeerRoundMetrics,
};
use gossip::machine::{PeerMachine, RoundPhase};
use proto::{model::ModelParts, peers, v1};
use std::sync::Arc;

/// Static information about the run and its model, used in status and export replies.
pub(crate) struct RunDescription {
    pub(crate) context: Arc<PeerContext>,
    pub(crate) tensors: Vec<v1::Tensor>,
    /// Digests of a pretrained model's base. Empty for other models.
    pub(crate) base: Vec<(String, String)>,
    /// Report of the topology, as JSON.
    pub(crate) topology: String,
}

impl RunDescription {
    /// Builds the status reply. `last` is the latest metrics record.
    pub(crate) fn status(
        &self,
        machine: &PeerMachine<f32>,
        reachability: &Reachability,
        participation: &Participation,
        last: Option<String>,
    ) -> v1::PeerStatusReply {
        let Self { context, topology, .. } = self;
        let round = context.rounds_done(machine.round());
        let phase = match machine.phase() {
            RoundPhase::Leaving => "leaving",
            RoundPhase::Over => "over",
            _ if round >= context.spec.rounds => "finished",
            RoundPhase::Training => "training",
            RoundPhase::Waiting { .. } => "waiting",
        };
        let members = machine.membership().all().map(|(member, gone)| {
            let address = reachability.contact(member.id).map(|contact| contact.address.to_string());
            v1::PeerSummary {
                name: reachability
                    .contact(member.id)
                    .map_or_else(|| participation.name_of(member.id), |contact| contact.name.clone()),
                address: address.unwrap_or_default(),
                member: Some(peers::member(member)),
                live: !gone,
                reachable: reachability.is_reachable(member.id),
            }
        });
        v1::PeerStatusReply {
            name: context.name.clone(),
            run: context.spec.name.clone(),
            phase: phase.to_owned(),
            round,
            rounds: context.spec.rounds,
            epoch: machine.membership().epoch(),
            members: members.collect(),
            w: machine.mass().value(),
            holding: machine.holding().value(),
            account: machine.account().value(),
            balanced: machine.balanced(),
            metrics: last.unwrap_or_default(),
            topology: topology.clone(),
            member: Some(peers::member(machine.me())),
            ..v1::PeerStatusReply::default()
        }
    }

    /// Serialises a metrics record. Only the owner sees the values that the site's policy or the run's privacy withholds.
    pub(crate) fn metrics(&self, line: &PeerRoundMetrics, is_owner: bool, tells_scores: bool) -> String {
        let mut line = line.clone();
        line.train_loss = line.train_loss.filter(|_| is_owner || tells_scores);
        if !is_owner && !self.context.shared.view().may_show_scores {
            (line.eval_loss, line.eval_accuracy) = (None, None);
            line.eval_metrics.clear();
        }
        serde_json::to_string(&line).unwrap_or_default()
    }

    /// Builds the export header for a model after `rounds` training rounds.
    pub(crate) fn header(&self, rounds: u64) -> v1::ExportHeader {
        let Self { context, tensors, base, .. } = self;
        export_header(&context.name, &context.spec, tensors, base, rounds)
    }
}

/// Builds the header of the model that `name` holds after `rounds` rounds. `base` has the digests of a pretrained model.
pub(crate) fn export_header(
    name: &str,
    spec: &spec::RunSpec,
    tensors: &[v1::Tensor],
    base: &[(String, String)],
    rounds: u64,
) -> v1::ExportHeader {
    let parts = ModelParts { frozen: base.to_vec(), ..ModelParts::default() };
    let mut notes = spec.model_metadata();
    v1::ExportHeader {
        run: spec.name.clone(),
        name: name.to_owned(),
        round: rounds.checked_sub(1),
        tensors: tensors.to_vec(),
        parts: (!base.is_empty()).then(|| (&parts).into()),
        schema: notes.remove("schema").unwrap_or_default(),
        network: notes.remove("network").unwrap_or_default(),
        sequence: notes.remove("sequence").unwrap_or_default(),
        ..v1::ExportHeader::default()
    }
}
