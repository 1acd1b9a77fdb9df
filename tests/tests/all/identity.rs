//! Tests authentication over TLS. Unknown, impersonating and revoked clients must be rejected with the right
//! reason, without disturbing the run.

use coordinator::access::audit::{AuditRecord, digest};
use identity::{
    CertificateAuthority, IdentityBundle, ProxyDialer, Role, SigningRequest, TcpDialer, Token, ValidityPeriod,
};
use proto::{
    limits,
    v1::{
        self, ErrorCode, access_client::AccessClient, coordinator_message::Body,
        operator_client::OperatorClient,
    },
};
use starling_tests::{
    model_host::TestModelHost,
    scripted_worker::{ScriptedWorker, hello},
    stub_trainers::ShrinkTrainer,
};
use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use worker::access::{CoordinatorRoute, enrol};

const DAY: u64 = 24 * 3600;
/// Timeout for anything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(20);

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// A coordinator with a certificate authority. It stops when dropped.
pub(crate) struct TlsCoordinator {
    address: SocketAddr,
    authority: CertificateAuthority,
    dir: TempDir,
    stop: CancellationToken,
    task: JoinHandle<Result<(), coordinator::ServeError>>,
}

impl Drop for TlsCoordinator {
    fn drop(&mut self) {
        self.stop.cancel();
        self.task.abort();
    }
}

impl TlsCoordinator {
    pub(crate) async fn start(authority_s: u64, change: impl FnOnce(&mut coordinator::TlsConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority =
            CertificateAuthority::create("test", ValidityPeriod::lasting(now(), authority_s)).unwrap();
        let file = dir.path().join("authority.pem");
        authority.save(&file).unwrap();
        let mut tls = coordinator::TlsConfig::new(file);
        change(&mut tls);
        let data_dir = dir.path().join("data");
        let config = coordinator::Config { data_dir, tls: Some(tls), ..coordinator::Config::default() };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let serving = coordinator::run_coordinator(
            config,
            Arc::new(TestModelHost),
            listener,
            None,
            stop.clone().cancelled_owned(),
        );
        Self { address, authority, dir, stop, task: tokio::spawn(serving) }
    }

    fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn issue(&self, role: Role, name: &str) -> IdentityBundle {
        IdentityBundle::issue(&self.authority, role, name, &[], ValidityPeriod::lasting(now(), DAY)).unwrap()
    }

    pub(crate) async fn channel(&self, bundle: &IdentityBundle) -> Channel {
        let (route, _) =
            CoordinatorRoute::with_certificate(&self.url(), Arc::new(TcpDialer), bundle).unwrap();
        route.endpoint().unwrap().connect_with_connector(route.connector()).await.unwrap()
    }

    /// Connects without a client certificate.
    async fn anonymous(&self) -> Channel {
        let route =
            CoordinatorRoute::for_enrolment(&self.url(), Arc::new(TcpDialer), self.authority.fingerprint())
                .unwrap();
        route.endpoint().unwrap().connect_with_connector(route.connector()).await.unwrap()
    }

    async fn admin(&self) -> Client {
        Client::new(self.channel(&self.issue(Role::Operator, "admin")).await)
    }
}

/// The operator and access clients, sharing one connection.
struct Client {
    operator: OperatorClient<Channel>,
    access: AccessClient<Channel>,
}

impl Client {
    fn new(channel: Channel) -> Self {
        Self { operator: OperatorClient::new(channel.clone()), access: AccessClient::new(channel) }
    }

    async fn runs(&mut self) -> Result<Vec<v1::RunSummary>, Status> {
        self.operator.list_runs(v1::ListRunsRequest::default()).await.map(|reply| reply.into_inner().runs)
    }

    async fn submit(&mut self, rounds: u32) -> Result<v1::RunSummary, Status> {
        let spec = format!(
            "name='a'\nrounds={rounds}\n[model]\nkind='flat'\nparameters=10\n[data]\nname='digits'\n\
             [evaluation]\nevery=0\n"
        );
        self.operator.submit_run(v1::SubmitRunRequest { spec }).await.map(tonic::Response::into_inner)
    }

