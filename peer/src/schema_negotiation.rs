//! Schema negotiation between peers.
//!
//! Once enough peers have offered a description of their data, the one with the first name merges the descriptions as a
//! coordinator would. All others, including those that join later, adopt its schema. If two groups settle at the same
//! time, the peers that have not started give way.

use super::{
    documents,
    host::{ActiveRun, PeerHost},
    notices::TICK,
    runs::RunStart,
    site_trainer::{SiteJobs, fatal},
};
use causes::{Note, legacy};
use proto::{digest::Digest, limits::MESSAGE_BYTES, v1::PeerDocumentKind};
use serde::{Deserialize, Serialize};
use site::{WorkerError, admission::JobKind, data_description::DataDescriber, gateway::PendingDisclosure};
use spec::{
    RunSpec, escape_control_characters,
    schema::{
        Schema,
        merge::{compares_newcomers, negotiate_for_run, unused_key_notes},
        negotiation::Negotiation,
    },
    survey,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{task::spawn_blocking, time::sleep};
use tonic::Status;

/// Time for which a conflict is published before this peer gives up the run.
const LINGER: Duration = Duration::from_secs(3);

/// A peer's part in the negotiation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SchemaState {
    #[default]
    Unknown,
    /// The peer has a description. Text in the default alphabet needs no schema of its own.
    Offered {
        is_needed: bool,
    },
    /// The digest of the negotiated schema, or `None` if the run uses none.
    Settled(Option<Digest>),
    Conflict(String),
}

/// A negotiated schema, with the notes about columns and differences between the sites.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AgreedSchema {
    schema: Schema,
    /// The notes as sentences, which is all that some earlier releases stored.
    #[serde(rename = "notes")]
    sentences: Vec<String>,
    /// Empty if such a release has stored the schema.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    typed_notes: Vec<Note>,
    /// Whether the sites were compared, which they are not for given weights, or not fully by an older release.
    #[serde(default)]
    pub(crate) is_compared: bool,
    /// The sites whose descriptions were merged, or compared later. Releases before 0.2.0 did not store them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) founders: Vec<String>,
    /// Whether the merging peer has kept the descriptions.
    #[serde(default)]
    has_descriptions: bool,
}

impl AgreedSchema {
    pub(crate) const FILE: &str = "schema.json";

    fn new(schema: Schema, notes: Vec<Note>) -> Self {
        Self {
            schema,
            sentences: Note::render_all(&notes),
            typed_notes: notes,
            is_compared: true,
            founders: Vec::new(),
            has_descriptions: false,
        }
    }

    pub(crate) fn from_weights(schema: Schema) -> Self {
        Self { is_compared: false, ..Self::new(schema, Vec::new()) }
    }

    pub(crate) fn notes(&self) -> Vec<Note> {
        if self.typed_notes.is_empty() {
            self.sentences.iter().map(|sentence| legacy::stored_note(sentence)).collect()
        } else {
            self.typed_notes.clone()
        }
    }

    pub(crate) fn compares_newcomers(&self) -> bool {
        self.has_descriptions
    }

    /// Records the comparison of a site that has joined late.
    pub(crate) fn add_site(&mut self, name: &str, notes: Vec<Note>) {
        self.founders.push(name.to_owned());
        self.sentences.extend(Note::render_all(&notes));
        self.typed_notes.extend(notes);
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest::hash(&serde_json::to_vec(&self.schema).expect("a schema has string keys only"))
    }

    /// Returns the run file with this schema.
    pub(crate) fn complete(&self, spec: &RunSpec) -> Result<RunSpec, WorkerError> {
        let mut spec = spec.clone();
        spec.data.schema = Some(self.schema.clone());
        spec.check().map_err(|error| WorkerError::Training(error.to_string()))?;
        Ok(spec)
    }
}

/// Returns whether the peers agree on a run's schema, from exact statistics or from a private survey.
pub(crate) fn is_negotiated(spec: &RunSpec) -> bool {
    spec.asks_for_schema() || survey::is_pending(spec)
}

