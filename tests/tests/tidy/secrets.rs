//! Rejects private keys and literal passwords.

use crate::{
    Check,
    files::{File, extension, lines},
};

pub(crate) const CHECKS: &[Check] = &[Check {
    find: no_secrets,
    bad: &[
        ("deploy/compose.yaml", "      DB_PASSWORD: hunter2"),
        ("deploy/coordinator.toml", "token = \"abc\""),
        ("deploy/tls/server.key", ""),
        ("tests/a.pem", concat!("-----BEGIN PRIVATE", " KEY-----")),
    ],
    good: &[
        ("deploy/compose.yaml", "  password: ${DB_PASSWORD}\n  secretName: starling-tls\n  secret:"),
        ("deploy/coordinator.toml", "token_file = \"/run/secrets/token\"\ntoken = \"/run/secrets/token\""),
    ],
}];

fn no_secrets(files: &[File]) -> Vec<String> {
    let kept = |path: &str| extension(path).is_some_and(|e| ["pem", "key", "p12", "pfx", "env"].contains(&e));
    let in_deploy = files.iter().filter(|file| file.path.starts_with("deploy/") && kept(&file.path));
    let mut complaints: Vec<String> =
        in_deploy.map(|file| format!("{}: holds a secret", file.path)).collect();
    complaints.extend(lines(
        files,
        |_| true,
        |line| line.contains(concat!("PRIVATE", " KEY-----")).then(|| "holds a private key".to_owned()),
    ));
    complaints.extend(lines(
        files,
        |path| path.starts_with("deploy/"),
        |line| {
            let (key, value) = line.split_once([':', '='])?;
            let key = key.trim().trim_matches('"').rsplit(['_', '-', '.', ' ']).next()?.to_ascii_lowercase();
            let value = value.trim().trim_matches(['"', '\'']);
            let secret = ["password", "passwd", "passphrase", "secret", "token"].contains(&key.as_str());
            // Variables and paths of mounted files are not literal secrets.
            let literal = !value.is_empty() && !value.starts_with(['$', '/', '#', '{', '[']);
            (secret && literal).then(|| format!("`{key}` has a literal value"))
        },
    ));
    complaints
}