    async fn token(&mut self, role: v1::Role, name: &str, valid_s: u64) -> Token {
        let request = v1::CreateTokenRequest { role: role.into(), name: name.into(), valid_s, uses: 1 };
        self.access.create_token(request).await.unwrap().into_inner().token.parse().unwrap()
    }

    async fn revoke(&mut self, name: &str) -> v1::IdentitySummary {
        let request = v1::RevokeIdentityRequest { role: v1::Role::Worker.into(), name: name.into() };
        self.access.revoke_identity(request).await.unwrap().into_inner()
    }

    async fn audit(&mut self) -> Vec<AuditRecord> {
        let mut entries =
            self.access.read_audit(v1::ReadAuditRequest { from: 0 }).await.unwrap().into_inner();
        let mut all: Vec<AuditRecord> = Vec::new();
        let mut before = String::new();
        while let Some(line) = entries.message().await.unwrap() {
            let entry: AuditRecord = serde_json::from_str(&line.body).unwrap();
            assert_eq!((entry.previous.as_str(), digest(&line.body)), (before.as_str(), line.digest.clone()));
            before = line.digest;
            all.push(entry);
        }
        all
    }
}

fn refused<T>(result: Result<T, Status>, code: Code, want: &str) {
    let status = result.err().expect("it is refused");
    assert!(status.code() == code && status.message().contains(want), "{status:?}, expected {code:?} {want}");
}

#[tokio::test]
async fn only_health_checks_are_served_without_a_certificate() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let channel = site.anonymous().await;
    let mut client = Client::new(channel.clone());
    let want = "needs a certificate";
    refused(client.runs().await, Code::Unauthenticated, want);
    refused(client.submit(1).await, Code::Unauthenticated, want);
    let token = v1::CreateTokenRequest { role: 1, name: String::new(), valid_s: 9, uses: 1 };
    refused(client.access.create_token(token).await, Code::Unauthenticated, want);
    let renewal = v1::RenewRequest { request: Vec::new() };
    refused(client.access.renew(renewal).await, Code::Unauthenticated, want);
    refused(
        ScriptedWorker::from_channel(channel.clone(), "w", hello("w")).await,
        Code::Unauthenticated,
        want,
    );
    let mut health = HealthClient::new(channel);
    for service in ["", "starling.v1.Fleet", "starling.v1.Operator", "starling.v1.Access"] {
        let request = HealthCheckRequest { service: service.into() };
        assert_eq!(health.check(request).await.unwrap().into_inner().status, 1, "{service}");
    }
}

