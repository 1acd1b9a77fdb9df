//! Analyses that start with a survey of their columns: sensitivity, wide ranges, quantiles and noised evaluations.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use analyses::{
    Analysis, Cache, Column, Columns, Question, RecordPrivacy, Report, State, Step,
    report::evaluation::ModelEvaluation,
    study::{Study, checked::build_checked},
};
use serde_json::{Value, json};

use super::{
    EPSILON_1, EPSILON_3, LINEAR, Random,
    coverage::{Tally, interval},
    population, regression,
    sensitivity::unusual_rows,
};
use crate::{
    patients::number,
    synthetic::{self, Sample, predictor},
};

/// Runs an analysis at the cost of one release with `noise`. Also returns each round's state.
fn try_run(
    sample: &Sample,
    settings: &Value,
    holds_out: bool,
    noise: f64,
    random: &mut Random,
) -> (Box<dyn Analysis>, Vec<State>, Report) {
    let study = Study::parse(&[(String::new(), settings.as_object().unwrap().clone())].into()).unwrap();
    let study = study.with_survey(holds_out);
    let releases = study.private_releases().unwrap();
    let (mut context, noise_multiplier) = (sample.context.clone(), noise * f64::from(releases).sqrt());
    context.privacy = Some(RecordPrivacy { noise_multiplier });
    let analysis = build_checked(&study, &context).unwrap();
    let (mut states, mut cache, limits) = (vec![analysis.start()], Cache::default(), analysis.limits());
    loop {
        let state = &states[states.len() - 1];
        let deviation = noise_multiplier * analysis.sensitivity(&state.question).unwrap();
        let answer = analysis.answer(&state.question, &sample.rows, &mut cache).unwrap();
        assert!(
            answer.len() <= limits.answer_words && state.question.to_bytes().len() <= limits.question_bytes
        );
        let sum: Vec<i64> = answer.iter().map(|word| word + (deviation * random.normal()) as i64).collect();
        match analysis.step(state, &sum).unwrap() {
            Step::Done(report) => {
                assert_eq!([limits.rounds, states.len() as u32], [releases; 2]);
                return (analysis, states, *report);
            }
            Step::Ask(next) => states.push(State::from_bytes(&next.to_bytes()).unwrap()),
        }
    }
}

fn trees(outcome: &str, count: u32) -> Value {
    json!({"kind": "trees", "outcome": outcome, "columns": ["age", "crp", "smoker"], "count": count})
}

/// Makes every declared range 100 times as wide, and moves the values off its centre.
fn widened(mut sample: Sample) -> Sample {
    for column in &mut sample.context.columns {
        if let Some([low, high]) = column.declared_range() {
            *column = synthetic::number(&column.name, low - 9.0 * (high - low), high + 90.0 * (high - low));
        }
    }
    sample
}

/// Returns R², or the Brier skill, of a report's model.
fn skill(report: &Report, sample: &Sample) -> f64 {
    let model = predictor(report);
    let values = |column: &Column| {
        let values = &sample.rows.values()[sample.context.find("", &column.name).unwrap()];
        (0..sample.rows.rows()).map(|row| values.get(row)).collect::<Vec<_>>()
    };
    let inputs = Columns::from_numbers(model.inputs(), model.inputs().iter().map(values).collect()).unwrap();
    let (predicted, width, mut sums) = (model.predict(&inputs), model.width(), [0.0; 2]);
    for output in 0..width {
        let indicator = |outcome: f64| if width == 1 { outcome } else { f64::from(outcome == output as f64) };
        let observed: Vec<f64> = values(model.outcome()).into_iter().map(indicator).collect();
        let mean = observed.iter().sum::<f64>() / observed.len() as f64;
        for (observed, predicted) in observed.iter().zip(predicted.chunks(width)) {
            sums = [sums[0] + (observed - predicted[output]).powi(2), sums[1] + (observed - mean).powi(2)];
        }
    }
    1.0 - sums[0] / sums[1]
}

