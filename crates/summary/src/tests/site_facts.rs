//! The checks of what sites report, what each reader learns, and the checks that cannot run.

use super::{facts, model, spec, warnings};
use crate::{
    DataFacts, Fact, FinalScores, Participation, PeerRecord, Reader, Reason, ResultSummary, RunFacts,
    SetupDifference, SiteFacts, SiteNote, compare_setups, summarise,
};
use causes::{Code, Note, RowTally};

const NAMES: [&str; 2] = ["alder", "birch"];

fn table(used: u64, dropped: u64) -> SiteFacts {
    let mut rows = RowTally { used, read: (dropped > 0).then_some(used + dropped), ..RowTally::default() };
    rows.leave_out(Code::MissingValue, "y", dropped);
    SiteFacts { rows: Fact::Known(Some(rows)), notes: Fact::Known(Vec::new()), ..SiteFacts::default() }
}

fn summary_of(more: &str, reader: Reader<'_>, sites: [SiteFacts; 2], notes: Vec<Note>) -> ResultSummary {
    let mut participation = Participation::default();
    for site in NAMES {
        participation.record(site, 9, 9);
    }
    let data = DataFacts::Reported(NAMES.map(str::to_owned).into_iter().zip(sites).collect());
    summarise(&spec(more), RunFacts { reader, data, notes, ..facts(&participation, model(&[], None)) })
}

fn skipped(summary: &ResultSummary, check: Code) -> Option<&str> {
    Some(&summary.unchecked.iter().find(|skipped| skipped.check == check.name())?.reason)
}

#[test]
fn rows_that_one_site_drops_are_judged_against_those_of_all_sites() {
    for reader in [Reader::Operator, Reader::Peer("birch")] {
        for (others, expected) in [(400, vec!["rows_dropped"]), (40_000, vec![])] {
            let summary = summary_of("", reader, [table(1_000, 800), table(others, 0)], Vec::new());
            assert_eq!((warnings(&summary), skipped(&summary, Code::RowsDropped)), (expected, None));
        }
    }
}

#[test]
fn a_check_without_the_facts_of_every_site_is_listed_with_the_reason() {
    let hiding = SiteFacts { notes: Fact::Unknown(Reason::PolicyChecks), ..table(100, 0) };
    let summary = summary_of("", Reader::Operator, [hiding, SiteFacts::default()], Vec::new());
    assert!(skipped(&summary, Code::DataSuspect).unwrap().contains("`policy.checks`"));
    assert!(skipped(&summary, Code::RowsDropped).unwrap().ends_with("no report arrived (1 of 2 sites)"));
    for summary in [summary.for_sites(), summary] {
        let note = summary.notes.iter().find(|note| note.cause.is(Code::ChecksSkipped)).unwrap();
        assert!(note.text.contains("`rows_dropped`") && summary.warnings.is_empty(), "{summary:?}");
    }
}

#[test]
fn a_skipped_check_is_a_warning_only_if_the_run_file_asked_for_its_evaluation() {
    let accuracy = FinalScores { figures: [("accuracy".to_owned(), 0.87)].into(), ..FinalScores::default() };
    for (keys, scores, expected) in [
        ("", None, vec![]),
        ("evaluation.federated = true", None, vec!["not_evaluated"]),
        ("evaluation.federated = true", Some(accuracy.clone()), vec![]),
        ("evaluation = { federated = true, details = true }", Some(accuracy), vec!["checks_skipped"]),
    ] {
        let summary = summarise(&spec(keys), facts(&Participation::default(), model(&[], scores)));
        assert_eq!(warnings(&summary), expected, "{keys}");
        assert!(skipped(&summary, Code::NoBetterThanConstant).is_some(), "{keys}");
    }
}

#[test]
fn a_run_that_disables_evaluation_blames_no_site() {
    let spec = spec("evaluation = { federated = true, every = 0 }\nsecure = {}\ncohort.min_workers = 3");
    let summary = summarise(&spec, facts(&Participation::default(), model(&[], None)));
    assert!(summary.warnings.is_empty(), "{:?}", summary.warnings);
    let note = summary.notes.iter().find(|note| note.cause.is(Code::NotEvaluated)).unwrap();
    assert!(!note.text.contains("site"), "{}", note.text);
}

#[test]
fn a_peer_reads_no_name_or_figure_from_the_data_of_another_site() {
    let difference = Note::warning(Code::SiteDifference, "`wait` is about 30.4 at alder, but 3.1 at birch")
        .in_columns(["wait"])
        .about_sites(NAMES);
    let reported =
        vec![SiteNote { code: "from_a_later_release".to_owned(), columns: vec!["bmi; kg, m".to_owned()] }];
    let sites = || [SiteFacts { notes: Fact::Known(reported.clone()), ..table(99, 0) }, table(99, 0)];
    let [operator, peer] = [Reader::Operator, Reader::Peer("birch")]
        .map(|reader| summary_of("", reader, sites(), vec![difference.clone()]));
    for summary in [&operator, &peer, &operator.for_sites()] {
        assert_eq!(warnings(summary), ["site_difference", "data_suspect"]);
        let has_details = ["30.4", "alder"].map(|detail| summary.to_json().contains(detail));
        assert_eq!(has_details, [*summary == operator; 2], "{summary:?}");
    }
    assert!(peer.warnings[1].text.contains("(column `bmi; kg, m`)"), "{peer:?}");
}

