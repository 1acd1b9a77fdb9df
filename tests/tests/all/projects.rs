//! Tests every call with every role of a project, against that project and against another.

use crate::identity::TlsCoordinator;
use futures::{StreamExt, TryStreamExt, stream};
use identity::{Identity, Role, SigningRequest};
use proto::v1::{
    self, access_client::AccessClient, coordinator_message::Body, fleet_client::FleetClient,
    operator_client::OperatorClient, submit_run_from_request::First, worker_message::Body as WorkerBody,
};
use std::{fmt::Debug, time::Duration};
use tonic::{Code, Response, Status, Streaming, transport::Channel};

/// The members, from the fewest rights to the most. `removed` belongs to no project any more.
const MEMBERS: [&str; 5] = ["removed", "metrics", "viewer", "analyst", "lead"];
const PRIVATE: &str = "[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\nclip_norm=0.5\n\
    delta=1e-5\nnoise_multiplier=2.0\nsampling={kind='everyone'}\n";

/// Returns a run file that waits for ever. Everything that belongs to a project has the project's name as its prefix.
fn run_file(project: &str, name: &str) -> String {
    format!(
        "name='{project}-{name}'\nproject='{project}'\nrounds=2\nmodel={{kind='flat',parameters=4}}\n\
         data.name='{project}-data'\ncohort={{min_workers=2,population=2}}\n{PRIVATE}"
    )
}

fn membership(project: &str, name: &str, role: &str) -> v1::SetProjectMemberRequest {
    let member = v1::ProjectMember { name: name.into(), role: role.into(), label: String::new() };
    v1::SetProjectMemberRequest { project: project.into(), member: Some(member) }
}

/// The projects `own` and `secret`, each with a site, a catalogue entry, a ledger, an active run and a deleted one.
struct TwoProjects {
    coordinator: TlsCoordinator,
    operator: OperatorClient<Channel>,
}

impl TwoProjects {
    async fn start() -> Self {
        let coordinator = TlsCoordinator::start(86_400, |_| {}).await;
        let operator =
            OperatorClient::new(coordinator.channel(&coordinator.issue(Role::Operator, "admin")).await);
        let mut federation = Self { coordinator, operator };
        for project in ["own", "secret"] {
            federation.add_project(project).await;
        }
        for member in MEMBERS {
            let role = if member == "removed" { "lead" } else { member };
            federation.operator.set_project_member(membership("own", member, role)).await.unwrap();
        }
        federation.operator.set_project_member(membership("own", "removed", "")).await.unwrap();
        federation
    }

    async fn add_project(&mut self, project: &str) {
        let (site, dataset) = (format!("{project}-site"), format!("{project}-data"));
        let created = v1::ChangeProjectRequest {
            project: project.into(),
            create: true,
            add_sites: vec![site.clone()],
            add_datasets: vec![dataset.clone()],
            ..Default::default()
        };
        self.operator.change_project(created).await.unwrap();
        // Each site also holds the other project's data set.
        let datasets = vec!["own-data".to_owned(), "secret-data".to_owned()];
        let entry = |dataset: &String| v1::CatalogueEntry { dataset: dataset.clone(), ..Default::default() };
        let catalogue = v1::CatalogueUpdate { entries: datasets.iter().map(entry).collect() };
        let hello = v1::Hello {
            protocol: proto::version::PROTOCOL_VERSION,
            worker: site.clone(),
            datasets,
            ..Default::default()
        };
        let heartbeats = stream::repeat(()).then(async |()| {
            tokio::time::sleep(Duration::from_millis(20)).await;
            WorkerBody::Heartbeat(v1::Heartbeat::default())
        });
        let messages =
            stream::iter([WorkerBody::Hello(hello), WorkerBody::Catalogue(catalogue)]).chain(heartbeats);
        let mut fleet =
            FleetClient::new(self.coordinator.channel(&self.coordinator.issue(Role::Worker, &site)).await);
        let session = fleet.session(messages.map(|body| v1::WorkerMessage { body: Some(body) })).await;
        let mut session = session.unwrap().into_inner();
        // The echo of a heartbeat follows the stored catalogue.
        while !matches!(session.message().await.unwrap().unwrap().body, Some(Body::Heartbeat(_))) {}
        tokio::spawn(session.count());
        for name in ["run", "deleted"] {
            self.operator.submit_run(v1::SubmitRunRequest { spec: run_file(project, name) }).await.unwrap();
        }
        let run = format!("{project}-deleted");
        let cancel = v1::ControlRunRequest { run: run.clone(), command: v1::RunCommand::Cancel.into() };
        self.operator.control_run(cancel).await.unwrap();
        self.operator.delete_run(v1::RunRequest { run }).await.unwrap();
    }

