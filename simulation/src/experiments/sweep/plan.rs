//! Expands a run file, its `[simulation]` and `[sweep]` tables and the command-line flags into trials. Every
//! trial is validated before the first one runs.

use super::{
    origins::{Origin, Origins},
    settings::{FolderNames, SETTINGS, apply_overrides},
};
use crate::experiments::{
    custom_algorithm::CustomAlgorithmLoader,
    fine_tuning::{self, AppliedDefaults},
    run_file::{KeyError, translate_aliases, validate},
};
use causes::CommandError;
use data::Dataset;
use spec::{
    PartitionSpec, RunSpec, SpecError,
    aliases::{self, RUN_FILE},
    plan::{RunPlan, Target},
    pretrained::is_pretrained,
};
use std::{collections::BTreeSet, path::Path, str::FromStr, sync::Arc};
use toml::{Table, Value};
use training::objective::ProcessCommand;

/// Maximum number of trials in a sweep.
const MAX_TRIALS: usize = 10_000;

/// A parsed `--set KEY=VALUE,…` argument: a key path and the values to try.
#[derive(Debug, Clone, PartialEq)]
pub struct SweepAxis {
    path: Vec<String>,
    values: Vec<Value>,
    /// The flag, or the list in the run file, that gave the values.
    origin: Origin,
}

impl SweepAxis {
    /// Returns whether this axis sets `key`, a part of it or a table that holds it.
    pub fn affects(&self, key: &str) -> bool {
        self.path == [SETTINGS]
            || self.released_path().iter().zip(key.split('.')).all(|(own, other)| own == other)
    }

    /// Returns the key path in released names.
    fn released_path(&self) -> Vec<String> {
        RUN_FILE.spellings(self.path.iter().map(String::as_str)).0.into_iter().map(str::to_owned).collect()
    }

    /// Returns one of the values in released names. `path` is the part of the run file that it replaces.
    fn released_value(&self, number: usize, path: &[String]) -> Result<Value, SpecError> {
        let mut file = self.values[number].clone();
        for name in path.iter().rev() {
            file = Value::Table(Table::from_iter([(name.clone(), file)]));
        }
        if let Some(table) = file.as_table_mut() {
            RUN_FILE.translate(table, &[])?;
        }
        Ok(path.iter().fold(&file, |value, name| &value[name]).clone())
    }

    /// Returns the flag or run file entry that supplied the value at index `number`, for error messages.
    fn origin_of(&self, number: usize) -> Origin {
        match &self.origin {
            Origin::Value(list) => Origin::Value([list.clone(), vec![number.to_string()]].concat()),
            flag @ Origin::Flag(_) => flag.clone(),
        }
    }
}

/// A parsed `--seeds` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seeds(Vec<u64>);

/// One trial of a sweep: a run with a single value for every setting.
#[derive(Debug, Clone, PartialEq)]
pub struct Trial {
    /// Unique name of the trial, which is also its folder name.
    pub name: String,
    /// The label as the user wrote it, if the name had to spell it differently.
    pub(super) label: Option<String>,
    /// The run specification.
    pub spec: RunSpec,
    /// Number of clients. `None` uses the clients that the data set defines.
    pub clients: Option<usize>,
    /// Zero-based index of a client that is excluded from training.
    pub(super) absent: Option<usize>,
    /// Initial weights, if an existing model is trained further.
    pub(super) weights: Option<Arc<Vec<f32>>>,
    /// Command that computes the server step of a custom algorithm in a subprocess.
    pub(super) beside: Option<ProcessCommand>,
    /// The fine-tuning defaults in `spec`.
    pub defaults: AppliedDefaults,
    /// Always false, because a simulation uses the same integers for secure aggregation as real workers.
    pub has_narrow_sums: bool,
}

/// The override under `[simulation]` for a run file without `data.partition`. Unlike that key, it leaves the run with the
/// defaults that it has at real sites.
pub const IMPLIED_PARTITION: &str = "implied_partition";

