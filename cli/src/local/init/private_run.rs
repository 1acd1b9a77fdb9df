//! The sections of the run file that `starling init run --epsilon` writes.
//!
//! The settings follow from ε, the number of columns, and the number of people rounded down to a power of two. They suit
//! any table because the run surveys its scales. `python/benchmarks/private_defaults.py` measures them.

use super::{declarations::Declarations, entry, inspect::Inspection, run::ModelChoice};
use causes::CommandError;
use data::DataInfo;
use toml::Value;

const ROUNDS: u32 = 100;
/// People times ε from which the noise no longer limits the learning rate.
const ENOUGH: f64 = 12_000.0;
/// From this many people, δ is ten times smaller, so that it stays well below one over their number.
const LARGE: usize = 16_384;
const NOT_COVERED: &str = "ε does not cover the names, types and orders of magnitude in [data.variables], which come from the local file";
const SURVEYED: &str = "# \"survey\" finds the frequent values with noise. To keep rare ones too, list the values of your codebook.\n";

/// What differs from an ordinary run file.
pub(super) struct PrivateRun {
    /// The `rounds` key.
    pub(super) rounds: String,
    /// The rest of `[data]`, and the sections about the model, its evaluation and privacy.
    pub(super) sections: String,
    pub(super) notes: Vec<String>,
}

pub(super) fn parse_epsilon(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|epsilon| (0.01..=100.0).contains(epsilon))
        .ok_or("expected 0.01 to 100, such as 3")
}

impl PrivateRun {
    pub(super) fn new(model: ModelChoice, epsilon: f64, data: &Inspection) -> Result<Self, CommandError> {
        let Some(target) = &data.target else {
            return Err(CommandError::usage(
                "--epsilon needs a table; for other data, add [privacy] and [data.schema] to the file without that flag",
            ));
        };
        let Declarations { mut variables, people, mut notes } = Declarations::new(data)?;
        let (columns, people) = (variables.len() as f64, 1 << people.ilog2());
        let finds_values = variables.iter().any(|(_, it)| it.get("values").is_some_and(Value::is_str));
        // The key also selects the default evaluation, but is the default only if there is something to survey.
        let has_number = variables.iter().any(|(_, declaration)| declaration.contains_key("range"));
        let survey =
            if has_number || finds_values || model == ModelChoice::Trees { "" } else { "survey = true\n" };
        let guarantee = format!(
            "\n[privacy]\nrun_epsilon = {epsilon:?}  # the cost of this run at each site, with its survey and evaluation\n\
             delta = {}\n{survey}",
            if people < LARGE { "1e-5" } else { "1e-6" }
        );
        let (rounds, method) = if model == ModelChoice::Trees {
            let outcome = entry("outcome", one_line(target));
            (String::new(), format!("\n[analysis]\nkind = \"trees\"\n{outcome}count = 50\n{guarantee}"))
        } else {
            variables.last_mut().map(|(_, declaration)| declaration.insert("target".to_owned(), true.into()));
            let is_number = matches!(data.info, DataInfo::Quantity { .. });
            let settings = Descent::new(model, is_number, columns, people as f64 * epsilon);
            (format!("rounds = {ROUNDS}\n"), settings.sections(model, &guarantee))
        };
        let line = |(name, declaration): (String, _)| entry(&column_key(&name), Value::Table(declaration));
        let variables: String = variables.into_iter().map(line).collect();
        let held_out = if model == ModelChoice::Trees {
            "held_out = \"content\"  # the rows of the evaluation\n"
        } else {
            ""
        };
        let hint = if finds_values { SURVEYED } else { "" };
        notes.push(NOT_COVERED.to_owned());
        if epsilon > crate::inputs::site_file::PRESET_EPSILON {
            notes.push(format!(
                "warning: the preset `private` allows ε = {} in total, so its sites refuse this run unless their owners raise \
                 `[budgets]`",
                crate::inputs::site_file::PRESET_EPSILON
            ));
        }
        Ok(Self {
            rounds,
            sections: format!("{held_out}\n# {NOT_COVERED}.\n{hint}[data.variables]\n{variables}{method}"),
            notes,
        })
    }
}

/// Spells a header that has a line break as a run file can. Sites match names regardless of whitespace.
fn one_line(name: &str) -> String {
    name.replace(|c: char| c.is_control() && c.is_whitespace(), " ")
}

pub(super) fn column_key(name: &str) -> String {
    let line = toml::Table::from_iter([(one_line(name), 0.into())]).to_string();
    line.trim_end().trim_end_matches(" = 0").to_owned()
}

/// The settings of full-batch gradient descent with momentum.
struct Descent {
    lr: f64,
    clip_norm: f64,
}

impl Descent {
    /// `columns` counts the target in place of the bias. `precision` is the number of people times ε.
    fn new(model: ModelChoice, is_number: bool, columns: f64, precision: f64) -> Self {
        // A shorter path keeps less of the noise.
        let length = (precision / ENOUGH).clamp(0.05, 1.0);
        let (lr, clip_norm) = match (is_number, model == ModelChoice::Network) {
            (true, false) => (0.15 * length.sqrt(), 1.0 + length),
            (true, true) => (0.2 * length.sqrt(), 1.0 + length),
            (false, false) => (1.2 * length, 1.0),
            (false, true) => (0.4 * length.sqrt(), 1.2),
        };
        // Each surveyed or one-hot column adds about 1 to the squared norm of a row.
        let two_digits = |value: f64| format!("{value:.1e}").parse().unwrap_or(value);
        Self { lr: two_digits(lr / columns.sqrt()), clip_norm: two_digits(clip_norm * columns.sqrt()) }
    }

    fn sections(&self, model: ModelChoice, guarantee: &str) -> String {
        let Self { lr, clip_norm } = self;
        let model = if model == ModelChoice::Network { "\"mlp\"\nhidden = [16]" } else { "\"linear\"" };
        format!(
            "\n[model]\nkind = {model}\n\n[algorithm]\nkind = \"fedavgm\"\n\n\
             [local]\nsteps = 1\nlr = {lr:?}\nschedule = {{ kind = \"cosine\" }}\n\n\
             [evaluation]\nfederated = true\ncentral = false\nevery = {ROUNDS}  # once, after the last round\n\
             budget_share = 0.4  # for the survey and the evaluation\n\
             {guarantee}mechanism = \"dp_sgd\"\nunit = \"record\"  # a person, at a site with a `person` column\n\
             adjacency = \"zero_out\"\nsampling = {{ kind = \"everyone\" }}\n\
             clip_norm = {clip_norm:?}  # a smaller norm has less noise, but biases the predictions\n"
        )
    }
}