    async fn member(&self, name: &str) -> Channel {
        let (role, name) = Identity::member_subject(name);
        self.coordinator.channel(&self.coordinator.issue(role, &name)).await
    }

    /// Returns what an operator sees of the project `secret`.
    async fn secret_state(&mut self) -> String {
        let filter = Some(v1::RunFilter { project: "secret".into(), ..Default::default() });
        let runs =
            self.operator.list_runs(v1::ListRunsRequest { page: None, filter }).await.unwrap().into_inner();
        let runs: Vec<_> = runs.runs.iter().map(|run| (&run.id, run.state, run.rounds)).collect();
        let project =
            text(self.operator.list_projects(v1::ListProjectsRequest { project: "secret".into() }).await);
        let ledger =
            text(self.operator.read_ledgers(v1::ReadLedgersRequest { dataset: "secret-data".into() }).await);
        format!("{runs:?} {:?} {:?}", project.unwrap(), ledger.unwrap())
    }
}

fn text<T: Debug>(reply: Result<Response<T>, Status>) -> Result<String, Status> {
    reply.map(|reply| format!("{:?}", reply.into_inner()))
}

async fn first<T: Debug>(reply: Result<Response<Streaming<T>>, Status>) -> Result<String, Status> {
    Ok(format!("{:?}", reply?.into_inner().try_next().await?))
}

/// Returns the first of [`MEMBERS`] that may make a call in its own project, on a run that an operator submitted.
fn least_member(call: &str) -> Option<&'static str> {
    match call {
        "Enrol" | "Renew" | "ReadSignInSettings" | "SignIn" => Some("removed"),
        "ListProjects" | "CreateSignInLink" => Some("metrics"),
        "ListRuns" | "ShowRun" | "WatchRun" | "ExportRun" | "ListWorkers" | "ReadLedgers"
        | "ReadCatalogue" | "ReadRunCode" => Some("viewer"),
        "SubmitRun" | "SubmitRunFrom" | "SubmitSignedRun" | "CheckSites" | "OfferWeights" | "CopyRun"
        | "ReleaseWorker" | "UploadCode" => Some("analyst"),
        "SignRun" | "ControlRun" | "DeleteRun" | "ExtendRun" | "ForgetWorker" | "SetProjectMember" => {
            Some("lead")
        }
        _ => None,
    }
}

/// Makes a call about a project and one of its runs. Returns `None` unless it concerns runs.
async fn call_about_run(
    channel: Channel,
    call: &str,
    project: &str,
    run: &str,
) -> Option<Result<String, Status>> {
    let (mut operator, run, spec) = (OperatorClient::new(channel), run.to_owned(), run_file(project, "new"));
    let signature = Some(v1::RunSignature::default());
    let from =
        v1::SubmitRunFromRequest { spec: run_file("own", "from"), first: Some(First::Run(run.clone())) };
    Some(match call {
        "SubmitRun" => text(operator.submit_run(v1::SubmitRunRequest { spec }).await),
        "SubmitRunFrom" => text(operator.submit_run_from(from).await),
        "SubmitSignedRun" => {
            let run = Some(v1::SubmitRunFromRequest { spec, first: None });
            text(operator.submit_signed_run(v1::SubmitSignedRunRequest { run, signature }).await)
        }
        "CheckSites" => {
            text(operator.check_sites(v1::CheckSitesRequest { spec, ..Default::default() }).await)
        }
        "SignRun" => text(operator.sign_run(v1::SignRunRequest { run, signature }).await),
        "CopyRun" => text(operator.copy_run(v1::CopyRunRequest { run, ..Default::default() }).await),
        "ReadRunCode" => text(operator.read_run_code(v1::RunCodeRequest { run, wants_archive: true }).await),
        "ShowRun" => text(operator.show_run(v1::RunRequest { run }).await),
        "WatchRun" => first(operator.watch_run(v1::WatchRunRequest { run, from: 0 }).await).await,
        "ControlRun" => {
            let command = v1::RunCommand::Pause.into();
            text(operator.control_run(v1::ControlRunRequest { run, command }).await)
        }
        "DeleteRun" => text(operator.delete_run(v1::RunRequest { run }).await),
        "ExtendRun" => text(operator.extend_run(v1::ExtendRunRequest { run, rounds: 1 }).await),
        "ForgetWorker" => {
            let request =
                v1::ForgetWorkerRequest { run, worker: format!("{project}-site"), ..Default::default() };
            text(operator.forget_worker(request).await)
        }
        "ExportRun" => {
            first(operator.export_run(v1::ExportRequest { run, ..Default::default() }).await).await
        }
        _ => return None,
    })
}

