//! Each check of the summary, with a case that it reports and a similar one that it accepts.

mod peer_models;
mod scored_sites;
mod site_facts;

use crate::{
    DataFacts, Fact, FinalScores, ModelFacts, Outcome, Participation, Reader, Reason, ResultSummary,
    RunFacts, summarise,
};
use algorithms::evaluation::ConfusionMatrix;
use causes::{Code, RowTally};
use proto::{
    digest::Digest,
    event::{RoundMetrics, RunEvent},
    v1::RejectReason,
};
use spec::RunSpec;

pub(crate) fn spec(more: &str) -> RunSpec {
    // These tests give each key of the evaluation themselves.
    RunSpec::from_stored_toml(&format!(
        "name = 'r'\nrounds = 9\nmodel.kind = 'linear'\ndata.name = 'd'\n{more}"
    ))
    .unwrap()
}

pub(crate) fn facts<'a>(participation: &Participation, outcome: Outcome<'a>) -> RunFacts<'a> {
    let (participation, data) = (
        participation.clone(),
        DataFacts::Simulated { rows: RowTally::default(), has_people: false, devices: Vec::new() },
    );
    RunFacts {
        reader: Reader::Operator,
        participation,
        data,
        notes: Vec::new(),
        is_schema_negotiated: false,
        outcome,
    }
}

pub(crate) fn model(lines: &[RoundMetrics], scores: Option<FinalScores>) -> Outcome<'_> {
    Outcome::Model(Box::new(ModelFacts {
        rounds: Fact::Known(lines),
        ended_after: None,
        scores: scores.map_or(Fact::Unknown(Reason::NotEvaluated), Fact::Known),
        selected: None,
        outdated_round: None,
        empty_evaluations: Vec::new(),
        unscored: algorithms::evaluation::UnscoredSites::default(),
        score_gaps: Vec::new(),
        own_models: None,
    }))
}

fn of_sites(spec: &RunSpec, participation: &Participation) -> ResultSummary {
    summarise(spec, facts(participation, Outcome::Nothing))
}

fn round(participation: &mut Participation, round: u64, asked: &[&str], accepted: &[&str]) {
    let cohort = asked.iter().map(|&name| name.to_owned()).collect();
    participation.observe(&RunEvent::RoundOpened { round, cohort, deadline_s: 1 });
    for &worker in accepted {
        let event = RunEvent::UpdateApplied {
            round,
            worker: worker.into(),
            examples: 9,
            train_loss: None,
            seconds: 0.0,
        };
        participation.observe(&event);
    }
    let model_digest = Digest::hash(b"");
    participation.observe(&RunEvent::RoundCommitted { round, participants: accepted.len(), model_digest });
}

pub(crate) fn warnings(summary: &ResultSummary) -> Vec<&str> {
    summary.warnings.iter().map(|warning| warning.cause.name()).collect()
}

#[test]
fn sites_that_never_approved_are_named_first_with_their_cause() {
    let mut participation = Participation::default();
    for worker in ["east", "north"] {
        participation.observe(&RunEvent::ApprovalPending { worker: worker.into() });
    }
    round(&mut participation, 0, &["south"], &["south"]);
    let mut summary = of_sites(&spec(""), &participation);
    summary.warn(Code::Diverged, "other");
    let lines: Vec<String> = summary.lines(&[]).iter().map(ToString::to_string).collect();
    let first = "warning: the result lacks 2 of 3 sites: east, north (no approval in time); `cohort.require_all = true` waits for every site";
    assert_eq!(lines, [first, "sites: 1 of 3 contributed", "warning: other"]);
    assert!(!summary.for_sites().to_json().contains("east"));
    assert_eq!(ResultSummary::from_json(&summary.to_json()), Some(summary));
}

#[test]
fn only_a_late_approval_explains_missed_rounds() {
    for (approved_before, cause) in [(0, "not connected"), (1, "no approval in time")] {
        let mut participation = Participation::default();
        participation.observe(&RunEvent::ApprovalPending { worker: "west".into() });
        for number in 0..4 {
            let mut sites = vec!["east"];
            if number == approved_before {
                participation.observe(&RunEvent::RunAccepted { worker: "west".into() });
                sites.push("west");
            }
            round(&mut participation, number, &sites, &sites);
        }
        let lines = of_sites(&spec(""), &participation).lines(&[]);
        let expected = format!("west (in 1 of 4 rounds, not the last; {cause})");
        assert!(lines.iter().any(|line| line.to_string().contains(&expected)), "{lines:?}");
    }
}

