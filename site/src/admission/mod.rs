//! Decides whether this worker accepts a job, before any record is used.
//!
//! The decision depends only on the run file, the worker's configuration, the site owner's approvals and, for
//! custom code, the names of a table's columns. Under a budget, it also depends on whether the site found a column of
//! repeated identifiers when it started. A refusal reveals nothing else about the site's records and can be sent in full.
//! [`crate::budget`] checks afterwards whether enough privacy budget remains.

mod scores;
mod sums;

pub(crate) use scores::withheld_parts;

use super::pretrained;
use crate::{
    Config,
    config::{
        memory,
        policy::{SitePolicy, projects},
        secure,
    },
    consent,
    planned_jobs::asks_for_scores,
};
use analyses::study::{NamedAnalysis, Study};
use causes::PublicMessage;
use privacy::spec::MechanismKind;
use proto::{WRITE_PRIVATE_RUN, v1::DeclineReason};
use spec::{
    ColumnSelection, ExternalModel, PartitionSpec, RunSpec,
    names::RunId,
    plan::{RunPlan, Target},
    pretrained::is_pretrained,
    survey,
};
use std::collections::BTreeSet;

/// Kinds of job that a coordinator can ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// Send column names, classes and sums, from which the coordinator derives a schema.
    Schema,
    /// Send the weights that a run starts from.
    InitialWeights,
    /// Train and send an update.
    Training,
    /// Evaluate a model and send its scores.
    Evaluation,
}

impl JobKind {
    /// Returns the kind of job that a coordinator's request before the first round needs.
    pub fn before_first_round(spec: &RunSpec) -> Self {
        if spec.external().is_none() && !spec.pipeline().is_private() || survey::is_pending(spec) {
            Self::Schema
        } else {
            Self::InitialWeights
        }
    }

    /// Returns the kinds of job that a coordinator gives every site of a run. It asks for a schema or for initial weights
    /// only if it lacks them.
    pub fn in_rounds(spec: &RunSpec) -> impl Iterator<Item = Self> + use<> {
        let pipeline = spec.pipeline();
        let is_evaluated = asks_for_scores(spec)
            && !pipeline.is_analysis()
            && (!pipeline.has_peers() || spec::peer_sum::shares_scores(spec));
        let kinds = [(Self::Training, !pipeline.is_evaluation()), (Self::Evaluation, is_evaluated)];
        kinds.into_iter().filter_map(|(kind, is_needed)| is_needed.then_some(kind))
    }
}

/// Why a job is declined. It never depends on the site's records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct JobRefusal {
    /// Category that is reported to the coordinator.
    pub reason: DeclineReason,
    /// Message that states the problem and the next step.
    pub detail: String,
}

impl JobRefusal {
    fn new(reason: DeclineReason, detail: impl std::fmt::Display) -> Self {
        Self { reason, detail: detail.to_string() }
    }

    pub fn message(&self) -> PublicMessage {
        PublicMessage::new(proto::cause::general_code(self.reason), &self.detail)
    }
}

/// The result of admitting a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdmittedJob {
    /// Public key that signed the run file, if the policy requires a signature.
    pub submitter: Option<String>,
}

/// Decides whether to accept a job.
///
/// # Errors
/// Returns the refusal from the first check that fails.
pub fn admit(config: &Config, run: &RunId, spec: &RunSpec, kind: JobKind) -> Result<AdmittedJob, JobRefusal> {
    let policy = &config.policy;
    admit_on(config, policy, run, &compile(spec, Target::Coordinator)?, kind)
        .map_err(|(reason, message)| JobRefusal { reason, detail: message.text })
}

/// Like [`admit`], for the jobs of a worker or of a peer, and with the cause of a refusal.
pub(crate) fn admit_on(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    plan: &RunPlan,
    kind: JobKind,
) -> Result<AdmittedJob, (DeclineReason, PublicMessage)> {
    check_run_with(config, policy, plan)
        .and_then(|()| check_job(config, policy, run, plan, kind))
        .map_err(|refusal| (refusal.reason, refusal.message()))?;
    // Check consent last, so that the owner is not asked about a run that would be refused anyway.
    let consented = consent::check_job(config, run, plan);
    Ok(AdmittedJob { submitter: consented.map_err(|why| (DeclineReason::Privacy, why))? })
}