/// Makes a call about a project, its site or its data set. With an empty `project`, a listing is not filtered.
async fn call_about_project(channel: Channel, call: &str, project: &str) -> Option<Result<String, Status>> {
    let named = |what: &str| if project.is_empty() { String::new() } else { format!("{project}-{what}") };
    let (mut operator, project, dataset, reason) =
        (OperatorClient::new(channel), project.to_owned(), named("data"), "a test".to_owned());
    Some(match call {
        "ListRuns" => {
            let filter = Some(v1::RunFilter { project, ..Default::default() });
            text(operator.list_runs(v1::ListRunsRequest { page: None, filter }).await)
        }
        "ListWorkers" => operator.list_workers(v1::ListWorkersRequest::default()).await.map(|list| {
            let workers = list.into_inner().workers.into_iter();
            format!(
                "{:?}",
                workers.map(|worker| v1::WorkerSummary { silent_ms: 0, ..worker }).collect::<Vec<_>>()
            )
        }),
        "ReleaseWorker" => {
            text(operator.release_worker(v1::ReleaseWorkerRequest { worker: named("site") }).await)
        }
        "ReadLedgers" => text(operator.read_ledgers(v1::ReadLedgersRequest { dataset }).await),
        "ResetLedger" => text(operator.reset_ledger(v1::ResetLedgerRequest { dataset, reason }).await),
        "ReadCatalogue" => {
            text(operator.read_catalogue(v1::ReadCatalogueRequest { dataset, ..Default::default() }).await)
        }
        "ListProjects" => text(operator.list_projects(v1::ListProjectsRequest { project }).await),
        "ChangeProject" => {
            let request =
                v1::ChangeProjectRequest { project, add_sites: vec!["*".into()], ..Default::default() };
            text(operator.change_project(request).await)
        }
        "SetProjectMember" => text(operator.set_project_member(membership(&project, "guest", "lead")).await),
        "DeleteProject" => text(operator.delete_project(v1::DeleteProjectRequest { project }).await),
        "OfferWeights" => first(operator.offer_weights(stream::empty()).await).await,
        "UploadCode" => text(operator.upload_code(v1::CodeArchive::default()).await),
        "Backup" => first(operator.backup(v1::BackupRequest::default()).await).await,
        "ReadReconciliation" => text(operator.read_reconciliation(v1::ReadReconciliationRequest {}).await),
        "OverrideReconciliation" => {
            text(operator.override_reconciliation(v1::OverrideReconciliationRequest { reason }).await)
        }
        _ => return None,
    })
}

async fn make_call(channel: &Channel, call: &str, project: &str, run: &str) -> Result<String, Status> {
    if let Some(reply) = Box::pin(call_about_run(channel.clone(), call, project, run)).await {
        return reply;
    }
    if let Some(reply) = Box::pin(call_about_project(channel.clone(), call, project)).await {
        return reply;
    }
    let (mut access, mut fleet) = (AccessClient::new(channel.clone()), FleetClient::new(channel.clone()));
    let (role, name) = (v1::Role::Worker.into(), format!("{project}-site"));
    match call {
        "Enrol" => text(access.enrol(v1::EnrolRequest::default()).await),
        "Renew" => {
            let folder = tempfile::tempdir().unwrap();
            let request = SigningRequest::open(&folder.path().join("key.pem")).unwrap().der().unwrap();
            let renewed = access.renew(v1::RenewRequest { request }).await?.into_inner().certificate;
            let holder = Identity::from_certificate(&renewed.into()).unwrap();
            Ok(holder.member().expect("a renewal keeps the role").to_owned())
        }
        "ReadSignInSettings" => text(access.read_sign_in_settings(v1::ReadSignInSettingsRequest {}).await),
        "SignIn" => text(access.sign_in(v1::SignInRequest::default()).await),
        "CreateSignInLink" => text(access.create_sign_in_link(v1::CreateSignInLinkRequest {}).await),
        "CreateToken" => {
            text(access.create_token(v1::CreateTokenRequest { role, name, valid_s: 9, uses: 1 }).await)
        }
        "ListIdentities" => text(access.list_identities(v1::ListIdentitiesRequest::default()).await),
        "RevokeIdentity" => text(access.revoke_identity(v1::RevokeIdentityRequest { role, name }).await),
        "RestoreIdentity" => text(access.restore_identity(v1::RevokeIdentityRequest { role, name }).await),
        "ReadAudit" => first(access.read_audit(v1::ReadAuditRequest::default()).await).await,
        "Session" => first(fleet.session(stream::empty()).await).await,
        "Fetch" => first(fleet.fetch(v1::FetchRequest::default()).await).await,
        "Upload" => first(fleet.upload(stream::empty()).await).await,
        "Exchange" => {
            let mut link = v1::link_test_client::LinkTestClient::new(channel.clone());
            text(link.exchange(v1::LinkTestRequest::default()).await)
        }
        _ => panic!("add the new call {call} to this test"),
    }
}

