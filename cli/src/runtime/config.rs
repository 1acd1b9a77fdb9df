//! Layered configuration. Flags override environment variables, which override the file.
//!
//! An unknown key is an error in every layer, because a silently ignored typo can go unnoticed for weeks. The
//! error names the key, its source and its line, and suggests the closest known key.

use causes::CommandError;
use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::{Env, Serialized},
    value::{Dict, Map, Value},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use spec::{
    aliases::{CONFIGURATION, Section},
    all_keys::AllKeys,
    json_schema::configuration_keys,
    key_faults::{Diagnosis, KeyFault, UnknownKey, line_of_key, non_finite_number},
};
use std::{collections::BTreeMap, path::Path};

/// Prefix of environment variables; `__` also separates the parts of a key.
pub(crate) const ENV_PREFIX: &str = "STARLING__";

fn environment() -> Env {
    Env::prefixed(ENV_PREFIX).map(|name| {
        let key = name.as_str().replace("__", ".");
        // Figment ignores a key with an empty part. Left whole, the name is refused as an unknown key.
        if key.split('.').any(str::is_empty) { name.into() } else { key.into() }
    })
}

/// A figment provider for already decoded file contents, because figment itself only reads UTF-8.
struct FileText<'a> {
    file: &'a Path,
    text: String,
}

impl FileText<'_> {
    /// Describes a syntax error. The line is quoted unless it could hold SQL or a database's credentials.
    fn syntax_error(&self, error: &toml::de::Error) -> String {
        let has_database =
            self.text.lines().any(|line| !line.trim_start().starts_with('#') && line.contains("sql"));
        match error.span().and_then(|span| self.text.get(..span.start)).filter(|_| has_database) {
            Some(before) => {
                format!("TOML parse error at line {}: {}", before.split('\n').count(), error.message())
            }
            None => error.to_string(),
        }
    }
}

impl Provider for FileText<'_> {
    fn metadata(&self) -> Metadata {
        Metadata::from("TOML file", self.file)
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        // Use the same TOML parser as for run files, to avoid depending on figment's.
        let keys: Dict = toml::from_str(&self.text).map_err(|error| self.syntax_error(&error))?;
        Ok(Profile::Default.collect(keys))
    }
}

/// A layer whose standard names are replaced by released ones, so that it overrides a key in either spelling.
struct Translated<P>(P);

impl<P: Provider> Provider for Translated<P> {
    fn metadata(&self) -> Metadata {
        self.0.metadata()
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let mut profiles = self.0.data()?;
        for keys in profiles.values_mut() {
            CONFIGURATION
                .translate(&mut LayerSection(keys), &[])
                .map_err(|error| figment::Error::from(error.detail).with_path(&error.key))?;
        }
        Ok(profiles)
    }
}

struct LayerSection<'a>(&'a mut Dict);

impl Section for LayerSection<'_> {
    fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    fn rename(&mut self, from: &str, to: &'static str) {
        if let Some(value) = self.0.remove(from) {
            self.0.insert(to.to_owned(), value);
        }
    }

    fn replace_text(&mut self, key: &str, from: &str, to: &'static str) {
        if let Some(value) = self.0.get_mut(key).filter(|value| value.as_str() == Some(from)) {
            *value = to.into();
        }
    }

    fn tables(&mut self) -> Vec<(String, Box<dyn Section + '_>)> {
        let tables = self.0.iter_mut().filter_map(|(name, value)| match value {
            Value::Dict(_, table) => Some((name.clone(), Box::new(LayerSection(table)) as Box<dyn Section>)),
            _ => None,
        });
        tables.collect()
    }
}

/// Some or all of the keys of a configuration.
pub(crate) trait ConfigKeys: DeserializeOwned + JsonSchema + 'static {}

impl<T: DeserializeOwned + JsonSchema + 'static> ConfigKeys for T {}

/// The merged layers of a configuration.
#[derive(Debug, Clone)]
pub(crate) struct ConfigLayers {
    merged: Figment,
    /// The environment and then the file, with the names that the user wrote. Errors use these names.
    written: [Figment; 2],
    /// The text of the file, in which errors look up their line.
    text: String,
}

