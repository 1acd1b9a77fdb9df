//! What workers offer, and running totals of it, so that one worker's connection does not visit all others.

use crate::store::holdings::Holdings;
use proto::v1;
use std::collections::BTreeMap;

/// The datasets, models and settings that a worker announced in its first message.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkerOffers {
    /// Names of the worker's datasets.
    pub(crate) datasets: Vec<String>,
    /// Custom models that the site owner provides.
    pub(crate) models: Vec<v1::ModelOffer>,
    pub(crate) settings: v1::SiteSettings,
    pub(crate) is_relayed: bool,
    /// False until the worker has connected to this process.
    pub(crate) is_announced: bool,
    /// Datasets that need a schema, for which the worker reports columns, classes and sums.
    pub(crate) described: Vec<String>,
    /// Datasets that the worker can describe in the same way if another worker's copy needs a schema.
    pub(crate) describable: Vec<String>,
    /// The worker's shard, if it has one.
    pub(crate) share: Option<v1::DataShard>,
}

/// The numbers of workers that hold a dataset.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HolderCounts {
    all: isize,
    needing_schema: isize,
    unable_to_describe: isize,
}

impl HolderCounts {
    /// Adds a worker that holds the dataset if `change` is 1, or removes it if `change` is -1.
    pub(crate) fn count(&mut self, dataset: &String, offers: &WorkerOffers, change: isize) {
        self.all += change;
        if offers.described.contains(dataset) {
            self.needing_schema += change;
        } else if !offers.describable.contains(dataset) {
            self.unable_to_describe += change;
        }
    }

    /// Returns whether a holder needs a schema and all can describe their data, or `None` if there is no holder.
    pub(crate) fn needs_negotiation(self) -> Option<bool> {
        (self.all > 0).then_some(self.needing_schema > 0 && self.unable_to_describe == 0)
    }
}

/// Totals over the connected workers.
#[derive(Debug, Default)]
pub(crate) struct OfferTotals {
    pub(crate) connected: usize,
    pub(crate) datasets: BTreeMap<String, HolderCounts>,
}

impl OfferTotals {
    /// Adds a session if `change` is 1, or removes it if `change` is -1.
    pub(crate) fn count(&mut self, offers: &WorkerOffers, change: isize) {
        self.connected = self.connected.saturating_add_signed(change);
        for dataset in &offers.datasets {
            let holders = self.datasets.entry(dataset.clone()).or_default();
            holders.count(dataset, offers, change);
            if holders.all == 0 {
                self.datasets.remove(dataset);
            }
        }
    }
}

impl WorkerOffers {
    pub(super) fn holdings(&self) -> Holdings {
        Holdings {
            datasets: self.datasets.clone(),
            models: self.models.iter().map(|model| model.name.clone()).collect(),
            code_data: self.settings.code_data.clone(),
            protocol: proto::version::PROTOCOL_VERSION,
            awaits_upgrade: false,
        }
    }
}

impl From<Holdings> for WorkerOffers {
    fn from(Holdings { datasets, models, code_data, .. }: Holdings) -> Self {
        let models =
            models.into_iter().map(|name| v1::ModelOffer { name, ..v1::ModelOffer::default() }).collect();
        // Releases before 0.2.0 stored a prefix.
        let code_data =
            code_data.iter().map(|name| name.trim_start_matches("code-data:").to_owned()).collect();
        let settings = v1::SiteSettings { code_data, ..v1::SiteSettings::default() };
        Self { datasets, models, settings, ..Self::default() }
    }
}
