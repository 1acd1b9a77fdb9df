//! Assembles a checkpoint's tokenizer in the format of `tokenizer.json`, as `AutoTokenizer` of transformers 5 does.
//!
//! For a known tokenizer class, transformers keeps only the vocabulary and post-processor of `tokenizer.json`, and
//! takes the other stages from the class and `tokenizer_config.json`. The ids can differ from those of the file alone.
//! SmolLM2's file, for example, splits digits before anything else, and its class does not.

use crate::{base::BaseFolder, error::Result};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

pub(super) const TOKENIZER: &str = "tokenizer.json";
pub(super) const SETTINGS: &str = "tokenizer_config.json";
const NAMED_TOKENS: [&str; 7] =
    ["bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"];
/// The pattern with which Qwen's tokenizer splits a text.
const QWEN_PIECES: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// The tokenizer classes whose stages are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TokenizerClass {
    Bert,
    Gpt2,
    Roberta,
    XlmRoberta,
    Llama,
    Qwen,
    Gemma,
    /// `tokenizer.json` is used as it is.
    Generic,
}

impl TokenizerClass {
    fn detect(settings: &Value, model_type: &str, file: &Value) -> Self {
        let declared = settings["tokenizer_class"].as_str().map(|class| class.trim_end_matches("Fast"));
        let is_byte_level = || file["pre_tokenizer"].to_string().contains("\"ByteLevel\"");
        match (declared, model_type) {
            (_, "qwen2" | "mistral" | "phi3" | "modernbert") => Self::Generic,
            (Some("Qwen2Tokenizer") | None, "qwen3") => Self::Qwen,
            (Some("GemmaTokenizer") | None, "gemma2" | "gemma3" | "gemma3_text") => Self::Gemma,
            (Some("BertTokenizer" | "DistilBertTokenizer"), _) | (None, "bert" | "distilbert") => Self::Bert,
            (Some("GPT2Tokenizer"), _) | (None, "gpt2") => Self::Gpt2,
            (Some("RobertaTokenizer"), _) | (None, "roberta") => Self::Roberta,
            (Some("XLMRobertaTokenizer"), _) | (None, "xlm-roberta") => Self::XlmRoberta,
            (Some("LlamaTokenizer"), _) if !is_byte_level() => Self::Llama,
            _ => Self::Generic,
        }
    }

    /// Returns the class's special tokens, in the order of [`NAMED_TOKENS`].
    fn default_tokens(self) -> [&'static str; 7] {
        match self {
            Self::Bert => ["", "", "[UNK]", "[SEP]", "[PAD]", "[CLS]", "[MASK]"],
            Self::Gpt2 => ["<|endoftext|>", "<|endoftext|>", "<|endoftext|>", "", "", "", ""],
            Self::Roberta | Self::XlmRoberta => ["<s>", "</s>", "<unk>", "</s>", "<pad>", "<s>", "<mask>"],
            Self::Llama => ["<s>", "</s>", "<unk>", "", "", "", ""],
            Self::Qwen => ["", "<|endoftext|>", "<|endoftext|>", "", "<|endoftext|>", "", ""],
            Self::Gemma => ["<bos>", "<eos>", "<unk>", "", "<pad>", "", "<mask>"],
            Self::Generic => [""; 7],
        }
    }
}

/// A complete description of a tokenizer.
#[derive(Debug)]
pub(super) struct Pipeline {
    /// The contents of an equivalent `tokenizer.json`, without padding and truncation.
    pub(super) json: Value,
    /// The special tokens by role, such as `eos_token`.
    pub(super) named_tokens: BTreeMap<&'static str, String>,
    /// Whether a long text loses its start and not its end.
    pub(super) truncates_left: bool,
    /// RoBERTa has two separators in a pair, although `json` adds one, and a space before each word of a list.
    pub(super) is_roberta: bool,
}

