//! Which jobs a run file calls for. The owner's consent to a run covers only those.

use crate::message::CoordinatorCommand;
use spec::RunSpec;

/// Returns whether the run file allows the coordinator to request scores from workers.
pub(crate) fn asks_for_scores(spec: &RunSpec) -> bool {
    spec.evaluation.federated && spec.evaluation.every > 0
}

/// Returns whether the run file allows the coordinator to request initial weights from a worker.
pub(crate) fn asks_for_weights(spec: &RunSpec) -> bool {
    spec.external().is_some_and(|model| model.tensors.is_empty())
}

fn asks_for_statistics(spec: &RunSpec) -> bool {
    spec.asks_for_schema() || spec::survey::is_pending(spec)
}

/// Returns a refusal if the job's own run file does not call for the job. Such a job would release something
/// that the owner was not shown and the submitter did not sign.
pub fn unplanned_job(command: &CoordinatorCommand) -> Option<CoordinatorCommand> {
    let (run, round, what) = match command {
        CoordinatorCommand::Assign(job) if job.round >= job.spec.rounds => {
            (&job.run, job.round, "this round")
        }
        CoordinatorCommand::Evaluate(job) if !asks_for_scores(&job.spec) || job.round >= job.spec.rounds => {
            (&job.run, job.round, "this evaluation")
        }
        CoordinatorCommand::Open(job) if !asks_for_statistics(&job.spec) && !asks_for_weights(&job.spec) => {
            (&job.run, 0, "statistics or initial weights")
        }
        _ => return None,
    };
    let detail =
        format!("the run file does not call for {what}, so the owner's consent does not cover the job");
    Some(CoordinatorCommand::Unusable { run: run.clone(), round, detail })
}
