//! The supported architectures, and the defaults that `transformers` gives their sizes.

use crate::Task;

/// A group of architectures with the same structure and module names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Bert,
    DistilBert,
    Roberta,
    ModernBert,
    Llama,
    Qwen2,
    Qwen3,
    Mistral,
    Gemma2,
    Gemma3,
    Phi3,
    SmolLm3,
    Gpt2,
    Vit,
    Dinov2,
}

/// The `model_type` of Gemma 3 with a vision tower. Only its language model is used.
pub(super) const MULTIMODAL_GEMMA: &str = "gemma3";

pub(crate) const MODEL_TYPES: [(&str, Family); 17] = [
    ("bert", Family::Bert),
    ("distilbert", Family::DistilBert),
    ("roberta", Family::Roberta),
    ("xlm-roberta", Family::Roberta),
    ("modernbert", Family::ModernBert),
    ("llama", Family::Llama),
    ("qwen2", Family::Qwen2),
    ("qwen3", Family::Qwen3),
    ("mistral", Family::Mistral),
    ("gemma2", Family::Gemma2),
    ("gemma3_text", Family::Gemma3),
    (MULTIMODAL_GEMMA, Family::Gemma3),
    ("phi3", Family::Phi3),
    ("smollm3", Family::SmolLm3),
    ("gpt2", Family::Gpt2),
    ("vit", Family::Vit),
    ("dinov2", Family::Dinov2),
];

/// The values of absent keys. Published configurations of Gemma 3 rely on them.
#[derive(Debug, Clone, Copy)]
pub(super) struct DefaultSizes {
    pub(super) layers: usize,
    pub(super) width: usize,
    pub(super) heads: usize,
    pub(super) mlp_width: usize,
    pub(super) vocabulary: usize,
    pub(super) positions: usize,
}

impl Family {
    /// Whether a token attends only to itself and earlier tokens.
    pub(crate) fn is_causal(self) -> bool {
        self.is_llama_like() || self == Self::Gpt2
    }

    /// Whether a block normalises after each residual sum instead of before each branch.
    pub(crate) fn is_post_norm(self) -> bool {
        matches!(self, Self::Bert | Self::DistilBert | Self::Roberta)
    }

    /// Whether the model is a decoder with RMS normalisation, rotary embeddings and a gated MLP.
    pub(crate) fn is_llama_like(self) -> bool {
        self.is_gemma()
            || matches!(
                self,
                Self::Llama | Self::Qwen2 | Self::Qwen3 | Self::Mistral | Self::Phi3 | Self::SmolLm3
            )
    }

    /// Whether the model scales its embeddings, normalises the output of each branch, and stores the weights
    /// of its normalisations as differences from 1.
    pub(crate) fn is_gemma(self) -> bool {
        matches!(self, Self::Gemma2 | Self::Gemma3)
    }

    pub(crate) fn reads_images(self) -> bool {
        matches!(self, Self::Vit | Self::Dinov2)
    }

    pub(super) fn supports(self, task: Task) -> bool {
        match task {
            Task::SequenceClassification { .. } => !self.is_causal() && !self.reads_images(),
            Task::CausalLm => self.is_causal(),
            Task::ImageClassification { .. } => self.reads_images(),
        }
    }

    pub(super) fn default_sizes(self) -> DefaultSizes {
        let [layers, width, heads, mlp_width, vocabulary, positions] = match self {
            Self::Bert | Self::Roberta | Self::Vit | Self::Dinov2 => [12, 768, 12, 3_072, 30_522, 512],
            Self::DistilBert => [6, 768, 12, 3_072, 30_522, 512],
            Self::ModernBert => [22, 768, 12, 1_152, 50_368, 8_192],
            Self::Llama => [32, 4_096, 32, 11_008, 32_000, 2_048],
            Self::Qwen2 | Self::Qwen3 => [32, 4_096, 32, 22_016, 151_936, 32_768],
            Self::Mistral => [32, 4_096, 32, 14_336, 32_000, 131_072],
            Self::Gemma2 => [26, 2_304, 8, 9_216, 256_000, 8_192],
            Self::Gemma3 => [26, 2_304, 8, 9_216, 262_208, 131_072],
            Self::Phi3 => [32, 3_072, 32, 8_192, 32_064, 4_096],
            Self::SmolLm3 => [36, 2_048, 16, 11_008, 128_256, 32_768],
            Self::Gpt2 => [12, 768, 12, 3_072, 50_257, 1_024],
        };
        DefaultSizes { layers, width, heads, mlp_width, vocabulary, positions }
    }
}
