//! Estimates by site and their random-effects summary.

use analyses::{
    Analysis, Cache, ColumnKind, Columns, Report, SiteRules, Step, Values, report::Cell, study::Study,
};
use causes::Code;
use serde_json::{Value, json};

use super::{MASKED, assert_fails, assert_value, build, golden, merged, model, patients, run, run_on};
use crate::patients::{Dataset, number};

fn meta() -> Value {
    json!({"kind": "meta-analysis", "model": "base"})
}

#[test]
fn pooled_estimates_and_heterogeneity_match_metafor() {
    let options = [json!({}), json!({"estimator": "dersimonian-laird"}), json!({"knapp_hartung": true})];
    for (name, expected) in golden()["meta_analysis"].as_object().unwrap() {
        for (index, options) in options.iter().enumerate() {
            let report = run(&patients(), &model(name), &merged(meta(), options));
            for (term, cells) in expected[index].as_array().unwrap().iter().enumerate() {
                for (column, value) in cells.as_object().unwrap() {
                    let (table, row) = match column.as_str() {
                        "tau_squared" | "i_squared_percent" | "q" => ("heterogeneity", term),
                        "weight_percent" => ("site_estimates", 3 * term),
                        _ => ("coefficients", term),
                    };
                    assert_value(number(&report, table, row, column), column, value);
                }
            }
        }
    }
}

/// Returns the table, the four sites and the model of a case of `fixtures/record_meta_analysis.R`.
fn recorded_case(case: &Value) -> (Dataset, Vec<Columns>, Value) {
    let codes = |name: &str| {
        case["codes"][name].as_str().expect("digits").bytes().map(|digit| u16::from(digit - b'0'))
    };
    let mut table = patients().with_levels("site", &["a", "b", "c", "d"], codes("site")).with_levels(
        "station",
        &["east", "north", "south"],
        codes("station"),
    );
    for name in ["smoker", "readmitted", "died"] {
        table = table.with(name, ColumnKind::YesNo, Values::Codes(codes(name).collect()));
    }
    let sites =
        [0..90, 90..170, 170..240, 240..300].map(|rows| table.rows().select_rows(&rows.collect::<Vec<_>>()));
    let model = match case["family"].as_str().expect("a name") {
        "cox" => json!({"kind": "cox", "formula": case["formula"]}),
        family => json!({"kind": "glm", "family": family, "formula": case["formula"]}),
    };
    (table, sites.into(), model)
}

fn recorded_cases() -> Vec<Value> {
    serde_json::from_str(include_str!("../../fixtures/meta_analysis.json")).expect("the fixture is JSON")
}

#[test]
fn each_term_is_pooled_over_the_sites_that_can_release_it() {
    for (index, case) in recorded_cases().iter().enumerate() {
        let (table, sites, model) = recorded_case(case);
        let report = run_on(&table, &sites, &model, &meta()).unwrap();
        assert!(report.table("excluded_sites").is_none(), "case {index}: {}", report.to_text());
        assert!(report.typed_notes().iter().all(|note| !note.is_warning()) && report.to_svg().is_some());
        for (term, expected) in case["terms"].as_array().unwrap().iter().enumerate() {
            for (position, column) in ["estimate", "std_error"].into_iter().enumerate() {
                for (site, value) in expected[column].as_array().unwrap().iter().enumerate() {
                    let actual = number(&report, "site_estimates", 4 * term + site, column);
                    assert_eq!(actual.is_nan(), value.is_null(), "case {index}, term {term}, site {site}");
                    if !value.is_null() {
                        assert_value(actual, column, value);
                    }
                }
                assert_value(
                    number(&report, "coefficients", term, column),
                    column,
                    &expected["pooled"][position],
                );
            }
        }
    }
}

/// Returns the sum of the sites' answers in each round, and the report.
fn sums(analysis: &dyn Analysis, mut state: analyses::State, sites: &[Columns]) -> (Vec<Vec<i64>>, Report) {
    let mut sums = Vec::new();
    loop {
        let answers = sites.iter().map(|rows| {
            analysis.answer(&state.question, rows, &mut Cache::default()).expect("a valid question")
        });
        let sum = answers
            .reduce(|sum, answer| sum.iter().zip(answer).map(|(a, b)| a + b).collect())
            .expect("a site");
        let step = analysis.step(&state, &sum).expect("a result");
        sums.push(sum);
        match step {
            Step::Ask(next) => state = next,
            Step::Done(report) => return (sums, *report),
        }
    }
}

