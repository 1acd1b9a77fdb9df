//! `starling health`: a gRPC health probe for containers and scripts.

use crate::{
    client::{CoordinatorTarget, sign_in::COORDINATOR_FILE},
    daemons::coordinator::CoordinatorSettings,
    runtime::config::ConfigLayers,
    terminal::{exit::error_chain, output},
};
use causes::{CommandError, FailureCode};
use identity::{Connector, Dial, PEER_HOST, ProxyDialer, TcpDialer};
use proto::{leader, limits};
use serde_json::json;
use std::{
    error::Error,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};
use tonic::{
    Request, Status, TimeoutExpired,
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

/// The advice if more than one address of a list reports that it leads.
pub(crate) const SEVERAL_LEADERS: &str = "if they are separate coordinators, give them the same [store], or each keeps its own runs and privacy ledgers";

/// Probes the health endpoint of a coordinator, relay, worker or peer.
///
/// Exits with 0 if the process is serving, 1 if it is not, and 69 if it does not respond.
///
/// With several comma-separated addresses, prints each coordinator's role (leader or standby) and status. Exits with 0 if
/// one is serving, and with 69 if none responds. A standby is also shown as ready to take over, or with the reason why not.
///
/// JSON fields: status. For a standby, also: ready, reason. With several addresses, also: address, role, error.
#[derive(Debug, clap::Args)]
pub(crate) struct HealthArgs {
    /// URL as for other commands (`https://HOST:PORT` or `http://HOST:PORT`), or the HOST:PORT that is set by
    /// `health` in the configuration; separate several with commas [default: the address in coordinator.toml, or
    /// 127.0.0.1:7082]
    address: Option<String>,
    /// URL to probe, as an alternative to ADDRESS
    #[arg(long, value_name = "URL", conflicts_with = "address")]
    coordinator: Option<String>,
    /// Identity whose authority must have issued the certificate of an `https` URL; without it, the
    /// certificate is not verified. Required for a peer
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY")]
    identity: Option<PathBuf>,
    /// Service to check, such as `leader`, `ready` or `starling.v1.Fleet`
    #[arg(long, default_value = "")]
    service: String,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Checks each address and prints its status.
pub(crate) async fn main(args: &HealthArgs) -> Result<(), CommandError> {
    let given = args.coordinator.clone().or_else(|| args.address.clone());
    let list = given.map_or_else(|| default_address(args.identity.is_some()), Ok)?;
    let addresses: Vec<&str> = site::config::addresses::split(&list).collect();
    let [address] = addresses[..] else { return check_several(args, &addresses).await };
    let channel = connect(args, address).await?;
    let (status, _) = check(channel.clone(), address, &args.service).await?;
    let readiness = if status == ServingStatus::Serving { None } else { role(channel, address).await.1 };
    let name = status.as_str_name();
    if args.json {
        output::line(with_readiness(json!({ "status": name }), readiness.as_ref()))?;
    } else {
        output::line(name)?;
        readiness.inspect(|readiness| output::note(format!("standby: {}", describe(readiness))));
    }
    if status == ServingStatus::Serving { Ok(()) } else { Err(CommandError::new(FailureCode::Failed, "")) }
}

/// Returns the address of the coordinator that is configured in the working directory, or else the usual health port.
fn default_address(is_verified: bool) -> Result<String, CommandError> {
    let file = Path::new(COORDINATOR_FILE);
    if !file.exists() {
        return Ok("127.0.0.1:7082".to_owned());
    }
    let (settings, config) = ConfigLayers::read(file)?.extract_server::<CoordinatorSettings>()?;
    let reachable = |address: SocketAddr| match address {
        _ if !address.ip().is_unspecified() => address,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    };
    let listen = reachable(settings.listen);
    Ok(match (config.health, &config.tls) {
        (Some(health), _) => reachable(health).to_string(),
        (None, None) => listen.to_string(),
        (None, Some(tls)) => match tls.hosts.first() {
            // The certificate must include the name that is dialled.
            Some(host) if is_verified && !tls.hosts.contains(&listen.ip().to_string()) => {
                let host = if host.contains(':') { &format!("[{host}]") } else { host };
                format!("https://{host}:{}", listen.port())
            }
            _ => format!("https://{listen}"),
        },
    })
}

async fn check_several(args: &HealthArgs, addresses: &[&str]) -> Result<(), CommandError> {
    // A mistyped address is a usage error, even if another one is serving.
    if addresses.contains(&"") {
        return Err(CommandError::usage(
            "the list has an extra comma; expected https://HOST:PORT for each address",
        ));
    }
    for address in addresses {
        route(address, args.identity.as_ref())?;
    }
    let answers =
        futures::future::join_all(addresses.iter().map(|address| role_and_status(args, address))).await;
    let width = addresses.iter().map(|address| address.len()).max().unwrap_or_default();
    for (address, answer) in addresses.iter().zip(&answers) {
        let (role, status, readiness, error) = match answer {
            Ok((role, status, readiness)) => (*role, status.as_str_name(), readiness.as_ref(), None),
            Err(error) => (None, "UNKNOWN", None, Some(error.message.as_str())),
        };
        output::line(if args.json {
            with_readiness(
                json!({ "address": address, "role": role, "status": status, "error": error }),
                readiness,
            )
        } else {
            let readiness = readiness.map_or_default(|readiness| format!("  {}", describe(readiness)));
            format!("{address:width$}  {:7}  {}{readiness}", role.unwrap_or("-"), error.unwrap_or(status))
        })?;
    }
    if answers.iter().flatten().filter(|(role, ..)| *role == Some("leader")).count() > 1 {
        output::note(format!("warning: several addresses lead; {SEVERAL_LEADERS}"));
    }
    if answers.iter().flatten().any(|(_, status, _)| *status == ServingStatus::Serving) {
        return Ok(());
    }
    let code = if answers.iter().any(Result::is_ok) { FailureCode::Failed } else { FailureCode::Unavailable };
    Err(CommandError::new(code, ""))
}

/// Whether a standby could take over, or else the reason.
type Readiness = Result<(), String>;

fn describe(readiness: &Readiness) -> String {
    readiness
        .as_ref()
        .map_or_else(|reason| format!("not ready: {reason}; see its log"), |()| "ready".to_owned())
}

fn with_readiness(mut fields: serde_json::Value, readiness: Option<&Readiness>) -> String {
    if let Some(readiness) = readiness {
        (fields["ready"], fields["reason"]) = (json!(readiness.is_ok()), json!(readiness.as_ref().err()));
    }
    fields.to_string()
}

/// Returns a process's role, and a standby's readiness, as far as it reports them.
async fn role(channel: Channel, address: &str) -> (Option<&'static str>, Option<Readiness>) {
    match check(channel.clone(), address, leader::SERVICE).await {
        Err(_) => (None, None),
        Ok((ServingStatus::Serving, _)) => (Some("leader"), None),
        Ok(_) => {
            let ready = check(channel, address, proto::health::READY).await.ok();
            (Some("standby"), ready.map(|(_, obstacle)| obstacle.map_or(Ok(()), Err)))
        }
    }
}

async fn role_and_status(
    args: &HealthArgs,
    address: &str,
) -> Result<(Option<&'static str>, ServingStatus, Option<Readiness>), CommandError> {
    let asking = async {
        let channel = connect(args, address).await?;
        let (status, _) = check(channel.clone(), address, &args.service).await?;
        let (role, readiness) = role(channel, address).await;
        Ok((role, status, readiness))
    };
    let late = |_| no_answer(address, &format!("timed out after {} s", limits::HANDSHAKE.as_secs()));
    tokio::time::timeout(limits::HANDSHAKE, asking).await.map_err(late)?
}

fn no_answer(address: &str, why: &str) -> CommandError {
    CommandError::new(FailureCode::Unavailable, format!("{address} does not answer: {why}"))
}

async fn connect(args: &HealthArgs, address: &str) -> Result<Channel, CommandError> {
    let (endpoint, connector) = route(address, args.identity.as_ref())?;
    let connecting = async {
        match endpoint.connect_with_connector(connector.clone()).await {
            // A peer's certificate has a fixed name instead of its host's.
            Err(error) if args.identity.is_some() && address.starts_with("https://") => {
                endpoint.connect_with_connector(connector.with_server_name(PEER_HOST)).await.or(Err(error))
            }
            connected => connected,
        }
    };
    tokio::time::timeout(limits::CALL, connecting)
        .await
        .map_err(|_| no_answer(address, &format!("no connection within {} s", limits::CALL.as_secs())))?
        .map_err(|error| no_answer(address, &error_chain(&error)))
}

/// Returns a service's status, and why the process could not take over, if it is such a standby.
async fn check(
    channel: Channel,
    address: &str,
    service: &str,
) -> Result<(ServingStatus, Option<String>), CommandError> {
    let mut request = Request::new(HealthCheckRequest { service: service.to_owned() });
    request.set_timeout(limits::CALL);
    let answer = HealthClient::new(channel).check(request).await.map_err(|status| match status.code() {
        tonic::Code::NotFound => {
            CommandError::new(FailureCode::Unavailable, format!("{address} has no service `{service}`"))
        }
        _ if is_timeout(&status) => no_answer(address, status.message()),
        _ if address.starts_with("https://") => {
            no_answer(address, &format!("{}; a peer answers only with --identity", status.message()))
        }
        _ => CommandError::new(
            FailureCode::Unavailable,
            format!(
                "{address} is open, but is not a plaintext health endpoint: expected the address under \
                 `health` in the \
                 configuration of the coordinator or worker; for the port with TLS that workers use, give https://HOST:PORT"
            ),
        ),
    })?;
    let obstacle = answer.metadata().get(proto::health::OBSTACLE).and_then(|text| text.to_str().ok());
    Ok((answer.get_ref().status(), obstacle.map(str::to_owned)))
}

/// Returns the endpoint of a URL or a bare address, and the connector that reaches it.
fn route(address: &str, identity: Option<&PathBuf>) -> Result<(Endpoint, Connector), CommandError> {
    let wrong = |why: &dyn std::fmt::Display| {
        CommandError::usage(format!(
            "{address}: {why}; expected https://HOST:PORT, http://HOST:PORT or HOST:PORT"
        ))
    };
    let proxied = || -> Arc<dyn Dial> { Arc::new(ProxyDialer::from_environment()) };
    let scheme = address.split_once("://").map(|(scheme, _)| scheme);
    let url = if scheme.is_some() { address.to_owned() } else { format!("http://{address}") };
    let endpoint = Endpoint::from_shared(url.clone()).map_err(|error| wrong(&error))?;
    let connector = match (scheme, identity) {
        (None, _) => Connector::new(Arc::new(TcpDialer), None),
        (Some("http"), _) => Connector::new(proxied(), None),
        (Some("https"), None) => {
            Connector::new(proxied(), Some(identity::probe_client().map_err(CommandError::internal)?))
        }
        (Some("https"), Some(file)) => {
            let target =
                CoordinatorTarget { coordinator: url, identity: Some(file.clone()), insecure: false };
            target.route()?.0.connector()
        }
        (Some(other), _) => return Err(wrong(&format!("unknown scheme `{other}`"))),
    };
    Ok((endpoint, connector))
}

/// Returns true if the call timed out.
///
/// tonic reports `Cancelled` both for its own timeout and for a connection that closes during the request, as
/// a TLS port does.
fn is_timeout(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<TimeoutExpired>() {
            return true;
        }
        source = error.source();
    }
    status.code() == tonic::Code::DeadlineExceeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_closed_mid_request_is_not_a_timeout() {
        let limit = Status::from_error(Box::new(TimeoutExpired(())));
        assert_eq!(limit.code(), tonic::Code::Cancelled, "as tonic tells it");
        assert!(is_timeout(&limit) && is_timeout(&Status::deadline_exceeded("late")));
        assert!(!is_timeout(&Status::cancelled("operation was canceled")));
    }
}