#[test]
fn one_row_moves_any_answer_by_at_most_the_sensitivity() {
    let random = &mut Random::new(11);
    let sample = population(2_000, random);
    let summary = json!({"kind": "describe", "by": "ward", "columns": ["age", "smoker"]});
    let formula = json!({"kind": "glm", "family": "linear", "formula": "pressure ~ log(crp) + age * smoker"});
    let models = ["ill", "ward", "pressure"].map(|outcome| trees(outcome, 3));
    for settings in models.into_iter().chain([regression("logistic", &[]), formula, summary]) {
        let (analysis, states, _) = try_run(&sample, &settings, settings["kind"] != "describe", 1.0, random);
        let mut largest: f64 = 0.0;
        for state in states.iter().flat_map(|state| [state; 3]) {
            let Question { blocks, mut body } = state.question.clone();
            if random.uniform() < 0.6 {
                let at = (random.uniform() * body.len() as f64) as usize;
                body[at] = random.pick(&[0, 0x7f, 0xff, 0x40]);
            }
            let (question, rows) = (Question { blocks, body }, unusual_rows(random));
            // Copies of a row are split between the training and the held-out rows.
            let rows = rows.select_rows(&(0..24).map(|row| row % 12).collect::<Vec<_>>());
            let answer = |rows: &Columns| analysis.answer(&question, rows, &mut Cache::default());
            assert_eq!(answer(&rows).err(), answer(&rows.select_rows(&[])).err());
            let Ok(whole) = answer(&rows) else { continue };
            for row in 0..12 {
                let without =
                    answer(&rows.select_rows(&(0..24).filter(|other| *other != row).collect::<Vec<_>>()));
                let squares: f64 =
                    whole.iter().zip(without.unwrap()).map(|(a, b)| ((a - b) as f64).powi(2)).sum();
                largest = largest.max(squares.sqrt() / analysis.sensitivity(&question).unwrap());
            }
        }
        assert!((0.98..=1.0).contains(&largest), "{settings}: {largest}");
    }
}

#[test]
fn rounds_survive_any_sum() {
    let random = &mut Random::new(12);
    let sample = population(1_000, random);
    let summary = json!({"kind": "describe", "columns": ["age"]});
    for settings in [trees("pressure", 2), trees("ward", 2), regression("linear", &[]), summary] {
        let (analysis, states, _) = try_run(&sample, &settings, settings["kind"] != "describe", 1.0, random);
        for state in states.iter().cycle().take(120) {
            let extreme = |_| random.pick(&[i64::MIN, i64::MAX, -1, 0, 1 << 20]);
            let sum: Vec<i64> = (0..analysis.answer_length(&state.question).unwrap()).map(extreme).collect();
            assert!(analysis.step(state, &sum[1..]).is_err());
            match analysis.step(state, &sum) {
                Ok(Step::Ask(next)) => assert!(analysis.answer_length(&next.question).is_ok(), "{settings}"),
                Ok(Step::Done(report)) => assert_eq!(Report::from_bytes(&report.to_bytes()), Ok(*report)),
                Err(_) => {}
            }
        }
    }
}

#[test]
fn a_range_that_is_100_times_too_wide_costs_little_skill_and_the_evaluation_measures_it() {
    let random = &mut Random::new(13);
    let (mut tight, test) = (population(4_000, random), population(5_000, random));
    tight.context.columns[6] = synthetic::number("months", 0.0, 600.0);
    let wide = widened(tight.clone());
    // The true models have a skill of about 0.30 for `pressure`, and 0.13 for `ill`.
    for (settings, least) in [
        (trees("pressure", 50), 0.22),
        (trees("ill", 50), 0.07),
        (regression("linear", &[]), 0.24),
        (regression("logistic", &[]), 0.09),
    ] {
        for sample in [&tight, &wide] {
            let report = try_run(sample, &settings, true, EPSILON_3, random).2;
            let figures = ModelEvaluation::from_report(&report).unwrap().summary.figures;
            let (actual, figure) =
                (skill(&report, &test), figures.get("r2").or(figures.get("brier_skill")).unwrap());
            let tolerance = 0.06 + 3.0 * figure.noise_std.unwrap();
            assert!(
                actual > least && (figure.value - actual).abs() < tolerance,
                "{actual}\n{}",
                report.to_text()
            );
            assert!(!report.to_text().contains("Warning"), "{}", report.to_text());
        }
    }
}