impl ConfigLayers {
    /// Reads the file, which must exist, and overlays the environment.
    pub(crate) fn read(file: &Path) -> Result<Self, CommandError> {
        Self::with_environment(file, environment())
    }

    /// Reads the configuration from environment variables only.
    pub(crate) fn without_file() -> Self {
        Self::new(Figment::new(), environment())
    }

    fn new(file: impl Provider, environment: impl Provider) -> Self {
        Self {
            written: [Figment::from(&environment), Figment::from(&file)],
            merged: Figment::from(Translated(file)).merge(Translated(environment)),
            text: String::new(),
        }
    }

    fn with_environment(file: &Path, environment: impl Provider) -> Result<Self, CommandError> {
        let text = crate::terminal::output::read_settings(file)?;
        Ok(Self { text: text.clone(), ..Self::new(FileText { file, text }, environment) })
    }

    /// Overrides `key` with a flag's value, if the flag was given.
    pub(crate) fn flag<T: Serialize>(self, key: &str, value: Option<T>) -> Self {
        match value {
            Some(value) => Self { merged: self.merged.merge(Serialized::default(key, value)), ..self },
            None => self,
        }
    }

    /// Parses the configuration of a worker or a peer.
    pub(crate) fn extract<Config: ConfigKeys>(&self) -> Result<Config, CommandError> {
        self.parse()
    }

    /// Parses the configuration of a coordinator or a relay. `Process` has the keys that its service does not read.
    pub(crate) fn extract_server<Process: ConfigKeys>(
        &self,
    ) -> Result<(Process, ::coordinator::Config), CommandError> {
        let AllKeys::<_, _> { main, extra, .. } = self.parse()?;
        Ok((extra, main))
    }

    /// Returns whether a site's configuration is that of a peer, and not of a worker.
    pub(crate) fn is_peer(&self) -> bool {
        ["run", "listen", "bootstrap"].iter().any(|key| self.merged.contains(key))
    }

    /// Returns whether a server's configuration is that of a relay, and not of a coordinator.
    pub(crate) fn is_relay(&self) -> bool {
        ["name", "coordinator"].iter().all(|key| self.merged.contains(key))
    }

    /// No configuration has a text in these keys.
    fn is_run_file(&self) -> bool {
        let is_text = |key| self.merged.find_value(key).is_ok_and(|value| value.as_str().is_some());
        is_text("data.name") && (is_text("model.kind") || is_text("analysis.kind"))
    }

    /// Reads a site's settings from the configuration of a worker or of a peer.
    pub(crate) fn extract_site(self) -> Result<::site::Config, CommandError> {
        if self.is_peer() {
            // The peer may get its run from a flag, and nothing here depends on it.
            return Ok(::peer::review_config(&self.flag("run", Some("")).extract()?));
        }
        self.extract()
    }

    /// Returns the data sets of a worker, peer or coordinator.
    pub(crate) fn datasets(&self) -> Result<BTreeMap<String, data::DataSource>, CommandError> {
        #[derive(Deserialize, JsonSchema)]
        struct Datasets {
            #[serde(alias = "datasets")]
            #[schemars(extend("x-alias" = "datasets"))]
            data: BTreeMap<String, data::DataSource>,
        }
        self.parse().map(|Datasets { data }| data)
    }

    /// Returns the folder of a peer's ledgers, if it is not the state directory.
    pub(crate) fn ledger_dir(&self) -> Option<std::path::PathBuf> {
        self.merged.extract_inner("ledger_dir").ok()
    }

