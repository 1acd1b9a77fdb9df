//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::history::MetricsHistory;

    #[doc(hidden)]
    #[deprecated(note = "use `MetricsHistory`")]
    pub type History = MetricsHistory;
}

pub(crate) mod in_events {
    use crate::events::mean_auc;

    #[doc(hidden)]
    #[deprecated(note = "use `mean_auc`")]
    pub fn mean_area(areas: &[Option<f64>]) -> Option<f64> {
        mean_auc(areas)
    }
}

pub(crate) mod in_html {
    use crate::html::error_page;

    #[doc(hidden)]
    #[deprecated(note = "use `error_page`")]
    pub fn wrong(title: &str, why: &str) -> String {
        error_page(title, why)
    }
}

pub(crate) mod in_http {
    use crate::{http::peers_router, peers::PeersView};
    use axum::Router;
    use tokio::sync::watch;

    #[doc(hidden)]
    #[deprecated(note = "use `AccessPolicy`")]
    pub use crate::http::AccessPolicy as Door;

    #[doc(hidden)]
    #[deprecated(note = "use `OpenAccess`")]
    pub use crate::http::OpenAccess as Open;

    #[doc(hidden)]
    #[deprecated(note = "use `OpenAccessWithTimeout`")]
    pub use crate::http::OpenAccessWithTimeout as Unhurried;

    #[doc(hidden)]
    #[deprecated(note = "use `peers_router`")]
    pub fn of_peers(seen: watch::Receiver<PeersView>) -> Router {
        peers_router(seen)
    }
}

pub(crate) mod in_metrics {
    use crate::{
        metrics::{MetricSeries, encode_coordinator, encode_worker},
        view::{CoordinatorView, OperationalMetrics, RunView, WorkerView},
    };

    #[doc(hidden)]
    #[deprecated(note = "use `MetricKind`")]
    pub use crate::metrics::MetricKind as Kind;

    #[doc(hidden)]
    #[deprecated(note = "use `MetricSeries`")]
    pub type Series = MetricSeries;

    #[doc(hidden)]
    #[deprecated(note = "use `encode_coordinator`")]
    pub fn of_site(site: &CoordinatorView, operation: &OperationalMetrics, runs: &[RunView]) -> String {
        encode_coordinator(site, operation, runs)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `encode_worker`")]
    pub fn of_worker(worker: &WorkerView) -> String {
        encode_worker(worker)
    }
}

pub(crate) mod in_peers {
    use crate::peers::{PeerReport, PeerStatus, PeersView};

    #[doc(hidden)]
    #[deprecated(note = "use `PeerLiveness`")]
    pub use crate::peers::PeerLiveness as State;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerStatus`")]
    pub type Peer = PeerStatus;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerReport`")]
    pub type Said = PeerReport;

    #[doc(hidden)]
    #[deprecated(note = "use `PeersView`")]
    pub type Peers = PeersView;
}

pub(crate) mod in_plot {
    use crate::plot::{PlotError, PlotPoint, svg_from_points};

    #[doc(hidden)]
    #[deprecated(note = "use `PlotPoint`")]
    pub type Point = PlotPoint;

    #[doc(hidden)]
    #[deprecated(note = "use `svg_from_points`")]
    pub fn of_points(title: &str, points: &[PlotPoint]) -> Result<String, PlotError> {
        svg_from_points(title, points)
    }
}

pub(crate) mod in_process {
    use crate::process::ResourceUsage;

    #[doc(hidden)]
    #[deprecated(note = "use `ResourceUsage`")]
    pub type Usage = ResourceUsage;
}

pub(crate) mod in_table {
    use crate::table::pluralise;

    #[doc(hidden)]
    #[deprecated(note = "use `pluralise`")]
    pub fn things(number: usize, what: &str) -> String {
        pluralise(number, what)
    }
}

pub(crate) mod in_view {
    use crate::{
        MetricsHistory,
        view::{
            CertificateExpiry, CohortView, CoordinatorView, ListPage, LogEntry, OperationalMetrics,
            PrivacyView, RunDetailView, RunView, WorkerCounts, WorkerListView, WorkerView,
        },
    };

    #[doc(hidden)]
    #[deprecated(note = "use `CoordinatorView`")]
    pub type Site = CoordinatorView;

    #[doc(hidden)]
    #[deprecated(note = "use `OperationalMetrics`")]
    pub type Operation = OperationalMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `CertificateExpiry`")]
    pub type Certificate = CertificateExpiry;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerView`")]
    pub type Worker = WorkerView;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerCounts`")]
    pub type Census = WorkerCounts;

    #[doc(hidden)]
    #[deprecated(note = "use `RunView`")]
    pub type Run = RunView;

    #[doc(hidden)]
    #[deprecated(note = "use `CohortView`")]
    pub type Cohort = CohortView;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyView`")]
    pub type Privacy = PrivacyView;

    #[doc(hidden)]
    #[deprecated(note = "use `LogEntry`")]
    pub type Line = LogEntry;

    #[doc(hidden)]
    #[deprecated(note = "use `RunDetailView`")]
    pub type Detail = RunDetailView;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerListView`")]
    pub type Workers = WorkerListView;

    impl<T> ListPage<T> {
        #[doc(hidden)]
        #[deprecated(note = "use `new`")]
        pub fn of(all: Vec<T>, page: usize, size: usize) -> Self {
            Self::new(all, page, size)
        }
    }

    impl RunView {
        #[doc(hidden)]
        #[deprecated(note = "use `copy_history`")]
        pub fn remember(&mut self, history: &MetricsHistory) {
            Self::copy_history(self, history);
        }
    }
}