#[test]
fn sampling_is_no_warning_but_a_site_that_vanishes_without_it_is_unexplained() {
    let mut participation = Participation::default();
    participation.expect("b");
    round(&mut participation, 0, &["a"], &["a"]);
    let sampled = of_sites(&spec("cohort.size = 1"), &participation);
    assert_eq!((sampled.sites.not_sampled, warnings(&sampled)), (1, vec![]));
    assert!(of_sites(&spec(""), &participation).sites.absent[0].why.cause.is(Code::Unexplained));
}

#[test]
fn one_missed_round_is_a_note_unless_it_is_the_last() {
    for (missed, expected) in [(3, vec![]), (8, vec!["rounds_missed"])] {
        let mut participation = Participation::default();
        // Repeated rounds, as after a restart, count once.
        for number in (0..5).chain(2..9) {
            round(
                &mut participation,
                number,
                &["a", "b"],
                &["a", "b"][..if number == missed { 1 } else { 2 }],
            );
        }
        let summary = of_sites(&spec(""), &participation);
        assert_eq!(warnings(&summary), expected);
        assert!(summary.to_json().contains("b (in 8 of 9 rounds"), "{summary:?}");
    }
}

#[test]
fn an_outlier_that_is_rejected_after_its_acceptance_did_not_contribute() {
    let mut participation = Participation::default();
    let worker = || "b".to_owned();
    let reason = RejectReason::Range.label().to_owned();
    for event in [
        RunEvent::UpdateApplied { round: 0, worker: worker(), examples: 1, train_loss: None, seconds: 0.0 },
        RunEvent::UpdateRejected { round: 0, worker: worker(), reason, detail: "too large".into() },
        RunEvent::RoundCommitted { round: 0, participants: 0, model_digest: Digest::hash(b"") },
    ] {
        participation.observe(&event);
    }
    assert!(of_sites(&spec(""), &participation).sites.absent[0].why.cause.is(Code::UpdateRejected));
}

#[test]
fn rows_must_add_up_and_only_faulty_ones_count_as_dropped() {
    for (read, code, expected) in [
        (200, Code::Filtered, vec![]),
        (201, Code::Filtered, vec!["unexplained"]),
        (200, Code::MissingValue, vec!["rows_dropped"]),
    ] {
        let mut rows = RowTally { read: Some(read), used: 90, held_out: 10, ..RowTally::default() };
        rows.leave_out(code, "y", 100);
        let run = RunFacts {
            data: DataFacts::Simulated { rows, has_people: false, devices: Vec::new() },
            ..facts(&Participation::default(), model(&[], None))
        };
        let summary = summarise(&spec(""), run);
        assert_eq!(warnings(&summary), expected);
    }
}

fn assessed(
    figures: &[(&str, f64)],
    rows: u64,
    confusion: Option<[u64; 4]>,
    noise: Option<f64>,
) -> ResultSummary {
    let scores = FinalScores {
        figures: figures.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
        rows: Some(rows),
        confusion: confusion.map(|counts| ConfusionMatrix { classes: 2, counts: counts.to_vec() }),
        noise,
        ..FinalScores::default()
    };
    summarise(&spec(""), facts(&Participation::default(), model(&[], Some(scores))))
}

#[test]
fn a_model_is_compared_with_a_constant_within_its_sampling_error() {
    let useless = assessed(&[("accuracy", 0.97)], 10_000, Some([9_700, 0, 300, 0]), None);
    assert_eq!(warnings(&useless), ["no_better_than_constant", "class_never_predicted"]);
    assert_eq!(useless.scores[0].constant, Some(0.97));
    assert_eq!(warnings(&assessed(&[("r2", -599.0)], 12, None, None)), ["no_better_than_constant"]);
    for acceptable in [
        assessed(&[("accuracy", 0.5)], 8, Some([2, 2, 2, 2]), None),
        assessed(&[("accuracy", 0.5)], 1_000, Some([250, 250, 250, 250]), Some(0.2)),
        assessed(&[("r2", 0.05)], 10_000, None, None),
    ] {
        assert_eq!(warnings(&acceptable), [""; 0], "{acceptable:?}");
    }
    assert!(assessed(&[], 0, None, None).notes[0].cause.is(Code::NotEvaluated));
}

