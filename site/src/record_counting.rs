//! Tells the site owner when the number of records behind a custom model's update cannot be known.
//!
//! `worker pending` and `doctor` cannot tell which adapter a script will use, so the text covers all of them.

use crate::Config;
use privacy::spec::MechanismKind;
use spec::{RunSpec, pretrained::is_pretrained};

/// Describes how the records behind a custom model's update are counted, in one run or, for `None`, at this site in
/// general. Returns `None` if that does not concern the run or the site.
pub fn describe_record_counting(config: &Config, run: Option<&RunSpec>) -> Option<String> {
    let policy = &config.policy;
    let has_minimum = policy.min_records > 1 && !run.is_some_and(|spec| policy.is_exempt_by_noise(spec));
    let applies = match run {
        Some(spec) => may_run_own_loop(spec),
        // A script can start a worker whose configuration names no model.
        None => has_minimum || !config.models.is_empty() || policy.models.keys().next().is_some(),
    };
    let consequence = if has_minimum { ", despite `policy.min_records`" } else { "" };
    applies.then(|| {
        format!(
            "A custom model with its own training loop can ignore the run's steps, epochs and batch size. `Torch`, \
             `GRPO`, and Hugging Face and Lightning trainers with a standard data loader report the records that they \
             use. For other loops (`Own`, NumPy, Keras, Flower) the number is unknown unless your code reports it, as \
             it is with an older Python package. An update may then come from one record{consequence}."
        )
    })
}

/// Returns whether the model, instead of the run file, may decide which records a round uses.
pub(crate) fn may_run_own_loop(spec: &RunSpec) -> bool {
    let is_dp_sgd = spec.privacy.as_ref().is_some_and(|privacy| privacy.mechanism() == MechanismKind::DpSgd);
    spec.external().is_some() && !is_pretrained(spec) && !is_dp_sgd && !spec.pipeline().is_evaluation()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consent::RunSummary;

    fn site(keys: &str) -> Config {
        toml::from_str(&format!("name = 'w'\n{keys}")).unwrap()
    }

    #[test]
    fn steps_are_promised_only_if_the_worker_chooses_the_batches() {
        for (model, is_promised) in [
            ("model={kind='external',name='m'}", false),
            ("model={kind='pretrained',base='a/b',task='text'}\ndata.name='d'", true),
            ("model={kind='lenet'}\ndata.name='d'", true),
        ] {
            let spec =
                RunSpec::from_toml(&format!("name='r'\nrounds=1\nlocal={{steps=50,batch=32}}\n{model}"));
            let summary = RunSummary::new(&site("policy.min_records = 20"), &spec.unwrap());
            let text = [summary.reads, summary.sends].concat().join("\n");
            assert_eq!(text.contains("50 steps on batches of 32"), is_promised, "{text}");
            assert_eq!(text.contains("despite `policy.min_records`"), !is_promised, "{text}");
        }
    }

    #[test]
    fn a_site_is_notified_if_it_has_a_minimum_or_a_custom_model() {
        let describe = |keys| describe_record_counting(&site(keys), None);
        assert_eq!(describe("policy.min_records = 1"), None);
        assert!(describe("[policy]").unwrap().contains("min_records"));
        assert!(
            !describe("policy.min_records = 1\nmodel.m.command = ['python']")
                .unwrap()
                .contains("min_records")
        );
    }
}