/// A validated list of trials.
#[derive(Debug)]
pub struct Sweep {
    /// The trials, in the order of the run file.
    pub points: Vec<Trial>,
}

impl Trial {
    /// Returns the number of clients for this training set.
    pub(super) fn client_count(&self, train: &Dataset) -> Result<usize, CommandError> {
        if let Some(clients) = self.clients {
            return Ok(clients);
        }
        let named = self.spec.data.partition.as_ref().map(|division| data::named_clients(train, division));
        let named = named.transpose().map_err(CommandError::usage)?.flatten();
        named.ok_or_else(|| CommandError::usage(HOW_MANY))
    }

    /// Returns a warning line for each key that does not work as written with this many clients.
    pub fn cohort_warnings(&self, clients: usize) -> impl Iterator<Item = String> {
        let plan = RunPlan::from_validated(self.spec.clone(), Target::Simulator);
        plan.into_iter()
            .flat_map(move |plan| plan.cohort_warnings(clients))
            .map(|text| format!("warning: {text}"))
    }
}

const HOW_MANY: &str = "how many clients? Give --clients, or `clients` under [simulation]";

/// Returns true if the data set or its partition file determines the number of clients.
fn names_clients(spec: &RunSpec) -> bool {
    let division = spec.data.partition.as_ref();
    let named = matches!(division, Some(PartitionSpec::Natural {} | PartitionSpec::File { .. }));
    spec.pipeline().is_analysis() || (named && (spec.external().is_none() || is_pretrained(spec)))
}

impl FromStr for SweepAxis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("`{text}`: expected KEY=VALUE, e.g. local.lr=0.1 or algorithm.kind=fedavg,scaffold");
        let (key, values) = text.split_once('=').ok_or_else(wrong)?;
        let path: Vec<String> = key.split('.').map(|part| part.trim().to_owned()).collect();
        if path.iter().any(String::is_empty) || values.trim().is_empty() {
            return Err(wrong());
        }
        let origin = Origin::Flag(format!("--set {}", path.join(".")));
        Ok(Self { path, values: split(values).into_iter().map(value).collect(), origin })
    }
}

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("`{text}`: expected a range such as 0..3 (0, 1 and 2) or a list such as 0,4,7");
        let number = |text: &str| text.trim().parse::<u64>().map_err(|_| wrong());
        let seeds: Vec<u64> = match text.split_once("..") {
            Some((from, to)) => {
                let from = number(from)?;
                let to = number(to)?;
                if to.saturating_sub(from) > MAX_TRIALS as u64 {
                    return Err(format!("`{text}`: more than {MAX_TRIALS} seeds"));
                }
                (from..to).collect()
            }
            None => text.split(',').map(number).collect::<Result<_, _>>()?,
        };
        if seeds.is_empty() { Err(wrong()) } else { Ok(Self(seeds)) }
    }
}

