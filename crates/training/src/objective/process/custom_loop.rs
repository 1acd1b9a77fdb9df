//! The `fit` request, which runs one round of a model's custom training loop.
//!
//! The process may send progress reports before its response, but only if the request has the key `progress`. The
//! response may have `records_used`, the number of distinct records that the round trained on.

use super::{ModelProcess, OpenProcessModel, copy_out, field};
use crate::{
    ProgressCallback,
    objective::{CustomLoopRound, FitRequest, FitResult, ObjectiveError},
};
use serde_json::json;

impl ModelProcess {
    /// Trains from the weights `w`, and replaces them with the result.
    pub(super) fn run_custom_loop(
        &mut self,
        w: &mut [f32],
        request: FitRequest,
        details: Option<(CustomLoopRound<'_>, ProgressCallback<'_>)>,
    ) -> Result<FitResult, ObjectiveError> {
        self.write_weights(w)?;
        let mut question = json!({"ask": "fit", "round": request.round, "lr": request.lr});
        if let Some(scale) = self.lr_scale {
            question["lr_scale"] = json!(scale);
        }
        if let Some((round, _)) = &details {
            question["rounds"] = json!(round.rounds);
            question["client"] = json!(round.client.number);
            question["indices"] = json!(round.client.examples);
            question["progress"] = json!(true);
        }
        let mut answer = self.request(&question)?;
        if let Some((round, report)) = details {
            answer = self.follow_progress(answer, round.steps.into(), report)?;
        }
        self.deaths = 0;
        self.records_used = field(&answer, "records_used")?;
        let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
        copy_out(arrangement, &memory.weights()[..*trained], w);
        let steps = answer["steps"].as_u64().map(|steps| u32::try_from(steps).unwrap_or(u32::MAX));
        let loss = answer.get("loss").map(|loss| loss.as_f64().unwrap_or(f64::NAN));
        Ok(FitResult { steps, loss })
    }
}
