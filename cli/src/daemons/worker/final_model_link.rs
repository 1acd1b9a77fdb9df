//! Gives a parent training process the final model without overriding the site's `final_model`.

use causes::{CommandError, FailureCode};
use std::path::{self, Path, PathBuf};

/// Makes the final model readable at `link`. If the site names no file, the model is written there.
pub(crate) fn apply(link: Option<&Path>, final_model: &mut Option<PathBuf>) -> Result<(), CommandError> {
    let Some(link) = link else { return Ok(()) };
    let Some(file) = final_model else {
        *final_model = Some(link.to_owned());
        return Ok(());
    };
    path::absolute(file).and_then(|file| platform::fs::symlink_file(&file, link)).map_err(|error| {
        let text = format!("--final-model-link {}: {error}; expected a new path in a folder", link.display());
        CommandError::new(FailureCode::Create, text)
    })
}
