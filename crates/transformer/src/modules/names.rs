//! The names of modules in `transformers` 5, and the names under which it saves their tensors.

use crate::config::{Config, Family};

/// The module names that differ between architectures.
#[derive(Debug)]
pub(crate) struct Names {
    /// The base model's name inside a model with a head.
    pub(crate) prefix: &'static str,
    pub(super) blocks: &'static str,
    pub(super) projections: &'static [&'static str],
    pub(super) attention_output: &'static str,
    pub(super) mlp: [&'static str; 2],
    pub(super) norms: [&'static str; 2],
    pub(super) embedding_norm: Option<&'static str>,
    pub(super) final_norm: Option<&'static str>,
    /// PEFT's default targets. Where it has none, these are the layers that compute queries and values.
    pub(crate) default_targets: &'static [&'static str],
}

const BERT: Names = Names {
    prefix: "bert",
    blocks: "encoder.layer",
    projections: &["attention.self.query", "attention.self.key", "attention.self.value"],
    attention_output: "attention.output.dense",
    mlp: ["intermediate.dense", "output.dense"],
    norms: ["attention.output.LayerNorm", "output.LayerNorm"],
    embedding_norm: Some("embeddings.LayerNorm"),
    final_norm: None,
    default_targets: &["query", "value"],
};

const DISTILBERT: Names = Names {
    prefix: "distilbert",
    blocks: "transformer.layer",
    projections: &["attention.q_lin", "attention.k_lin", "attention.v_lin"],
    attention_output: "attention.out_lin",
    mlp: ["ffn.lin1", "ffn.lin2"],
    norms: ["sa_layer_norm", "output_layer_norm"],
    embedding_norm: Some("embeddings.LayerNorm"),
    final_norm: None,
    default_targets: &["q_lin", "v_lin"],
};

const LLAMA: Names = Names {
    prefix: "model",
    blocks: "layers",
    projections: &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
    attention_output: "self_attn.o_proj",
    mlp: ["mlp.up_proj", "mlp.down_proj"],
    norms: ["input_layernorm", "post_attention_layernorm"],
    embedding_norm: None,
    final_norm: Some("norm"),
    default_targets: &["q_proj", "v_proj"],
};

const GPT2: Names = Names {
    prefix: "transformer",
    blocks: "h",
    projections: &["attn.c_attn"],
    attention_output: "attn.c_proj",
    mlp: ["mlp.c_fc", "mlp.c_proj"],
    norms: ["ln_1", "ln_2"],
    embedding_norm: None,
    final_norm: Some("ln_f"),
    default_targets: &["c_attn"],
};

const VIT: Names = Names {
    prefix: "vit",
    blocks: "layers",
    projections: &["attention.q_proj", "attention.k_proj", "attention.v_proj"],
    attention_output: "attention.o_proj",
    mlp: ["mlp.fc1", "mlp.fc2"],
    norms: ["layernorm_before", "layernorm_after"],
    embedding_norm: None,
    final_norm: Some("layernorm"),
    default_targets: &["q_proj", "v_proj"],
};

const MODERNBERT: Names = Names {
    prefix: "model",
    blocks: "layers",
    projections: &["attn.Wqkv"],
    attention_output: "attn.Wo",
    mlp: ["mlp.Wi", "mlp.Wo"],
    norms: ["attn_norm", "mlp_norm"],
    embedding_norm: Some("embeddings.norm"),
    final_norm: Some("final_norm"),
    default_targets: &["Wqkv"],
};

impl Names {
    pub(crate) fn new(config: &Config) -> Self {
        match config.family {
            Family::Bert => BERT,
            Family::Roberta => Self { prefix: "roberta", ..BERT },
            Family::DistilBert => DISTILBERT,
            Family::ModernBert => MODERNBERT,
            Family::Llama | Family::Qwen2 | Family::Qwen3 | Family::Mistral | Family::SmolLm3 => LLAMA,
            Family::Gemma2 | Family::Gemma3 => Self {
                prefix: if config.is_multimodal() { "model.language_model" } else { "model" },
                norms: ["input_layernorm", "pre_feedforward_layernorm"],
                ..LLAMA
            },
            Family::Phi3 => Self {
                projections: &["self_attn.qkv_proj"],
                mlp: ["mlp.gate_up_proj", "mlp.down_proj"],
                default_targets: &["qkv_proj"],
                ..LLAMA
            },
            Family::Gpt2 => GPT2,
            Family::Vit => VIT,
            Family::Dinov2 => Self {
                prefix: "dinov2",
                blocks: "encoder.layer",
                mlp: if config.is_gated { LLAMA.mlp } else { VIT.mlp },
                norms: ["norm1", "norm2"],
                ..VIT
            },
        }
    }
}

/// Returns the name under which `transformers` saves a tensor. It is the module's name before version 5.
pub(crate) fn saved_name(name: &str) -> String {
    let attention = [
        (".q_proj.", ".attention.query."),
        (".k_proj.", ".attention.key."),
        (".v_proj.", ".attention.value."),
        (".o_proj.", ".output.dense."),
    ];
    let others: &[_] = match name.split('.').next() {
        Some("vit") => &[
            (".layers.", ".encoder.layer."),
            (".mlp.fc1.", ".intermediate.dense."),
            (".mlp.fc2.", ".output.dense."),
        ],
        Some("dinov2") => &[(".down_proj.", ".weights_out.")],
        _ => return name.replace("model.language_model.", "language_model.model."),
    };
    attention.iter().chain(others).fold(name.to_owned(), |name, (module, saved)| name.replace(module, saved))
}
