//! Agreement between peers on the commit of a pretrained model's base.
//!
//! Once enough peers have met, the one with the first name among those that use the hub resolves the revision. All others,
//! including those that join later, adopt its commit. Digests are still compared, so a disagreement cannot go unnoticed.

use super::{
    host::{ActiveRun, PeerHost},
    notices::TICK,
};
use serde::{Deserialize, Serialize};
use site::WorkerError;
use spec::pretrained::is_commit;
use tokio::time::sleep;

/// The file in a run's folder that keeps the commit across restarts.
pub(crate) const FILE: &str = "base-commit.json";

/// A peer's part in the agreement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BaseState {
    #[default]
    Unknown,
    Waiting,
    /// The commit of the open model, or `None` if its base comes from a folder.
    Opened(Option<String>),
}

/// Waits until this peer may open its model. Returns the commit to use, or `None` if it resolves the revision itself.
pub(crate) async fn agree(
    host: &PeerHost,
    active: &ActiveRun,
    is_new: bool,
) -> Result<Option<String>, WorkerError> {
    let run = &active.run;
    let Some((external, model)) = run.spec.external().and_then(|model| Some((model, model.fine_tuning()?)))
    else {
        return Ok(None);
    };
    if !is_new {
        return run.read(FILE);
    }
    let sources = site::pretrained::admit(run.site.pretrained.as_ref(), external);
    let uses_hub = sources.is_ok_and(|sources| sources.folder(&model.base).is_none());
    if !uses_hub || model.revision.as_deref().is_some_and(is_commit) {
        return Ok(None);
    }
    tracing::info!("waiting for the other peers, to agree on the base model's commit");
    host.notices.publish(|notice| notice.progress.base = BaseState::Waiting);
    loop {
        let mut others = host.notices.in_run(&run.id);
        others.retain(|_, notice| notice.progress.base != BaseState::Unknown);
        let opened = others.values().filter_map(|notice| match &notice.progress.base {
            BaseState::Opened(Some(commit)) => Some((notice.progress.has_started, commit)),
            _ => None,
        });
        if let Some((_, commit)) = opened.max() {
            return Ok(Some(commit.clone()));
        }
        let is_first = others
            .iter()
            .all(|(name, notice)| notice.progress.base != BaseState::Waiting || *name > host.name);
        let have_met =
            others.len() + 1 >= run.nodes() || others.values().any(|notice| notice.progress.has_started);
        if is_first && have_met {
            return Ok(None);
        }
        sleep(TICK).await;
    }
}
