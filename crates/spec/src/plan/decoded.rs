//! The added keys of a run file as typed values, which are decoded once, when the plan is compiled.

use super::RunPlan;
use crate::{
    AddedKeys, Cohort, RunSpec, SpecError, private_evaluation::PrivateEvaluation, schema::DeclaredVariables,
};
use analyses::study::Study;

/// The added keys, and the settings that follow from several of them.
#[derive(Debug)]
pub(super) struct DecodedKeys {
    pub(super) added: AddedKeys,
    selection: Cohort,
    variables: DeclaredVariables,
    study: Option<Study>,
    private_evaluation: Option<PrivateEvaluation>,
}

impl DecodedKeys {
    pub(super) fn from_spec(spec: &RunSpec) -> Result<Self, SpecError> {
        let added = AddedKeys::from_spec(spec)?;
        Ok(Self {
            selection: Cohort::from_keys(spec, &added),
            variables: DeclaredVariables::from_keys(&added),
            study: crate::study::from_keys(spec, &added)?,
            private_evaluation: PrivateEvaluation::from_keys(spec, &added),
            added,
        })
    }
}

impl RunPlan {
    /// Returns the project that the run belongs to.
    pub fn project(&self) -> &str {
        self.added_keys().project.as_deref().unwrap_or(crate::project::DEFAULT)
    }

    /// Returns the description, which may be empty.
    pub fn description(&self) -> &str {
        &self.added_keys().description
    }

    /// Returns the tags.
    pub fn tags(&self) -> &[String] {
        &self.added_keys().tags
    }

    /// Returns the digest of the code that the run delivers.
    pub fn code_digest(&self) -> Option<&str> {
        self.added_keys().code.as_deref()
    }

    /// Returns the filters and derived variables.
    pub fn selection(&self) -> &Cohort {
        &self.keys.selection
    }

    /// Returns the declared variables.
    pub fn variables(&self) -> &DeclaredVariables {
        &self.keys.variables
    }

    /// Returns the analyses, or `None` for another kind of run.
    pub fn study(&self) -> Option<&Study> {
        self.keys.study.as_ref()
    }

    /// Returns the settings of noised evaluation, or `None` if the sites send no noised metrics.
    pub fn private_evaluation(&self) -> Option<&PrivateEvaluation> {
        self.keys.private_evaluation.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{added_keys::ENTRY, plan::Target};
    use serde_json::json;

    const ANALYSIS: &str = "name='r'\nproject='p'\ndescription='why'\ntags=['a']\nanalyses.first.kind='describe'\n\
                            [data]\nname='d'\nwhere=['age > 40']\nvariables.age={range=[0,120]}";

    fn damaged(entry: serde_json::Value) -> RunSpec {
        let mut spec = RunSpec::from_toml(ANALYSIS).unwrap();
        spec.algorithm.params.insert(ENTRY.to_owned(), entry);
        spec
    }

    #[test]
    fn the_plan_holds_the_added_keys_as_typed_values() {
        let plan = RunPlan::compile(RunSpec::from_toml(ANALYSIS).unwrap(), Target::Coordinator).unwrap();
        assert_eq!((plan.project(), plan.description(), plan.tags()), ("p", "why", &["a".to_owned()][..]));
        assert_eq!(plan.selection().filters(), ["age > 40"]);
        assert!(plan.variables().get("age").is_some());
        assert_eq!(plan.study().unwrap().analyses()[0].name(), "first");
        assert!(plan.code_digest().is_none() && plan.private_evaluation().is_none());
    }

    #[test]
    fn keys_that_cannot_be_decoded_are_an_error_also_in_a_stored_run() {
        let unknown_kind = json!({ "analyses": { "first": { "kind": "unknown" } } });
        for entry in [json!(1), json!({ "data.where": "age > 40" }), json!({ "projects": "p" }), unknown_kind]
        {
            assert!(damaged(entry.clone()).check().is_err(), "{entry}");
            assert!(RunPlan::from_validated(damaged(entry.clone()), Target::Coordinator).is_err(), "{entry}");
        }
    }

    #[test]
    #[should_panic(expected = "is reserved")]
    fn a_released_getter_does_not_drop_filters_that_it_cannot_decode() {
        Cohort::for_run(&damaged(json!({ "data.where": "age > 40" })));
    }
}
