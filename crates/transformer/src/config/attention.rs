//! Reads how each block attends: its sliding window, its rotary embedding and the form of its scores.

use super::fields::Fields;
use super::rotary::Rotary;
use super::{Config, Family};
use crate::Result;
use crate::ops::ScoreOptions;
use serde_json::Value;

/// The attention of one block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockAttention {
    pub(crate) scores: ScoreOptions,
    /// An index into [`Config::rotaries`].
    pub(crate) rotary: Option<usize>,
}

impl Config {
    pub(super) fn read_attention(&mut self, fields: Fields<'_>) -> Result<()> {
        let family = self.family;
        if family.is_llama_like() {
            let default = match family {
                Family::Mistral => Some(8),
                Family::Gemma2 | Family::Gemma3 | Family::SmolLm3 => Some(4),
                _ => None,
            };
            self.key_value_heads =
                fields.nullable_size("num_key_value_heads", default)?.unwrap_or(self.heads);
            if !self.heads.is_multiple_of(self.key_value_heads) {
                return Err(fields.invalid("num_key_value_heads", &format!("a divisor of {}", self.heads)));
            }
        }
        self.rotaries = Rotary::read_all(fields, self)?;
        let mut scores = ScoreOptions::default();
        if family.is_gemma() {
            scores.scale = Some(1.0 / fields.positive("query_pre_attn_scalar", Some(256.0))?.sqrt());
        }
        if family == Family::Gemma2 {
            scores.soft_cap = fields.nullable_positive("attn_logit_softcapping", Some(50.0))?;
        }
        let is_rotated = self.read_rotated_layers(fields)?;
        let max_distance = read_max_distance(fields, family)?;
        let is_sliding = self.read_sliding_layers(fields, max_distance.is_some(), &is_rotated)?;
        for (is_sliding, is_rotated) in is_sliding.into_iter().zip(is_rotated) {
            scores.max_distance = max_distance.filter(|_| is_sliding);
            let rotary = is_rotated.then_some(usize::from(is_sliding && self.rotaries.len() > 1));
            self.attention.push(BlockAttention { scores, rotary });
        }
        Ok(())
    }

    fn read_rotated_layers(&self, fields: Fields<'_>) -> Result<Vec<bool>> {
        if self.family != Family::SmolLm3 {
            return Ok(vec![!self.rotaries.is_empty(); self.layers]);
        }
        let interval = fields.size("no_rope_layer_interval", 4)?;
        let default = (1..=self.layers).map(|number| number % interval != 0).collect();
        // Despite the key's name, 1 marks a layer that has a rotary embedding.
        fields
            .list("no_rope_layers", Some(default), self.layers, "0 or 1", |value| Some(value.as_u64()? != 0))
    }

    fn read_sliding_layers(
        &self,
        fields: Fields<'_>,
        has_window: bool,
        is_rotated: &[bool],
    ) -> Result<Vec<bool>> {
        let layers = |is_sliding: &dyn Fn(usize) -> bool| -> Vec<bool> {
            (0..self.layers).map(|index| has_window && is_sliding(index)).collect()
        };
        let default = match self.family {
            Family::Qwen2 | Family::Qwen3 => {
                let first = fields.index("max_window_layers", 28)?;
                layers(&|index| index >= first)
            }
            Family::Gemma2 => layers(&|index| index % 2 == 0),
            Family::Gemma3 => {
                let period = fields.size("sliding_window_pattern", 6)?;
                layers(&|index| (index + 1) % period != 0)
            }
            Family::ModernBert => {
                let period = fields.size("global_attn_every_n_layers", 3)?;
                layers(&|index| index % period != 0)
            }
            Family::SmolLm3 => layers(&|index| !is_rotated[index]),
            Family::Phi3 => return Ok(layers(&|_| true)),
            _ => layers(&|_| true),
        };
        if !has_window {
            let is_full =
                |types: &Value| types.as_array().is_some_and(|all| all.iter().all(|t| t == "full_attention"));
            if !fields.get("layer_types").is_none_or(is_full) {
                return Err(fields.invalid(
                    "layer_types",
                    "`full_attention` for every layer of a model without a sliding window",
                ));
            }
            return Ok(default);
        }
        fields.list(
            "layer_types",
            Some(default),
            self.layers,
            "`full_attention` or `sliding_attention`",
            |value| match value.as_str()? {
                "full_attention" => Some(false),
                "sliding_attention" => Some(true),
                _ => None,
            },
        )
    }
}

/// Returns the largest distance between a query and its keys in a layer with a sliding window.
fn read_max_distance(fields: Fields<'_>, family: Family) -> Result<Option<usize>> {
    const KEY: &str = "sliding_window";
    let window = match family {
        Family::ModernBert => return Ok(Some(fields.index(KEY, fields.size("local_attention", 128)? / 2)?)),
        Family::Qwen2 | Family::Qwen3 | Family::SmolLm3 if !fields.flag("use_sliding_window", false)? => {
            // These checkpoints give a size even though the window is switched off.
            fields.get(KEY);
            None
        }
        Family::Qwen2 | Family::Qwen3 | Family::Mistral => fields.nullable_size(KEY, Some(4_096))?,
        Family::Gemma2 | Family::Gemma3 => {
            Some(fields.nullable_size(KEY, Some(4_096))?.ok_or_else(|| fields.invalid(KEY, "a size"))?)
        }
        Family::Phi3 | Family::SmolLm3 => fields.nullable_size(KEY, None)?,
        _ => {
            fields.require("use_sliding_window", &Value::Bool(false))?;
            fields.require(KEY, &Value::Null)?;
            None
        }
    };
    Ok(window.map(|size| size - 1))
}
