//! The job that answers one question of an analysis: it loads the rows, downloads the question and computes the sums.

use super::{BlockingTrainer, JobError, JobPermit, JobRunner, confirmation, limits, unless_cancelled};
use algorithms::Vectors;
use analyses::Question;
use proto::{
    analysis::{PACKING_BYTES, POOLED_COUNTS, parse_question, unpack},
    v1::{DeclineReason, Phase},
};
use site::{Config, client_state::PendingUpload, config::memory::limit_bytes, message::Assignment};
use spec::plan::RunPlan;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A question is in memory as downloaded, as parsed, and in the cache of the analysis.
const QUESTION_COPIES: u64 = 3;
/// The most elements in the vector of pooled counts.
const MAX_POOLED_LENGTH: u64 = 1 << 22;

impl JobRunner {
    /// Returns the runner of the lane for analyses, which shares this one's session, masks and disclosure record.
    pub(in crate::driver) fn for_analyses(&self, config: &Config, trainer: BlockingTrainer) -> Self {
        let Self { line, descriptions, masking, snapshots, gateway, lane, .. } = self;
        let runner = Self::new(
            config,
            line.clone(),
            trainer,
            descriptions.clone(),
            masking.clone(),
            Arc::clone(snapshots),
        );
        Self { gateway: gateway.clone(), hook: self.hook.clone(), lane: lane.for_analyses(), ..runner }
    }

    /// Prepares the rows of a job whose data set is a database query. An analysis that cannot run concurrently with the
    /// other lane's job waits here.
    pub(super) async fn select_snapshot(
        &mut self,
        permit: &JobPermit,
        has_contributed: bool,
        cancel: &CancellationToken,
    ) -> Result<(), JobError> {
        let (spec, snapshots) = (permit.plan.spec(), Arc::clone(&self.snapshots));
        let select = async || {
            let selecting = unless_cancelled(cancel, snapshots.select(&permit.run, spec, has_contributed));
            if snapshots.is_needed(spec) { Ok(selecting.await??) } else { Ok(()) }
        };
        let Some(other) = self.lane.concurrent_job() else { return select().await };
        if !(snapshots.is_needed(spec) && snapshots.is_needed(&other.spec)) {
            select().await?;
            if self.lane.fits_with(spec, other).await {
                return Ok(());
            }
        }
        tracing::info!(run = %permit.run, "waiting for another run's job, which needs the memory or the database snapshot");
        unless_cancelled(cancel, self.lane.run_alone()).await?;
        select().await
    }

    /// Downloads and stores the totals of the size round, if the assignment has them.
    async fn receive_pooled_counts(
        &mut self,
        order: &Assignment,
        cancel: &CancellationToken,
    ) -> Result<(), JobError> {
        let Some(vector) = order.vectors.iter().find(|vector| vector.name == POOLED_COUNTS) else {
            return Ok(());
        };
        let invalid =
            || JobError::declined(DeclineReason::Spec, "the pooled counts are malformed".to_owned());
        if vector.length > MAX_POOLED_LENGTH {
            return Err(invalid());
        }
        self.cache.keep(&order.run, order.vectors.iter().map(|vector| vector.digest));
        let vector = self.fetch_vector(&order.run, order.round, vector, cancel).await?;
        let (words, _) = unpack(&vector).map_err(|_| invalid())?.as_chunks();
        let (run, totals) = (order.run.clone(), words.iter().copied().map(i64::from_le_bytes).collect());
        self.trainer.with_tables(move |tables| tables.store_pooled_counts(&run, totals)).await
    }

    /// Remembers the sites of a masked fit, so that a later evaluation of its model by other sites is declined.
    async fn record_fitted_models(
        &mut self,
        order: &Assignment,
        question: &Question,
    ) -> Result<(), JobError> {
        let Some(masking) = self.masking.clone().filter(|_| order.spec.pipeline().is_masked()) else {
            return Ok(());
        };
        let (run, question, dataset) = (order.run.clone(), question.clone(), order.spec.data.name.clone());
        let fitted = self.trainer.with_tables(move |tables| tables.fitted_models(&run, &question)).await?;
        let Some((models, sites)) = fitted else { return Ok(()) };
        masking.with_rounds(move |rounds| rounds.record_fitted(&dataset, &models, &sites)).await
    }

    /// Computes the answer to an assignment's question, and stores it as pending.
    pub(super) async fn answer_locally(
        &mut self,
        order: &Assignment,
        plan: &RunPlan,
        cancel: &CancellationToken,
    ) -> Result<PendingUpload, JobError> {
        let Assignment { run, round, spec, vectors, .. } = order;
        if spec.charges_workers() {
            self.trainer.admit(order, plan.clone(), 0).await?;
            if let Err(confirmed) = vectors.iter().try_for_each(confirmation::stop_if_withheld) {
                let spec = Arc::clone(spec);
                self.trainer.with_tables(move |tables| tables.check_header(&spec)).await?;
                return Err(confirmed);
            }
        }
        let mut reporter = self.line.reporter(run, *round, Phase::Training, self.began);
        let _clock = reporter.report_on_timer();
        self.receive_pooled_counts(order, cancel).await?;
        let assignment = order.clone();
        let limit =
            self.trainer.with_tables(move |tables| tables.load(&assignment)).await?.question_bytes as u64;
        let invalid = |detail: String| JobError::declined(DeclineReason::Spec, detail);
        let content = vectors
            .iter()
            .filter(|vector| vector.name != POOLED_COUNTS)
            .map(|vector| vector.length.saturating_mul(4).saturating_sub(PACKING_BYTES as u64));
        let bytes = content.fold(0, u64::saturating_add);
        if bytes > limit {
            return Err(invalid(format!("the question has {bytes} bytes, but the run file allows {limit}")));
        }
        if bytes.saturating_mul(QUESTION_COPIES)
            > limit_bytes(&self.policy.memory).map_err(|error| invalid(error.to_string()))?
        {
            return Err(invalid(format!(
                "a question of {bytes} bytes does not fit in `policy.memory`; fit a smaller model"
            )));
        }
        self.cache.keep(run, vectors.iter().map(|vector| vector.digest));
        let mut received = Vectors::new();
        for vector in vectors {
            received.insert(vector.name.clone(), self.fetch_vector(run, *round, vector, cancel).await?);
        }
        let question = parse_question(&received).map_err(|error| invalid(error.to_string()))?;
        self.record_fitted_models(order, &question).await?;
        limits::with_time_limit_and_advice(
            self.policy.round_seconds,
            "analyse fewer columns",
            cancel,
            |token| self.trainer.answer(order.clone(), plan.clone(), question, token),
        )
        .await
    }
}
