//! Tests the observer's view with peers that respond, die, return, lie or send garbage.

use super::*;
use proto::v1::PeerMember;

/// A member that is live and reachable.
fn member(name: &str, incarnation: u64) -> PeerSummary {
    PeerSummary {
        name: name.into(),
        address: format!("{name}:1"),
        member: Some(PeerMember { id: 0, incarnation }),
        live: true,
        reachable: true,
    }
}

fn unreachable(name: &str, incarnation: u64) -> PeerSummary {
    PeerSummary { reachable: false, ..member(name, incarnation) }
}

fn dead(name: &str, incarnation: u64) -> PeerSummary {
    PeerSummary { live: false, ..unreachable(name, incarnation) }
}

fn reply(name: &str, members: Vec<PeerSummary>) -> PeerStatusReply {
    let own = members.iter().find(|member| member.name == name).and_then(|member| member.member);
    PeerStatusReply {
        name: name.into(),
        run: "ring".into(),
        phase: "training".into(),
        round: 7,
        rounds: 9,
        w: 1.0,
        metrics: r#"{"consensus_distance":0.5,"consensus_predicted":null,"mass":3.0,"bytes_sent":80}"#.into(),
        member: own,
        members,
        balanced: true,
        ..PeerStatusReply::default()
    }
}

fn at(name: &str) -> PeerAddress {
    PeerAddress { address: format!("{name}:1"), name: Some(name.into()) }
}

/// Returns the view after the first poll of three peers that know each other.
fn three() -> PeerView {
    let mut view = PeerView::new(&["first:1".into()]);
    let first = view.start_poll(1_000);
    assert_eq!(first, [PeerAddress { address: "first:1".into(), name: None }]);
    let members = || vec![member("a", 1), member("b", 1), member("c", 1)];
    view.record_reply(&first[0], &reply("a", members()));
    assert_eq!(view.members(), [at("a"), at("b"), at("c")], "who answered without a name is asked again");
    assert_eq!(view.peers().count(PeerLiveness::Alive), 0, "nobody has spoken for itself yet");
    for name in ["a", "b", "c"] {
        view.record_reply(&at(name), &reply(name, members()));
    }
    view
}

fn states(view: &PeerView) -> Vec<(String, PeerLiveness)> {
    view.peers().peers.into_iter().map(|peer| (peer.name, peer.state)).collect()
}

fn state(view: &PeerView, name: &str) -> PeerLiveness {
    states(view).into_iter().find(|(known, _)| known == name).unwrap().1
}

#[test]
fn a_responding_peer_is_shown_with_its_reported_status() {
    let view = three();
    let peers = view.peers();
    assert_eq!((peers.run.as_deref(), peers.count(PeerLiveness::Alive), peers.ignored), (Some("ring"), 3, 0));
    let a = &peers.peers[0];
    assert_eq!((&*a.name, a.incarnation, a.last_heard_s), ("a", 1, Some(0.0)));
    assert_eq!((a.said.round, a.said.bytes_sent, a.said.mass), (Some(7), Some(80), Some(3.0)));
    assert_eq!((a.said.consensus_distance, a.said.consensus_predicted), (Some(0.5), None));
    assert!(!peers.finished());
    let text = peers.text();
    for want in ["ring: 3 alive", "7 of 9", "5.000e-1", "a:1", "0.0 s ago"] {
        assert!(text.contains(want), "{want}: {text}");
    }
}

#[test]
fn a_dead_peer_becomes_suspect_then_gone_and_can_return() {
    let mut view = three();
    assert_eq!(view.start_poll(3_500), [], "the first address is not needed any more");
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), unreachable("c", 1)]));
    view.record_failure(&at("c"), "connection refused");
    let c = view.peers().peers[2].clone();
    assert_eq!(
        (c.state, c.last_heard_s, c.suspected_by),
        (PeerLiveness::Suspect, Some(2.5), vec!["a".to_owned()])
    );
    assert_eq!(c.trouble.as_deref(), Some("connection refused"));
    assert_eq!(c.said.round, Some(7), "what it said last");

    view.start_poll(4_500);
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), dead("c", 1)]));
    assert_eq!(state(&view, "c"), PeerLiveness::Left);
    // The peer has left permanently, even if another peer has not noticed yet.
    view.record_reply(&at("b"), &reply("b", vec![member("b", 1), member("c", 1)]));
    assert_eq!(state(&view, "c"), PeerLiveness::Left);
    assert!(!view.members().contains(&at("c")), "asked now and then only");

    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), member("c", 2)]));
    assert_eq!(state(&view, "c"), PeerLiveness::Suspect, "a new life that has not spoken yet");
    view.record_reply(&at("c"), &reply("c", vec![member("c", 2)]));
    assert_eq!((state(&view, "c"), view.peers().peers[2].incarnation), (PeerLiveness::Alive, 2));
}