/// Waits until the run's schema is known. Returns `None` if it has its own, needs none, or cannot negotiate one. Only a
/// private survey calls `open_site`.
pub(crate) async fn negotiate(
    host: &PeerHost,
    active: &ActiveRun,
    start: &RunStart,
    open_site: impl FnOnce() -> Result<SiteJobs, WorkerError>,
) -> Result<Option<AgreedSchema>, WorkerError> {
    let run = &active.run;
    if !is_negotiated(&run.spec) {
        return Ok(None);
    }
    // Given weights already fix the model's inputs.
    let offer = if start.is_given() {
        SchemaState::Unknown
    } else if run.spec.pipeline().is_private() {
        let site = open_site()?;
        let scales = spawn_blocking(move || site.survey()).await;
        active.shared.view().description =
            Some(scales.map_err(|error| WorkerError::Internal(error.to_string()))?.map_err(fatal)?);
        SchemaState::Offered { is_needed: true }
    } else {
        describe(active).await?
    };
    host.notices.publish(|notice| notice.progress.schema = offer.clone());
    loop {
        let others = host.notices.in_run(&run.id);
        let mut needs = BTreeMap::new();
        for (name, state) in
            others.iter().map(|(name, notice)| (name, &notice.progress.schema)).chain([(&host.name, &offer)])
        {
            match state {
                SchemaState::Offered { is_needed } => drop(needs.insert(name, *is_needed)),
                SchemaState::Conflict(why) => {
                    return Err(WorkerError::Training(escape_control_characters(why)));
                }
                _ => {}
            }
        }
        let attempt = match precedent(host, active) {
            Some((_, _, None)) => return Ok(None),
            Some((_, name, Some(_))) => documents::fetch(host, &name, &run.id, PeerDocumentKind::Schema)
                .await
                .map_err(|why| format!("`{name}` has not sent the schema: {why}")),
            None if offer == SchemaState::Unknown => return Ok(None),
            None if needs.len() < run.nodes() || needs.keys().next() != Some(&&host.name) => {
                let silent: Vec<&String> = others.keys().filter(|name| !needs.contains_key(name)).collect();
                let merging = needs.keys().take(usize::from(needs.len() >= run.nodes())).copied();
                active.shared.view().set_wait(
                    "start",
                    "the negotiation of the schema",
                    silent.into_iter().chain(merging),
                );
                sleep(TICK).await;
                continue;
            }
            None if !needs.values().any(|is_needed| *is_needed) => return Ok(None),
            None => match collect(host, active, needs.into_keys().cloned().collect()).await {
                Ok(descriptions) => Ok(merge(host, active, descriptions).await?),
                Err(why) => Err(why),
            },
        };
        active.shared.view().set_blocker("schema", attempt.as_ref().err().cloned());
        if let Ok(schema) = attempt {
            return Ok(Some(schema));
        }
        sleep(5 * TICK).await;
    }
}

/// Returns the rank, name and schema of the peer to follow. Peers that have started come first.
fn precedent(host: &PeerHost, active: &ActiveRun) -> Option<(u8, String, Option<Digest>)> {
    let settled = host.notices.in_run(&active.run.id).into_iter().filter_map(|(name, notice)| {
        let SchemaState::Settled(digest) = notice.progress.schema else { return None };
        Some((if notice.progress.has_started { 0 } else { 2 }, name, digest))
    });
    settled.min()
}

/// Returns whether this peer, which has not started, must give up its schema for another one.
pub(crate) fn is_outranked(host: &PeerHost, active: &ActiveRun) -> bool {
    let SchemaState::Settled(own) = host.notices.own().progress.schema else { return false };
    is_negotiated(&active.run.spec)
        && precedent(host, active)
            .is_some_and(|(rank, name, theirs)| theirs != own && (rank, &name) < (2, &host.name))
}

/// Returns whether the named peer reads its data in the same way as this one, so that the two may mix.
pub(crate) fn agrees(host: &PeerHost, active: &ActiveRun, name: &str) -> bool {
    let theirs = host.notices.in_run(&active.run.id).get(name).map(|notice| notice.progress.schema.clone());
    match host.notices.own().progress.schema {
        SchemaState::Settled(None) => !matches!(theirs, Some(SchemaState::Settled(Some(_)))),
        own => theirs == Some(own),
    }
}

/// Refuses to mix with a peer whose `csv` data set has other columns, or whose header is not known yet.
pub(crate) fn check_csv_header(host: &PeerHost, active: &ActiveRun, name: &str) -> Result<(), Status> {
    let own = host.notices.own().progress.csv_header;
    if own.is_none() || name == host.name {
        return Ok(());
    }
    let theirs = host.notices.in_run(&active.run.id).get(name).map(|notice| notice.progress.clone());
    let theirs = theirs.filter(|progress| matches!(progress.schema, SchemaState::Settled(_)));
    let theirs =
        theirs.ok_or_else(|| Status::unavailable("the caller's columns are not known yet"))?.csv_header;
    if theirs.is_none() || theirs == own {
        active.shared.view().warnings.remove("columns");
        return Ok(());
    }
    let why = proto::csv_header::mismatch(&active.run.spec.data.name, &host.name, name);
    active.shared.view().warnings.insert("columns", why.clone());
    Err(Status::failed_precondition(why))
}