    fn parse<File: ConfigKeys>(&self) -> Result<File, CommandError> {
        let keys: Dict = self.merged.extract().map_err(|error| self.failure(error))?;
        // This fails for an integer above `i64::MAX`. An error then names no key.
        let file = toml::Value::try_from(&keys);
        if let Some(fault) = file.iter().find_map(|file| non_finite_number(file, configuration_keys::<File>))
        {
            return Err(self.key_failure(&fault, &fault.problem));
        }
        Value::from(keys).deserialize().map_err(|error| {
            if self.is_run_file() {
                let problem = "this is a run file, not a machine's configuration; `starling init site`, \
                               `starling init federation` and `starling peer init` write configurations";
                return CommandError::usage(self.locate(
                    &[],
                    self.merged.find_metadata("data.name"),
                    problem,
                ));
            }
            let parse = |file: &toml::Value| {
                Some(Value::serialize(file).ok()?.deserialize::<File>().err()?.kind.to_string())
            };
            let Some(diagnosis) = file.iter().find_map(|file| Diagnosis::new(file, &parse)) else {
                return self.failure(error);
            };
            match diagnosis.schema_fault(configuration_keys::<File>()) {
                Some(fault) => self.key_failure(
                    &fault,
                    &fault.unknown.as_ref().map_or(fault.problem.clone(), describe_unknown),
                ),
                None => self.key_failure(&diagnosis.narrow(), &describe(&error.kind)),
            }
        })
    }

    /// Converts the errors of the layers themselves into a failure with one line per error.
    fn failure(&self, errors: figment::Error) -> CommandError {
        let line = |error: figment::Error| {
            let source = error.origins().first().map(|origin| &*origin.metadata);
            self.locate(&error.path, source, &describe(&error.kind))
        };
        CommandError::usage(errors.into_iter().map(line).collect::<Vec<_>>().join("\n       "))
    }

    fn key_failure(&self, fault: &KeyFault, problem: &str) -> CommandError {
        // A missing key has the source of its enclosing table.
        let source =
            (1..=fault.path.len()).rev().find_map(|steps| self.merged.find_metadata(&fault.path[..steps]));
        let value =
            self.merged.find_value(&fault.path[..]).ok().filter(|_| source.is_some_and(is_environment));
        let advice = value.map_or_default(|value| variable_advice(&value, problem));
        CommandError::usage(self.locate(&fault.path, source, &format!("{problem}{advice}")))
    }

    /// Puts the source, the line and the key in front of a problem.
    fn locate(&self, path: &[String], source: Option<&Metadata>, problem: &str) -> String {
        let path = self.as_written(&path.iter().map(String::as_str).collect::<Vec<_>>());
        let place =
            source.map_or_else(|| "configuration".to_owned(), |source| origin(source, &path, &self.text));
        if path.is_empty() {
            format!("{place}: {problem}")
        } else {
            format!("{place}: `{}`: {problem}", path.join("."))
        }
    }

    /// Spells a path as the highest layer that has it does. Names that no layer has are standard ones.
    fn as_written<'a>(&self, path: &[&'a str]) -> Vec<&'a str> {
        let (released, standard) = CONFIGURATION.spellings(path.iter().copied());
        let in_layer = |layer: &Figment| {
            let mut written = Vec::new();
            for (standard, released) in standard.iter().zip(&released) {
                let is_there = |name: &&str| layer.contains([&written[..], &[*name]].concat());
                written.push([*standard, *released].into_iter().find(is_there)?);
            }
            Some(written)
        };
        self.written.iter().find_map(in_layer).unwrap_or(standard)
    }
}

fn describe(error: &Kind) -> String {
    let unknown = |given: &str, known: &[&str]| UnknownKey {
        expected: known.iter().map(|name| CONFIGURATION.standard_name(name).to_owned()).collect(),
        nearest: CONFIGURATION.nearest(given, known).map(str::to_owned),
    };
    match error {
        Kind::UnknownField(given, known) => describe_unknown(&unknown(given, known)),
        Kind::UnknownVariant(given, known) => {
            format!("`{given}` is not known; {}", suggest(&unknown(given, known)))
        }
        Kind::MissingField(field) => format!("the key `{field}` is missing"),
        Kind::InvalidType(found, wanted) | Kind::InvalidValue(found, wanted) => {
            spec::nearest::explain(&format!("found {found}, expected {wanted}"))
        }
        Kind::Message(message) => CONFIGURATION.explain(message),
        other => other.to_string(),
    }
}

