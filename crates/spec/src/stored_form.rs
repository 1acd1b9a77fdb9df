//! The form of a run in JSON. The ids of approvals and of peers' runs are digests of those bytes, so they never change.
//!
//! A run with one of the keys in [`has_sorted_keys`] has all keys sorted, and no nulls in its sections. Any other run has
//! them in the order of the fields. A new key needs no entry here, as long as it is skipped at its default.

use crate::{CohortSpec, DataSpec, EvaluationSpec, ModelSpec, RunSpec};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};
use serde_json::Value;

fn has_sorted_keys(spec: &RunSpec) -> bool {
    let RunSpec { project, description, purpose, share_result, start_from, tags, .. } = spec;
    let is_set = [
        project.is_some(),
        !description.is_empty(),
        !purpose.is_empty(),
        share_result.is_some(),
        start_from.is_some(),
        !tags.is_empty(),
        spec.data.held_out.is_some(),
    ];
    is_set.contains(&true) || has_later_settings(spec)
}

/// Returns whether the run has one of those keys that affects what is computed.
pub(crate) fn has_later_settings(spec: &RunSpec) -> bool {
    let (DataSpec { variables, filters, derived, held_out, .. }, CohortSpec { require_all, .. }) =
        (&spec.data, &spec.cohort);
    let EvaluationSpec { budget_share, bounds, classes, share_scores, .. } = &spec.evaluation;
    let is_set = [
        spec.analyses.is_some(),
        crate::code::digest(spec).is_some(),
        variables.is_some(),
        !filters.is_empty(),
        !derived.is_empty(),
        // Training has the key by default.
        held_out.is_some() && spec.analysis.is_some(),
        require_all.is_some(),
        budget_share.is_some(),
        bounds.is_some(),
        classes.is_some(),
        share_scores.is_some(),
        spec.privacy
            .as_ref()
            .is_some_and(|privacy| privacy.rows_per_person().is_some() || privacy.survey().is_some()),
    ];
    is_set.contains(&true)
}

/// The stored form of [`ModelSpec::None`].
const ANALYSIS_MODEL: ModelSpec = ModelSpec::Flat { parameters: 1 };

pub(crate) fn serialize_model<S: Serializer>(model: &ModelSpec, serializer: S) -> Result<S::Ok, S::Error> {
    if *model == ModelSpec::None { ANALYSIS_MODEL.serialize(serializer) } else { model.serialize(serializer) }
}

