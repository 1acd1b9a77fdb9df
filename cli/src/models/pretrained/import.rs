//! Reads a run's initial weights, and converts an adapter to the settings of a pretrained run.

use super::BaseModelArgs;
use crate::{
    inputs::weights::{self, InitialWeightsFile, read_model_bytes},
    terminal::output,
};
use causes::CommandError;
use prediction::network::fine_tuned_network;
use spec::{
    RunSpec,
    pretrained::{FineTunedNetwork, protocol::Action},
};
use std::path::Path;

impl BaseModelArgs {
    /// Reads the weights from which `spec` starts. A Starling file with the run's layout needs no base model.
    pub(crate) fn initial_weights(
        &self,
        path: &Path,
        spec: &RunSpec,
    ) -> Result<InitialWeightsFile, CommandError> {
        let Some(run) = FineTunedNetwork::from_spec(spec) else {
            self.refuse()?;
            return weights::read(path);
        };
        if !path.is_dir()
            && let Some(source) = fine_tuned_network(&read_model_bytes(path)?)
            && source.pretrained.lora.targets == run.pretrained.lora.targets
        {
            let mut file = weights::read(path)?;
            if proto::adapter::convert(&mut file.model, &source, &run).is_ok() {
                let (old, new) = (source.pretrained.lora.alpha, run.pretrained.lora.alpha);
                if old != new {
                    output::note(format!("note: the adapter was rescaled from alpha {old} to {new}"));
                }
                return Ok(file);
            }
        }
        let scratch = tempfile::tempdir().map_err(CommandError::internal)?;
        let out = scratch.path().join("initial.safetensors");
        self.run(Action::Import {
            adapter: path.to_owned(),
            settings: run.pretrained,
            seed: run.seed,
            out: out.clone(),
        })?;
        weights::read(&out)
    }
}
