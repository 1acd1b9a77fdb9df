//! Transfers data to and from a site's coordinator or relay, and reports the rates.
//!
//! The other checks use small packets. They pass on a link that drops full-size ones, where every model stalls.

use super::{CheckOutcome, DoctorReport, connectivity::search};
use crate::terminal::exit::error_chain;
use ::worker::access::CoordinatorRoute;
use page::table;
use proto::{
    link::{LINK_TEST_BYTES, link_test_padding},
    v1::{LinkTestRequest, link_test_client::LinkTestClient},
};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, transport::Channel};

/// The sizes of successive transfers. The first needs only a few full-size packets.
const SIZES: [usize; 4] = [8 << 10, 64 << 10, 256 << 10, LINK_TEST_BYTES];
/// A transfer that takes this long shows the rate, so no larger one follows.
const SUFFICIENT: Duration = Duration::from_secs(2);
/// The timeout for an empty call, and for the first size.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(30);
const MTU_ADVICE: &str = "the path's MTU is probably smaller than this machine's, as in a VPN; lower the MTU (try \
    1280), clamp the TCP MSS, or let ICMP \"fragmentation needed\" through the firewalls";

#[derive(Debug, Clone, Copy)]
enum Direction {
    Download,
    Upload,
}

#[derive(Debug)]
enum LinkFailure {
    /// A transfer of this many bytes has timed out.
    Stalled(usize),
    Refused(Status),
}

/// The largest completed transfer.
struct Measurement {
    bytes: usize,
    elapsed: Duration,
    round_trip: Duration,
}

impl Measurement {
    fn describe(&self) -> String {
        // A transfer that is over within a few round trips shows only a lower bound.
        let is_bound = self.elapsed < 4 * self.round_trip;
        let elapsed = self.elapsed.saturating_sub(if is_bound { Duration::ZERO } else { self.round_trip });
        let megabits = 8e-6 * self.bytes as f64 / elapsed.as_secs_f64();
        format!(
            "{}{megabits:.digits$} Mbit/s ({} in {:.2} s, round trip {} ms)",
            if is_bound { "at least " } else { "" },
            table::bytes(self.bytes as u64),
            self.elapsed.as_secs_f64(),
            self.round_trip.as_millis(),
            digits = if megabits < 1.0 { 2 } else { usize::from(megabits < 100.0) },
        )
    }
}

/// Tests both directions, if the coordinator has accepted the worker's identity.
pub(super) async fn check(report: &mut DoctorReport, route: &CoordinatorRoute) {
    let identity = format!("{} identity", report.subject);
    if !report.findings.iter().any(|found| found.check == identity && found.result == CheckOutcome::Ok) {
        return;
    }
    for (what, direction) in [("download", Direction::Download), ("upload", Direction::Upload)] {
        match measure(route, direction).await {
            Ok(measured) => report.ok(what, measured.describe()),
            Err(LinkFailure::Stalled(bytes)) if bytes == SIZES[0] && connect(route).await.is_ok() => {
                let size = table::bytes(bytes as u64);
                let text =
                    format!("the link drops full-size packets: small messages arrive, but {size} do not");
                report.fail(what, text, MTU_ADVICE);
            }
            Err(LinkFailure::Stalled(bytes)) => report.fail(
                what,
                format!("a transfer of {} timed out", table::bytes(bytes as u64)),
                "check the link for outages and lost packets, and run this check again",
            ),
            Err(LinkFailure::Refused(status)) => {
                let (why, advice) = match status.code() {
                    // The identity is accepted, so a denial means that the call is unknown.
                    Code::Unimplemented | Code::PermissionDenied => (
                        "the coordinator or relay has no link test".to_owned(),
                        "ask its operator to upgrade it",
                    ),
                    Code::ResourceExhausted => (status.message().to_owned(), "run this check again later"),
                    _ => {
                        let advice = "check the link and any proxy, and see the coordinator's log";
                        report.fail(what, format!("the transfer broke: {}", error_chain(&status)), advice);
                        continue;
                    }
                };
                return report.warn("link", format!("the {what} is not tested: {why}"), advice);
            }
        }
    }
}

/// Opens a new connection, because a lost packet blocks an old one for good. Also returns its round-trip time.
async fn connect(route: &CoordinatorRoute) -> Result<(LinkTestClient<Channel>, Duration), LinkFailure> {
    let lost = || LinkFailure::Refused(Status::unavailable("the coordinator no longer answers"));
    let mut client = LinkTestClient::new(search(route).await.ok_or_else(lost)?);
    let round_trip = transfer(&mut client, Direction::Upload, 0).await?;
    Ok((client, round_trip))
}

async fn measure(route: &CoordinatorRoute, direction: Direction) -> Result<Measurement, LinkFailure> {
    let (mut client, round_trip) = connect(route).await?;
    let mut measured = Measurement { bytes: 0, elapsed: Duration::ZERO, round_trip };
    for bytes in SIZES {
        if measured.elapsed < SUFFICIENT + round_trip {
            (measured.bytes, measured.elapsed) = (bytes, transfer(&mut client, direction, bytes).await?);
        }
    }
    Ok(measured)
}

async fn transfer(
    client: &mut LinkTestClient<Channel>,
    direction: Direction,
    bytes: usize,
) -> Result<Duration, LinkFailure> {
    let request = match direction {
        Direction::Download => LinkTestRequest { padding: Vec::new(), reply_bytes: bytes as u32 },
        Direction::Upload => LinkTestRequest { padding: link_test_padding(bytes), reply_bytes: 0 },
    };
    let started = Instant::now();
    let reply =
        timeout(if bytes <= SIZES[0] { SHORT_TIMEOUT } else { TIMEOUT }, client.exchange(request)).await;
    reply.map_err(|_| LinkFailure::Stalled(bytes))?.map_err(LinkFailure::Refused)?;
    Ok(started.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_leaves_out_the_round_trip_or_is_a_lower_bound() {
        let describe = |elapsed, round_trip| {
            let [elapsed, round_trip] = [elapsed, round_trip].map(Duration::from_millis);
            Measurement { bytes: 1_000_000, elapsed, round_trip }.describe()
        };
        assert_eq!(describe(4_100, 100), "2.0 Mbit/s (1.0 MB in 4.10 s, round trip 100 ms)");
        assert!(describe(200, 100).starts_with("at least 40.0 Mbit/s"));
    }
}
