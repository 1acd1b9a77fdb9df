//! A worker's steps in secure rounds. [`Participant`] makes the decisions, and this module persists them
//! before anything is sent.
//!
//! Commitments are read from disk for every step, so a restart makes no difference. Only the masking group of
//! a run's latest round is kept in memory, and the coordinator resends it.

use super::{
    evaluated_models::{EvaluatedModels, fitted_subject},
    key_folder::{KeyFileError, KeyFolder},
    known_workers::KnownWorkers,
    trained_models::TrainedModels,
};
use crate::{ConfigError, config::secure::SecureConfig};
use masks::{
    Digest, Fingerprint, KeyAnnouncement, MaskingGroup, Participant, ProtocolRefusal, Salt, ShareRequest,
    Signature, UploadMasking, UploadSecret, WorkerKeys,
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent},
};
use spec::names::{RunId, WorkerName};
use std::{collections::BTreeMap, path::Path};

/// Reason why a worker declines a step of a secure round.
#[derive(Debug, thiserror::Error)]
pub enum SecureAggregationError {
    /// The step could expose an individual update.
    #[error(transparent)]
    Objection(#[from] ProtocolRefusal),
    /// The coordinator's message is malformed.
    #[error(transparent)]
    Message(#[from] proto::secure::SecureError),
    /// A member's name is invalid. It is rejected because names appear in logs and in commands suggested to
    /// the owner.
    #[error("the members' list has an invalid worker name: {0}")]
    Name(#[from] spec::names::NameError),
    /// A worker presented a key that differs from the remembered one.
    #[error("{0}")]
    OtherKey(String),
    /// Keys or commitments cannot be read or stored.
    #[error("keys of secure aggregation: {0}")]
    Disk(#[from] KeyFileError),
    /// The owner's file of known workers cannot be used.
    #[error(transparent)]
    Known(#[from] ConfigError),
    /// The coordinator's minimum number of updates is lower than the run file's.
    #[error(
        "{least} updates would be enough for a sum, but the run file says {needed} (`cohort.min_updates`)"
    )]
    Least {
        /// Minimum that the masking group would use.
        least: usize,
        /// Minimum that the run file requires.
        needed: usize,
    },
    /// Two sums with the same noise share would reveal the update with that share alone.
    #[error(
        "this worker has already masked its noised update of round {round} for another group, and noise is never \
         used twice; it takes part again in the next round"
    )]
    ReusedNoise {
        /// Round of the update.
        round: u64,
    },
    /// The mask key is missing, because the worker lost its disk or the run had ended.
    #[error("this worker has no mask key for the run any more; it will create a new key for the next round")]
    NoKey,
}

impl SecureAggregationError {
    /// Returns whether the owner can fix the problem while the round is open. Other workers' keys are
    /// reloaded for each step.
    pub fn can_settle(&self) -> bool {
        matches!(self, Self::OtherKey(_) | Self::Known(_) | Self::Objection(ProtocolRefusal::Stranger { .. }))
    }
}

/// A worker's keys, commitments and masking groups.
#[derive(Debug)]
pub struct SecureRounds {
    worker: WorkerName,
    settings: SecureConfig,
    folder: KeyFolder,
    coworkers: KnownWorkers,
    models: TrainedModels,
    evaluated: EvaluatedModels,
    groups: BTreeMap<RunId, MaskingGroup>,
    /// History id of the current coordinator.
    history: u64,
    /// The last objection that was logged for the owner.
    last_warning: String,
}

impl SecureRounds {
    /// Opens the stored keys. The caller must hold the state directory's lock.
    ///
    /// # Errors
    /// Fails if the keys or the file of known workers cannot be used.
    pub fn open(
        state_dir: &Path,
        worker: &WorkerName,
        settings: &SecureConfig,
    ) -> Result<Self, SecureAggregationError> {
        settings.read_known()?;
        let folder = KeyFolder::open(state_dir)?;
        folder.vouching_key()?;
        Ok(Self {
            worker: worker.clone(),
            settings: settings.clone(),
            folder,
            coworkers: KnownWorkers::new(state_dir),
            models: TrainedModels::new(state_dir),
            evaluated: EvaluatedModels::new(state_dir),
            groups: BTreeMap::new(),
            history: 0,
            last_warning: String::new(),
        })
    }

