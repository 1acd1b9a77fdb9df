//! The flags that restrict a signature, and the signing of a run file under them.

use crate::models::pretrained::BaseModelArgs;
use causes::CommandError;
use identity::SigningKey;
use proto::{
    approval::signed_form,
    digest::Digest,
    model::InitialModelData,
    signature::{SignatureTerms, SignedWeights, weights_digest},
    v1::RunSignature,
};
use spec::RunSpec;
use std::{path::Path, time::UNIX_EPOCH};

#[derive(Debug, clap::Args)]
pub(crate) struct TermsArgs {
    /// Makes the signature expire after this time, such as 12h or 7d (at most 30d); sites then refuse the run's jobs
    #[arg(long, value_name = "TIME", value_parser = crate::access::token::seconds, requires = "signing_key")]
    valid: Option<u64>,
    /// Makes the signature valid for one run at each site
    #[arg(long, requires = "signing_key")]
    single_use: bool,
    /// Also signs the initial weights: those of --weights, or else those that follow from the run's seed
    #[arg(long, requires = "signing_key")]
    pub(super) sign_weights: bool,
}

impl TermsArgs {
    /// Signs a run that starts from `weights`, or else from its seed.
    pub(crate) fn sign(
        &self,
        key: &SigningKey,
        run_file: &RunSpec,
        weights: Option<&InitialModelData>,
    ) -> Result<RunSignature, CommandError> {
        let mut terms = SignatureTerms::default();
        terms.expires =
            self.valid.map(|valid| UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_add(valid));
        terms.id = self.single_use.then(|| Digest(identity::random()));
        if self.sign_weights && !run_file.pipeline().is_analysis() {
            terms.weights = Some(signed_weights(run_file, weights)?);
        }
        Ok(terms.sign(signed_form(run_file).to_json(), key.public().to_string(), |text| key.sign(text)))
    }

    /// Like [`Self::sign`], for weights in a file. The file is read only if the weights are signed.
    pub(crate) fn sign_with_file(
        &self,
        key: &SigningKey,
        run_file: &RunSpec,
        weights: Option<&Path>,
        base: &BaseModelArgs,
    ) -> Result<RunSignature, CommandError> {
        let file = weights
            .filter(|_| self.sign_weights)
            .map(|path| base.initial_weights(path, run_file))
            .transpose()?;
        self.sign(key, run_file, file.as_ref().map(|file| &file.model))
    }
}

fn signed_weights(
    run_file: &RunSpec,
    weights: Option<&InitialModelData>,
) -> Result<SignedWeights, CommandError> {
    match (weights, run_file.external()) {
        (Some(InitialModelData { parts, weights, buffers, .. }), _) => {
            weights_digest(&[(&parts.tensors, weights), (&parts.buffers, buffers)])
                .map(SignedWeights::Digest)
                .ok_or_else(|| CommandError::internal("the initial weights do not match their tensors"))
        }
        (None, None) => Ok(SignedWeights::Seed),
        (None, Some(model)) => Err(CommandError::usage(format!(
            "--sign-weights: the initial weights of `{}` would come from a site; give them with --weights FILE",
            model.name
        ))),
    }
}
