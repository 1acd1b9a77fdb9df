//! Settings derived from a worker's configuration: the ledger that a run is charged to, and the data sets
//! whose budget would not protect people.

use crate::{Config, ConfigError, config::policy::ANY_MODEL};
use spec::{RunSpec, pretrained::is_pretrained};
use std::collections::BTreeSet;
use training::TrainerResources;

impl Config {
    /// Resources that the training engine may use.
    pub fn resources(&self) -> TrainerResources {
        TrainerResources {
            worker: self.name.to_string(),
            datasets: super::snapshots::redirected(self).datasets,
            share: self.share,
            threads: self.training_threads(),
            device: self.device,
            precision: self.precision,
        }
    }

    /// Returns whether failures that may depend on the data are reported with one fixed message.
    pub fn hides_failures(&self) -> bool {
        !self.budgets.is_empty() || self.secure.is_some() || !self.describes_data
    }

    /// Returns the name of the ledger that a run is charged to. A run cannot choose a new ledger: a built-in,
    /// pretrained or delivered model uses that of its data set, and an installed model uses the one that the owner assigned.
    pub fn ledger_name(&self, spec: &RunSpec) -> String {
        let Some(model) =
            spec.external().filter(|_| !is_pretrained(spec) && spec::code::digest(spec).is_none())
        else {
            return spec.data.name.clone();
        };
        let policy = &self.policy;
        let own = policy.ledger_of_model(&model.name);
        let is_named = policy.model(&model.name).is_some_and(|model| model.data.is_some());
        // If a custom model has no budget and the run names a data set with one, charge that data set.
        let reads_budgeted = self.budgets.contains_key(&spec.data.name) && !self.budgets.contains_key(own);
        if reads_budgeted && !is_named { spec.data.name.clone() } else { own.to_owned() }
    }

    /// Returns the name of a run's ledger, if the ledger has a budget that applies to the run.
    pub fn budgeted_ledger(&self, spec: &RunSpec) -> Option<String> {
        let is_exact_analysis = spec.pipeline().is_analysis() && !spec.pipeline().is_private();
        let is_exempt =
            is_exact_analysis && self.policy.exact_analysis_data.iter().any(|exact| exact == &spec.data.name);
        Some(self.ledger_name(spec)).filter(|name| self.budgets.contains_key(name) && !is_exempt)
    }

    /// Returns the names of all ledgers that this configuration can charge.
    pub fn ledger_names(&self) -> BTreeSet<String> {
        let policy = &self.policy;
        let models = self.models.keys().chain(policy.models.keys());
        let of_models = models.map(|model| policy.ledger_of_model(model).to_owned());
        let granted = policy.code.iter().flat_map(|code| code.access.data.keys().cloned());
        self.datasets.keys().cloned().chain(of_models).chain(granted).collect()
    }

    /// Binds `[budgets]` and `[policy.model]` to the custom models that the worker offers, including that of
    /// a parent script. An unnamed model (`*`) gets the one entry that matches nothing else.
    ///
    /// # Errors
    /// Fails if an entry matches nothing, because a misspelt name must not leave data unprotected.
    pub fn bind_models(mut self, offered: &[String]) -> Result<Self, ConfigError> {
        let mut policy = self.policy.clone();
        let has_unnamed = offered.iter().any(|name| name == ANY_MODEL);
        let unbound = policy.models.keys().find(|name| !offered.contains(name)).cloned();
        let first = unbound.filter(|_| has_unnamed && !policy.models.contains_key(ANY_MODEL));
        if let Some((name, mut limits)) = first.and_then(|name| policy.models.remove_entry(&name)) {
            limits.data.get_or_insert(name);
            policy.models.insert(ANY_MODEL.to_owned(), limits);
        }
        if let Some(name) = policy.models.keys().find(|name| !offered.contains(name)) {
            let expected = format!("a custom model of this worker ({})", listed(offered));
            return Err(ConfigError { key: "policy.model", value: format!("for `{name}`"), expected });
        }
        for name in offered {
            policy.models.entry(name.clone()).or_default();
        }
        self.policy = policy.clone();
        if let Some(unnamed) = policy.models.get_mut(ANY_MODEL).filter(|model| model.data.is_none()) {
            unnamed.data = self.unbound_budget();
            self.policy = policy;
        }
        match self.unbound_budget() {
            None => Ok(self),
            Some(name) => {
                let known = listed(&self.ledger_names().into_iter().collect::<Vec<_>>());
                let expected = format!("a name of `[data]`, or the ledger of a custom model ({known})");
                Err(ConfigError { key: "budgets", value: format!("for `{name}`"), expected })
            }
        }
    }