fn check_job(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    plan: &RunPlan,
    kind: JobKind,
) -> Result<(), JobRefusal> {
    if plan.target() != Target::Peer {
        config.rules.check(plan, run).map_err(|error| JobRefusal::new(DeclineReason::Rule, error))?;
    }
    check_kind(config, policy, plan, kind)
}

/// Returns whether the site would do this kind of job in a run that it takes part in.
pub(crate) fn allows_kind(config: &Config, spec: &RunSpec, kind: JobKind) -> bool {
    let policy = &config.policy;
    compile(spec, Target::for_mode(spec.mode))
        .and_then(|plan| check_kind(config, policy, &plan, kind))
        .is_ok()
}

fn check_kind(config: &Config, policy: &SitePolicy, plan: &RunPlan, kind: JobKind) -> Result<(), JobRefusal> {
    require(kind == JobKind::Evaluation || !plan.pipeline().is_evaluation(), || {
        "the run file sets `evaluation.only`, so this worker sends nothing but scores".to_owned()
    })?;
    match kind {
        JobKind::Schema => check_schema_request(config, plan)?,
        JobKind::InitialWeights => {
            require(!plan.pipeline().is_analysis(), || "an analysis has no initial weights".to_owned())?;
            check_initial_weights(config, plan)?;
        }
        JobKind::Training => {}
        JobKind::Evaluation => scores::check_evaluation(policy, plan)?,
    }
    Ok(())
}

/// Like [`admit`] without the owner's consent, for a job of the kind `first` and all jobs of the run's rounds. It continues
/// after a refusal.
pub(crate) fn all_refusals(
    config: &Config,
    policy: &SitePolicy,
    run: &RunId,
    plan: &RunPlan,
    first: JobKind,
) -> Vec<JobRefusal> {
    let kinds = std::iter::once(first).chain(JobKind::in_rounds(plan));
    let of_jobs = kinds.map(|kind| check_job(config, policy, run, plan, kind));
    let mut refusals = Vec::new();
    for refusal in
        RUN_CHECKS.iter().map(|check| check(config, policy, plan)).chain(of_jobs).filter_map(Result::err)
    {
        if !refusals.contains(&refusal) {
            refusals.push(refusal);
        }
    }
    refusals
}

/// Runs the checks of [`admit`] that apply to every job of a run, regardless of who submitted or approved it.
///
/// # Errors
/// Returns the refusal from the first check that fails.
pub fn check_run(config: &Config, spec: &RunSpec) -> Result<(), JobRefusal> {
    check_run_on(Target::Coordinator, config, spec)
}

/// Like [`check_run`], for a worker or a peer.
pub fn check_run_on(target: Target, config: &Config, spec: &RunSpec) -> Result<(), JobRefusal> {
    check_run_with(config, &config.policy, &compile(spec, target)?)
}

fn compile(spec: &RunSpec, target: Target) -> Result<RunPlan, JobRefusal> {
    RunPlan::from_validated(spec.clone(), target).map_err(|error| JobRefusal::new(DeclineReason::Spec, error))
}

fn check_run_with(config: &Config, policy: &SitePolicy, plan: &RunPlan) -> Result<(), JobRefusal> {
    if plan.target() == Target::Peer {
        config.rules.check_peer(plan).map_err(|error| JobRefusal::new(DeclineReason::Rule, error))?;
    }
    RUN_CHECKS.iter().try_for_each(|check| check(config, policy, plan))
}

type RunCheck = fn(&Config, &SitePolicy, &RunPlan) -> Result<(), JobRefusal>;

