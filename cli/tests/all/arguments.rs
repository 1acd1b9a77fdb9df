//! Tests exit codes, and the precedence of configuration files, environment variables and flags.

use std::process::{Command, Output};

fn starling(args: &[&str], environment: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.args(args).env_remove("STARLING_COORDINATOR").envs(environment.iter().copied());
    command.output().expect("the binary was built")
}

fn assert_fails(output: &Output, code: i32, wants: &[&str]) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(output.stdout.is_empty(), "results only on stdout");
    for want in wants {
        assert!(text.contains(want), "{want}: {text}");
    }
}

fn config(folder: &tempfile::TempDir, text: &str) -> String {
    let file = folder.path().join("coordinator.toml");
    std::fs::write(&file, text).expect("a new folder");
    file.to_str().expect("a path in ASCII").to_owned()
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = config(&folder, "listen = \"192.0.2.1:1\"\nplaintext = true\n");
    let args = ["coordinator", "--config", &file];
    assert_fails(&starling(&args, &[]), 64, &["192.0.2.1:1", "[tls]", "--insecure"]);
    let environment = [("STARLING__LISTEN", "192.0.2.2:2")];
    assert_fails(&starling(&args, &environment), 64, &["192.0.2.2:2"]);
    let with_flag = [&args[..], &["--listen", "192.0.2.3:3"]].concat();
    assert_fails(&starling(&with_flag, &environment), 64, &["192.0.2.3:3"]);
}

#[test]
fn misspelt_keys_are_named_wherever_they_come_from() {
    let folder = tempfile::tempdir().unwrap();
    let file = config(&folder, "uploads_in_fligth = 2\n");
    let args = ["coordinator", "--config", &file];
    let wants = ["coordinator.toml", "`uploads_in_fligth`", "did you mean `uploads_in_flight`?"];
    assert_fails(&starling(&args, &[]), 64, &wants);
    let file = config(&folder, "");
    let args = ["coordinator", "--config", &file];
    let wants = ["STARLING__DATA__X__TRIAN", "did you mean `train`?"];
    let environment = [("STARLING__DATA__X__KIND", "digits"), ("STARLING__DATA__X__TRIAN", "5")];
    assert_fails(&starling(&args, &environment), 64, &wants);
}

#[test]
fn a_variable_with_too_many_underscores_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = config(&folder, "");
    for name in ["STARLING__BUDGETS____WARD", "STARLING__DATA_DIR__"] {
        assert_fails(
            &starling(&["coordinator", "--config", &file], &[(name, "1")]),
            64,
            &[name, "unknown key"],
        );
    }
}

#[test]
fn a_variable_that_is_read_as_another_type_is_refused_with_the_way_to_write_it() {
    let folder = tempfile::tempdir().unwrap();
    let file = config(&folder, "[budgets.ward]\nepsilon = 3\ndelta = 0\n");
    let args = ["coordinator", "--config", &file];
    for (name, value, advice) in [
        ("STARLING__BUDGETS__WARD__DELTA", "1e-5", "1.0e-5"),
        ("STARLING__DATA_DIR", "2026", "double quotes"),
    ] {
        assert_fails(&starling(&args, &[(name, value)]), 64, &[name, value, advice]);
    }
}

#[test]
fn an_invalid_dashboard_configuration_is_refused_at_start_up() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let base = format!("plaintext = true\nlisten = \"127.0.0.1:0\"\ndata_dir = \"{}\"\n", data.display());
    let with = |page: &str| config(&folder, &format!("{base}[page]\n{page}\n"));
    let refused = |file: &str, code, wants: &[&str]| {
        assert_fails(&starling(&["coordinator", "--config", file], &[]), code, wants);
    };
    refused(
        &with("lisen = \"127.0.0.1:0\""),
        64,
        &["coordinator.toml", "`page.lisen`", "did you mean `listen`?"],
    );
    refused(&with("tls = false"), 64, &["coordinator.toml", "`listen`"]);
    refused(
        &with("listen = \"192.0.2.1:1\""),
        64,
        &["192.0.2.1:1", "dashboard.tls = true", "dashboard.insecure = true"],
    );
    refused(&with("listen = \"127.0.0.1:0\"\ntls = true"), 64, &["dashboard.tls", "[tls]"]);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let wants = [&*address, "dashboard.listen", "[dashboard]", "--dashboard"];
    refused(&with(&format!("listen = \"{address}\"")), 69, &wants);
    let file = config(&folder, &base);
    assert_fails(&starling(&["coordinator", "--config", &file, "--page", &address], &[]), 69, &wants);
    assert!(!data.join("starling.redb").exists());
}

