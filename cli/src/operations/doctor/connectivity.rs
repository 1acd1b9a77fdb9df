//! Checks connectivity to a coordinator one step at a time: DNS, TCP, the TLS handshake, health and
//! authorisation. The first failing step identifies the problem.

use super::{
    CheckOutcome, DoctorReport,
    clock::{self, ClockReading},
};
use crate::terminal::exit::error_chain;
use ::site::config::{addresses, is_loopback};
use ::worker::access::CoordinatorRoute;
use identity::{Connector, Dial, ProxyDialer, Role};
use proto::{
    leader::is_leader,
    limits,
    v1::{self, ListRunsRequest, Page, fleet_client::FleetClient, operator_client::OperatorClient},
};
use std::{io, time::Duration};
use tokio::{net::lookup_host, time::timeout};
use tonic::{
    Code, Request, Status,
    codegen::Service,
    transport::{Channel, Uri},
};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks each address in `list`, and then the leader. `role` is the role of the identity that `route`
/// presents, if any. Returns the coordinator's time if it was reported.
pub(super) async fn check(
    report: &mut DoctorReport,
    list: &str,
    route: Result<CoordinatorRoute, String>,
    role: Option<Role>,
) -> Option<ClockReading> {
    let urls = addresses::parse(list)
        .inspect_err(|expected| report.fail("address", format!("`{list}`"), &format!("expected {expected}")))
        .ok()?;
    let first = report.findings.len();
    let has_several = urls.len() > 1;
    let (mut leader, mut has_standby) = (None, false);
    for (url, uri) in addresses::split(list).zip(&urls) {
        if has_several {
            report.ok("address", url);
        }
        let single = route.clone().map(|route| route.with_addresses(url));
        let Some(channel) = open(report, uri, single).await else { continue };
        match timeout(STEP_TIMEOUT, is_leader(channel.clone())).await {
            Ok(Ok(false)) => {
                has_standby = true;
                report.ok("role", "standby");
            }
            Ok(Ok(true)) => {
                if leader.is_some() {
                    report.warn("role", "a second leader", crate::operations::health::SEVERAL_LEADERS);
                } else if has_several {
                    report.ok("role", "leader");
                }
                leader = Some(channel);
            }
            Ok(Err(status)) => report_no_answer(report, &status, is_plain(uri)),
            Err(_) => report.fail(
                "health",
                "no answer: timed out",
                "check that the coordinator is not suspended, and see its log",
            ),
        }
    }
    if leader.is_none() {
        leader = search(&route.ok()?).await;
    }
    let Some(leader) = leader else {
        if has_standby {
            let advice =
                "list every coordinator's address, and see a standby's log for why it does not take over";
            report.fail("leader", "only standbys answer", advice);
        }
        return None;
    };
    // With a leader, a faulty coordinator only reduces the redundancy.
    for finding in report.findings[first..].iter_mut().filter(|finding| finding.result == CheckOutcome::Fail)
    {
        finding.result = CheckOutcome::Warn;
    }
    let clock_reading = health(report, &leader, is_plain(&urls[0])).await?;
    call(report, leader, role).await;
    clock_reading
}

/// Searches for the leader as a worker does, because one address may stand for several coordinators.
pub(super) async fn search(route: &CoordinatorRoute) -> Option<Channel> {
    let channel =
        route.connector().find_leader(route.endpoint().ok()?, is_leader, STEP_TIMEOUT).await.ok()?;
    matches!(timeout(STEP_TIMEOUT, is_leader(channel.clone())).await, Ok(Ok(true))).then_some(channel)
}

fn is_plain(uri: &Uri) -> bool {
    uri.scheme_str() == Some("http")
}

/// Checks the name, the port and the handshake of one address, until a step fails.
async fn open(
    report: &mut DoctorReport,
    uri: &Uri,
    route: Result<CoordinatorRoute, String>,
) -> Option<Channel> {
    let (host, is_plain) = (uri.host()?, is_plain(uri));
    let port = uri.port_u16().unwrap_or(if is_plain { 80 } else { 443 });
    connect(report, host.trim_matches(['[', ']']), port).await?;
    let route = match route {
        Ok(route) => route,
        Err(why) => {
            report.warn("handshake", format!("cannot be tried: {why}"), "fix that first");
            return None;
        }
    };
    if !is_plain {
        check_handshake(report, &route, uri).await?;
    } else if is_loopback(host) {
        report.ok("handshake", "none: plaintext to this machine");
    } else {
        let advice = "use https://, or be sure that you trust everyone on the network path";
        report.warn("handshake", "none: plaintext to another machine", advice);
    }
    Some(route.endpoint().ok()?.connect_with_connector_lazy(route.connector()))
}

/// Resolves a host and returns its addresses formatted for display.
async fn resolve(report: &mut DoctorReport, host: &str, port: u16) -> Option<String> {
    let found = timeout(STEP_TIMEOUT, lookup_host((host, port))).await;
    let error = match found.map_err(io::Error::from).flatten() {
        Ok(addresses) => {
            let (ips, shown): (Vec<String>, Vec<String>) =
                addresses.map(|address| (address.ip().to_string(), address.to_string())).unzip();
            report.ok("name", format!("{host} is {}", ips.join(", ")));
            return Some(shown.join(", "));
        }
        Err(error) => error,
    };
    report.fail("name", format!("{host}: {error}"), "check the spelling and this machine's DNS");
    None
}

