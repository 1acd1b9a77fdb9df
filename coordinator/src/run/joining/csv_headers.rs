//! Keeps a run without a schema from mixing CSV files whose columns differ.

use crate::{
    aggregation::shared_run::SharedRun,
    run::{RunContext, lifecycle::persistence::write_durably},
    store::{RunRecord, csv_headers},
};
use proto::{alert::AlertKind, csv_header, v1::RunAlert};
use std::{collections::BTreeMap, sync::Arc};

/// Why a worker's header is refused.
pub(super) enum HeaderConflict {
    /// The model was trained on other columns, so this worker is shut out.
    Worker(String),
    /// It is not known which site is right, so the run fails.
    Run(String),
}

/// The header digests of a run and of the workers that have joined it.
#[derive(Debug, Default)]
pub(crate) struct CsvHeaders {
    workers: BTreeMap<String, u64>,
    /// The header of the first round. Runs that an earlier release started have none.
    stored: Option<u64>,
}

fn parse(digest: Option<String>) -> Option<u64> {
    u64::from_str_radix(&digest?, 16).ok()
}

impl CsvHeaders {
    /// Registers the header of a joining worker. Fails if it differs from that of the others.
    pub(super) async fn claim(
        &mut self,
        parts: &RunContext,
        shared: &SharedRun,
        record: &RunRecord,
        worker: &str,
    ) -> Result<(), HeaderConflict> {
        let dataset = &record.spec.data.name;
        let applies =
            record.has_model() && !record.has_ended() && csv_header::reads_by_position(&record.spec);
        let Some(digest) = parse(parts.fleet.csv_header(worker, dataset)).filter(|_| applies) else {
            return Ok(());
        };
        if record.round > 0 && self.stored.is_none() {
            self.stored = csv_headers::load(&parts.store, &record.id).map_err(|error| {
                HeaderConflict::Worker(format!(
                    "its columns could not be compared ({error}); restart the worker"
                ))
            })?;
        }
        if record.round > 0 && self.stored.is_some_and(|stored| stored != digest) {
            return Err(HeaderConflict::Worker(format!(
                "the columns of `{dataset}` differ in name or order from those that the model was trained on; give the \
                 file that header, or submit a run with `[data.schema]`"
            )));
        }
        // The registered headers are all equal, so one comparison suffices.
        if let Some((other, theirs)) = self.workers.iter().find(|(other, _)| *other != worker)
            && *theirs != digest
        {
            let reason = csv_header::mismatch(dataset, other, worker);
            if record.round > 0 && !record.members.contains(worker) {
                return Err(HeaderConflict::Worker(reason));
            }
            // The run can then be resumed after a repair.
            self.workers.clear();
            return Err(HeaderConflict::Run(format!(
                "{reason}. Workers need a few seconds to report a changed file"
            )));
        }
        self.workers.insert(worker.to_owned(), digest);
        if record.round == 0 && self.stored.replace(digest) != Some(digest) {
            let (store, run) = (Arc::clone(&parts.store), record.id.clone());
            write_durably(parts, shared, move || csv_headers::save(&store, &run, digest)).await;
        }
        Ok(())
    }

    /// Warns if the coordinator's held-out file has other columns than the sites' files.
    pub(crate) fn held_out_alert(&self, parts: &RunContext, record: &RunRecord) -> Option<RunAlert> {
        let sites = self.workers.values().next().filter(|_| csv_header::reads_by_position(&record.spec))?;
        (*sites != parse(parts.host.csv_header(&record.spec))?).then(|| {
            let detail = format!(
                "the central metrics may be wrong, because the columns of the coordinator's `{}` differ in name or \
                 order from those of the sites",
                record.spec.data.name
            );
            let remedy = "give its file the same header and restart it, or add `[data.schema]` to the run file";
            RunAlert::new(AlertKind::DataMismatch, "", detail, remedy)
        })
    }
}
