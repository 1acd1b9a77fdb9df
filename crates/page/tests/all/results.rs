//! Tests the dashboard's alerts, per-site results and run comparison, with markup in every name.

use analyses::{
    AnalysisKind, Report,
    report::{Cell, Table},
};
use causes::{Code, Note, RowTally};
use page::{
    MetricsHistory,
    html::{RunReport, comparison_page, detail, overview, site_results},
    view::{CoordinatorView, ListPage, RunDetailView, RunView},
};
use proto::{
    alert::AlertKind,
    digest::Digest,
    event::{RoundMetrics, WorkerScores},
    v1::{RunAlert, RunDetail},
};
use std::collections::BTreeMap;
use summary::{DataFacts, Outcome, Participation, Reader, RunFacts, summarise};

const MARKUP: &str = "<script>";

/// Returns a run whose only evaluation is followed by 300 rounds without one.
fn evaluated_run() -> RunView {
    let metrics = BTreeMap::from([(MARKUP.to_owned(), 0.25)]);
    let record = |round| RoundMetrics::new(round, Digest::hash(b"m"));
    let scores = WorkerScores { metrics: metrics.clone(), ..WorkerScores::default() };
    let mut history = MetricsHistory::default();
    history.push(&RoundMetrics {
        eval_metrics: metrics,
        by_worker: [("north".to_owned(), scores)].into(),
        ..record(0)
    });
    (1..=300).for_each(|round| history.push(&record(round)));
    let mut run = RunView::default();
    run.copy_history(&history);
    run
}

#[test]
fn site_results_outlast_rounds_without_an_evaluation() {
    let view = RunDetailView { run: evaluated_run(), ..RunDetailView::default() };
    assert!(detail(&view).contains("Results by site, round 0"));
    assert_eq!(site_results(&view, "south"), None);
    for page in [
        detail(&view),
        site_results(&view, "north").unwrap(),
        page::html::Frame::dashboard()
            .render(&"/compare".parse().unwrap(), &comparison_page(&[evaluated_run()], &[], &[], &[])),
    ] {
        assert!(
            page.contains("0.2500") && page.contains("&lt;script&gt;") && !page.contains(MARKUP),
            "{page}"
        );
    }
}

#[test]
fn alerts_are_escaped_and_link_the_other_run() {
    let busy = RunAlert::new(AlertKind::WorkerBusy, "north", "`north` is busy", "");
    let missing = RunAlert::new(AlertKind::MetricMissing, "", "no held-out data", "fix `<script>`");
    let unknown =
        RunAlert { kind: MARKUP.to_owned(), detail: "an odd ` mark".to_owned(), ..RunAlert::default() };
    let alerts = vec![RunAlert { other_run: "long-1".to_owned(), ..busy }, missing, unknown];
    let run = RunView { alerts, ..RunView::default() };
    let list = overview(&CoordinatorView::default(), &ListPage::new(vec![run.clone()], 1, 1));
    let page = detail(&RunDetailView { run, ..RunDetailView::default() });
    for (page, link) in [(list, "\"./runs/long-1\""), (page, "\"../runs/long-1\"")] {
        for text in [link, "no held-out data; fix <code>&lt;script&gt;</code>", "an odd ` mark"] {
            assert!(page.contains(text) && !page.contains(MARKUP), "{text}: {page}");
        }
    }
}

#[test]
fn the_result_of_an_analysis_has_its_tables_its_plot_and_its_json() {
    let mut report = Report::new(AnalysisKind::Trees, MARKUP);
    let rows = (0..600).map(|row| vec![MARKUP.into(), Cell::Count(1000 + row)]).collect();
    report.tables.push(Table { rows, ..Table::new("importance", MARKUP, &["feature", "gain"]) });
    (report.sites, report.notes) = (vec![MARKUP.to_owned()], vec![MARKUP.to_owned()]);
    let run = RunView { report: Some(report), ..RunView::default() };
    let view = RunDetailView { run, ..RunDetailView::default() };
    let page = detail(&view);
    for want in ["Sites: &lt;script&gt;.", "<svg", "<td class=\"n\">1499</td>", "100 more rows"] {
        assert!(page.contains(want), "{want}");
    }
    assert!(!page.contains(MARKUP));
    assert_eq!(page::json::detail(&view)["report"]["tables"]["importance"][599]["gain"], 1599);
}

#[test]
fn a_warning_of_an_analysis_is_shown_once() {
    let spec = "name = 't'\ndata.name = 'd'\nanalysis = { kind = 'trees', outcome = 'y' }";
    let spec = spec::RunSpec::from_toml(spec).unwrap();
    let mut report = Report::new(AnalysisKind::Trees, "Trees");
    let texts = [(Code::SiteDifference, "`age` has another unit"), (Code::DataSuspect, "`crp` has a code")];
    for (code, text) in texts {
        report.add_note(Note::warning(code, text));
    }
    let facts = RunFacts {
        reader: Reader::Operator,
        participation: Participation::default(),
        data: DataFacts::Simulated { rows: RowTally::default(), has_people: false, devices: Vec::new() },
        notes: Vec::new(),
        is_schema_negotiated: true,
        outcome: Outcome::Report(&report),
    };
    let summary = summarise(&spec, facts);
    let alerts = vec![RunAlert { detail: texts[0].1.to_owned(), ..RunAlert::default() }];
    let mut page = RunReport::new(RunDetail { spec: spec.to_json(), alerts, ..RunDetail::default() });
    page.set_summary(&summary);
    page.set_analysis(report);
    let page = page.to_html(0);
    for text in ["has another unit", "has a code"] {
        assert_eq!(page.matches(text).count(), 1, "{page}");
    }
}
