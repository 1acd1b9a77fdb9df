//! Validation of the `[evaluation]` section, mainly best-model selection (`best`) and early stopping
//! (`stop`).

use super::{
    EvaluationSpec, ModelSpec, RunSpec, SpecError, check::require, nearest,
    prediction_target::REGRESSION_METRICS,
};
use algorithms::evaluation::{
    ACCURACY, BestMetric, EarlyStopping, LOSS, ScoreMetric, TRAIN_LOSS, is_metric_name,
};
use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor, value::MapAccessDeserializer},
};
use std::fmt;

const BEST: &str = "evaluation.best";
const STOP: &str = "evaluation.stop";

/// Deserialises `best` from either a metric name or a table with `metric` and `goal`.
pub(super) fn deserialize_criterion<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<BestMetric>, D::Error> {
    struct CriterionVisitor;

    impl<'de> Visitor<'de> for CriterionVisitor {
        type Value = Option<BestMetric>;

        fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
            to.write_str("the name of a metric, e.g. \"loss\", or a table such as { metric = \"loss\", goal = \"min\" }")
        }

        fn visit_str<E: Error>(self, metric: &str) -> Result<Self::Value, E> {
            Ok(Some(BestMetric { metric: metric.to_owned(), goal: None }))
        }

        fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<Self::Value, A::Error> {
            BestMetric::deserialize(MapAccessDeserializer::new(table)).map(Some)
        }

        fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
            Ok(None)
        }
    }
    from.deserialize_any(CriterionVisitor)
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let EvaluationSpec { federated, details, matched, .. } = spec.evaluation;
    require(!details || federated || spec.pipeline().has_peers(), "evaluation.details", || {
        "details are reported by federated evaluation; set `federated = true`, too".into()
    })?;
    require(!matched || federated, "evaluation.matched", || {
        "this key applies only to federated evaluation; set `federated = true`, too".into()
    })?;
    check_best(spec)
}

pub(super) fn check_best(spec: &RunSpec) -> Result<(), SpecError> {
    let EvaluationSpec { best, stop, every, central, federated, .. } = &spec.evaluation;
    if let Some(EarlyStopping { after, by }) = stop {
        require(best.is_some(), STOP, || {
            "early stopping needs a metric; also set `best`, e.g. `best = { metric = \"loss\" }`".into()
        })?;
        require((1..=1_000_000).contains(after), STOP, || {
            format!("`after` is {after}, expected 1 to 1,000,000 evaluated rounds")
        })?;
        require(by.is_finite() && *by >= 0.0, STOP, || format!("`by` is {by}, expected at least 0"))?;
    }
    let Some(best) = best else { return Ok(()) };
    let metric = best.metric.as_str();
    require(is_metric_name(metric), BEST, || {
        "`metric` has 1 to 64 letters, digits, `_`, `-`, `.` and `/`, e.g. `loss`".into()
    })?;
    if metric == TRAIN_LOSS {
        let with_metrics = spec.privacy.as_ref().is_none_or(|privacy| privacy.metrics().is_some());
        return require(with_metrics, BEST, || {
            "the privacy budget does not cover `train_loss`; set `metrics` under `[privacy]`, or use \
             a metric of the coordinator's held-out set"
                .into()
        });
    }
    check_measured(spec, metric)?;
    require(*every > 0, BEST, || "no round is evaluated; give `every` a value above 0".into())?;
    require(*central || *federated, BEST, || {
        if spec.pipeline().noise().is_some_and(|noise| noise != crate::plan::Noise::Records) {
            format!(
                "the privacy budget does not cover workers' evaluation metrics; measure `{metric}` on \
                 the coordinator's held-out set with `central = true`"
            )
        } else {
            format!("no evaluation measures `{metric}`; set `central` or `federated` to `true`")
        }
    })
}

/// Checks that the run's model reports `metric`.
fn check_measured(spec: &RunSpec, metric: &str) -> Result<(), SpecError> {
    let known = [LOSS, ACCURACY, TRAIN_LOSS];
    // Without a schema, only the workers' data shows whether this is a regression, so allow regression
    // metrics.
    let may_be_number = spec.data.schema.as_ref().is_none_or(|schema| schema.quantity().is_some());
    match &spec.model {
        ModelSpec::External(_) => Ok(()),
        ModelSpec::Flat { .. } | ModelSpec::None => {
            Err(SpecError::new(BEST, "a `flat` model has no loss and no accuracy; leave the key out"))
        }
        _ if may_be_number && REGRESSION_METRICS.contains(&metric) => Ok(()),
        _ if ScoreMetric::standard().any(|(name, _)| name == metric) => {
            require(spec.evaluation.details, BEST, || {
                format!(
                    "`{metric}` of a built-in model comes from the workers' score histograms; set `federated = true` and `details = true`"
                )
            })
        }
        _ => require(known.contains(&metric), BEST, || {
            let unprefixed = BestMetric { metric: metric.to_owned(), goal: None }
                .find(|name| known.into_iter().find(|known| *known == name));
            let meant = unprefixed
                .or_else(|| nearest::nearest(metric, known))
                .map_or_else(|| ". ".to_owned(), |near| format!("; did you mean `{near}`? "));
            format!(
                "a built-in model does not measure `{metric}`{meant}It measures `loss` and `accuracy`, and for regression `mae`, `rmse` and `r2`. \
                 With `details = true` it also measures `auroc`, `average_precision`, `f1`, `calibration_error` and `brier`"
            )
        }),
    }
}