/// The independent checks of a valid run file, in the order in which a job applies them.
const RUN_CHECKS: &[RunCheck] = &[
    |_, policy, plan| {
        projects::check_run(policy, plan).map_err(|why| JobRefusal::new(DeclineReason::Privacy, why))
    },
    |config, _, plan| {
        secure::admit(plan, config.secure.as_ref()).map_err(|why| JobRefusal::new(DeclineReason::Secure, why))
    },
    |_, policy, plan| check_expressions(policy, plan),
    |_, policy, plan| plan.study().map_or(Ok(()), |study| check_kinds(policy, study)),
    |config, policy, plan| plan.study().map_or(Ok(()), |study| check_analysis(config, policy, plan, study)),
    |config, _, plan| super::code::check_run(config, plan),
    |config, _, plan| {
        require(!config.unnamed_people.contains(&plan.data.name), || {
            format!(
                "this site's owner must complete the configuration of `{}`; the site's log says how",
                plan.data.name
            )
        })
    },
    check_inputs,
    check_site_variable,
    |config, _, plan| {
        config.budgeted_ledger(plan).map_or(Ok(()), |ledger| check_budgeted(config, plan, &ledger))
    },
    // Training has extra noise to pay for these scores, so a site that would withhold them takes no part.
    |_, policy, plan| plan.private_evaluation().map_or(Ok(()), |_| scores::check_evaluation(policy, plan)),
    |_, policy, plan| check_records_per_update(policy, plan),
    |_, policy, plan| check_memory(policy, plan),
];

/// Checks that the owner allows the run's columns, or its model and options.
fn check_inputs(config: &Config, policy: &SitePolicy, plan: &RunPlan) -> Result<(), JobRefusal> {
    if let Some(study) = plan.study() {
        check_analysed_columns(config, plan, study)?;
    } else if let Some(model) = plan.external().filter(|_| is_pretrained(plan)) {
        let checked =
            config.datasets.get(&plan.data.name).map_or(Ok(()), training::objective::check_pretrained_data);
        checked.map_err(|error| JobRefusal::new(DeclineReason::Data, error))?;
        pretrained::admit(config.pretrained.as_ref(), model)
            .map_err(|why| JobRefusal::new(DeclineReason::Model, why))?;
    } else if let Some(model) = plan.external() {
        check_options(policy, model)?;
        if spec::external::computes_sums(plan) && plan.code_digest().is_none() {
            sums::check(config, plan, model).map_err(|why| JobRefusal::new(DeclineReason::Privacy, why))?;
        }
    } else if let Some(source) = config.datasets.get(&plan.data.name) {
        source
            .for_run(plan, Some(config.name.as_str()))
            .and_then(|source| {
                source.check_columns(&plan.data).and_then(|()| check_declared_inputs(&source, plan))
            })
            .map_err(|error| JobRefusal::new(DeclineReason::Data, error))?;
    }
    Ok(())
}

/// Refuses a declared input that `use` does not list. Schema negotiation would only report that the site lacks it.
fn check_declared_inputs(source: &data::DataSource, spec: &RunSpec) -> Result<(), data::DataError> {
    let has_list = matches!(source, data::DataSource::Table(table) if !table.keys.only.is_empty());
    if !has_list || spec.data.schema.is_some() {
        return Ok(());
    }
    let declared = spec::schema::DeclaredVariables::from_spec(spec);
    let names = declared.iter().map(|(name, _)| name).filter(|name| declared.target() != Some(*name));
    data::AnalysisTables::check_names(source, names)
}

fn check_memory(policy: &SitePolicy, spec: &RunSpec) -> Result<(), JobRefusal> {
    let limit =
        memory::limit_bytes(&policy.memory).map_err(|why| JobRefusal::new(DeclineReason::Model, why))?;
    training::memory::check_run(spec, limit).map_err(|error| JobRefusal::new(DeclineReason::Model, error))
}

fn require(holds: bool, detail: impl FnOnce() -> String) -> Result<(), JobRefusal> {
    if holds { Ok(()) } else { Err(JobRefusal::new(DeclineReason::Privacy, detail())) }
}

fn check_expressions(policy: &SitePolicy, spec: &RunSpec) -> Result<(), JobRefusal> {
    require(policy.expressions || super::expressions::list(spec).is_empty(), || {
        "this site does not accept filters, derived variables, formula terms or weights; ask its owner to set \
         `policy.expressions = true`, or remove them from the run file (`outcome` and `columns` specify a model without \
         a formula)".to_owned()
    })
}

/// Refuses `site` without opening the table, if the configuration shows that no column of it can be meant.
fn check_site_variable(config: &Config, policy: &SitePolicy, plan: &RunPlan) -> Result<(), JobRefusal> {
    let offers_no_column = |source: &data::DataSource| {
        matches!(source, data::DataSource::Table(_))
            && data::AnalysisTables::check_names(source, [spec::SITE]).is_err()
    };
    let is_built_in =
        || spec::names_site(plan) && config.datasets.get(&plan.data.name).is_some_and(offers_no_column);
    require(policy.site_variable || !is_built_in(), || super::expressions::SITE_VARIABLE_REFUSAL.to_owned())
}

