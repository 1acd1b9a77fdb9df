//! Predict, evaluate and generate.

use crate::support::{
    SEED, Sandbox, Server, assert_contains, classifier, fixture, language_model, reviews, with,
};
use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, json};
use std::{fs, path::PathBuf, process::Command};

/// Writes the server's weights as a model file.
pub(crate) fn save(sandbox: &Sandbox, server: &Server, options: &Value) -> PathBuf {
    let weights = server.weights();
    let mut rest = &weights[..];
    let views = server.tensors().into_iter().map(|(name, shape)| {
        let values = rest.split_off(..shape.iter().product()).unwrap();
        (name, TensorView::new(Dtype::F32, shape, bytemuck::cast_slice(values)).unwrap())
    });
    let notes = [
        ("network", json!({"pretrained": options, "seed": SEED})),
        ("frozen", server.opened["frozen"].clone()),
        ("base", server.opened["base"].clone()),
    ];
    let notes = notes
        .into_iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| (key.to_owned(), value.to_string()))
        .collect();
    sandbox.write("model.safetensors", safetensors::serialize(views, Some(notes)).unwrap())
}

/// Trains briefly on `reviews.csv`. Returns the model file, and the training loss before and after.
pub(crate) fn trained(sandbox: &Sandbox, options: &Value) -> (PathBuf, [f64; 2]) {
    let mut server = sandbox.open(&sandbox.table("reviews.csv", reviews()), false, options);
    let losses = [server.train(18, 3, 0.1)[0], server.train(18, 1, 0.0)[0]];
    (save(sandbox, &server, options), losses)
}

/// Returns the exit code, standard output and standard error.
pub(crate) fn run(mut command: Command) -> (i32, String, String) {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

pub(crate) fn succeed(sandbox: &Sandbox, action: &str, arguments: &Value) -> String {
    let (code, out, log) = run(sandbox.command(&json!({action: arguments})));
    assert_eq!(code, 0, "{log}");
    out
}

pub(crate) fn object(sandbox: &Sandbox, action: &str, arguments: &Value) -> Value {
    serde_json::from_str(succeed(sandbox, action, arguments).lines().next().unwrap()).unwrap()
}

pub(crate) fn generation(model: impl serde::Serialize) -> Value {
    json!({"model": model, "prompt": "the sky", "max_tokens": 12, "temperature": 1.0, "seed": 0, "json": true})
}

#[test]
fn help_points_to_starling_and_other_arguments_are_usage_errors() {
    let with_argument = |argument: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling-pretrained"));
        command.arg(argument);
        run(command)
    };
    assert_eq!(with_argument("--version").1, format!("starling-pretrained {}\n", env!("CARGO_PKG_VERSION")));
    assert_contains(&with_argument("--help").1, "starling generate");
    assert_eq!([with_argument("train").0, with_argument("{}").0], [64, 64]);
}

#[test]
fn evaluate_reports_the_loss_of_training_before_and_after() {
    let sandbox = Sandbox::new();
    for (options, field) in [(classifier(), "by_class"), (language_model("text"), "perplexity")] {
        let (model, losses) = trained(&sandbox, &options);
        let data = sandbox.path("reviews.csv");
        let request = json!({"model": model, "data": data, "read": {}, "rows": "training", "untuned": false, "json": true});
        for (untuned, loss) in [true, false].into_iter().zip(losses) {
            let found = object(&sandbox, "evaluate", &with(request.clone(), "untuned", untuned));
            assert!(
                (found["loss"].as_f64().unwrap() - loss).abs() < 1e-5 && !found[field].is_null(),
                "{found}"
            );
        }
        for (rows, examples) in [("all", 20), ("held-out", 2)] {
            assert_eq!(
                object(&sandbox, "evaluate", &with(request.clone(), "rows", rows))["examples"],
                examples
            );
        }
        assert_contains(&succeed(&sandbox, "evaluate", &with(request, "json", false)), "accuracy");
    }
}

#[test]
fn a_classifier_with_one_answer_is_reported() {
    let sandbox = Sandbox::new();
    let server = sandbox.open(&sandbox.table("reviews.csv", reviews()), false, &classifier());
    server.set_weights(&vec![0.0; server.weights().len()]);
    let request = json!({
        "model": save(&sandbox, &server, &classifier()), "data": sandbox.path("reviews.csv"), "read": {}, "rows": "all",
        "untuned": false, "plot": sandbox.path("plot.svg"), "json": false,
    });
    let (_, out, log) = run(sandbox.command(&json!({"evaluate": request})));
    assert_contains(&log, "predicts `bad` for all 20 examples");
    assert_contains(&out, "50.00 %");
    assert_contains(&fs::read_to_string(sandbox.path("plot.svg")).unwrap(), "<svg");
}

