//! The comparison of sites flags other units, codes and outcomes, but not random splits or other populations.

use analyses::{
    Analysis, AnalysisSettings, Cache, Column, ColumnKind, Columns, Context, SiteRules, Step, run_locally,
    site_comparison::{
        Expectation,
        comparison::{Comparison, Outcome},
        is_comparison,
        profile::ColumnProfile,
        use_basic_form, with_outcome_comparison, with_site_comparison,
    },
};

/// Maps a uniform number to a value of the column.
type Distribution = fn(f64) -> f64;

const KILOGRAMS: Distribution = |u| 78.0 * (u / (1.0 - u)).powf(0.12);
const POUNDS: Distribution = |u| KILOGRAMS(u) * 2.2046;
const DAYS: Distribution = |u| -300.0 * u.ln();
const FLAG: Distribution = |u| f64::from(u < 0.4);

fn number() -> Column {
    Column { name: "x".into(), kind: ColumnKind::Number { mean: 0.0, std: 1.0, unit: None } }
}

fn category() -> Column {
    Column { name: "x".into(), kind: ColumnKind::Category { levels: ["a", "b", "c"].map(Into::into).into() } }
}

fn describe(columns: Vec<Column>) -> Box<dyn Analysis> {
    let settings: AnalysisSettings =
        serde_json::from_str(r#"{"kind":"describe","quantiles":[],"bins":0}"#).expect("valid settings");
    settings.build(&Context { columns, ..Context::default() }).expect("valid settings")
}

fn analysis(column: &Column, expected: Expectation) -> Box<dyn Analysis> {
    with_site_comparison(describe(vec![column.clone()]), vec![(column.clone(), expected)], 5, 3)
}

fn sample(column: &Column, sites: &[(usize, Distribution)], mut state: u64) -> Vec<Columns> {
    let mut uniform = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((state >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
    };
    let site = |&(rows, value): &(usize, Distribution)| {
        Columns::from_numbers(
            std::slice::from_ref(column),
            vec![(0..rows).map(|_| value(uniform())).collect()],
        )
    };
    sites.iter().map(site).map(Result::unwrap).collect()
}

fn warnings(column: &Column, sites: &[(usize, Distribution)], seed: u64) -> String {
    let report =
        run_locally(&*analysis(column, Expectation::Any), &sample(column, sites, seed)).expect("a result");
    report.notes.into_iter().filter(|note| note.starts_with("Warning")).collect()
}

#[test]
fn one_site_with_other_units_or_codes_is_flagged() {
    let cases: [(Column, Distribution, Distribution, &str); 8] = [
        (number(), KILOGRAMS, POUNDS, "differs in scale"),
        (number(), DAYS, |u| DAYS(u) / 30.4, "differs in scale"),
        (number(), KILOGRAMS, |_| 0.0, "is constant at one site"),
        (number(), KILOGRAMS, |_| f64::NAN, "no usable value at one site"),
        (number(), FLAG, |u| FLAG(u) + 1.0, "codes"),
        (number(), |u| (4.0 * u).ceil() + 2.0, |u| -4.0 * u - 2.0, "never has whole numbers above 2"),
        (category(), FLAG, |u| FLAG(u) + 1.0, "never has the value `a` at one site"),
        (category(), FLAG, |_| 1.0, "is constant at one site"),
    ];
    for (column, usual, other, expected) in cases {
        for seed in 0..10 {
            let found = warnings(&column, &[(70, usual), (70, usual), (70, other)], seed);
            assert!(found.contains(expected), "{expected}, seed {seed}: {found}");
        }
    }
}

#[test]
fn pounds_are_flagged_at_a_small_site_and_at_half_of_the_sites() {
    for sites in [vec![(2_000, KILOGRAMS), (10, POUNDS)], [(50, KILOGRAMS), (50, POUNDS)].repeat(5)] {
        assert!(warnings(&number(), &sites, 1).contains("differs in scale"));
    }
}

#[test]
fn random_splits_and_columns_that_name_the_centre_raise_no_flag() {
    let distributions: [Distribution; 8] = [
        KILOGRAMS,
        DAYS,
        FLAG,
        |u| f64::from(u < 0.05),
        |u| 1.0 / u,
        |u| u - 0.5,
        |u| (-2.0 * u.ln()).floor(),
        |u| if u < 0.7 { f64::NAN } else { u },
    ];
    for (seed, value) in (0..400).zip(distributions.into_iter().cycle()) {
        assert_eq!(
            warnings(&number(), &[1, 3, 8, 9, 12, 16, 30, 100].map(|rows| (rows, value)), seed),
            "",
            "{seed}"
        );
    }
    assert_eq!(warnings(&category(), &[(90, |_| 0.0), (90, |_| 1.0), (90, |_| 2.0)], 0), "");
}

/// Has a mean of 0 and a standard deviation of 1.
const CENTRED: Distribution = |u| 0.55 * (u / (1.0 - u)).ln();

#[test]
fn a_shift_of_a_column_with_both_signs_is_not_taken_for_another_unit() {
    let shifted: [[Distribution; 2]; 4] = [
        [|u| CENTRED(u) - 1.3, |u| CENTRED(u) - 0.3],
        [|u| CENTRED(u) + 0.5, |u| CENTRED(u) + 1.5],
        [|u| CENTRED(u) + 1.8, |u| CENTRED(u) + 0.8],
        [|u| CENTRED(u) - 0.8, |u| CENTRED(u) - 1.8],
    ];
    for (seed, [usual, other]) in (0..80).zip(shifted.into_iter().cycle()) {
        assert_eq!(warnings(&number(), &[(3_000, usual), (300, usual), (250, other)], seed), "", "{seed}");
    }
    let scaled: [[Distribution; 2]; 2] =
        [[CENTRED, |u| CENTRED(u) * 2.54], [|u| CENTRED(u) - 1.3, |u| (CENTRED(u) - 1.3) * 12.0]];
    for [usual, other] in scaled {
        let found = warnings(&number(), &[(1_200, usual), (1_200, usual), (1_200, other)], 0);
        assert!(found.contains("differs in scale"), "{found}");
    }
}

#[test]
fn a_withheld_count_is_not_called_small_unless_it_must_be() {
    // The rounded counts of a site with 80 % of 1,400 values are equal.
    let usual: Distribution = |u| if u < 0.2 { f64::NAN } else { KILOGRAMS(u) };
    let with_small_site = |rows: u32, present: u32| {
        let mut sites = sample(&number(), &[(1_400, usual), (1_400, usual)], 0);
        let values = (0..rows).map(|row| if row < present { 80.0 + f64::from(row) } else { f64::NAN });
        sites.push(Columns::from_numbers(&[number()], vec![values.collect()]).unwrap());
        warning_texts(&run_locally(&*analysis(&number(), Expectation::Any), &sites).unwrap()).concat()
    };
    for (rows, present, is_flagged) in [(13, 6, false), (16, 7, false), (13, 0, true), (24, 2, true)] {
        let found = with_small_site(rows, present);
        assert_eq!(found.contains("no usable value"), is_flagged, "{present} of {rows}: {found}");
    }
}

#[test]
fn a_profile_counts_people_and_is_empty_at_a_small_site() {
    let analysis = analysis(&number(), Expectation::Any);
    let sites = sample(&number(), &[(40, KILOGRAMS), (7, KILOGRAMS)], 0);
    let mut state = analysis.start();
    while !is_comparison(&state.question) {
        let sum = analysis.answer(&state.question, &sites[0], &mut Cache::default()).unwrap();
        let Step::Ask(next) = analysis.step(&state, &sum).unwrap() else { panic!("a comparison") };
        state = next;
    }

    let visits = sites[0].clone().with_people((0..40).map(|row| row % 4).collect()).unwrap();
    let is_empty = |rows| {
        analysis.answer(&state.question, rows, &mut Cache::default()).unwrap().iter().all(|word| *word == 0)
    };
    assert_eq!([&sites[0], &sites[1], &visits].map(is_empty), [false, true, true]);
}

#[test]
fn a_few_values_out_of_range_are_flagged_only_where_small_counts_are_allowed() {
    let analysis = analysis(&number(), Expectation::Range([0.0, 38.0]));
    let rows = Columns::from_numbers(&[number()], vec![(0..40).map(f64::from).collect()]).unwrap();
    let check =
        |allows_small_counts| analysis.check_site(&rows, &SiteRules { min_count: 5, allows_small_counts });
    assert!(check(true).is_ok() && check(false).unwrap_err().to_string().contains("[data.variables]"));
    assert!(run_locally(&*analysis, &[rows]).unwrap().notes.concat().contains("range of 0 to 38."));
}

#[test]
fn the_sites_learn_only_the_column_of_a_flag() {
    let sites = sample(&number(), &[(300, KILOGRAMS), (300, KILOGRAMS), (300, |_| 0.0)], 1);
    let report = run_locally(&*analysis(&number(), Expectation::Any), &sites).unwrap();
    let shared = report.for_sites();
    assert!(report.to_text().contains("is constant at one site"));
    assert!(!String::from_utf8(shared.to_bytes()).unwrap().contains("one site"));
    for notes in [report.typed_notes(), shared.typed_notes()] {
        assert!(notes.iter().any(|note| note.is(causes::Code::SiteDifference) && note.columns() == ["x"]));
    }
}

/// The inputs `a` to `d`, and the outcome `y`.
type Row = [f64; 5];
/// Changes a row of the site with this index.
type Edit = fn(usize, &mut Row);

const OUTCOME: Option<Outcome> = Some(Outcome { index: 4, is_predicted: true });

fn table_columns(has_classes: bool) -> Vec<Column> {
    let mut columns: Vec<Column> =
        ["a", "b", "c", "d", "y"].map(|name| Column { name: name.into(), ..number() }).into();
    if has_classes {
        columns[4].kind = ColumnKind::YesNo;
    }
    columns
}

/// Returns rows whose outcome rises with the first three inputs. `c` is a flag.
fn rows(count: usize, has_classes: bool) -> Vec<Row> {
    let uniform = sample(&number(), &[(5 * count, |u| u)], 7).remove(0);
    let row = |row: usize| {
        let [a, b, c, d, noise] = std::array::from_fn(|at| uniform.values()[0].get(5 * row + at));
        let y = a + b + 0.6 * FLAG(c) + noise;
        [KILOGRAMS(a), DAYS(1.0 - b), FLAG(c), d, if has_classes { f64::from(y > 1.9) } else { y }]
    };
    (0..count).map(row).collect()
}

fn tables(rows: &[Row], has_classes: bool, edit: Edit) -> Vec<Columns> {
    let site = |(site, rows): (usize, &[Row])| {
        let mut rows = rows.to_vec();
        for row in &mut rows {
            edit(site, row);
        }
        let values = (0..5).map(|at| rows.iter().map(|row| row[at]).collect()).collect();
        Columns::from_numbers(&table_columns(has_classes), values).expect("valid values")
    };
    rows.chunks(400).enumerate().map(site).collect()
}

fn expected_columns(has_classes: bool) -> Vec<(Column, Expectation)> {
    table_columns(has_classes).into_iter().map(|column| (column, Expectation::Any)).collect()
}

fn with_outcome(has_classes: bool) -> Box<dyn Analysis> {
    with_outcome_comparison(
        describe(table_columns(has_classes)),
        &expected_columns(has_classes),
        OUTCOME,
        5,
        3,
    )
}

fn warning_texts(report: &analyses::Report) -> Vec<String> {
    report.typed_notes().iter().filter(|note| note.is_warning()).map(|note| note.text().to_owned()).collect()
}

/// Returns the warnings of an analysis, and the sites behind the same findings in the profiles that training sends.
fn compare(sites: &[Columns], has_classes: bool) -> (String, Vec<usize>) {
    let texts = warning_texts(&run_locally(&*with_outcome(has_classes), sites).expect("a result"));
    let columns = table_columns(has_classes);
    let profiles = |rows: &Columns| -> Vec<_> {
        (0..5).map(|at| ColumnProfile::new(&columns, rows, at, Some(4), 5).without_zeros(at == 4)).collect()
    };
    let comparison = Comparison::new(&expected_columns(has_classes), OUTCOME);
    let found = comparison.compare(&sites.iter().map(profiles).collect::<Vec<_>>());
    let explain = |finding: analyses::site_comparison::comparison::Finding| {
        comparison.explain(finding, &format!("`{}`", columns[finding.column].name), None) + "."
    };
    assert_eq!(found.iter().map(|(finding, _)| explain(*finding)).collect::<Vec<_>>(), texts);
    (texts.concat(), found.into_iter().flat_map(|(_, sites)| sites).collect())
}

#[test]
fn a_faulty_outcome_is_found_in_analyses_and_in_training() {
    let cases: [(Edit, &str, &[usize]); 4] = [
        (
            |site, row| row[4] *= f64::from(site != 1),
            "`y` is the outcome, but has only one value at one site",
            &[1],
        ),
        (|site, row| row[4] = if site == 1 { 1.0 - row[4] } else { row[4] }, "are reversed", &[1]),
        (
            |site, row| row[2] = if site == 2 { 1.0 - row[2] } else { row[2] },
            "`c` has the opposite association",
            &[2],
        ),
        (|_, row| row[3] = row[3] / 100.0 + row[4], "`d` alone determines the outcome", &[0, 1, 2]),
    ];
    for has_classes in [true, false] {
        for (edit, expected, sites) in cases {
            let (text, found) = compare(&tables(&rows(1_200, has_classes), has_classes, edit), has_classes);
            assert!(text.contains(expected) && found.ends_with(sites), "{expected}: {text} {found:?}");
        }
    }
}

#[test]
fn swapped_codes_of_a_rare_outcome_are_found_without_correlations() {
    // Each entry is the number of cases among a site's 400 rows.
    let federations: [([usize; 3], &[usize]); 6] = [
        ([50, 397, 20], &[1]),
        ([50, 397, 0], &[1]),
        ([3, 397, 2], &[1]),
        ([50, 3, 20], &[]),
        ([200, 3, 180], &[]),
        ([3, 2, 5], &[]),
    ];
    for has_classes in [true, false] {
        for (cases, swapped) in federations {
            let mut rows = rows(1_200, has_classes);
            for (index, row) in rows.iter_mut().enumerate() {
                row[4] = f64::from(index % 400 < cases[index / 400]);
            }
            let (text, sites) = compare(&tables(&rows, has_classes, |_, _| {}), has_classes);
            assert_eq!(sites, swapped, "{cases:?}: {text}");
            assert_eq!(text.contains("`y` rarely or never has the value"), !swapped.is_empty(), "{text}");
        }
    }
}

#[test]
fn an_input_that_only_cases_have_gives_the_outcome_away() {
    let only_for_cases: Edit = |_, row| row[3] = if row[4] > 0.0 { row[3] } else { f64::NAN };
    let (text, _) = compare(&tables(&rows(1_200, true), true, only_for_cases), true);
    assert!(text.contains("`d` alone determines the outcome"), "{text}");
}

#[test]
fn the_same_table_at_two_sites_is_found_in_any_order() {
    let mut rows = rows(800, true);
    rows.extend(rows[..400].iter().rev().copied().collect::<Vec<_>>());
    let (text, sites) = compare(&tables(&rows, true, |_, _| {}), true);
    assert!(text.starts_with("2 sites seem to have the same table") && sites == [0, 2], "{text}");
}

#[test]
fn sites_with_other_populations_get_no_warning() {
    let keys: [fn(&Row) -> f64; 4] = [|_| 0.0, |row| row[0], |row| row[1], |row| row[4] + 3.0 * row[3]];
    for has_classes in [true, false] {
        for key in keys {
            let mut rows = rows(1_200, has_classes);
            rows.sort_by(|a, b| key(a).total_cmp(&key(b)));
            assert_eq!(compare(&tables(&rows, has_classes, |_, _| {}), has_classes).0, "");
        }
    }
}

/// Runs an analysis in the basic or the full form. Returns its warnings, and the sums of the comparison's rounds.
fn run_in_form(sites: &[Columns], is_basic: bool) -> (String, Vec<Vec<i64>>) {
    let (analysis, mut sums) = (with_outcome(true), Vec::new());
    let mut state = analysis.start();
    loop {
        if is_basic {
            use_basic_form(&mut state.question);
        }
        let answer = |rows| analysis.answer(&state.question, rows, &mut Cache::default()).expect("an answer");
        let add = |sum: Vec<i64>, words: Vec<i64>| sum.iter().zip(words).map(|(a, b)| a + b).collect();
        let sum = sites.iter().map(answer).reduce(add).expect("sites");
        sums.extend(is_comparison(&state.question).then(|| sum.clone()));
        match analysis.step(&state, &sum).expect("a step") {
            Step::Ask(next) => state = next,
            Step::Done(report) => return (warning_texts(&report).concat(), sums),
        }
    }
}

#[test]
fn without_its_owners_consent_a_site_sends_only_what_earlier_releases_send() {
    let sites = tables(&rows(1_200, true), true, |site, row| {
        if site == 1 {
            (row[0], row[4]) = (100.0 * row[0], 1.0 - row[4]);
        }
    });
    let (basic, basic_sums) = run_in_form(&sites, true);
    // A number has 14 words and 8 flags in that form, and a column with two levels has 10 and 6.
    assert_eq!(basic_sums.iter().map(Vec::len).collect::<Vec<_>>(), [4 * 14 + 10, 4 * 8 + 6]);
    assert!(basic.contains("`a` differs in scale") && !basic.contains("reversed"), "{basic}");
    assert!(run_in_form(&sites, false).0.contains("reversed"));

    let withholding: Vec<Columns> = sites.into_iter().map(|rows| rows.with_full_profile(false)).collect();
    let (text, sums) = run_in_form(&withholding, false);
    let nonzero =
        |sums: Vec<Vec<i64>>| sums.concat().into_iter().filter(|word| *word != 0).collect::<Vec<_>>();
    assert_eq!((text, nonzero(sums)), (basic, nonzero(basic_sums)));
}

#[test]
fn an_unmasked_profile_has_no_correlation_that_gives_a_small_cell() {
    let levels = |names: &[&str]| analyses::ColumnKind::Category {
        levels: names.iter().map(|it| (*it).to_owned()).collect(),
    };
    let number = analyses::ColumnKind::Number { mean: 0.0, std: 1.0, unit: None };
    // Each pair has the survivors and the deaths for one value of the input.
    for (kind, table, is_sent) in [
        (levels(&["0", "1"]), vec![[300, 86], [1, 13]], false),
        (levels(&["0", "1"]), vec![[300, 86], [0, 13]], false),
        (levels(&["0", "1"]), vec![[300, 86], [8, 13]], true),
        (number.clone(), vec![[300, 86], [1, 13]], false),
        (number, vec![[300, 86], [1, 13], [20, 20]], true),
        // The other levels and the totals would give the small cell.
        (levels(&["a", "b", "c"]), vec![[300, 86], [40, 40], [1, 13]], false),
    ] {
        let column = |name: &str, kind| analyses::Column { name: name.to_owned(), kind };
        let columns = [column("hiv", kind), column("died", levels(&["0", "1"]))];
        let (mut x, mut y) = (Vec::new(), Vec::new());
        for (value, cells) in (0_u8..).zip(&table) {
            for (class, people) in (0_u8..).zip(cells) {
                x.resize(x.len() + people, f64::from(value));
                y.resize(y.len() + people, f64::from(class));
            }
        }
        let rows = Columns::from_numbers(&columns, vec![x, y]).unwrap();
        let own = ColumnProfile::new(&columns, &rows, 0, Some(1), 5);
        let has_scores =
            |profile| serde_json::json!(profile)["association"]["scores"] != serde_json::json!({});
        assert!(has_scores(own.clone()), "a masked sum keeps the scores of {table:?}");
        assert_eq!(has_scores(own.without_zeros(false)), is_sent, "{table:?}");
    }
}