    /// Finds the data sets with a budget whose rows seem to repeat people that no `person` column names, and warns the owner.
    /// Call it when the site starts, so that no run can influence the decision.
    #[must_use]
    pub fn with_unnamed_people(mut self) -> Self {
        for (name, source) in self.datasets.iter().filter(|(name, _)| self.budgets.contains_key(*name)) {
            let Some(column) = data::table::unexplained_repeats(source) else { continue };
            let column = spec::escape_control_characters(&column);
            tracing::warn!(
                "this site declines runs on `{name}`: `{column}` seems to identify people with several rows, but the budget \
                 would protect single rows; under [data.{name}], set `person = \"{column}\"`, or list the column in `exclude` \
                 if it does not identify people, and restart"
            );
            self.unnamed_people.insert(name.clone());
        }
        self
    }

    /// Returns the first budget that no run would be charged to.
    fn unbound_budget(&self) -> Option<String> {
        let ledgers = self.ledger_names();
        self.budgets.keys().find(|name| !ledgers.contains(*name)).cloned()
    }
}

fn listed(names: &[String]) -> String {
    if names.is_empty() { "there is none".to_owned() } else { format!("known: {}", names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: &str = "{ epsilon = 1.0, delta = 1e-6 }";

    fn bound(text: &str, offered: &[&str]) -> Result<Config, String> {
        let config: Config = toml::from_str(&format!("name = 'w'\n{text}")).unwrap();
        config.check().unwrap();
        let offered: Vec<String> = offered.iter().map(ToString::to_string).collect();
        config.bind_models(&offered).map_err(|error| error.to_string())
    }

    fn run(model: &str, data: &str) -> RunSpec {
        let text =
            format!("name='r'\nrounds=1\nmodel={{kind='external',name='{model}'}}\ndata={{name='{data}'}}");
        RunSpec::from_toml(&text).unwrap()
    }

    #[test]
    fn a_missing_policy_equals_an_empty_one() {
        let config = bound("", &[]).unwrap();
        assert_eq!(config, bound("[policy]", &[]).unwrap());
        assert_eq!((config.policy.min_records, config.policy.expressions), (5, false));
    }

    #[test]
    fn a_run_cannot_choose_a_fresh_ledger() {
        let named = bound(&format!("budgets.cnn = {BUDGET}"), &["cnn", "lstm"]).unwrap();
        assert_eq!(named.budgeted_ledger(&run("cnn", "fresh")).as_deref(), Some("cnn"));
        assert_eq!(named.ledger_name(&run("lstm", "fresh")), "lstm");
        let unnamed = bound(&format!("budgets.cnn = {BUDGET}"), &["*"]).unwrap();
        assert_eq!(unnamed.budgeted_ledger(&run("other", "fresh")).as_deref(), Some("cnn"));
        assert_eq!(bound("", &["*"]).unwrap().ledger_name(&run("other", "fresh")), "model");
    }

    #[test]
    fn models_can_share_the_budget_of_their_data() {
        let text = format!("budgets.xrays = {BUDGET}\n[policy.model]\na.data = 'xrays'\nb.data = 'xrays'");
        let config = bound(&text, &["a", "b"]).unwrap();
        assert_eq!(["a", "b"].map(|model| config.ledger_name(&run(model, "x"))), ["xrays", "xrays"]);
        let config = bound(&format!("budgets.d = {BUDGET}\ndata.d.kind = 'digits'"), &["a"]).unwrap();
        assert_eq!(config.budgeted_ledger(&run("a", "d")).as_deref(), Some("d"));
    }

    #[test]
    fn limits_of_an_unnamed_model_hold_under_every_name() {
        let config = bound("policy.model.cnn.options = {}", &["*", "lstm"]).unwrap();
        let policy = &config.policy;
        assert!(policy.model("other").unwrap().options.is_some());
        assert!(policy.model("lstm").unwrap().options.is_none());
        assert_eq!(config.clone().bind_models(&["*".into(), "lstm".into()]), Ok(config));
    }

    #[test]
    fn an_entry_that_applies_to_nothing_is_an_error() {
        let error = bound(&format!("budgets.cmn = {BUDGET}"), &["cnn"]).unwrap_err();
        assert!(error.contains("`cmn`") && error.contains("known: cnn"), "{error}");
        let error = bound("[policy.model.cmn]", &["cnn"]).unwrap_err();
        assert!(error.contains("`policy.model` is for `cmn`"), "{error}");
        let error =
            bound(&format!("budgets.cnn = {BUDGET}\npolicy.model.cnn.data = 'x'"), &["cnn"]).unwrap_err();
        assert!(error.contains("`cnn`") && error.contains("known: x"), "{error}");
        assert!(bound(&format!("budgets.a = {BUDGET}\nbudgets.b = {BUDGET}"), &["*"]).is_err());
    }
}
