//! The masked steps of schema negotiation for a training run, in which a site adds its sums to those of the others.
//!
//! A description and its nonce exist only in memory, so a description that is computed again never gets the same masks.

use super::secure::MaskingHandle;
use masks::{MaskingGroup, ProtocolRefusal, RoundParameters, WordWidth};
use proto::{
    digest::Digest,
    secure::parse_introduction,
    v1::{DataDescription, DeclineReason, SumRequest, worker_message::Body},
};
use site::{
    JobError,
    description::Contents,
    disclosures::DisclosureKind,
    gateway::{Checked, JobPermit, PendingDisclosure},
};
use spec::{
    names::RunId,
    schema::{
        masked::{SCHEMA_ROUND, SchemaSums},
        profiles::ProfiledSite,
    },
};

/// A description that has passed the site's policy, of which only the part without sums was sent.
pub(super) struct PendingSchema {
    pub(super) permit: JobPermit,
    pub(super) nonce: String,
    pub(super) sites: Vec<ProfiledSite>,
    pub(super) contents: Contents,
}

/// Returns the message with this site's masked vector.
pub(super) async fn mask(
    masking: &MaskingHandle,
    run: &RunId,
    request: &SumRequest,
) -> Result<Checked<Body>, JobError> {
    let refuse = |detail: &str| JobError::declined(DeclineReason::Secure, detail.to_owned());
    let malformed = || refuse("the request for the masked sums of its columns is malformed");
    let asked: SchemaSums = serde_json::from_str(&request.plan).map_err(|_| malformed())?;
    let is_offered = |pending: &std::sync::Arc<PendingSchema>| {
        asked.nonces.get(pending.permit.config().name.as_str()) == Some(&pending.nonce)
    };
    let pending = masking.offered_schemas().get(run).cloned().filter(is_offered);
    let pending = pending
        .ok_or_else(|| refuse("it no longer has the description that it offered, as after a restart"))?;
    let (spec, sites) = (pending.permit.plan.spec(), asked.nonces.len());
    if sites < spec.required_updates() {
        return Err(refuse(
            "the masked sum has fewer sites than the run file requires (`cohort.min_updates`)",
        ));
    }
    let mut vector = asked.answer(spec, &pending.sites).ok_or_else(malformed)?;
    let subject = Digest::hash(format!("schema of {run} {}", spec.to_json()).as_bytes());
    let terms = RoundParameters {
        run: run.to_string(),
        round: SCHEMA_ROUND,
        task: Digest::hash(format!("{subject} {}", request.plan).as_bytes()).0,
        width: WordWidth::Bits64,
        length: vector.len() as u64,
        min_updates: sites,
    };
    let content = if asked.asks_for_flags() {
        "flags from the comparison of sites"
    } else {
        "sums and profiles of the columns"
    };
    let (members, of) = (request.members.clone(), run.clone());
    let masked = masking.with_rounds(move |rounds| {
        let members: Vec<_> = members.iter().map(parse_introduction).collect::<Result<_, _>>()?;
        if !members.iter().map(|member| &member.worker).eq(asked.nonces.keys()) {
            return Err(ProtocolRefusal::NoCircle { round: 0 }.into());
        }
        Ok(rounds.mask_scores(&of, &MaskingGroup::new(terms, members)?, &subject)?.map(|masks| {
            masks.apply(0, &mut vector);
            vector
        }))
    });
    let other_sites = "it has already added its sums to those of other sites, and the difference would reveal one site's; submit the run again";
    let text = serde_json::json!(masked.await?.ok_or_else(|| refuse(other_sites))?).to_string();
    let disclosure = PendingDisclosure::vectors(
        DisclosureKind::Answer,
        text.len() as u64,
        Digest::hash(text.as_bytes()),
        None,
    );
    let disclosure = disclosure.described(format!("masked {content}, for a sum over {sites} sites"));
    let message = Body::Description(DataDescription { run: run.to_string(), sites: text });
    pending.permit.release(message, disclosure, pending.contents.clone()).await
}
