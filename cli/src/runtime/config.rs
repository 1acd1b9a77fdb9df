//! Layered configuration. Flags override environment variables, which override the file.
//!
//! An unknown key is an error in every layer, because a silently ignored typo can go unnoticed for weeks. The
//! error names the key's source and suggests the closest known key.

use crate::terminal::exit::CommandError;
use figment::{
    Figment, Metadata, Profile, Provider,
    error::Kind,
    providers::{Env, Serialized},
    value::{Dict, Map, Value},
};
use serde::{Serialize, de::DeserializeOwned};
use spec::aliases::{CONFIGURATION, Section};
use std::path::Path;

/// Prefix of environment variables; `__` also separates the parts of a key.
pub(crate) const ENV_PREFIX: &str = "STARLING__";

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

/// The merged layers of a configuration.
#[derive(Debug, Clone)]
pub(crate) struct ConfigLayers {
    merged: Figment,
    /// The environment and then the file, with the names that the user wrote. Errors use these names.
    written: [Figment; 2],
}

impl ConfigLayers {
    /// Reads the file, which must exist, and overlays the environment.
    pub(crate) fn read(file: &Path) -> Result<Self, CommandError> {
        Self::with_environment(file, Env::prefixed(ENV_PREFIX).split("__"))
    }

    /// Reads the configuration from environment variables only.
    pub(crate) fn without_file() -> Self {
        Self::new(Figment::new(), Env::prefixed(ENV_PREFIX).split("__"))
    }

    fn new(file: impl Provider, environment: impl Provider) -> Self {
        Self {
            written: [Figment::from(&environment), Figment::from(&file)],
            merged: Figment::from(Translated(file)).merge(Translated(environment)),
        }
    }

    fn with_environment(file: &Path, environment: impl Provider) -> Result<Self, CommandError> {
        let text = crate::terminal::output::read_settings(file)?;
        Ok(Self::new(FileText { file, text }, environment))
    }

    /// Overrides `key` with a flag's value, if the flag was given.
    pub(crate) fn flag<T: Serialize>(self, key: &str, value: Option<T>) -> Self {
        match value {
            Some(value) => Self { merged: self.merged.merge(Serialized::default(key, value)), ..self },
            None => self,
        }
    }

    /// Deserialises the configuration into `T`, which must deny unknown fields.
    pub(crate) fn extract<T: DeserializeOwned>(&self) -> Result<T, CommandError> {
        self.merged.extract().map_err(|error| self.failure(error, &[]))
    }

    /// Reads a site's settings from the configuration of a worker or of a peer. Only a peer's has `run`, `listen` or
    /// `bootstrap`.
    pub(crate) fn extract_site(self) -> Result<::worker::Config, CommandError> {
        if ["run", "listen", "bootstrap"].iter().any(|key| self.merged.contains(key)) {
            // The peer may get its run from a flag, and nothing here depends on it.
            return Ok(::worker::peer::review_config(&self.flag("run", Some("")).extract()?));
        }
        self.extract().map(::worker::Settings::into_released)
    }

    /// Returns the data sets of a worker, peer or coordinator.
    pub(crate) fn datasets(
        &self,
    ) -> Result<std::collections::BTreeMap<String, data::DataSource>, CommandError> {
        self.merged
            .extract_inner(if self.merged.contains("datasets") { "datasets" } else { "data" })
            .map_err(|error| self.failure(error, &[]))
    }

    /// Returns the folder of a peer's ledgers, if it is not the state directory.
    pub(crate) fn ledger_dir(&self) -> Option<std::path::PathBuf> {
        self.merged.extract_inner("ledger_dir").ok()
    }

