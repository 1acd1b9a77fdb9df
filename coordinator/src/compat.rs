//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

pub(crate) mod in_root {
    use crate::{
        aggregation::{
            masked::{MaskMismatch, MaskedUploads},
            numerics::{accumulate, accumulate_vector},
            spool::UpdateSpool,
            validation::{validate_local_upload, validate_upload},
        },
        config::{DashboardConfig, TlsConfig},
        machine::UpdateRejection,
        system::host::{EvaluationTotals, ModelEvaluation},
    };
    use algorithms::{
        Algorithm, Vectors,
        fold::{Accumulator, UploadMetadata},
    };
    use masks::MaskingGroup;
    use proto::{spec::RunSpec, v1::UploadHeader};

    #[doc(hidden)]
    #[deprecated(note = "use `DashboardConfig`")]
    pub type Page = DashboardConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `DashboardConfigError`")]
    pub use crate::config::DashboardConfigError as PageError;

    #[doc(hidden)]
    #[deprecated(note = "use `TlsConfig`")]
    pub type Tls = TlsConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `EvaluationTotals`")]
    pub type Evaluation = EvaluationTotals;

    #[doc(hidden)]
    #[deprecated(note = "use `ModelEvaluation`")]
    pub type Measured = ModelEvaluation;

    #[doc(hidden)]
    #[deprecated(note = "use `MaskMismatch`")]
    pub type Misfit = MaskMismatch;

    #[doc(hidden)]
    #[deprecated(note = "use `MaskedUpdateError`")]
    pub use crate::aggregation::masked::MaskedUpdateError as UnfitUpdate;