/// Returns whether the run's result is its best round. Personalised models exist only at the sites, which keep those of
/// that round only if they receive it.
pub fn selects_result(spec: &RunSpec) -> bool {
    spec.evaluation.best.is_some() && (crate::project::shares_result(spec) || !spec.is_personalised())
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::evaluation::MetricGoal;

    const RUN: &str = "name='r'\nrounds=9\nmodel={kind='linear'}\ndata={name='d'}\n";
    const PRIVATE: &str = "cohort={population=100}\n[privacy]\nunit='client'\nadjacency='add_remove'\n\
        mechanism='central_gaussian'\nclip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

    #[test]
    fn a_run_specifies_the_metric_that_selects_its_best_round() {
        let text = format!(
            "{RUN}[evaluation]\ncentral=true\nevery=3\nbest={{metric='loss'}}\nstop={{after=10,by=0.001}}\n"
        );
        let spec = RunSpec::from_toml(&text).unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let criteria = spec.criteria().unwrap();
        assert_eq!((criteria.best.goal(), criteria.every), (MetricGoal::Min, 3));
        assert_eq!(criteria.stop, Some(EarlyStopping { after: 10, by: 0.001 }));
        assert!(spec.is_evaluated_centrally());
        let with_metrics = text.replace("metric='loss'", "metric='train_loss'");
        let spec = RunSpec::from_toml(&with_metrics).unwrap();
        let criteria = spec.criteria().unwrap();
        assert_eq!(
            (criteria.best.goal(), criteria.every, spec.is_evaluated_centrally()),
            (MetricGoal::Min, 1, false)
        );
        assert_eq!(RunSpec::from_toml(&format!("{RUN}evaluation.best='none'")).unwrap().criteria(), None);
        let short = RunSpec::from_toml(&format!("{RUN}[evaluation]\nbest='mae'\n")).unwrap();
        assert_eq!(short.criteria().unwrap().best, BestMetric { metric: "mae".into(), goal: None });
        assert_eq!(RunSpec::from_json(&short.to_json()).unwrap(), short);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let own = RUN.replace("{kind='linear'}", "{kind='external',name='cnn'}");
        let flat = RUN.replace("{kind='linear'}", "{kind='flat',parameters=3}");
        let private = format!("{RUN}{PRIVATE}");
        for (run, keys, want) in [
            (RUN, "best='none'\nstop={after=3}", "evaluation.stop: early stopping needs a metric"),
            (RUN, "best={metric='loss'}\nstop={after=0}", "`after` is 0"),
            (RUN, "best={metric='loss'}\nstop={after=1,by=-0.1}", "`by` is -0.1"),
            (RUN, "best={metric='loss'}\nstop={after=1,by=nan}", "evaluation.stop.by: invalid value: `nan`"),
            (RUN, "best={metric='loss'}\nstop={afer=1}", "did you mean `after`"),
            (RUN, "best={metric='loss',goal='mni'}", "did you mean `min`"),
            (RUN, "best={metric=''}", "1 to 64 letters"),
            (RUN, "best={metric='acuracy'}", "did you mean `accuracy`"),
            (RUN, "best={metric='dice'}", "a built-in model does not measure `dice`"),
            (
                RUN,
                "best='dice'",
                "It measures `loss` and `accuracy`, and for regression `mae`, `rmse` and `r2`",
            ),
            (RUN, "best=3", "evaluation.best: invalid type: integer `3`, expected a string or a table"),
            (RUN, "best={metric='loss'}\nevery=0", "no round is evaluated"),
            (RUN, "best={metric='loss'}\ncentral=false\nfederated=false", "no evaluation measures `loss`"),
            (&own, "best={metric='f 1'}", "1 to 64 letters"),
            (&flat, "best={metric='loss'}", "`flat`"),
            (&private, "best={metric='loss'}\ncentral=false", "the privacy budget does not cover"),
            (&private, "best={metric='train_loss'}", "`metrics` under `[privacy]`"),
            (&private, "best={metric='loss'}\nfederated=true", "evaluation.federated"),
        ] {
            let error = RunSpec::from_toml(&format!("{run}[evaluation]\n{keys}\n")).unwrap_err().to_string();
            assert!(error.contains(want), "{keys}: {error}");
        }
        for (run, keys) in [(&own, "best={metric='f1'}"), (&private, "best={metric='loss'}\nstop={after=1}")]
        {
            RunSpec::from_toml(&format!("{run}[evaluation]\n{keys}\n")).unwrap();
        }
        let peers = "mode='decentralised'\nalgorithm={kind='sgp'}\ntopology={kind='ring',nodes=4}\n[evaluation]\nbest={metric='loss'}\n";
        let error = RunSpec::from_toml(&format!("{RUN}{peers}")).unwrap_err().to_string();
        assert!(error.starts_with("evaluation.best: this setting needs a coordinator"), "{error}");
    }
}