#[test]
fn exit_codes_identify_the_kind_of_error() {
    let folder = tempfile::tempdir().unwrap();
    let run = folder.path().join("run.toml");
    std::fs::write(&run, "name = \"a\"\n").unwrap();
    let free = starling::loopback::free_addresses(1).unwrap()[0];
    let unreachable_url = format!("http://{free}");
    let out = folder.path().to_str().unwrap();
    for (args, code, wants) in [
        (&["coordinater"][..], 64, &["'coordinator'"][..]),
        (&["worker", "--config", "no/such.toml"], 66, &["no/such.toml"]),
        (&["run", "submit", run.to_str().unwrap()], 64, &["run.toml", "rounds"]),
        (
            &["run", "list", "--coordinator", &unreachable_url],
            69,
            &["starling coordinator", &unreachable_url],
        ),
        (&["worker", "list", "--coordinator", &unreachable_url], 69, &["starling coordinator"]),
        (
            &["demo", "--mode", "decentralised", "--algorithm", "choco-sgd", "--topology", "base-graph"],
            64,
            &["base-graph", "the same neighbours"],
        ),
        (&["demo", "--topology", "ring"], 64, &["--mode decentralised"]),
        (&["topology", "report", "--kind", "rng", "--n", "8"], 64, &["did you mean `ring`"]),
        (&["demo", "--out", out], 73, &["not empty"]),
    ] {
        assert_fails(&starling(args, &[]), code, wants);
    }
    // A report that finds an error is still printed.
    let args = ["topology", "report", "--kind", "reset-chain", "--n", "8", "--mode", "symmetric"];
    let report = starling(&args, &[]);
    assert_eq!(report.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&report.stdout).contains("E3"), "{report:?}");
    let version = starling(&["--version"], &[]);
    assert!(version.status.success() && version.stdout.starts_with(b"starling "));
}

#[test]
fn owners_can_compare_federation_secrets_without_revealing_them() {
    let folder = tempfile::tempdir().unwrap();
    let stdout_of = |args: &[&str], environment: &[(&str, &str)]| {
        let output = starling(&[&["worker"], args].concat(), environment);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let secret = stdout_of(&["secret"], &[]);
    let state = folder.path().join("state");
    let file = config(
        &folder,
        &format!("name = \"w1\"\nstate_dir = \"{}\"\n[secure]\nsecret = \"{secret}\"\n", state.display()),
    );
    let in_file = stdout_of(&["fingerprint", "--secret", "--config", &file], &[]);
    let in_environment = stdout_of(&["fingerprint", "--secret"], &[("STARLING__SECURE__SECRET", &secret)]);
    assert_eq!((in_file.len(), &in_file), (19, &in_environment));
    let known = || stdout_of(&["fingerprint", "--config", &file], &[]);
    assert_eq!(known(), known(), "its key was kept");
    let stranger = starling(&["worker", "trust", "w2", "--config", &file], &[]);
    assert_fails(&stranger, 66, &["no worker `w2` is known here"]);
    assert_fails(&starling(&["worker", "fingerprint", "--secret"], &[]), 64, &["`starling worker secret`"]);
}

#[test]
fn fingerprint_creates_no_key_in_a_mistyped_folder() {
    let folder = tempfile::tempdir().unwrap();
    let typo = folder.path().join("stat");
    let output = starling(&["worker", "fingerprint", "--state-dir", typo.to_str().unwrap()], &[]);
    assert_fails(&output, 66, &["no such directory"]);
    assert!(!typo.exists());
}

#[test]
fn fingerprint_creates_no_key_in_the_wrong_working_directory() {
    let [home, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let below = tempfile::tempdir_in(&home).unwrap();
    let file = config(&home, "name = 'a'\nstate_dir = 'a'");
    let run_in = |folder: &tempfile::TempDir| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
        command.args(["worker", "fingerprint", "--config", &file]).current_dir(folder).output().unwrap()
    };
    assert_fails(&run_in(&below), 66, &["where the worker starts"]);
    assert!(run_in(&home).status.success());
    assert_fails(&run_in(&other), 66, &["where the worker starts"]);
    std::fs::create_dir(other.path().join("a")).unwrap();
    assert!(run_in(&other).status.success());
}

#[test]
fn an_extra_comma_in_a_list_of_addresses_is_named() {
    assert_fails(&starling(&["health", "http://127.0.0.1:1,"], &[]), 64, &["extra comma"]);
}

#[test]
#[cfg(feature = "connectors")]
fn a_wrong_store_setting_is_reported_once() {
    let folder = tempfile::tempdir().unwrap();
    let text = "listen = '127.0.0.1:0'\nplaintext = true\n[store]\nurl = 'postgresql://127.0.0.1:1/d'\nlease_s = 0\n\
                objects.url = 's3://bucket/prefix'";
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    let output =
        command.args(["coordinator", "--config", &config(&folder, text)]).current_dir(&folder).output();
    let error = String::from_utf8(output.unwrap().stderr).unwrap();
    assert_eq!(error.matches("`store.lease_s` is 0").count(), 1, "{error}");
}

#[test]
fn a_validity_out_of_range_names_both_limits() {
    assert_fails(
        &starling(&["token", "create", "--valid", "0s"], &[]),
        64,
        &["at least 1 second", "30 days"],
    );
}

#[test]
fn a_closed_pipe_is_not_an_internal_error() {
    let (stdout, _reader) = std::os::unix::net::UnixStream::pair().unwrap();
    stdout.shutdown(std::net::Shutdown::Write).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    let output =
        command.args(["worker", "secret"]).stdout(std::os::fd::OwnedFd::from(stdout)).output().unwrap();
    assert_eq!((output.status.code(), output.stderr.len()), (Some(141), 0));
}

#[test]
fn a_wrong_number_is_described_without_rust_types() {
    let folder = tempfile::tempdir().unwrap();
    for (command, line, expected) in [
        ("worker pending --config", "policy.min_records = -1", "expected a whole number of at least 0"),
        ("worker pending --config", "policy.rows_per_parameter = 'x'", "expected a finite number"),
        ("run check", "rounds = 'ten'", "expected a whole number"),
    ] {
        let file = config(&folder, &format!("name = 'w'\n{line}\n"));
        let arguments: Vec<&str> = command.split(' ').chain([file.as_str()]).collect();
        assert_fails(&starling(&arguments, &[]), 64, &[expected]);
    }
}