impl Pipeline {
    pub(super) fn read(folder: &BaseFolder, model_type: &str, settings: &Value) -> Result<Self> {
        let mut json = folder.json(TOKENIZER)?;
        let class = TokenizerClass::detect(settings, model_type, &json);
        if json.is_null() {
            json = read_vocabulary_files(folder, class, settings)?;
        }
        if !json["model"].is_object() {
            return Err(folder.invalid(TOKENIZER, "has no `model`"));
        }
        if settings["split_special_tokens"] == true {
            return Err(folder.invalid(SETTINGS, "sets `split_special_tokens`, which is not supported"));
        }
        if settings["sanitize_control_tokens"] == true {
            crate::output::warn(
                "the base model's `sanitize_control_tokens` is not applied; remove special tokens from the records",
            );
        }
        // transformers reads the older files only if the settings do not list the added tokens.
        let is_legacy = !settings["added_tokens_decoder"].is_object();
        let legacy = |file: &str| if is_legacy { folder.json(file) } else { Ok(Value::Null) };
        let token_map = legacy("special_tokens_map.json")?;
        let mut named_tokens = BTreeMap::new();
        for (role, default) in NAMED_TOKENS.into_iter().zip(class.default_tokens()) {
            let token = token_map.get(role).or_else(|| settings.get(role)).map_or(Some(default), content);
            named_tokens
                .extend(token.filter(|token| !token.is_empty()).map(|token| (role, token.to_owned())));
        }
        let side = settings["truncation_side"].as_str().or(json["truncation"]["direction"].as_str());
        let truncates_left = match side.map(str::to_lowercase).as_deref() {
            None | Some("right") => false,
            Some("left") => true,
            Some(other) => {
                return Err(folder.invalid(
                    SETTINGS,
                    format!("has `truncation_side` = {other:?}; expected left or right"),
                ));
            }
        };
        let is_roberta = class == TokenizerClass::Roberta;
        let mut pipeline = Self { json, named_tokens, truncates_left, is_roberta };
        pipeline.add_tokens(settings, &token_map, &legacy("added_tokens.json")?);
        pipeline.rebuild_stages(class, settings);
        for stage in ["truncation", "padding"] {
            pipeline.json[stage] = Value::Null;
        }
        Ok(pipeline)
    }

    /// Merges the added tokens of all files, and adds the special tokens that none of them lists.
    fn add_tokens(&mut self, settings: &Value, token_map: &Value, legacy: &Value) {
        let mut by_id = BTreeMap::new();
        for (token, id) in legacy.as_object().into_iter().flatten() {
            by_id.extend(id.as_u64().map(|id| (id, json!({"content": token, "normalized": true}))));
        }
        for token in self.json["added_tokens"].as_array().into_iter().flatten() {
            by_id.extend(token["id"].as_u64().map(|id| (id, token.clone())));
        }
        for (id, token) in settings["added_tokens_decoder"].as_object().into_iter().flatten() {
            by_id.extend(id.parse().ok().map(|id: u64| (id, token.clone())));
        }
        let lists = [settings, token_map]
            .into_iter()
            .flat_map(|file| [&file["additional_special_tokens"], &file["extra_special_tokens"]]);
        let extra = lists.filter_map(Value::as_array).flatten().filter_map(content);
        for token in self.named_tokens.values().map(String::as_str).chain(extra) {
            if let Some(id) = self.json["model"]["vocab"][token].as_u64() {
                by_id.entry(id).or_insert_with(|| json!({"content": token, "special": true}));
            }
        }
        let complete = |(id, token): (u64, Value)| {
            let mut entry = json!({"id": id, "content": token["content"]});
            for flag in ["single_word", "lstrip", "rstrip", "normalized", "special"] {
                entry[flag] = (token[flag] == true).into();
            }
            entry
        };
        self.json["added_tokens"] = by_id.into_iter().map(complete).collect();
    }