fn describe_unknown(key: &UnknownKey) -> String {
    format!("unknown key; {}", suggest(key))
}

fn suggest(name: &UnknownKey) -> String {
    match &name.nearest {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("expected one of {}", name.expected.join(", ")),
    }
}

fn is_environment(metadata: &Metadata) -> bool {
    metadata.name.contains("environment")
}

/// Explains how to write a variable whose type figment guessed wrongly from its text.
fn variable_advice(value: &Value, problem: &str) -> &'static str {
    let has_bare_exponent =
        |text: &str| text.contains(['e', 'E']) && !text.contains('.') && text.parse::<f64>().is_ok();
    // Allowed text match: serde's wording for a wrong type, which the schema check shares.
    let wants_text = problem.ends_with("expected a string");

    match value {
        Value::String(_, text) if has_bare_exponent(text) => {
            "; in a variable, a number with an exponent needs a decimal point, as in 1.0e-5"
        }
        Value::Num(..) | Value::Bool(..) | Value::Array(..) if wants_text => {
            "; make double quotes part of the variable's value, as in '\"101\"' in a shell"
        }
        _ => "",
    }
}

/// Describes the source of a value: a line of the file with this text, an environment variable or the command line.
fn origin(metadata: &Metadata, path: &[&str], text: &str) -> String {
    if let Some(file) = metadata.source.as_ref().and_then(|source| source.file_path()) {
        let line = line_of_key(text, &path.iter().map(ToString::to_string).collect::<Vec<_>>());
        return line
            .map_or_else(|| file.display().to_string(), |line| format!("{}: line {line}", file.display()));
    }
    if is_environment(metadata) {
        return format!("environment variable {ENV_PREFIX}{}", path.join("__").to_uppercase());
    }
    "command line".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use causes::FailureCode;

    #[derive(Debug, Deserialize, JsonSchema, PartialEq)]
    struct Own {
        listen: String,
        #[serde(default)]
        data: BTreeMap<String, data::DataSource>,
    }

    const GOOD: &str =
        "listen = \"a\"\ndata_dir = \"d\"\nuploads_in_flight = 1\n[data.x]\nkind = \"digits\"\ntrain = 5\n";

    fn read(text: &str, environment: &[(&str, &str)]) -> Result<(Own, ::coordinator::Config), CommandError> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("c.toml");
        std::fs::write(&file, text).unwrap();
        let given = environment
            .iter()
            .fold(Figment::new(), |all, (key, value)| all.merge(Serialized::default(key, value)));
        ConfigLayers::with_environment(&file, given)?.flag("uploads_in_flight", Some(7)).extract_server()
    }

    #[test]
    fn later_layers_win() {
        let (own, rest) = read(GOOD, &[("data_dir", "from-environment")]).unwrap();
        assert_eq!(own.listen, "a");
        assert_eq!((rest.data_dir.to_str(), rest.uploads_in_flight), (Some("from-environment"), 7));
        assert!(own.data.contains_key("x"));
    }

    #[test]
    fn mistakes_name_the_file_the_key_and_the_nearest_known_one() {
        for (from, to, wants) in [
            ("listen", "lisen", ["c.toml", "`lisen`", "did you mean `listen`"]),
            ("data_dir", "data_dri", ["c.toml", "`data_dri`", "did you mean `data_dir`"]),
            ("data_dir = \"d\"", "data_dir = 3", ["c.toml", "`data_dir`", "expected a string"]),
            ("train", "trian", ["c.toml", "trian", "did you mean `train`"]),
            ("digits", "digit", ["c.toml", "digit", "did you mean `digits`"]),
            ("listen = \"a\"", "listen = ", ["c.toml", "TOML", "string"]),
            ("train = 5", "train = -5", ["c.toml: line 6: ", "`data.x.train`", "at least 0"]),
            ("uploads_in_flight = 1", "health = 'x'", ["c.toml: line 3: ", "`health`", "socket address"]),
            (
                "uploads_in_flight = 1",
                "tls.hosts = []",
                ["c.toml: line 3: ", "`tls`", "`authority` is missing"],
            ),
            (
                "kind = \"digits\"\ntrain = 5",
                "kind = 'sql'\npath = 'p'\nquery = 'SELECT 1'\nsheet = 's'",
                ["line 8: ", "`data.x.sheet`", "does not apply"],
            ),
            ("[data.x]", "[data]", ["c.toml", "`data.kind`", "such as `[data.NAME]`"]),
        ] {
            let error = read(&GOOD.replacen(from, to, 1), &[]).unwrap_err();
            assert_eq!(error.code, FailureCode::Usage);
            for want in wants {
                assert!(error.message.contains(want), "{to}: {error}");
            }
        }
    }

    fn site(text: &str, environment: &[(&str, u32)]) -> Result<::site::Config, CommandError> {
        let file = FileText { file: Path::new("w.toml"), text: format!("name = 'w'\n{text}") };
        let given = environment
            .iter()
            .fold(Figment::new(), |all, (key, value)| all.merge(Serialized::default(key, value)));
        ConfigLayers::new(file, given).extract_site()
    }

    #[test]
    fn standard_and_released_names_give_the_same_configuration() {
        let file = |[scores, statistics, own, share, least, known, gaps, leave_out]: [&str; 8]| {
            let secret = masks::FederationSecret([7; 32]);
            let secret = serde_json::json!(::site::secure::SecureConfig::new(secret))["secret"].clone();
            format!(
                "{scores} = true\n{statistics} = false\n{own} = 'allowed'\n{share} = {{ index = 1, of = 2 }}\n\
                 [secure]\nsecret = {secret}\n{least} = 5\n{known} = 'k'\n\
                 [data.d]\nkind = 'table'\npath = 'd.csv'\n{gaps} = ['-9']\n{leave_out} = ['id']"
            )
        };
        let released =
            ["tells_scores", "describes_data", "rules.own", "share", "least", "known", "gaps", "leave_out"];
        let standard = [
            "report_metrics",
            "send_statistics",
            "algorithms.custom",
            "shard",
            "min_updates",
            "known_keys",
            "missing_values",
            "exclude",
        ];
        assert_eq!(site(&file(standard), &[]).unwrap(), site(&file(released), &[]).unwrap());
    }

    #[test]
    fn a_later_layer_overrides_a_key_in_the_other_spelling() {
        for (file, variable) in [("shard", "share.index"), ("share", "shard.index")] {
            let config = site(&format!("{file} = {{ index = 0, of = 4 }}"), &[(variable, 3)]).unwrap();
            assert_eq!(config.share, Some(::site::DataShard { index: 3, of: 4 }));
        }
    }

    #[test]
    fn mistakes_with_aliases_are_reported_as_written() {
        for (text, expected) in [
            ("report_metrics = true\ntells_scores = true", "`report_metrics` and `tells_scores`"),
            ("report_metrics = 3", "w.toml: `report_metrics`: "),
            ("tells_scores = 3", "w.toml: `tells_scores`: "),
            ("report_metric = true", "did you mean `report_metrics`"),
            ("tell_scores = true", "did you mean `report_metrics`"),
            ("algorithms.own = 3", "`algorithms.own`: "),
            ("dashboard.listen = 'x'", "`dashboard`: unknown key"),
            ("model.kind = 'mlp'\ndata.name = 'd'", "w.toml: this is a run file"),
            ("model.kind = 'mlp'", "`model.kind`: invalid type"),
            ("data.d = { kind = 'table', path = 'p', exlude = [] }", "did you mean `exclude`"),
        ] {
            let error = site(text, &[]).unwrap_err().message;
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = site("", &[("shard.index", 1), ("share.of", 2)]).unwrap_err().message;
        assert!(error.contains("`shard` and `share`"), "{error}");
    }

    #[test]
    fn a_missing_file_is_not_an_empty_one() {
        let error = ConfigLayers::read(Path::new("no/such/file.toml")).unwrap_err();
        assert_eq!(error.code, FailureCode::NotFound);
        assert!(error.message.contains("no/such/file.toml"), "{error}");
    }
}