    /// Sets the coordinator history id for subsequent steps. Backups of a coordinator share its id, while
    /// another coordinator may reuse its run names.
    pub fn set_history(&mut self, history: u64) {
        self.history = history;
    }

    /// Builds this worker's key exchange message for a run. Repeated calls return the same message.
    ///
    /// # Errors
    /// Fails if the keys cannot be stored.
    pub fn introduce(&self, run: &RunId) -> Result<KeyAnnouncement, SecureAggregationError> {
        let mask_key = self.folder.make_mask_key(run, self.history)?;
        let vouching_key = self.folder.vouching_key()?;
        Ok(KeyAnnouncement::new(run.as_str(), self.worker.as_str(), &mask_key, &vouching_key))
    }

    /// Validates and accepts a round's masking group.
    ///
    /// # Errors
    /// Fails if the worker declines to take part with this group.
    pub fn accept_group(&mut self, run: &RunId, group: MaskingGroup) -> Result<(), SecureAggregationError> {
        for member in group.members() {
            member.worker.parse::<WorkerName>()?;
        }
        self.step(run, &group, None, None)?;
        self.groups.insert(run.clone(), group);
        self.last_warning.clear();
        Ok(())
    }

    /// Returns whether this objection differs from the last one logged, and remembers it.
    pub fn is_new_objection(&mut self, objection: &str) -> bool {
        let is_news = self.last_warning != objection;
        objection.clone_into(&mut self.last_warning);
        is_news
    }

    /// Checks that the group's minimum number of updates is at least `needed`, and returns the group's size.
    /// In a private run, each update contributes part of the noise.
    ///
    /// # Errors
    /// Fails if the minimum is too low or the group was not accepted.
    pub fn check_min_updates(
        &self,
        run: &RunId,
        round: u64,
        needed: usize,
    ) -> Result<usize, SecureAggregationError> {
        let group = self.masking_group(run, round)?;
        let least = group.min_set_size();
        if least < needed {
            Err(SecureAggregationError::Least { least, needed })
        } else {
            Ok(group.members().len())
        }
    }

    /// Returns the names of the members of a round's accepted group.
    pub fn member_names(&self, run: &RunId, round: u64) -> Result<Vec<String>, SecureAggregationError> {
        Ok(self.masking_group(run, round)?.members().iter().map(|member| member.worker.clone()).collect())
    }

    /// Checks that a round's group consists of `members`, and that its sum needs all of them.
    pub fn require_members(
        &self,
        run: &RunId,
        round: u64,
        members: &[String],
    ) -> Result<(), SecureAggregationError> {
        if self.member_names(run, round)? != members {
            return Err(ProtocolRefusal::NoCircle { round }.into());
        }
        self.check_min_updates(run, round, members.len()).map(drop)
    }

    /// Binds an update that contains a noise share to the round's masking group. Call it before [`Self::mask`].
    ///
    /// A pending update outlives a change of the coordinator's history, which starts new commitments. The ledger charges
    /// for that update once, so it must not appear in a second sum.
    ///
    /// # Errors
    /// If the update is bound to another group, or the binding cannot be stored.
    pub fn bind_noise_share(
        &self,
        run: &RunId,
        round: u64,
        update: &Digest,
    ) -> Result<(), SecureAggregationError> {
        let is_bound = self.folder.bind_noised(run, round, update, self.masking_group(run, round)?.id())?;
        if is_bound { Ok(()) } else { Err(SecureAggregationError::ReusedNoise { round }) }
    }

    /// Returns the masks for the update with digest `update` and `length` integers. The same update always
    /// gets the same masks, even after a restart, unless `secure.secret` changes. A different update never does.
    ///
    /// # Errors
    /// Fails if the update must not be sent or the commitment cannot be stored.
    pub fn mask(
        &mut self,
        run: &RunId,
        round: u64,
        task: &Digest,
        update: Digest,
        length: usize,
    ) -> Result<UploadMasking, SecureAggregationError> {
        let group = self.masking_group(run, round)?;
        let found = length;
        let expected = group.terms().length as usize;
        if found != expected {
            return Err(ProtocolRefusal::Length { found, expected }.into());
        }
        if self.prepare_repeat(run, &group, update)?
            && let Some(ParticipantAction::Upload { masked, .. }) = self.step(run, &group, None, None)?
        {
            return Ok(*masked);
        }
        let trained =
            ParticipantEvent::Trained { round, task: *task, secret: UploadSecret(identity::random()) };
        match self.step(run, &group, Some(trained), Some(update))? {
            Some(ParticipantAction::Upload { masked, .. }) => Ok(*masked),
            _ => Err(ProtocolRefusal::NoCircle { round }.into()),
        }
    }