#[tokio::test]
async fn roles_determine_permissions() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let worker = site.channel(&site.issue(Role::Worker, "w")).await;
    let mut client = Client::new(worker.clone());
    refused(client.runs().await, Code::PermissionDenied, "worker `w` may not do this");
    refused(client.submit(1).await, Code::PermissionDenied, "it is for: operator");
    let mut observer = Client::new(site.channel(&site.issue(Role::Observer, "o")).await);
    assert_eq!(observer.runs().await.unwrap().len(), 0);
    refused(observer.submit(1).await, Code::PermissionDenied, "observer `o`");
    let operator = site.channel(&site.issue(Role::Operator, "p")).await;
    refused(
        ScriptedWorker::from_channel(operator.clone(), "w", hello("w")).await,
        Code::PermissionDenied,
        "it is for: worker",
    );
    let mut admin = Client::new(operator);
    admin.submit(1).await.unwrap();

    // A worker may not use another name, in either its `Hello` or its uploads.
    let mut posing = ScriptedWorker::from_channel(worker.clone(), "other", hello("other")).await.unwrap();
    match posing.next().await {
        Ok(Body::Refusal(refusal)) => {
            assert_eq!(refusal.code(), ErrorCode::Forbidden);
            assert!(
                refusal.detail.contains("worker `w`") && refusal.detail.contains("`other`"),
                "{refusal:?}"
            );
        }
        other => panic!("{other:?}"),
    }
    let mut honest = ScriptedWorker::from_channel(worker, "w", hello("w")).await.unwrap();
    assert!(matches!(honest.next().await, Ok(Body::Welcome(_))));
    let header =
        v1::UploadHeader { run: "a-1".into(), worker: "other".into(), ..v1::UploadHeader::default() };
    let first = v1::UploadRequest { body: Some(v1::upload_request::Body::Header(header)) };
    let mut replies = honest.fleet.upload(tokio_stream::iter([first])).await.unwrap().into_inner();
    refused(replies.message().await, Code::PermissionDenied, "`other`");
    let summed = vec![v1::SummedUpdate { worker: "w".into(), ..v1::SummedUpdate::default() }];
    let header = v1::UploadHeader { run: "a-1".into(), summed, ..v1::UploadHeader::default() };
    let first = v1::UploadRequest { body: Some(v1::upload_request::Body::Header(header)) };
    let mut replies = honest.fleet.upload(tokio_stream::iter([first])).await.unwrap().into_inner();
    refused(replies.message().await, Code::PermissionDenied, "only a relay may send");

    // A relay may act only for workers whose names start with its own.
    let relay = site.channel(&site.issue(Role::Relay, "north")).await;
    let mut its = ScriptedWorker::from_channel(relay.clone(), "north.1", hello("north.1")).await.unwrap();
    assert!(matches!(its.next().await, Ok(Body::Welcome(_))));
    let mut posing = ScriptedWorker::from_channel(relay, "other", hello("other")).await.unwrap();
    let answer = posing.next().await;
    assert!(
        matches!(&answer, Ok(Body::Refusal(refusal)) if refusal.detail.contains("`north.`")),
        "{answer:?}"
    );

    let denied: Vec<AuditRecord> =
        admin.audit().await.into_iter().filter(|entry| entry.outcome.contains("may not")).collect();
    assert!(denied.iter().any(|entry| entry.who == "worker w" && entry.subject.ends_with("SubmitRun")));
}

#[tokio::test]
async fn a_token_lets_one_machine_join_once() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let mut admin = site.admin().await;
    let join = |token: &Token, name: &str, file: &str| {
        let (token, name, file, url) = (token.clone(), name.to_owned(), site.file(file), site.url());
        async move { enrol(&url, Arc::new(TcpDialer), &token, &name, &file).await }
    };
    let token = admin.token(v1::Role::Worker, "w1", 60).await;
    refused(join(&token, "another", "a.pem").await, Code::PermissionDenied, "the token is for worker `w1`");
    let joined = join(&token, "w1", "w1.pem").await.unwrap();
    assert_eq!(joined.identity().to_string(), "worker `w1`");
    refused(join(&token, "w1", "b.pem").await, Code::Unauthenticated, "used already");
    let mut forged = Token::create(site.authority.fingerprint());
    refused(join(&forged, "w2", "c.pem").await, Code::Unauthenticated, "not known");
    let text = token.text();
    let (head, tail) = text.rsplit_once('.').unwrap();
    let last = if head.ends_with('0') { '1' } else { '0' };
    forged = format!("{}{last}.{tail}", &head[..head.len() - 1]).parse().unwrap();
    refused(join(&forged, "w1", "d.pem").await, Code::Unauthenticated, "not known");
    let short = admin.token(v1::Role::Worker, "w3", 1).await;
    sleep(Duration::from_millis(2_100)).await;
    refused(join(&short, "w3", "e.pem").await, Code::Unauthenticated, "has expired");
    let free = admin.token(v1::Role::Worker, "", 60).await;
    refused(join(&free, "w1", "f.pem").await, Code::AlreadyExists, "has a certificate already");
    refused(join(&free, "../w", "f.pem").await, Code::InvalidArgument, "not a valid");
    join(&free, "w4", "f.pem").await.unwrap();

    // If the response is lost, enrolling again with the same key succeeds.
    let lost = admin.token(v1::Role::Observer, "o", 60).await;
    let file = site.file("o.pem");
    let request = SigningRequest::open(&file).unwrap().der().unwrap();
    let asked = v1::EnrolRequest {
        token_id: lost.id(),
        secret: lost.secret().to_vec(),
        request,
        name: String::new(),
    };
    AccessClient::new(site.anonymous().await).enrol(asked).await.unwrap();
    let bundle = join(&lost, "", "o.pem").await.unwrap();
    assert_eq!(Client::new(site.channel(&bundle).await).runs().await.unwrap().len(), 0);

    let listed =
        admin.access.list_identities(v1::ListIdentitiesRequest::default()).await.unwrap().into_inner();
    let names: Vec<&str> = listed.identities.iter().map(|holder| holder.name.as_str()).collect();
    assert_eq!(names, ["w1", "w4", "o", "admin"]);
    assert_eq!(listed.tokens.len(), 0, "used and expired ones are not shown");
    let outcomes: Vec<String> = admin.audit().await.into_iter().map(|entry| entry.outcome).collect();
    assert!(outcomes.iter().any(|outcome| outcome.contains("used already")), "{outcomes:?}");
}

