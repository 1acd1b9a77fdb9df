//! Writes the parts of a run file and of a site's configuration that concern a pretrained classifier.
//!
//! The run is logistic regression on the embeddings of a frozen base. `python/benchmarks/frozen_base.py` measures it.

use super::{SharedArgs, entry, inspect::Inspection};
use causes::CommandError;
use data::{DataSource, raw::TEXT_COLUMNS};
use spec::schema::{MIN_REPORTED_ROWS, is_same_name};

const IMAGE_BASE: &str = "facebook/dinov2-small";
const TEXT_BASE: &str = "sentence-transformers/all-MiniLM-L6-v2";
const MULTILINGUAL_BASE: &str = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2";
/// The weight decay times the numbers of records and classes.
const PENALTY: f64 = 200.0;
const MOST_WEIGHT_DECAY: f64 = 0.2;
/// The most rare classes that a message names.
const NAMED_CLASSES: usize = 5;

/// Returns the base model for a data set, or `None` if a pretrained classifier cannot read it.
pub(super) fn base<'a>(args: &'a SharedArgs, data: &Inspection) -> Option<&'a str> {
    let default = match (&data.texts, &data.source) {
        (Some(_), _) => TEXT_BASE,
        (None, DataSource::Folder { .. }) => IMAGE_BASE,
        _ => return None,
    };
    Some(args.base.as_deref().unwrap_or(default))
}

pub(super) fn unsuitable_data() -> CommandError {
    CommandError::usage(
        "a pretrained classifier needs folders of images or a table of texts; leave out --model pretrained and --base",
    )
}

/// Returns the notes on the base model of a run.
pub(super) fn base_notes(args: &SharedArgs, data: &Inspection) -> Vec<String> {
    let language = data.texts.as_ref().filter(|_| args.base.is_none()).map(|texts| {
        let prefix = if texts.has_other_script { "warning: " } else { "" };
        format!("{prefix}the base model is for English; for other languages, add --base {MULTILINGUAL_BASE}")
    });
    language.into_iter().chain(missing_binary().map(|text| format!("warning: {text}"))).collect()
}

/// Returns a note if a built-in model leaves out a column that is named like a text.
pub(super) fn unread_text_note(data: &Inspection) -> Option<String> {
    let is_text = |name: &&String| TEXT_COLUMNS.iter().any(|known| is_same_name(known, name));
    let name = data.identifiers.iter().find(is_text)?;
    Some(format!("this model cannot read `{name}`; to classify those texts, add --model pretrained"))
}

/// Returns how to install `starling-pretrained`, if it is missing.
pub(super) fn missing_binary() -> Option<String> {
    training::objective::find_pretrained_binary().err().map(|error| error.to_string())
}

/// Returns the classes for a run file: those that are `given`, or else those of the data.
pub(super) fn classes(given: &[String], data: &Inspection) -> Result<Vec<String>, CommandError> {
    let names = |classes: Vec<&(String, usize)>| {
        let shown = classes.iter().take(NAMED_CLASSES).map(|(name, _)| format!("`{name}`"));
        spec::escape_control_characters(&shown.collect::<Vec<_>>().join(", "))
    };
    if !given.is_empty() {
        let keys: Vec<String> = given.iter().map(|name| data::table::loading::raw::label_key(name)).collect();
        let is_absent =
            |(name, _): &&(String, usize)| !keys.contains(&data::table::loading::raw::label_key(name));
        let absent = names(data.classes.iter().filter(is_absent).collect());
        if !absent.is_empty() {
            return Err(CommandError::usage(format!(
                "--classes lacks {absent}, which the data have; add them"
            )));
        }
        // An empty class would take the records that have no label.
        return Ok(given.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect());
    }
    let rare = names(data.classes.iter().filter(|(_, count)| (*count as u64) < MIN_REPORTED_ROWS).collect());
    if !rare.is_empty() {
        return Err(CommandError::usage(format!(
            "a run file goes to every site, so it gets no class with fewer than {MIN_REPORTED_ROWS} records, such as \
             {rare}; correct those labels, or list all classes with --classes A,B"
        )));
    }
    if data.classes.len() < 2 {
        return Err(CommandError::usage(
            "the data have fewer than two classes; list those of all sites with --classes A,B",
        ));
    }
    check_guessed_label(data)?;
    Ok(data.classes.iter().map(|(name, _)| name.clone()).collect())
}

/// Refuses an uncertain guess of the label, because its values would leave this machine as the run's classes.
fn check_guessed_label(data: &Inspection) -> Result<(), CommandError> {
    let Some(texts) = data.texts.as_ref().filter(|texts| texts.is_label_guessed) else { return Ok(()) };
    let doubt = match &texts.other_label {
        Some(other) => format!("the label could be `{}` or `{other}`", texts.label),
        None if matches!(data.doubtful_target(), Ok(None)) => return Ok(()),
        None => format!("the label would be `{}`, which may identify people", texts.label),
    };
    Err(CommandError::usage(spec::escape_control_characters(&format!(
        "{doubt}, and the run file shows the label's values to every site; name the column to predict with --target"
    ))))
}

/// Returns the sections about the model, its training and its evaluation.
pub(super) fn sections(base: &str, classes: Vec<String>, data: &Inspection) -> String {
    // As in logistic regression with a fixed C, more records need a smaller penalty.
    let records = 1_usize << data.examples.max(1).ilog2();
    let weight_decay = (PENALTY / (records * classes.len()) as f64).min(MOST_WEIGHT_DECAY);
    let inputs = match &data.texts {
        Some(texts) => [
            entry("task", "classify-text"),
            entry("text_column", &*texts.text),
            entry("label_column", &*texts.label),
        ]
        .concat(),
        None if (9..16).contains(&data.bits) => entry("task", "classify-images") + &entry("bits", data.bits),
        None => entry("task", "classify-images"),
    };
    // With one step in each round, the average update is the pooled gradient however much the sites differ.
    format!(
        "\n[model]\nkind = \"pretrained\"\n{}{inputs}{}\
         freeze_base = true  # trains a linear head on embeddings that each site computes once\n\n\
         [algorithm]\nkind = \"fedadam\"\nserver_lr = 0.01\n\n\
         [local]\nsteps = 1\nbatch = 1024\nlr = 0.05\nschedule = {{ kind = \"cosine\" }}\nweight_decay = {weight_decay:.0e}\n\n\
         [evaluation]\nfederated = true\nevery = 20\ndetails = true  # lets the summary compare the model with a constant\n",
        entry("base", base),
        entry("classes", classes),
    )
}
