//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::trainers::ParentProcess;

    #[doc(hidden)]
    #[deprecated(note = "use `custom_algorithms`")]
    pub use crate::custom_algorithms as rules;

    #[doc(hidden)]
    #[deprecated(note = "use `ParentProcess`")]
    pub type Parent = ParentProcess;

    pub use super::in_config::Share;
}

pub(crate) mod in_access {
    use crate::access::{CoordinatorRoute, Membership, RouteError};
    use identity::{CurrentCertificate, Dial, Fingerprint, IdentityBundle};
    use std::sync::Arc;

    #[doc(hidden)]
    #[deprecated(note = "use `CoordinatorRoute`")]
    pub type Route = CoordinatorRoute;

    impl CoordinatorRoute {
        #[doc(hidden)]
        #[deprecated(note = "use `with_certificate`")]
        pub fn known(
            url: &str,
            dial: Arc<dyn Dial>,
            bundle: &IdentityBundle,
        ) -> Result<(Self, Arc<CurrentCertificate>), RouteError> {
            Self::with_certificate(url, dial, bundle)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `for_enrolment`")]
        pub fn newcomer(url: &str, dial: Arc<dyn Dial>, authority: Fingerprint) -> Result<Self, RouteError> {
            Self::for_enrolment(url, dial, authority)
        }
    }

    impl Membership {
        #[doc(hidden)]
        #[deprecated(note = "use `renew_forever`")]
        pub async fn keep(self) {
            Self::renew_forever(self).await;
        }
    }
}

mod in_budget {
    use crate::{
        budget::{PrivacyBudgets, RunCost},
        ledger::LedgerError,
    };

    impl PrivacyBudgets {
        #[doc(hidden)]
        #[deprecated(note = "use `charge`")]
        pub fn pay(
            &mut self,
            cost: &RunCost,
            digest: &str,
            delta: f64,
            now: u64,
        ) -> Result<f64, LedgerError> {
            Self::charge(self, cost, digest, delta, now)
        }
    }
}

pub(crate) mod in_client_state {
    use crate::client_state::{
        AssignmentAction, ClientStateStore, DurableClientState, PendingUpload, StateError, StateOwner,
        UpdateMetadata,
    };
    use proto::{digest::Digest, names::RunId};

    #[doc(hidden)]
    #[deprecated(note = "use `StateOwner`")]
    pub type Owner = StateOwner;

    #[doc(hidden)]
    #[deprecated(note = "use `StateFileError`")]
    pub use crate::client_state::StateFileError as FileError;

    #[doc(hidden)]
    #[deprecated(note = "use `UpdateMetadata`")]
    pub type Facts = UpdateMetadata;

    #[doc(hidden)]
    #[deprecated(note = "use `PendingUpload`")]
    pub type Pending = PendingUpload;

    #[doc(hidden)]
    #[deprecated(note = "use `DurableClientState`")]
    pub type Durable = DurableClientState;

    #[doc(hidden)]
    #[deprecated(note = "use `AssignmentAction`")]
    pub use crate::client_state::AssignmentAction as Verdict;