#[tokio::test]
async fn guessing_tokens_is_slowed_down() {
    let site = TlsCoordinator::start(DAY, |tls| tls.enrolments_per_minute = 3).await;
    let mut client = AccessClient::new(site.anonymous().await);
    let file = site.file("x.pem");
    let request = SigningRequest::open(&file).unwrap().der().unwrap();
    let guess = v1::EnrolRequest { token_id: "0".repeat(16), secret: vec![0; 16], request, name: "w".into() };
    for _ in 0..3 {
        refused(client.enrol(guess.clone()).await, Code::Unauthenticated, "not known");
    }
    refused(client.enrol(guess.clone()).await, Code::ResourceExhausted, "enrolments_per_minute");
    let huge = v1::EnrolRequest { request: vec![0; 100_000], ..guess };
    refused(client.enrol(huge).await, Code::ResourceExhausted, "enrolments_per_minute");
}

#[tokio::test]
async fn a_revocation_ends_live_streams_and_the_next_attempts() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let mut admin = site.admin().await;
    let bundle = site.issue(Role::Worker, "w");
    let mut peer = ScriptedWorker::from_channel(site.channel(&bundle).await, "w", hello("w")).await.unwrap();
    assert!(matches!(peer.next().await, Ok(Body::Welcome(_))));
    let spare = admin.token(v1::Role::Worker, "w", 60).await;
    assert_eq!(admin.revoke("w").await.connections, 1);
    peer.next().await.expect_err("the stream is ended");
    let again = ScriptedWorker::from_channel(site.channel(&bundle).await, "w", hello("w")).await;
    refused(again, Code::Unauthenticated, "was revoked");
    let mut access = AccessClient::new(site.channel(&bundle).await);
    let request = SigningRequest::open(&site.file("w.pem")).unwrap().der().unwrap();
    refused(access.renew(v1::RenewRequest { request }).await, Code::Unauthenticated, "was revoked");
    let unused = enrol(&site.url(), Arc::new(TcpDialer), &spare, "w", &site.file("spare.pem")).await;
    assert!(unused.unwrap_err().to_string().contains("not known"), "unused tokens end, too");
    // With a new token, the machine may enrol again under the same name.
    let token = admin.token(v1::Role::Worker, "w", 60).await;
    let back = enrol(&site.url(), Arc::new(TcpDialer), &token, "w", &site.file("back.pem")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let mut peer = ScriptedWorker::from_channel(site.channel(&back).await, "w", hello("w")).await.unwrap();
    assert!(matches!(peer.next().await, Ok(Body::Welcome(_))));
}

#[tokio::test]
async fn expired_and_foreign_certificates_are_refused_with_the_reason() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let other = CertificateAuthority::create("other", ValidityPeriod::lasting(now(), DAY)).unwrap();
    let past = ValidityPeriod { from: now() - 100, until: now() - 10 };
    let expired = IdentityBundle::issue(&site.authority, Role::Operator, "late", &[], past).unwrap();
    let trusting =
        IdentityBundle::issue(&other, Role::Operator, "mallory", &[], ValidityPeriod::lasting(now(), DAY));
    // This client trusts the right authority but presents a certificate from a different one.
    let tls = identity::client(
        identity::CurrentCertificate::new(&trusting.unwrap()).unwrap(),
        site.authority.certificate(),
    );
    let foreign = identity::Connector::new(Arc::new(TcpDialer), Some(tls.unwrap()));
    let (late, _) = CoordinatorRoute::with_certificate(&site.url(), Arc::new(TcpDialer), &expired).unwrap();
    for (connector, want) in
        [(late.connector(), &["CertificateExpired"][..]), (foreign, &["UnknownCA", "DecryptError"])]
    {
        let endpoint = late.endpoint().unwrap();
        let error = match endpoint.connect_with_connector(connector).await {
            Err(error) => chain(&error),
            Ok(channel) => chain(&Client::new(channel).runs().await.unwrap_err()),
        };
        assert!(want.iter().any(|want| error.contains(want)), "{error}, expected {want:?}");
    }
    assert_eq!(site.admin().await.runs().await.unwrap().len(), 0, "it serves on");
}

fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(format!("{error:?}"), |text, cause| format!("{text}: {cause:?}"))
}

/// Also checks that workers enrol automatically, train over TLS and outlive their first certificates.
#[tokio::test]
#[ignore = "slow: runs a federation"]
async fn certificates_are_renewed_before_they_expire() {
    let site = TlsCoordinator::start(DAY, |tls| tls.certificate_s = 3).await;
    let mut admin = site.admin().await;
    let mut config = site::Config::new("w".parse().unwrap());
    config.coordinator = site.url();
    config.state_dir = site.file("w");
    config.datasets.insert("digits".into(), starling_tests::model_host::digits());
    config.token = Some(admin.token(v1::Role::Worker, "w", 60).await);
    let pause = Duration::from_millis(400);
    let toy = ShrinkTrainer { pause, ..ShrinkTrainer::default() };
    let task = tokio::spawn(worker::run_worker(
        config.clone(),
        Box::new(toy),
        Arc::new(ProxyDialer::from_environment()),
        std::future::pending(),
    ));
    let run = admin.submit(20).await.unwrap().id;
    let deadline = Instant::now() + TIMEOUT + TIMEOUT;
    loop {
        let run = admin.operator.show_run(v1::RunRequest { run: run.clone() }).await.unwrap().into_inner();
        let summary = run.summary.unwrap();
        if summary.state() == v1::RunState::Finished {
            break;
        }
        assert!(!task.is_finished() && Instant::now() < deadline, "{summary:?}");
        sleep(Duration::from_millis(50)).await;
    }
    let renewals = admin.audit().await.iter().filter(|entry| entry.subject == "worker `w`").count();
    assert!(renewals >= 2, "20 rounds of 0.4 s took more than two certificates of 3 s, {renewals} renewals");
    let held = IdentityBundle::load(&config.identity_file()).unwrap().unwrap();
    assert!(held.identity().not_after > now());
    task.abort();
    // The coordinator's own first certificate has also expired by now.
    assert_eq!(
        Client::new(site.channel(&site.issue(Role::Observer, "o")).await).runs().await.unwrap().len(),
        1
    );
}

#[tokio::test]
#[ignore = "slow: runs a federation"]
async fn health_reports_an_expired_authority() {
    let site = TlsCoordinator::start(3, |tls| tls.certificate_s = 2).await;
    let mut health = HealthClient::new(site.anonymous().await);
    let request = HealthCheckRequest { service: "starling.v1.Fleet".into() };
    let mut states = health.watch(request).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap().unwrap().status, 1, "serving");
    let next = tokio::time::timeout(TIMEOUT, states.message()).await.expect("it changes in time");
    assert_eq!(next.unwrap().unwrap().status, 2, "not serving");
}

#[tokio::test]
async fn health_reports_a_drain_before_the_connection_closes() {
    let mut site = TlsCoordinator::start(DAY, |_| {}).await;
    let mut health = HealthClient::new(site.anonymous().await);
    let request = HealthCheckRequest { service: String::new() };
    let mut states = health.watch(request).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap().unwrap().status, 1, "serving");
    site.stop.cancel();
    let next = tokio::time::timeout(TIMEOUT, states.message()).await.expect("it changes in time");
    assert_eq!(next.unwrap().unwrap().status, 2, "not serving");
    drop((states, health));
    let stopped = tokio::time::timeout(TIMEOUT, &mut site.task).await.expect("it stops in time");
    stopped.unwrap().unwrap();
}

