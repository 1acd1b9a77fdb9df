//! `starling audit`: prints the audit log and verifies its hash chain. Each entry contains the digest of the
//! previous one.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    runtime::lifecycle,
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use coordinator::access::audit::{AuditRecord, digest};
use proto::v1::AuditEntry;
use serde_json::{Value, json};

/// Prints the audit log and verifies its hash chain.
///
/// JSON fields (one object per entry): sequence, time_ms, who, address, action, subject, outcome, previous,
/// digest.
#[derive(Debug, clap::Args)]
pub(crate) struct AuditArgs {
    /// Sequence number of the first entry to print
    #[arg(long, value_name = "SEQUENCE", default_value_t = 0)]
    from: u64,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Runs `starling audit`.
pub(crate) fn main(args: &AuditArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(async {
        let mut operator = OperatorConnection::connect(&args.remote.target).await?;
        let mut entries = operator.audit(args.from).await?;
        let mut before: Option<AuditEntry> = None;
        while let Some(entry) = entries.message().await.map_err(|status| operator.failure(&status))? {
            verify_entry(before.as_ref(), &entry, args.from)?;
            output::line(if args.remote.json { as_json(&entry).to_string() } else { as_text(&entry) })?;
            before = Some(entry);
        }
        Ok(())
    })
}

/// Verifies that `entry` is unmodified and directly follows `before`.
fn verify_entry(before: Option<&AuditEntry>, entry: &AuditEntry, from: u64) -> Result<(), CommandError> {
    let damaged = |why: &str| {
        let text = format!("audit log, entry {}: {why}; the store has been modified", entry.sequence);
        Err(CommandError::new(FailureCode::Data, text))
    };
    let expected = before.map_or(from, |before| before.sequence + 1);
    if entry.sequence != expected {
        return damaged(&format!("expected entry {expected}"));
    }
    let Ok(parsed) = serde_json::from_str::<AuditRecord>(&entry.body) else {
        return damaged("it cannot be read");
    };
    if digest(&entry.body) != entry.digest || before.is_some_and(|before| parsed.previous != before.digest) {
        return damaged("its digest does not match the hash chain");
    }
    Ok(())
}

fn as_json(entry: &AuditEntry) -> Value {
    let mut all = match serde_json::from_str(&entry.body) {
        Ok(Value::Object(map)) => map,
        _ => serde_json::Map::new(),
    };
    if let Some(action) = all.remove("exact_action") {
        all.insert("action".into(), action);
    }
    all.insert("sequence".into(), entry.sequence.into());
    all.insert("digest".into(), json!(entry.digest));
    Value::Object(all)
}

fn as_text(entry: &AuditEntry) -> String {
    let Ok(parsed) = serde_json::from_str::<AuditRecord>(&entry.body) else { return entry.body.clone() };
    let action = as_json(entry)["action"].take();
    format!(
        "{:>6}  {}  {:<24} {:<14} {}  {}{}",
        entry.sequence,
        table::instant(parsed.time_ms / 1_000),
        parsed.who,
        action.as_str().unwrap_or_default(),
        parsed.subject,
        parsed.outcome,
        if parsed.address.is_empty() { String::new() } else { format!("  from {}", parsed.address) },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(sequence: u64, previous: &str) -> AuditEntry {
        let body = json!({
            "time_ms": 1_000, "who": "operator anna", "address": "127.0.0.1:1", "action": "revoked",
            "subject": "worker w", "outcome": "ok", "previous": previous,
        })
        .to_string();
        AuditEntry { sequence, digest: digest(&body), body }
    }

    #[test]
    fn a_changed_or_missing_line_is_found() {
        let first = entry(0, "");
        let second = entry(1, &first.digest);
        verify_entry(None, &first, 0).unwrap();
        verify_entry(Some(&first), &second, 0).unwrap();
        let changed = AuditEntry { body: second.body.replace("anna", "bert"), ..second.clone() };
        let forged = AuditEntry { digest: digest(&changed.body), ..changed.clone() };
        for (before, bad) in [
            (Some(&first), &changed),
            (Some(&forged), &entry(2, &second.digest)),
            (Some(&first), &entry(2, &first.digest)),
            (None, &AuditEntry { body: "x".into(), digest: digest("x"), sequence: 0 }),
        ] {
            let failure = verify_entry(before, bad, 0).unwrap_err();
            assert_eq!(failure.code, FailureCode::Data);
            assert!(failure.message.contains("audit log"), "{failure}");
        }
        assert!(as_text(&second).contains("operator anna") && as_text(&second).contains("worker w"));
        assert_eq!(as_json(&second)["sequence"], 1);
    }
}
