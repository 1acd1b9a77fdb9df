//! A relay in this process, over real sockets.

use coordinator::Upstream;
use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::{net::TcpListener, task::JoinHandle, time::sleep};
use worker::access::CoordinatorRoute;

use crate::model_host::TestModelHost;

/// A running relay; aborted when dropped.
#[derive(Debug)]
pub struct TestRelay {
    /// Address on which it listens.
    pub address: SocketAddr,
    task: JoinHandle<()>,
}

impl TestRelay {
    /// Starts a relay at `address` (port 0 picks a free port) for the coordinator at `above`. It retries,
    /// because a relay that was just killed may still hold the port.
    pub async fn start(dir: &Path, name: &str, address: SocketAddr, above: SocketAddr) -> Self {
        let mut bound = TcpListener::bind(address).await;
        while bound.is_err() {
            sleep(Duration::from_millis(20)).await;
            bound = TcpListener::bind(address).await;
        }
        let listener = bound.expect("it is bound");
        let address = listener.local_addr().expect("a bound socket has an address");
        let config = coordinator::Config { data_dir: dir.join(name), ..coordinator::Config::default() };
        let route = CoordinatorRoute::plain(&format!("http://{above}"), Arc::new(identity::TcpDialer));
        let name = name.parse().expect("a relay's name");
        let upstream = Upstream {
            endpoint: route.endpoint().expect("an address makes a URL"),
            connector: route.connector(),
        };
        let task = tokio::spawn(async move {
            let never = std::future::pending();
            let joining = async { Some(upstream) };
            let served =
                coordinator::run_relay(config, Arc::new(TestModelHost), listener, name, joining, never).await;
            panic!("the relay ended: {served:?}");
        });
        Self { address, task }
    }

    /// Aborts the relay, to simulate a crash.
    pub async fn kill(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl Drop for TestRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}
