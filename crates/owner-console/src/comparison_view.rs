//! Shows how the federated model compares with one that a site trains alone, as text and as HTML.

use algorithms::evaluation::{ACCURACY, MetricGoal};
use maud::{Html, html};
use page::{
    html::widgets::{Tone, notice, records},
    table::{count, or_dash, percent, table},
};
use training::comparison::{ComparedScore, SiteComparison};

/// The relative difference below which two scores count as equal.
const ROUNDING: f64 = 1e-5;
const HEADINGS: [&str; 6] = ["metric", "alone", "federated", "pooled", "federated − alone (95 %)", "better"];
/// The index of the column that only a simulation can fill.
const POOLED: usize = 3;

/// Returns whether `federated` is better than `alone`, or `None` if that is unclear.
pub fn is_second_better(score: &ComparedScore) -> Option<bool> {
    // Rounding errors can be consistent across rows.
    let ([low, high], margin) = (score.interval?, ROUNDING * score.alone.abs());
    let is_lower_better = MetricGoal::for_metric(&score.metric) == MetricGoal::Min;
    (low > margin || high < -margin).then_some((high < 0.0) == is_lower_better)
}

/// Returns the cells under [`HEADINGS`].
fn row(score: &ComparedScore) -> Vec<String> {
    let ComparedScore { metric, alone, federated, pooled, interval } = score;
    let value = |value: f64| if metric == ACCURACY { percent(value) } else { format!("{value:.4}") };
    let verdict = match is_second_better(score) {
        Some(true) => "federated",
        Some(false) => "alone",
        None if interval.is_some() => "unclear",
        None => "–",
    };
    let interval = or_dash(*interval, |[low, high]| format!("{} to {}", value(low), value(high)));
    vec![
        metric.clone(),
        value(*alone),
        value(*federated),
        or_dash(*pooled, value),
        interval,
        verdict.to_owned(),
    ]
}

fn kind_of_rows(site: &SiteComparison) -> &'static str {
    if site.cross_validated { "cross-validated" } else { "held out" }
}

/// Formats one table for each site.
pub fn comparison_text(sites: &[SiteComparison]) -> String {
    let scores = |site: &SiteComparison| {
        let name = spec::escape_control_characters(&site.site);
        if site.scores.is_empty() {
            return format!("{name} has no held-out scores");
        }
        let title = format!("{name}, {} {}", site.rows, kind_of_rows(site));
        table(&[&[title.as_str()], &HEADINGS[1..]].concat(), &site.scores.iter().map(row).collect::<Vec<_>>())
    };
    let site = |site: &SiteComparison| {
        let warnings =
            site.warnings.iter().map(|text| format!("\nwarning: {}", spec::escape_control_characters(text)));
        let note =
            site.no_verdict.iter().filter(|_| !site.scores.is_empty()).map(|why| format!("\nnote: {why}"));
        scores(site) + &note.chain(warnings).collect::<Vec<_>>().concat()
    };
    sites.iter().map(site).collect::<Vec<_>>().join("\n\n")
}

/// Answers in one sentence whether joining helped a site.
fn answer(site: &SiteComparison) -> (Tone, String) {
    let metrics = |is_better| {
        let scores = site.scores.iter().filter(|score| is_second_better(score) == Some(is_better));
        scores.map(|score| score.metric.as_str()).collect::<Vec<_>>().join(" and ")
    };
    match (metrics(true).as_str(), metrics(false).as_str()) {
        _ if site.scores.is_empty() => (Tone::Open, "Unknown. The site has no held-out scores.".to_owned()),
        ("", "") => {
            let why = site.no_verdict.as_deref().unwrap_or("chance can explain the differences");
            (Tone::Open, format!("Unclear: {why}."))
        }
        (better, "") => (Tone::Good, format!("Yes. The federated model has a better {better}.")),
        ("", worse) => (Tone::Bad, format!("No. The model that was trained alone has a better {worse}.")),
        (better, worse) => {
            (Tone::Open, format!("Partly. The federated model has a better {better}, but a worse {worse}."))
        }
    }
}

/// Renders the heading, and an answer and a table for each site.
pub fn comparison_html(sites: &[SiteComparison]) -> Html {
    fn without_pooled<T>(mut cells: Vec<T>, has_pooled: bool) -> Vec<T> {
        if !has_pooled {
            cells.remove(POOLED);
        }
        cells
    }
    let has_pooled = sites.iter().flat_map(|site| &site.scores).any(|score| score.pooled.is_some());
    let headings = without_pooled(HEADINGS.to_vec(), has_pooled);
    let cells = |score| without_pooled(row(score), has_pooled).iter().map(|cell| html! { (cell) }).collect();
    html! {
        h2 { "Did joining help?" }
        p class="dim" {
            "The federated model is compared with one that the site trains alone, with the same algorithm and no privacy noise. Both are scored on the same rows."
            @if has_pooled { " The pooled model is trained on the rows of all sites." }
        }
        @for (index, site) in sites.iter().enumerate() {
            h3 { (site.site) ": " (count(site.rows)) " rows, " (kind_of_rows(site)) }
            @let (tone, text) = answer(site);
            (notice(tone, &text))
            @if !site.scores.is_empty() { (records(&format!("compared-{index}"), &headings, site.scores.iter().map(cells))) }
            @for warning in &site.warnings { (notice(Tone::Open, warning)) }
        }
    }
}