#[test]
fn peers_have_the_thresholds_of_a_coordinator_for_missed_rounds() {
    let full =
        PeerRecord { trained: 24, rejected: 0, trained_last: true, is_stuck: false, is_outlier: false };
    for (peer, expected) in [
        (PeerRecord { trained: 23, ..full }, vec![]),
        (PeerRecord { trained: 23, trained_last: false, ..full }, vec!["rounds_missed"]),
        (PeerRecord { trained: 18, ..full }, vec!["rounds_missed"]),
        (PeerRecord { rejected: 6, ..full }, vec!["rounds_missed", "update_rejected"]),
        (PeerRecord { is_outlier: true, ..full }, vec!["sites_missing", "update_rejected"]),
    ] {
        let mut participation = Participation::default();
        participation.record_peer("alder", full, 24);
        participation.record_peer("birch", peer, 24);
        assert_eq!(
            warnings(&summarise(&spec(""), facts(&participation, model(&[], None)))),
            expected,
            "{peer:?}"
        );
    }
}

fn custom(code: char, classes: Option<&str>, frozen: Option<&str>) -> SiteFacts {
    SiteFacts {
        code: Fact::Known(vec![code.to_string().repeat(64)]),
        classes: Fact::Known(classes.map(str::to_owned)),
        frozen: Fact::Known(frozen.map(str::to_owned)),
        ..SiteFacts::default()
    }
}

/// Early releases stored a digest of the code that ends with the hash of the classes.
fn older(code: char, classes: &str) -> SiteFacts {
    let digest = code.to_string().repeat(64 - classes.len()) + classes;
    SiteFacts { code: Fact::Known(vec![digest]), ..SiteFacts::default() }
}

#[test]
fn code_classes_and_frozen_layers_are_compared_separately() {
    let (names, one, other) = (|| NAMES.map(str::to_owned), "0123abcd", "4567abcd");
    let mut changed = custom('a', None, None);
    changed.update(custom('b', None, None));
    for (alder, birch, expected) in [
        (custom('a', Some(one), Some("f")), custom('a', Some(one), Some("f")), None),
        (custom('a', Some(one), None), custom('b', Some(one), None), Some(SetupDifference::Code(names()))),
        (
            custom('a', Some(one), None),
            custom('a', Some(other), None),
            Some(SetupDifference::Classes(names())),
        ),
        (custom('a', None, Some("f")), custom('a', None, Some("g")), Some(SetupDifference::Frozen(names()))),
        (changed, custom('b', None, None), Some(SetupDifference::ChangedCode("alder".to_owned()))),
        (older('a', one), custom('a', Some(one), Some("f")), None),
        (older('a', ""), custom('a', Some(one), None), None),
        (older('a', ""), older('b', ""), Some(SetupDifference::Code(names()))),
    ] {
        assert_eq!(
            compare_setups(&[("alder", &alder), ("birch", &birch)]),
            Vec::from_iter(expected),
            "{alder:?}"
        );
    }
}

#[test]
fn facts_survive_their_message() {
    let facts = table(1_000, 800);
    let mut message = facts.to_message("r-1");
    assert_eq!(SiteFacts::from_message(&message), facts);
    message.facts.clear();
    assert_eq!(SiteFacts::from_message(&message), SiteFacts::default());
}

#[test]
fn a_comparison_of_sites_that_could_not_run_is_listed() {
    const SCHEMA: &str = "data.schema = { version = 1, kind = 'table', label = { name = 'y', kind = 'yes-no' }, \
                          columns = [{ name = 'x', kind = 'yes-no' }] }\n";
    const PRIVATE: &str = "local.steps = 1\n[privacy]\nmechanism = 'dp_sgd'\nunit = 'record'\nadjacency = 'zero_out'\nclip_norm = 1.0\n\
                           run_epsilon = 3.0\ndelta = 1e-5\nsampling = { kind = 'poisson', rate = 0.1 }";
    let mut participation = Participation::default();
    for site in NAMES {
        participation.record(site, 9, 9);
    }
    for (more, is_schema_negotiated, profile, expected) in [
        ("", true, Fact::Known(()), None),
        ("secure = {}", true, Fact::Known(()), None),
        (
            "",
            true,
            Fact::Unknown(Reason::PolicyProfiles),
            Some("`policy.send_profiles = true` (2 of 2 sites)"),
        ),
        ("", true, Fact::default(), Some("no report arrived")),
        ("", false, Fact::Known(()), Some("negotiate the schema")),
        (PRIVATE, false, Fact::Known(()), Some("without noise")),
    ] {
        let site = SiteFacts { profile, ..table(99, 0) };
        let data = DataFacts::Reported(NAMES.map(|name| (name.to_owned(), site.clone())).into());
        let run = RunFacts { data, is_schema_negotiated, ..facts(&participation, model(&[], None)) };
        let summary = summarise(&spec(&format!("{SCHEMA}{more}")), run);
        for check in [Code::SiteDifference, Code::OutcomeLeak, Code::DuplicateSite] {
            let reason = skipped(&summary, check);
            assert_eq!(
                reason.map(|reason| expected.is_some_and(|part| reason.contains(part))),
                expected.map(|_| true),
                "{summary:?}"
            );
        }
    }
}
