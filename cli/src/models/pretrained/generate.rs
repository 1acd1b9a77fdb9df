//! `starling generate`: samples text from a pretrained language model.

use super::BaseModelArgs;
use causes::CommandError;
use spec::pretrained::{
    GenerateRequest,
    protocol::{Action, GenerationOptions},
};

/// Samples text from a pretrained language model, with or without a fine-tuned adapter.
///
/// The text is printed as it is generated. Sampling applies the temperature first, and then keeps the most likely
/// tokens by --top-k and --top-p, or by a Bregman decoder ("Foundations of Top-k Decoding", Noarov et al. 2025).
/// A Bregman decoder renormalises the kept probabilities by the divergence with the given alpha, and with
/// --bregman-lambda also chooses how many tokens to keep at each step. Equal seeds give equal text.
///
/// This command needs the binary `starling-pretrained`.
///
/// JSON fields: text, tokens, prompt_tokens, stop (end, max_tokens or context).
#[derive(Debug, clap::Args)]
pub(crate) struct GenerateArgs {
    /// Model file of a run with `kind = "pretrained"`, or the name or folder of a base model
    model: String,
    /// Text to continue, or the user's message for a chat model
    prompt: String,
    /// System message for a chat model
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Whether to apply the chat template [default: true for a chat model]
    #[arg(long, value_name = "BOOL")]
    chat: Option<bool>,
    /// Maximum number of new tokens
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=32_768))]
    max_tokens: u32,
    /// Softmax temperature; 0 always takes the most likely token
    #[arg(long, value_name = "T", default_value_t = 1.0, value_parser = non_negative)]
    temperature: f64,
    /// Keeps the K most likely tokens
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..))]
    top_k: Option<u32>,
    /// Keeps the fewest most likely tokens whose probabilities add up to P
    #[arg(long, value_name = "P", value_parser = probability, conflicts_with = "bregman_alpha")]
    top_p: Option<f64>,
    /// Uses the Bregman decoder with this alpha; 1 is the KL divergence, which equals top-k
    #[arg(long, value_name = "ALPHA", value_parser = positive)]
    bregman_alpha: Option<f64>,
    /// Cost of each kept token, from which the Bregman decoder chooses k [default: k is --top-k]
    #[arg(long, value_name = "LAMBDA", value_parser = positive, requires = "bregman_alpha")]
    bregman_lambda: Option<f64>,
    /// Seed of the sampling
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
    #[command(flatten)]
    base: BaseModelArgs,
    /// Number of threads; 0 uses one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Prints one JSON object at the end instead of text
    #[arg(long)]
    json: bool,
}

/// Flags of `starling predict` for a pretrained language model.
#[derive(Debug, clap::Args)]
pub(crate) struct AnswerArgs {
    /// Maximum number of tokens in a language model's answer [default: 128]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32_768))]
    max_tokens: Option<u32>,
    /// Softmax temperature of a language model [default: 0, which always takes the most likely token]
    #[arg(long, value_name = "T", value_parser = non_negative)]
    temperature: Option<f64>,
    /// Seed of a language model's sampling [default: 0]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
}

impl AnswerArgs {
    pub(crate) fn options(&self) -> GenerationOptions {
        let max_tokens = self.max_tokens.map(|tokens| tokens as usize);
        GenerationOptions { max_tokens, temperature: self.temperature, seed: self.seed }
    }

    /// Rejects the flags for a model that is not a pretrained one.
    pub(crate) fn refuse(&self) -> Result<(), CommandError> {
        let text = "--max-tokens, --temperature and --seed apply only to a pretrained language model; leave them out";
        if self.options() == GenerationOptions::default() { Ok(()) } else { Err(CommandError::usage(text)) }
    }
}

fn non_negative(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|number| (0.0..f64::INFINITY).contains(number))
        .ok_or("expected a number of at least 0")
}

fn positive(text: &str) -> Result<f64, &'static str> {
    non_negative(text).ok().filter(|number| *number > 0.0).ok_or("expected a number above 0")
}

fn probability(text: &str) -> Result<f64, &'static str> {
    positive(text).ok().filter(|number| *number <= 1.0).ok_or("expected a number above 0 and at most 1")
}

/// Runs `starling generate`.
pub(crate) fn generate(args: GenerateArgs) -> Result<(), CommandError> {
    if args.bregman_alpha.is_some() && args.bregman_lambda.is_none() && args.top_k.is_none() {
        return Err(CommandError::usage(
            "--bregman-alpha needs --bregman-lambda or --top-k, to decide how many tokens to keep",
        ));
    }
    let request = GenerateRequest {
        model: args.model,
        prompt: args.prompt,
        system: args.system,
        chat: args.chat,
        max_tokens: args.max_tokens as usize,
        temperature: args.temperature,
        top_k: args.top_k.map(|k| k as usize),
        top_p: args.top_p,
        bregman_alpha: args.bregman_alpha,
        bregman_lambda: args.bregman_lambda,
        seed: args.seed,
        json: args.json,
    };
    args.base.hand_over(Action::Generate(request), args.threads)
}