#[tokio::test]
async fn open_watches_are_notified_of_shutdown_and_do_not_delay_it() {
    let mut site = TlsCoordinator::start(DAY, |_| {}).await;
    let mut health = HealthClient::new(site.anonymous().await);
    let request = |service: &str| HealthCheckRequest { service: service.into() };
    let mut known = health.watch(request("starling.v1.Fleet")).await.unwrap().into_inner();
    let mut unknown = health.watch(request("other")).await.unwrap().into_inner();
    assert_eq!(known.message().await.unwrap().unwrap().status, 1, "serving");
    assert_eq!(unknown.message().await.unwrap().unwrap().status, 3, "no such service");
    let started = Instant::now();
    site.stop.cancel();
    let stopped = tokio::time::timeout(TIMEOUT, &mut site.task).await.expect("it stops in time");
    stopped.unwrap().unwrap();
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    assert_eq!(known.message().await.unwrap().unwrap().status, 2, "not serving");
    assert_eq!(known.message().await.unwrap(), None);
    assert_eq!(unknown.message().await.unwrap(), None, "it heard one thing");
}

/// Starts a proxy that admits the user `ann`, forwards every tunnel to `to`, and records the requests.
async fn proxy(to: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, asked) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<String>>>::default());
    let requests = Arc::clone(&asked);
    tokio::spawn(async move {
        while let Ok((mut inward, _)) = listener.accept().await {
            let requests = Arc::clone(&requests);
            tokio::spawn(async move {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(inward.read_u8().await.unwrap());
                }
                let request = String::from_utf8(request).unwrap();
                let known = request.contains("\r\nProxy-Authorization: Basic YW5uOnNlY3JldA==\r\n");
                requests.lock().unwrap().push(request);
                if !known {
                    let refusal =
                        b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\n\r\n";
                    return inward.write_all(refusal).await.unwrap();
                }
                let mut outward = TcpStream::connect(to).await.unwrap();
                inward.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();
                // Either end may go away first.
                let _ = copy_bidirectional(&mut inward, &mut outward).await;
            });
        }
    });
    (address, asked)
}

#[tokio::test]
async fn workers_and_operators_connect_through_a_proxy() {
    let site = TlsCoordinator::start(DAY, |tls| tls.hosts = vec!["coordinator.invalid".into()]).await;
    let (proxy, asked) = proxy(site.address).await;
    let through =
        |user: &str| Arc::new(ProxyDialer::through(&format!("http://{user}@{proxy}"), "intern.invalid"));
    let url = "https://coordinator.invalid:7077";
    let operator = site.issue(Role::Operator, "admin");
    let (route, _) = CoordinatorRoute::with_certificate(url, through("ann:secret"), &operator).unwrap();
    let channel = route.endpoint().unwrap().connect_with_connector(route.connector()).await.unwrap();
    let mut admin = Client::new(channel);
    assert_eq!(admin.runs().await.unwrap().len(), 0);
    let token = admin.token(v1::Role::Worker, "w", 60).await;
    enrol(url, through("ann:secret"), &token, "w", &site.file("w.pem")).await.unwrap();
    let wrong = enrol(url, through("ann:guess"), &token, "w", &site.file("x.pem")).await;
    refused(wrong, Code::Unavailable, "it requires a valid user and password");
    for request in asked.lock().unwrap().iter() {
        assert!(request.starts_with("CONNECT coordinator.invalid:7077 HTTP/1.1\r\n"), "{request}");
    }
}

#[tokio::test]
async fn non_tls_bytes_get_an_alert_and_the_connection_is_closed() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    for noise in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 600], b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00"] {
        let mut stream = TcpStream::connect(site.address).await.unwrap();
        stream.write_all(noise).await.unwrap();
        let mut answer = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
        read.expect("it hangs up").unwrap();
        // A TLS record of type alert (RFC 8446, 6), fatal, with its reason.
        assert!(matches!(answer[..], [21, 3, _, 0, 2, 2, _]), "{answer:?}");
    }
    assert_eq!(site.admin().await.runs().await.unwrap().len(), 0);
}

