//! Samples text from a language model, with or without a fine-tuned adapter.

use crate::{
    checkpoint::Checkpoint,
    error::{Failure, FailureCode, Result},
    model_file::TrainedModel,
    output,
    runtime::Runtime,
    sampling::{Sampler, log_sum_exp},
    stopping::end_tokens,
    tokenizer::Conversation,
};
use serde_json::json;
use spec::pretrained::{FineTuning, FineTuningTask, GenerateRequest};
use std::path::Path;
use transformer::Model;

/// Maximum number of tokens that are held back because they end inside a UTF-8 character.
const PENDING_MAX: usize = 8;

/// Continues prompts with one model and one way of sampling.
pub(crate) struct Generator<'a> {
    pub(crate) model: &'a Model,
    pub(crate) trained: &'a TrainedModel,
    pub(crate) sampler: Sampler,
    pub(crate) end_tokens: Vec<u32>,
    /// Maximum number of new tokens.
    pub(crate) max_tokens: usize,
}

pub(crate) struct Generated {
    pub(crate) text: String,
    tokens: Vec<u32>,
    /// The model's probability of the chosen tokens, including the one that ended the text.
    pub(crate) probability: f64,
    /// `end`, `max_tokens` or `context`.
    pub(crate) stop: &'static str,
}

impl Generator<'_> {
    /// Generates a text, and passes each piece of it to `emit` as soon as it is known.
    pub(crate) fn generate(
        &self,
        prompt: &[u32],
        seed: &[u64],
        emit: &mut dyn FnMut(&str) -> Result<()>,
    ) -> Result<Generated> {
        let checkpoint = &self.trained.checkpoint;
        let mut decoder = self.model.decoder(&self.trained.values)?;
        let mut random = data::stream("generated text", seed);
        let (mut tokens, mut decoded) = (prompt.to_vec(), prompt.len());
        let (mut text, mut probability) = (String::new(), 1.0);
        loop {
            let stop = if tokens.len() - prompt.len() == self.max_tokens {
                Some("max_tokens")
            } else if tokens.len() > checkpoint.context {
                Some("context")
            } else {
                let logits = decoder.extend(&tokens[decoder.position()..])?;
                let token = self.sampler.sample(&logits, &mut random)?;
                probability *= libm::exp(f64::from(logits[token as usize]) - log_sum_exp(&logits));
                let is_end = self.end_tokens.contains(&token);
                tokens.extend((!is_end).then_some(token));
                is_end.then_some("end")
            };
            let (done, pending) = tokens.split_at(decoded);
            let piece = checkpoint.tokenizer()?.decode_after(done, pending)?;
            if stop.is_some() || !piece.ends_with(char::REPLACEMENT_CHARACTER) || pending.len() >= PENDING_MAX
            {
                emit(&piece)?;
                text.push_str(&piece);
                decoded = tokens.len();
            }
            if let Some(stop) = stop {
                return Ok(Generated { text, tokens: tokens.split_off(prompt.len()), probability, stop });
            }
        }
    }
}

pub(crate) fn run(runtime: &Runtime, request: &GenerateRequest) -> Result<()> {
    let sampler = Sampler::new(request)?;
    let (trained, is_chat_model) = open(runtime, &request.model)?;
    let checkpoint = &trained.checkpoint;
    let prompt = prompt_tokens(checkpoint, request, request.chat.unwrap_or(is_chat_model))?;
    let end_tokens = end_tokens(checkpoint)?;
    let model = &checkpoint.load(runtime, trained.seed)?;
    let generator =
        Generator { model, trained: &trained, sampler, end_tokens, max_tokens: request.max_tokens };
    let mut emit = |piece: &str| if request.json { Ok(()) } else { output::print(piece) };
    let Generated { text, tokens, stop, .. } = generator.generate(&prompt, &[request.seed], &mut emit)?;
    if request.json {
        return output::line(
            json!({"text": text, "tokens": tokens, "prompt_tokens": prompt.len(), "stop": stop}),
        );
    }
    output::print("\n")?;
    if stop == "context" {
        output::note(format!("warning: stopped at the model's limit of {} tokens", checkpoint.context));
    }
    Ok(())
}

/// Opens a model file or a base model. Also returns whether the chat template applies by default.
fn open(runtime: &Runtime, model: &str) -> Result<(TrainedModel, bool)> {
    let path = Path::new(model);
    if path.is_file() || path.extension().is_some_and(|ending| ending == "safetensors") {
        let trained = TrainedModel::read(path, &runtime.sources)?;
        let task = trained.checkpoint.settings.task;
        if task.is_classification() {
            return Err(Failure::usage(format!(
                "{model} is a classifier, not a language model; use `starling predict`"
            )));
        }
        return Ok((trained, task == FineTuningTask::Chat));
    }
    if path.join("adapter_config.json").is_file() && !path.join("config.json").is_file() {
        let text =
            format!("{model} is a PEFT adapter folder; give the run's model file (.safetensors) instead");
        return Err(Failure::usage(text));
    }
    let settings = FineTuning::new(model, FineTuningTask::Text);
    let trained = TrainedModel::untuned(&settings, &runtime.sources)?;
    let has_template = trained.checkpoint.tokenizer()?.has_template();
    Ok((trained, has_template))
}

fn prompt_tokens(checkpoint: &Checkpoint, request: &GenerateRequest, is_chat: bool) -> Result<Vec<u32>> {
    let tokenizer = checkpoint.tokenizer()?;
    let tokens = if is_chat {
        tokenizer.require_template(&checkpoint.settings.base)?;
        tokenizer
            .encode_chat_prompt(&Conversation::from_prompt(request.system.as_deref(), &request.prompt))
            .map(|encoded| {
                for part in &encoded.unused {
                    output::warn(format!("unused: {part}"));
                }
                encoded.tokens
            })
    } else if request.system.is_some() {
        return Err(Failure::usage(
            "--system needs the chat template; add `--chat true`, or leave the flag out",
        ));
    } else {
        tokenizer.encode_prompt(&request.prompt)
    };
    let tokens =
        tokens.map_err(|unusable| Failure::new(FailureCode::Failed, format!("the prompt is {unusable}")))?;
    if !(1..=checkpoint.context).contains(&tokens.len()) {
        let text =
            format!("the prompt has {} tokens; the model accepts 1 to {}", tokens.len(), checkpoint.context);
        return Err(Failure::usage(text));
    }
    Ok(tokens)
}
