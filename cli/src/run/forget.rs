//! `starling run unlearn`: unlearns a worker by retraining the run without it. The command first shows the
//! plan, including what retraining cannot undo.

use super::watch;
use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use proto::v1::{ForgetWorkerRequest, Retraining};
use serde_json::{Value, json};
use std::io::{BufRead, IsTerminal, Write};

/// Maximum number of workers listed by name.
const NAMED: usize = 20;

/// Arguments of `starling run unlearn`.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "the fields are command-line flags")]
pub(super) struct ForgetArgs {
    /// Run ID, or the run's name if it is unique
    #[arg(value_name = "ID")]
    run: String,
    /// Worker whose updates are removed from the model; it does not have to be connected
    #[arg(long, value_name = "NAME")]
    worker: String,
    /// Skips the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Shows the plan without changing anything
    #[arg(long, conflicts_with_all = ["yes", "watch"])]
    dry_run: bool,
    /// Keeps the old run's models; their difference from the new ones can reveal the worker's data
    #[arg(long)]
    keep: bool,
    /// Follows the new run until it ends
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Shows the plan, asks for confirmation and starts retraining.
pub(super) async fn forget(args: &ForgetArgs) -> Result<(), CommandError> {
    let remote = &args.remote;
    let asks = !args.yes && !args.dry_run;
    if asks && (remote.json || !std::io::stdin().is_terminal()) {
        return Err(CommandError::usage(
            "cannot ask for confirmation here; give --yes, or --dry-run to see what would happen",
        ));
    }
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let request = |dry_run| ForgetWorkerRequest {
        run: args.run.clone(),
        worker: args.worker.clone(),
        dry_run,
        keep: args.keep,
    };
    if !args.yes {
        let retraining = operator.forget(request(true)).await?;
        output::line(if remote.json {
            as_json(&retraining).to_string()
        } else {
            as_text(&retraining, args.keep)
        })?;
        if args.dry_run {
            return Ok(());
        }
        if !confirmed()? {
            return Err(CommandError::new(FailureCode::Failed, "nothing was changed"));
        }
    }
    let retraining = operator.forget(request(false)).await?;
    if remote.json {
        output::line(as_json(&retraining))?;
    } else if args.yes {
        output::line(as_text(&retraining, args.keep))?;
    }
    let new = retraining.replacement.unwrap_or_default().id;
    if !remote.json {
        output::line(format!("submitted {new}"))?;
    }
    if args.watch {
        watch::watch(&new, 0, remote, crate::terminal::summary::StrictArgs::default()).await
    } else {
        Ok(())
    }
}

/// Asks for confirmation. The default is no.
fn confirmed() -> Result<bool, CommandError> {
    let mut out = std::io::stderr();
    write!(out, "Continue? [y/N] ").and_then(|()| out.flush()).map_err(CommandError::internal)?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer).map_err(CommandError::internal)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

fn as_json(retraining: &Retraining) -> Value {
    json!({
        "run": retraining.run,
        "worker": retraining.worker,
        "first_counted": retraining.first_counted,
        "last_counted": retraining.last_counted,
        "from_round": retraining.from_round,
        "rounds": retraining.rounds,
        "others": retraining.others,
        "workers": retraining.workers,
        "absent": retraining.absent,
        "deleted": retraining.deleted,
        "remains": retraining.remains,
        "promised_epsilon": retraining.promised_epsilon,
        "epsilon": retraining.epsilon,
        "replacement": retraining.replacement.as_ref().map(describe::run_json),
    })
}

/// Joins worker names into a list, truncating long lists.
fn named(workers: &[String]) -> String {
    let names = workers.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", ");
    match workers.len().saturating_sub(NAMED) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

fn as_text(retraining: &Retraining, keep: bool) -> String {
    let Retraining { run, worker, from_round, rounds, others, .. } = retraining;
    let mut lines = Vec::new();
    if let Some(guaranteed_epsilon) = retraining.promised_epsilon {
        lines.push(format!(
            "{run} guarantees ε = {guaranteed_epsilon:.2} for each client: its model reveals little more about \
             {worker} than if it had \
             not taken part."
        ));
    }
    if let Some((first, last)) = retraining.first_counted.zip(retraining.last_counted) {
        lines.push(format!("{worker} contributed to {run} from round {first} to round {last}."));
    }
    let start = match from_round {
        0 => "from the start".to_owned(),
        round => format!("from the state before round {round}, the latest checkpoint without that worker"),
    };
    let again = rounds - from_round;
    lines.push(format!(
        "{again} of {rounds} rounds will be retrained {start}, with the other workers ({others} so far). \
         This ends {run}."
    ));
    if !retraining.workers.is_empty() {
        let timeout_s = retraining.patience_s;
        let names = named(&retraining.workers);
        lines.push(format!("The first round waits up to {timeout_s} s for all of them: {names}."));
    }
    if !retraining.absent.is_empty() {
        lines.push(format!(
            "Not connected: {}. Let them connect first, or the new model will differ from one trained \
             without {worker} from the start.",
            named(&retraining.absent)
        ));
    }
    if let Some(epsilon) = retraining.epsilon {
        lines.push(format!("Retraining adds ε = {epsilon:.2} to the privacy ledger."));
    }
    lines.push(if keep {
        format!("The models of {run} are kept.")
    } else {
        let vectors = match retraining.deleted.len() {
            1 => "the one vector".to_owned(),
            several => format!("the {several} vectors"),
        };
        format!("After retraining, {vectors} of {run} that {worker} may have influenced will be deleted.")
    });
    lines.push(format!("Information about {worker} may remain in:"));
    lines.extend(retraining.remains.iter().map(|what| format!("  - {what}")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told() -> Retraining {
        Retraining {
            run: "heart-1".into(),
            worker: "site-3".into(),
            first_counted: Some(14),
            last_counted: Some(61),
            from_round: 10,
            rounds: 80,
            others: 6,
            deleted: vec!["0a".into()],
            workers: vec!["site-1".into(), "site-2".into()],
            absent: vec!["site-2".into()],
            patience_s: 600,
            remains: vec!["backups of the coordinator".into()],
            ..Retraining::default()
        }
    }

    #[test]
    fn the_unlearning_summary_lists_what_is_retrained_and_what_is_kept() {
        let text = as_text(&told(), false);
        for want in [
            "from round 14 to round 61",
            "70 of 80 rounds",
            "before round 10",
            "the one vector of heart-1",
            "- backups of",
        ] {
            assert!(text.contains(want), "{want}: {text}");
        }
        assert!(text.contains("up to 600 s for all of them: site-1, site-2."), "{text}");
        assert!(text.contains("Not connected: site-2. Let") && text.ends_with("backups of the coordinator"));
        assert!(!text.to_lowercase().contains("forgot"), "what was done is said: {text}");
        let private = Retraining {
            first_counted: None,
            from_round: 0,
            promised_epsilon: Some(2.0),
            epsilon: Some(1.7),
            ..told()
        };
        let text = as_text(&private, true);
        for want in ["guarantees ε = 2.00", "80 of 80 rounds", "from the start", "adds ε = 1.70", "are kept"]
        {
            assert!(text.contains(want), "{want}: {text}");
        }
    }

    #[test]
    fn the_unlearning_plan_prints_as_one_json_object() {
        let json = as_json(&told());
        assert_eq!((json["from_round"].as_u64(), json["replacement"].is_null()), (Some(10), true));
        assert_eq!(json["deleted"], json!(["0a"]));
    }
}