    impl MaskedUploads {
        #[doc(hidden)]
        #[deprecated(note = "use `find_mask_mismatch`")]
        pub fn misfit(&self, group: &MaskingGroup) -> Option<MaskMismatch> {
            Self::find_mask_mismatch(self, group)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `accumulate`")]
    pub fn fold(
        accumulators: &mut [Accumulator],
        shapes: &[(&str, usize)],
        values: &[f32],
        metadata: &UploadMetadata,
    ) {
        accumulate(accumulators, shapes, values, metadata);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `accumulate_vector`")]
    pub fn fold_vector(sum: &mut [i64], x: &[f32], scale: f64) {
        accumulate_vector(sum, x, scale);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `UpdateSpool`")]
    pub type Spool = UpdateSpool;

    #[doc(hidden)]
    #[deprecated(note = "use `validate_upload`")]
    pub fn vet(
        header: &UploadHeader,
        values: &[f32],
        spec: &RunSpec,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<UploadMetadata, UpdateRejection> {
        validate_upload(header, values, spec, algorithm, length)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `validate_local_upload`")]
    pub fn vet_local(
        header: &UploadHeader,
        upload: &Vectors,
        spec: &RunSpec,
        algorithm: &dyn Algorithm,
        length: usize,
    ) -> Result<UploadMetadata, UpdateRejection> {
        validate_local_upload(header, upload, spec, algorithm, length)
    }
}

pub(crate) mod in_access_audit {
    use crate::store::audit::{AuditAction, AuditNote, AuditRecord};

    #[doc(hidden)]
    #[deprecated(note = "use `AuditAction`")]
    pub use crate::store::audit::AuditAction as Action;

    #[doc(hidden)]
    #[deprecated(note = "use `AuditRecord`")]
    pub type Entry = AuditRecord;

    #[doc(hidden)]
    #[deprecated(note = "use `AuditNote`")]
    pub type Note = AuditNote;

    impl AuditNote {
        #[doc(hidden)]
        #[deprecated(note = "use `by_coordinator`")]
        pub fn own(action: AuditAction, subject: impl Into<String>) -> Self {
            Self::by_coordinator(action, subject)
        }
    }
}

pub(crate) mod in_closing {
    use crate::aggregation::closing::{ClosingRound, RoundStats, apply_noisy_metrics};
    use privacy::metrics::NoisyMetrics;
    use proto::event::RoundMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `ClosingRound`")]
    pub type Closing<'a> = ClosingRound<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `RoundStats`")]
    pub type Effort = RoundStats;

    #[doc(hidden)]
    #[deprecated(note = "use `apply_noisy_metrics`")]
    pub fn tell_noisy_metrics(line: &mut RoundMetrics, noisy_metrics: NoisyMetrics) {
        apply_noisy_metrics(line, noisy_metrics);
    }
}

pub(crate) mod in_machine {
    use crate::machine::{
        AcceptedUpdate, BufferedUpdate, FederatedEvaluation, MachineSettings, MachineTimer, PredictionTotals,
        RestoredState, RoundMachine, RoundOpening, SchemaNegotiation, StoredUpdate, UpdateRejection,
        UpdateStats, WorkerProfile, WorkerReport, secret::RoundSecret,
    };
    use proto::event;
    use std::collections::BTreeMap;

    #[doc(hidden)]
    #[deprecated(note = "use `PredictionTotals`")]
    pub type Federated = PredictionTotals;

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerReport`")]
    pub type Evaluated = WorkerReport;

    #[doc(hidden)]
    #[deprecated(note = "use `FederatedEvaluation`")]
    pub type Findings = FederatedEvaluation;

    impl FederatedEvaluation {
        #[doc(hidden)]
        #[deprecated(note = "use `write_metrics`")]
        pub fn tell(self, line: &mut event::RoundMetrics) {
            Self::write_metrics(self, line);
        }
    }

    impl RoundMachine {
        #[doc(hidden)]
        #[deprecated(note = "use `provide_sealed_set`")]
        pub fn lend_closing(&mut self, closing: masks::UnmaskingPhase, counted: &[String]) {
            Self::provide_sealed_set(self, closing, counted);
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundMachine`")]
    pub type Machine = RoundMachine;

    impl RoundMachine {
        #[doc(hidden)]
        #[deprecated(note = "use `hold_start`")]
        pub fn gather(&mut self) {
            Self::hold_start(self);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `set_label_histograms`")]
        pub fn know_labels(&mut self, histograms: BTreeMap<String, Vec<f64>>) {
            Self::set_label_histograms(self, histograms);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `provide_secret`")]
        pub fn lend(&mut self, secret: RoundSecret) {
            Self::provide_secret(self, secret);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `schema_negotiation`")]
        pub fn census(&self) -> Option<&SchemaNegotiation> {
            Self::schema_negotiation(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `is_timer_obsolete`")]
        pub fn is_void(&self, token: &MachineTimer) -> bool {
            Self::is_timer_obsolete(self, token)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `defers_uploads`")]
        pub fn holds_back(&self) -> bool {
            Self::defers_uploads(self)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `WorkerProfile`")]
    pub type Profile = WorkerProfile;

    #[doc(hidden)]
    #[deprecated(note = "use `BufferedUpdate`")]
    pub type Buffered = BufferedUpdate;

    #[doc(hidden)]
    #[deprecated(note = "use `SchemaNegotiation`")]
    pub type Census = SchemaNegotiation;

    #[doc(hidden)]
    #[deprecated(note = "use `HelperAnswer`")]
    pub use crate::machine::HelperAnswer as Answer;

    #[doc(hidden)]
    #[deprecated(note = "use `MachineSettings`")]
    pub type Rules = MachineSettings;

    #[doc(hidden)]
    #[deprecated(note = "use `RunOutcome`")]
    pub use crate::machine::RunOutcome as End;

    #[doc(hidden)]
    #[deprecated(note = "use `UploadDecision`")]
    pub use crate::machine::UploadDecision as Decision;

    #[doc(hidden)]
    #[deprecated(note = "use `UpdateRejection`")]
    pub type Refusal = UpdateRejection;

    #[doc(hidden)]
    #[deprecated(note = "use `MemberState`")]
    pub use crate::machine::MemberState as Member;

    #[doc(hidden)]
    #[deprecated(note = "use `RunPhase`")]
    pub use crate::machine::RunPhase as Phase;

    #[doc(hidden)]
    #[deprecated(note = "use `RestoredState`")]
    pub type Restored = RestoredState;

    #[doc(hidden)]
    #[deprecated(note = "use `RoundOpening`")]
    pub type Opening = RoundOpening;

    #[doc(hidden)]
    #[deprecated(note = "use `UpdateStats`")]
    pub type Facts = UpdateStats;

    #[doc(hidden)]
    #[deprecated(note = "use `StoredUpdate`")]
    pub type Kept = StoredUpdate;

    #[doc(hidden)]
    #[deprecated(note = "use `OperatorCommand`")]
    pub use crate::machine::OperatorCommand as Command;

    #[doc(hidden)]
    #[deprecated(note = "use `MachineTimer`")]
    pub use crate::machine::MachineTimer as Token;

    #[doc(hidden)]
    #[deprecated(note = "use `AcceptedUpdate`")]
    pub type Counted = AcceptedUpdate;
}

pub(crate) mod in_private {
    use crate::private::{ActiveRun, PrivateAggregator, QuantisedSum};
    use algorithms::Algorithm;
    use privacy::PrivacyJournal;
    use proto::spec::{RunSpec, SpecError};

    #[doc(hidden)]
    #[deprecated(note = "use `ActiveRun`")]
    pub type Active<'a> = ActiveRun<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `RemainingRounds`")]
    pub use crate::private::RemainingRounds as Room;

    impl PrivateAggregator {
        #[doc(hidden)]
        #[deprecated(note = "use `added_epsilon`")]
        pub fn adds(&self, journal: &PrivacyJournal, rounds: u64) -> Option<f64> {
            Self::added_epsilon(self, journal, rounds)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `QuantisedSum`")]
    pub type Sum = QuantisedSum;

    impl PrivateAggregator {
        #[doc(hidden)]
        #[deprecated(note = "use `from_spec`")]
        pub fn of(
            spec: &RunSpec,
            algorithm: &dyn Algorithm,
            length: usize,
        ) -> Result<Option<Self>, SpecError> {
            Self::from_spec(spec, algorithm, length)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundSecret`")]
    pub use crate::machine::secret::RoundSecret as Secret;
}

pub(crate) mod in_store {
    use crate::{
        machine::RoundMachine,
        store::{
            BestRoundModels, BlobReader, BlobStore, CertificateSubject, LedgerCharge, MissingRounds,
            ReplacedRun, RoundsClaim, RunHistory, RunRecord, Store, StoreError, StoreSnapshot,
            StoredMaskedSet, SubjectRecord, charge_missing_rounds, detect_rollback, take_backup_time,
        },
    };
    use algorithms::{Algorithm, Vectors, evaluation::ModelSelection};
    use privacy::{LedgerError, PrivacyEvent, PrivacyJournal};
    use proto::{digest::Digest, v1::Chunk};
    use std::{
        collections::{BTreeMap, BTreeSet},
        num::NonZeroU64,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `CertificateSubject`")]
    pub type Holder = CertificateSubject;

    #[doc(hidden)]
    #[deprecated(note = "use `SubjectRecord`")]
    pub type HolderRecord = SubjectRecord;

    #[doc(hidden)]
    #[deprecated(note = "use `StoreSnapshot`")]
    pub type Snapshot = StoreSnapshot;

    #[doc(hidden)]
    #[deprecated(note = "use `take_backup_time`")]
    pub fn take_copied(store: &Store) -> Result<Option<u64>, StoreError> {
        take_backup_time(store)
    }

    impl StoreSnapshot {
        #[doc(hidden)]
        #[deprecated(note = "use `new`")]
        pub fn of(store: &Store) -> Result<Self, StoreError> {
            Self::new(store)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `BestRoundModels`")]
    pub type Selected = BestRoundModels;

    #[doc(hidden)]
    #[deprecated(note = "use `BlobStore`")]
    pub type Blobs = BlobStore;

    #[doc(hidden)]
    #[deprecated(note = "use `BlobReader`")]
    pub type Reader = BlobReader;

    impl BlobStore {
        #[doc(hidden)]
        #[deprecated(note = "use `mark_referenced`")]
        pub fn named(&self, digests: &BTreeSet<Digest>) {
            Self::mark_referenced(self, digests);
        }
    }

    impl BlobReader {
        #[doc(hidden)]
        #[deprecated(note = "use `cached_chunk`")]
        pub fn chunk_at_hand(&self, offset: u64) -> Option<Chunk> {
            Self::cached_chunk(self, offset)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RunHistory`")]
    pub type History = RunHistory;

    #[doc(hidden)]
    #[deprecated(note = "use `ReplacedRun`")]
    pub type Replaced = ReplacedRun;

    #[doc(hidden)]
    #[deprecated(note = "use `InitialModelError`")]
    pub use crate::store::InitialModelError as BeginError;

    #[doc(hidden)]
    #[deprecated(note = "use `LedgerCharge`")]
    pub type Payment = LedgerCharge;

    #[doc(hidden)]
    #[deprecated(note = "use `ReleaseOutcome`")]
    pub use crate::store::ReleaseOutcome as Release;

    #[doc(hidden)]
    #[deprecated(note = "use `StoredRunState`")]
    pub use crate::store::StoredRunState as Stored;

    impl RunRecord {
        #[doc(hidden)]
        #[deprecated(note = "use `set_vectors`")]
        pub fn name(&mut self, server: &Vectors, digests: BTreeMap<String, Digest>) {
            Self::set_vectors(self, server, digests);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `retain_recalled_vectors`")]
        pub fn recall(&mut self, round: u64, algorithm: &dyn Algorithm) {
            Self::retain_recalled_vectors(self, round, algorithm);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `retain_for_evaluation`")]
        pub fn keep_for_judgement(&mut self, round: u64) {
            Self::retain_for_evaluation(self, round);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `update_selection`")]
        pub fn judge_by(&mut self, selection: Option<&ModelSelection>) {
            Self::update_selection(self, selection);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `sync_from_machine`")]
        pub fn follow(&mut self, machine: &RoundMachine, committed: bool) {
            Self::sync_from_machine(self, machine, committed);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `resets_client_state`")]
        pub fn begins_anew(&self, committed: Option<u64>) -> bool {
            Self::resets_client_state(self, committed)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `RoundsClaim`")]
    pub type Heard = RoundsClaim;

    #[doc(hidden)]
    #[deprecated(note = "use `MissingRounds`")]
    pub type Lost = MissingRounds;

    #[doc(hidden)]
    #[deprecated(note = "use `charge_missing_rounds`")]
    pub fn pay_missing(
        journal: &mut PrivacyJournal,
        run: &str,
        round: u64,
        event: &PrivacyEvent,
        missing: NonZeroU64,
    ) -> Result<String, LedgerError> {
        charge_missing_rounds(journal, run, round, event, missing)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `detect_rollback`")]
    pub fn find_lost(store: &Store, heard: &RoundsClaim) -> Result<Option<MissingRounds>, StoreError> {
        detect_rollback(store, heard)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `StoredMaskedSet`")]
    pub type ClosingState = StoredMaskedSet;
}

pub(crate) mod in_serve {
    use crate::{Config, Listen, ModelHost, ServeError, Upstream, run_coordinator, run_relay};
    use proto::names::WorkerName;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    /// Binds the dashboard's address and then serves like [`serve_with_page`].
    pub async fn serve(
        config: Config,
        host: Arc<dyn ModelHost>,
        listener: impl Listen,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let page = crate::bind_page(&config).await?;
        serve_with_page(config, host, listener, page, shutdown).await
    }

    /// Calls [`run_coordinator`] with the defaults of all keys that `config` lacks.
    pub async fn serve_with_page(
        config: Config,
        host: Arc<dyn ModelHost>,
        listener: impl Listen,
        page: Option<TcpListener>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        run_coordinator(config.into(), host, listener, page, shutdown).await
    }

    /// Calls [`run_relay`] with the defaults of all keys that `config` lacks.
    pub async fn serve_relay(
        config: Config,
        host: Arc<dyn ModelHost>,
        listener: impl Listen,
        name: WorkerName,
        joining: impl Future<Output = Option<Upstream>> + Send + 'static,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        run_relay(config.into(), host, listener, name, joining, shutdown).await
    }
}