/// Splits at commas outside of brackets, braces and quotes.
fn split(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut depth = 0_i32;
    let mut quote = None;
    for (at, c) in text.char_indices() {
        match (c, quote) {
            ('"' | '\'', None) => quote = Some(c),
            (c, Some(open)) if c == open => quote = None,
            ('[' | '{', None) => depth += 1,
            (']' | '}', None) => depth -= 1,
            (',', None) if depth == 0 => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

/// Parses a TOML value. Text that is not valid TOML becomes a string.
fn value(text: &str) -> Value {
    let text = text.trim();
    let parsed = format!("x = {text}").parse::<Table>().ok().and_then(|mut table| table.remove("x"));
    parsed.unwrap_or_else(|| Value::String(text.to_owned()))
}

/// Inserts a value at a key path, creating intermediate tables as needed.
fn put(table: &mut Table, path: &[String], value: Value) -> Result<(), String> {
    let (last, above) = path.split_last().ok_or("an empty key path")?;
    let mut at = table;
    for part in above {
        let next = at.entry(part.clone()).or_insert_with(|| Value::Table(Table::new()));
        at = next.as_table_mut().ok_or_else(|| format!("`{}`: `{part}` is not a table", path.join(".")))?;
    }
    at.insert(last.clone(), value);
    Ok(())
}

/// Collects the value lists of a `[sweep]` table. Keys may be quoted paths or nested tables.
fn axes(table: Table, above: &[String], out: &mut Vec<SweepAxis>) -> Result<(), KeyError> {
    for (key, inner) in table {
        let mut path = above.to_vec();
        path.extend(key.split('.').map(str::to_owned));
        let listed = [vec!["sweep".to_owned()], path.clone()].concat();
        match inner {
            Value::Table(inner) => axes(inner, &path, out)?,
            Value::Array(values) if !values.is_empty() => {
                out.push(SweepAxis { path, values, origin: Origin::Value(listed) });
            }
            _ => {
                let message = format!("sweep: `{}`: expected a list of values", path.join("."));
                return Err(KeyError { path: listed, message });
            }
        }
    }
    Ok(())
}

impl Sweep {
    /// Expands the text of a run file into trials. Command-line values override those in the file.
    pub fn read(
        text: &str,
        sets: &[SweepAxis],
        seeds: Option<&Seeds>,
        clients: Option<usize>,
        rules: &mut CustomAlgorithmLoader,
    ) -> Result<Self, CommandError> {
        let mut base: Table = text.parse().map_err(|error: toml::de::Error| {
            CommandError::usage(spec::nearest::explain(&error.to_string()))
        })?;
        let at = |key: &str, problem: &str| CommandError::usage(KeyError::new(key, problem).located(text));
        let mut origins = Origins::default();
        let mut varied = Vec::new();
        if let Some(sweep) = base.remove("sweep") {
            let Value::Table(sweep) = sweep else { return Err(at("sweep", "sweep: expected a table")) };
            axes(sweep, &[], &mut varied).map_err(|error| CommandError::usage(error.located(text)))?;
        }
        translate_aliases(text, &mut base)?;
        for axes in [varied.as_slice(), sets] {
            let paths: Vec<String> = axes.iter().map(|axis| axis.path.join(".")).collect();
            aliases::check_distinct(paths.iter().map(String::as_str)).map_err(CommandError::usage)?;
        }
        for set in sets {
            varied.retain(|known: &SweepAxis| known.released_path() != set.released_path());
            varied.push(set.clone());
        }
        let simulation = base.remove("simulation").unwrap_or_else(|| Value::Table(Table::new()));
        let Value::Table(mut simulation) = simulation else {
            return Err(at("simulation", "simulation: expected a table"));
        };
        let own = simulation.remove("seeds");
        let named =
            own.map(|own| seeds_of(&own)).transpose().map_err(|problem| at("simulation.seeds", &problem))?;
        let in_file = || Origin::Value(vec!["simulation".into(), "seeds".into()]);
        let origin = seeds.map_or_else(in_file, |_| Origin::Flag("--seeds".into()));
        if let Some(Seeds(seeds)) = seeds.or(named.as_ref()) {
            varied.retain(|known| known.path != ["seed"]);
            let values = seeds.iter().map(|seed| Value::Integer(*seed as i64)).collect();
            varied.push(SweepAxis { path: vec!["seed".into()], values, origin });
        }
        if let Some(clients) = clients {
            varied.retain(|known| known.path != ["simulation", "clients"]);
            origins.push(&["simulation".into(), "clients".into()], Origin::Flag("--clients".into()));
            simulation.insert("clients".into(), Value::Integer(clients as i64));
        }
        base.insert("simulation".into(), Value::Table(simulation));
        // Put `settings` first, so that an interrupted sweep has complete results for some of the compared
        // settings.
        varied.sort_by_key(|set| set.path != [SETTINGS]);
        let count = varied.iter().try_fold(1_usize, |product, set| product.checked_mul(set.values.len()));
        if count.is_none_or(|count| count > MAX_TRIALS) {
            return Err(at("sweep", &format!("sweep: more than {MAX_TRIALS} trials")));
        }
        let mut points = vec![TrialDraft { table: base, names: Vec::new(), label: None, origins }];
        for set in &varied {
            points = vary(points, set, text).map_err(CommandError::usage)?;
        }
        let finished = points.into_iter().map(|mut draft| {
            let origins = std::mem::take(&mut draft.origins);
            finish(draft, rules).map_err(|error| CommandError::usage(origins.locate(text, error)))
        });
        let points: Vec<Trial> = finished.collect::<Result<_, _>>()?;
        let names: BTreeSet<&str> = points.iter().map(|point| point.name.as_str()).collect();
        if names.len() < points.len() {
            return Err(at("sweep", "sweep: two trials have the same values"));
        }
        Ok(Self { points })
    }

    /// Returns trial indices in execution order: all settings with the first seed, then all with the next.
    pub fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.points.len()).collect();
        order.sort_by_key(|at| self.points[*at].spec.seed);
        order
    }

    /// Returns the zero-based positions, in execution order, of the trials that `only` selects by name or
    /// one-based number. An empty list selects all trials.
    pub fn select(&self, only: &[String]) -> Result<Vec<usize>, CommandError> {
        let order = self.order();
        if only.is_empty() {
            return Ok((0..order.len()).collect());
        }
        let find = |wanted: &String| {
            let number = wanted.parse().ok().filter(|number| (1..=order.len()).contains(number));
            let named = || order.iter().position(|at| self.points[*at].name == *wanted);
            number.map(|number: usize| number - 1).or_else(named).ok_or_else(|| {
                let text = format!(
                    "--only {wanted}: no such trial, expected 1 to {} or a name from `--list`",
                    order.len()
                );
                CommandError::usage(text)
            })
        };
        let places: Result<BTreeSet<usize>, CommandError> = only.iter().map(find).collect();
        Ok(places?.into_iter().collect())
    }

    /// Resolves partition files relative to the run file if they are not found in the working directory.
    pub fn resolve_partition_files(&mut self, run_file: &Path) {
        let Some(folder) = run_file.parent() else { return };
        for point in &mut self.points {
            if let Some(PartitionSpec::File { path }) = &mut point.spec.data.partition {
                let beside = folder.join(&*path);
                if !Path::new(path).exists() && beside.exists() {
                    *path = beside.to_string_lossy().into_owned();
                }
            }
        }
    }
}

fn seeds_of(value: &Value) -> Result<Seeds, String> {
    match value {
        Value::String(text) => text.parse(),
        Value::Array(list) => {
            let seed = |value: &Value| value.as_integer().and_then(|seed| u64::try_from(seed).ok());
            let seeds: Option<Vec<u64>> = list.iter().map(seed).collect();
            let wrong = || "simulation.seeds: expected a list of numbers of at least 0".to_owned();
            seeds.filter(|seeds| !seeds.is_empty()).map(Seeds).ok_or_else(wrong)
        }
        _ => Err("simulation.seeds: expected a list of numbers, or \"0..3\"".into()),
    }
}

/// A partially expanded trial.
#[derive(Clone)]
struct TrialDraft {
    table: Table,
    /// Parts of the trial's name.
    names: Vec<String>,
    label: Option<String>,
    origins: Origins,
}

fn vary(points: Vec<TrialDraft>, set: &SweepAxis, text: &str) -> Result<Vec<TrialDraft>, String> {
    let mut out = Vec::with_capacity(points.len() * set.values.len());
    let mut folders = FolderNames::default();
    let path = set.released_path();
    for point in points {
        for number in 0..set.values.len() {
            let mut point = point.clone();
            let target: &[String] = if set.path == [SETTINGS] { &[] } else { &path };
            point.origins.push(target, set.origin_of(number));
            let wrong = |message| point.origins.locate(text, KeyError { path: target.to_vec(), message });
            let value = set.released_value(number, target).map_err(|error| wrong(error.to_string()))?;
            if set.path == [SETTINGS] {
                let label = apply_overrides(&mut point.table, &value, number).map_err(wrong)?;
                let name = folders.name_for(&label, number);
                point.label = (label != name).then_some(label);
                point.names.push(name);
            } else {
                put(&mut point.table, &path, value).map_err(wrong)?;
                if set.values.len() > 1 {
                    point.names.push(label(set, number));
                }
            }
            out.push(point);
        }
    }
    Ok(out)
}

/// Builds one part of a trial name, such as `lr=0.1`. A table value is named by its `kind`, with a number if
/// that is ambiguous.
fn label(set: &SweepAxis, number: usize) -> String {
    let key = match set.path.as_slice() {
        [.., above, last] if last == "kind" => above,
        [.., last] => last,
        [] => "",
    };
    let kind = |value: &Value| value.get("kind").and_then(Value::as_str).map(str::to_owned);
    let value = &set.values[number];
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Table(_) => {
            let own = kind(value).unwrap_or_default();
            let same = set.values.iter().filter(|other| kind(other).as_deref() == Some(&own)).count();
            if same == 1 { own } else { format!("{own}-{}", number + 1) }
        }
        other => other.to_string(),
    };
    let clean = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    format!("{key}={}", text.chars().map(clean).collect::<String>())
}

