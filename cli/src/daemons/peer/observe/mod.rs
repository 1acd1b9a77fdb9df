//! `starling peer observe`: monitors all peers of a run without taking part in it.
//!
//! The observer polls peers for their status, as `peer status` does, and discovers other peers from their
//! member lists. It is not a member and sends no gossip, so no peer counts it, waits for it or mixes with it.
//! An observer certificate only permits status requests.

mod peer_view;
mod serve;

use super::{
    client::PeerAccess,
    status::{findings, status_json},
};
use crate::{client::peer::PeerQueryClient, runtime::lifecycle, terminal::output};
use causes::{CommandError, FailureCode};
use futures::{StreamExt, stream};
use page::peers::PeersView;
use peer_view::{PeerAddress, PeerView};
use proto::v1::PeerStatusReply;
use std::{
    collections::BTreeMap,
    io::{IsTerminal, Write},
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{sync::watch, time::timeout};

/// Maximum number of concurrent status requests.
const AT_ONCE: usize = 32;
/// Time after which a peer counts as unresponsive for this poll.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(super) struct ObserveArgs {
    /// Peers (HOST:PORT) from which to discover the others; one reachable peer is enough
    #[arg(
        long,
        value_name = "ADDR",
        env = "STARLING_PEER",
        default_value = "127.0.0.1:7079",
        value_delimiter = ','
    )]
    peer: Vec<String>,
    /// Your key and certificate, from `starling ca observer` or `starling ca init`
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY", required_unless_present = "config")]
    identity: Option<PathBuf>,
    /// Configuration of this site's peer; its key replaces --identity, and its address the default of --peer
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// File with the pinned members, if the peers use no certificate authority
    #[arg(long, value_name = "FILE", env = "STARLING_MEMBERS")]
    members: Option<PathBuf>,
    /// Polling interval in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, value_parser = seconds)]
    every: f64,
    /// Polls once and exits; fails if no peer responds
    #[arg(long)]
    once: bool,
    /// Serves a dashboard and Prometheus metrics on this local address
    #[arg(long = "dashboard", visible_alias = "page", value_name = "ADDR", conflicts_with = "once")]
    page: Option<SocketAddr>,
    /// Allows --dashboard, unencrypted, on an address that other machines can reach
    #[arg(long, requires = "page")]
    insecure: bool,
    /// Prints JSON instead of a table
    #[arg(long)]
    json: bool,
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("`{text}` is not a number of seconds"))?;
    if (0.1..=3_600.0).contains(&seconds) { Ok(seconds) } else { Err("expected 0.1 to 3600 seconds".into()) }
}

/// Polls until every peer has finished or the command is interrupted.
pub(super) async fn main(args: &ObserveArgs) -> Result<(), CommandError> {
    let mut addresses = args.peer.clone();
    let access = PeerAccess::new(
        addresses[0].clone(),
        args.identity.clone(),
        args.members.clone(),
        args.config.clone(),
    );
    let asked;
    (asked, addresses[0]) = access.connect()?;
    let (view_sender, seen) = watch::channel(PeersView::default());
    let _serving = match args.page {
        Some(address) => Some(serve::start(address, args.insecure, seen).await?),
        None => None,
    };
    let mut view = PeerView::new(&addresses);
    let mut screen = StatusPrinter::new(args.json);
    lifecycle::interruptible(async {
        loop {
            let mut replies = Replies::new();
            let why = poll_all(&asked, &mut view, &mut replies).await?;
            let peers = view.peers();
            if peers
                .run
                .as_ref()
                .is_some_and(|run| !replies.is_empty() && replies.values().all(|reply| reply.run != *run))
            {
                // All peers have gone on to another run.
                view = PeerView::new(&addresses);
            }
            screen.show(&peers, &replies)?;
            if args.once {
                let answered = peers.run.is_some();
                return if answered { Ok(()) } else { Err(why.unwrap_or_else(no_peer_failure)) };
            }
            let finished = peers.finished();
            let _ = view_sender.send(peers);
            // With a status page, keep running so that the page stays available.
            if finished && args.page.is_none() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs_f64(args.every)).await;
        }
    })
    .await
}

