//! `starling health`: a gRPC health probe for containers and scripts.

use crate::{
    exit::{CommandError, FailureCode, error_chain},
    output,
};
use proto::limits;
use serde_json::json;
use std::error::Error;
use tonic::{Request, Status, TimeoutExpired, transport::Endpoint};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

/// Probes the health endpoint of a coordinator or worker.
///
/// Exits with 0 if the process is serving, 1 if it is not, and 69 if it does not respond.
///
/// JSON fields: status.
#[derive(Debug, clap::Args)]
pub(crate) struct HealthArgs {
    /// Plaintext health address (HOST:PORT), as set by `health` in the configuration
    #[arg(default_value = "127.0.0.1:7082")]
    address: String,
    /// Service to check, such as `starling.v1.Fleet`
    #[arg(long, default_value = "")]
    service: String,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Sends one health check and prints the status.
pub(crate) async fn main(args: &HealthArgs) -> Result<(), CommandError> {
    let HealthArgs { address, service, json } = args;
    let wrong = |error: &dyn std::fmt::Display| {
        CommandError::usage(format!("{address}: {error}; expected HOST:PORT"))
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| wrong(&error))?;
    let silent = |why: String| {
        CommandError::new(FailureCode::Unavailable, format!("{address} does not answer: {why}"))
    };
    let channel = endpoint
        .connect_timeout(limits::CALL)
        .connect()
        .await
        .map_err(|error| silent(error_chain(&error)))?;
    let mut request = Request::new(HealthCheckRequest { service: service.clone() });
    request.set_timeout(limits::CALL);
    let answer = HealthClient::new(channel).check(request).await.map_err(|status| match status.code() {
        tonic::Code::NotFound => {
            CommandError::new(FailureCode::Unavailable, format!("{address} has no service `{service}`"))
        }
        _ if is_timeout(&status) => silent(status.message().to_owned()),
        _ => CommandError::new(
            FailureCode::Unavailable,
            format!(
                "{address} is open, but is not a plaintext health endpoint: expected the address under \
                 `health` in the \
                 configuration of the coordinator or worker; it differs from the port with TLS that workers use"
            ),
        ),
    })?;
    let status = answer.into_inner().status();
    output::line(if *json {
        json!({ "status": status.as_str_name() }).to_string()
    } else {
        status.as_str_name().into()
    })?;
    if status == ServingStatus::Serving { Ok(()) } else { Err(CommandError::new(FailureCode::Failed, "")) }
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
    fn a_connection_closed_under_the_request_did_not_run_out_of_time() {
        let limit = Status::from_error(Box::new(TimeoutExpired(())));
        assert_eq!(limit.code(), tonic::Code::Cancelled, "as tonic tells it");
        assert!(is_timeout(&limit) && is_timeout(&Status::deadline_exceeded("late")));
        assert!(!is_timeout(&Status::cancelled("operation was canceled")));
    }
}