#[test]
fn a_custom_model_gets_only_advice_that_it_can_follow() {
    let custom =
        RunSpec::from_toml("name = 'r'\nrounds = 9\nmodel = { kind = 'custom', name = 'm' }").unwrap();
    let summary = |figures: &[(&str, f64)], counts: Option<Vec<u64>>| {
        let scores = FinalScores {
            figures: figures.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
            rows: Some(1_000),
            confusion: counts.map(|counts| ConfusionMatrix { classes: 2, counts }),
            ..FinalScores::default()
        };
        summarise(&custom, facts(&Participation::default(), model(&[], Some(scores))))
    };
    let ranks_well = summary(&[("accuracy", 0.9), ("auroc", 0.85)], Some(vec![900, 0, 100, 0]));
    assert_eq!(warnings(&ranks_well), ["class_never_predicted"]);
    for (summary, advice) in [
        (summary(&[], None), "its trainer held-out data"),
        (summary(&[("accuracy", 0.9)], None), "`starling.Scores`"),
        (ranks_well, "weight the model's loss"),
    ] {
        let text = summary.to_json();
        assert!(text.contains(advice) && !summary.has_warning(Code::ChecksSkipped), "{text}");
        for impossible in ["evaluation.details", "starling evaluate", "--threshold", "class_weights"] {
            assert!(!text.contains(impossible), "{text}");
        }
    }
}

#[test]
fn a_check_that_cannot_judge_the_model_is_not_shown_as_passed() {
    let one_class = assessed(&[("accuracy", 1.0)], 50, Some([50, 0, 0, 0]), None);
    assert!(one_class.unchecked.iter().any(|skipped| skipped.check == "no_better_than_constant"));

    let some_sites = assessed(&[("accuracy", 0.8)], 21, Some([9, 1, 0, 0]), None);
    assert!(some_sites.unchecked.iter().any(|skipped| skipped.reason.starts_with("only some sites")));
}

#[test]
fn a_selected_round_has_the_only_scores_and_verdict() {
    for (best, expected) in [(-0.06, vec!["no_better_than_constant"]), (0.5, vec![])] {
        let line = |round, r2: f64| RoundMetrics {
            eval_metrics: [("r2".to_owned(), r2)].into(),
            federated_loss: Some(1.0 - r2),
            ..RoundMetrics::new(round, proto::digest::Digest([0; 32]))
        };
        let lines = [line(0, 0.0), line(1, best), line(2, -9.0)];
        let scored = crate::scored_round(&lines, Some(1)).unwrap();
        let scores = FinalScores { rows: Some(500), ..FinalScores::from_round(scored, None) };
        let Outcome::Model(mut model) = model(&lines, Some(scores)) else { unreachable!() };
        model.selected = Some(crate::SelectedRound { round: 1, restarted_at: Some(1) });
        let run = spec("evaluation.best = 'loss'");
        let summary = summarise(&run, facts(&Participation::default(), Outcome::Model(model)));
        assert_eq!((warnings(&summary), summary.round), (expected, Some(1)));
        let text: Vec<String> = summary.lines(&[]).iter().map(ToString::to_string).collect();
        assert!(
            text.contains(&format!("score: r2 {best:.4} (a constant: 0.0000) in round 1, the best")),
            "{text:?}"
        );
        assert!(text.iter().any(|line| line.ends_with("started again at round 1")), "{text:?}");
    }
}

#[test]
fn informative_probabilities_of_several_classes_beat_a_constant() {
    for (brier, is_useless) in [(0.34, true), (0.3, false)] {
        let scores = FinalScores {
            figures: [("accuracy".to_owned(), 0.8), ("brier".to_owned(), brier)].into(),
            rows: Some(1_000),
            class_rows: vec![800, 100, 100],
            ..FinalScores::default()
        };
        let summary = summarise(&spec(""), facts(&Participation::default(), model(&[], Some(scores))));
        assert_eq!(summary.has_warning(Code::NoBetterThanConstant), is_useless);
    }
}

#[test]
fn the_skill_of_a_model_of_repeated_people_is_not_shown_as_checked() {
    let scores =
        FinalScores { figures: [("r2".to_owned(), 0.3)].into(), rows: Some(240), ..FinalScores::default() };
    let data = DataFacts::Simulated { rows: RowTally::default(), has_people: true, devices: Vec::new() };
    let summary =
        summarise(&spec(""), RunFacts { data, ..facts(&Participation::default(), model(&[], Some(scores))) });
    assert!(summary.unchecked.iter().any(|skipped| skipped.reason.starts_with("a person's rows")));
}

#[test]
fn a_cross_validation_is_compared_with_a_constant() {
    use analyses::{AnalysisKind, Report, report::Table};
    for (lower, upper, expected) in [(0.47, 0.56, vec!["no_better_than_constant"]), (0.7, 0.8, vec![])] {
        let mut report = Report::new(AnalysisKind::Glm, "");
        let cells = vec![("auc_lower", lower.into()), ("auc_upper", upper.into())];
        report.tables.push(Table::single_row("performance", "", cells));
        let summary = summarise(&spec(""), facts(&Participation::default(), Outcome::Report(&report)));
        assert_eq!(warnings(&summary), expected);
    }
}

