//! Defines which run specifications an approval or a signature covers. Submitters, coordinators and workers
//! share this logic.

use crate::v1::ApprovalState;
use spec::{ModelSpec, RunSpec, survey};

/// Returns the specification that a submitter signs, which is the run file as workers first receive it. The
/// coordinator drops `[history]` and `[download]`, and ignores any tensors that the run file lists for a custom
/// model.
pub fn signed_form(run_file: &RunSpec) -> RunSpec {
    let mut spec = run_file.for_workers();
    if let ModelSpec::External(model) = &mut spec.model {
        (model.tensors, model.buffers, model.frozen) = Default::default();
    }
    spec
}

/// Returns whether an approval or a signature of `agreed` also covers `current`.
///
/// It does if the two are equal, or if `current` only adds the parts that the coordinator fills in before the
/// first round: a missing schema, surveyed scales, or the tensors of a custom model.
pub fn covers(agreed: &RunSpec, current: &RunSpec) -> bool {
    completed(agreed, current) == current.for_workers()
}

/// Returns `agreed`, with the parts that the coordinator may fill in copied from `current`.
pub fn completed(agreed: &RunSpec, current: &RunSpec) -> RunSpec {
    let mut spec = agreed.for_workers();
    if spec.asks_for_schema() && current.data.schema.is_some() {
        spec.data.schema.clone_from(&current.data.schema);
        // A negotiated schema replaces this key.
        spec.data.predicts = spec.data.predicts.filter(|_| current.data.predicts.is_some());
    }
    if survey::is_pending(&spec) && current.data.schema.as_ref().is_some_and(|it| survey::fits(&spec, it)) {
        spec.data.schema.clone_from(&current.data.schema);
    }
    if let (ModelSpec::External(model), Some(opened)) = (&mut spec.model, current.external())
        && model.tensors.is_empty()
    {
        model.tensors.clone_from(&opened.tensors);
        model.buffers.clone_from(&opened.buffers);
        model.frozen.clone_from(&opened.frozen);
    }
    spec.for_workers()
}

impl ApprovalState {
    /// Returns the one-word name that commands print for this state.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "offered",
            Self::Pending => "pending",
            Self::Accepted => "accepted",
            Self::Refused => "refused",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "name='r'\nrounds=2\nmodel={kind='linear'}\n[data]\nname='ward'\n";
    const CUSTOM: &str = "name='r'\nrounds=2\n[model]\nkind='external'\nname='cnn'\n";

    fn spec(text: &str) -> RunSpec {
        RunSpec::from_toml(text).unwrap()
    }

    fn schema(label: &str) -> String {
        format!(
            "[data.schema]\nversion=1\nkind='table'\nlabel={{name='{label}',kind='yes-no'}}\n\
             columns=[{{name='smoker',kind='yes-no'}}]\n"
        )
    }

    #[test]
    fn only_fields_set_by_the_coordinator_may_differ() {
        let measured = format!("{TABLE}{}", schema("ill"));
        let opened = format!("{CUSTOM}tensors=[['w',[3]]]\n");
        let private = format!(
            "{TABLE}[local]\nsteps=2\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
             clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={{kind='poisson',rate=0.1}}\n"
        );
        for (agreed, current, is_covered) in [
            (TABLE, TABLE, true),
            (TABLE, &measured, true),
            (&format!("{TABLE}predicts='classes'\n[history]\nevery=1\n"), &measured, true),
            (CUSTOM, &opened, true),
            (&measured, TABLE, false),
            (&measured, &format!("{TABLE}{}", schema("hiv")), false),
            (&format!("{TABLE}predicts='classes'\n"), TABLE, false),
            (TABLE, &measured.replace("rounds=2", "rounds=3"), false),
            (TABLE, &TABLE.replace("ward", "staff"), false),
            (TABLE, &format!("{TABLE}[evaluation]\nfederated=false\n"), false),
            (&private, &format!("{private}{}", schema("ill")), false),
            (&private, TABLE, false),
            (&opened, CUSTOM, false),
            (&opened, &opened.replace("[3]", "[4]"), false),
            (CUSTOM, &format!("{opened}options={{width=8}}\n"), false),
        ] {
            assert_eq!(covers(&spec(agreed), &spec(current)), is_covered, "{agreed}\n{current}");
        }
        assert_eq!(signed_form(&spec(&opened)), spec(CUSTOM));
    }
}
