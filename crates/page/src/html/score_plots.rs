//! ROC and calibration plots with their 95 % intervals.

use crate::{figures::label, html::alerts::with_code, single_class::class_name, table::percent};
use algorithms::evaluation::{EvaluationSummary, RANKED, RocCurve, ScoreCurves, ScoreTask};
use analyses::svg::{self, Anchor, Axis, Canvas, INK};
use maud::{Html, html};

/// The axes of the unit square, in the units of the view box.
const X: Axis = Axis::new([0.0, 1.0], [46.0, 286.0]);
const Y: Axis = Axis::new([0.0, 1.0], [248.0, 8.0]);
const COLOUR: &str = svg::colour(0);
/// The colour of the frame and the diagonal.
const FRAME: &str = "#6a6f78";

/// The most noise in the AUROC at which noised calibration bins are still drawn.
const CALIBRATION_NOISE: f64 = 0.01;

const WITHOUT_CURVES: &str = "There is no ROC or calibration plot. These need score histograms from the sites: set \
    `evaluation.federated`, and either set `evaluation.details` or return `starling.Scores` from a Python model.";

/// Renders the plots of a classifier, or the reason why there are none.
pub(super) fn section(summary: Option<&EvaluationSummary>, names: &[String]) -> Html {
    let curves = summary.and_then(|summary| summary.curves.as_ref());
    let Some((summary, curves)) = summary.zip(curves.filter(|curves| !curves.roc.is_empty())) else {
        return html! { p class="dim" { (with_code(&reason_without_plots(summary, names))) } };
    };
    // Each bin holds a fraction of the rows, so noise swamps this plot long before the ROC curve.
    let noise = summary.figures.get("auroc").and_then(|figure| figure.noise_std);
    let is_swamped = summary.noised && noise.is_none_or(|noise| noise > CALIBRATION_NOISE);
    html! {
        div class="squares" {
            @for curve in &curves.roc { (roc(curve, &class_name(names, curve.class))) }
            @if !curves.calibration.is_empty() && !is_swamped { (calibration(curves, names)) }
        }
        p class="dim compact" {
            @if let Some(coverage) = label(summary, &curves.figure).filter(|_| summary.sites_asked > 1) {
                "The plots cover " (coverage) ". "
            }
            "Bands and bars are pointwise 95 % Wilson intervals. The interval of an AUROC uses DeLong's method. "
            "All of them treat rows as independent, so they are too narrow if one person has several rows."
            @if curves.task != ScoreTask::Binary { " Each ROC curve compares one class with the rest." }
            @if curves.task != ScoreTask::Binary { " A class needs positive and negative rows to have a curve." }
            @if curves.roc.len() == RANKED { " Only the first " (RANKED) " such classes are drawn." }
            @if curves.calibration.is_empty() { " The model sent no calibration sums with these scores." }
        }
        (positive_class(Some(summary), names))
        @if summary.noised {
            p class="alerts" {
                "These curves come from noised counts. Their intervals cover sampling only, not the privacy noise, so the true uncertainty is larger."
                @if is_swamped { " The noise is too large for a calibration plot." }
            }
        }
    }
}

/// Names the class that the figures of a binary classifier refer to.
pub(super) fn positive_class(summary: Option<&EvaluationSummary>, names: &[String]) -> Html {
    let curves = summary.and_then(|summary| summary.curves.as_ref());
    html! {
        @if curves.is_some_and(|curves| curves.task == ScoreTask::Binary) {
            p class="dim compact" { "For F1 and average precision, the positive class is " code { (class_name(names, 1)) } "." }
        }
    }
}

fn reason_without_plots(summary: Option<&EvaluationSummary>, names: &[String]) -> String {
    if summary.is_some_and(|summary| summary.noised) {
        return "The noised sums allow no ROC or calibration plot.".to_owned();
    }
    let Some(curves) = summary.and_then(|summary| summary.curves.as_ref()) else {
        return WITHOUT_CURVES.to_owned();
    };
    let mean = match &curves.calibration[..] {
        [all] if curves.task == ScoreTask::Binary => format!(
            " The mean predicted probability of {} is {}, and its share is {}.",
            class_name(names, 1),
            percent(all.predicted),
            percent(all.observed)
        ),
        _ => String::new(),
    };
    format!(
        "There is no ROC or calibration plot. These need rows of two classes, and score histograms, which \
         `policy.score_histograms` or `policy.min_records` can withhold. Under the preset `consortium`, add \
         `[secure]` to the run file, as `starling init run --secure` does.{mean}"
    )
}