#[test]
fn trees_predict_several_classes_and_the_mean_of_a_skewed_outcome() {
    let random = &mut Random::new(14);
    let settings = |outcome: &str| json!({"kind": "trees", "outcome": outcome, "count": 50});
    let [sample, test] = [0..4_000, 4_000..8_000].map(|rows| Sample::patients(rows, 5, "stage"));
    let report = try_run(&widened(sample), &settings("stage"), true, EPSILON_3, random).2;
    assert!(skill(&report, &test) > 0.05, "{}", skill(&report, &test));

    let row = |x: f64, random: &mut Random| vec![x, (x + random.normal()).exp()];
    let rows: Vec<_> = (0..8_000).map(|_| row(random.uniform(), random)).collect();
    let costs =
        Sample::new(vec![synthetic::number("x", 0.0, 1.0), synthetic::number("cost", 0.0, 1e4)], &rows);
    let report = try_run(&costs, &settings("cost"), false, EPSILON_3, random).2;
    let ratio =
        predictor(&report).predict(&costs.rows).iter().sum::<f64>() / costs.outcomes().iter().sum::<f64>();
    assert!((0.92..1.08).contains(&ratio), "{ratio}");
}

/// Samples a skewed laboratory value with the median e^1.4, and a count with many ties and the median 1.
fn laboratory(rows: usize, random: &mut Random) -> Sample {
    let row = |_| vec![(1.4 + 1.2 * random.normal()).exp(), (2.0 * random.exponential()).floor()];
    let columns = vec![synthetic::number("crp", 0.0, 50_000.0), synthetic::number("visits", 0.0, 2_000.0)];
    Sample::new(columns, &(0..rows).map(row).collect::<Vec<_>>())
}

#[test]
fn a_quantile_converges_as_rows_grow() {
    let (random, settings) = (&mut Random::new(15), json!({"kind": "describe"}));
    for (rows, widest) in [(1_000, 3.0), (10_000, 0.6), (100_000, 0.15)] {
        let report = try_run(&laboratory(rows, random), &settings, false, EPSILON_3, random).2;
        let ([lower, upper], text) = (interval(&report, "summary", 0, "q50_"), report.to_text());
        assert!(upper - lower < widest && text.contains("crp, 95% CI of median"), "{text}");
        assert!((number(&report, "summary", 0, "q50") - 1.4_f64.exp()).abs() < widest / 2.0, "{text}");
        assert!(rows < 10_000 || number(&report, "summary", 1, "q50") == 1.0, "{text}");
    }
}

#[test]
fn without_a_survey_the_interval_of_a_quantile_shows_its_coarse_bin() {
    let random = &mut Random::new(16);
    let report = super::run(&laboratory(3_000, random), &json!({"kind": "describe"}), EPSILON_3, random);
    assert_eq!(interval(&report, "summary", 0, "q50_"), [0.0, 2_500.0]);
    assert!(report.to_text().contains("too coarse for a quantile of `crp`"));
}

#[test]
#[ignore = "slow: 1,200 analyses"]
fn intervals_cover_in_ranges_that_are_100_times_too_wide() {
    let normal_quartile = 0.674_489_75;
    let truths = [-normal_quartile, 0.0, normal_quartile].map(|z| f64::exp(1.4 + 1.2 * z));
    let cells = [(0, "q25_", truths[0]), (0, "q50_", truths[1]), (0, "q75_", truths[2]), (1, "q50_", 1.0)];
    let cells = [&cells[..], &[(0, "mean_", f64::exp(1.4 + 0.72))]].concat();
    for (rows, noise) in [(1_000, EPSILON_3), (3_000, EPSILON_1), (12_000, EPSILON_3)] {
        let (random, mut tallies) = (&mut Random::new(rows), vec![Tally::default(); cells.len()]);
        for _ in 0..300 {
            let report =
                try_run(&laboratory(rows, random), &json!({"kind": "describe"}), false, noise, random).2;
            for (tally, (row, prefix, truth)) in tallies.iter_mut().zip(&cells) {
                tally.add(interval(&report, "summary", *row, prefix), *truth);
            }
        }
        for (tally, (row, prefix, _)) in tallies.iter().zip(&cells) {
            tally.assert_covers(&format!("{rows} rows, noise {noise}, column {row}, {prefix}"));
        }
    }
    let (random, mut tallies) = (&mut Random::new(17), vec![Tally::default(); LINEAR.len()]);
    for _ in 0..300 {
        let sample = widened(population(3_000, random));
        let report = try_run(&sample, &regression("linear", &[]), false, EPSILON_3, random).2;
        for (term, tally) in tallies.iter_mut().enumerate() {
            tally.add(interval(&report, "coefficients", term, ""), LINEAR[term]);
        }
    }
    for (term, tally) in tallies.iter().enumerate() {
        tally.assert_covers(&format!("linear, term {term}"));
    }
}
