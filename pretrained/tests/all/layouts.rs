//! The layouts of records for each task, what is reported about them, and their preview.

use crate::{
    commands::{generation, object, run, save, succeed},
    support::{Sandbox, assert_contains, classifier, error_text, fixture, language_model, with},
};
use serde_json::{Value, json};

pub(crate) fn lines(sandbox: &Sandbox, records: &Value) -> Value {
    let text: String = records.as_array().unwrap().iter().map(|record| record.to_string() + "\n").collect();
    sandbox.table("records.jsonl", text)
}

fn request(data: &Value, model: &Value) -> Value {
    json!({"settings": model, "data": data, "private": false, "records": 20, "color": false, "json": true})
}

pub(crate) fn preview(sandbox: &Sandbox, data: &Value, model: &Value) -> Value {
    object(sandbox, "preview", &request(data, model))
}

pub(crate) fn refusal(sandbox: &Sandbox, data: &Value, model: &Value) -> String {
    let (code, out, log) = run(sandbox.command(&json!({"preview": request(data, model)})));
    assert!([64, 65].contains(&code), "{code}: {out} {log}");
    log
}

pub(crate) fn notes(preview: &Value) -> String {
    preview["notes"].to_string()
}

pub(crate) fn trained_text(preview: &Value) -> Vec<&str> {
    let segments = preview["records"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|record| record["segments"].as_array().unwrap());
    segments
        .filter(|segment| segment["trained"] == true)
        .map(|segment| segment["text"].as_str().unwrap())
        .collect()
}

/// Compares the fields that each expected record has.
#[track_caller]
pub(crate) fn assert_records(preview: &Value, expected: &Value) {
    let [found, expected] = [&preview["records"], expected].map(|list| list.as_array().unwrap());
    assert_eq!(found.len(), expected.len(), "{preview}");
    for (found, expected) in found.iter().zip(expected) {
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(found[key].to_string(), value.to_string(), "{key} of {}", found["segments"]);
        }
    }
}

fn turn(role: &str, content: impl serde::Serialize) -> Value {
    json!({"role": role, "content": content})
}

