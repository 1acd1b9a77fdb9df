//! Finds what keeps a peer's run from progressing. The status, the log and the health service all report this one result.

use super::{
    documents,
    final_model::RunResult,
    host::{PeerHost, listed},
    notices::{ContactState, Notice, Verdict},
    runs::{KnownRun, RunFile},
};
use platform::sync::lock;
use proto::v1::PeerDocumentKind;
use serde_json::Value;
use spec::{escape_control_characters, names::RunId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

const INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a blocker must last before it is logged. Shorter ones are normal while peers start.
const LOG_AFTER: Duration = Duration::from_secs(3);
/// Time for which a wait must last before it is logged. The status shows it after [`LOG_AFTER`].
const LONG_WAIT: Duration = Duration::from_secs(30);
/// Maximum number of differing keys in a message.
const KEYS_SHOWN: usize = 5;

#[derive(Debug, Clone, Default)]
pub(crate) struct Diagnosis {
    pub(crate) blockers: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// Keeps the diagnosis and the health status up to date, and logs each finding once.
pub(crate) async fn monitor(host: Arc<PeerHost>, is_healthy: watch::Sender<bool>) {
    let (mut run_files, mut waits) = (BTreeMap::new(), BTreeMap::new());
    // The time at which each finding is due to be logged, or `None` once it has been.
    let mut due: BTreeMap<String, Option<Instant>> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        fetch_other_run_files(&host, &mut run_files).await;
        let mut found = diagnose(&host, &run_files);
        found
            .blockers
            .iter_mut()
            .chain(&mut found.warnings)
            .for_each(|text| *text = escape_control_characters(text));
        let now = Instant::now();
        due.retain(|text, _| found.blockers.contains(text) || found.warnings.contains(text));
        for (texts, delay) in [(&found.blockers, LOG_AFTER), (&found.warnings, Duration::ZERO)] {
            for text in texts {
                if due.entry(text.clone()).or_insert(Some(now + delay)).take_if(|at| *at <= now).is_some() {
                    tracing::warn!("{text}");
                }
            }
        }
        // The network logs its own findings.
        let own = host.notices.own();
        if own.verdict(&own.current) != Some(&Verdict::Finished) {
            if own.progress.has_started { &mut found.warnings } else { &mut found.blockers }
                .extend(host.network.problems());
        }
        found.warnings.extend(host.network.warnings());
        found.warnings.extend(long_waits(&host, &mut waits));
        is_healthy.send_replace(found.blockers.is_empty());
        *lock(&host.diagnosis) = found;
    }
}

/// Returns the waits that have lasted long enough to be shown. `known` has the start of each, and whether it was logged.
fn long_waits(host: &PeerHost, known: &mut BTreeMap<String, (Instant, bool)>) -> Vec<String> {
    let mut waits: Vec<String> =
        host.active().iter().flat_map(|active| active.shared.view().waits.clone().into_values()).collect();
    known.retain(|text, _| waits.contains(text));
    waits.retain(|text| {
        let (since, is_logged) = known.entry(text.clone()).or_insert_with(|| (Instant::now(), false));
        if since.elapsed() > LONG_WAIT && !std::mem::replace(is_logged, true) {
            tracing::info!("{text}");
        }
        since.elapsed() > LOG_AFTER
    });
    waits
}

/// Fetches the run files of the peers that do not know this peer's run.
async fn fetch_other_run_files(host: &PeerHost, files: &mut BTreeMap<RunId, Value>) {
    let (current, others) = (host.notices.own().current, host.notices.others());
    files.retain(|id, _| others.values().any(|notice| notice.current == *id));
    for (name, notice) in others {
        if notice.current != current
            && notice.verdict(&current).is_none()
            && !files.contains_key(&notice.current)
        {
            let fetching =
                documents::fetch::<RunFile>(host, &name, &notice.current, PeerDocumentKind::RunFile);
            if let Ok(Ok(file)) = timeout(LOG_AFTER, fetching).await {
                files.insert(notice.current.clone(), serde_json::from_str(&file.spec).unwrap_or_default());
            }
        }
    }
}

fn diagnose(host: &PeerHost, run_files: &BTreeMap<RunId, Value>) -> Diagnosis {
    let own = host.notices.own();
    let mut found = Diagnosis { blockers: Vec::new(), warnings: proposals(host, &own) };
    found.blockers.extend(
        own.is_disk_full
            .then(|| "this peer's disk is full; it continues by itself once there is space".to_owned()),
    );
    let Some(run) = host.runs.get(&own.current) else { return found };
    found.blockers.extend(objection(None, &run.id, own.verdict(&run.id)));

    if let Some(active) = host.active() {
        let view = active.shared.view();
        found.blockers.extend(view.blockers.values().filter(|_| !view.is_decided).cloned());
        found.warnings.extend(view.warnings.values().cloned());
        found.warnings.extend(view.schema_notes());
    }
    if let Ok(Some(result)) = run.read::<RunResult>(RunResult::FILE) {
        found.warnings.extend(result.status_warnings(&run.spec, &host.name));
        return found;
    }
    let has_started = own.progress.has_started;
    let mut obstacles = Vec::new();
    if let Some(peers) = host.network.listed_peers().filter(|peers| !has_started && peers.len() < run.nodes())
    {
        obstacles.push(format!(
            "`topology.nodes` is {}, but this site's members file lists only {}; get the complete file",
            run.nodes(),
            listed(&peers)
        ));
    }
    for (name, state) in host.notices.states() {
        obstacles.extend(match state {
            ContactState::Known(notice) if notice.is_disk_full => Some(format!(
                "the disk of `{name}` is full; that peer continues once its owner has freed space"
            )),
            ContactState::Known(notice) => match (notice.verdict(&run.id), run_files.get(&notice.current)) {
                (None, Some(theirs)) => Some(other_run_file(&name, &run, &notice, theirs)),
                (Some(Verdict::Accepted | Verdict::Finished), _)
                    if notice.current != run.id && !has_started =>
                {
                    Some(format!("`{name}` is in the run {}", notice.current))
                }
                (verdict, _) => objection(Some(&name), &run.id, verdict),
            },
            ContactState::Unreachable => match host.notices.last_verdict(&name, &run.id) {
                Some(Verdict::Refused(why)) => {
                    Some(format!("`{name}` has stopped, and does not take part in run {}: {why}", run.id))
                }
                _ => None,
            },
            ContactState::OtherVersion(theirs) => {
                Some(proto::version::mismatch(&format!("peer `{name}`"), theirs, "this peer"))
            }
            ContactState::Unknown => None,
        });
    }
    if has_started { &mut found.warnings } else { &mut found.blockers }.extend(obstacles);
    found
}

/// Describes the proposals that wait for something.
fn proposals(host: &PeerHost, own: &Notice) -> Vec<String> {
    let others = host.notices.others();
    let mut notes = Vec::new();
    for (id, standing) in
        own.runs.iter().filter(|(id, standing)| **id != own.current && standing.verdict != Verdict::Finished)
    {
        let Some(run) = host.runs.get(id) else { continue };
        let Some(proposer) = &run.file.proposer else { continue };
        if others.values().any(|notice| notice.verdict(id) == Some(&Verdict::Finished)) {
            continue;
        }
        let mut waits: Vec<String> = objection(None, id, Some(&standing.verdict)).into_iter().collect();
        if waits.is_empty() {
            waits.extend(
                others.iter().filter_map(|(name, notice)| objection(Some(name), id, notice.verdict(id))),
            );
        }
        if waits.is_empty() {
            let approved =
                1 + others.values().filter(|notice| notice.verdict(id) == Some(&Verdict::Accepted)).count();
            waits.push(format!(
                "run {id} starts when the current run is over and `topology.nodes` = {} members have approved it; {approved} of those that can be reached have",
                run.nodes()
            ));
        }
        notes.extend(waits.iter().map(|wait| format!("proposal of `{proposer}`: {wait}")));
    }
    notes
}

/// Describes why the named site, or this one, does not take part in a run.
fn objection(name: Option<&str>, run: &RunId, verdict: Option<&Verdict>) -> Option<String> {
    Some(match (verdict?, name) {
        (Verdict::Pending, None) => {
            format!("run {run} waits for the approval of this site's owner; see `starling worker pending`")
        }
        (Verdict::Pending, Some(name)) => format!("run {run} waits for the approval of `{name}`"),
        (Verdict::Refused(why), None) => format!("this site does not take part in run {run}: {why}"),
        (Verdict::Refused(why), Some(name)) => format!("`{name}` does not take part in run {run}: {why}"),
        (Verdict::Accepted | Verdict::Finished, _) => return None,
    })
}

fn other_run_file(name: &str, run: &KnownRun, notice: &Notice, theirs: &Value) -> String {
    let mut keys = Vec::new();
    differences("", &serde_json::from_str(&run.file.spec).unwrap_or_default(), theirs, &mut keys);
    let more = if keys.len() > KEYS_SHOWN {
        format!(", and {} more keys differ", keys.len() - KEYS_SHOWN)
    } else {
        String::new()
    };
    keys.truncate(KEYS_SHOWN);
    let is_idle = notice.verdict(&notice.current) == Some(&Verdict::Finished);
    let remedy = if is_idle {
        "offer it this run with `starling peer propose`"
    } else {
        "give all peers the same file"
    };
    format!("`{name}` has another run file: {}{more}; {remedy}", keys.join(", "))
}

/// Describes each key below `path` whose value differs.
fn differences(path: &str, own: &Value, theirs: &Value, found: &mut Vec<String>) {
    let show = |value: &Value| match value {
        Value::Null => "unset".to_owned(),
        value if value.to_string().len() > 40 => format!("{:.40}…", value.to_string()),
        value => value.to_string(),
    };
    match (own, theirs) {
        _ if own == theirs => {}
        (Value::Object(here), Value::Object(there)) => {
            for key in here.keys().chain(there.keys()).collect::<BTreeSet<_>>() {
                differences(format!("{path}.{key}").trim_start_matches('.'), &own[key], &theirs[key], found);
            }
        }
        (Value::Array(here), Value::Array(there)) if here.len() == there.len() => {
            for (index, (own, theirs)) in here.iter().zip(there).enumerate() {
                differences(&format!("{path}[{index}]"), own, theirs, found);
            }
        }
        _ => found.push(format!("`{path}` is {} there and {} here", show(theirs), show(own))),
    }
}