    fn rebuild_stages(&mut self, class: TokenizerClass, settings: &Value) {
        let flag = |key: &str, default: bool| settings[key].as_bool().unwrap_or(default);
        let json = &mut self.json;
        // Older files write each merge as one string.
        for merge in json["model"].get_mut("merges").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some((left, right)) = merge.as_str().and_then(|merge| merge.split_once(' ')) {
                *merge = Value::Array(vec![left.into(), right.into()]);
            }
        }
        match class {
            TokenizerClass::Generic => return,
            TokenizerClass::Bert => {
                let vocabulary = json["model"]["vocab"].take();
                json["model"] = json!({
                    "type": "WordPiece", "unk_token": self.named_tokens.get("unk_token"),
                    "continuing_subword_prefix": "##", "max_input_chars_per_word": 100,
                });
                json["model"]["vocab"] = vocabulary;
                json["normalizer"] = json!({
                    "type": "BertNormalizer", "clean_text": true, "strip_accents": settings["strip_accents"],
                    "handle_chinese_chars": flag("tokenize_chinese_chars", true),
                    "lowercase": flag("do_lower_case", true),
                });
                json["pre_tokenizer"] = json!({"type": "BertPreTokenizer"});
                json["decoder"] = json!({"type": "WordPiece", "prefix": "##", "cleanup": true});
            }
            TokenizerClass::Gpt2 | TokenizerClass::Roberta => {
                replace_bpe_options(&mut json["model"], false);
                json["normalizer"] = Value::Null;
                json["pre_tokenizer"] = json!({
                    "type": "ByteLevel", "add_prefix_space": flag("add_prefix_space", false), "trim_offsets": true,
                });
                json["decoder"] = json["pre_tokenizer"].clone();
            }
            TokenizerClass::XlmRoberta => {
                let stages = json["normalizer"]["normalizers"].as_array();
                let stages = stages.map_or(std::slice::from_ref(&json["normalizer"]), Vec::as_slice);
                let character_map = stages.iter().find(|stage| stage["type"] == "Precompiled").cloned();
                let scheme = if flag("add_prefix_space", true) { "always" } else { "never" };
                json["normalizer"] = character_map.unwrap_or_default();
                json["pre_tokenizer"] = json!({"type": "Sequence", "pretokenizers": [
                    {"type": "WhitespaceSplit"},
                    {"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": true},
                ]});
            }
            TokenizerClass::Qwen => {
                replace_bpe_options(&mut json["model"], false);
                json["normalizer"] = json!({"type": "NFC"});
                json["decoder"] = json!({
                    "type": "ByteLevel", "add_prefix_space": flag("add_prefix_space", false), "trim_offsets": true,
                    "use_regex": false,
                });
                json["pre_tokenizer"] = json!({"type": "Sequence", "pretokenizers": [
                    {"type": "Split", "pattern": {"Regex": QWEN_PIECES}, "behavior": "Isolated", "invert": false},
                    json["decoder"],
                ]});
            }
            TokenizerClass::Gemma => {
                replace_bpe_options(&mut json["model"], true);
                json["model"]["unk_token"] = json!(self.named_tokens.get("unk_token"));
                json["normalizer"] = json!({"type": "Replace", "pattern": {"String": " "}, "content": "▁"});
                json["pre_tokenizer"] = Value::Null;
            }
            TokenizerClass::Llama => {
                let scheme = match (flag("add_prefix_space", true), flag("legacy", false)) {
                    (false, _) => "never",
                    (true, true) => "always",
                    (true, false) => "first",
                };
                replace_bpe_options(&mut json["model"], true);
                json["normalizer"] = Value::Null;
                json["pre_tokenizer"] = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": false});
            }
        }
        if matches!(class, TokenizerClass::Bert | TokenizerClass::Roberta) {
            let token = |role: &str| {
                let token = self.named_tokens.get(role).map_or("", String::as_str);
                let added =
                    json["added_tokens"].as_array().into_iter().flatten().find(|t| t["content"] == token);
                json!([token, added.map(|added| &added["id"])])
            };
            json["post_processor"] =
                json!({"type": "BertProcessing", "cls": token("cls_token"), "sep": token("sep_token")});
        }
    }
}

fn replace_bpe_options(model: &mut Value, byte_fallback: bool) {
    let mut replaced = json!({"type": "BPE", "byte_fallback": byte_fallback, "fuse_unk": byte_fallback});
    for key in ["vocab", "merges"] {
        replaced[key] = model[key].take();
    }
    *model = replaced;
}

/// Returns the text of a token, which is a string or an object with options.
fn content(token: &Value) -> Option<&str> {
    token.as_str().or_else(|| token["content"].as_str())
}

/// Reads the vocabulary of a checkpoint that has no `tokenizer.json`.
fn read_vocabulary_files(folder: &BaseFolder, class: TokenizerClass, settings: &Value) -> Result<Value> {
    let mut model = Map::new();
    let adds_tokens = settings["add_bos_token"] == true || settings["add_eos_token"] == true;
    match (class, folder.text("vocab.txt")?, folder.text("merges.txt")?) {
        (TokenizerClass::Bert, Some(tokens), _) => {
            let ids = tokens.lines().zip(0_u32..).map(|(token, id)| (token.trim_end().to_owned(), id.into()));
            model.insert("vocab".to_owned(), Value::Object(ids.collect()));
        }
        (TokenizerClass::Gpt2 | TokenizerClass::Roberta, _, Some(merges)) if !adds_tokens => {
            folder.required_text("vocab.json")?;
            let merges = merges.lines().filter(|line| !line.is_empty() && !line.starts_with("#version"));
            model.insert("vocab".to_owned(), folder.json("vocab.json")?);
            model.insert("merges".to_owned(), merges.collect());
        }
        _ => {
            let problem = "is missing; write it with `AutoTokenizer.from_pretrained(BASE).save_pretrained(FOLDER)` \
                           and use that folder";
            return Err(folder.invalid(TOKENIZER, problem));
        }
    }
    let mut json = json!({"version": "1.0"});
    json["model"] = Value::Object(model);
    Ok(json)
}
