//! The frequencies of rotary position embeddings (Su et al. 2021), with linear, Llama 3, YaRN (Peng et al.
//! 2023) and LongRoPE (Ding et al. 2024) scaling.
//!
//! They are computed in `f32`, as in `transformers`, because the rounding of an angle grows with the
//! position.

use super::fields::Fields;
use super::{Config, Family};
use crate::Result;
use serde_json::json;
use std::f32::consts::TAU;

const ORIGINAL_CONTEXT: &str = "original_max_position_embeddings";
const ROTATED_FRACTION: &str = "partial_rotary_factor";

#[derive(Debug, Clone, Copy)]
enum Scaling {
    None,
    Linear,
    Llama3,
    Yarn,
    LongRope,
}

/// One rotary embedding.
#[derive(Debug, Clone)]
pub(crate) struct Rotary {
    pub(crate) theta: f32,
    /// The factor on the sines and cosines.
    pub(crate) attention_factor: f32,
    /// The angle per position for each rotated pair of dimensions of a head.
    frequencies: Vec<f32>,
    /// LongRoPE's original context, and its frequencies for longer sequences.
    long: Option<(usize, Vec<f32>)>,
}

impl Rotary {
    /// Returns the frequencies for a sequence of `length` tokens.
    pub(crate) fn frequencies(&self, length: usize) -> &[f32] {
        match &self.long {
            Some((context, frequencies)) if length > *context => frequencies,
            _ => &self.frequencies,
        }
    }

    /// Returns the number by which scaling divides each frequency.
    pub(crate) fn factors(&self) -> Vec<f32> {
        let unscaled = unscaled(self.theta, 2 * self.frequencies.len());
        unscaled.iter().zip(&self.frequencies).map(|(unscaled, scaled)| unscaled / scaled).collect()
    }

    /// Reads the embedding of full attention, followed by that of sliding windows if they have their own.
    pub(super) fn read_all(fields: Fields<'_>, config: &Config) -> Result<Vec<Self>> {
        let family = config.family;
        if !family.is_llama_like() && family != Family::ModernBert {
            return Ok(Vec::new());
        }
        // Version 5 of transformers moved `rope_scaling` and the values of theta into `rope_parameters`.
        let legacy = fields.object("rope_scaling")?;
        let theta = |key, default| fields.positive(key, Some(default));
        let [global, local] = match family {
            Family::Gemma3 => [theta("rope_theta", 1e6)?, theta("rope_local_base_freq", 1e4)?],
            Family::ModernBert => {
                let global = theta("global_rope_theta", 160_000.0)?;
                [global, fields.nullable_positive("local_rope_theta", Some(1e4))?.unwrap_or(global)]
            }
            _ => {
                let parameters = if legacy.is_empty() { fields.object("rope_parameters")? } else { legacy };
                let theta = theta("rope_theta", if family == Family::SmolLm3 { 2e6 } else { 1e4 })?;
                return Ok(vec![Self::read(fields, parameters, theta, config)?]);
            }
        };
        let read = |layer_type, theta, is_scaled: bool| {
            let own = fields.object("rope_parameters")?.object(layer_type)?;
            let parameters = if is_scaled && !legacy.is_empty() { legacy } else { own };
            Self::read(fields, parameters, own.positive("rope_theta", Some(theta))?, config)
        };
        Ok(vec![
            read("full_attention", global, true)?,
            read("sliding_attention", local, family == Family::ModernBert)?,
        ])
    }

    fn read(fields: Fields<'_>, parameters: Fields<'_>, theta: f32, config: &Config) -> Result<Self> {
        let is_phi = config.family == Family::Phi3;
        let theta = parameters.positive("rope_theta", Some(theta))?;
        let frequencies = unscaled(theta, rotated_size(fields, parameters, config)?);
        let mut rotary = Self { theta, attention_factor: 1.0, frequencies, long: None };
        let kinds = [
            ("default", Scaling::None),
            ("linear", Scaling::Linear),
            ("llama3", Scaling::Llama3),
            // The first Phi-3 checkpoints call LongRoPE `su` or `yarn`.
            ("yarn", if is_phi { Scaling::LongRope } else { Scaling::Yarn }),
            ("su", Scaling::LongRope),
            ("longrope", Scaling::LongRope),
        ];
        let [current, _] = ["rope_type", "type"].map(|key| parameters.get(key));
        let kind = if current.is_some() { "rope_type" } else { "type" };
        let scaling = parameters.choice(kind, Some(Scaling::None), &kinds).map_err(|_| {
            let key = if fields.get("rope_scaling").is_some() { "rope_scaling" } else { "rope_parameters" };
            fields.invalid(key, "a `rope_type` of default, linear, llama3, yarn or longrope")
        })?;
        let context = || -> Result<(usize, f32)> {
            let inner = parameters.size(ORIGINAL_CONTEXT, config.positions)?;
            let context = fields.size(ORIGINAL_CONTEXT, if is_phi { 4_096 } else { inner })?;
            Ok((context, parameters.positive("factor", Some(config.positions as f32 / context as f32))?))
        };
        match scaling {
            Scaling::None => {}
            Scaling::Linear => rotary.stretch(parameters.positive("factor", None)?, |_, _| 0.0),
            Scaling::Llama3 => rotary.apply_llama3(parameters)?,
            Scaling::Yarn => {
                context().and_then(|(context, factor)| rotary.apply_yarn(parameters, context, factor))?;
            }
            Scaling::LongRope => {
                context().and_then(|(context, factor)| rotary.apply_longrope(parameters, context, factor))?;
            }
        }
        if !rotary.frequencies.iter().chain([&rotary.attention_factor]).all(|value| value.is_finite()) {
            return Err(parameters.invalid(kind, "parameters that give finite rotary frequencies"));
        }
        Ok(rotary)
    }

