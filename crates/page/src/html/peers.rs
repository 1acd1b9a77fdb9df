//! The page that lists the peers of a decentralised run.

use super::document;
use crate::peers::{HEADING, PeerLiveness, PeersView};
use maud::html;

/// Renders the peer list from an observer's latest view.
pub fn peers(peers: &PeersView) -> String {
    let title = peers.run.as_deref().unwrap_or("peers");
    let body = html! {
        nav { a href="./peers.json" { "JSON" } a href="./metrics" { "metrics" } }
        h1 { (title) }
        p { (peers.headline()) }
        table {
            tr { @for name in HEADING { th { (name) } } }
            @for peer in &peers.peers {
                tr class=(match peer.state { PeerLiveness::Alive => "", PeerLiveness::Suspect => "bad", PeerLiveness::Left => "dim" }) {
                    @for cell in peer.cells() { td class="w" { (cell) } }
                }
            }
        }
        @for peer in peers.peers.iter().filter(|peer| peer.state == PeerLiveness::Suspect) {
            p class="dim" {
                (peer.name) ": " (peer.trouble.as_deref().unwrap_or("responds to this observer"))
                @if !peer.suspected_by.is_empty() { "; not reached by " (peer.suspected_by.join(", ")) }
            }
        }
    };
    document(title, true, &body)
}