#[test]
fn the_coordinator_cannot_subtract_its_way_to_a_small_level() {
    // One person is in the south at `a`, and 20 are at `d`. Moving pressure between them changes no pooled sum of a level.
    let (table, sites, _) = recorded_case(&recorded_cases()[2]);
    let stations = table.column("station");
    let shift = |row: usize| match row {
        _ if stations[row] != 2.0 => 0.0,
        ..90 => 20.0,
        240.. => -1.0,
        _ => 0.0,
    };
    let pressures = table.column("pressure").into_iter().enumerate().map(|(row, value)| value + shift(row));
    let other = table.clone().with_numbers("pressure", pressures);
    let other_sites =
        [0..90, 90..170, 170..240, 240..300].map(|rows| other.rows().select_rows(&rows.collect::<Vec<_>>()));
    let model = json!({"kind": "glm", "family": "linear", "formula": "pressure ~ station"});
    let received = |table: &Dataset, sites: &[Columns]| {
        let study = build(table, &model, &meta()).unwrap();
        let [(_, pooled), (_, by_site)] = study.parts()[..] else { panic!("two analyses") };
        let (rounds, report) = sums(by_site, by_site.start(), sites);
        let pooled = sums(pooled, pooled.start(), sites).1;
        let columns = ["estimate", "std_error"];
        let own =
            (0..12).flat_map(|row| columns.map(|column| number(&report, "site_estimates", row, column)));
        let numbers: Vec<f64> =
            own.chain((0..3).map(|row| number(&pooled, "coefficients", row, "estimate"))).collect();
        // The second round has 12 words for each term at each site, and nothing for a withheld one.
        let is_sent: Vec<bool> =
            rounds[1].as_chunks::<12>().0.iter().map(|words| *words != [0; 12]).collect();
        (
            rounds.len(),
            rounds[0].clone(),
            is_sent,
            numbers.iter().map(|value| format!("{value:.8}")).collect::<Vec<_>>(),
        )
    };
    let first = received(&table, &sites);
    assert_eq!(first, received(&other, &other_sites));
    assert_eq!(
        (first.0, first.2),
        (2, [[false, true, false], [true; 3], [true; 3], [false, true, false]].concat())
    );
}

#[test]
fn without_a_one_stage_fit_no_second_site_withholds_a_term() {
    for case in recorded_cases() {
        let (table, sites, model) = recorded_case(&case);
        let study = build(&table, &model, &merged(meta(), &json!({"one_stage": false}))).unwrap();
        let (rounds, report) = sums(&*study, study.start(), &sites);
        let [(name, report)] = &report.parts[..] else { panic!("one result") };
        assert_eq!((name.as_str(), rounds.len()), ("refit", 2));
        for (term, expected) in case["terms"].as_array().unwrap().iter().enumerate() {
            for (position, column) in ["estimate", "std_error"].into_iter().enumerate() {
                let pooled = number(report, "coefficients", term, column);
                assert_value(pooled, column, &expected["without_one_stage"][position]);
            }
        }
    }
}

/// Returns the patients with three readmissions at site `a`.
fn few_events() -> Dataset {
    let outcomes = patients().column("readmitted").into_iter().enumerate();
    patients().with_numbers(
        "readmitted",
        outcomes.map(|(row, y)| if row % 3 == 0 { f64::from(row < 9) } else { y }),
    )
}

#[test]
fn the_coordinator_gets_no_one_stage_sums_of_an_excluded_site() {
    // Other ages at the excluded site would change every sum that includes it.
    let [table, other] = [0.0, 9.0].map(|shift| {
        let ages = patients().column("age").into_iter().enumerate();
        few_events().with_numbers("age", ages.map(|(row, age)| if row % 6 == 0 { age + shift } else { age }))
    });
    let base = model("logistic");
    let robust = merged(base.clone(), &json!({"errors": "robust"}));
    let definitions = json!({"base": base, "robust": robust, "refit": meta()});
    let study = Study::parse(&serde_json::from_value(definitions).unwrap()).unwrap();
    let study = study.build(&table.context).unwrap();
    let mut for_older_workers = study.start();
    for_older_workers.question.blocks.pop();
    for start in [study.start(), for_older_workers] {
        let (rounds, report) = sums(&*study, start.clone(), &table.deal(3));
        assert_eq!(rounds, sums(&*study, start, &other.deal(3)).0);
        let [(_, by_site)] = &report.parts[..] else { panic!("one result") };
        assert_eq!(number(by_site, "heterogeneity", 1, "sites"), 2.0);
        assert_eq!(by_site.table("fit").unwrap().cell(0, "events"), &Cell::Hidden);
        assert!(report.notes[0].starts_with("Warning: there is no result for `base`, `robust`."));
    }
}

#[test]
fn older_workers_leave_the_folds_of_another_analysis_out_of_a_summary() {
    let definitions = json!({
        "all": {"kind": "describe", "quantiles": [], "bins": 0},
        "base": model("linear"),
        "check": {"kind": "validate", "model": "base", "folds": "smoker"},
    });
    let study = Study::parse(&serde_json::from_value(definitions).unwrap()).unwrap();
    let study = study.build(&patients().context).unwrap();
    let mut for_older_workers = study.start();
    for_older_workers.question.blocks.pop();
    let has_folds = |start| {
        let (_, summary) = sums(&*study, start, &patients().deal(3)).1.parts.remove(0);
        summary.tables[0].rows.iter().flatten().any(|cell| cell.text() == Some("smoker"))
    };
    assert_eq!([study.start(), for_older_workers].map(has_folds), [true, false]);
}