    impl DurableClientState {
        #[doc(hidden)]
        #[deprecated(note = "use `on_round_committed`")]
        pub fn closed(&mut self, round: u64, included: bool) -> bool {
            Self::on_round_committed(self, round, included)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `on_assignment`")]
        pub fn assigned(
            &mut self,
            round: u64,
            basis: Digest,
            committed: Option<u64>,
            stateful: bool,
        ) -> AssignmentAction {
            Self::on_assignment(self, round, basis, committed, stateful)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `reset_shared_state`")]
        pub fn begin_anew(&mut self, basis: Digest) {
            Self::reset_shared_state(self, basis);
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ClientStateStore`")]
    pub type States = ClientStateStore;

    impl ClientStateStore {
        #[doc(hidden)]
        #[deprecated(note = "use `on_round_committed`")]
        pub fn closed(&mut self, run: &RunId, round: u64, included: bool) -> Result<bool, StateError> {
            Self::on_round_committed(self, run, round, included)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `archive`")]
        pub fn put_aside(&mut self, run: &RunId) -> Result<(), StateError> {
            Self::archive(self, run)
        }
    }
}

pub(crate) mod in_config {

    pub use training::Share;
}

pub(crate) mod in_custom_algorithms {
    use crate::config::custom_algorithms::AlgorithmPolicy;

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmPolicy`")]
    pub type Rules = AlgorithmPolicy;

    #[doc(hidden)]
    #[deprecated(note = "use `AllowedCustomAlgorithms`")]
    pub use crate::config::custom_algorithms::AllowedCustomAlgorithms as OwnRules;

    #[doc(hidden)]
    #[deprecated(note = "use `BlanketDecision`")]
    pub use crate::config::custom_algorithms::BlanketDecision as Answer;

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmRefusal`")]
    pub use crate::config::custom_algorithms::AlgorithmRefusal as RuleRefusal;
}

pub(crate) mod in_ledger {
    use crate::ledger::{LedgerError, PrivacyCharge, PrivacyLedgers};

    #[doc(hidden)]
    #[deprecated(note = "use `LedgerError`")]
    pub use crate::ledger::LedgerError as LedgerFault;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyCharge`")]
    pub type Payment = PrivacyCharge;

    #[doc(hidden)]
    #[deprecated(note = "use `PrivacyLedgers`")]
    pub type Ledgers = PrivacyLedgers;

    impl PrivacyLedgers {
        #[doc(hidden)]
        #[deprecated(note = "use `charge`")]
        pub fn pay(&mut self, payment: &PrivacyCharge, digest: &str) -> Result<(), LedgerError> {
            Self::charge(self, payment, digest)
        }
    }
}

pub(crate) mod in_message {
    use crate::message::{
        CoordinatorCommand, EvaluationAssignment, MessageError, RemoteVector, RunSetupRequest,
    };

    /// Parses a coordinator message. Returns `None` if this version does not know its kind.
    pub fn read(message: proto::v1::CoordinatorMessage) -> Result<Option<CoordinatorCommand>, MessageError> {
        crate::message::parse(message.into())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `CoordinatorCommand`")]
    pub use crate::message::CoordinatorCommand as Command;

    #[doc(hidden)]
    #[deprecated(note = "use `RemoteVector`")]
    pub type Wanted = RemoteVector;

    #[doc(hidden)]
    #[deprecated(note = "use `EvaluationAssignment`")]
    pub type Evaluation = EvaluationAssignment;

    #[doc(hidden)]
    #[deprecated(note = "use `RunSetupRequest`")]
    pub type Opening = RunSetupRequest;

    #[doc(hidden)]
    #[deprecated(note = "use `OutgoingMessage`")]
    pub use crate::message::OutgoingMessage as Say;
}

pub(crate) mod in_peer {
    use crate::peer::{ConnectionKind, CustomPeerRound, NetError, PeerConnections, WireFormat};
    use crate::{
        Train, WorkerError,
        peer::{Config, PeerEnvironment, PeerExit, run_peer, run_peer_in},
    };
    use identity::Listen;
    use proto::{limits::MESSAGE_BYTES, pacing::PacedChannel, v1::peers_client::PeersClient};
    use spec::RunSpec;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    impl crate::Trainers {
        /// Starts the trainers like [`Self::start`], for a peer. `first` overrides the model's initial weights.
        pub fn for_peer(
            config: &Config,
            parent: Option<crate::ParentProcess>,
            first: Option<proto::model::InitialModelData>,
        ) -> Result<Self, WorkerError> {
            Ok(Self::start(&crate::peer::site_config(&config.clone().into()), parent)?
                .with_initial_weights(None, first))
        }
    }

    impl PeerConnections {
        /// Returns a client for any peer at `HOST:PORT`. Fails if the address is invalid.
        pub fn client(
            &self,
            address: &str,
            kind: ConnectionKind,
        ) -> Result<PeersClient<PacedChannel>, NetError> {
            self.channel(None, address, kind).map(released_client)
        }

        /// Returns a client that only accepts the named peer at `HOST:PORT`. Fails if the address is invalid.
        pub fn client_of(
            &self,
            name: &str,
            address: &str,
            kind: ConnectionKind,
        ) -> Result<PeersClient<PacedChannel>, NetError> {
            self.channel(Some(name), address, kind).map(released_client)
        }
    }

    fn released_client(channel: PacedChannel) -> PeersClient<PacedChannel> {
        PeersClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `CustomPeerRound`")]
    pub type OwnRound<'a> = CustomPeerRound<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerConnections`")]
    pub type Net = PeerConnections;

    #[doc(hidden)]
    #[deprecated(note = "use `PeerExit`")]
    pub use crate::peer::PeerExit as Ended;

    #[doc(hidden)]
    #[deprecated(note = "use `ReceiptEntry`")]
    pub use crate::peer::ReceiptEntry as Receipt;

    #[doc(hidden)]
    #[deprecated(note = "use `WireFormat`")]
    pub type Form = WireFormat;

    /// Calls [`run_peer`] with the defaults of all keys that `config` lacks.
    pub async fn run(
        config: Config,
        spec: RunSpec,
        listener: TcpListener,
        trainer: Box<dyn Train>,
        stop: CancellationToken,
    ) -> Result<PeerExit, WorkerError> {
        run_peer(config.into(), spec, listener, trainer, stop).await
    }

    /// Calls [`run_peer_in`] with the defaults of all keys that `config` lacks.
    pub async fn run_in<L: Listen>(
        config: Config,
        spec: RunSpec,
        place: PeerEnvironment<L>,
        trainer: Box<dyn Train>,
        stop: CancellationToken,
    ) -> Result<PeerExit, WorkerError> {
        run_peer_in(config.into(), spec, place, trainer, stop).await
    }
}

pub(crate) mod in_provider {
    use crate::provider::InteractiveProvider;

    #[doc(hidden)]
    #[deprecated(note = "use `InteractiveProviderError`")]
    pub use crate::provider::InteractiveProviderError as PatientError;

    #[doc(hidden)]
    #[deprecated(note = "use `InteractiveProvider`")]
    pub type Patient = InteractiveProvider;

    impl InteractiveProvider {
        #[doc(hidden)]
        #[deprecated(note = "use `with_cache_size`")]
        #[must_use]
        pub fn keeping(self, most: usize) -> Self {
            Self::with_cache_size(self, most)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ProviderProtocol`")]
    pub use crate::provider::ProviderProtocol as Protocol;
}

pub(crate) mod in_secure {
    use crate::{
        config::secure::SecureConfig,
        secure::{KeyFileError, KnownWorker, KnownWorkers, SecureAggregationError, SecureRounds},
    };
    use masks::MaskingGroup;
    use proto::names::RunId;

    #[doc(hidden)]
    #[deprecated(note = "use `KeyFileError`")]
    pub type KeyFault = KeyFileError;

    #[doc(hidden)]
    #[deprecated(note = "use `KnownWorker`")]
    pub type Coworker = KnownWorker;

    #[doc(hidden)]
    #[deprecated(note = "use `KnownWorkers`")]
    pub type Coworkers = KnownWorkers;

    #[doc(hidden)]
    #[deprecated(note = "use `SecureAggregationError`")]
    pub use crate::secure::SecureAggregationError as SecureFault;

    impl SecureRounds {
        #[doc(hidden)]
        #[deprecated(note = "use `set_history`")]
        pub fn serve(&mut self, history: u64) {
            Self::set_history(self, history);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `accept_group`")]
        pub fn meet(&mut self, run: &RunId, group: MaskingGroup) -> Result<(), SecureAggregationError> {
            Self::accept_group(self, run, group)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `is_new_objection`")]
        pub fn is_news(&mut self, objection: &str) -> bool {
            Self::is_new_objection(self, objection)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `last_accepted_round`")]
        pub fn met(&self, run: &RunId) -> Option<u64> {
            Self::last_accepted_round(self, run)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `check_min_updates`")]
        pub fn check_least(
            &self,
            run: &RunId,
            round: u64,
            needed: usize,
        ) -> Result<usize, SecureAggregationError> {
            Self::check_min_updates(self, run, round, needed)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `on_round_committed`")]
        pub fn closed(&mut self, run: &RunId, round: u64) -> Result<(), SecureAggregationError> {
            Self::on_round_committed(self, run, round)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `on_run_ended`")]
        pub fn over(&mut self, run: &RunId) -> Result<(), SecureAggregationError> {
            Self::on_run_ended(self, run)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `SecureConfig`")]
    pub type Secure = SecureConfig;
}

pub(crate) mod in_session {
    use crate::session::TimerToken;

    #[doc(hidden)]
    #[deprecated(note = "use `TimerKind`")]
    pub use crate::session::TimerKind as Timer;

    #[doc(hidden)]
    #[deprecated(note = "use `TimerToken`")]
    pub type Token = TimerToken;

    #[doc(hidden)]
    #[deprecated(note = "use `SessionEvent`")]
    pub use crate::session::SessionEvent as Event;

    #[doc(hidden)]
    #[deprecated(note = "use `SessionAction`")]
    pub use crate::session::SessionAction as Action;

    #[doc(hidden)]
    #[deprecated(note = "use `LogLevel`")]
    pub use crate::session::LogLevel as Level;

    #[doc(hidden)]
    #[deprecated(note = "use `JobSpec`")]
    pub use crate::session::JobSpec as Work;
}

pub(crate) mod in_transfer {
    use crate::transfer::{LiveSession, VectorCache, VectorUpload};

    #[doc(hidden)]
    #[deprecated(note = "use `VectorCache`")]
    pub type Cache = VectorCache;

    impl VectorCache {
        #[doc(hidden)]
        #[deprecated(note = "use `take_buffer`")]
        pub fn room(&mut self, length: usize) -> Vec<f32> {
            Self::take_buffer(self, length)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `LiveSession`")]
    pub type Live = LiveSession;

    #[doc(hidden)]
    #[deprecated(note = "use `SessionWatch`")]
    pub use crate::transfer::SessionWatch as Line;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerStopping`")]
    pub use crate::transfer::WorkerStopping as Stopping;

    #[doc(hidden)]
    #[deprecated(note = "use `VectorUpload`")]
    pub type Offer = VectorUpload;

    #[doc(hidden)]
    #[deprecated(note = "use `UploadOutcome`")]
    pub use crate::transfer::UploadOutcome as Verdict;
}

pub(crate) mod in_driver {
    use crate::{Config, Train, WorkerError, run_worker};
    use identity::{Dial, ProxyDialer};
    use std::sync::Arc;

    /// Runs a worker with any trainer until `shutdown` completes.
    ///
    /// # Errors
    /// Same as [`run_worker`].
    pub async fn run(
        config: Config,
        trainer: Box<dyn Train>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), WorkerError> {
        run_on(config, trainer, Arc::new(ProxyDialer::from_environment()), shutdown).await
    }

    /// Calls [`run_worker`] with the defaults of all keys that `config` lacks.
    pub async fn run_on(
        config: Config,
        trainer: Box<dyn Train>,
        dial: Arc<dyn Dial>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), WorkerError> {
        run_worker(config.into(), trainer, dial, shutdown).await
    }
}
