//! The page that lists the peers of a decentralised run.

use super::{Frame, Page, widgets::introduction};
use crate::peers::{HEADING, PeerLiveness, PeersView};
use axum::http::Uri;
use maud::html;

/// Renders the peer list from an observer's latest view.
pub fn peers(peers: &PeersView) -> String {
    let title = peers.run.as_deref().unwrap_or("peers");
    let body = html! {
        (introduction(title, &peers.headline()))
        div class="card scroll" { table {
            tr { @for name in HEADING { th { (name) } } }
            @for peer in &peers.peers {
                tr class=(match peer.state { PeerLiveness::Alive => "", PeerLiveness::Suspect => "bad", PeerLiveness::Left => "dim" }) {
                    @for cell in peer.cells() { td class="w" { (cell) } }
                }
            }
        } }
        @for peer in peers.peers.iter().filter(|peer| peer.state == PeerLiveness::Suspect) {
            p class="dim" {
                (peer.name) ": " (peer.trouble.as_deref().unwrap_or("responds to this observer"))
                @if !peer.suspected_by.is_empty() { "; not reached by " (peer.suspected_by.join(", ")) }
            }
        }
    };
    let footer = html! { a href="./peers.json" { "JSON" } a href="./metrics" { "Prometheus metrics" } };
    let page = Page::new(title, body).refreshing(true).with_footer(footer);
    Frame::new("peers", &[]).render(&Uri::from_static("/"), &page)
}
