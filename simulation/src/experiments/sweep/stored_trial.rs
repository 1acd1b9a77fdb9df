//! Resumes trials that an earlier release started, which ignored `[secure]`, had no fine-tuning defaults and
//! derived the schema from all rows.
//!
//! Such a trial continues as it began, with a warning. Switching halfway would give a result of neither kind.

use super::{DatasetCache, LoadedDataset, Trial};
use crate::experiments::{Notify, trial_files::POINT};
use causes::CommandError;
use serde_json::{Value, json};
use spec::RunSpec;
use std::path::Path;

/// The identity that a trial's folder records.
pub(super) struct StoredTrial<'a> {
    folder: &'a Path,
    /// Null if the folder is new. A damaged file is reported when the trial claims the folder.
    identity: Value,
    notify: Notify,
}

impl<'a> StoredTrial<'a> {
    pub(super) fn read(folder: &'a Path, notify: Notify) -> Self {
        let text = std::fs::read(folder.join(POINT)).unwrap_or_default();
        Self { folder, identity: serde_json::from_slice(&text).unwrap_or_default(), notify }
    }

    /// Returns the trial with the settings that it was started with.
    pub(super) fn settings(&self, trial: &Trial) -> Trial {
        let pipeline = trial.spec.pipeline();
        let was_ignored = pipeline.is_masked() && pipeline.compression().is_none();
        let is_stored = |spec: &RunSpec| self.identity["spec"] == json!(spec.with_explicit_lr());
        for spec in std::iter::once(&trial.spec).chain(trial.defaults.earlier_runs()) {
            let unmasked = RunSpec { secure: None, ..spec.clone() };
            let stored = if was_ignored && is_stored(&unmasked) {
                self.warn("[secure]");
                unmasked
            } else if is_stored(spec) {
                spec.clone()
            } else {
                continue;
            };
            if *spec != trial.spec {
                self.warn("the current defaults");
            }
            return Trial { spec: stored, ..trial.clone() };
        }
        trial.clone()
    }

    /// Returns the commit of the pretrained base that the trial was started with.
    pub(super) fn base_commit(&self) -> Option<&str> {
        self.identity["base_commit"].as_str()
    }

    /// Loads the data in the form that the trial was started with.
    pub(super) fn load(
        &self,
        cache: &mut DatasetCache,
        spec: &RunSpec,
    ) -> Result<LoadedDataset, CommandError> {
        let loaded = cache.load(spec);
        let Some(stored) = self.identity["table"].as_str() else { return loaded };
        let is_stored = |data: &LoadedDataset| data.digest.as_deref() == Some(stored);
        if !loaded.as_ref().is_ok_and(is_stored)
            && let Some(pooled) = cache.load_with(spec, false).ok().filter(is_stored)
        {
            self.warn("schema negotiation");
            return Ok(pooled);
        }
        loaded
    }

    fn warn(&self, feature: &str) {
        (self.notify)(format!(
            "warning: {} was started without {feature}, so its results do not reflect it; choose another --out to \
             simulate it",
            self.folder.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::experiments::{custom_algorithm::CustomAlgorithmLoader, sweep::Sweep};

    #[test]
    fn only_a_trial_that_started_without_masks_and_negotiation_continues_without_them() {
        let [sites, out] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        // The second site withholds its sums, because one value dominates them.
        for (site, last) in [("a.csv", 3), ("b.csv", 900_000)] {
            let rows: Vec<String> = (0..60).map(|row| format!("{}.5,{}", row * 7 % 23, row % 2)).collect();
            std::fs::write(sites.path().join(site), format!("x,label\n{}\n{last},1\n", rows.join("\n")))
                .unwrap();
        }
        let text = "name='s'\nrounds=1\nmodel.kind='linear'\ndata={name='d',partition={kind='natural'}}\n";
        let [plain, secure] = ["", "[secure]"].map(|section| {
            let sweep = Sweep::read(
                &format!("{text}{section}"),
                &[],
                None,
                None,
                &mut CustomAlgorithmLoader::default(),
            );
            sweep.unwrap().points.remove(0)
        });
        let place = sites.path().to_str().unwrap().parse().unwrap();
        let mut cache = DatasetCache::new(&[place], 0, data::TableOptions::default(), drop);
        let [pooled, negotiated] =
            [false, true].map(|negotiates| cache.load_with(&plain.spec, negotiates).unwrap().digest);
        assert!(pooled != negotiated && plain != secure);
        let mut open = || {
            let stored = StoredTrial::read(out.path(), drop);
            (stored.settings(&secure), stored.load(&mut cache, &secure.spec).unwrap().digest)
        };
        assert_eq!(open(), (secure.clone(), negotiated));
        let identity = json!({"spec": plain.spec.with_explicit_lr(), "table": pooled});
        std::fs::write(out.path().join(POINT), identity.to_string()).unwrap();
        let (stored, digest) = open();
        assert_eq!((stored.spec, digest), (plain.spec, pooled));
    }
}
