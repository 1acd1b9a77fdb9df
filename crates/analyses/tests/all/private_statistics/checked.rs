//! Answers that also count the values outside their declarations, and analyses that share every round.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use analyses::{
    Analysis, Cache, Columns, RecordPrivacy, Report, State, Step,
    study::{Study, checked::build_checked},
};
use serde_json::{Value, json};

use super::{
    EPSILON_1, LOGISTIC, Random, population, regression,
    sensitivity::{kinds, unusual_rows},
};
use crate::synthetic::Sample;

/// Runs the analyses at the cost of one release with `noise`. Also returns each round's state.
fn run(
    sample: &Sample,
    all: &[Value],
    noise: f64,
    random: &mut Random,
) -> (Box<dyn Analysis>, Vec<State>, Report) {
    let name = |index: usize| if all.len() == 1 { String::new() } else { format!("part{index}") };
    let named = all.iter().enumerate().map(|(index, own)| (name(index), own.as_object().unwrap().clone()));
    let study = Study::parse(&named.collect()).unwrap();
    let releases = study.private_releases().unwrap();
    let mut context = sample.context.clone();
    let noise_multiplier = noise * f64::from(releases).sqrt();
    context.privacy = Some(RecordPrivacy { noise_multiplier });
    let analysis = build_checked(&study, &context).unwrap();
    let mut states = vec![analysis.start()];
    loop {
        assert!(states.len() <= releases as usize);
        let state = &states[states.len() - 1];
        let deviation = noise_multiplier * analysis.sensitivity(&state.question).unwrap();
        let answer = analysis.answer(&state.question, &sample.rows, &mut Cache::default()).unwrap();
        let sum: Vec<i64> = answer.iter().map(|word| word + (deviation * random.normal()) as i64).collect();
        match analysis.step(state, &sum).unwrap() {
            Step::Done(report) => return (analysis, states, *report),
            Step::Ask(next) => states.push(State::from_bytes(&next.to_bytes()).unwrap()),
        }
    }
}

#[test]
fn no_row_changes_an_answer_by_more_than_the_sensitivity() {
    let random = &mut Random::new(3);
    let sample = population(3_000, random);
    for all in kinds().chunks(1).chain([&kinds()[..]]) {
        let (analysis, states, _) = run(&sample, all, 1.0, random);
        let mut largest: f64 = 0.0;
        for state in states.iter().cycle().take(states.len().max(8)) {
            let answer =
                |rows: &Columns| analysis.answer(&state.question, rows, &mut Cache::default()).unwrap();
            let rows = unusual_rows(random);
            let whole = answer(&rows);
            assert!(whole.len() <= analysis.limits().answer_words);
            for row in 0..rows.rows() {
                let others: Vec<usize> = (0..rows.rows()).filter(|other| *other != row).collect();
                let without = answer(&rows.select_rows(&others));
                let squares: f64 =
                    whole.iter().zip(without).map(|(all, rest)| ((all - rest) as f64).powi(2)).sum();
                largest = largest.max(squares.sqrt() / analysis.sensitivity(&state.question).unwrap());
            }
        }
        assert!((0.5..=1.0).contains(&largest), "{all:?}: {largest}");
    }
}

#[test]
fn intervals_of_analyses_that_share_their_rounds_cover() {
    const TRIALS: usize = 40;
    let random = &mut Random::new(4);
    let all = [
        regression("logistic", &[]),
        json!({"kind": "describe", "columns": ["age"], "bins": 0, "quantiles": []}),
    ];
    let mut errors = [Vec::new(), Vec::new()];
    let ages = population(200_000, random).rows.values()[0].clone();
    let mean_age = (0..200_000).map(|row| ages.get(row)).sum::<f64>() / 200_000.0;
    for _ in 0..TRIALS {
        let report = run(&population(3_000, random), &all, EPSILON_1 / 1.5, random).2;
        assert!(report.notes.iter().all(|note| !note.contains("values of `age`")), "{:?}", report.notes);
        let parts = report.parts.clone();
        let cells = [
            ("coefficients", 1, ["estimate", "lower", "upper"]),
            ("summary", 0, ["mean", "mean_lower", "mean_upper"]),
        ];
        for ((errors, truth), (name, row, columns)) in
            errors.iter_mut().zip([LOGISTIC[1], mean_age]).zip(cells)
        {
            let table = parts.iter().find_map(|(_, part)| part.table(name)).unwrap();
            let [estimate, lower, upper] = columns.map(|column| table.cell(row, column).number().unwrap());
            errors.push((estimate - truth) * 3.92 / (upper - lower));
        }
    }
    for errors in errors {
        let deviation = (errors.iter().map(|error| error * error).sum::<f64>() / TRIALS as f64).sqrt();
        assert!((0.7..1.3).contains(&deviation), "{deviation}");
    }
}
