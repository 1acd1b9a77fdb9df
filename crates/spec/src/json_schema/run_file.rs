//! The schema of a run file: the derived schemas, completed with the forms that hand-written parsers accept.

use super::{
    inline, kinds,
    normalise::{key_names, merge, remove},
};
use crate::{RunSpec, all_keys::AllKeys, pretrained::FineTuning};
use algorithms::{compress::Compressor, custom};
use gossip::rule::LocalStepConfig;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns the root schema, and adds its definitions to `generator`.
pub(super) fn schema<Members: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut training = inline::<AllKeys<RunSpec, Members>>(generator);
    let mut analysis = crate::analysis_file_schema(generator).to_value();
    for key in key_names(&analysis) {
        let description = match key.as_str() {
            "analysis" => json!(
                "Statistics, a regression or boosted trees over the sites' tables. Set either this key or `analyses`."
            ),
            "data" => json!(
                "The dataset. Only `name`, `schema`, `predicts`, `variables`, `where` and `derive` apply."
            ),
            "privacy" => json!("Differential privacy for each record. Default: no differential privacy."),
            _ => training["properties"][&key]["description"].clone(),
        };
        merge(&mut analysis["properties"][&key], &json!({ "description": description }));
    }
    remove(&mut training["properties"], "analysis");
    remove(&mut training["properties"], "analyses");
    analysis["properties"]["analyses"]["additionalProperties"] =
        json!({ "$ref": "#/definitions/AnalysisSettings" });
    analysis["if"] = json!({ "required": ["analyses"] });
    analysis["else"] = json!({ "required": ["analysis"] });
    training["title"] = json!("Training and evaluation");
    training["description"] = json!("A run file without `[analysis]` trains or evaluates a model.");
    analysis["title"] = json!("Analyses");
    analysis["description"] =
        json!("A run file with `[analysis]` or `[analyses.NAME]` has no `rounds` and no `[model]`.");

    let algorithms = algorithms(generator);
    let topologies = kinds::topologies(generator);
    let pretrained = pretrained(generator);
    let analyses = analyses::study::Study::kind_schemas(generator);
    let definitions = generator.definitions_mut();
    definitions["AlgorithmSpec"]["oneOf"] = algorithms;
    definitions["AnalysisSettings"]["oneOf"] = analyses.into();
    definitions["TopologySpec"]["oneOf"] = topologies.into();
    definitions["ModelSpec"]["oneOf"].as_array_mut().expect("`ModelSpec` is an enum").push(pretrained);
    definitions["AnalysisPrivacy"]["title"] = json!("Privacy of an analysis");
    definitions["EvaluationSpec"]["properties"]["best"]["anyOf"] =
        json!([{ "type": "string" }, { "$ref": "#/definitions/BestMetric" }]);
    let table = &mut definitions["TableSchema"];
    table["required"] = json!(["columns"]);
    table["properties"]["label"]["description"] =
        json!("The column to predict. Required, except in an analysis.");
    allow_range(&mut definitions["Column"]);
    definitions.insert("Simulation".into(), simulation());
    let simulation = json!({ "$ref": "#/definitions/Simulation", "description": "The clients and seeds. Simulation only." });
    let sweep = json!({
        "description": "A list of values for each key path to vary. `settings` is a list of tables that override the \
            file, each with a `label`. Simulation only.",
        "type": "object",
    });
    // A sweep can supply keys that are otherwise required.
    let required = remove(&mut training, "required");
    merge(
        &mut training,
        &json!({ "x-required": required, "if": { "required": ["sweep"] }, "else": { "required": required } }),
    );
    json!({ "type": "object", "properties": { "simulation": simulation, "sweep": sweep }, "oneOf": [training, analysis] })
}

/// Returns the keys of a pretrained model, with those that the submitter resolves.
fn pretrained(generator: &mut SchemaGenerator) -> Value {
    let mut table = kinds::with_kind("pretrained", inline::<FineTuning>(generator));
    table["properties"]["chat_template_file"] = json!({
        "type": "string",
        "description": "A file whose text is submitted as `chat_template`. The path is relative to the run file.",
    });
    table["properties"]["fine_tuning_defaults"] = json!({
        "type": "boolean",
        "description": "Uses AdamW, batches of 8, and a rate of 0.001 for a language model or 0.002 for a classifier, \
            unless `[local]` sets them. With `false`, the general defaults apply, with 256 tokens and no end token. \
            Default: `true`.",
    });
    table
}

fn simulation() -> Value {
    json!({
        "description": "Settings of `starling simulate`. Its flags override them.",
        "type": "object",
        "properties": {
            "clients": {
                "description": "Number of simulated clients. Default: as many as the data or the topology defines.",
                "type": "integer", "minimum": 1,
            },
            "seeds": {
                "description": "Seeds with which each setting runs: a list, or a range such as `\"0..3\"`. Default: the run's `seed`.",
                "anyOf": [{ "type": "string" }, { "type": "array", "items": { "type": "integer", "minimum": 0 } }],
            },
        },
    })
}

/// Lets a numeric column have a `range` instead of its `mean` and `std`.
fn allow_range(column: &mut Value) {
    let mut kinds = column["oneOf"].as_array_mut().into_iter().flatten();
    let number =
        kinds.find(|kind| kind["properties"]["kind"]["const"] == "number").expect("a numeric kind exists");
    number["required"] = json!(["kind"]);
    number["if"] = json!({ "required": ["range"] });
    number["else"] = json!({ "required": ["mean", "std"] });
    number["properties"]["range"] = json!({
        "description": "Smallest and largest value, from public knowledge. Set either this key, or both `mean` and `std`.",
        "type": "array", "items": { "type": "number" }, "minItems": 2, "maxItems": 2,
    });
}

fn algorithms(generator: &mut SchemaGenerator) -> Value {
    let mut federated = kinds::federated_algorithms(generator);
    // An algorithm that wraps a `base` also takes the keys of that algorithm.
    let keys: BTreeSet<String> = federated.iter().flat_map(key_names).collect();
    let pattern = format!("^({})$", Vec::from_iter(keys).join("|"));
    for wrapper in federated.iter_mut().filter(|kind| kind["properties"].get("base").is_some()) {
        wrapper["patternProperties"] = json!({ &pattern: true });
    }

    let mut kinds = kinds::decentralised_algorithms(generator);
    for compressor in kinds.iter_mut().filter_map(|kind| kind.pointer_mut("/properties/compressor")) {
        merge(compressor, generator.subschema_for::<Compressor>().as_value());
    }
    let mut decentralised = json!({
        "title": "Decentralised algorithms",
        "description": "Every decentralised algorithm accepts these keys.",
        "oneOf": kinds,
    });
    merge(&mut decentralised, &inline::<LocalStepConfig>(generator));

    let own = json!({
        "description": "An algorithm written in Python. Every other key sets one of its numeric hyperparameters.",
        "properties": {
            "rule": { "type": "string", "description": "The class, as `FILE.py:CLASS`. The path is relative to the run file." },
            "program": { "type": "object", "description": "The formulas, which Starling generates from `class`." },
        },
        "additionalProperties": { "type": "number" },
    });
    json!([
        { "title": "Federated algorithms", "oneOf": federated },
        decentralised,
        { "title": "Custom algorithms", "oneOf": [kinds::with_kind(custom::NAME, own)] },
    ])
}