fn roc(curve: &RocCurve, class: &str) -> Html {
    let edge = |column: usize| curve.points.iter().map(move |point| (point[0], point[column]));
    let marks = html! {
        polygon class="interval" points=(points(edge(3).chain(edge(2).rev()))) fill=(COLOUR) fill-opacity="0.2" {}
        polyline class="curve" points=(points(edge(1))) fill="none" stroke=(COLOUR) stroke-width="2" {}
    };
    html! {
        figure class="roc" {
            figcaption {
                "ROC, class " (class)
                small {
                    (format!("AUROC {:.4}", curve.auroc))
                    // With separated classes the estimated variance is zero, which does not mean certainty.
                    @if let Some([low, high]) = curve.interval.filter(|[low, high]| high - low > 1e-6) {
                        (format!(" ({low:.4} to {high:.4})"))
                    } @else { " (no interval)" }
                }
                small { (format!("{:.0} positive and {:.0} negative rows", curve.positives, curve.negatives)) }
            }
            (unit_square("false positive rate", "true positive rate", &marks))
        }
    }
}

fn calibration(curves: &ScoreCurves, names: &[String]) -> Html {
    let bins = &curves.calibration;
    let subject = match curves.task {
        ScoreTask::Binary => format!("Probability of class {}", class_name(names, 1)),
        ScoreTask::Multiclass => "Probability of the most likely class".to_owned(),
        _ => "Probabilities of all labels".to_owned(),
    };
    let marks = html! {
        polyline points=(points(bins.iter().map(|bin| (bin.predicted, bin.observed)))) fill="none" stroke=(COLOUR) {}
        @for bin in bins {
            polyline class="interval" points=(points(bin.interval.map(|end| (bin.predicted, end)))) stroke=(COLOUR) stroke-width="3" stroke-opacity="0.4" {}
            circle cx=(format!("{:.1}", X.at(bin.predicted))) cy=(format!("{:.1}", Y.at(bin.observed))) r="3.5" fill=(COLOUR) {
                title { (format!("{:.0} rows: predicted {:.3}, observed {:.3}", bin.rows, bin.predicted, bin.observed)) }
            }
        }
    };
    html! {
        figure class="calibration" {
            figcaption { "Calibration" small { (subject) } small { "Bins of width 0.1, merged if small" } }
            (unit_square("mean predicted probability", "observed frequency", &marks))
        }
    }
}

/// Draws `marks` over axes from 0 to 1 and the diagonal.
fn unit_square(x_label: &str, y_label: &str, marks: &Html) -> Html {
    let ([left, right], [bottom, top]) = ([X.at(0.0), X.at(1.0)], [Y.at(0.0), Y.at(1.0)]);
    let mut axes = Canvas::default();
    for value in X.ticks(5) {
        axes.x_tick(X.at(value), [top, bottom], value);
    }
    axes.y_ticks(&Y, [left, right], 5);
    axes.text([X.at(0.5), bottom + 34.0], Anchor::Middle, INK, x_label);
    axes.vertical_text([11.0, Y.at(0.5)], y_label);
    html! {
        svg viewBox="0 0 300 290" role="img" aria-label=(format!("{y_label} against {x_label}")) font-size="12" {
            (Html::from_already_escaped(axes.into_shapes()))
            rect x=(left) y=(top) width=(right - left) height=(bottom - top) fill="none" stroke=(FRAME) {}
            polyline points=(points([(0.0, 0.0), (1.0, 1.0)])) stroke=(FRAME) stroke-dasharray="4" {}
            (marks)
        }
    }
}

fn points(values: impl IntoIterator<Item = (f64, f64)>) -> String {
    svg::points(values.into_iter().map(|(x, y)| [X.at(x), Y.at(y)]))
}
