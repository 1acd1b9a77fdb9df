//! Tests that pages, JSON and metrics escape untrusted text and stay small for long runs.

use page::{
    MetricsHistory,
    html::{detail, error_page, log, overview, workers},
    metrics,
    peers::{PeerLiveness, PeerReport, PeerStatus, PeersView},
    view::{
        BrokenTransfers, CertificateExpiry, CohortView, CoordinatorView, ListPage, LogEntry,
        OperationalMetrics, PrivacyView, RunDetailView, RunView, WorkerListView, WorkerView,
    },
};
use platform::system::ResourceUsage;
use proto::{
    digest::Digest,
    event::RoundMetrics,
    v1::{BestRound, CohortMember, ModelOffer, RunState, RunSummary, WorkerSummary},
};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the metrics of a typical successful round.
fn line(round: u64, accuracy: f64) -> RoundMetrics {
    RoundMetrics {
        seconds: 12.34,
        participants: 4,
        rejected: 1,
        train_loss: Some(0.5),
        eval_loss: Some(1.0 - accuracy),
        eval_accuracy: Some(accuracy),
        bytes_down: 1_740_000,
        bytes_up: 999,
        ..RoundMetrics::new(round, Digest::hash(b"m"))
    }
}

const EVIL: &str = "<script>alert(\"1\")</script>&'";

fn evil() -> String {
    EVIL.to_owned()
}

/// Returns a run with markup injected into every text field.
fn run() -> RunView {
    let summary = RunSummary {
        id: evil(),
        name: evil(),
        state: RunState::Running.into(),
        committed: 3,
        rounds: 9,
        algorithm: evil(),
        model: evil(),
        data: evil(),
        reason: evil(),
        model_digest: evil(),
        best: Some(BestRound { round: 2, metric: evil(), value: 0.5 }),
        notes: vec![evil()],
    };
    let member = CohortMember { worker: evil(), state: evil(), progress: evil() };
    let cohort = CohortView {
        hidden: false,
        round: Some(3),
        opened_ms: Some(1_500_000_000_250),
        deadline_ms: Some(1_500_000_600_250),
        states: BTreeMap::from([(evil(), 7)]),
        members: vec![member],
    };
    let privacy = PrivacyView {
        dataset: evil(),
        unit: privacy::PrivacyUnit::Client,
        adjacency: privacy::Adjacency::ZeroOut,
        mechanism: evil(),
        sampling: evil().into(),
        noise_multiplier: 1.0,
        delta: 1e-5,
        epsilon: Some(1.25),
        accountant: evil(),
        budget: Some(2.0),
        releases: 3,
        resets: 0,
    };
    let mut history = MetricsHistory::default();
    (0..3).for_each(|round| history.push(&line(round, 0.5)));
    let rejections = BTreeMap::from([(evil(), 2)]);
    let mut run =
        RunView { summary, cohort, rejections, privacy: Some(privacy), events: 9, ..RunView::default() };
    run.copy_history(&history);
    run
}

fn pages() -> Vec<String> {
    let event = LogEntry { sequence: 1, time_ms: 0, text: evil(), body: evil().into() };
    let run_detail = RunDetailView {
        run: run(),
        spec: serde_json::json!({ evil(): evil() }),
        metrics: vec![line(2, 0.5)],
        events: vec![event.clone()],
    };
    let site = CoordinatorView { trouble: vec![evil()], version: evil(), ..CoordinatorView::default() };
    let worker = WorkerSummary {
        name: evil(),
        program: evil(),
        datasets: vec![evil()],
        models: vec![ModelOffer { name: evil(), can: vec!["fit".to_owned()] }],
        address: evil(),
        ..WorkerSummary::default()
    };
    let part = ListPage { items: vec![worker], page: 2, pages: 3 };
    vec![
        overview(&site, &ListPage { items: vec![run()], page: 1, pages: 1 }),
        detail(&run_detail),
        log(&run(), &[event], 0, 1),
        workers(&WorkerListView { part, ..WorkerListView::default() }),
        error_page(EVIL, EVIL),
    ]
}

#[test]
fn untrusted_text_is_escaped_in_html() {
    for page in pages() {
        assert!(!page.contains("<script") && !page.contains("alert(\"1\")"), "{page}");
        assert!(page.contains("&lt;script&gt;"), "{page}");
        assert!(page.starts_with("<!DOCTYPE html>") && page.ends_with("</html>"), "{page}");
    }
}

#[test]
fn an_active_run_shows_its_progress() {
    let page = detail(&RunDetailView { run: run(), ..RunDetailView::default() });
    for want in
        ["3 of 9 committed", "3 is open", "1.250000 of 2", "5.2 MB down", "3 updates", "<svg", "refresh"]
    {
        assert!(page.contains(want), "{want}: {page}");
    }
    let page = overview(&CoordinatorView::default(), &ListPage { items: vec![run()], page: 1, pages: 1 });
    for want in ["50.00 %", "1.2500", "<polyline", "not serving", "7 &lt;script"] {
        assert!(page.contains(want), "{want}: {page}");
    }
    let empty = overview(&CoordinatorView::default(), &ListPage::new(Vec::new(), 3, 5));
    assert!(empty.contains("No runs yet"), "{empty}");
}

