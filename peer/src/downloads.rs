//! Model downloads between peers. Each one is authorised, and written to the disclosure record before it is sent.

use super::{
    config::may_read_models,
    documents::{find_run, has_been_member, withheld},
    final_model::{self, ReductionTree},
    host::{ActiveRun, PeerHost},
    initial_hashes::InitialTensorHashes,
    runs::KnownRun,
    serve::NodeRequest,
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use identity::{Identity, Role};
use proto::{
    chunk::{ChunkAssembler, bytes_of, chunks},
    digest::Digest,
    limits::STALL,
    pacing::PacedChannel,
    peers::peer_id,
    v1::{
        ExportHeader, ExportMessage, ModelRequest, VectorRef, export_message::Body, peers_client::PeersClient,
    },
};
use site::{
    data_description::with_own_spellings, description::Contents, disclosures::DisclosureKind,
    gateway::PendingDisclosure,
};
use std::sync::Arc;
use tokio::time::timeout;
use tonic::{Response, Status};

/// The response metadata with the push-sum weight of a partial mean.
const MASS: &str = "starling-mass";

pub(crate) type ModelStream = BoxStream<'static, Result<ExportMessage, Status>>;

/// A vector that the caller may have.
struct Download {
    run: Arc<KnownRun>,
    what: &'static str,
    header: ExportHeader,
    values: Arc<Vec<f32>>,
    mass: Option<f64>,
}

/// Answers a request for a model.
pub(crate) async fn serve(
    host: &PeerHost,
    caller: &Identity,
    request: ModelRequest,
) -> Result<Response<ModelStream>, Status> {
    let Download { run, what, mut header, values, mass } = authorise(host, caller, &request).await?;
    // A reader gets the classes as in this site's own export. The file that members share has no spellings.
    if may_read_models(&host.settings, caller)
        && let Ok(spec) = run.completed_spec()
        && let Some(schema) = with_own_spellings(&run.site, &spec).model_metadata().remove("schema")
    {
        header.schema = schema;
    }
    let digest = Digest::hash_vector(&values);
    let recipient = format!("{} {}", caller.role, caller.name);
    let round = header.round.unwrap_or(0);
    let permit = run.gateway.admit(&run.id, round, &run.spec, run.job_kind()).map_err(withheld)?;
    let spent =
        host.active().filter(|active| active.run.id == run.id).and_then(|active| active.shared.view().spent);
    let release = PendingDisclosure::vectors(DisclosureKind::Update, values.len() as u64 * 4, digest, spent)
        .described(format!("{what}, downloaded by {recipient}"));
    let contents = Contents::without_figures("mixed from updates that were checked and recorded");
    let values =
        permit.sending_to(recipient).release(values, release, contents).await.map_err(withheld)?.into_inner();

    let offset = if request.digest == digest.0 { request.offset } else { 0 };
    let model = VectorRef {
        name: algorithms::MODEL.to_owned(),
        digest: digest.0.to_vec(),
        length: values.len() as u64,
        encoded: None,
    };
    let header = Body::Header(ExportHeader { model: Some(model), ..header });
    let bodies = std::iter::once(header).chain(chunks(vec![bytes_of(&values)], offset).map(Body::Chunk));
    let mut response =
        Response::new(stream::iter(bodies.map(|body| Ok(ExportMessage { body: Some(body) }))).boxed());
    if let Some(mass) = mass.and_then(|mass| mass.to_string().parse().ok()) {
        response.metadata_mut().insert(MASS, mass);
    }
    Ok(response)
}

async fn authorise(host: &PeerHost, caller: &Identity, request: &ModelRequest) -> Result<Download, Status> {
    let (is_reader, is_peer) = (may_read_models(&host.settings, caller), caller.role == Role::Peer);
    let deny = || {
        let why = format!(
            "not for {caller}: peer `{}` serves its model only to members that need it and to the identities in its `model_readers`; ask its owner to add \"{} {}\"",
            host.name, caller.role, caller.name
        );
        host.certificates
            .refusals
            .log(&caller.to_string(), "it may not download the model (`model_readers`)");
        Status::permission_denied(why)
    };
    let no_model = || Status::failed_precondition("this peer has no model at the moment");
    if !is_reader && !is_peer {
        return Err(deny());
    }
    let active =
        host.active().filter(|active| request.run.is_empty() || active.run.id.as_str() == request.run);
    let header = active.as_ref().and_then(|active| active.header.get().cloned());
    if request.is_final {
        let run = find_run(host, &request.run)?;
        if !is_reader && !has_been_member(host, &run, &caller.name) {
            return Err(deny());
        }
        let digest = Digest::from_bytes(&request.digest).map_err(|_| no_model())?;
        let values = final_model::load(&run, digest).map_err(|_| no_model())?;
        let header = final_model::load_header(&run)
            .or(header)
            .unwrap_or_else(|| ExportHeader { round: Some(run.spec.rounds - 1), ..ExportHeader::default() });
        return Ok(Download { run, what: "the final model", header, values, mass: None });
    }
    let active = active.filter(|active| active.shared.view().has_started()).ok_or_else(no_model)?;
    let run = Arc::clone(&active.run);
    if request.reduction_tree.is_empty() {
        if !is_reader && !is_joining(host, &active, &caller.name).await? {
            return Err(deny());
        }
        let (header, values) = active.ask(NodeRequest::Model).await?.ok_or_else(no_model)?;
        return Ok(Download { run, what: "this peer's model", header, values, mass: None });
    }
    let tree = ReductionTree(request.reduction_tree.clone());
    let is_parent = is_peer
        && tree.0.get(&host.name) == Some(&caller.name)
        && active.shared.view().live.contains(&caller.name);
    let is_due = host.notices.own().progress.vote.awaits_candidate() && !run.is_finished();
    if !(is_parent && is_due && has_edge(host, &active, &caller.name).await?) {
        return Err(Status::failed_precondition("this peer owes the caller no part of the final model"));
    }
    let (values, mass) = final_model::reduce(host, &active, &tree).await.map_err(Status::unavailable)?;
    Ok(Download {
        run,
        what: "this peer's part of the final model",
        header: header.unwrap_or_default(),
        values: Arc::new(values),
        mass: Some(mass),
    })
}

/// Returns whether the named peer has this run file and needs a model to join or rejoin the run.
async fn is_joining(host: &PeerHost, active: &ActiveRun, name: &str) -> Result<bool, Status> {
    let is_outside = {
        let view = active.shared.view();
        view.detected.contains_key(name) && !view.live.contains(name)
    };
    Ok(is_outside && has_edge(host, active, name).await?)
}

async fn has_edge(host: &PeerHost, active: &ActiveRun, to: &str) -> Result<bool, Status> {
    let (from, to) = (peer_id(&host.name), peer_id(to));
    active.inspect(move |machine| machine.may_send(from, to)).await
}

/// Downloads and verifies a vector of `length` values. Returns its push-sum weight too, if it is a partial mean.
///
/// The first reply has no timeout, because the other peer may have to collect a subtree. Keepalives detect its failure.
/// A joining peer passes its `own` hashes, so that it refuses a model with another base.
pub(crate) async fn fetch(
    mut client: PeersClient<PacedChannel>,
    request: ModelRequest,
    length: usize,
    own: Option<&InitialTensorHashes>,
) -> Result<(Vec<f32>, Option<f64>), String> {
    let failed = |status: Status| status.message().to_owned();
    let response = client.model(request).await.map_err(failed)?;
    let mass = response.metadata().get(MASS).and_then(|mass| mass.to_str().ok()?.parse().ok());
    let mut stream = response.into_inner();
    let mut assembler = None;
    while let Some(message) =
        timeout(STALL, stream.message()).await.map_err(|_| "the download stalled")?.map_err(failed)?
    {
        match (message.body, &mut assembler) {
            (Some(Body::Header(ExportHeader { model: Some(model), parts, .. })), None) => {
                own.zip(parts).map_or(Ok(()), |(own, parts)| own.check_base(&parts.frozen))?;
                if model.length != length as u64 {
                    return Err(format!(
                        "its model has {} parameters, and this peer's has {length}",
                        model.length
                    ));
                }
                let digest = Digest::from_bytes(&model.digest).map_err(|error| error.to_string())?;
                assembler = Some(ChunkAssembler::new(length, digest));
            }
            (Some(Body::Chunk(chunk)), Some(assembler)) => {
                assembler.push(&chunk).map_err(|error| error.to_string())?;
            }
            _ => return Err("expected one header, then chunks".to_owned()),
        }
    }
    let values = assembler.ok_or("the reply was empty")?.finish().map_err(|error| error.to_string())?;
    if algorithms::is_finite(&values) {
        Ok((values, mass))
    } else {
        Err("its model is not finite".to_owned())
    }
}
