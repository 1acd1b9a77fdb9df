//! The `fit` request, which runs one round of a model's custom training loop.
//!
//! The process may send progress reports before its response, but only if the request has the key `progress`. The
//! response may have `records_used`, the number of distinct records that the round trained on.
//!
//! A process with the capability `corrected_fit` may get the keys `prox` and `shift`. The second means that the shared
//! vector of that name holds a correction.

use super::{ModelProcess, OpenProcessModel, copy_in, copy_out, field};
use crate::{
    ProgressCallback,
    objective::{CustomLoopRound, FitRequest, FitResult, ObjectiveError},
};
use serde_json::{Value, json};
use spec::ExternalModel;

const SHIFT: &str = "shift";

/// What the algorithm adds to each step of a custom loop.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StepCorrection {
    prox: f32,
    has_shift: bool,
}

impl StepCorrection {
    /// Returns an empty correction if the process can apply corrections.
    pub(super) fn from_handshake(response: &Value) -> Result<Option<Self>, ObjectiveError> {
        let can: Vec<String> = field(response, "can")?;
        Ok(can.iter().any(|name| name == ExternalModel::CORRECTED_FIT).then(Self::default))
    }
}

impl ModelProcess {
    /// Records the correction for the next round, and copies its vector to shared memory.
    pub(super) fn share_correction(
        &mut self,
        prox: f32,
        shift: Option<&[f32]>,
    ) -> Result<(), ObjectiveError> {
        let Some(correction) = &mut self.correction else { return Ok(()) };
        *correction = StepCorrection { prox, has_shift: shift.is_some() };
        if let Some(shift) = shift {
            self.extend_memory(&[SHIFT])?;
            let OpenProcessModel { memory, arrangement, trained, .. } = self.model()?;
            copy_in(arrangement, shift, &mut memory.named_vector(SHIFT)[..*trained]);
        }
        Ok(())
    }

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
        if let Some(StepCorrection { prox, has_shift }) = self.correction {
            question["prox"] = json!(prox);
            question[SHIFT] = json!(has_shift);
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