#[tokio::test]
#[ignore = "slow: runs a federation"]
async fn a_connection_flood_does_not_lock_out_clients() {
    let site = TlsCoordinator::start(DAY, |_| {}).await;
    let mut admin = site.admin().await;
    // Open more silent connections than there are handshake slots.
    let mut flood = Vec::new();
    for _ in 0..limits::HANDSHAKES + 100 {
        flood.push(TcpStream::connect(site.address).await.unwrap());
    }
    assert_eq!(admin.runs().await.unwrap().len(), 0, "who is there is served");
    let started = Instant::now();
    let bundle = site.issue(Role::Worker, "w");
    let channel = loop {
        let (route, _) =
            CoordinatorRoute::with_certificate(&site.url(), Arc::new(TcpDialer), &bundle).unwrap();
        match route.endpoint().unwrap().connect_with_connector(route.connector()).await {
            Ok(channel) => break channel,
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
        }
    };
    let mut peer = ScriptedWorker::from_channel(channel, "w", hello("w")).await.unwrap();
    assert!(matches!(peer.next().await, Ok(Body::Welcome(_))));
    assert!(started.elapsed() < limits::HANDSHAKE * 3, "{:?}", started.elapsed());
    // Idle anonymous connections may occupy only a limited number of slots.
    let mut quiet = Vec::new();
    for _ in 0..limits::CONNECTIONS_ANONYMOUS * 2 {
        let route =
            CoordinatorRoute::for_enrolment(&site.url(), Arc::new(TcpDialer), site.authority.fingerprint())
                .unwrap();
        quiet.push(route.endpoint().unwrap().connect_with_connector(route.connector()).await);
    }
    assert_eq!(admin.runs().await.unwrap().len(), 0);
    assert_eq!(site.admin().await.runs().await.unwrap().len(), 0);
    drop((flood, quiet));
}

#[tokio::test]
async fn only_a_workers_own_tls_connection_replaces_the_digest() {
    use proto::chunk::{CHECKSUMS_HEADER, CHECKSUMS_OMITTED};
    use v1::{RejectReason, upload_reply::Body as Reply, upload_request::Body as Part};
    // No upload here has a valid checksum or digest. A role of `None` means plaintext.
    for (role, offers, value, expected) in [
        (Some((Role::Worker, "eu.w")), true, 0.1, RejectReason::Unspecified),
        (Some((Role::Worker, "eu.w")), true, f32::NAN, RejectReason::NotFinite),
        (Some((Role::Worker, "eu.w")), false, 0.1, RejectReason::Chunk),
        (Some((Role::Relay, "eu")), true, 0.1, RejectReason::Digest),
        (None, true, 0.1, RejectReason::Digest),
    ] {
        let (site, plain);
        let (mut admin, channel) = if let Some((role, name)) = role {
            site = TlsCoordinator::start(DAY, |_| {}).await;
            (site.admin().await, site.channel(&site.issue(role, name)).await)
        } else {
            plain = starling_tests::federation::TestFederation::start().await;
            let channel = starling_tests::operator::channel(plain.coordinator.address);
            (Client::new(channel.clone()), channel)
        };
        admin.submit(1).await.unwrap();
        let mut worker = ScriptedWorker::join_over(channel, "eu.w").await;
        let assignment = worker.assignment().await;
        let mut upload = worker.update(&assignment, &[value; 10]);
        upload.header.digest[0] ^= 1;
        let parts =
            [Part::Header(upload.header), Part::Chunk(v1::Chunk { crc32c: 0, ..upload.chunks.remove(0) })];
        let mut request =
            tonic::Request::new(tokio_stream::iter(parts.map(|part| v1::UploadRequest { body: Some(part) })));
        if offers {
            request.metadata_mut().insert(CHECKSUMS_HEADER, CHECKSUMS_OMITTED.parse().unwrap());
        }
        let mut replies = worker.fleet.upload(request).await.unwrap();
        assert_eq!(replies.metadata().contains_key(CHECKSUMS_HEADER), offers);
        let _ready = replies.get_mut().message().await.unwrap();
        let reply = replies.get_mut().message().await.unwrap().unwrap().body;
        assert!(
            matches!(&reply, Some(Reply::Verdict(verdict)) if verdict.reason() == expected),
            "{role:?}: {reply:?}"
        );
    }
}