    /// Divides each frequency by `factor`, except for the fraction that `kept` returns for its index and value.
    fn stretch(&mut self, factor: f32, kept: impl Fn(usize, f32) -> f32) {
        for (index, frequency) in self.frequencies.iter_mut().enumerate() {
            let kept = kept(index, *frequency).clamp(0.0, 1.0);
            *frequency = (1.0 - kept) * *frequency / factor + kept * *frequency;
        }
    }

    fn apply_llama3(&mut self, parameters: Fields<'_>) -> Result<()> {
        let factor = parameters.positive("factor", None)?;
        let low = parameters.positive("low_freq_factor", None)?;
        let high = parameters.positive("high_freq_factor", None)?;
        let context = parameters.positive(ORIGINAL_CONTEXT, None)?;
        if high <= low {
            return Err(parameters.invalid("high_freq_factor", "more than `low_freq_factor`"));
        }
        self.stretch(factor, |_, frequency| (context / (TAU / frequency) - low) / (high - low));
        Ok(())
    }

    fn apply_yarn(&mut self, parameters: Fields<'_>, context: usize, factor: f32) -> Result<()> {
        let pairs = self.frequencies.len() as f32;
        // The index of the pair that makes this many turns within the original context.
        let pair = |turns: f32| pairs * libm::logf(context as f32 / (turns * TAU)) / libm::logf(self.theta);
        let mut first = pair(parameters.positive("beta_fast", Some(32.0))?);
        let mut last = pair(parameters.positive("beta_slow", Some(1.0))?);
        if parameters.flag("truncate", true)? {
            (first, last) = (first.floor(), last.ceil());
        }
        (first, last) = (first.max(0.0), last.min(2.0 * pairs - 1.0));
        let length = if first == last { 1e-3 } else { last - first };
        self.stretch(factor, |index, _| 1.0 - (index as f32 - first) / length);

        let gain = |weight: f32| 1.0 + 0.1 * weight * libm::logf(factor.max(1.0));
        let weights = parameters
            .nullable_positive("mscale", None)?
            .zip(parameters.nullable_positive("mscale_all_dim", None)?);
        let default = weights.map_or(gain(1.0), |(rotated, all)| gain(rotated) / gain(all));
        self.attention_factor = parameters.positive("attention_factor", Some(default))?;
        Ok(())
    }

    fn apply_longrope(&mut self, parameters: Fields<'_>, context: usize, factor: f32) -> Result<()> {
        let [short, long] = ["short_factor", "long_factor"].map(|key| -> Result<Vec<f32>> {
            let factors = parameters.positive_list(key, self.frequencies.len())?;
            Ok(self.frequencies.iter().zip(factors).map(|(frequency, factor)| frequency / factor).collect())
        });
        (self.frequencies, self.long) = (short?, Some((context, long?)));
        let default = (1.0 + libm::logf(factor.max(1.0)) / libm::logf(context as f32)).sqrt();
        self.attention_factor = parameters.positive("attention_factor", Some(default))?;
        Ok(())
    }
}

fn unscaled(theta: f32, size: usize) -> Vec<f32> {
    (0..size / 2).map(|pair| 1.0 / libm::powf(theta, (2 * pair) as f32 / size as f32)).collect()
}

/// Returns how many of a head's dimensions are rotated.
fn rotated_size(fields: Fields<'_>, parameters: Fields<'_>, config: &Config) -> Result<usize> {
    let head_size = config.head_size;
    if !head_size.is_multiple_of(2) {
        return Err(fields.invalid("head_dim", &format!("an even head size, not {head_size}")));
    }
    if config.family != Family::Phi3 {
        parameters.require(ROTATED_FRACTION, &json!(1))?;
    }
    let fraction =
        parameters.positive(ROTATED_FRACTION, Some(fields.positive(ROTATED_FRACTION, Some(1.0))?))?;
    let size = (head_size as f32 * fraction) as usize;
    if !(2..=head_size).contains(&size) || !size.is_multiple_of(2) {
        let source = if parameters.get(ROTATED_FRACTION).is_some() { parameters } else { fields };
        return Err(
            source.invalid(ROTATED_FRACTION, &format!("a fraction of {head_size} that is an even number"))
        );
    }
    Ok(size)
}