#[test]
fn a_peer_that_another_peer_cannot_reach_is_suspect() {
    let mut view = three();
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), unreachable("b", 1)]));
    assert_eq!(state(&view, "b"), PeerLiveness::Suspect);
    // The suspicions of an unresponsive peer are dropped.
    view.record_failure(&at("a"), "");
    assert_eq!(state(&view, "b"), PeerLiveness::Alive);
}

#[test]
fn a_peers_report_about_itself_overrides_reports_from_others() {
    let mut view = three();
    // A peer's own incarnation overrides reports from others.
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), dead("b", 99)]));
    view.record_reply(&at("b"), &reply("b", vec![member("b", 1)]));
    let b = view.peers().peers[1].clone();
    assert_eq!((b.state, b.incarnation, b.suspected_by), (PeerLiveness::Suspect, 1, vec!["a".to_owned()]));
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1)]));
    assert_eq!(state(&view, "b"), PeerLiveness::Alive);
    // A peer's own address overrides reports from others.
    let mut moved = member("b", 1);
    moved.address = "elsewhere:1".into();
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), moved.clone()]));
    assert!(view.members().contains(&at("b")));
    view.record_failure(&at("b"), "");
    view.record_reply(&at("a"), &reply("a", vec![member("a", 1), moved]));
    let elsewhere = PeerAddress { address: "elsewhere:1".into(), name: Some("b".into()) };
    assert!(view.members().contains(&elsewhere), "it does not answer: perhaps it moved");
    // A reply with the wrong name or run counts as no reply.
    view.record_reply(&at("a"), &reply("b", vec![member("b", 1)]));
    assert_eq!(state(&view, "a"), PeerLiveness::Suspect);
    let other = PeerStatusReply { run: "other".into(), ..reply("c", vec![member("c", 1)]) };
    view.record_reply(&at("c"), &other);
    let c = view.peers().peers[2].clone();
    assert!(c.state == PeerLiveness::Suspect && c.trouble.is_some_and(|why| why.contains("another run")));
}

#[test]
fn oversized_and_malformed_replies_are_bounded_and_sanitised() {
    let mut view = three();
    let mut members: Vec<PeerSummary> = (0..5_000).map(|at| member(&format!("x{at}"), 1)).collect();
    members.extend(["", "<script>", "a/b", "\u{1b}[2J"].map(|name| member(name, 1)));
    let evil = PeerStatusReply {
        phase: "\u{1b}[2J<script>".repeat(1_000),
        metrics: "{\"consensus_distance\":\"\",\"mass\":1e999".into(),
        w: f64::NAN,
        holding: f64::INFINITY,
        ..reply("a", [vec![member("a", 1)], members].concat())
    };
    view.record_reply(&at("a"), &evil);
    view.record_reply(&at("a"), &PeerStatusReply { metrics: "[1,2".into(), ..evil.clone() });
    let peers = view.peers();
    assert_eq!(peers.peers.len(), MAX_PEERS);
    assert!(peers.ignored > 100 && peers.ignored <= MAX_PEERS, "{}", peers.ignored);
    let text = peers.text();
    assert!(!text.contains('\u{1b}') && text.contains("ignored"), "{}", peers.headline());
    assert!(text.len() < 600_000, "{}", text.len());
    let a = peers.peers.iter().find(|peer| peer.name == "a").unwrap();
    assert_eq!((a.said.w, a.said.holding, a.said.mass), (None, None, None));
    let html = page::html::peers(&peers);
    assert!(!html.contains("<script") && html.contains("&lt;script&gt;"));
    assert!(serde_json::to_string(&peers).unwrap().len() < 1_000_000);
    assert!(peers.metrics().contains("starling_peers{state=\"suspect\"}"));
}
