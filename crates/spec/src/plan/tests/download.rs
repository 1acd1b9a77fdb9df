//! Tests of the settings that `[download]` conflicts with.

use super::*;

fn parse(keys: &str) -> Result<RunSpec, SpecError> {
    RunSpec::from_toml(&format!("name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\n{keys}"))
}

#[test]
fn workers_do_not_receive_the_section() {
    let spec = parse("download.kind='int4'").unwrap();
    assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
    assert_eq!(spec.to_job_json(), parse("").unwrap().to_job_json());
}

#[test]
fn unusable_settings_are_refused_with_the_reason() {
    for (keys, reason) in [
        ("download.kind='int2'", "int4"),
        ("download={kind='int8',block=4}", "block"),
        ("download.kind='bf16'\nmode='decentralised'", "has only peers"),
        ("download.kind='bf16'\nalgorithm.kind='fedslr'", "already sends a compact model"),
        ("download.kind='int8'\nasync.kind='fedbuff'", "use `bf16`"),
        ("download.kind='int8'\nevaluation={only=true,federated=true}", "remove `download`"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(reason), "{keys}: {error}");
    }
    parse("download.kind='bf16'\nasync.kind='fedbuff'").unwrap();
}
