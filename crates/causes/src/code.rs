//! The table of codes, with their descriptions and sentences.
//!
//! A code lists its sentences from the most to the least detailed, and `{name}` stands for an argument. A code without
//! sentences labels text that is composed elsewhere. Two failures that send the same sentence must have the same code,
//! or the code would reveal what the sentence withholds.

use crate::message::parts;
use std::collections::BTreeSet;

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal [$($sentence:literal),* $(,)?];)+) => {
        /// The stable identifier of a failure, a decline or a note.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl Code {
            /// All codes of this release.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns the name that is sent, stored and printed.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// Returns the description in the reference.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),+).trim(),)+
                }
            }

            pub(crate) fn sentences(self) -> &'static [&'static str] {
                match self {
                    $(Self::$variant => &[$($sentence),*],)+
                }
            }
        }
    };
}

codes! {
    // Declines that have no more specific code, one for each `DeclineReason`.

    /// The site lacks the data set, or cannot use it.
    DataUnusable = "data_unusable" [];
    /// The site cannot build or load the model.
    ModelUnusable = "model_unusable" [];
    /// The site does not understand the run file or the request.
    RequestInvalid = "request_invalid" [];
    /// Training or evaluation failed at the site.
    TrainingFailed = "training_failed" [];
    /// The site cannot read or write its state.
    StateUnusable = "state_unusable" [];
    /// A download or an upload failed.
    TransferFailed = "transfer_failed" [];
    /// The site's policy or privacy budget does not allow the job.
    PolicyRefused = "policy_refused" [];
    /// The site cannot take part in secure aggregation.
    MaskingRefused = "masking_refused" [];
    /// The site's owner has not allowed the custom algorithm.
    AlgorithmNotAllowed = "algorithm_not_allowed" [];

    // Specific declines.

    /// A disclosure rule refuses a run, hides a part of its result, or leaves a few incomplete rows out.
    DisclosureRule = "disclosure_rule" [];
    /// The job failed at a site that hides the causes of failures.
    Hidden = "hidden" ["this site cannot do the job; its owner finds the cause in the worker's log"];
    /// The header of the site's table does not fit the run. A site that hides failures reports this too.
    HeaderMismatch = "header_mismatch" [];
    /// The site's labels include a class that the run's schema lacks.
    UnknownClass = "unknown_class" [
        "{place}: class `{class}` is not one of {classes}: correct it or set `classes`",
        "class `{class}` is not one of {classes}: correct it or set `classes`",
        "a class, which may be below `policy.min_records` and must then be listed in `[data.schema]`, is not one of \
         {classes}: correct it or set `classes`",
    ];
    /// The site's labels include a class that the run's schema lacks, and that is too rare to be named.
    RareClass = "rare_class" [
        "{place}: class `{class}` is not one of {classes}: correct it or set `classes`",
        "column {column} has a rare class that the run's schema lacks (sites do not report classes with fewer than \
         {minimum} rows): list all classes in `[data.schema]` of the run file, or ask the site's owner to correct the \
         rows or name the class in `missing_values`",
    ];
    /// A result would describe fewer people than `policy.min_records` allows.
    TooFewRecords = "too_few_records" ["this worker has fewer than {minimum} {counted} (`policy.min_records`)"];
    /// The site's rows have changed since the analysis started.
    RowsChanged = "rows_changed" [
        "this site's rows have changed since the analysis started: restore the table, or submit the analysis again",
    ];
    /// The worker's client state is older than its last accepted update.
    ClientStateLost = "client_state_lost" [
        "client state is lost. The coordinator last accepted {accepted} from this worker, whose own state contains \
         {stored}; continuing would bias the run permanently. Restore the side that is behind (on a worker, only \
         `runs/`), or reset all workers' state once the run is paused or has failed: `starling run resume RUN \
         --reset-client-state`",
    ];
    /// A worker of an early release has lost its client state, and cannot reset it.
    ClientStateNotResettable = "client_state_not_resettable" [];
    /// The worker's client state is newer than the coordinator's record, as after the restore of a backup.
    CoordinatorBehind = "coordinator_behind" [
        "the coordinator is behind this worker: was a backup restored? The coordinator last accepted {accepted} from \
         this worker, whose own state contains {stored}; continuing would bias the run permanently. Restore the side \
         that is behind (on a worker, only `runs/`), or reset all workers' state once the run is paused or has failed: \
         `starling run resume RUN --reset-client-state`",
    ];
    /// The site has no disk space for its disclosure record.
    SiteDiskFull = "site_disk_full" ["this worker cannot write its disclosure record, because its disk is full"];
    /// The site needs a new signature of the run.
    SignatureNeeded = "signature_needed" [];
    /// The site's owner has not approved the run yet.
    ApprovalPending = "approval_pending" [
        "run {run} waits for the approval of this site's owner, who can review it with `starling worker pending`",
    ];
    /// The worker has a bug.
    WorkerPanicked = "worker_panicked" ["internal error of the worker: {panic}"];

    // Replies to the request to confirm a run, which are sent as declines.


    // Reasons why a run has failed or waits.

    /// The run has failed for a reason without a more specific code. Its declines may have one.
    RunFailed = "run_failed" [];
    /// Too few sites confirmed the run, so it ended before any site was charged.
    NotConfirmed = "not_confirmed" [];
    /// No site could send the initial weights of a custom model.
    NoInitialWeights = "no_initial_weights" [];
    /// No site reported scores in a run that only evaluates.
    NoScores = "no_scores" [];
    /// Every round of the run was void, so the model was not trained.
    AllRoundsVoid = "all_rounds_void" [];
    /// The workers' query budgets do not cover the remaining rounds.
    QueryBudgetTooSmall = "query_budget_too_small" [];
    /// A round needs more memory than the coordinator may use.
    CoordinatorMemory = "coordinator_memory" [];
    /// A vector file of the run is missing or damaged.
    FileLost = "file_lost" [
        "a file is lost: {problem}; `starling run resume {run}` continues the run once the file is restored",
    ];
    /// The coordinator cannot load the stored run.
    RunNotLoaded = "run_not_loaded" [
        "the run cannot be loaded: {problem}. It is kept for the coordinator's next start; `starling run delete {run}` \
         removes it",
    ];
    /// The coordinator's disk is full.
    CoordinatorDiskFull = "coordinator_disk_full" [
        "the coordinator's disk is full ({error}); the run resumes once space is free",
        "the coordinator's disk is full, so this run may have to wait",
    ];
    /// The coordinator cannot write to its store.
    StoreFailed = "store_failed" [
        "the coordinator's store failed ({error}); the run resumes once it works again",
        "the coordinator's store failed, so this run may have to wait",
    ];

    // Failed calls.

    /// The run was deleted.
    RunDeleted = "run_deleted" [];
    /// The server does not know the call.
    UnknownCall = "unknown_call" ["nothing is served at `{path}`"];
    /// The coordinator cannot verify the signature with the given key.
    SignatureMismatch = "signature_mismatch" ["the signature was not made with the key {key}"];
    /// The caller's certificate has expired.
    CertificateExpired = "certificate_expired" [];
    /// The caller's certificate was enrolled by a store that the server no longer has.
    CertificateFromLostStore = "certificate_from_lost_store" [];
    /// Only standby coordinators answered.
    NoLeader = "no_leader" [];

    // Notes.

    /// The note describes the data or the result, and needs no action.
    Remark = "remark" [];
    /// Sites seem to record a column in different units or codes.
    SiteDifference = "site_difference" [];
    /// One input alone determines the outcome, so check that it is known before the outcome.
    OutcomeLeak = "outcome_leak" [];
    /// Several sites seem to have the same table.
    DuplicateSite = "duplicate_site" [];
    /// A column's mean is far from the schema's, so check its unit and codes.
    FarFromSchema = "far_from_schema" [];
    /// The sites changed during the run, so earlier rounds did not compete for the best model.
    SelectionRestarted = "selection_restarted" [];
    /// The run started from a model that may have been trained on the scored rows.
    UnknownSplit = "unknown_split" [];
    /// The scores describe each site's personalised model, and not the shared one.
    PersonalisedScores = "personalised_scores" [];
    /// Some files, folders or sheets of a data set are not read.
    NotRead = "not_read" ["not read: {names} ({reason})", "not read: {names}"];

    // Warnings about a site's data. Other machines read only the description and the names of the columns.

    /// Only one class occurs in a table's rows.
    OneClass = "one_class" [];
    /// The sites report only one class, so check `label` or list all classes in `[data.schema]`.
    OneKnownClass = "one_known_class" [];
    /// Some classes are too rare to be reported, so list all classes in `[data.schema]`.
    ClassesWithheld = "classes_withheld" [];
    /// A class has no training image.
    EmptyClass = "empty_class" [];
    /// Some images or whole tables are left out because they have no label.
    UnlabelledExamples = "unlabelled_examples" [];
    /// Some images or records are left out because they are damaged or in an unsupported form.
    UnreadableExamples = "unreadable_examples" [];
    /// Some records contribute nothing because they are unreadable, filtered out or of an unknown class.
    BlankRecords = "blank_records" [];
    /// Only some numbers in a column have a unit, so check that all are on one scale.
    MixedUnits = "mixed_units" [];
    /// Different spellings or codes count as one value, so list them in `[data.variables]` if they differ.
    MergedValues = "merged_values" [];
    /// Many cells are empty or have a value that the schema lacks, so check the column's codes.
    UnknownValues = "unknown_values" [];
    /// A value may or may not mark missing values, so list it in `missing_values` or `not_missing`.
    AmbiguousMarker = "ambiguous_marker" [];
    /// A column may be read as the wrong type, so set its type or exclude it.
    DoubtfulType = "doubtful_type" [];
    /// Some dates are out of range or have an unknown time zone.
    DoubtfulDates = "doubtful_dates" [];
    /// Formulas without stored values count as missing, so open the workbook and save it again.
    UncomputedFormulas = "uncomputed_formulas" [];
    /// A hidden sheet precedes the one that is read, so set `sheet` to choose one.
    HiddenSheet = "hidden_sheet" [];
    /// A table seems to have no header, so its columns are numbered.
    NoHeader = "no_header" [];
    /// Some rows have fewer cells than the header, so their values may be in the wrong columns.
    ShortRows = "short_rows" [];
    /// Some files of a table are missing or may be outdated, so export the table again.
    InconsistentParts = "inconsistent_parts" [];
    /// The training data may include test records or their people, so scores may be too high.
    TestOverlap = "test_overlap" [];
    /// Several clients have rows of the same people, and each counts and protects them separately.
    SharedPeople = "shared_people" [];
    /// Some rows have no value in the `person` or `key` column.
    MissingIdentifier = "missing_identifier" [];
    /// Some text is truncated, left out or outside the alphabet.
    TextLeftOut = "text_left_out" [];
    /// Some fields of the records are not used, so list them in `use` or `exclude`.
    UnusedFields = "unused_fields" [];
    /// A setting has no effect on this kind of data.
    UnusedSetting = "unused_setting" [];
    /// The chat template ends an answer with no special token, so the tuned model will not stop.
    NoEndToken = "no_end_token" [];
    /// Real workers could not negotiate a schema, so add `[data.schema]` to the run file.
    NoCommonSchema = "no_common_schema" [];

    // Findings about a custom model's code. Other machines read only the description.

    /// The model's `fit` ignores the global weights, so every round starts again; continue from them, as with scikit-learn's `warm_start=True`.
    WeightsIgnored = "weights_ignored" [];
    /// The model's `fit` gives the same result from any global weights, so one round is enough; unless it solves its problem exactly, continue from them, as with scikit-learn's `warm_start=True`.
    SameFit = "same_fit" [];
    /// A loss or metric is returned as `(mean, count)`, so it is divided twice; return `(mean * count, count)`.
    MeanForSum = "mean_for_sum" [];
    /// The Flower app selects its data only by `partition-id`, which is 0 by default, so sites train on the same rows; read `data-path`, or set `policy.code.node_config` at each site.
    SharedPartition = "shared_partition" [];
    /// The run sets a key that the model's own training code does not receive.
    KeyNotReceived = "key_not_received" [];

    // Notes on an analysis.

    /// Some sites are too old to compare their columns with those of the others.
    NotScreened = "not_screened" [
        "The result may reveal an outlier. That check and other diagnostics need an upgrade of these workers: {sites}.",
    ];

    /// Some sites are too old to count the values outside their declarations in a private analysis.
    NotChecked = "not_checked" ["values outside their declarations are not counted until these workers are upgraded: {sites}"];

    // Why a site is missing from a result, apart from declines.

    /// The site was not connected in time.
    NotConnected = "not_connected" [];
    /// The site refused the run.
    RunRefused = "run_refused" [];
    /// The site's worker lacks something that the run needs.
    Ineligible = "ineligible" [];
    /// The site's update failed validation.
    UpdateRejected = "update_rejected" [];
    /// The site did not answer before the round's deadline.
    Late = "late" [];
    /// The site is quarantined after repeated invalid updates.
    Quarantined = "quarantined" [];
    /// A masked round ended without a sum, so the model stayed as it was.
    RoundVoid = "round_void" [];
    /// Counts of sites or rows do not add up. This may be a bug.
    Unexplained = "unexplained" [];

    // Why rows are left out.

    /// A filter in `data.where` excludes the rows.
    Filtered = "filtered" [];
    /// The rows lack the outcome, or a value that an analysis needs.
    MissingValue = "missing_value" [];
    /// The rows cannot be read, or have no person's identifier.
    UnreadableRows = "unreadable_rows" [];
    /// The rows belong to no simulated client that contributed.
    NotAssigned = "not_assigned" [];

    // Warnings and notes in the summary of a result.

    /// The result lacks a site that was expected.
    SitesMissing = "sites_missing" [];
    /// A site contributed to only some of the rounds.
    RoundsMissed = "rounds_missed" [];
    /// The run failed or was cancelled before its last round.
    EndedEarly = "ended_early" [];
    /// The combiner discards updates without naming their sites.
    UpdatesDiscarded = "updates_discarded" [];
    /// Many rows are left out because of missing or unreadable values.
    RowsDropped = "rows_dropped" [];
    /// The model is no better than a constant prediction.
    NoBetterThanConstant = "no_better_than_constant" [];
    /// The evaluation cannot show whether the model is better than a constant prediction.
    QualityUnknown = "quality_unknown" [];
    /// The model never predicts a class that occurs in the held-out rows.
    ClassNeverPredicted = "class_never_predicted" [];
    /// The model's mean prediction is far from the mean outcome.
    BiasedPredictions = "biased_predictions" [];
    /// Training has diverged.
    Diverged = "diverged" [];
    /// The final model is much worse than that of an earlier round.
    BelowBestRound = "below_best_round" [];
    /// The last rounds did not change the model.
    ModelUnchanged = "model_unchanged" [];
    /// The model was not evaluated.
    NotEvaluated = "not_evaluated" [];
    /// The evaluation lacks some sites or figures.
    ScoresIncomplete = "scores_incomplete" [];
    /// Some checks of the result could not run.
    ChecksSkipped = "checks_skipped" [];
    /// A value may exceed what the masked sum can represent.
    MaskedRange = "masked_range" [];
    /// With 32-bit masked sums, a large site counts as `secure.weight` examples.
    WeightCapped = "weight_capped" [];
    /// A data set may not be read as intended.
    DataSuspect = "data_suspect" [];
    /// The sites' shards, headers, records or code differ from what the run expects.
    SetupMismatch = "setup_mismatch" [];
    /// The report of an analysis has a warning.
    AnalysisSuspect = "analysis_suspect" [];
    /// Some peers did not take part in the final model as planned.
    PeersDisagree = "peers_disagree" [];
    /// The peers' own models score better at their sites than the final model, so federated averaging may give a better one.
    PeersApart = "peers_apart" [];
}

impl Code {
    /// Returns the code with this name, or `None` if this release does not know it.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Returns the names of the arguments that the code's sentences use.
    pub fn arguments(self) -> BTreeSet<&'static str> {
        self.sentences().iter().flat_map(|sentence| parts(sentence)).filter_map(|(_, name)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cause::is_name;

    #[test]
    fn names_are_distinct_and_accepted_by_other_machines() {
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.name()), Some(*code));
            assert!(is_name(code.name()) && code.arguments().into_iter().all(is_name), "{code:?}");
        }
    }
}