/// Describes this site's data, if they can be described.
async fn describe(active: &ActiveRun) -> Result<SchemaState, WorkerError> {
    let run = Arc::clone(&active.run);

    let source = run.site.datasets.get(&run.spec.data.name).filter(|source| source.negotiates_schema());
    let Some(source) = source.cloned() else { return Ok(SchemaState::Unknown) };
    let shared = Arc::clone(&active.shared);
    let describing = spawn_blocking(move || {
        let is_needed = source.needs_schema();
        if !is_needed && !run.site.describes_data {
            return Ok(SchemaState::Unknown);
        }
        run.gateway
            .admit(&run.id, 0, &run.spec, JobKind::Schema)
            .and_then(|permit| permit.check_selection())
            .map_err(fatal)?;
        let description = DataDescriber::new(&site::snapshots::redirected(&run.site)).describe(&run.spec);
        let description = description.map_err(|error| WorkerError::Training(error.to_string()))?;
        if description.0.len() > MESSAGE_BYTES / 2 {
            return Err(WorkerError::Training(
                "the description of the data is too large to send; give `[data.schema]` in the run file"
                    .to_owned(),
            ));
        }
        shared.view().description = Some(description);
        Ok(SchemaState::Offered { is_needed })
    });
    describing.await.map_err(|error| WorkerError::Internal(error.to_string()))?
}

async fn collect(
    host: &PeerHost,
    active: &ActiveRun,
    names: Vec<String>,
) -> Result<BTreeMap<String, String>, String> {
    let mut descriptions = BTreeMap::new();
    for name in names.into_iter().filter(|name| *name != host.name) {
        let fetched = documents::fetch(host, &name, &active.run.id, PeerDocumentKind::Description).await;
        descriptions.insert(
            name.clone(),
            fetched.map_err(|why| format!("`{name}` has not described its data: {why}"))?,
        );
    }
    Ok(descriptions)
}

async fn merge(
    host: &PeerHost,
    active: &ActiveRun,
    mut descriptions: BTreeMap<String, String>,
) -> Result<AgreedSchema, WorkerError> {
    let run = &active.run;
    // This site's description leaves it as a part of the schema.
    let own = active.shared.view().description.clone();
    let spent = active.shared.view().spent.filter(|_| run.spec.pipeline().is_private());
    if let Some((own, contents)) = own {
        let permit = run.gateway.admit(&run.id, 0, &run.spec, JobKind::Schema).map_err(fatal)?;
        let disclosure = PendingDisclosure::statistics(&own, spent);
        descriptions.insert(
            host.name.clone(),
            permit.release(own, disclosure, contents).await.map_err(fatal)?.into_inner(),
        );
    }
    let (spec, founders) = (Arc::clone(&run.spec), descriptions.keys().cloned().collect());
    let kept = descriptions.clone();
    let merged =
        spawn_blocking(move || negotiate_for_run(&spec, descriptions).map_err(|all| all.join("; "))).await;
    let agreed = merged
        .map_err(|error| WorkerError::Internal(error.to_string()))?
        .map_err(|why| {
            WorkerError::Training(format!(
                "the sites' data `{}` do not fit together: {why}",
                run.spec.data.name
            ))
        })
        .and_then(|Negotiation { schema, mut notes }| {
            notes.extend(unused_key_notes(&run.spec, &schema));
            let is_compared = !run.spec.pipeline().is_private();
            let has_descriptions = compares_newcomers(&run.spec, &schema);
            let agreed =
                AgreedSchema { is_compared, founders, has_descriptions, ..AgreedSchema::new(schema, notes) };
            if has_descriptions {
                super::late_sites::keep(run, agreed.digest(), kept)?;
            }
            agreed.complete(&run.spec).map(|_| agreed)
        });
    if let Err(error) = &agreed {
        host.notices.publish(|notice| notice.progress.schema = SchemaState::Conflict(error.to_string()));
        sleep(LINGER).await;
    }
    agreed
}

#[cfg(test)]
mod tests {
    use super::*;
    use causes::Code;
    use spec::schema::TextSchema;

    #[test]
    fn notes_reach_older_peers_as_sentences_and_survive_them() {
        let note = Note::warning(Code::SiteDifference, "column a; b is about 3 at west").in_columns(["a; b"]);
        let mut sent = serde_json::json!(AgreedSchema::new(TextSchema::plain().into(), vec![note.clone()]));
        let receive = |sent: &serde_json::Value| AgreedSchema::deserialize(sent).unwrap().notes();
        assert_eq!(sent["notes"], serde_json::json!([note.to_string()]));
        assert_eq!(receive(&sent), std::slice::from_ref(&note));
        sent.as_object_mut().unwrap().remove("typed_notes");
        assert_eq!(receive(&sent), [legacy::stored_note(&note.to_string())]);
    }
}
