//! The pooled result of an evaluation: every figure with the sites and rows that it covers.

use super::{MAIN_SCORES, Metrics, ScoreCurves, SitePanel, UnscoredSites};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How a figure was computed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FigureKind {
    /// From sums, so that it equals the value on the pooled rows.
    #[default]
    Pooled,
    /// As a weighted mean of the sites' own values.
    SiteMean,
}

/// The sites and rows behind a figure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Coverage {
    /// Number of sites.
    pub sites: usize,
    /// Number of predictions: rows of a table, or tokens for a language model.
    pub rows: u64,
    /// Identifies the sites. It is not published, because it could show which site has a rare class.
    #[serde(skip)]
    pub panel: SitePanel,
}

impl Coverage {
    /// Creates the coverage of `rows` rows at the sites of `panel`.
    pub fn new(panel: SitePanel, rows: u64) -> Self {
        Self { sites: panel.sites(), rows, panel }
    }
}

/// A figure with its coverage.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PooledFigure {
    /// The value.
    pub value: f64,
    /// How it was computed.
    pub kind: FigureKind,
    /// The sites and rows behind it.
    #[serde(flatten)]
    pub coverage: Coverage,
    /// The standard deviation that privacy noise adds to the value, where it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub noise_std: Option<f64>,
}

/// The result of one federated evaluation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct EvaluationSummary {
    /// Number of sites that were asked.
    pub sites_asked: usize,
    /// The names of the sites that answered, if there are at most 100.
    pub sites: Vec<String>,
    /// The sites of the run whose scores are missing.
    #[serde(skip_serializing_if = "UnscoredSites::is_empty")]
    pub unscored: UnscoredSites,
    /// Whether the coordinator saw only sums over the sites.
    pub masked: bool,
    /// Whether the sums, including the numbers of rows, have privacy noise.
    pub noised: bool,
    /// The figures by name, including loss and accuracy.
    pub figures: BTreeMap<String, PooledFigure>,
    /// The coverage of the per-class results in the round's metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub per_class: Option<Coverage>,
    /// The curves of the main scores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub curves: Option<ScoreCurves>,
    /// Explanations of the figures that are absent or need care.
    pub notes: Vec<String>,
    /// The sites behind the metric that selects the best round. It is stored, but not published.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection_panel: Option<SitePanel>,
}

impl EvaluationSummary {
    /// Computes the figures of `totals`. `coverage` receives the name of a metric or of scores.
    pub fn new(totals: &Metrics, coverage: impl Fn(&str) -> Coverage) -> Self {
        let mut summary = Self::default();
        let (mut undefined, mut repeated, mut means) = (Vec::new(), Vec::new(), Vec::new());
        for (source, name, value) in totals.figures() {
            let coverage = coverage(source);
            let is_mean = !totals.is_pooled_exactly(source) && coverage.sites > 1;
            match value {
                None => undefined.push(name),
                Some(_) if summary.figures.contains_key(&name) => {
                    // Sites that send class sums, and others that send scores, both give a Brier score.
                    repeated.extend((name != super::CLASS_SUMS || source != MAIN_SCORES).then_some(name));
                }
                Some(value) => {
                    means.extend(is_mean.then(|| name.clone()));
                    let kind = if is_mean { FigureKind::SiteMean } else { FigureKind::Pooled };
                    summary.figures.insert(name, PooledFigure { value, kind, coverage, noise_std: None });
                }
            }
        }
        summary.note(&undefined, "undefined on the pooled rows, for example because they lack a class");
        summary.note(
            &repeated,
            "reported by the model and also computed from its scores; the value from the scores is shown",
        );
        summary.note(
            &means,
            "the mean of the sites' values, which can differ from the value on the pooled rows",
        );
        if summary.figures.get(super::ACCURACY).is_some_and(|figure| figure.value > 1.001) {
            summary.notes.push("`accuracy` is above 1; report it as a fraction, not in per cent".to_owned());
        }
        let ranked = totals.scores().filter(|(_, counts)| !counts.histograms.is_empty());
        summary.curves = ranked.min_by_key(|(name, _)| *name != MAIN_SCORES).and_then(|(name, counts)| {
            let (figure, _) = counts.figures(name).into_iter().find(|(_, value)| value.is_some())?;
            Some(ScoreCurves::new(figure, counts))
        });
        summary.curves = summary.curves.take().or_else(|| super::class_sums::curves(totals));
        let is_tied = |curves: &&ScoreCurves| curves.roc.iter().any(|curve| curve.tie_margin > 0.002);
        let is_finest = totals.scores().all(|(_, counts)| counts.resolution == super::RESOLUTION_MAX);
        let tied =
            summary.curves.as_ref().filter(is_tied).filter(|_| is_finest).map(|curves| curves.figure.clone());
        summary.note(tied.as_slice(), "many scores are equal or nearly equal, and count as ties");
        summary
    }

    /// Adds one note about the named figures, if there are any.
    pub fn note(&mut self, names: &[String], text: &str) {
        const SHOWN: usize = 12;
        if !names.is_empty() {
            let listed = names[..names.len().min(SHOWN)].join("`, `");
            let more = if names.len() > SHOWN {
                format!(" and {} more", names.len() - SHOWN)
            } else {
                String::new()
            };
            self.notes.push(format!("`{listed}`{more}: {text}"));
        }
    }

    /// Describes a coverage, as in "2 of 3 sites, 220 rows".
    pub fn describe(&self, Coverage { sites, rows, .. }: Coverage) -> String {
        let sites = match self.sites_asked {
            asked if sites < asked => format!("{sites} of {asked} sites"),
            _ if sites == 1 => "1 site".to_owned(),
            _ => format!("{sites} sites"),
        };
        if self.noised {
            format!("{sites}, about {rows} rows, noised")
        } else {
            format!("{sites}, {rows} {}", if rows == 1 { "row" } else { "rows" })
        }
    }

    /// Describes a figure's coverage, and says so if it is only a mean over sites.
    pub fn label(&self, figure: &PooledFigure) -> String {
        let prefix = if figure.kind == FigureKind::SiteMean { "mean over " } else { "" };
        format!("{prefix}{}", self.describe(figure.coverage))
    }
}