fn finish(draft: TrialDraft, rules: &mut CustomAlgorithmLoader) -> Result<Trial, KeyError> {
    let TrialDraft { mut table, names, label, .. } = draft;
    let name = names.join(",");
    let named = |problem: String| if name.is_empty() { problem } else { format!("trial {name}: {problem}") };
    let at = |key: &str, problem: String| KeyError::new(key, named(problem));
    let Some(Value::Table(mut simulation)) = table.remove("simulation") else {
        return Err(at("simulation", "simulation: expected a table".into()));
    };
    let (clients, implied) = (simulation.remove("clients"), simulation.remove(IMPLIED_PARTITION));
    if let Some((unknown, _)) = simulation.into_iter().next() {
        let near = spec::nearest::nearest(&unknown, ["clients", "seeds"]);
        let hint = near.map_or_default(|near| format!(" (did you mean `{near}`?)"));
        let key = format!("simulation.{unknown}");
        return Err(at(&key, format!("{key}: unknown key `{unknown}`, expected `clients` or `seeds`{hint}")));
    }
    let counted = clients.as_ref().map(parse_client_count).transpose();
    let counted = counted.map_err(|problem| at("simulation.clients", problem))?;
    rules.inline_formulas(&mut table).map_err(|failure| at("algorithm.rule", failure.message))?;
    let data = |table: &mut Table, partition: Option<Value>| {
        let data = table.get_mut("data").and_then(Value::as_table_mut).filter(|_| implied.is_some())?;
        match partition {
            Some(kind) => {
                data.insert("partition".to_owned(), Table::from_iter([("kind".to_owned(), kind)]).into())
            }
            None => data.remove("partition"),
        }
    };
    // Stored trials have the partition.
    data(&mut table, implied.clone());
    let defaults = fine_tuning::complete(&mut table, rules.folder())
        .map_err(|error| at(&error.key, error.to_string()))?;
    let partition = data(&mut table, None);
    let mut spec = validate(&table).map_err(|error| KeyError { message: named(error.message), ..error })?;
    if let Some(partition) = partition {
        spec.data.partition = partition.try_into().ok();
        spec.check().map_err(|error| at(&error.key, error.to_string()))?;
    }
    RunPlan::compile(spec.clone(), Target::Simulator).map_err(|error| at(&error.key, error.to_string()))?;
    let nodes = spec.topology.as_ref().map(|topology| topology.nodes);
    if let (Some(clients), Some(nodes)) = (counted, nodes.filter(|nodes| counted != Some(*nodes))) {
        return Err(at(
            "simulation.clients",
            format!("simulation.clients is {clients}, expected the {nodes} of `topology.nodes`, or nothing"),
        ));
    }
    let clients = counted.or(nodes);
    if clients.is_none() && !names_clients(&spec) {
        return Err(at("simulation.clients", HOW_MANY.to_owned()));
    }
    let beside = rules.server_step_command(&spec).map_err(|problem| at("algorithm.rule", problem))?;
    Ok(Trial {
        name,
        label,
        spec,
        clients,
        absent: None,
        weights: None,
        beside,
        defaults,
        has_narrow_sums: false,
    })
}

