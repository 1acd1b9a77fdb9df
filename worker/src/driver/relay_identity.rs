//! Keeps a relay's certificate valid, under the same rules as a worker's.
//!
//! A relay has no session of its own, and health checks need no certificate. It therefore tests its certificate with
//! a periodic call.

use super::credentials::{ConnectionLoss, Credentials};
use crate::{access::CoordinatorRoute, session::SessionEvent, transfer::channel};
use identity::{Dial, IdentityBundle, Role};
use proto::{limits::CALL, v1::FetchRequest};
use site::{Config, WorkerError};
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// The time between two tests of the certificate.
const INTERVAL: Duration = Duration::from_secs(5);

/// Joins the coordinator as a relay, passes the route to `joined`, and then renews the certificate. A rejected
/// certificate is replaced if there is an unused token.
///
/// # Errors
/// Fails if the relay cannot join, or with [`WorkerError::Denied`] once only a new token can help.
pub async fn maintain_relay_identity(
    config: &Config,
    dial: Arc<dyn Dial>,
    joined: impl FnOnce(&CoordinatorRoute) -> Result<(), WorkerError>,
) -> Result<Infallible, WorkerError> {
    let mut credentials = Credentials::obtain(Role::Relay, config, dial).await?;
    let mut attempt = 0;
    if credentials.certificate.is_some() {
        test_certificate(&mut credentials, config, attempt).await?;
    }
    joined(&credentials.route)?;
    let Some(in_use) = credentials.certificate.clone() else { return std::future::pending().await };
    let file = config.identity_file();
    let unusable = |detail: String| WorkerError::Identity { file: file.clone(), detail };
    let load = || IdentityBundle::load(&file).map_err(|error| unusable(error.to_string()));
    let first = load()?;
    loop {
        sleep(INTERVAL).await;
        attempt += 1;
        test_certificate(&mut credentials, config, attempt).await?;
        // After a new enrolment, the relay's connections still use the route that `joined` received.
        if credentials.certificate.as_ref().is_some_and(|newest| newest.identity() != in_use.identity())
            && let Some(bundle) = load()?
        {
            if first.as_ref().is_some_and(|first| first.authority() != bundle.authority()) {
                return Err(unusable(
                    "it is now from another certificate authority; start the relay again".to_owned(),
                ));
            }
            in_use.replace(&bundle).map_err(|error| unusable(error.to_string()))?;
        }
    }
}

/// Requests no vector. The coordinator rejects that as malformed only after it has accepted the certificate.
async fn test_certificate(
    credentials: &mut Credentials,
    config: &Config,
    attempt: u64,
) -> Result<(), WorkerError> {
    let call = async {
        let mut fleet = channel::connect_session(&credentials.route, Arc::default())
            .await
            .map_err(ConnectionLoss::from_search)?;
        credentials.detect_rejection(config, &SessionEvent::Opened, None).await;
        match fleet.fetch(FetchRequest::default()).await {
            Err(status) if status.code() != tonic::Code::InvalidArgument => {
                Err(ConnectionLoss::from_call(status))
            }
            _ => Ok(()),
        }
    };
    let (event, reported) = match timeout(CALL, call).await {
        Ok(Err(loss)) => (SessionEvent::Lost(loss.why), loss.rejection),
        _ => (SessionEvent::Received(site::message::CoordinatorCommand::Heartbeat), None),
    };
    if let Some(rejection) = credentials.detect_rejection(config, &event, reported).await {
        let why = credentials.recover(config, rejection, attempt).await?;
        tracing::warn!(why, "the coordinator rejected the relay's certificate");
    }
    Ok(())
}