/// Checks that the owner allows analyses of these kinds.
fn check_kinds(policy: &SitePolicy, study: &Study) -> Result<(), JobRefusal> {
    let mut kinds: BTreeSet<_> = study.analyses().iter().map(NamedAnalysis::kind).collect();
    kinds.retain(|kind| !policy.analyses.contains(kind));
    require(kinds.is_empty(), || {
        format!(
            "this site does not allow `{}`; ask its owner to add {} to `policy.analyses`, or choose other sites \
             with `cohort.workers`",
            kinds.iter().map(ToString::to_string).collect::<Vec<_>>().join("`, `"),
            if kinds.len() == 1 { "it" } else { "them" }
        )
    })
}

/// Checks that an analysis has the masks, the noise and the minimum counts that the owner requires.
fn check_analysis(
    config: &Config,
    policy: &SitePolicy,
    spec: &RunSpec,
    study: &Study,
) -> Result<(), JobRefusal> {
    secure::admit_analysis(spec, config.secure.as_ref())
        .map_err(|why| JobRefusal::new(DeclineReason::Privacy, why))?;
    if spec.pipeline().is_private() {
        // Noise replaces the rules for small counts, so the submitter alone must not decide how much there is.
        require(
            policy.analysis_rules(spec).allows_small_counts || config.budgeted_ledger(spec).is_some(),
            || {
                "this site has no privacy budget for the data set, so too little noise could reveal small counts; add \
             [secure] to the run file, or ask the site's owner to set `[budgets]`"
                .to_owned()
            },
        )?;
        require(policy.is_exempt_by_noise(spec), || {
            format!(
                "this analysis has too little noise to hide small counts: this site allows at most ε = {} at δ = 1e-5 \
                 (`policy.max_exempt_epsilon`); lower the run's ε, or remove [privacy] for an exact analysis",
                policy.max_exempt_epsilon
            )
        })?;
    } else {
        require(config.budgeted_ledger(spec).is_none(), || {
            format!(
                "this site has a privacy budget for `{}`, so it answers only analyses with [privacy]; add that \
                 section, ask its owner about `policy.exact_analysis_data`, or choose other sites with `cohort.workers`; \
                 {WRITE_PRIVATE_RUN}",
                spec.data.name
            )
        })?;
        let checked = policy.analysis_rules(spec).check_study(study);
        checked.map_err(|error| JobRefusal::new(DeclineReason::Privacy, error))?;
    }
    Ok(())
}

fn check_analysed_columns(config: &Config, spec: &RunSpec, study: &Study) -> Result<(), JobRefusal> {
    let Some(source) = config.datasets.get(&spec.data.name) else { return Ok(()) };
    let agreed = ColumnSelection::for_run(spec).map_or_default(|selection| selection.in_schema(&spec.data));
    let names = study.named_columns().into_iter().chain(agreed.iter().map(|column| column.name.as_str()));
    source
        .for_run(spec, Some(config.name.as_str()))
        .and_then(|source| {
            data::AnalysisTables::check_names(&source, names)
                .and_then(|()| check_declared_inputs(&source, spec))
        })
        .map_err(|error| JobRefusal::new(DeclineReason::Data, error))
}

fn check_options(policy: &SitePolicy, model: &ExternalModel) -> Result<(), JobRefusal> {
    let Some(allowed) = policy.model(&model.name).and_then(|limits| limits.options.as_ref()) else {
        return Ok(());
    };
    for (key, value) in &model.options {
        let detail = match allowed.get(key) {
            Some(values) if values.iter().any(|known| is_same_value(known, value)) => continue,
            Some(values) => format!("only {}", serde_json::Value::from(values.clone())),
            None if allowed.is_empty() => "no options".to_owned(),
            None => format!("only the options {}", allowed.keys().cloned().collect::<Vec<_>>().join(", ")),
        };
        let detail =
            format!("`model.options` sets {key:?} to {value}, but this site's policy allows {detail}");
        return Err(JobRefusal::new(DeclineReason::Privacy, detail));
    }
    Ok(())
}