fn parse_client_count(clients: &Value) -> Result<usize, String> {
    let counted = clients.as_integer().and_then(|clients| usize::try_from(clients).ok()).filter(|n| *n > 0);
    counted.ok_or_else(|| format!("simulation.clients: is {clients}, expected a number of at least 1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
        name = 'x'
        rounds = 2
        [model]
        kind = 'mlp'
        [data]
        name = 'digits'
        partition = { kind = 'dirichlet', alpha = 0.5 }
        [simulation]
        clients = 20
    ";

    fn read(extra: &str, sets: &[&str], seeds: Option<&str>) -> Result<Vec<Trial>, String> {
        let sets: Vec<SweepAxis> = sets.iter().map(|set| set.parse().unwrap()).collect();
        let seeds = seeds.map(|seeds| seeds.parse::<Seeds>().unwrap());
        Sweep::read(
            &format!("{FILE}\n{extra}"),
            &sets,
            seeds.as_ref(),
            None,
            &mut CustomAlgorithmLoader::default(),
        )
        .map(|sweep| sweep.points)
        .map_err(|error| error.to_string())
    }

    fn names(points: &[Trial]) -> Vec<&str> {
        points.iter().map(|point| point.name.as_str()).collect()
    }

    #[test]
    fn a_single_trial_is_the_file_with_its_settings() {
        let points = read("", &["local.lr=0.5", "model.hidden=[8, 4]", "cohort.size=3"], None).unwrap();
        assert_eq!((points.len(), points[0].name.as_str(), points[0].clients), (1, "", Some(20)));
        assert_eq!((points[0].spec.local.lr, points[0].spec.cohort.size), (0.5, Some(3)));
        assert_eq!(points[0].spec.model, spec::ModelSpec::Mlp { hidden: vec![8, 4] });
    }

    #[test]
    fn an_override_replaces_a_key_in_either_spelling() {
        for (file, sets) in [
            ("[cohort]\ndeadline_s = 1", &["cohort.timeout_s=7"][..]),
            ("[cohort]\ntimeout_s = 1", &["cohort.deadline_s=7"]),
            ("", &["cohort={timeout_s=7}"]),
            ("[sweep]\n'cohort.deadline_s' = [1, 2]", &["cohort.timeout_s=7"]),
            ("[cohort]\ndeadline_s = 1\n[sweep]\ncohort.timeout_s = [7]", &[]),
            ("[cohort]\ndeadline_s = 1\n[sweep]\nsettings = [{ cohort.timeout_s = 7 }]", &[]),
        ] {
            let trials = read(file, sets, None).unwrap();
            assert_eq!((trials.len(), trials[0].spec.cohort.deadline_s), (1, Some(7)), "{file}");
        }
        let trials = read("", &["update_validation.max_norm=1,2"], None).unwrap();
        assert_eq!(trials[1].spec.vetting.max_norm, Some(2.0));
        for (file, sets, expected) in [
            (
                "",
                &["cohort.timeout_s=1", "cohort.deadline_s=2"][..],
                "`cohort.timeout_s` and `cohort.deadline_s`",
            ),
            ("[sweep]\ncohort = { timeout_s = [1], deadline_s = [2] }", &[], "two names for the same key"),
            ("[cohort]\ntimeout_s = 1\ndeadline_s = 2", &[], "`timeout_s` and `deadline_s`"),
            ("", &["cohort.timeout_s=0"], "--set cohort.timeout_s: cohort.timeout_s: "),
            ("[sweep]\nsettings = [\n{ cohort.timeout_s = 0 }]", &[], "line 14: "),
        ] {
            let error = read(file, sets, None).unwrap_err();
            assert!(error.contains(expected), "{file}: {error}");
        }
    }

    #[test]
    fn sweep_values_form_a_cartesian_product() {
        let points =
            read("", &["algorithm.kind=fedavg,scaffold", "simulation.clients=5,6"], Some("0..2")).unwrap();
        assert_eq!(points.len(), 8);
        assert_eq!(
            names(&points)[..3],
            [
                "algorithm=fedavg,clients=5,seed=0",
                "algorithm=fedavg,clients=5,seed=1",
                "algorithm=fedavg,clients=6,seed=0"
            ]
        );
        assert_eq!(
            (points[7].spec.algorithm.kind.as_str(), points[7].clients, points[7].spec.seed),
            ("scaffold", Some(6), 1)
        );
    }

    #[test]
    fn a_file_can_hold_its_sweep() {
        let extra = "seeds = [3, 4]\n[sweep]\nalgorithm = [{kind='fedavg'}, {kind='fedprox', prox=0.2}, {kind='fedprox', prox=0.3}]\ndata.partition.alpha = [0.1, 1]";
        let points = read(extra, &[], None).unwrap();
        assert_eq!(points.len(), 12);
        let third = points.iter().find(|point| point.name == "algorithm=fedprox-3,alpha=1,seed=4").unwrap();
        assert_eq!(third.spec.algorithm.params["prox"], serde_json::json!(0.3));
        // Command-line values override the file.
        let points = read(extra, &["data.partition.alpha=7"], Some("9")).unwrap();
        assert_eq!(names(&points), ["algorithm=fedavg", "algorithm=fedprox-2", "algorithm=fedprox-3"]);
        assert_eq!(points[0].spec.seed, 9);
    }

    #[test]
    fn labels_that_differ_in_greek_letters_have_folders_of_their_own() {
        let points = read("[sweep]\nsettings = [{label='α=1'}, {label='β=1', rounds=3}]", &[], None).unwrap();
        assert_eq!(names(&points), ["-=1", "-=1-2"]);
        assert_eq!(points[1].label.as_deref(), Some("β=1"));
    }

    #[test]
    fn mistakes_are_named_before_anything_runs() {
        for (extra, sets, want) in [
            ("", vec!["local.lrr=1"], "did you mean `lr`"),
            ("", vec!["algorithm.kind=fedavg,scafold"], "trial algorithm=scafold: algorithm.kind"),
            ("", vec!["algorithm.prox=1"], "--set algorithm.prox: algorithm: missing field `kind`"),
            ("[sweep]\nsettings = [{label='α'}, {label='β'}, {label='α'}]", vec![], "same values"),
            ("", vec!["rounds.x=1"], "`rounds` is not a table"),
            ("client = 3", vec![], "unknown key `client`"),
            ("seeds = [-1]", vec![], "simulation.seeds"),
            ("[sweep]\nrounds = 3", vec![], "sweep: `rounds`: expected a list"),
            ("", vec!["seed=1,1"], "same values"),
            ("", vec!["simulation.clients=0"], "at least 1"),
        ] {
            let error = read(extra, &sets, None).unwrap_err();
            assert!(error.contains(want), "{extra} {sets:?}: {error}");
        }
        let uncounted = FILE.replace("clients = 20", "");
        let read = |text: &str| Sweep::read(text, &[], None, None, &mut CustomAlgorithmLoader::default());
        let error = read(&uncounted).unwrap_err();
        assert!(error.to_string().contains("--clients"), "{error}");
        let named = uncounted.replace("kind = 'dirichlet', alpha = 0.5", "kind = 'natural'");
        assert_eq!(read(&named).unwrap().points[0].clients, None, "the data tell");
        for wrong in ["lr", "=3", "a..b=3", "a="] {
            assert!(wrong.parse::<SweepAxis>().is_err(), "{wrong}");
        }
        for wrong in ["", "3..3", "x", "-1"] {
            assert!(wrong.parse::<Seeds>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_error_names_the_line_or_the_flag_that_gave_the_value() {
        // The extra text starts on line 12.
        for (extra, sets, want) in [
            ("[local]\nlr = -1", vec!["local.batch=4", "cohort.size=1,2"], "line 13: trial size=1: local.lr"),
            ("[local]\nlr = 0.1", vec!["local.lr=-1"], "--set local.lr: local.lr"),
            ("", vec!["model.hiden=[1]"], "--set model.hiden: model.hiden"),
            ("", vec!["rounds.x=1"], "--set rounds.x: "),
            ("[sweep]\n'local.lr' = [\n0.1,\n-1,\n]", vec![], "line 15: trial lr=-1: local.lr"),
            ("[[sweep.settings]]\nrounds = 1\n[[sweep.settings]]\nseed = 1\nrounds = 0", vec![], "line 16: "),
            ("[local]\nbatch = 0\n[sweep]\nsettings = [{ local.lr = 0.1 }]", vec![], "line 13: "),
            ("[sweep]\nsettings = [\n{},\n3]", vec![], "line 15: sweep"),
            ("[sweep]\nrounds = 3", vec![], "line 13: sweep"),
            ("client = 3", vec![], "line 12: simulation"),
        ] {
            let error = read(extra, &sets, None).unwrap_err();
            assert!(error.starts_with(want), "{extra} {sets:?}: {error}");
        }
    }

    #[test]
    fn the_bundled_experiments_parse() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/experiments");
        for (file, points) in [
            ("sweep-cifar10.toml", 72),
            ("sweep-cifar10-reduced.toml", 64),
            ("sweep-cifar10-cpu.toml", 24),
            ("sweep-cifar10-sharpness.toml", 10),
            ("sweep-cifar10-long.toml", 2),
            ("sweep-cifar10-graphs.toml", 9),
            ("sweep-cifar10-predictor.toml", 5),
            ("sweep-mnist.toml", 14),
            ("byzantine-gossip.toml", 4),
            ("diloco-digits.toml", 3),
            ("personal-mnist.toml", 8),
            ("fedslr-mnist.toml", 5),
            ("fl-simulator-mnist.toml", 33),
        ] {
            let text = std::fs::read_to_string(folder.join(file)).unwrap();
            let sweep = Sweep::read(&text, &[], None, None, &mut CustomAlgorithmLoader::default())
                .unwrap_or_else(|problem| panic!("{file}: {problem}"));
            assert_eq!(sweep.points.len(), points, "{file}");
        }
    }

    #[test]
    fn trials_are_selected_by_number_or_name() {
        let points = read("", &["algorithm.kind=fedavg,scaffold"], Some("0..2")).unwrap();
        let sweep = Sweep { points };
        let chosen =
            |only: &[&str]| sweep.select(&only.iter().map(|&one| one.to_owned()).collect::<Vec<_>>());
        assert_eq!(sweep.order(), [0, 2, 1, 3], "every setting with one seed, then with the next");
        assert_eq!(chosen(&[]).unwrap(), [0, 1, 2, 3]);
        assert_eq!(chosen(&["4", "algorithm=scaffold,seed=0"]).unwrap(), [1, 3]);
        for wrong in ["0", "5", "fedavg"] {
            assert!(chosen(&[wrong]).unwrap_err().message.contains("expected 1 to 4"), "{wrong}");
        }
    }

    #[test]
    fn commas_inside_a_value_do_not_split_it() {
        assert_eq!(split("[1,2],{a=1,b=2},'x,y',z"), ["[1,2]", "{a=1,b=2}", "'x,y'", "z"]);
    }
}
