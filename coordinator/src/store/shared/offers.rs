//! The host names and data sets that a leader publishes, and what a standby lacks to serve in its place.
//!
//! Such an obstacle makes a standby unready, but does not forbid a takeover. A coordinator that lacks a name or a data set
//! serves more than none, and a name could otherwise never be removed.

use super::connection::failure;
use crate::{
    Config, ModelHost,
    store::{StoreError, encode},
    system::disk::check_writable,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, net::IpAddr, path::Path};
use tokio_postgres::Client;

/// The kind of the record with the leader's epoch and [`Offers`].
const KIND: &str = "leader-offers";

/// Why a coordinator would serve only in part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Obstacle {
    /// Names no host, data set or file, because health checks are anonymous.
    pub(crate) summary: &'static str,
    pub(crate) detail: String,
}

/// The result of the latest check of this machine's disk and data sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LocalState {
    Unchecked,
    Working,
    Faulty(Obstacle),
}

impl LocalState {
    /// Runs the checks that `doctor` also runs. This blocks while a data set is read.
    pub(crate) fn check(folder: &Path, host: &dyn ModelHost) -> Self {
        if let Err(error) = check_writable(folder) {
            let detail = format!(
                "`data_dir` {} cannot be written to ({error}); make room, or repair the disk",
                folder.display()
            );
            return Self::Faulty(Obstacle { summary: "its cache disk is full or not writable", detail });
        }
        let unreadable = host.data_sets().iter().find_map(|name| host.check_data_set(name).err());
        unreadable.map_or(Self::Working, |error| {
            Self::Faulty(Obstacle {
                summary: "it cannot read one of its data sets",
                detail: error.to_string(),
            })
        })
    }

    /// Returns why the coordinator is not ready, for health checks.
    pub(super) fn summary(&self) -> Option<&'static str> {
        match self {
            Self::Unchecked => Some("it has not checked its disk and data sets yet"),
            Self::Working => None,
            Self::Faulty(obstacle) => Some(obstacle.summary),
        }
    }
}

/// What clients and runs may rely on a coordinator to have.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Offers {
    hosts: BTreeSet<String>,
    data_sets: BTreeSet<String>,
}

impl Offers {
    pub(super) fn new(config: &Config, data_sets: &[String]) -> Self {
        let normalise = |host: &String| {
            host.parse::<IpAddr>().map_or_else(|_| host.to_ascii_lowercase(), |ip| ip.to_string())
        };
        let hosts = config.tls.iter().flat_map(|tls| &tls.hosts).map(normalise).collect();
        Self { hosts, data_sets: data_sets.iter().cloned().collect() }
    }

    /// Records the offers of the leader with this epoch.
    pub(super) async fn publish(&self, client: &Client, epoch: i64) -> Result<(), tokio_postgres::Error> {
        let statement = "INSERT INTO records SELECT $1::text, '', '', $2::bytea FROM lease WHERE epoch = $3 FOR UPDATE \
            ON CONFLICT (kind, name, number) DO UPDATE SET value = excluded.value";
        client.execute(statement, &[&KIND, &encode(&(epoch, self)), &epoch]).await.map(drop)
    }

    /// Compares with the latest leader's offers. A leader of an earlier release has published none.
    pub(super) async fn compare_with_leader(&self, client: &Client) -> Result<Option<Obstacle>, StoreError> {
        let query = "SELECT value, epoch FROM records, lease WHERE kind = $1";
        let Some(row) = client.query_opt(query, &[&KIND]).await.map_err(failure)? else { return Ok(None) };
        let published = serde_json::from_slice::<(i64, Self)>(row.get(0)).ok();
        Ok(published
            .filter(|(epoch, _)| *epoch == row.get::<_, i64>(1))
            .and_then(|(_, leader)| self.lack(&leader)))
    }

    fn lack(&self, leader: &Self) -> Option<Obstacle> {
        let missing = |theirs: &BTreeSet<String>, own: &BTreeSet<String>, key: &str, summary| {
            let names: Vec<String> = theirs.difference(own).map(|name| format!("`{name}`")).collect();
            let detail = format!(
                "{key} lacks {}, which the leader has; copy that from the leader's configuration, or to remove it, stop \
                 the leader",
                names.join(", ")
            );
            (!names.is_empty()).then_some(Obstacle { summary, detail })
        };
        missing(&leader.hosts, &self.hosts, "`tls.hosts`", "it lacks a host name of the leader").or_else(
            || missing(&leader.data_sets, &self.data_sets, "[data]", "it lacks a data set of the leader"),
        )
    }
}