/// The replies to one poll, by peer.
type Replies = BTreeMap<String, PeerStatusReply>;

fn no_peer_failure() -> CommandError {
    CommandError::new(FailureCode::Unavailable, "no peer that takes part in a run answers")
}

/// Polls all peers once. Returns the error of a bootstrap address that did not respond, if any.
///
/// # Errors
/// Fails if the observer is not authorised or an address is invalid.
async fn poll_all(
    asked: &PeerQueryClient,
    view: &mut PeerView,
    replies: &mut Replies,
) -> Result<Option<CommandError>, CommandError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let first = view.start_poll(now);
    let why = ask(asked, view, replies, first).await?;
    let members = view.members();
    ask(asked, view, replies, members).await?;
    Ok(why)
}

async fn ask(
    asked: &PeerQueryClient,
    view: &mut PeerView,
    replies: &mut Replies,
    places: Vec<PeerAddress>,
) -> Result<Option<CommandError>, CommandError> {
    let mut why = None;
    let mut answers =
        stream::iter(places).map(|place| request_status(asked, place)).buffer_unordered(AT_ONCE);
    while let Some((place, answer)) = answers.next().await {
        match answer {
            Ok(reply) => {
                view.record_reply(&place, &reply.clone());
                replies.insert(place.name.unwrap_or_else(|| reply.name.clone()), reply);
            }
            Err(failure) if place.name.is_some() => view.record_failure(&place, &failure.message),
            Err(failure) if matches!(failure.code, FailureCode::Denied | FailureCode::Usage) => {
                return Err(failure);
            }
            Err(failure) => why = Some(failure),
        }
    }
    Ok(why)
}

async fn request_status(
    asked: &PeerQueryClient,
    place: PeerAddress,
) -> (PeerAddress, Result<PeerStatusReply, CommandError>) {
    let answer = timeout(STATUS_TIMEOUT, asked.status_of(&place.address, place.name.as_deref())).await;
    let late = || {
        Err(CommandError::new(
            FailureCode::Unavailable,
            format!("the peer at {} does not answer", place.address),
        ))
    };
    let answer = answer.unwrap_or_else(|_| late());
    (place, answer)
}

/// Prints the result of each poll.
struct StatusPrinter {
    json: bool,
    /// Whether each table replaces the previous one on the terminal.
    live: bool,
}

impl StatusPrinter {
    fn new(json: bool) -> Self {
        Self { json, live: !json && std::io::stdout().is_terminal() }
    }

    fn show(&mut self, peers: &PeersView, replies: &Replies) -> Result<(), CommandError> {
        if self.json {
            let mut object = serde_json::to_value(peers).map_err(CommandError::internal)?;
            for (at, peer) in peers.peers.iter().enumerate() {
                let status = replies.get(&peer.name).map_or_default(status_json);
                for key in ["train_loss", "eval_loss", "eval_accuracy"] {
                    object["peers"][at][key] = status["metrics"][key].clone();
                }
                for key in ["blockers", "warnings"] {
                    object["peers"][at][key] = status[key].clone();
                }
            }
            return output::line(object);
        }
        if self.live {
            // Move the cursor home and clear the screen.
            let _ = write!(std::io::stdout(), "\x1b[H\x1b[J");
        }
        output::line(format!("{}\n", peers.text()))?;
        let rows = replies.iter().flat_map(|(peer, reply)| {
            findings(reply)
                .into_iter()
                .map(|(name, text)| vec![spec::escape_control_characters(peer), name.to_owned(), text])
        });
        let rows: Vec<Vec<String>> = rows.collect();
        if rows.is_empty() {
            Ok(())
        } else {
            output::line(format!("{}\n", crate::table::table(&["peer", "item", "value"], &rows)))
        }
    }
}