#[test]
fn every_layout_and_format_gives_the_same_conversation() {
    let (sandbox, model) = (Sandbox::new(), language_model("chat"));
    let [system, user, answer] = [turn("system", "be"), turn("user", "a\n\n],é"), turn("assistant", "yes")];
    let parts = json!([{"type": "text", "text": "a\n"}, {"type": "text", "text": "\n],é"}]);
    let records = json!([
        {"messages": [system, user, answer]},
        {"messages": [system, turn("User", parts), turn("Assistant", "yes")], "prompt": null},
        {"messages": json!([system, user, answer]).to_string()},
        {"system": "be", "instruction": "a", "input": "],é", "output": "yes"},
        {"system": "be", "conversations": [{"from": "human", "value": user["content"]}, {"from": "gpt", "value": "yes"}]},
        {"conversations": {"from": ["system", "human", "gpt"], "value": ["be", user["content"], "yes"]}},
        {"system": "be", "prompt": user["content"], "completion": "yes"},
        {"prompt": [system, user], "completion": [answer]},
    ]);
    let expected = json!({"segments": [
        {"text": "<|im_start|>system\nbe<|im_end|>\n<|im_start|>user\na\n\n],é<|im_end|>\n<|im_start|>assistant\n", "trained": false},
        {"text": "yes<|im_end|>\n", "trained": true},
    ]});
    let wide: Vec<u8> = format!("\u{feff}{records}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let renamed =
        sandbox.table("a.csv", format!("system;Frage;input;Antwort\n{}", "be;a;],é;yes\n".repeat(8)));
    for data in [
        lines(&sandbox, &records),
        sandbox.table("list.json", format!("{records:#}")),
        sandbox.table("indented.json", format!("{:#}\n", records[0]).repeat(8)),
        sandbox.table("wide.json", wide),
        with(renamed, "columns", json!({"prompt": "Frage", "completion": "Antwort"})),
    ] {
        let found = preview(&sandbox, &data, &model);
        assert_records(&found, &json!(vec![&expected; 8]));
        assert!(!notes(&found).contains("warning"), "{found}");
    }
    let cut = sandbox.table("cut.json", format!("[{},", records[0]));
    assert_contains(&refusal(&sandbox, &cut, &model), "cut off");
}

#[test]
fn history_is_trained_but_the_answers_in_a_prompt_are_not() {
    let sandbox = Sandbox::new();
    let records = json!([
        {"instruction": "a", "output": "yes", "history": [["a", "fine"]]},
        {"prompt": [turn("user", "a"), turn("assistant", "bad"), turn("user", "a")], "completion": [turn("assistant", "no")]},
    ]);
    let found = preview(&sandbox, &lines(&sandbox, &records), &language_model("chat"));
    assert_eq!(trained_text(&found), ["fine<|im_end|>\n", "yes<|im_end|>\n", "no<|im_end|>\n"]);
}

#[test]
fn a_record_that_would_be_mistrained_is_refused_or_in_private_mode_blank() {
    let sandbox = Sandbox::new();
    let after_question = |message: Value| json!({"messages": [turn("user", "secret"), message]});
    for (task, record, message) in [
        ("chat", json!({"prompt": "secret", "chosen": "a", "rejected": "b"}), "preference data"),
        ("chat", json!({"messages": [turn("user", "a")], "chosen": "a", "rejected": "b"}), "preference data"),
        ("text", json!({"prompt": "secret", "completion": "a", "label": false}), "preference data"),
        ("text", json!({"instruction": "secret text", "output": "a"}), "task = \"chat\""),
        ("chat", after_question(with(turn("assistant", "a"), "weight", 0.5)), "neither 0 nor 1"),
        ("chat", after_question(turn("assistant", json!([{"type": "secret"}]))), "not text"),
        ("chat", after_question(json!({"from": "secret", "value": "a"})), "an invalid conversation"),
        ("chat", json!({"secret": "a"}), "no conversation"),
    ] {
        let data = lines(&sandbox, &json!([{"prompt": "a", "completion": " sky"}, record]));
        let [plain, private] =
            [false, true].map(|private| sandbox.open(&data, private, &language_model(task)).examples());
        assert_contains(error_text(&plain), message);
        assert!(!plain.to_string().contains("secret"), "{plain}");
        assert_eq!(private, json!({"train": 2, "test": 0}));
    }
    let table = sandbox.table("a.csv", "instruction,output\nthe sky is,blue\n");
    assert_contains(&refusal(&sandbox, &table, &language_model("text")), "task = \"chat\"");
    let pairs = sandbox.table("a.csv", "prompt,chosen,rejected\na,yes,no\n");
    assert_contains(&refusal(&sandbox, &pairs, &language_model("chat")), "DPO");
    let chosen = with(pairs, "columns", json!({"completion": "chosen"}));
    assert_eq!(trained_text(&preview(&sandbox, &chosen, &language_model("chat"))), ["yes<|im_end|>\n"]);
}

#[test]
fn unused_fields_are_reported_and_excluded_ones_are_never_read() {
    let (sandbox, model) = (Sandbox::new(), language_model("chat"));
    let messages = [with(turn("user", "a"), "name", "x"), with(turn("assistant", "a"), "thinking", "hm")];
    let data = lines(
        &sandbox,
        &json!([{"id": 1, "system": "secret", "tools": [{"name": "f"}], "messages": messages}]),
    );
    let report = notes(&preview(&sandbox, &data, &model));
    for part in ["unused fields: `id`", "`name` of a message", "`tools`, which", "reasoning of the last turn"]
    {
        assert_contains(&report, part);
    }
    let narrowed = preview(&sandbox, &with(data.clone(), "use", ["messages"]), &model);
    assert_contains(&notes(&narrowed), "lack `system`, `tools`, which `use` omits");
    let excluded = preview(&sandbox, &with(data, "leave_out", ["id", "System"]), &model);
    assert_eq!(excluded["columns"], json!(["messages", "tools"]));
    assert!(!format!("{narrowed}{excluded}").contains("secret") && !notes(&excluded).contains("`id`"));
}

#[test]
fn use_names_the_texts_of_a_pair_in_order() {
    let sandbox = Sandbox::new();
    let data = with(sandbox.table("a.csv", "text,b,c,mood\nsky,blue,no,good\n"), "label", "mood");
    let found = preview(&sandbox, &with(data.clone(), "use", ["b", "text"]), &classifier());
    assert_eq!(found["records"][0]["segments"][0]["text"], "[CLS] blue [SEP] sky [SEP]");
    assert_contains(
        &refusal(&sandbox, &with(data, "use", ["text", "b", "c"]), &classifier()),
        "more than two",
    );
}

#[test]
fn the_end_token_follows_each_whole_text_once() {
    let (sandbox, model) = (Sandbox::new(), with(language_model("text"), "max_tokens", 3));
    let records = json!([{"text": "a a"}, {"text": "a a<|im_end|>"}, {"text": "a a a a"}, {"prompt": "a a", "completion": "!"}]);
    let data = lines(&sandbox, &records);
    assert_eq!(trained_text(&preview(&sandbox, &data, &model)), [" a", " a<|im_end|>", " a a", "!"]);
    let found = preview(&sandbox, &data, &with(model, "end_token", true));
    assert_eq!(trained_text(&found), [" a<|im_end|>", " a<|im_end|>", " a a", "!"]);
}

#[test]
fn counts_and_natural_keys_cover_the_training_records() {
    let sandbox = Sandbox::new();
    let rows = format!("a,good,x\n,good,y\n{},bad,z\n{}", "a ".repeat(70), "a,bad,x\n".repeat(597));
    let data = with(sandbox.table("a.csv", format!("text,label,site\n{rows}")), "key", "site");
    let mut server = sandbox.open(&data, false, &classifier());
    assert_eq!(
        server.ask(&json!({"ask": "record_counts"}))["counts"],
        json!({"used": 539, "dropped": 1, "truncated": 1})
    );
    assert_eq!(server.ask(&json!({"ask": "keys"}))["keys"], json!([vec![0, 1], vec![0; 537]].concat()));
    assert!(
        sandbox.open(&data, true, &classifier()).ask(&json!({"ask": "record_counts"}))["counts"].is_null()
    );
}

#[test]
fn the_preview_marks_trained_text_and_escapes_the_rest() {
    let sandbox = Sandbox::new();
    let data = lines(&sandbox, &json!([{"prompt": "\u{1b}[2J⟦", "completion": "yes"}, {"prompt": "a"}]));
    let request = with(request(&data, &language_model("chat")), "json", false);
    let plain = succeed(&sandbox, "preview", &request);
    for part in
        ["records.jsonl, line 1", "\\u{1b}[2J\\u{27e6}", "⟦yes<|im_end|>", "1 used, 1 dropped, 0 truncated"]
    {
        assert_contains(&plain, part);
    }
    let coloured = succeed(&sandbox, "preview", &with(request, "color", true));
    assert!(!plain.contains('\u{1b}') && coloured != plain);
    assert_eq!(coloured.replace("\u{1b}[1;32m", "").replace("\u{1b}[0m", ""), plain);
}

#[test]
fn class_labels_are_matched_by_name_unless_the_owner_maps_their_codes() {
    let sandbox = Sandbox::new();
    let data = json!({"kind": "table", "path": fixture("records/labels.parquet")});
    assert_records(&preview(&sandbox, &data, &classifier()), &json!([{"classes": ["good"]}]));
    let mapped = with(data.clone(), "classes", json!({"bad": "0", "good": "1"}));
    assert_records(&preview(&sandbox, &mapped, &classifier()), &json!([{"classes": ["bad"]}]));
    assert_contains(
        &refusal(&sandbox, &with(data, "label", "labels"), &classifier()),
        "classify-multi-label",
    );
}

#[test]
fn label_sets_are_read_from_lists_texts_and_indicator_columns() {
    let (sandbox, model) = (Sandbox::new(), with(classifier(), "task", "classify-multi-label"));
    let parquet = json!({"kind": "table", "path": fixture("records/labels.parquet")});
    assert_records(&preview(&sandbox, &parquet, &model), &json!([{"labels": [1]}, {"labels": []}]));
    for data in [
        lines(&sandbox, &json!([{"text": "a", "labels": ["good", "bad"]}, {"text": "a", "labels": []}])),
        sandbox.table("a.csv", "text,labels\na,good; bad\na,\n"),
        sandbox.table("b.csv", "text,labels\na,\"['good', 'bad']\"\na,[]\n"),
        sandbox.table("c.csv", "text,Good,bad\na,1,TRUE\na,0,0\n"),
    ] {
        assert_records(&preview(&sandbox, &data, &model), &json!([{"labels": [0, 1]}, {"labels": []}]));
    }
    let vector = lines(&sandbox, &json!([{"text": "a", "labels": [0, 1, 0]}]));
    assert_contains(&refusal(&sandbox, &vector, &with(model, "classes", ["0", "1", "2"])), "invalid labels");
}

#[test]
fn multi_label_and_token_classifiers_learn_and_predict_their_labels() {
    for (task, records) in [
        (
            "classify-multi-label",
            json!([{"text": "the sky", "labels": ["bad", "good"]}, {"text": "no", "labels": ["good"]}]),
        ),
        (
            "classify-tokens",
            json!([{"tokens": ["skies", "!"], "labels": ["bad", "good"]}, {"tokens": ["no"], "labels": ["good"]}]),
        ),
    ] {
        let (sandbox, options) = (Sandbox::new(), with(classifier(), "task", task));
        let data = lines(&sandbox, &records);
        let mut server = sandbox.open(&data, false, &options);
        server.train(2, 60, 0.2);
        let loss = server.train(2, 1, 0.0)[0];
        assert_eq!(server.ask(&json!({"ask": "evaluate", "split": "train"}))["metrics"]["f1"], json!([6, 6]));
        let request = json!({"model": save(&sandbox, &server, &options), "data": data["path"], "read": {}, "json": true});
        let metrics =
            object(&sandbox, "evaluate", &with(with(request.clone(), "rows", "all"), "untuned", false));
        assert!(metrics["f1"] == 1.0 && (metrics["loss"].as_f64().unwrap() - loss).abs() < 1e-5, "{metrics}");
        assert_eq!(object(&sandbox, "predict", &request)["prediction"], records[0]["labels"]);
        if task == "classify-tokens" {
            let plain = with(request, "data", sandbox.write("new.txt", "skies!\n"));
            assert_eq!(object(&sandbox, "predict", &plain)["words"], records[0]["tokens"]);
            let uneven = lines(&sandbox, &json!([{"tokens": ["a", "b"], "tags": ["good"]}]));
            assert_contains(&refusal(&sandbox, &uneven, &options), "2 words and 1 tag");
        }
    }
}

#[test]
fn predict_answers_each_layout_without_seeing_the_reference_answer() {
    let (sandbox, options) = (Sandbox::new(), language_model("chat"));
    let records = json!([
        {"messages": [turn("user", "the sky"), turn("assistant", "blue")]},
        {"instruction": "the sky", "output": "blue"},
        {"text": "the sky"},
    ]);
    let data = lines(&sandbox, &records);
    let model = save(&sandbox, &sandbox.open(&data, false, &options), &options);
    let expected = object(&sandbox, "generate", &with(generation(&model), "temperature", 0));
    assert!(expected["tokens"].as_array().unwrap().len() > 1);
    let request = json!({"model": model, "data": data["path"], "read": {}, "json": true, "generation": {"max_tokens": 12}});
    let answer = |line: &str| serde_json::from_str::<Value>(line).unwrap()["prediction"].take();
    assert_eq!(
        succeed(&sandbox, "predict", &request).lines().map(answer).collect::<Vec<_>>(),
        vec![expected["text"].clone(); 3]
    );
}

#[test]
fn indicator_vectors_and_short_rows_are_not_read_as_label_sets() {
    let (sandbox, model) = (Sandbox::new(), with(classifier(), "task", "classify-multi-label"));
    let vector = lines(&sandbox, &json!([{"text": "a", "labels": [0, 1]}]));
    for data in [with(vector.clone(), "classes", json!({"bad": "0", "good": "1"})), vector] {
        assert_contains(&refusal(&sandbox, &data, &model), "vector of indicators");
    }
    let found = preview(&sandbox, &sandbox.table("a.csv", "text,labels\na,good\nstray\na,\n"), &model);
    assert_records(&found, &json!([{"labels": [1]}, {"labels": []}]));
    assert_eq!(found["dropped"], 1);
}

#[test]
fn errors_name_the_field_or_limit_at_fault() {
    let (sandbox, chat) = (Sandbox::new(), language_model("chat"));
    let multi_label = with(classifier(), "task", "classify-multi-label");
    for (record, model, message) in [
        (json!({"text": "a", "bad": 1, "good": null}), multi_label, "0 or 1): \"good\""),
        (json!({"prompt": "a", "output": {"x": 1}}), chat.clone(), "no `role` in `output`"),
        (
            json!({"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": ""}]}),
            chat.clone(),
            "turn that is empty",
        ),
        (json!({"prompt": "a", "output": ["x", "y"]}), chat.clone(), "`output` is neither a text"),
        (
            json!({"prompt": "a", "output": "a"}),
            with(chat, "max_tokens", 3),
            "is 3; no record is usable (1 read)",
        ),
    ] {
        assert_contains(&refusal(&sandbox, &lines(&sandbox, &json!([record])), &model), message);
    }
}
