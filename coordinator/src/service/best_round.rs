//! Checks that a run can select a best round, and finds that round's model.

use crate::{
    ModelHost, fleet::RunHandle, run::status::missing_metrics::allows_federated_evaluation, store::RunRecord,
};
use proto::{
    event::BestRound,
    v1::{self, ErrorCode},
};
use spec::{RunSpec, pretrained::is_pretrained};
use tonic::Status;

/// Rejects a run whose best round depends on a held-out set that the coordinator does not have.
pub(super) fn check(spec: &RunSpec, host: &dyn ModelHost) -> Result<(), Status> {
    if !spec.is_evaluated_centrally() || host.can_evaluate(spec) {
        return Ok(());
    }
    let out_of_reach = match (spec.external(), spec.provider()) {
        (Some(_), _) if is_pretrained(spec) => Some("cannot run a pretrained model"),
        (Some(_), _) => Some("cannot run a custom model"),
        (None, Some(_)) => Some("does not query model providers"),
        (None, None) => None,
    };
    if let Some(why) = out_of_reach {
        let metric = "`metric = \"train_loss\"`, which needs no held-out data";
        let instead = if allows_federated_evaluation(spec) {
            "let workers evaluate (`federated = true`), or use "
        } else {
            "use "
        };
        return Err(super::submit::invalid_key(
            "evaluation.best",
            format!("the coordinator {why}; {instead}{metric}"),
        ));
    }
    let data = &spec.data.name;
    let instead =
        if allows_federated_evaluation(spec) { ", or let workers evaluate (`federated = true`)" } else { "" };
    Err(super::submit::invalid_key(
        "evaluation.best",
        format!(
            "the coordinator has no held-out set for `{data}`; add [data.{data}] to its \
         configuration{instead}"
        ),
    ))
}

/// Returns the best round, and the run's record as it was after that round. `record` comes from the store and
/// may lag slightly behind the actor.
pub(super) fn record_at_best_round(
    run: &RunHandle,
    record: &RunRecord,
) -> Result<(RunRecord, v1::BestRound), Status> {
    let id = &record.id;
    let Some(criterion) = &record.spec.evaluation.best else {
        return Err(ErrorCode::NotFound.status(format!(
            "run `{id}` does not select a best round; set `best` under `[evaluation]` in its run file"
        )));
    };
    let known = run.summary.borrow().best.clone();
    let stored = record.selected.selection.best().map(|found| {
        let BestRound { round, metric, value } = BestRound::new(criterion, found);
        v1::BestRound { round, metric, value }
    });
    let mut kept =
        known.into_iter().chain(stored).filter_map(|best| Some((record.as_of_round(best.round)?, best)));
    kept.next().ok_or_else(|| {
        let metric = &criterion.metric;
        ErrorCode::State
            .status(format!("run `{id}` has no best round yet: no evaluation gave a value of `{metric}`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        EvaluationTotals, HostError, HostedModel, run::status::missing_metrics::no_evaluation_warning,
    };

    /// A host that has the held-out sets of either all datasets or none.
    struct Data(bool);

    impl ModelHost for Data {
        fn open(&self, _: &RunSpec) -> Result<HostedModel, HostError> {
            Err(HostError::Data("there is none".into()))
        }

        fn can_evaluate(&self, _: &RunSpec) -> bool {
            self.0
        }

        fn evaluate(&self, _: &RunSpec, _: &[f32]) -> Result<Option<EvaluationTotals>, HostError> {
            Ok(None)
        }
    }

    #[test]
    fn submitting_a_run_without_evaluation_data_gives_a_warning() {
        let warning_for = |has_data: bool, keys: &str| {
            let text = format!(
                "name='r'\nrounds=9\nmodel={{kind='linear'}}\ndata={{name='ward',partition.kind='iid'}}\n{keys}"
            );
            no_evaluation_warning(&RunSpec::from_toml(&text).unwrap(), &Data(has_data))
        };
        let note = warning_for(false, "").unwrap();
        assert!(note.contains("no held-out set for `ward`") && note.contains("`federated = true`"), "{note}");
        assert_eq!(warning_for(true, ""), None);
        for decided in ["federated=true", "central=false", "every=0"] {
            assert_eq!(warning_for(false, &format!("[evaluation]\n{decided}\n")), None, "{decided}");
        }
        let masked = warning_for(false, "[secure]\n").unwrap();
        assert!(masked.contains("[data.ward]") && masked.contains("federated"), "{masked}");
    }

    #[test]
    fn coordinator_data_cannot_evaluate_a_black_box_model() {
        let spec = |keys: &str| {
            let text = "name='r'\nrounds=9\n[data]\nname='d'\n[model]\nkind='black-box'\nprovider='ward'\nclasses=9\n\
                prompt={kind='frame'}\n[local]\nsteps=1\n[local.estimate]\n";
            RunSpec::from_toml(&format!("{text}{keys}")).unwrap()
        };
        let note = no_evaluation_warning(&spec(""), &Data(false)).unwrap();
        assert!(
            note.contains("does not query model providers") && note.contains("`federated = true`"),
            "{note}"
        );
        let refused = check(&spec("[evaluation]\nbest='accuracy'\n"), &Data(false)).unwrap_err();
        assert!(
            refused.message().contains("does not query model providers; let workers evaluate"),
            "{refused}"
        );
    }
}