#[test]
fn the_events_are_those_of_the_one_stage_fit() {
    for name in ["logistic", "poisson", "cox"] {
        let study = build(&patients(), &model(name), &meta()).unwrap();
        let results = sums(&*study, study.start(), &patients().deal(3)).1.parts;
        let [pooled, by_site] = [0, 1].map(|part| number(&results[part].1, "fit", 0, "events"));
        assert!(pooled > 0.0 && pooled == by_site, "{name}: {pooled} and {by_site}");
    }
    assert!(run(&patients(), &model("linear"), &meta()).table("fit").is_none());
}

#[test]
fn a_site_without_a_fit_is_a_warning_and_its_rows_are_left_out() {
    let constant_at = |sites: usize| {
        let values = patients().column("pressure").into_iter().enumerate();
        patients()
            .with_numbers("pressure", values.map(|(row, value)| if row % 3 < sites { 120.0 } else { value }))
    };
    let (whole, report) =
        (run(&patients(), &model("linear"), &meta()), run(&constant_at(1), &model("linear"), &meta()));
    let excluded = report.table("excluded_sites").unwrap();
    assert_eq!(excluded.cell(0, "site").text(), Some("a"));
    assert!(excluded.cell(0, "reason").text().unwrap().contains("has no fit"));
    assert!(report.typed_notes().iter().any(|note| note.is(Code::SitesMissing) && note.is_warning()));
    let rows = number(&whole, "site_estimates", 0, "rows");
    assert_eq!(
        report.rows_left_out.number(),
        whole.rows_left_out.number().map(|incomplete| incomplete + rows)
    );
    let shared = report.for_sites();
    assert!(!String::from_utf8(shared.to_bytes()).unwrap().contains("has no fit"));
    assert_eq!(shared.table("site_estimates"), report.table("site_estimates"));
    assert_eq!(number(&report, "heterogeneity", 0, "sites"), 2.0);
    assert_eq!(report.to_svg().unwrap().matches(">no estimate<").count(), 2);
    assert_fails(&constant_at(2), &model("linear"), &meta(), "none from `a` (");
}

#[test]
fn older_workers_and_centres_that_span_sites_get_the_same_estimates_from_sums() {
    let weighted = merged(model("linear"), &json!({"weights": {"propensity": "base", "stabilise": true}}));
    let treatment = json!({"kind": "glm", "family": "logistic", "formula": "smoker ~ age"});
    let cox = merged(model("cox"), &json!({"strata": ["smoker"], "errors": "robust"}));
    // A Cox model compares rows within a site, so splitting a centre would change it.
    for (second, split) in [(weighted, 6), (cox, 3)] {
        let definitions = json!({"base": treatment, "second": second, "third": {"kind": "meta-analysis", "model": "second"}});
        let study = Study::parse(&serde_json::from_value(definitions).unwrap()).unwrap();
        let study = study.build(&patients().context).unwrap();
        let estimates = |start, sites| {
            let report = sums(&*study, start, &patients().deal(sites)).1.parts.remove(2).1;
            (0..6).flat_map(move |row| {
                ["estimate", "std_error"].map(|name| number(&report, "site_estimates", row, name))
            })
        };
        let mut unmarked = study.start();
        unmarked.question.blocks.pop();
        for summed in [estimates(unmarked, 3), estimates(study.start(), split)] {
            summed
                .zip(estimates(study.start(), 3))
                .for_each(|(summed, local)| assert_value(summed, "", &json!(local)));
        }
    }
}

#[test]
fn masks_do_not_relax_the_checks_of_a_site() {
    let table = few_events();
    let (study, sites) = (build(&table, &model("logistic"), &meta()).unwrap(), table.deal(3));
    let [(_, pooled), (_, by_site)] = study.parts()[..] else { panic!("two analyses") };
    // The site with three events sends no estimate. The intercepts of both others would give that number.
    let (rounds, report) = sums(by_site, by_site.start(), &sites);
    assert!(rounds[1][..36].iter().all(|&word| word == 0) && report.to_text().contains("exclude `a`"));
    let intercepts = [0, 1].map(|row| report.table("site_estimates").unwrap().cell(row, "estimate"));
    assert!(
        intercepts.contains(&&Cell::Hidden) && number(&report, "coefficients", 1, "estimate").is_finite()
    );

    assert!(by_site.check_site(&sites[0], &MASKED).is_ok());
    assert!(by_site.check_site(&sites[0].select_rows(&[0, 1, 2]), &MASKED).is_err());
    let strict = SiteRules { min_count: 60, ..MASKED };
    assert!(pooled.check_site(&sites[1], &strict).is_ok() && by_site.check_site(&sites[1], &strict).is_err());
}

#[test]
fn unsuitable_models_are_refused() {
    assert_fails(&patients(), &model("pressure"), &meta(), "is not a regression");
    assert_fails(
        &patients(),
        &merged(model("linear"), &json!({"columns": ["site"]})),
        &meta(),
        "without `site`",
    );
}