async fn connect(report: &mut DoctorReport, host: &str, port: u16) -> Option<()> {
    let outward = ProxyDialer::from_environment();
    let (shown, advice) = if outward.is_direct(host) {
        let advice = "start the coordinator there, check its `listen` (127.0.0.1 is reached from its own \
                      machine only), and that no firewall blocks the connection";
        (resolve(report, host, port).await?, advice)
    } else {
        let advice = "see whether the proxy lets connections to this port through, or add the host to `no_proxy` if \
                      it is reached without one";
        (format!("{host}:{port}, through the proxy in `https_proxy`,"), advice)
    };
    let connected = timeout(STEP_TIMEOUT, outward.dial(host.to_owned(), port)).await;
    match connected.map_err(io::Error::from).flatten() {
        Ok(_) => {
            report.ok("port", format!("{shown} accepts connections"));
            Some(())
        }
        Err(error) => {
            report.fail("port", format!("{shown}: {error}"), advice);
            None
        }
    }
}

async fn check_handshake(report: &mut DoctorReport, route: &CoordinatorRoute, uri: &Uri) -> Option<()> {
    let shaken = timeout(STEP_TIMEOUT, route.connector().call(uri.clone())).await;
    match shaken.map_err(io::Error::from).flatten() {
        Ok(_) => {
            report.ok(
                "handshake",
                "TLS 1.3; the coordinator's certificate was issued by the expected authority",
            );
            Some(())
        }
        Err(error) => {
            let advice = match Connector::failure_cause(&error) {
                Some(cause) => cause.advice(),
                None => handshake_advice(&error),
            };
            // An error with a known cause already ends with its advice.
            // Allowed text match: removes the value of `advice`, whatever its wording.
            report.fail(
                "handshake",
                error_chain(&error).trim_end_matches(advice).trim_end_matches("; "),
                advice,
            );
            None
        }
    }
}

fn handshake_advice(error: &io::Error) -> &'static str {
    use rustls::Error;
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidMessage(_)) => "it does not speak TLS: use http:// if it serves plaintext",
        Some(Error::InvalidCertificate(_)) => "compare the clocks of both machines",
        _ if error.kind() == io::ErrorKind::TimedOut => {
            "check that it is a coordinator that listens there; if so, the link may drop full-size packets, so lower the MTU"
        }
        _ => "check that it is a coordinator that listens there; use http:// if it serves plaintext",
    }
}

/// Checks the health service. Returns `None` if it does not respond, and otherwise the coordinator's time if
/// reported.
async fn health(
    report: &mut DoctorReport,
    channel: &Channel,
    is_plain: bool,
) -> Option<Option<ClockReading>> {
    let mut request = Request::new(HealthCheckRequest { service: String::new() });
    request.set_timeout(limits::CALL);
    let answer = match HealthClient::new(channel.clone()).check(request).await {
        Ok(answer) => answer,
        Err(status) => {
            report_no_answer(report, &status, is_plain);
            return None;
        }
    };
    let date = answer.metadata().get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| httpdate::parse_http_date(date).ok());
    let clock_reading = date.map(|date| ClockReading { theirs: clock::seconds(date), ours: clock::now() });
    match answer.into_inner().status() {
        ServingStatus::Serving => report.ok("health", "SERVING"),
        other => {
            let advice = "see the coordinator's log: its store or its certificate has a problem, or it is \
                stopping";
            report.fail("health", other.as_str_name(), advice);
        }
    }
    Some(clock_reading)
}

fn report_no_answer(report: &mut DoctorReport, status: &Status, is_plain: bool) {
    let text = error_chain(status);
    let advice = if text.contains("alert") {
        "the coordinator refuses this certificate: it has expired, or was issued by another authority; if the clocks \
         agree, enrol again"
    } else if is_plain {
        "check that it is a coordinator that listens there; use https:// if it serves TLS"
    } else {
        "check that it is a coordinator that listens there, and see its log"
    };
    report.fail("health", format!("no answer: {text}"), advice);
}

/// Checks authorisation with a read-only call that this role may make.
async fn call(report: &mut DoctorReport, channel: Channel, role: Option<Role>) {
    let answer: Result<(), Status> = match role {
        None => {
            let advice = "start the worker with its token";
            return report.warn("identity", "not enrolled yet, so not tried", advice);
        }
        Some(Role::Worker) => {
            let nothing = v1::FetchRequest { digest: vec![0; 32], ..v1::FetchRequest::default() };
            let mut request = Request::new(nothing);
            request.set_timeout(limits::CALL);
            match FleetClient::new(channel).fetch(request).await {
                // The call was authorised, and the requested vector does not exist, as expected.
                Err(status) if status.code() == Code::NotFound => Ok(()),
                other => other.map(drop),
            }
        }
        Some(_) => {
            let mut request = Request::new(ListRunsRequest {
                page: Some(Page { limit: 1, ..Page::default() }),
                filter: None,
            });
            request.set_timeout(limits::CALL);
            let mut operator = OperatorClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES);
            operator.list_runs(request).await.map(drop)
        }
    };
    let Err(status) = answer else {
        return report.ok("identity", "protocol and identity are accepted");
    };
    let advice = match status.code() {
        _ if proto::cause::status_code(&status) == Some(causes::Code::CertificateFromLostStore) => {
            "ask the operator to do that, or enrol again with a new token"
        }
        Code::Unauthenticated => "enrol again with a token from an operator",
        Code::PermissionDenied => "use a certificate of another role, or ask an operator for one",
        Code::Unimplemented => "use the same version of starling on both sides",
        _ => "see the coordinator's log",
    };
    let is_denial = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    report.fail(
        "identity",
        if is_denial { status.message().to_owned() } else { error_chain(&status) },
        advice,
    );
}