    /// Returns whether `update` is the pending upload for `group`, and renews its secret if `secure.secret` has changed.
    ///
    /// The key of the shares that a worker addresses to itself depends only on the upload secret, but their plaintext
    /// depends on the federation secret. The old upload secret would therefore reuse a nonce. Unlike a second update,
    /// masking the same update again is safe in a group of three.
    fn prepare_repeat(
        &self,
        run: &RunId,
        group: &MaskingGroup,
        update: Digest,
    ) -> Result<bool, KeyFileError> {
        let mut stored = self.folder.stored(run)?;
        let is_repeat = stored.update == Some(update)
            && stored.record.uploaded.is_some_and(|last| last.to == *group.id());
        let federation = Some(self.settings.secret.fingerprint());
        if is_repeat && stored.federation != federation {
            stored.record.secret = stored.record.secret.map(|_| UploadSecret(identity::random()));
            stored.federation = federation;
            self.folder.store(run, &stored)?;
        }
        Ok(is_repeat)
    }

    /// Returns the masks for the metrics of `model`, after committing to the group's sites. Returns `None` if the model or
    /// the round already has another sum.
    pub fn mask_scores(
        &self,
        run: &RunId,
        group: &MaskingGroup,
        model: &proto::digest::Digest,
    ) -> Result<Option<masks::Masks>, SecureAggregationError> {
        let names = group.members().iter().map(|member| Ok(member.worker.parse::<WorkerName>()?.to_string()));
        let sites = names.collect::<Result<Vec<_>, SecureAggregationError>>()?.join(" ");
        let participant = self.participant(run)?.ok_or(SecureAggregationError::NoKey)?;
        let (masks, newcomers) =
            participant.mask_complete_sum(group).map_err(|refusal| self.explain(group, refusal.into()))?;
        if !newcomers.is_empty() {
            self.perform(run, vec![ParticipantAction::Remember(newcomers)], None)?;
        }
        let round = format!("{} {run} {}", self.history, group.terms().round);
        Ok(self.evaluated.commit(&[[round, model.to_string()], [model.to_string(), sites]])?.then_some(masks))
    }