#[test]
fn a_bias_is_measured_against_the_deviation_of_the_outcome() {
    let biased = |bias| assessed(&[("r2", 0.75), ("rmse", 5.0), ("mean_error", bias)], 10_000, None, None);
    assert_eq!((warnings(&biased(-4.0)), warnings(&biased(1.0))), (vec!["biased_predictions"], vec![]));
}

#[test]
fn a_bias_at_one_site_is_not_blamed_on_training_alone() {
    let figures = [("r2", 0.75), ("rmse", 5.0), ("mean_error", -4.0)];
    let scores = FinalScores {
        figures: figures.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
        rows: Some(10_000),
        ..FinalScores::default()
    };
    let own = crate::OwnFacts {
        rows: None,
        notes: Vec::new(),
        scores: Some((spec(""), scores)),
        scored_round: None,
        losses: Vec::new(),
        held_out_losses: Vec::new(),
    };
    let pooled = assessed(&figures, 10_000, None, None);
    assert!(pooled.warnings[0].text.contains("on average; try a lower `local.lr`"));
    let at_site = pooled.for_owner(own).own_evaluation.unwrap();
    assert!(at_site.warnings[0].text.contains("on average; this site's outcomes may differ"));
}

#[test]
fn divergence_and_overfitting_are_told_from_noise() {
    for (train, held_out, expected) in [
        ([1.0, 9.0, 80.0], [1.0, 9.0, 80.0], vec!["diverged"]),
        ([0.6, 0.3, 0.1], [0.64, 1.0, 1.49], vec!["below_best_round"]),
        ([0.6, 0.001, 0.004], [0.6, 0.002, 0.02], vec![]),
    ] {
        let line = |round: usize| RoundMetrics {
            train_loss: Some(train[round]),
            eval_loss: Some(held_out[round]),
            ..RoundMetrics::new(round as u64, Digest::hash(&[round as u8]))
        };
        let (lines, scores) =
            ([0, 1, 2].map(line), FinalScores { rows: Some(100), ..FinalScores::default() });
        let summary = summarise(&spec(""), facts(&Participation::default(), model(&lines, Some(scores))));
        assert_eq!(warnings(&summary), expected);
    }
}

#[test]
fn a_site_that_never_joined_is_missing_also_from_a_sampled_run() {
    let mut participation = Participation::default();
    participation.expect_absent("b");
    round(&mut participation, 0, &["a"], &["a"]);
    assert_eq!(warnings(&of_sites(&spec("cohort.size = 1"), &participation)), ["sites_missing"]);
}

#[test]
fn another_model_of_a_useless_run_keeps_the_warning_but_not_the_scores() {
    let summary = assessed(&[("r2", -0.1)], 10_000, None, None).for_other_model();
    assert_eq!((warnings(&summary), summary.scores.len()), (vec!["no_better_than_constant"], 0));
    assert!(summary.unchecked.iter().any(|skipped| skipped.check == "biased_predictions"));
}

/// Returns the summary of a binary classifier whose logit is uniform noise, plus `signal` for the cases.
fn classified(rows: u64, signal: f32, has_histograms: bool) -> ResultSummary {
    use algorithms::evaluation::{
        Coverage, EvaluationSummary, MAIN_SCORES, ScoreCounts, SitePanel, class_sums,
    };
    let mut counts = ScoreCounts::for_classes(2).unwrap();
    for row in 0..rows {
        let (noise, is_case) =
            (algorithms::seed::unit_interval(algorithms::seed::mix(row)) as f32, row % 8 == 0);
        counts.push_logits(
            &[0.0, noise - 2.45 + if is_case { signal } else { -signal / 4.0 }],
            &[is_case.into()],
        );
    }
    let correct = (counts.confusion[0] + counts.confusion[3]) as u64;
    let mut metrics = class_sums(&counts).unwrap().with_totals(rows, correct, 1.0);
    if has_histograms {
        metrics.insert_scores(MAIN_SCORES, counts);
    }
    let evaluation = EvaluationSummary::new(&metrics, |_| Coverage::new(SitePanel::from_count(2), rows));
    let scores = FinalScores::from_evaluation(&evaluation);
    summarise(
        &spec("evaluation = { federated = true, details = true }"),
        facts(&Participation::default(), model(&[], Some(scores))),
    )
}

#[test]
fn a_rare_outcome_is_judged_by_its_ranking_with_or_without_histograms() {
    for (rows, has_histograms) in [(40, true), (40, false), (4_000, true), (4_000, false)] {
        let [random, useful] = [0.0, 1.0].map(|signal| classified(rows, signal, has_histograms));
        assert!(random.has_warning(Code::NoBetterThanConstant), "{random:?}");
        assert!(!useful.has_warning(Code::NoBetterThanConstant), "{useful:?}");
        assert!(!useful.has_warning(Code::ChecksSkipped), "{useful:?}");
    }
}
