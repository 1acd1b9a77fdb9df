//! The `starling.v1.LinkTest` service, with which `starling doctor` measures a site's link.

use super::peer_of;
use platform::sync::lock;
use proto::{
    link::{LINK_TEST_BYTES, link_test_padding},
    v1::{LinkTestReply, LinkTestRequest, link_test_server::LinkTest},
};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// The bytes that one site may transfer in a [`PERIOD`]. They allow about five tests.
const ALLOWANCE_BYTES: usize = 16 << 20;
const PERIOD: Duration = Duration::from_mins(1);
/// The least that a call counts for, which limits the number of calls.
const CALL_BYTES: usize = 64 << 10;

/// The start of each recent caller's period, and the bytes since then.
#[derive(Debug, Default)]
pub(crate) struct LinkTester(Mutex<BTreeMap<String, (Instant, usize)>>);

impl LinkTester {
    fn charge(&self, caller: String, up: usize, down: usize, now: Instant) -> Result<(), Status> {
        if up.max(down) > LINK_TEST_BYTES {
            let text = format!("a link test of {} bytes; send at most {LINK_TEST_BYTES}", up.max(down));
            return Err(Status::out_of_range(text));
        }
        let mut callers = lock(&self.0);
        callers.retain(|_, (since, _)| now < *since + PERIOD);
        let (since, used) = callers.entry(caller).or_insert((now, 0));
        let total = *used + CALL_BYTES.max(up + down);
        if total > ALLOWANCE_BYTES {
            return Err(Status::resource_exhausted(format!(
                "a site may send and receive {} MiB of link tests per minute; try again in {} s",
                ALLOWANCE_BYTES >> 20,
                (*since + PERIOD - now).as_secs() + 1
            )));
        }
        *used = total;
        Ok(())
    }
}

#[tonic::async_trait]
impl LinkTest for LinkTester {
    async fn exchange(&self, request: Request<LinkTestRequest>) -> Result<Response<LinkTestReply>, Status> {
        let peer = peer_of(&request)?;
        // Without TLS, a caller has only its address.
        let caller = peer.identity.map_or_else(|| peer.address.ip().to_string(), |it| it.name.clone());
        let LinkTestRequest { padding, reply_bytes } = request.into_inner();
        self.charge(caller, padding.len(), reply_bytes as usize, Instant::now())?;
        Ok(Response::new(LinkTestReply { padding: link_test_padding(reply_bytes as usize) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn the_size_and_the_rate_are_limited_for_each_site() {
        let (tester, now) = (LinkTester::default(), Instant::now());
        let charge =
            |site: &str, up, down, at| tester.charge(site.into(), up, down, at).map_err(|it| it.code());
        assert_eq!(charge("a", 0, LINK_TEST_BYTES + 1, now), Err(Code::OutOfRange));
        assert_eq!(charge("a", LINK_TEST_BYTES + 1, 0, now), Err(Code::OutOfRange));
        let allowed = |site, bytes| (0..999).take_while(|_| charge(site, bytes, bytes, now).is_ok()).count();
        assert_eq!([allowed("a", LINK_TEST_BYTES), allowed("b", 0)], [8, 256]);
        assert_eq!(charge("a", 0, 0, now + PERIOD / 2), Err(Code::ResourceExhausted));
        assert_eq!(charge("a", 0, 0, now + PERIOD), Ok(()));
    }
}
