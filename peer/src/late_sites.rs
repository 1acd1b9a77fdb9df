//! Compares a peer that joins after schema negotiation with the peers that took part in it.
//!
//! Only the peer that merged the descriptions has seen them. It keeps them, fetches the newcomer's, and adds its findings
//! to the schema's notes. The other peers then fetch those.

use super::{
    documents,
    host::{ActiveRun, PeerHost},
    notices::TICK,
    runs::KnownRun,
    schema_negotiation::{AgreedSchema, SchemaState},
};
use proto::{digest::Digest, v1::PeerDocumentKind};
use site::WorkerError;
use spec::schema::merge::{COMPARED_SITES_MAX, compare_newcomer};
use std::{collections::BTreeMap, convert::Infallible, sync::Arc};
use tokio::{task::spawn_blocking, time::sleep};

const FILE: &str = "descriptions.json";

/// The digest of a schema, and the descriptions of the sites that fit it.
type KeptDescriptions = (Digest, BTreeMap<String, String>);

/// Keeps the descriptions from which this peer has derived `schema`.
pub(crate) fn keep(
    run: &KnownRun,
    schema: Digest,
    descriptions: BTreeMap<String, String>,
) -> Result<(), WorkerError> {
    let kept: KeptDescriptions = (schema, descriptions.into_iter().take(COMPARED_SITES_MAX).collect());
    run.write(FILE, &kept)
}

pub(crate) async fn compare_forever(host: &PeerHost, active: &ActiveRun) -> Infallible {
    loop {
        if let Err(why) = step(host, active).await {
            tracing::debug!(why, "a late site has not been compared yet");
            sleep(10 * TICK).await;
        }
        sleep(TICK).await;
    }
}

async fn step(host: &PeerHost, active: &ActiveRun) -> Result<(), String> {
    let run = &active.run;
    let SchemaState::Settled(Some(digest)) = host.notices.own().progress.schema else { return Ok(()) };
    let (compared, awaits_comparison) = {
        let mut view = active.shared.view();
        let Some(schema) = view.schema.as_ref().filter(|schema| schema.compares_newcomers()) else {
            return Ok(());
        };
        let compared = schema.founders.clone();
        view.description.take_if(|_| compared.contains(&host.name));
        (compared, view.description.is_some())
    };
    host.notices.publish(|notice| {
        (notice.progress.compared, notice.progress.awaits_comparison) = (compared.len(), awaits_comparison);
    });
    let mut others = host.notices.in_run(&run.id);
    others.retain(|_, notice| notice.progress.schema == SchemaState::Settled(Some(digest)));
    let informed = others.iter().find(|(_, notice)| notice.progress.compared > compared.len());
    let newcomer =
        others.iter().find(|(name, notice)| notice.progress.awaits_comparison && !compared.contains(name));
    let schema = if let Some((name, _)) = informed {
        let schema: AgreedSchema = documents::fetch(host, name, &run.id, PeerDocumentKind::Schema).await?;
        Some(schema)
            .filter(|schema| schema.digest() == digest)
            .ok_or_else(|| format!("`{name}` has sent another schema"))?
    } else if let Some((name, _)) = newcomer {
        let kept: Option<KeptDescriptions> = run.read(FILE).map_err(|error| error.to_string())?;
        let Some((_, mut earlier)) = kept.filter(|(merged, _)| *merged == digest) else { return Ok(()) };
        let description: String =
            documents::fetch(host, name, &run.id, PeerDocumentKind::Description).await?;
        earlier.remove(name);
        let inputs = (Arc::clone(&run.spec), earlier.clone(), name.clone(), description.clone());
        let notes = spawn_blocking(move || compare_newcomer(&inputs.0, inputs.1, &inputs.2, inputs.3)).await;
        let notes = notes.ok().flatten().ok_or_else(|| format!("the description of `{name}` is invalid"))?;
        if notes.is_empty() {
            earlier.insert(name.clone(), description);
            keep(run, digest, earlier).map_err(|error| error.to_string())?;
        }
        let mut schema = active.shared.view().schema.clone().ok_or("this peer has no schema")?;
        schema.add_site(name, notes);
        schema
    } else {
        return Ok(());
    };
    active.shared.view().schema = Some(schema.clone());
    run.write(AgreedSchema::FILE, &Some(schema)).map_err(|error| error.to_string())
}
