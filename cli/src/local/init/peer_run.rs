//! `starling init run --mode decentralised`: turns a coordinator's run file into one for peers.
//!
//! Only the keys about who takes part change. The peers sum exactly, so the other defaults give the same model.

use super::{SharedArgs, flag, inspect::Inspection, path_argument};
use causes::CommandError;
use std::path::Path;

/// Where the sites' updates are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Mode {
    /// A coordinator adds up the updates
    Federated,
    /// The sites add them up among themselves
    #[value(alias = "decentralized")]
    Decentralised,
}

/// Returns the number of peers, or `None` for a run with a coordinator. `sites` is the value of `--sites`.
pub(super) fn count(
    mode: Mode,
    needs_coordinator: bool,
    sites: u16,
    shared: &SharedArgs,
    data: &Inspection,
) -> Result<Option<usize>, CommandError> {
    if mode == Mode::Federated {
        return Ok(None);
    }
    if needs_coordinator {
        return Err(CommandError::usage(
            "--secure and --model trees need a coordinator; leave out those flags, or --mode decentralised",
        ));
    }
    match usize::from(sites).max(if shared.data.is_dir() { data.sites } else { 1 }) {
        1 => Err(CommandError::usage(
            "--mode decentralised needs the number of peers; give --sites N, or a folder with the data of each site",
        )),
        peers => Ok(Some(peers)),
    }
}

/// Rewrites a generated run file for this number of peers, if there is one.
pub(super) fn for_peers(text: String, peers: Option<usize>) -> String {
    let Some(peers) = peers else { return text };
    let rewrite = |line: &str| match line.split([' ', '\n']).next() {
        // A declared column may have any name.
        _ if line.contains(" = {") => line.to_owned(),
        Some("prefer_secure") => "mode = \"decentralised\"\n".to_owned(),
        Some("federated") => {
            "share_scores = true  # the sites see each other's scores during the run\n".to_owned()
        }
        Some("[cohort]") => format!(
            "[topology]\nkind = \"full\"  # any two sites may exchange sums\n\
             nodes = {peers}  # the run starts when this many sites have met\n\n[cohort]\n"
        ),
        Some("min_workers") => {
            format!(
                "min_updates = {}  # the quorum: the run pauses while it has fewer sites\n",
                peers / 2 + 1
            )
        }
        Some("require_all" | "central" | "share_result") => String::new(),
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(rewrite).collect()
}

/// Returns the commands with which each site joins.
pub(super) fn next_steps(
    out: &Path,
    shared: &SharedArgs,
    data: &Inspection,
    preset: &str,
) -> [(&'static str, String); 2] {
    let reading: String = shared.reading.as_given().iter().map(|option| flag("read", option)).collect();
    let init = format!(
        "starling peer init --run {} --name SITE --address HOST:7079{}{reading} --preset {preset}",
        path_argument(out),
        flag("data", &format!("{}=FILE", data.name))
    );
    [
        ("Pass the file from site to site; each adds itself", init),
        (
            "Give every site the complete file, and start its peer",
            "starling peer --config peer.toml".to_owned(),
        ),
    ]
}