/// Returns the name of every call that a coordinator serves.
fn calls() -> Vec<String> {
    let others = ["/starling.v1.Peers/", "/starling.v1.PeerRouting/", "/starling.v1.Provider/"];
    let served =
        proto::rpc_paths().into_iter().filter(|path| !others.iter().any(|other| path.starts_with(other)));
    served.map(|path| path.rsplit('/').next().unwrap().to_owned()).collect()
}

fn outcome(reply: Result<String, Status>) -> String {
    reply.unwrap_or_else(|status| format!("{:?}: {}", status.code(), status.message()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: makes every call with every role"]
async fn other_projects_appear_nonexistent_to_every_call_and_role() {
    let mut federation = TwoProjects::start().await;
    let before = federation.secret_state().await;
    assert!(before.contains("secret-run-3") && before.contains("opened"), "{before}");
    for member in MEMBERS {
        let channel = federation.member(member).await;
        for call in calls() {
            for run in ["run-3", "run", "deleted-4", "deleted"] {
                let secret = outcome(make_call(&channel, &call, "secret", &format!("secret-{run}")).await);
                let absent = outcome(make_call(&channel, &call, "absent", &format!("absent-{run}")).await);
                assert!(!absent.contains("secret"), "{call} reveals the project to {member}: {absent}");
                assert_eq!(secret.replace("secret", "absent"), absent, "{call} of {member}");
            }
            let unfiltered = call_about_project(channel.clone(), &call, "").await.map(outcome);
            assert!(!format!("{unfiltered:?}").contains("secret"), "{call} of {member}: {unfiltered:?}");
        }
    }
    assert_eq!(federation.secret_state().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: makes every call with every role"]
async fn each_role_may_make_exactly_its_calls_in_its_own_project() {
    let federation = TwoProjects::start().await;
    for (rank, member) in MEMBERS.into_iter().enumerate() {
        let channel = federation.member(member).await;
        for call in calls() {
            let reply = make_call(&channel, &call, "own", "own-run-1").await;
            let is_denied = reply.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied);
            let is_allowed = least_member(&call).is_some_and(|least| MEMBERS[..=rank].contains(&least));
            let reply = outcome(reply);
            assert_eq!(is_denied, !is_allowed, "{call} of {member}: {reply}");
            assert!(!reply.contains("secret") && !reply.contains("no run"), "{call} of {member}: {reply}");
        }
    }
    let viewer = federation.member("viewer").await;
    for (call, expected) in
        [("ListRuns", "own-run-1"), ("ListWorkers", "own-site"), ("ReadLedgers", "own-data")]
    {
        assert!(make_call(&viewer, call, "", "").await.unwrap().contains(expected), "{call}");
    }
    assert!(outcome(make_call(&viewer, "ShowRun", "", "own-deleted").await).contains("was deleted"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_record_their_project_submitter_description_and_tags() {
    let mut federation = TwoProjects::start().await;
    let mut analyst = OperatorClient::new(federation.member("analyst").await);
    let spec = format!("description='A pilot'\ntags=['a','b']\n{}", run_file("own", "mine"));
    let run = analyst.submit_run(v1::SubmitRunRequest { spec }).await.unwrap().into_inner().id;
    let detail = analyst.show_run(v1::RunRequest { run: run.clone() }).await.unwrap().into_inner();
    let metadata = detail.metadata.unwrap();
    assert_eq!(
        [metadata.project, metadata.submitter, metadata.description],
        ["own", "member analyst", "A pilot"]
    );
    assert!(metadata.tags == ["a", "b"] && metadata.submitted_ms > 0);

    // A watcher who leaves the project receives no further event.
    let mut viewer = OperatorClient::new(federation.member("viewer").await);
    let mut events =
        viewer.watch_run(v1::WatchRunRequest { run: run.clone(), from: 0 }).await.unwrap().into_inner();
    events.message().await.unwrap();
    federation.operator.set_project_member(membership("own", "viewer", "")).await.unwrap();
    let cancel = v1::ControlRunRequest { run, command: v1::RunCommand::Cancel.into() };
    analyst.control_run(cancel).await.expect("an analyst controls its own runs");
    assert_eq!(events.try_collect::<Vec<_>>().await.unwrap_err().code(), Code::PermissionDenied);
}
