//! The `starling.v1.Operator` service: submits, watches and controls runs.

use super::{
    CoordinatorService,
    backup::back_up,
    deletion::delete_run,
    draining,
    export::export,
    find_run,
    initial_model::InitialWeights,
    ledger::{ledgers, reset},
    peer_of,
    rollback::override_reconciliation,
    signature::sign,
    site_check::check_sites,
    store_wait::{command_run, show_run},
    submit::{extend, resume_failed, submit},
    unlearning::forget,
    weights::receive_from_operator,
};
use crate::{
    access::{audit::AuditAction, audit_note},
    machine,
    run::{ActorCommand, RunHandle, check_reset},
    store::Store,
};
use futures::Stream;
use proto::{
    current::{self, operator_server::Operator},
    v1::{self, ErrorCode, Event, ExportMessage, RunState, RunSummary},
};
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
        request: Request<v1::SubmitRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        submit(self, &peer, &request.into_inner().spec, InitialWeights::Own, None).await.map(Response::new)
    }

    async fn submit_run_from(
        &self,
        request: Request<v1::SubmitRunFromRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        let v1::SubmitRunFromRequest { spec, first } = request.into_inner();
        let first = first.ok_or_else(|| ErrorCode::Malformed.status("expected weights or a run"))?;
        submit(self, &peer, &spec, InitialWeights::read(first)?, None).await.map(Response::new)
    }

    async fn submit_signed_run(
        &self,
        request: Request<v1::SubmitSignedRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        let v1::SubmitSignedRunRequest { run: Some(run), signature: Some(signature) } = request.into_inner()
        else {
            return Err(ErrorCode::Malformed.status("expected a run file and a signature"));
        };
        let first = run.first.map_or(Ok(InitialWeights::Own), InitialWeights::read)?;
        submit(self, &peer, &run.spec, first, Some(signature)).await.map(Response::new)
    }

    async fn check_sites(
        &self,
        request: Request<current::CheckSitesRequest>,
    ) -> Result<Response<current::SiteCheckReport>, Status> {
        let peer = peer_of(&request)?;
        check_sites(self, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn sign_run(&self, request: Request<v1::SignRunRequest>) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        sign(self, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn offer_weights(
        &self,
        request: Request<Streaming<v1::UploadRequest>>,
    ) -> Result<Response<Self::OfferWeightsStream>, Status> {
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
        request: Request<current::ListRunsRequest>,
    ) -> Result<Response<current::RunList>, Status> {
        let page = request.into_inner().page.unwrap_or_default();
        page.check_run_id().map_err(|why| ErrorCode::Malformed.status(why))?;
        let (handles, next) = self.fleet().run_registry().page(&page);
        let runs = handles.iter().map(RunHandle::status).collect();
        let alerts = handles
            .iter()
            .map(|run| (run.shared.id.clone(), v1::RunAlerts { alerts: run.alerts.borrow().clone() }))
            .filter(|(_, of_run)| !of_run.alerts.is_empty())
            .collect();
        Ok(Response::new(current::RunList { runs, alerts, next }))
    }

    async fn show_run(&self, request: Request<v1::RunRequest>) -> Result<Response<v1::RunDetail>, Status> {
        let run = find_run(self.fleet(), &request.into_inner().run)?;
        show_run(&self.parts.store, run).await.map(Response::new)
    }

    async fn watch_run(
        &self,
        request: Request<v1::WatchRunRequest>,
    ) -> Result<Response<Self::WatchRunStream>, Status> {
        let request = request.into_inner();
        let run = find_run(self.fleet(), &request.run)?;
        let length = self.parts.store.next_sequence(&run.shared.id);
        let (sender, events) = mpsc::channel(PAGE);
        let service = self.clone();
        self.tasks.spawn(async move {
            let stop = service.parts.stop.clone();
            tokio::select! {
                biased;
                () = stop.cancelled() => drop(sender.try_send(Err(draining()))),
                () = follow(&service.parts.store, run, request.from, &sender) => {}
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
        request: Request<v1::RunRequest>,
    ) -> Result<Response<v1::RunDeletion>, Status> {
        let peer = peer_of(&request)?;
        delete_run(self, &peer, request.into_inner().run).await.map(Response::new)
    }

    async fn control_run(
        &self,
        request: Request<v1::ControlRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        let request = request.into_inner();
        let run = find_run(self.fleet(), &request.run)?;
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
            return resume_failed(self, &peer, &run).await.map(Response::new);
        }
        if matches!(state, RunState::Finished | RunState::Cancelled | RunState::Failed | RunState::Exhausted)
        {
            let label = state.as_str_name().trim_start_matches("RUN_STATE_").to_lowercase();
            return Err(ErrorCode::State.status(format!("run `{}` is {label}", run.shared.id)));
        }
        let note = Some(Box::new(audit_note(&peer, action, run.shared.id.as_str())));
        let summary = command_run(&run, |reply| ActorCommand::Control { command, note, reply }).await?;
        Ok(Response::new(summary))
    }

    async fn extend_run(
        &self,
        request: Request<v1::ExtendRunRequest>,
    ) -> Result<Response<RunSummary>, Status> {
        let peer = peer_of(&request)?;
        extend(self, &peer, &request.into_inner()).await.map(Response::new)
    }

    async fn forget_worker(
        &self,
        request: Request<v1::ForgetWorkerRequest>,
    ) -> Result<Response<v1::Retraining>, Status> {
        let peer = peer_of(&request)?;
        forget(self, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn export_run(
        &self,
        request: Request<v1::ExportRequest>,
    ) -> Result<Response<Self::ExportRunStream>, Status> {
        let peer = peer_of(&request)?;
        let messages = export(&self.parts, &peer, request.into_inner()).await?;
        Ok(Response::new(Box::pin(messages)))
    }

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let peer = peer_of(&request)?;
        let parts = back_up(&self.parts, &peer, &request.into_inner()).await?;
        Ok(Response::new(Box::pin(parts)))
    }

    async fn list_workers(
        &self,
        request: Request<current::ListWorkersRequest>,
    ) -> Result<Response<current::WorkerList>, Status> {
        Ok(Response::new(self.fleet().worker_page(&request.into_inner().page.unwrap_or_default())))
    }

    async fn read_ledgers(
        &self,
        request: Request<v1::ReadLedgersRequest>,
    ) -> Result<Response<proto::current::LedgerList>, Status> {
        ledgers(&self.parts.store, request.into_inner()).await.map(Response::new)
    }

    async fn reset_ledger(
        &self,
        request: Request<v1::ResetLedgerRequest>,
    ) -> Result<Response<v1::Ledger>, Status> {
        let peer = peer_of(&request)?;
        reset(self, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn read_reconciliation(
        &self,
        _: Request<current::ReadReconciliationRequest>,
    ) -> Result<Response<current::Reconciliation>, Status> {
        Ok(Response::new(self.parts.reconciler.status()))
    }

    async fn override_reconciliation(
        &self,
        request: Request<current::OverrideReconciliationRequest>,
    ) -> Result<Response<current::Reconciliation>, Status> {
        let peer = peer_of(&request)?;
        override_reconciliation(self, &peer, &request.into_inner().reason).await.map(Response::new)
    }

    async fn release_worker(
        &self,
        request: Request<v1::ReleaseWorkerRequest>,
    ) -> Result<Response<v1::WorkerSummary>, Status> {
        let peer = peer_of(&request)?;
        let worker = request.into_inner().worker;
        let note = audit_note(&peer, AuditAction::Released, worker.as_str());
        let (fleet, name) = (Arc::clone(self.fleet()), worker.clone());
        let released = tokio::task::spawn_blocking(move || fleet.set_quarantine(&name, false, note)).await;
        released.map_err(|error| ErrorCode::Store.status(error.to_string()))??;
        let known = self.fleet().workers().into_iter().find(|known| known.name == worker);
        known.map(Response::new).ok_or_else(|| {
            let short: String = worker.chars().take(80).collect();
            ErrorCode::NotFound
                .status(format!("no worker `{short}` has connected since the coordinator started"))
        })
    }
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

/// Streams a run's event log from a sequence number, and follows it until the run ends.
async fn follow(
    store: &Arc<Store>,
    run: RunHandle,
    mut from: u64,
    sender: &mpsc::Sender<Result<Event, Status>>,
) {
    let mut log = run.log.clone();
    loop {
        let (next, ended) = *log.borrow_and_update();
        while from < next {
            let store = Arc::clone(store);
            let id = run.shared.id.clone();
            let page = tokio::task::spawn_blocking(move || {
                let encode = |stored: crate::store::StoredEvent| Event {
                    sequence: stored.sequence,
                    time_ms: stored.time_ms,
                    body: crate::store::evaluations::event_json(&store, &id, &stored.event),
                };
                store.events(&id, from, PAGE).map(|page| page.into_iter().map(encode).collect::<Vec<_>>())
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
            return;
        }
    }
}
