//! Labels, and the legends of plots.

use std::collections::{BTreeMap, BTreeSet};

use analyses::{
    AnalysisKind, Report,
    report::{Cell, Curve, CurvePoint, Table},
    study::Study,
};
use serde_json::{Value, json};

use crate::patients::Dataset;

fn labelled(mut settings: Value, labels: Value) -> Report {
    let mut report = Dataset::patients().run(&settings);
    settings["labels"] = labels;
    let study = Study::parse(&serde_json::from_value(json!({ "": settings })).expect("valid keys"))
        .expect("valid keys");
    study.apply_labels(&BTreeMap::from([("age".to_owned(), "Age in years".to_owned())]), &mut report);
    report
}

#[test]
fn labels_change_text_and_plots_but_not_exports() {
    let settings = json!({"kind": "kaplan-meier", "time": "weeks", "event": "died", "by": "smoker"});
    let labels = json!({
        "title": "Figure 1", "x_axis": "Weeks <since> entry", "y_axis": "Alive",
        "variables": {"smoker": "Smoking"}, "groups": {"smoker = yes": "Smokers"},
    });
    let report = labelled(settings.clone(), labels);
    let svg = report.to_svg().unwrap();
    for text in [">Figure 1<", ">Weeks &lt;since&gt; entry<", ">Alive<", ">Smokers<", ">Smoking = no<"] {
        assert!(svg.contains(text), "{text}");
    }
    assert!(report.to_text().contains("Smokers") && !report.to_text().contains("match nothing"));
    assert_eq!(report.to_csv(None), Dataset::patients().run(&settings).to_csv(None));
}

#[test]
fn table_1_is_labelled_and_unused_labels_are_noted() {
    let settings = json!({"kind": "describe", "by": "smoker", "columns": ["age", "station"]});
    let labels =
        json!({"variables": {"smoker": "Smoking", "agee": "x"}, "groups": {"station = south": "South wing"}});
    let text = labelled(settings, labels).to_text();
    for wanted in
        ["Summary by Smoking", "Age in years, mean", "\nSouth wing ", "result: labels.variables.\"agee\"."]
    {
        assert!(text.contains(wanted), "{text}");
    }
}

#[test]
fn curves_have_distinct_styles_and_hidden_counts_are_explained() {
    let mut report = Report::new(AnalysisKind::KaplanMeier, "Survival");
    let points = vec![CurvePoint { time: 1.0, survival: 0.5, lower: 0.4, upper: 0.6 }];
    let curve =
        |group: usize| Curve { group: group.to_string(), time_column: "t".into(), points: points.clone() };
    report.curves = (0..50).map(curve).collect();
    let svg = report.to_svg().unwrap();
    let curves = svg.lines().filter(|line| line.contains("dasharray"));
    let styles: BTreeSet<_> = curves.map(|line| line.split_once("stroke=").unwrap().1).collect();
    assert_eq!(styles.len(), 50);
    assert!(!svg.contains("* is hidden"));
    let cells = vec![("group", "0".into()), ("time", 1.0.into()), ("at_risk", Cell::Hidden)];
    report.tables.push(Table::single_row("survival", "", cells));
    assert!(report.to_svg().unwrap().contains("* is hidden"));
}
