//! Adds noise with `opendp` and stores the noisy result.

use super::query::ReleaseQuery;
use causes::{CommandError, FailureCode};
use opendp::{
    domains::{AtomDomain, VectorDomain},
    measurements::make_gaussian,
    measures::ZeroConcentratedDivergence,
    metrics::L2Distance,
};
use platform::files;
use privacy::Positive;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

/// Subdirectory of the state directory that holds the releases.
const FOLDER: &str = "releases";

/// A noisy result in its stored form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NoisyRelease {
    /// Name of the data set in the ledger.
    pub dataset: String,
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) question: ReleaseQuery,
    /// Standard deviation of the noise, in records.
    pub deviation: Positive,
    /// Noisy sums, in the query's fixed-point units.
    pub(super) values: Vec<i64>,
}

impl NoisyRelease {
    pub(super) fn file(state_dir: &Path, dataset: &str, name: &str) -> PathBuf {
        state_dir.join(FOLDER).join(format!("{dataset}.{name}.json"))
    }

    pub(super) fn text(&self) -> Result<String, CommandError> {
        serde_json::to_string(self).map_err(CommandError::internal)
    }

    /// Writes the result durably, readable only by its owner. Must complete before the result is shown.
    pub(super) fn save(&self, file: &Path) -> Result<(), CommandError> {
        let text = self.text()?;
        let folder = file.parent().unwrap_or(Path::new("."));
        let write = || -> io::Result<()> {
            fs::create_dir_all(folder)?;
            files::replace_file(file, files::SECRET, |out| out.write_all(text.as_bytes()))?;
            folder.parent().map_or(Ok(()), files::sync_folder)
        };
        write()
            .map_err(|error| CommandError::new(FailureCode::Failed, format!("{}: {error}", file.display())))
    }
}

/// Reads the stored result, if there is one. Fails if it was made for a different query or noise level.
pub(super) fn load(
    file: &Path,
    question: &ReleaseQuery,
    deviation: Positive,
) -> Result<Option<NoisyRelease>, CommandError> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read
            .map_err(|error| CommandError::new(FailureCode::Data, format!("{}: {error}", file.display())))?,
    };
    let drawn: NoisyRelease = serde_json::from_str(&text)
        .map_err(|error| CommandError::new(FailureCode::Data, format!("{}: {error}", file.display())))?;
    if drawn.question != *question || drawn.deviation != deviation {
        return Err(CommandError::usage(format!(
            "`{}` was already released as {} with deviation {}: repeat that query, or choose another --name",
            drawn.name,
            drawn.question.describe(),
            drawn.deviation.get()
        )));
    }
    Ok(Some(drawn))
}

/// Adds discrete Gaussian noise to `exact`. `deviation` is the standard deviation in records.
pub(super) fn add_noise(
    exact: &[i64],
    question: &ReleaseQuery,
    deviation: Positive,
) -> Result<Vec<i64>, CommandError> {
    let (scale, sensitivity) = question.grid();
    let deviation = deviation.get() * scale as f64;
    let domain = VectorDomain::new(AtomDomain::<i64>::default());
    let noise = make_gaussian::<_, _, ZeroConcentratedDivergence>(
        domain,
        L2Distance::<f64>::default(),
        deviation,
        None,
    );
    let noise = noise.map_err(|error| CommandError::usage(format!("--deviation: {error:?}")))?;
    let sensitivity = sensitivity.get() as f64;
    let rho = noise.map(&sensitivity).map_err(|error| CommandError::internal(format!("{error:?}")))?;
    let ours = 0.5 * (sensitivity / deviation).powi(2);
    if rho > ours * (1.0 + 1e-9) {
        return Err(CommandError::internal(format!(
            "opendp reports a cost of ρ = {rho}, but the ledger would record {ours}"
        )));
    }
    noise.invoke(&exact.to_vec()).map_err(|error| CommandError::internal(format!("{error:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::experiments::release::query::SCALE;

    #[test]
    fn noise_has_the_requested_deviation_and_is_stored_unchanged() {
        let deviation = Positive::new(20.0).unwrap();
        let metrics = ReleaseQuery::Metrics { model: "m".into(), up_to: deviation };
        for (question, scale) in [(ReleaseQuery::Records, 1), (metrics, SCALE)] {
            let values = add_noise(&[1000; 400], &question, deviation).unwrap();
            let square = values.iter().map(|x| ((*x - 1000) as f64 / scale as f64).powi(2)).sum::<f64>();
            assert!(((square / 400.0).sqrt() / 20.0 - 1.0).abs() < 0.2, "{square}");
        }
        let folder = tempfile::tempdir().unwrap();
        let file = NoisyRelease::file(folder.path(), "d", "n");
        let question = ReleaseQuery::Records;
        let drawn =
            NoisyRelease { dataset: "d".into(), name: "n".into(), question, deviation, values: vec![7] };
        drawn.save(&file).unwrap();
        // The format must not change, because existing ledgers identify releases by the digest of this text.
        let text = r#"{"dataset":"d","name":"n","what":"records","deviation":20.0,"values":[7]}"#;
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
        assert_eq!(load(&file, &ReleaseQuery::Records, deviation).unwrap(), Some(drawn));
        let other = load(&file, &ReleaseQuery::Classes, deviation).unwrap_err().to_string();
        assert!(other.contains("already released as {what:records} with deviation 20"), "{other}");
    }
}