#[test]
fn metrics_are_in_order_and_escaped() {
    let site = CoordinatorView { serving: true, ..CoordinatorView::default() };
    let exposed =
        || metrics::encode_coordinator(&site, &operation(), &[run(), RunView::default()], Vec::new());
    let text = exposed();
    assert_eq!(text, exposed());
    assert!(text.contains("starling_epsilon{run=\"<script>alert(\\\"1\\\")</script>&'\"} 1.25"), "{text}");
    for want in
        ["# TYPE starling_bytes_up counter", "starling_bytes_up_total{", "starling_serving 1.0", "# EOF\n"]
    {
        assert!(text.contains(want), "{want}: {text}");
    }
    // A missing value must be omitted, not exported as zero.
    assert_eq!(text.matches("\nstarling_epsilon{").count(), 1, "{text}");
}

/// Returns coordinator data with every field set.
fn operation() -> OperationalMetrics {
    let usage = ResourceUsage {
        resident_bytes: Some(1),
        cpu_seconds: Some(1.5),
        open_files: Some(3),
        open_files_max: Some(1_024),
        started_s: Some(1.5e9),
    };
    OperationalMetrics {
        certificates: vec![CertificateExpiry { role: "worker", name: evil(), ends_s: 1_600_000_000 }],
        seen_ms: BTreeMap::from([("w-1".to_owned(), 1_500_000_000_000), ("w-2".to_owned(), 0)]),
        usage,
        ..OperationalMetrics::default()
    }
}

#[test]
fn times_are_seconds_since_1970() {
    let text = metrics::encode_coordinator(&CoordinatorView::default(), &operation(), &[run()], Vec::new());
    for want in [
        "starling_worker_last_seen_timestamp_seconds{worker=\"w-1\"} 1500000000.0",
        "process_start_time_seconds 1500000000.0",
        "} 1500000000.25",
        "} 1500000600.25",
        "} 1600000000.0",
    ] {
        assert!(text.contains(want), "{want}: {text}");
    }
    assert!(!text.contains("w-2"), "nobody knows when it was seen: {text}");
    let mut over = run();
    over.summary.state = RunState::Finished.into();
    let text = metrics::encode_coordinator(&CoordinatorView::default(), &operation(), &[over], Vec::new());
    assert!(!text.contains("starling_round_deadline"), "{text}");
}

#[test]
fn counters_are_exported_at_zero() {
    let summary = RunSummary { id: "r-1".to_owned(), ..RunSummary::default() };
    let broken = Some(BrokenTransfers::default());
    let new = RunView { summary, broken, void_rounds: Some(0), ..RunView::default() };
    let text = metrics::encode_coordinator(
        &CoordinatorView::default(),
        &OperationalMetrics::default(),
        std::slice::from_ref(&new),
        Vec::new(),
    );
    for want in [
        "starling_store_errors_total 0.0",
        "starling_enrolments_refused_total 0.0",
        "starling_rejected_total{run=\"r-1\",reason=\"not finite\"} 0.0",
        "starling_transfers_broken_total{run=\"r-1\",direction=\"up\"} 0.0",
        "starling_rounds_void_total{run=\"r-1\"} 0.0",
    ] {
        assert!(text.contains(want), "{want}: {text}");
    }
    let secret =
        RunView { cohort: CohortView { hidden: true, ..CohortView::default() }, broken: None, ..new };
    let text = metrics::encode_coordinator(
        &CoordinatorView::default(),
        &OperationalMetrics::default(),
        &[secret],
        Vec::new(),
    );
    assert!(!text.contains("rejected_total{") && !text.contains("broken_total{"), "{text}");
}

/// Returns the combined metrics of every kind of process.
fn everything() -> String {
    let newest = RoundMetrics {
        federated_loss: Some(0.5),
        federated_accuracy: Some(0.5),
        eval_metrics: BTreeMap::from([("auc".to_owned(), 0.5)]),
        ..line(3, 0.5)
    };
    let mut history = MetricsHistory::default();
    history.push(&newest);
    let broken = Some(BrokenTransfers::default());
    let mut run = RunView { commit_seconds: Some(0.5), broken, void_rounds: Some(0), ..run() };
    run.copy_history(&history);
    run.alerts = vec![proto::v1::RunAlert { worker: "w-1".to_owned(), ..Default::default() }];
    let site = CoordinatorView { free_bytes: Some(1), ..CoordinatorView::default() };
    let worker = WorkerView {
        jobs: vec![("train", 0)],
        queries: vec![("ward".to_owned(), 0)],
        certificate: operation().certificates.pop(),
        ..WorkerView::default()
    };
    let one = Some(1.0);
    let report = PeerReport {
        phase: None,
        round: Some(1),
        rounds: Some(2),
        epoch: Some(1),
        w: one,
        holding: one,
        account: one,
        balanced: Some(true),
        consensus_distance: one,
        consensus_predicted: one,
        mass: one,
        mass_published: one,
        bytes_sent: Some(1),
        bytes_received: Some(1),
        epsilon: one,
    };
    let peer = PeerStatus {
        name: "p-1".to_owned(),
        address: String::new(),
        incarnation: 1,
        state: PeerLiveness::Alive,
        suspected_by: Vec::new(),
        last_heard_s: one,
        trouble: None,
        said: report,
    };
    let peers = PeersView { peers: vec![peer], ..PeersView::default() };
    metrics::encode_coordinator(&site, &operation(), &[run], Vec::new())
        + &metrics::encode_worker(&worker)
        + &peers.metrics()
}