    /// Deserialises the keys in `own` into `A` and all other keys into `B`. Both must deny unknown fields,
    /// which rules out `#[serde(flatten)]`.
    pub(crate) fn extract_split<A, B>(&self, own: &[&'static str]) -> Result<(A, B), CommandError>
    where
        A: DeserializeOwned,
        B: DeserializeOwned,
    {
        let all: Dict = self.merged.extract().map_err(|error| self.failure(error, own))?;
        let (first, second): (Dict, Dict) = all.into_iter().partition(|(key, _)| own.contains(&key.as_str()));
        let part = |dict: Dict| Value::from(dict);
        // Unknown keys end up in `B`. Report them first, because a misspelt key also causes a missing-key
        // error.
        let b = part(second).deserialize().map_err(|error| self.failure(error, own))?;
        let a = part(first).deserialize().map_err(|error| self.failure(error, own))?;
        Ok((a, b))
    }

    /// Converts configuration errors into a failure with one line per error.
    fn failure(&self, error: figment::Error, also_known: &[&'static str]) -> CommandError {
        let sentences: Vec<String> =
            error.into_iter().map(|one| self.describe_error(&one, also_known)).collect();
        CommandError::usage(sentences.join("\n       "))
    }

    fn describe_error(&self, error: &figment::Error, also_known: &[&'static str]) -> String {
        let mut path: Vec<&str> = error.path.iter().map(String::as_str).collect();
        let text = match &error.kind {
            Kind::UnknownField(field, known) => {
                if path.last() != Some(&field.as_str()) {
                    path.push(field);
                }
                let at_root = path.len() == 1;
                let all = known.iter().copied().chain(also_known.iter().copied().filter(|_| at_root));
                let all: Vec<&str> = all.collect();
                format!("unknown key{}", suggest(field, &all))
            }
            Kind::UnknownVariant(given, known) => format!("`{given}` is not known{}", suggest(given, known)),
            Kind::MissingField(field) => format!("the key `{field}` is missing"),
            Kind::InvalidType(found, wanted) | Kind::InvalidValue(found, wanted) => proto::nearest::explain(
                &format!("found {found}, expected {}", describe_expected_type(wanted, &path)),
            ),
            Kind::Message(message) => CONFIGURATION.explain(message),
            other => other.to_string(),
        };
        let place = error.metadata.as_ref().or_else(|| self.merged.find_metadata(&path.join(".")));
        let path = self.as_written(&path);
        let key = path.join(".");
        match (place.map(|metadata| origin(metadata, &path)), key.is_empty()) {
            (Some(place), false) => format!("{place}: `{key}`: {text}"),
            (Some(place), true) => format!("{place}: {text}"),
            (None, false) => format!("configuration: `{key}`: {text}"),
            (None, true) => format!("configuration: {text}"),
        }
    }

    /// Spells a path as the highest layer that has it does. Names that no layer has are standard ones.
    fn as_written<'a>(&self, path: &[&'a str]) -> Vec<&'a str> {
        let (released, standard) = CONFIGURATION.spellings(path.iter().copied());
        let in_layer = |layer: &Figment| {
            let mut written = Vec::new();
            for (standard, released) in standard.iter().zip(&released) {
                let is_there = |name: &&str| layer.contains(&[&written[..], &[*name]].concat().join("."));
                written.push([*standard, *released].into_iter().find(is_there)?);
            }
            Some(written)
        };
        self.written.iter().find_map(in_layer).unwrap_or(standard)
    }
}

/// Rephrases serde's expected type in TOML terms. `path` is the key with the wrong value.
fn describe_expected_type(wanted: &str, path: &[&str]) -> String {
    match path {
        // These tables need a name level above `kind`, which users often forget.
        [parent, _] if wanted.contains("tagged enum") => {
            format!("a table with a name, such as `[{parent}.NAME]`")
        }
        _ if wanted.starts_with("struct ") || wanted.contains(" enum ") => "a table".to_owned(),
        _ => wanted.to_owned(),
    }
}

fn suggest(given: &str, known: &[&str]) -> String {
    let names: Vec<&str> = known.iter().map(|name| CONFIGURATION.standard_name(name)).collect();
    match CONFIGURATION.nearest(given, known) {
        Some(near) => format!("; did you mean `{near}`?"),
        None => format!("; expected one of {}", names.join(", ")),
    }
}

/// Describes the source of a value: a file, an environment variable or the command line.
fn origin(metadata: &Metadata, path: &[&str]) -> String {
    if let Some(file) = metadata.source.as_ref().and_then(|source| source.file_path()) {
        return file.display().to_string();
    }
    if metadata.name.contains("environment") {
        return format!("environment variable {ENV_PREFIX}{}", path.join("__").to_uppercase());
    }
    "command line".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::exit::FailureCode;
    use serde::Deserialize;
    use std::collections::BTreeMap;

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Own {
        listen: String,
        #[serde(default)]
        data: BTreeMap<String, data::DataSource>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Rest {
        data_dir: String,
        #[serde(default)]
        uploads_in_flight: usize,
    }

    const GOOD: &str =
        "listen = \"a\"\ndata_dir = \"d\"\nuploads_in_flight = 1\n[data.x]\nkind = \"digits\"\ntrain = 5\n";

    fn read(text: &str, environment: &[(&str, &str)]) -> Result<(Own, Rest), CommandError> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("c.toml");
        std::fs::write(&file, text).unwrap();
        let given = environment
            .iter()
            .fold(Figment::new(), |all, (key, value)| all.merge(Serialized::default(key, value)));
        ConfigLayers::with_environment(&file, given)?
            .flag("uploads_in_flight", Some(7))
            .extract_split(&["listen", "data"])
    }

    #[test]
    fn later_layers_win() {
        let (own, rest) = read(GOOD, &[("data_dir", "from-environment")]).unwrap();
        assert_eq!(own.listen, "a");
        assert_eq!(rest, Rest { data_dir: "from-environment".into(), uploads_in_flight: 7 });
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
            ("[data.x]", "[data]", ["c.toml", "`data.kind`", "such as `[data.NAME]`"]),
        ] {
            let error = read(&GOOD.replacen(from, to, 1), &[]).unwrap_err();
            assert_eq!(error.code, FailureCode::Usage);
            for want in wants {
                assert!(error.message.contains(want), "{to}: {error}");
            }
        }
    }

    fn site(text: &str, environment: &[(&str, u32)]) -> Result<::worker::Config, CommandError> {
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
            let secret = serde_json::json!(::worker::secure::SecureConfig::new(secret))["secret"].clone();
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
            assert_eq!(config.share, Some(::worker::DataShard { index: 3, of: 4 }));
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
