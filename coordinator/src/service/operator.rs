//! The `starling.v1.Operator` service: submits, watches and controls runs.

use super::{
    CoordinatorService,
    backup::back_up,
    blocking, catalogue,
    copy::copy,
    deletion::delete_run,
    draining,
    export::export,
    initial_model::InitialWeights,
    ledger::{ledgers, reset},
    projects::{self, exclusively},
    rollback::override_reconciliation,
    signature::sign,
    site_check::check_sites,
    store_wait::{command_run, show_run},
    submit::{extend, resume_failed, submit},
    unlearning::forget,
    weights::receive_from_operator,
};
use crate::{
    access::{Action, Caller, Resource, authorise},
    fleet::{RunHandle, command::ActorCommand},
    machine,
    run::{RunContext, check_reset},
    store::audit::AuditAction,
};
use futures::Stream;
use proto::v1::{self, ErrorCode, Event, ExportMessage, RunState, RunSummary, operator_server::Operator};
use std::{pin::Pin, sync::Arc};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// The number of events read from the store at a time.
const PAGE: usize = 256;

type OperatorStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Operator for CoordinatorService {
    type WatchRunStream = OperatorStream<Event>;
    type BackupStream = OperatorStream<v1::BackupPart>;
    type ExportRunStream = OperatorStream<ExportMessage>;
    type OfferWeightsStream = OperatorStream<v1::UploadReply>;

    async fn submit_run(
        &self,
        mut request: Request<v1::SubmitRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Submit).await?;
        submit(self, &caller, &request.into_inner().spec, InitialWeights::Own, None).await.map(Response::new)
    }

    async fn submit_run_from(
        &self,
        mut request: Request<v1::SubmitRunFromRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Submit).await?;
        let v1::SubmitRunFromRequest { spec, first } = request.into_inner();
        let first = first.ok_or_else(|| ErrorCode::Malformed.status("expected weights or a run"))?;
        submit(self, &caller, &spec, InitialWeights::read(first)?, None).await.map(Response::new)
    }

    async fn submit_signed_run(
        &self,
        mut request: Request<v1::SubmitSignedRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Submit).await?;
        let v1::SubmitSignedRunRequest { run: Some(run), signature: Some(signature) } = request.into_inner()
        else {
            return Err(ErrorCode::Malformed.status("expected a run file and a signature"));
        };
        let first = run.first.map_or(Ok(InitialWeights::Own), InitialWeights::read)?;
        submit(self, &caller, &run.spec, first, Some(signature)).await.map(Response::new)
    }

    async fn check_sites(
        &self,
        mut request: Request<v1::CheckSitesRequest>,
    ) -> Result<Response<v1::SiteCheckReport>, Status> {
        let caller = self.caller(&mut request, Action::Submit).await?;
        check_sites(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn upload_code(
        &self,
        mut request: Request<v1::CodeArchive>,
    ) -> Result<Response<v1::UploadedCode>, Status> {
        let caller = self.caller(&mut request, Action::Submit).await?;
        super::code::upload(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn read_run_code(
        &self,
        mut request: Request<v1::RunCodeRequest>,
    ) -> Result<Response<v1::RunCode>, Status> {
        let caller = self.caller(&mut request, Action::Export).await?;
        super::code::read(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn sign_run(
        &self,
        mut request: Request<v1::SignRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        sign(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn offer_weights(
        &self,
        mut request: Request<Streaming<v1::UploadRequest>>,
    ) -> Result<Response<Self::OfferWeightsStream>, Status> {
        self.caller(&mut request, Action::Submit).await?;
        let (sender, replies) = mpsc::channel(2);
        let service = self.clone();
        let inbound = request.into_inner();
        self.tasks.spawn(async move {
            let stop = service.parts.stop.clone();
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = receive_from_operator(&service, inbound, sender) => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }

    async fn list_runs(
        &self,
        mut request: Request<v1::ListRunsRequest>,
    ) -> Result<Response<v1::RunList>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        self.run_list(&caller, request.into_inner()).map(Response::new)
    }

    async fn show_run(
        &self,
        mut request: Request<v1::RunRequest>,
    ) -> Result<Response<v1::RunDetail>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        let run = self.run_for(&caller, Action::Read, &request.into_inner().run).await?;
        let metadata = Some(self.run_metadata(&run));
        let detail = show_run(&self.parts.store, run.clone()).await?;
        let causes = detail.summary.as_ref().map(|summary| run.causes(summary));
        Ok(Response::new(v1::RunDetail { metadata, causes, ..detail }))
    }

    async fn watch_run(
        &self,
        mut request: Request<v1::WatchRunRequest>,
    ) -> Result<Response<Self::WatchRunStream>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        let request = request.into_inner();
        let run = self.run_for(&caller, Action::Read, &request.run).await?;
        let length = self.parts.store.next_sequence(&run.shared.id);
        let (sender, events) = mpsc::channel(PAGE);
        let service = self.clone();
        self.tasks.spawn(async move {
            let stop = service.parts.stop.clone();
            tokio::select! {
                biased;
                () = stop.cancelled() => drop(sender.try_send(Err(draining()))),
                () = follow(&service.parts, &caller, run, request.from, &sender) => {}
            }
        });
        let mut response: Response<Self::WatchRunStream> =
            Response::new(Box::pin(ReceiverStream::new(events)));
        if let Ok(length) = length {
            response.metadata_mut().insert(proto::event::LOG_LENGTH_HEADER, length.into());
        }
        Ok(response)
    }

    async fn delete_run(
        &self,
        mut request: Request<v1::RunRequest>,
    ) -> Result<Response<v1::RunDeletion>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        delete_run(self, &caller, request.into_inner().run).await.map(Response::new)
    }

    async fn control_run(
        &self,
        mut request: Request<v1::ControlRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        let request = request.into_inner();
        let run = self.run_for(&caller, Action::Control, &request.run).await?;
        let (command, action) = match request.command() {
            v1::RunCommand::Pause => (machine::OperatorCommand::Pause, AuditAction::Paused),
            v1::RunCommand::Resume | v1::RunCommand::ResumeAnew => {
                (machine::OperatorCommand::Resume, AuditAction::Resumed)
            }
            v1::RunCommand::Cancel => (machine::OperatorCommand::Cancel, AuditAction::Cancelled),
            v1::RunCommand::Unspecified => {
                return Err(ErrorCode::Malformed.status("expected pause, resume or cancel"));
            }
        };
        let state = run.summary.borrow().state();
        if request.command() == v1::RunCommand::ResumeAnew {
            reset_states(&run, state).await?;
        }
        if state == RunState::Failed && command == machine::OperatorCommand::Resume {
            return resume_failed(self, &caller, &run).await.map(Response::new);
        }
        if matches!(state, RunState::Finished | RunState::Cancelled | RunState::Failed | RunState::Exhausted)
        {
            let label = state.as_str_name().trim_start_matches("RUN_STATE_").to_lowercase();
            return Err(ErrorCode::State.status(format!("run `{}` is {label}", run.shared.id)));
        }
        let note = Some(Box::new(caller.note(action, run.shared.id.as_str())));
        let summary = command_run(&run, |reply| ActorCommand::Control { command, note, reply }).await?;
        Ok(Response::new(summary))
    }

    async fn extend_run(
        &self,
        mut request: Request<v1::ExtendRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        extend(self, &caller, &request.into_inner()).await.map(Response::new)
    }

    async fn forget_worker(
        &self,
        mut request: Request<v1::ForgetWorkerRequest>,
    ) -> Result<Response<v1::Retraining>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        forget(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn export_run(
        &self,
        mut request: Request<v1::ExportRequest>,
    ) -> Result<Response<Self::ExportRunStream>, Status> {
        let caller = self.caller(&mut request, Action::Export).await?;
        let run = self.run_for(&caller, Action::Export, &request.get_ref().run).await?;
        let messages = export(&self.parts, &caller, &run, request.into_inner()).await?;
        Ok(Response::new(Box::pin(messages)))
    }

    async fn backup(
        &self,
        mut request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let caller = self.caller(&mut request, Action::Administer).await?;
        let parts = back_up(&self.parts, caller.peer(), &request.into_inner()).await?;
        Ok(Response::new(Box::pin(parts)))
    }

    async fn list_workers(
        &self,
        mut request: Request<v1::ListWorkersRequest>,
    ) -> Result<Response<v1::WorkerList>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        Ok(Response::new(self.worker_list(&caller, &request.into_inner().page.unwrap_or_default())))
    }

    async fn read_ledgers(
        &self,
        mut request: Request<v1::ReadLedgersRequest>,
    ) -> Result<Response<proto::v1::LedgerList>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        ledgers(&self.parts, caller, request.into_inner().dataset).await.map(Response::new)
    }

    async fn reset_ledger(
        &self,
        mut request: Request<v1::ResetLedgerRequest>,
    ) -> Result<Response<v1::Ledger>, Status> {
        let caller = self.caller(&mut request, Action::Administer).await?;
        reset(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn read_reconciliation(
        &self,
        mut request: Request<v1::ReadReconciliationRequest>,
    ) -> Result<Response<v1::Reconciliation>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        self.parts.access.require(&caller, Action::Read, Resource::Federation).await?;
        Ok(Response::new(self.parts.reconciler.status()))
    }

    async fn override_reconciliation(
        &self,
        mut request: Request<v1::OverrideReconciliationRequest>,
    ) -> Result<Response<v1::Reconciliation>, Status> {
        let caller = self.caller(&mut request, Action::Administer).await?;
        override_reconciliation(self, caller.peer(), &request.into_inner().reason).await.map(Response::new)
    }

    async fn release_worker(
        &self,
        mut request: Request<v1::ReleaseWorkerRequest>,
    ) -> Result<Response<v1::WorkerSummary>, Status> {
        let caller = self.caller(&mut request, Action::Control).await?;
        let worker = request.into_inner().worker;
        let (summary, was_quarantined) = release(self, caller, worker).await?;
        let mut reply = Response::new(summary);
        if !was_quarantined {
            reply.metadata_mut().insert(proto::UNCHANGED, 1.into());
        }
        Ok(reply)
    }

    async fn copy_run(
        &self,
        mut request: Request<v1::CopyRunRequest>,
    ) -> Result<Response<v1::RunCopy>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        copy(self, &caller, request.into_inner()).await.map(Response::new)
    }

    async fn list_projects(
        &self,
        mut request: Request<v1::ListProjectsRequest>,
    ) -> Result<Response<v1::ProjectList>, Status> {
        let caller = self.caller(&mut request, Action::ReadMetrics).await?;
        projects::list(&self.parts, caller, &request.into_inner().project).await.map(Response::new)
    }

    async fn change_project(
        &self,
        mut request: Request<v1::ChangeProjectRequest>,
    ) -> Result<Response<v1::Project>, Status> {
        let caller = self.caller(&mut request, Action::Administer).await?;
        exclusively(self, |parts| projects::change(parts, caller, request.into_inner()))
            .await
            .map(Response::new)
    }

    async fn set_project_member(
        &self,
        mut request: Request<v1::SetProjectMemberRequest>,
    ) -> Result<Response<v1::Project>, Status> {
        let caller = self.caller(&mut request, Action::ManageMembers).await?;
        exclusively(self, |parts| projects::set_member(parts, caller, request.into_inner()))
            .await
            .map(Response::new)
    }

    async fn delete_project(
        &self,
        mut request: Request<v1::DeleteProjectRequest>,
    ) -> Result<Response<v1::Project>, Status> {
        let caller = self.caller(&mut request, Action::Administer).await?;
        exclusively(self, |parts| projects::delete(parts, caller, request.into_inner().project))
            .await
            .map(Response::new)
    }

    async fn read_catalogue(
        &self,
        mut request: Request<v1::ReadCatalogueRequest>,
    ) -> Result<Response<v1::Catalogue>, Status> {
        let caller = self.caller(&mut request, Action::Read).await?;
        catalogue::read(&self.parts, &caller, request.get_ref()).await.map(Response::new)
    }
}

/// Ends a worker's quarantine in each run that the caller controls. Only an operator ends one that applies to all runs.
async fn release(
    service: &CoordinatorService,
    caller: Caller,
    worker: String,
) -> Result<(v1::WorkerSummary, bool), Status> {
    let summary =
        || service.workers_for(&caller, Action::Read).into_iter().find(|known| known.name == worker);
    let unknown = || {
        ErrorCode::NotFound
            .status(format!("no worker `{worker:.80}` has connected since the coordinator started"))
    };
    if !caller.may(Action::Control, Resource::Site(&worker)) {
        return Err(unknown());
    }
    let fleet = service.fleet();
    let mut scopes = Vec::new();
    if fleet.quarantined().contains(&worker) {
        service.parts.access.require(&caller, Action::Administer, Resource::Federation).await?;
        scopes.push(None);
    }
    let mut runs = fleet.runs_quarantining(&worker);
    runs.retain(|run| caller.may(Action::Read, Resource::Run(&fleet.projects.owner(run))));
    let (own, others): (Vec<_>, Vec<_>) = runs
        .into_iter()
        .partition(|run| caller.may(Action::Control, Resource::Run(&fleet.projects.owner(run))));
    if let Some(other) = others.first().filter(|_| own.is_empty()) {
        service.run_for(&caller, Action::Control, other).await?;
    }
    scopes.extend(own.into_iter().map(Some));
    let was_quarantined = !scopes.is_empty();
    let (name, note) = (worker.clone(), caller.note(AuditAction::Released, worker.as_str()));
    blocking(&service.parts, move |parts| {
        Ok(scopes
            .iter()
            .try_for_each(|run| parts.fleet.set_quarantine(run.as_deref(), &name, false, note.clone()))?)
    })
    .await?;
    Ok((summary().ok_or_else(unknown)?, was_quarantined))
}

/// Requests a reset of all client states for a run that is about to be resumed.
async fn reset_states(run: &RunHandle, state: RunState) -> Result<(), Status> {
    let id = &run.shared.id;
    check_reset(&run.shared).map_err(|why| ErrorCode::State.status(format!("run `{id}` {why}")))?;
    if !matches!(state, RunState::Failed | RunState::Paused) {
        let text = format!("run `{id}` is active; pause it first with `starling run pause {id}`");
        return Err(ErrorCode::State.status(text));
    }
    let reason = "an operator has asked for it".to_owned();
    run.send(ActorCommand::ResetStates { reason, is_restored: false }).await;
    Ok(())
}

/// Streams a run's event log from a sequence number, and follows it until the run ends or the caller leaves its project.
async fn follow(
    parts: &RunContext,
    caller: &Caller,
    run: RunHandle,
    mut from: u64,
    sender: &mpsc::Sender<Result<Event, Status>>,
) {
    let mut log = run.log.clone();
    loop {
        let (next, ended) = *log.borrow_and_update();
        while from < next {
            if caller.identity().is_some_and(|identity| identity.member().is_some()) {
                let owner = parts.fleet.projects.owner(&run.shared.id);
                let now = parts.access.caller(caller.peer().address, caller.identity());
                if let Err(status) = now.and_then(|now| authorise(&now, Action::Read, Resource::Run(&owner)))
                {
                    return drop(sender.send(Err(status)).await);
                }
            }
            let store = Arc::clone(&parts.store);
            let id = run.shared.id.clone();
            // Later events may be stored already, but the run's status does not reflect them yet.
            let count = (next - from).min(PAGE as u64) as usize;
            let page = tokio::task::spawn_blocking(move || {
                let encode = |stored: crate::store::StoredEvent| Event {
                    sequence: stored.sequence,
                    time_ms: stored.time_ms,
                    body: crate::store::event_json::event_json(&store, &id, &stored),
                };
                store.events(&id, from, count).map(|page| page.into_iter().map(encode).collect::<Vec<_>>())
            })
            .await;
            let events = match page {
                Ok(Ok(events)) if !events.is_empty() => events,
                Ok(Ok(_)) => break,
                Ok(Err(error)) => {
                    return drop(sender.send(Err(ErrorCode::Store.status(error.to_string()))).await);
                }
                Err(error) => {
                    return drop(sender.send(Err(ErrorCode::Store.status(error.to_string()))).await);
                }
            };
            for event in events {
                from = event.sequence + 1;
                if sender.send(Ok(event)).await.is_err() {
                    return;
                }
            }
        }
        if ended || log.changed().await.is_err() {
            if let Some(reason) = run.crash_reason().filter(|_| !ended) {
                let _ = sender.send(Err(ErrorCode::State.status(reason))).await;
            }
            return;
        }
    }
}
