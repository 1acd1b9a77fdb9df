//! Chat templates, tokenizers and image preprocessing, compared with transformers and Pillow.

use crate::{
    layouts::{assert_records, lines, notes, preview, refusal, trained_text},
    support::{Sandbox, assert_contains, classifier, error_text, fixture, language_model, read_json, with},
};
use serde_json::{Value, json};
use std::{fs, path::PathBuf};
use transformer::testing::{tiny_config, write_checkpoint};

fn golden(key: &str) -> Value {
    read_json(&fixture("records/expected.json"))[key].take()
}

/// Returns a chat model with room for tool calls.
fn long_model(sandbox: &Sandbox) -> Value {
    let base = sandbox.copy_checkpoint("llama");
    let config = with(read_json(&base.join("config.json")), "max_position_embeddings", 256);
    sandbox.write("llama/config.json", config.to_string());
    with(language_model("chat"), "base", base)
}

fn checkpoint(sandbox: &Sandbox, case: &Value, settings_file: &str) -> PathBuf {
    sandbox.write(&format!("base/{settings_file}"), case["settings"].to_string());
    let config = tiny_config(case["model_type"].as_str().unwrap(), 400);
    write_checkpoint(&sandbox.path("base"), &config, 0).unwrap();
    sandbox.path("base")
}

#[test]
fn reasoning_tool_calls_and_weights_have_the_mask_of_transformers_in_json_and_parquet() {
    let (sandbox, chats) = (Sandbox::new(), golden("chats"));
    let parquet =
        |name: &str| json!({"kind": "table", "path": fixture(&format!("records/chats-{name}.parquet"))});
    for template in chats["templates"].as_array().unwrap() {
        let model = with(long_model(&sandbox), "chat_template", template);
        for data in [lines(&sandbox, &chats["records"]), parquet("pyarrow"), parquet("datasets")] {
            let found = preview(&sandbox, &data, &model);
            assert_records(&found, &chats["expected"]);
            assert_contains(&notes(&found), "the reasoning of an earlier turn");
        }
    }
}

#[test]
fn tools_and_arguments_may_be_json_text_and_select_the_tool_template() {
    let (sandbox, chats) = (Sandbox::new(), golden("chats"));
    let mut openai = chats["records"][1].clone();
    for pointer in ["/tools", "/messages/1/tool_calls/0/function/arguments"] {
        let value = openai.pointer_mut(pointer).unwrap();
        *value = value.to_string().into();
    }
    openai["messages"][1]["content"] = Value::Null;
    let sharegpt = json!({"tools": openai["tools"], "conversations": [
        {"from": "human", "value": "sky?"},
        {"from": "function_call", "value": r#"{"name": "look", "arguments": {"up": 1}}"#},
        {"from": "observation", "value": "blue"},
        {"from": "gpt", "value": "<think>a</think>blue"},
    ]});
    let (data, model) = (lines(&sandbox, &json!([openai, sharegpt])), long_model(&sandbox));
    assert_contains(&refusal(&sandbox, &data, &model), "a tool call that the chat template leaves out");
    sandbox.write("llama/additional_chat_templates/tool_use.jinja", chats["templates"][0].as_str().unwrap());
    assert_records(&preview(&sandbox, &data, &model), &json!([chats["expected"][1], chats["expected"][1]]));
}

#[test]
fn a_template_may_expect_null_content_and_arguments_as_text() {
    let sandbox = Sandbox::new();
    let template = "{{ strftime_now('%d %B %Y') }}{% for m in messages %}<|im_start|>{% if m.content is none %}\
        {{ m.tool_calls[0].function.name + m.tool_calls[0].function.arguments }}{% else %}{{ m.content }}{% endif %}\
        {% endfor %}{{ '<|im_start|>' if add_generation_prompt }}";
    let model = with(long_model(&sandbox), "chat_template", template);
    let data = lines(&sandbox, &json!([golden("chats")["records"][1]]));
    let found = preview(&sandbox, &data, &model);
    assert_eq!(trained_text(&found), [r#"look{"up": 1}"#, "<think>a</think>blue"]);
    assert_contains(&found.to_string(), "01 January 2025");
    assert_contains(error_text(&sandbox.open(&data, true, &model).examples()), "a private run cannot set");
}

#[test]
fn reasoning_reaches_the_template_under_any_of_its_names() {
    let sandbox = Sandbox::new();
    let template =
        "{% for m in messages %}{{ m.thinking }}{{ m.reasoning_content }}{{ m.content }}{% endfor %}";
    let answer = json!({"role": "assistant", "content": "yes", "reasoning": "so "});
    let records =
        json!([{"prompt": "?", "completion": [answer]}, {"messages": [{"role": "user", "content": null}]}]);
    let found = preview(
        &sandbox,
        &lines(&sandbox, &records),
        &with(language_model("chat"), "chat_template", template),
    );
    assert_eq!((trained_text(&found), &found["dropped"]), (vec!["so so yes"], &json!(1)));
    assert!(!notes(&found).contains("unused"), "{found}");
}

#[test]
fn each_family_has_the_ids_of_transformers_for_texts_pairs_and_words() {
    for case in golden("families").as_array().unwrap() {
        let sandbox = Sandbox::new();
        let base = checkpoint(&sandbox, case, "tokenizer_config.json");
        fs::copy(
            fixture(case["folder"].as_str().unwrap()).join("tokenizer.json"),
            base.join("tokenizer.json"),
        )
        .unwrap();
        let model = if case["words"].is_null() { language_model("text") } else { classifier() };
        let model = with(with(model, "base", base), "max_tokens", 16);
        println!("{}", case["model_type"]);
        assert_records(&preview(&sandbox, &lines(&sandbox, &case["records"]), &model), &case["expected"]);
        if !case["words"].is_null() {
            let data = json!({"kind": "table", "path": fixture("records/labels.parquet")});
            assert_records(
                &preview(&sandbox, &data, &with(model, "task", "classify-tokens")),
                &json!([case["words"], {}]),
            );
        }
    }
}

#[test]
fn resized_and_cropped_pixels_equal_those_of_pillow() {
    for case in golden("images").as_array().unwrap() {
        let sandbox = Sandbox::new();
        let base = checkpoint(&sandbox, case, "preprocessor_config.json");
        for (number, folder) in ["train/bad", "train/good", "test/bad"].iter().enumerate() {
            let image = fs::read(fixture(&format!("records/noise-{}.png", number % 2))).unwrap();
            sandbox.write(&format!("images/{folder}/a.png"), image);
        }
        let data = json!({"kind": "folder", "path": sandbox.path("images")});
        let mut server =
            sandbox.open(&data, false, &with(with(classifier(), "base", base), "task", "classify-images"));
        let numbers = |list: &Value| serde_json::from_value::<Vec<f32>>(list.clone()).unwrap();
        for number in 0..2 {
            assert_eq!(
                numbers(&server.inspect(number)["pixels"]),
                numbers(&case["pixels"][number]),
                "{}",
                case["settings"]
            );
        }
        assert!(server.train(2, 1, 0.0)[0] > 0.0);
    }
}