/// Compares option values, treating `1` and `1.0` as equal.
fn is_same_value(a: &serde_json::Value, b: &serde_json::Value) -> bool {
    a == b || (a.is_f64() != b.is_f64() && a.as_f64().is_some_and(|number| Some(number) == b.as_f64()))
}

/// Checks a run on data with a privacy budget. Noise added by this worker must cover every result that the
/// data influences.
fn check_budgeted(config: &Config, spec: &RunSpec, ledger: &str) -> Result<(), JobRefusal> {
    require(spec.charges_workers(), || {
        format!(
            "this worker's owner has set a privacy budget for `{ledger}`, so that it takes part only in runs whose \
             noise holds against the coordinator: `dp_sgd`, `local_gaussian`, or noise shares with [secure]; \
             {WRITE_PRIVATE_RUN}"
        )
    })?;
    let source = config.datasets.get(&spec.data.name).filter(|_| spec.external().is_none());
    require(
        spec.data.schema.is_some() || !source.is_some_and(data::DataSource::measures_normalisation),
        || {
            format!(
                "`{ledger}` has a privacy budget, so its classes and scale cannot be measured; give `[data.schema]` in \
             the run file (`starling schema` writes one); {WRITE_PRIVATE_RUN}"
            )
        },
    )?;
    let is_per_record =
        spec.privacy.as_ref().is_some_and(|privacy| privacy.mechanism() == MechanismKind::DpSgd);
    let depends_on_records = matches!(
        spec.data.partition,
        Some(
            PartitionSpec::Dirichlet { .. } | PartitionSpec::Pathological { .. } | PartitionSpec::Natural {}
        )
    );
    require(!(is_per_record && depends_on_records), || {
        format!(
            "`{ledger}` has a privacy budget, and with this `data.partition` one record affects the shards of others; \
             use `iid`, or leave the key out"
        )
    })
}

/// Rejects local training with too few steps to reach `policy.min_records`. The size of the data is checked
/// after loading.
fn check_records_per_update(policy: &SitePolicy, spec: &RunSpec) -> Result<(), JobRefusal> {
    // DP-SGD and private analyses have no batches.
    let is_exempt = policy.is_exempt_by_noise(spec)
        || spec.privacy.as_ref().is_some_and(|privacy| privacy.mechanism() == MechanismKind::DpSgd);
    let Some(steps) = spec.local.steps.filter(|_| !is_exempt && !spec.pipeline().is_evaluation()) else {
        return Ok(());
    };
    // Batches never shrink, so the first round has the fewest records.
    let records = u64::from(steps).saturating_mul(spec.batch(0) as u64);
    require(records >= policy.min_records, || {
        format!(
            "`local.steps` times `local.batch` is {records}, but this site sends only updates of at least {} records \
             (`policy.min_records`); raise one of the two",
            policy.min_records
        )
    })
}

fn check_schema_request(config: &Config, spec: &RunSpec) -> Result<(), JobRefusal> {
    if survey::is_pending(spec) {
        // Its noise is charged to the budget, like that of an update.
        return Ok(());
    }
    let name = &spec.data.name;
    require(spec.asks_for_schema(), || "the run needs no statistics of this worker's data".to_owned())?;
    if config.describes_data {
        return Ok(());
    }
    let detail = format!(
        "this worker sends no statistics of `{name}` (`send_statistics = false`); give `[data.schema]` in the run file"
    );
    Err(JobRefusal::new(DeclineReason::Data, detail))
}

fn check_initial_weights(config: &Config, spec: &RunSpec) -> Result<(), JobRefusal> {
    // The initial weights of a pretrained model follow from the run's seed and the base, and never from records.
    let cause = match config.budgeted_ledger(spec).filter(|_| !is_pretrained(spec)) {
        Some(ledger) => format!("`{ledger}` has a privacy budget and they may depend on its records"),
        None if config.policy.initial_weights => return Ok(()),
        None => "its owner has set `policy.initial_weights = false`".to_owned(),
    };
    let detail = format!(
        "this worker sends no initial weights, because {cause}; submit the run with `--weights FILE`"
    );
    Err(JobRefusal::new(DeclineReason::Privacy, detail))
}

#[cfg(test)]
mod tests;