#[test]
fn the_manual_lists_every_metric_and_no_other() {
    let text = everything();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let exposed: BTreeSet<String> = types
        .map(|(name, kind)| if kind == "counter" { format!("{name}_total") } else { name.to_owned() })
        .collect();
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    let manual = std::fs::read_to_string(manual).unwrap();
    // The coordinator adds the metrics of a shared store, and its failover tests check them.
    let manual: String =
        manual.split_inclusive('\n').filter(|line| !line.contains("With a shared store")).collect();
    let words = manual.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let listed = words.filter(|word| word.starts_with("starling_") || word.starts_with("process_"));
    assert_eq!(listed.map(str::to_owned).collect::<BTreeSet<_>>(), exposed);
}

#[test]
fn lists_are_paginated() {
    let part = ListPage::new((0..23).collect(), 3, 10);
    assert_eq!((part.items, part.page, part.pages), (vec![20, 21, 22], 3, 3));
    assert_eq!(ListPage::new((0..23).collect(), 0, 10).items.len(), 10);
    assert_eq!(ListPage::new((0..23).collect(), usize::MAX, 10).page, 3);
    assert_eq!(ListPage::<u8>::new(Vec::new(), 9, 10).pages, 1);
    let middle = workers(&WorkerListView {
        part: ListPage { page: 2, pages: 3, ..ListPage::default() },
        ..WorkerListView::default()
    });
    assert!(middle.contains("/workers?page=1") && middle.contains("/workers?page=3"), "{middle}");
}

/// Maximum number of points in a curve.
const MOST: usize = 256;

#[test]
fn a_long_run_has_a_downsampled_curve_and_exact_totals() {
    let mut history = MetricsHistory::default();
    let rounds = 10_000;
    for round in 0..rounds {
        // Evaluate only every tenth round, as many runs do.
        let mut one = line(round, round as f64 / rounds as f64);
        one.eval_accuracy = one.eval_accuracy.filter(|_| (round + 1).is_multiple_of(10));
        history.push(&one);
        history.push(&one);
    }
    let totals = history.totals();
    let sums = (totals.bytes_down, totals.bytes_up, totals.rejected, history.next());
    assert_eq!(sums, (1_740_000 * rounds, 999 * rounds, rounds, rounds));
    let points = history.points();
    assert!((MOST / 2..=MOST).contains(&points.len()), "{}", points.len());
    assert!(points.is_sorted_by(|a, b| a.round < b.round));
    assert_eq!(points.last().map(|point| point.round), Some(rounds - 1));
    assert!(points.iter().all(|point| point.eval_accuracy.is_some() && point.train_loss.is_some()));
    // A point's error is bounded by the number of rounds merged into it.
    let stride = rounds as f64 / points.len() as f64;
    for point in points {
        let off = (point.eval_accuracy.unwrap() * rounds as f64 - point.round as f64).abs();
        assert!(off <= 2.0 * stride + 10.0, "{point:?}");
    }
}

#[test]
fn a_short_run_is_not_downsampled() {
    let mut history = MetricsHistory::default();
    (0..MOST as u64).for_each(|round| history.push(&line(round, 0.5)));
    assert_eq!(history.points().len(), MOST);
    assert_eq!(history.last().map(|line| line.round), Some(MOST as u64 - 1));
    history.push(&line(MOST as u64, 0.5));
    assert_eq!(history.points().len(), MOST / 2 + 1);
    assert_eq!(history.points().iter().map(|point| point.round).take(3).collect::<Vec<_>>(), [1, 3, 5]);
}

#[test]
fn the_run_list_shows_the_error_of_a_regression_run() {
    let mut history = MetricsHistory::default();
    for (round, error) in [(0, 4.5), (1, 2.25)] {
        let named = BTreeMap::from([("mae".to_owned(), error), ("r2".to_owned(), 0.5)]);
        let evaluated = RoundMetrics { eval_accuracy: None, eval_metrics: named, ..line(round, 0.5) };
        history.push(&RoundMetrics { federated_accuracy: None, ..evaluated });
    }
    let mut run =
        RunView { summary: RunSummary { id: "r-1".into(), ..RunSummary::default() }, ..RunView::default() };
    run.copy_history(&history);
    let page = overview(&CoordinatorView::default(), &ListPage { items: vec![run], page: 1, pages: 1 });
    assert!(page.contains("mae 2.2500") && page.contains("1.0,1.0 119.0,12.0"), "{page}");
}
