//! The premises of the guarantee, for any question and any row: an answer is a sum over rows, each row is within the
//! sensitivity, and whether a site answers does not depend on its rows.

use analyses::{Cache, Column, Columns, Question, Report, Step};
use serde_json::{Value, json};

use super::{EPSILON_3, Random, build, curves, population, regression, try_run};
use crate::{
    patients::{UNMASKED, parse},
    synthetic::Sample,
};

const EXTREMES: [f64; 16] = [
    0.0,
    1.0,
    -1.0,
    0.5,
    60.0,
    60.000_001,
    -1e3,
    1e9,
    1e154,
    -1e-160,
    5e-324,
    f64::MAX,
    f64::MIN,
    f64::INFINITY,
    f64::NEG_INFINITY,
    f64::NAN,
];

/// The encoding of a regression's question: scales, then the whitening, the coefficients and three factors.
type RegressionQuestion = (Vec<[f64; 2]>, Option<(Vec<Vec<f64>>, Vec<f64>, [f64; 3])>);

pub(super) fn kinds() -> [Value; 5] {
    [
        regression("logistic", &[]),
        regression("linear", &[]),
        curves("ward"),
        json!({"kind": "kaplan-meier", "time": "months", "event": "crp", "event_value": "1", "step": 7}),
        json!({"kind": "describe", "by": "ward", "columns": ["age", "smoker"]}),
    ]
}

/// Returns rows in which a quarter of the cells are extreme, missing or unlisted.
pub(super) fn unusual_rows(random: &mut Random) -> Columns {
    let Sample { context, rows } = population(40, random);
    let disturb = |(column, values): (&Column, &analyses::Values)| {
        let odd = if column.levels().is_empty() { &EXTREMES[..] } else { &[-1.0, 0.0, 1.0, f64::NAN] };
        (0..rows.rows())
            .map(|row| if random.uniform() < 0.25 { random.pick(odd) } else { values.get(row) })
            .collect()
    };
    let values = context.columns.iter().zip(rows.values()).map(disturb).collect();
    Columns::from_numbers(&context.columns, values).expect("the codes are valid")
}

/// Replaces some numbers of a regression's question, or one byte of any question.
fn alter(question: &Question, is_regression: bool, random: &mut Random) -> Question {
    let mut body = question.body.clone();
    let share = random.pick(&[0.0, 0.02, 0.1, 1.0]);
    if is_regression && random.uniform() < 0.8 {
        let mut decoded: RegressionQuestion = postcard::from_bytes(&body).expect("the encoding is known");
        let newton = decoded.1.iter_mut().flat_map(|(a, b, c)| a.iter_mut().flatten().chain(b).chain(c));
        for value in decoded.0.iter_mut().flatten().chain(newton) {
            if random.uniform() < share {
                let choices = [random.pick(&EXTREMES), random.normal() * (5.0 * random.normal()).exp()];
                *value = random.pick(&choices);
            }
        }
        body = postcard::to_vec(&decoded).expect("plain data can be serialised");
    } else if share > 0.0 {
        let at = (random.uniform() * body.len() as f64) as usize;
        body[at] = (random.uniform() * 256.0) as u8;
    }
    Question { blocks: Vec::new(), body }
}

#[test]
fn no_question_lets_any_row_exceed_the_sensitivity() {
    let random = &mut Random::new(1);
    let sample = population(2_000, random);
    for settings in kinds() {
        let analysis = build(&sample, &settings, 1.0).unwrap();
        let states = try_run(&sample, &settings, EPSILON_3, random).unwrap().0;
        let mut largest: f64 = 0.0;
        for state in states.iter().cycle().take(800) {
            let (question, rows) =
                (alter(&state.question, settings["kind"] == "glm", random), unusual_rows(random));
            let answer = |rows: &Columns| analysis.answer(&question, rows, &mut Cache::default());
            assert_eq!(analysis.check_site(&rows, &UNMASKED), Ok(()));
            assert_eq!(answer(&rows).map(|words| words.len()), analysis.answer_length(&question));
            let Ok(mut remainder) = answer(&rows) else { continue };
            for row in 0..rows.rows() {
                let words = answer(&rows.select_rows(&[row])).unwrap();
                let norm = words.iter().map(|&word| (word as f64).powi(2)).sum::<f64>().sqrt();
                largest = largest.max(norm / analysis.sensitivity(&question).unwrap());
                remainder.iter_mut().zip(words).for_each(|(total, word)| *total -= word);
            }
            assert!(remainder.iter().all(|&word| word == 0), "{settings}");
        }
        assert!((0.999..=1.0).contains(&largest), "{settings}: {largest}");
    }
}

#[test]
fn rounds_keep_their_limits_and_survive_any_sum() {
    let random = &mut Random::new(2);
    let sample = population(2_000, random);
    for settings in kinds() {
        let analysis = build(&sample, &settings, 1.0).unwrap();
        let (limits, states) = (analysis.limits(), try_run(&sample, &settings, EPSILON_3, random).unwrap().0);
        assert_eq!([limits.rounds, parse(&settings).private_releases().unwrap()], [states.len() as u32; 2]);
        for state in states.iter().cycle().take(160) {
            let mut sum = analysis.answer(&state.question, &sample.rows, &mut Cache::default()).unwrap();
            assert!(
                sum.len() <= limits.answer_words && state.question.to_bytes().len() <= limits.question_bytes
            );
            assert!(analysis.step(state, &sum[1..]).is_err());
            let share = random.pick(&[0.05, 1.0]);
            for word in &mut sum {
                if random.uniform() < share {
                    *word = random.pick(&[i64::MIN, i64::MAX, -1, 0]);
                }
            }
            if let Ok(Step::Done(report)) = analysis.step(state, &sum) {
                assert_eq!(Report::from_bytes(&report.to_bytes()), Ok(*report));
            }
        }
    }
}