impl Serialize for RunSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !has_sorted_keys(self) {
            return Self::serialize(self, serializer);
        }
        let mut file = Self::serialize(self, serde_json::value::Serializer).map_err(ser::Error::custom)?;
        let sections = file.as_object_mut().into_iter().flat_map(|file| file.values_mut());
        sections
            .filter_map(Value::as_object_mut)
            .for_each(|section| section.retain(|_, value| !value.is_null()));
        file.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RunSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut spec = Self::deserialize(deserializer)?;
        if spec.analysis.is_some() && spec.model == ANALYSIS_MODEL {
            spec.model = ModelSpec::None;
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        RunSpec,
        plan::{RunPlan, Target},
    };

    const TRAINING: &str = "name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\n";

    #[test]
    fn a_filter_reaches_the_plan_of_every_kind_of_run_through_the_wire() {
        for run in [
            TRAINING.to_owned(),
            format!("{TRAINING}evaluation={{only=true,federated=true}}\n"),
            format!(
                "{TRAINING}mode='decentralised'\nalgorithm.kind='dpsgd'\ntopology={{kind='ring',nodes=3}}\n"
            ),
            "name='r'\ndata.name='d'\nanalysis.kind='describe'\n".to_owned(),
        ] {
            let spec = RunSpec::from_toml(&format!("{run}data.where=['age > 7']")).unwrap();
            let json = spec.to_job_json();
            assert!(json.contains(r#""where":["age > 7"]"#), "{json}");
            let received = RunSpec::from_json(&json).unwrap();
            assert_eq!(received, spec.for_workers());
            let plan = RunPlan::from_validated(received, Target::for_mode(spec.mode)).unwrap();
            assert_eq!(plan.data.filters, ["age > 7"]);
        }
    }

    #[test]
    fn a_run_with_a_filter_can_be_written_as_toml() {
        let spec = RunSpec::from_toml(&format!("{TRAINING}data.where=['age > 7']")).unwrap();
        assert_eq!(RunSpec::from_toml(&toml::to_string(&spec).unwrap()).unwrap(), spec);
    }

    #[test]
    fn a_key_belongs_to_one_section() {
        let error = RunSpec::from_toml(&format!("{TRAINING}local.where=[]")).unwrap_err();
        assert_eq!(error.key, "local.where");
    }

    fn assert_bytes(file: &str, expected: &str) {
        let spec = RunSpec::from_stored_toml(file).unwrap();
        assert_eq!(spec.to_json(), expected);
        assert_eq!(RunSpec::from_json(expected).unwrap().to_json(), expected);
    }

    #[test]
    fn a_run_in_field_order_keeps_its_bytes() {
        let file = r#"
        name = "r"
        rounds = 2
        project = "default"
        model.kind = "linear"
        data.name = "d"
        local.lr = 0.1
    "#;
        let expected = concat!(
            r#"{"name":"r","mode":"federated","rounds":2,"seed":0,"model":{"kind":"linear"},"data":{"name":"d","#,
            r#""partition":null,"augment":false,"sequence":80},"algorithm":{"kind":"fedavg"},"local":{"epochs":1,"#,
            r#""steps":null,"batch":50,"lr":0.1,"lr_decay":1.0,"weight_decay":0.0,"clip":null,"clip_mode":"clean"},"#,
            r#""cohort":{"fraction":null,"size":null,"population":null,"min_updates":1,"min_workers":1,"#,
            r#""deadline_s":600,"rejoin_s":30},"evaluation":{"every":1,"central":true,"federated":false,"#,
            r#""deadline_s":120},"vetting":{"max_norm":null,"quarantine_after":3}}"#,
        );
        assert_bytes(file, expected);
    }

    #[test]
    fn a_training_run_in_sorted_order_keeps_its_bytes() {
        let file = r#"
        name = "r"
        rounds = 2
        project = "p"
        description = "d"
        tags = ["t"]
        model = { kind = "custom", name = "m", code = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa" }
        local = { lr = 0.1, steps = 1 }
        evaluation = { federated = true, budget_share = 0.1, bounds.loss = [0, 3] }
        privacy = { unit = "record", adjacency = "zero_out", mechanism = "dp_sgd", clip_norm = 1, run_epsilon = 1, delta = 1e-5, sampling = { kind = "poisson", rate = 0.1 } }
    "#;
        let expected = concat!(
            r#"{"algorithm":{"kind":"fedavg"},"cohort":{"deadline_s":600,"min_updates":1,"min_workers":1,"#,
            r#""rejoin_s":30},"data":{"augment":false,"name":"m","sequence":80},"description":"d","#,
            r#""evaluation":{"bounds":{"loss":[0.0,3.0]},"budget_share":0.1,"central":true,"deadline_s":120,"#,
            r#""every":1,"federated":true},"local":{"batch":50,"clip_mode":"clean","epochs":1,"#,
            r#""lr":0.10000000149011612,"lr_decay":1.0,"steps":1,"weight_decay":0.0},"mode":"federated","#,
            r#""model":{"code":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa","#,
            r#""kind":"external","name":"m"},"name":"r","privacy":{"adjacency":"zero_out","clip_norm":1.0,"#,
            r#""delta":0.00001,"hidden_state":false,"mechanism":"dp_sgd","run_epsilon":1.0,"#,
            r#""sampling":{"kind":"poisson","rate":0.1},"stop":"schedule","unit":"record"},"project":"p","#,
            r#""rounds":2,"seed":0,"tags":["t"],"vetting":{"quarantine_after":3}}"#,
        );
        assert_bytes(file, expected);
    }

    #[test]
    fn an_analysis_in_sorted_order_keeps_its_bytes() {
        let file = r#"
        name = "r"
        analyses.a.kind = "describe"
        privacy = { run_epsilon = 1, delta = 1e-5, rows_per_person = 2 }
        data = { name = "d", where = ["age > 40"], derive.twice = "2 * age", variables.twice.range = [0, 240] }
    "#;
        let expected = concat!(
            r#"{"algorithm":{"kind":"fedavg"},"analyses":{"a":{"kind":"describe"}},"analysis":{"bins":20,"#,
            r#""kind":"describe","min_count":5,"quantiles":[0.25,0.5,0.75]},"cohort":{"deadline_s":600,"#,
            r#""min_updates":1,"min_workers":1,"rejoin_s":30},"data":{"augment":false,"derive":{"twice":"2 * age"},"#,
            r#""name":"d","schema":{"columns":[{"kind":"number","mean":120.0,"name":"twice","#,
            r#""std":69.2820323027551}],"kind":"table","label":{"kind":"yes-no","name":"(no label)"},"version":1},"#,
            r#""sequence":80,"variables":{"twice":{"range":[0.0,240.0]}},"where":["age > 40"]},"#,
            r#""evaluation":{"central":false,"deadline_s":120,"every":0,"federated":false},"local":{"batch":50,"#,
            r#""clip_mode":"clean","epochs":1,"lr":0.05000000074505806,"lr_decay":1.0,"steps":1,"#,
            r#""weight_decay":0.0},"mode":"federated","model":{"kind":"flat","parameters":1},"name":"r","#,
            r#""privacy":{"adjacency":"zero_out","clip_norm":1.0,"delta":0.00001,"hidden_state":false,"#,
            r#""mechanism":"dp_sgd","rows_per_person":2,"run_epsilon":1.0,"sampling":{"kind":"everyone"},"#,
            r#""stop":"schedule","unit":"record"},"rounds":1,"seed":0,"vetting":{"quarantine_after":3}}"#,
        );
        assert_bytes(file, expected);
    }
}
