//! Distinguishes data that a newer release wrote from damaged data.

const ADVICE: &str = "run that release again, or restore the backup from before the upgrade";

/// Decoding errors of well-formed data that this release does not know. serde reports them only as text.
const UNKNOWN: [&str; 3] = ["unknown field `", "unknown variant `", "expected version "];

/// Explains why a record cannot be decoded.
pub(super) fn describe_record(detail: &str) -> String {
    // Allowed text match: serde reports the kind of error only as text.
    if UNKNOWN.iter().any(|error| detail.contains(error)) {
        format!("was written by a newer release of Starling ({detail}); {ADVICE}")
    } else {
        format!("is damaged: {detail}")
    }
}

/// Explains why a store in another format cannot be opened.
pub(super) fn describe_format(format: u64) -> String {
    let problem = format!("has format {format}, this program reads {}", super::FORMAT);
    if format < super::FORMAT {
        return problem;
    }
    format!("was written by a newer release of Starling: it {problem}; {ADVICE}")
}

#[cfg(test)]
mod tests {
    use crate::store::{RunRecord, Store, decode, encode, tables::META, tests::record};

    #[test]
    fn unknown_keys_values_and_formats_are_attributed_to_a_newer_release() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let known = String::from_utf8(encode(&record("x-1", 1))).unwrap();
        for (from, to, is_newer) in [
            (r#""spec":{"#, r#""spec":{"future":1,"#, true),
            (r#""local":{"#, r#""local":{"future":1,"#, true),
            (r#""kind":"flat""#, r#""kind":"future""#, true),
            ("active", "future", true),
            ("{", "?", false),
        ] {
            let error =
                decode::<RunRecord>("x-1", known.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert_eq!(
                [error.contains("newer release"), !error.contains("damaged")],
                [is_newer; 2],
                "{error}"
            );
        }
        let transaction = store.database.begin_write().unwrap();
        transaction.insert(META, "format", 2).unwrap();
        transaction.commit().unwrap();
        drop(store);
        let error = Store::open(folder.path()).unwrap_err().to_string();
        assert!(error.contains("newer release") && error.contains("format 2"), "{error}");
    }
}