#[test]
fn predict_keeps_every_row_and_the_dialect_and_escapes_formulas() {
    let sandbox = Sandbox::new();
    let (model, _) = trained(&sandbox, &classifier());
    let data = sandbox.write("new.csv", "id;text\n1;=good\n2;\n");
    let request = json!({"model": model, "data": data, "read": {}, "json": true});
    let first = object(&sandbox, "predict", &request);
    let [bad, good] = ["bad", "good"].map(|class| first["probabilities"][class].as_f64().unwrap());
    let class = if good > bad { "good" } else { "bad" };
    assert!((bad + good - 1.0).abs() < 1e-12 && first["prediction"] == class && first["row"] == 0, "{first}");
    let expected = format!("id;text;prediction;p(bad);p(good)\n1;'=good;{class};{bad:.6};{good:.6}\n2;;;;\n");
    assert_eq!(
        succeed(&sandbox, "predict", &with(request.clone(), "json", false)),
        expected.replace('.', ",")
    );
    let line = object(&sandbox, "predict", &with(request, "data", sandbox.write("new.txt", "=good\n")));
    assert_eq!(line, with(first, "text", "'=good"));
}

#[test]
fn a_language_model_predicts_the_whole_answer_of_greedy_generation() {
    let sandbox = Sandbox::new();
    let (model, _) = trained(&sandbox, &language_model("text"));
    let request =
        json!({"model": model, "data": sandbox.write("new.txt", "the sky\n"), "read": {}, "json": true});
    let request = with(request, "generation", json!({"max_tokens": 12}));
    let greedy = with(generation(&model), "temperature", 0.0);
    assert_eq!(
        object(&sandbox, "predict", &request)["prediction"],
        object(&sandbox, "generate", &greedy)["text"]
    );
}

#[test]
fn generation_depends_on_the_seed_and_the_kl_decoder_equals_top_k() {
    let sandbox = Sandbox::new();
    let top_k = with(generation(fixture("llama")), "top_k", 20);
    let generate = |key: &str, value: Value| object(&sandbox, "generate", &with(top_k.clone(), key, value));
    let first = generate("seed", json!(0));
    assert_eq!((first["tokens"].as_array().unwrap().len(), &first["stop"]), (12, &json!("max_tokens")));
    assert_eq!(generate("bregman_alpha", json!(1.0)), first);
    assert_ne!(generate("seed", json!(1))["tokens"], first["tokens"]);
    assert!(generate("chat", json!(false))["prompt_tokens"].as_u64() < first["prompt_tokens"].as_u64());
    assert_eq!(generate("max_tokens", json!(1000))["stop"], "context");
    let streamed = succeed(&sandbox, "generate", &with(top_k.clone(), "json", false));
    assert_eq!(streamed.strip_suffix('\n'), first["text"].as_str());
    for (key, value) in
        [("prompt", json!("very ".repeat(99))), ("bregman_alpha", json!(99.0)), ("top_k", json!(0))]
    {
        assert_eq!(
            run(sandbox.command(&json!({"generate": with(top_k.clone(), key, value)}))).0,
            64,
            "{key}"
        );
    }
}

#[test]
fn generation_stops_at_the_end_token_of_the_checkpoint() {
    let sandbox = Sandbox::new();
    let request = generation(sandbox.copy_checkpoint("llama"));
    let tokens = object(&sandbox, "generate", &request)["tokens"].take();
    sandbox.write("llama/generation_config.json", json!({"eos_token_id": [tokens[2]]}).to_string());
    let stopped = object(&sandbox, "generate", &request);
    assert_eq!((&stopped["tokens"], &stopped["stop"]), (&json!([tokens[0], tokens[1]]), &json!("end")));
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let sandbox = Sandbox::new();
    let mut command = sandbox.command(&json!({"generate": generation(fixture("llama"))}));
    command.stdout(std::io::pipe().unwrap().1);
    assert_eq!(run(command), (0, String::new(), String::new()));
}