    /// Commits to the sites of a run that only evaluates trees or a regression. Returns false if other sites have
    /// fitted or evaluated its model on this data set.
    pub fn commit_evaluation(
        &self,
        run: &RunId,
        round: u64,
        spec: &spec::RunSpec,
    ) -> Result<bool, SecureAggregationError> {
        let (keys, dataset) = (serde_json::json!(spec), &spec.data.name);
        let analyses = keys["analyses"].as_object().into_iter().flat_map(serde_json::Map::values);
        for model in
            analyses.filter(|analysis| analysis["kind"] == "evaluate").map(|analysis| &analysis["model"])
        {
            // Earlier releases stored only the digest of the file.
            let file = proto::digest::Digest::hash(format!("{dataset} {model}").as_bytes());
            let fingerprint = analyses::fingerprint::model_fingerprint(model.as_str().unwrap_or_default());
            let (subjects, sites) =
                ([file.to_string(), fitted_subject(dataset, fingerprint)], self.member_names(run, round)?);
            if !self.evaluated.commit(&subjects.map(|subject| [subject, sites.join(" ")]))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Records the sites with which a fit sums the losses of these models, unless a model already has its sites.
    ///
    /// A fit is not refused, because unrelated fits can pass through the same model, such as a constant.
    pub fn record_fitted(
        &self,
        dataset: &str,
        models: &[u64],
        sites: &[String],
    ) -> Result<(), SecureAggregationError> {
        for &model in models {
            self.evaluated.commit(&[[fitted_subject(dataset, model), sites.join(" ")]])?;
        }
        Ok(())
    }

    /// Records what a round sums, and warns the owner if its difference from an earlier sum may expose one site.
    ///
    /// Unrelated analyses ask equal questions, so an analysis is compared by its settings and its sites instead. A private
    /// analysis needs no warning, because each site adds its own noise.
    pub fn note_sum(
        &self,
        run: &RunId,
        round: u64,
        spec: &spec::RunSpec,
        model: &proto::digest::Digest,
    ) -> Result<(), SecureAggregationError> {
        let Some(settings) = &spec.analysis else { return self.note_model(run, round, model) };
        if spec.pipeline().is_private() {
            return Ok(());
        }
        let keys = serde_json::json!(spec);
        let added =
            ["/analyses", "/data/where", "/data/derive"].into_iter().filter_map(|key| keys.pointer(key));
        let mut analysis = serde_json::json!([spec.data.name, settings]).to_string();
        analysis.extend(added.map(ToString::to_string));
        if let Some(before) = self.models.record_analysis(&analysis, &self.member_names(run, round)?, run)? {
            tracing::warn!(
                %run,
                "this analysis repeats `{before}` with other sites; the difference between the two results may reveal one \
                 site's answers"
            );
        }
        Ok(())
    }

    /// Records a round's model and warns the owner if the worker has trained it before.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub fn note_model(
        &self,
        run: &RunId,
        round: u64,
        model: &proto::digest::Digest,
    ) -> Result<(), SecureAggregationError> {
        if let Some((before, at)) = self.models.record(model, run, round)? {
            tracing::warn!(
                %run,
                round,
                "the model is that of round {at} of `{before}`, which this worker has trained before. After a void round \
                 this is expected; otherwise the difference between the two sums may reveal one worker's update"
            );
        }
        Ok(())
    }

    /// Votes for the set of updates to sum.
    ///
    /// # Errors
    /// Fails if the worker objects or cannot store its vote.
    pub fn vote(
        &mut self,
        run: &RunId,
        round: u64,
        salts: BTreeMap<usize, Salt>,
    ) -> Result<Signature, SecureAggregationError> {
        let group = self.masking_group(run, round)?;
        match self.step(run, &group, Some(ParticipantEvent::Close { round, salts }), None)? {
            Some(ParticipantAction::Vote { signature, .. }) => Ok(signature),
            _ => Err(ProtocolRefusal::NoCircle { round }.into()),
        }
    }

    /// Returns the secret shares that remove the masks from the agreed sum.
    ///
    /// # Errors
    /// Fails if the worker objects.
    pub fn reveal(
        &mut self,
        run: &RunId,
        round: u64,
        opening: ShareRequest,
    ) -> Result<Vec<u8>, SecureAggregationError> {
        let group = self.masking_group(run, round)?;
        match self.step(run, &group, Some(ParticipantEvent::Open { round, opening }), None)? {
            Some(ParticipantAction::Reveal { shares, .. }) => Ok(shares),
            _ => Err(ProtocolRefusal::NoCircle { round }.into()),
        }
    }

    /// Erases a round's upload secret after the round is committed.
    ///
    /// # Errors
    /// Fails if the change cannot be written.
    pub fn on_round_committed(&mut self, run: &RunId, round: u64) -> Result<(), SecureAggregationError> {
        let Some(mut participant) = self.participant(run)? else { return Ok(()) };
        self.perform(run, participant.handle(ParticipantEvent::RoundClosed { round }), None)?;
        Ok(())
    }

    /// Erases the mask key after a run has ended. The commitments remain, in case the run reappears.
    ///
    /// # Errors
    /// Fails if the files cannot be erased.
    pub fn on_run_ended(&mut self, run: &RunId) -> Result<(), SecureAggregationError> {
        self.groups.remove(run);
        let Some(mut participant) = self.participant(run)? else { return Ok(()) };
        self.perform(run, participant.handle(ParticipantEvent::RunOver), None)?;
        Ok(())
    }

    /// Returns the last round of a run in which the worker uploaded or voted.
    pub fn last(&self, run: &RunId) -> Option<u64> {
        self.folder.stored(run).ok()?.record.last()
    }

    fn masking_group(&self, run: &RunId, round: u64) -> Result<MaskingGroup, SecureAggregationError> {
        let group = self.groups.get(run).filter(|group| group.terms().round == round);
        Ok(group.cloned().ok_or(ProtocolRefusal::NoCircle { round })?)
    }

    /// Loads a run's protocol participant from disk. Returns `None` if there is no mask key.
    fn participant(&self, run: &RunId) -> Result<Option<Participant>, SecureAggregationError> {
        let Some(mask_key) = self.folder.mask_key(run)? else { return Ok(None) };
        let identity = WorkerKeys {
            name: self.worker.to_string(),
            mask_key,
            vouching_key: self.folder.vouching_key()?,
            federation: self.settings.secret.clone(),
        };
        let known = self.settings.read_known()?;
        let is_closed = known.is_some();
        let keys = match known {
            Some(known) => known.into_iter().map(|(name, key)| (name, key.0)).collect(),
            None => self.coworkers.read()?.into_iter().map(|(name, met)| (name, met.key.0)).collect(),
        };
        let owner = GroupPolicy { least: self.settings.least, keys, is_closed };
        Ok(Some(Participant::new(identity, owner, self.folder.stored(run)?.record)))
    }

    /// Gives the participant the masking group and then `event`, and returns the action to send. `update` is
    /// the digest of the update that a new upload secret is for.
    fn step(
        &self,
        run: &RunId,
        group: &MaskingGroup,
        event: Option<ParticipantEvent>,
        update: Option<Digest>,
    ) -> Result<Option<ParticipantAction>, SecureAggregationError> {
        let mut participant = self.participant(run)?.ok_or(SecureAggregationError::NoKey)?;
        let met = participant.handle(ParticipantEvent::Members(Box::new(group.clone())));
        let again = self.perform(run, met, None).map_err(|fault| self.explain(group, fault))?;
        let Some(event) = event else { return Ok(again) };
        self.perform(run, participant.handle(event), update)
    }

    /// Performs the actions that write to disk, and returns the action to send afterwards.
    fn perform(
        &self,
        run: &RunId,
        actions: Vec<ParticipantAction>,
        update: Option<Digest>,
    ) -> Result<Option<ParticipantAction>, SecureAggregationError> {
        let mut leaves = None;
        for action in actions {
            match action {
                ParticipantAction::Remember(newcomers) => {
                    self.coworkers.remember(&newcomers)?;
                    for (worker, key) in newcomers {
                        tracing::info!(%run, worker, key = %Fingerprint(key), "trusting the key of a new \
                            worker on first use");
                    }
                }
                ParticipantAction::Persist(record) => {
                    let mut stored = self.folder.stored(run)?;
                    let kept = stored.update.filter(|_| record.secret.is_some());
                    (stored.record, stored.update) = (record, update.or(kept));
                    if update.is_some() {
                        stored.federation = Some(self.settings.secret.fingerprint());
                    }
                    self.folder.store(run, &stored)?;
                }
                ParticipantAction::EraseKey => self.folder.erase_key(run)?,
                ParticipantAction::Decline { objection, .. }
                | ParticipantAction::Object { objection, .. } => {
                    return Err(objection.into());
                }
                ParticipantAction::Upload { .. }
                | ParticipantAction::Vote { .. }
                | ParticipantAction::Reveal { .. } => leaves = Some(action),
            }
        }
        Ok(leaves)
    }

    /// Adds instructions for the owner to an error about a changed key.
    fn explain(&self, group: &MaskingGroup, fault: SecureAggregationError) -> SecureAggregationError {
        let SecureAggregationError::Objection(ProtocolRefusal::OtherKey { worker }) = &fault else {
            return fault;
        };
        let member = group.index(worker).map(|index| &group.members()[index]);
        let Some(shown) = member.map(|member| Fingerprint(member.vouching_key)) else { return fault };
        if let Some(file) = &self.settings.known {
            return SecureAggregationError::OtherKey(format!(
                "\"{worker}\" presents a different key from the one in {}. If its owner confirms by \
                 telephone that its new key is {shown}, correct its line there. Until then this worker sends \
                 no update",
                file.display()
            ));
        }
        self.coworkers
            .refuse(worker, shown)
            .map_or_else(SecureAggregationError::Disk, SecureAggregationError::OtherKey)
    }
}
