//! Adds an algorithm's digest to a worker's configuration file, preserving all other lines and comments.

use ::site::config::custom_algorithms::{AllowedCustomAlgorithms, BlanketDecision};
use platform::files;
use proto::digest::Digest;
use serde::{Deserialize, de::IgnoredAny};
use std::{
    io::{self, Write},
    path::Path,
};
use toml::Spanned;

/// The sections of a worker's configuration that matter for this edit.
#[derive(Deserialize)]
struct WorkerConfigSections {
    #[serde(alias = "algorithms")]
    rules: Option<RulesSection>,
    secure: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct RulesSection {
    #[serde(alias = "custom")]
    own: Option<Spanned<AllowedCustomAlgorithms>>,
}

/// Returns the configuration text with `digest` allowed, or `None` if it is already allowed.
pub(super) fn allow(text: &str, digest: Digest) -> Result<Option<String>, String> {
    let mut table: toml::Table = toml::from_str(text).map_err(|error| error.to_string())?;
    spec::aliases::CONFIGURATION.translate(&mut table, &[]).map_err(|error| error.detail)?;
    let file: WorkerConfigSections = toml::from_str(text).map_err(|error| error.to_string())?;
    let Some(section) = file.rules else {
        let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
        return Ok(Some(format!("{text}{separator}\n[algorithms]\ncustom = [\"{digest}\"]\n")));
    };
    let own = section.own.ok_or("`[algorithms]` has no `custom` key; add `custom = []` to it")?;
    let mut listed = match own.get_ref() {
        // With secure aggregation, a worker only runs listed algorithms. Replacing "allowed" with a list
        // would block all others in its remaining runs.
        AllowedCustomAlgorithms::Any(BlanketDecision::Allowed) if file.secure.is_some() => {
            return Err(format!(
                "`custom = \"allowed\"` does not apply to runs with [secure]; write `custom = [\"{digest}\"]`"
            ));
        }
        AllowedCustomAlgorithms::Any(BlanketDecision::Allowed) => return Ok(None),
        AllowedCustomAlgorithms::Listed(listed) if listed.contains(&digest) => return Ok(None),
        AllowedCustomAlgorithms::Any(BlanketDecision::Refused) => Vec::new(),
        AllowedCustomAlgorithms::Listed(listed) => listed.clone(),
    };
    listed.push(digest);
    let listed: Vec<String> = listed.iter().map(|digest| format!("\"{digest}\"")).collect();
    let span = own.span();
    Ok(Some(format!("{}[{}]{}", &text[..span.start], listed.join(", "), &text[span.end..])))
}

/// Replaces a worker's configuration, preserving its mode and owner, because it may contain a token or
/// secret.
pub(super) fn replace(config: &Path, text: &str) -> io::Result<()> {
    files::replace_file(config, files::SECRET, |out| {
        platform::access::copy_permissions(config, out.get_ref())?;
        out.write_all(text.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs,
        os::unix::fs::{MetadataExt, PermissionsExt},
    };

    #[test]
    fn a_file_with_secrets_keeps_owner_only_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("worker.toml");
        fs::write(&file, "token = \"t\"").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        replace(&file, "[rules]").unwrap();
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(&file).unwrap(), "[rules]");
    }

    #[test]
    fn adding_a_digest_preserves_the_rest_of_the_file() {
        let [a, b] = [b"a", b"b"].map(|text| Digest::hash(text));
        let with = |own: &str| {
            format!("name = \"w\" # mine\n[rules]\nown = {own} # few\n[data.d]\nkind = \"digits\"\n")
        };
        for (before, after) in [
            ("name = \"w\"".to_owned(), format!("name = \"w\"\n\n[algorithms]\ncustom = [\"{a}\"]\n")),
            ("algorithms.custom = []".to_owned(), format!("algorithms.custom = [\"{a}\"]")),
            (with("\"refused\""), with(&format!("[\"{a}\"]"))),
            (with("[]"), with(&format!("[\"{a}\"]"))),
            (with(&format!("[\n  \"{b}\",\n]")), with(&format!("[\"{b}\", \"{a}\"]"))),
        ] {
            assert_eq!(allow(&before, a).unwrap().unwrap(), after);
        }
        for own in ["\"allowed\"".to_owned(), format!("[\"{a}\"]")] {
            assert_eq!(allow(&with(&own), a).unwrap(), None);
        }
        assert!(
            allow(&(with("\"allowed\"") + "[secure]"), a)
                .unwrap_err()
                .contains("does not apply to runs with [secure]")
        );
        assert!(allow("[rules]\n", a).unwrap_err().contains("custom = []"));
        assert!(allow(&with("3"), a).unwrap_err().contains("list of digests"));
    }
}
