//! Tests the fencing rules and the migration against real servers.

use super::{migration::migrate, *};
use crate::{
    machine::secret::RoundSecret,
    store::{
        RunRecord, StoreSnapshot, VECTORS,
        backend::{ALL_KEYS, Query},
        count_load, encode,
        fixture::{lead, parse_section},
        read_origin, save_reconciliation,
        tables::ALL_TABLES,
        tests::{payment, record},
    },
};
use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
};
use test_stores::StoreServers;

/// No renewal happens during a test, so a former leader does not learn that it was replaced.
const LEASE_S: u64 = 3600;

fn take_over(servers: &StoreServers, cache: &str) -> (Store, Term) {
    servers.sql("UPDATE test.lease SET expires = '-infinity'");
    lead(&servers.section("test", LEASE_S), &servers.path(cache))
}

fn start() -> (StoreServers, Store, Term) {
    let servers = StoreServers::start();
    let (store, term) = lead(&servers.section("test", LEASE_S), &servers.path("a"));
    (servers, store, term)
}

/// Returns a run whose model consists of `bytes`, and whose open round has a noise secret.
fn run_with_model(store: &Store, bytes: &[u8]) -> RunRecord {
    let mut run = record("x-1", 1);
    run.vectors.insert(algorithms::MODEL.into(), store.blobs().put_bytes(bytes).unwrap());
    run.opening.as_mut().unwrap().secret = Some(RoundSecret::draw().unwrap());
    run
}

/// Lists the bucket once the leader's deletions are done.
fn parts(term: &Term) -> BTreeSet<String> {
    block_on(term.0.deletions.wait_until_empty());
    block_on(term.0.bucket.parts_before(i64::MAX)).unwrap()
}

fn is_on_disk(path: &Path, text: &str) -> bool {
    let found =
        std::process::Command::new("grep").args(["-rqsaF", "--", text]).arg(path).env("LC_ALL", "C").status();
    found.unwrap().success()
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn the_store_tests_pass_with_the_shared_store() {
    assert!(StoreServers::start().run_tests(&["store::"], 30) >= 14);
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_former_leader_can_neither_charge_nor_delete() {
    let (servers, former, former_term) = start();
    // The model has two parts, and the secret has one.
    let run = run_with_model(&former, &vec![1; 3 << 20]);
    former.release(&run, &[], None, &payment(1, 50.0)).unwrap();
    let committed = parts(&former_term);
    assert_eq!(committed.len(), 3);
    let mut standby = Candidate::new(&parse_section(&servers.section("test", LEASE_S))).unwrap();
    assert!(standby.try_lease().unwrap().is_none() && former_term.has_standby());

    // The new leader has not committed yet, so only the epoch can stop the former one.
    servers.sql("UPDATE test.lease SET expires = '-infinity'");
    let term = standby.try_lease().unwrap().unwrap();
    let error = former.release(&run_with_model(&former, &[2; 16]), &[], None, &payment(2, 50.0)).unwrap_err();
    assert!(error.to_string().contains("taken over") && former_term.ended().is_cancelled(), "{error}");
    assert!(former.runs().is_err());
    drop(former_term);
    assert_eq!(servers.sql("SELECT expires > now() FROM test.lease"), "t");
    assert_eq!(parts(&term).len(), 5);

    let (store, term) = take_over(&servers, "b");
    assert!(store.epoch() > former.epoch());
    assert_eq!(store.journal("d").unwrap().unwrap().ledger().events().len(), 1);
    assert_eq!((parts(&term), store.blobs().remote_bytes(&run.id)), (committed, Some(3 << 20)));
    store.blobs().verify(run.vectors[algorithms::MODEL]).unwrap();
    assert_eq!(store.runs().unwrap(), std::slice::from_ref(&run));

    // Only the first term of a process can follow a crash.
    for _ in 0..4 {
        servers.sql("UPDATE test.lease SET expires = '-infinity'");
        let (store, _term) = standby.try_lead(&servers.path("c")).unwrap().unwrap();
        assert_eq!(count_load(&store, &run).unwrap(), 0);
    }
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn noise_secrets_and_vectors_reach_no_server_in_plaintext() {
    let (servers, store, term) = start();
    // Compression would hide a secret from the search.
    servers.sql("ALTER TABLE test.records ALTER value SET STORAGE EXTERNAL");
    let model = "a noised model that is not charged yet..";
    let mut run = run_with_model(&store, model.as_bytes());
    store.save(&run, &[], None).unwrap();
    let secret = String::from_utf8(encode(&run.opening.as_ref().unwrap().secret)).unwrap();
    assert!(is_on_disk(&servers.path("database/pg_wal"), "population_before"));
    assert!(is_on_disk(&servers.path("objects"), "a test of access"));
    for folder in ["database/pg_wal", "objects"] {
        assert!(!is_on_disk(&servers.path(folder), &secret) && !is_on_disk(&servers.path(folder), model));
    }
    assert_eq!(parts(&term).len(), 2);
    run.opening = None;
    store.save(&run, &[], None).unwrap();
    let [vector] = Vec::from_iter(parts(&term)).try_into().expect("the secret is destroyed");

    // A lost vector is uploaded again once an operator has restored its file.
    let digest = run.vectors[algorithms::MODEL];
    block_on(term.0.bucket.delete(&term.0.bucket.part_path(&vector))).unwrap();
    let (store, _term) = take_over(&servers, "b");
    assert!(store.blobs().is_missing(digest));
    fs::write(store.blobs().path(digest), model).unwrap();
    store.save(&run, &[], None).unwrap();
    take_over(&servers, "c").0.blobs().verify(digest).unwrap();

    // Neither a damaged manifest nor a rollback lets a later leader delete the run's objects.
    servers.sql("UPDATE test.records SET value = '?' WHERE kind = 'manifests'");
    assert!(take_over(&servers, "c").0.runs().unwrap()[0].is_placeholder());
    servers.sql("DELETE FROM test.records WHERE name = 'x-1'; UPDATE test.lease SET commits = 1");
    for _ in 0..2 {
        assert_eq!(parts(&take_over(&servers, "c").1).len(), 1);
    }
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn unsafe_and_wrong_store_settings_are_named() {
    let (servers, _store, _term) = start();
    let refuses = |section: String, cause: &str| {
        let opened = Candidate::new(&parse_section(&section))
            .and_then(|mut new| new.try_lead(&servers.path("b")).map_err(|fault| fault.error));
        let error = opened.err().unwrap_or_else(|| panic!("accepted: {cause}"));
        assert!(error.is_misconfiguration() && error.to_string().contains(cause), "{cause}: {error}");
    };
    let section = servers.section("test", LEASE_S);
    for (from, to, cause) in [
        ("?sslmode=disable", "", "TLS"),
        ("?sslmode=disable", "?sslmode=disable&sslcert=a.pem", "`sslcert`"),
        ("?sslmode=disable", "?sslmode=disable&colour=red", "colour"),
        ("?sslmode=disable", "?sslmode=verify-ca&sslrootcert=absent.pem", "cannot read `sslrootcert`"),
        ("/postgres?", "/other?", "does not exist"),
        ("id = 'test'", "id = 'other'", "credentials"),
        ("id = 'test'", "id = 'reader'", "AccessDenied"),
        ("secret-key", "s3.json", "credentials"),
        ("s3://starling", "s3://other", "create the bucket"),
        ("starling/test", "starling/other", "the same store"),
        ("schema = 'test'", "schema = 'other'", "the same store"),
    ] {
        refuses(section.replace(from, to), cause);
    }
    servers.sql("CREATE USER guest");
    refuses(servers.section("new", LEASE_S).replace("postgres@", "guest@"), "grant the user CREATE");
    servers.sql("GRANT pg_read_all_data TO guest");
    refuses(section.replace("postgres@", "guest@"), "permission denied for table");
    servers.weed_shell("s3.bucket.create -name versioned -withLock");
    refuses(servers.section("new", LEASE_S).replace("s3://starling", "s3://versioned"), "keeps versions");

    servers.sql("UPDATE test.lease SET format = 2");
    refuses(section, "newer release");
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn an_interrupted_migration_is_refused_and_can_be_repeated() {
    let servers = StoreServers::start();
    let (from, backup, section) =
        (servers.path("embedded"), servers.path("backup"), servers.section("test", 30));
    let (source, settings) = (Store::open(&from).unwrap(), parse_section(&section));
    save_reconciliation(&source, None, None).unwrap();
    fs::create_dir(&backup).unwrap();
    StoreSnapshot::new(&source).unwrap().write(&backup.join(DATABASE), 1).unwrap();
    let run = run_with_model(&source, &[1; 16]);
    source.release(&run, &[], None, &payment(1, 50.0)).unwrap();
    let rows = |store: &Store| -> Vec<Vec<_>> {
        let reader = store.database.begin_read().unwrap();
        let tables = ALL_TABLES.iter().filter(|table| **table != META.id);
        tables.map(|table| reader.scan_encoded(*table, ALL_KEYS).map(Result::unwrap).collect()).collect()
    };
    let (expected, history) = (rows(&source), source.history());
    let refusal = |from: &Path| migrate(&settings, from, &mut |_| {}).unwrap_err().to_string();
    assert!(refusal(&from).contains("in use"));
    drop(source);
    let file = from.join(VECTORS).join(run.vectors[algorithms::MODEL].to_string());
    fs::write(&file, [2; 16]).unwrap();
    assert!(refusal(&from).contains("run delete x-1"));
    fs::write(&file, [1; 16]).unwrap();

    for stop in ["copying runs", "verifying ledger", "verifying the vectors"] {
        let interrupted = || migrate(&settings, &from, &mut |step| assert!(!step.starts_with(stop)));
        catch_unwind(AssertUnwindSafe(interrupted)).unwrap_err();
        servers.sql("UPDATE test.lease SET expires = '-infinity'");
        let error = Candidate::new(&settings).unwrap().try_lead(&servers.path("a")).err().unwrap().error;
        assert!(error.to_string().contains("did not finish"), "{error}");
        let config = crate::Config::default();
        let inspected = Candidate::new(&settings).unwrap().with_config(&config, None).inspect();
        assert_eq!(inspected.unwrap_err().to_string(), error.to_string());
    }
    assert_eq!(migrate(&settings, &from, &mut |_| {}).unwrap().runs, 1);
    assert!(refusal(&backup).contains("not empty"));
    let (store, term) = take_over(&servers, "a");
    assert_eq!((rows(&store), store.history(), parts(&term).len()), (expected, history, 2));
    assert_eq!(read_origin(&store).unwrap().copy, None);

    assert!(Store::open(&from).unwrap_err().to_string().contains("was migrated"));
    fs::rename(from.join("starling.redb.migrated"), from.join(DATABASE)).unwrap();
    for (name, stale) in [("renamed", &from), ("restored", &backup)] {
        let section = servers.section(name, 30);
        migrate(&parse_section(&section), stale, &mut |_| {}).unwrap();
        assert!(read_origin(&lead(&section, &servers.path(name)).0).unwrap().copy.is_some(), "{name}");
    }
    assert!(backup.join(DATABASE).exists() && !backup.join("holder").exists());
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_standby_that_cannot_reach_the_bucket_is_not_offered_the_lease() {
    let (mut servers, _store, term) = start();
    let mut standby = Candidate::new(&parse_section(&servers.section("test", 1))).unwrap();
    assert!(standby.try_lease().unwrap().is_none() && term.has_standby());
    servers.kill_objects();
    let has_withdrawn = |_| {
        std::thread::sleep(Duration::from_millis(200));
        standby.try_lease().is_err() && !term.has_standby()
    };
    assert!((0..50).any(has_withdrawn));
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_log_reader_never_prevents_a_takeover() {
    let (servers, _store, _term) = start();
    // An ordinary user sees only the name of a log reader.
    servers.sql("CREATE USER owner; GRANT CREATE ON DATABASE postgres TO owner; GRANT pg_read_all_data, pg_write_all_data TO owner");
    let section = |name: &str| servers.section(name, LEASE_S).replace("postgres@", "owner@");
    let warnings =
        |name: &str| Candidate::new(&parse_section(&section(name))).unwrap().inspect().map(|found| found.1);
    for (name, is_replica) in [("barman_receive_wal", false), ("replica", true)] {
        let mut reader = servers.unprivileged("pg_receivewal");
        let mut reader =
            reader.args(["--no-loop", "-D.", &format!("-dapplication_name={name}")]).spawn().unwrap();
        while servers
            .sql(&format!("SELECT count(*) FROM pg_stat_replication WHERE application_name = '{name}'"))
            == "0"
        {
            assert!(reader.try_wait().unwrap().is_none());
        }
        assert_eq!(warnings("test").unwrap().concat().contains("(`replica`) are asynchronous"), is_replica);
        assert_eq!(warnings("new").is_err(), is_replica);
        servers.sql("UPDATE test.lease SET expires = '-infinity'");
        lead(&section("test"), &servers.path("b"));
        reader.kill().unwrap();
        reader.wait().unwrap();
    }
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn a_copy_deletes_the_objects_of_the_original_only_once_it_is_confirmed() {
    let servers = StoreServers::start();
    let section = servers.section("test", 2);
    let (store, term) = lead(&section, &servers.path("a"));
    let mut run = run_with_model(&store, &[1; 16]);
    store.save(&run, &[], None).unwrap();
    let original = parts(&term);
    servers.sql("CREATE DATABASE drill");
    assert!(servers.unprivileged("pg_dump").args(["-fdump.sql", "postgres"]).status().unwrap().success());
    assert!(
        servers
            .unprivileged("psql")
            .args(["-qfdump.sql", "-o/dev/null", "drill"])
            .status()
            .unwrap()
            .success()
    );

    let drill = section.replace("/postgres?", "/drill?");
    let operator = Candidate::new(&parse_section(&drill)).unwrap();
    assert_eq!(operator.inspect().unwrap().1, [copies::COPY_WARNING]);
    let (copy, copy_term) = lead(&drill, &servers.path("b"));
    run.opening = None;
    run.vectors.insert(algorithms::MODEL.into(), copy.blobs().put_bytes(&[2; 16]).unwrap());
    copy.save(&run, &[], None).unwrap();
    assert!(parts(&copy_term).is_superset(&original));
    assert!(operator.confirm_copy(false).unwrap_err().to_string().contains("still has a leader"));

    // The drill leaves the original able to take over.
    drop(term);
    let (_store, term) = lead(&section, &servers.path("a"));
    assert!(term.0.copy.get().is_none() && parts(&term).is_superset(&original));
    term.0.ended.cancel();
    drop(term);
    assert!(operator.confirm_copy(false).unwrap_err().to_string().contains("did not record a clean stop"));
    drop(lead(&section, &servers.path("a")));

    // A clone of a stopped database has the same tables and commits.
    servers.sql("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'starling' AND datname = 'postgres'");
    servers.sql("CREATE DATABASE clone TEMPLATE postgres");
    let clone = Candidate::new(&parse_section(&section.replace("/postgres?", "/clone?"))).unwrap();
    assert_eq!(clone.inspect().unwrap().1, [copies::COPY_WARNING]);
    assert!(operator.confirm_copy(false).unwrap() && !operator.confirm_copy(false).unwrap());
    assert!(parts(&lead(&drill, &servers.path("c")).1).is_disjoint(&original));
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn failed_deletions_are_reported_and_repeated() {
    let (servers, store, term) = start();
    let mut run = run_with_model(&store, &[1; 16]);
    store.save(&run, &[], None).unwrap();
    // The secret is read for each request, so a wrong one makes the deletion fail.
    fs::write(servers.path("secret-key"), "wrong").unwrap();
    run.opening = None;
    store.save(&run, &[], None).unwrap();
    while monitor::status(&term.0).deletion_failure.is_none() {
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(monitor::status(&term.0).pending_deletions, 1);
    fs::write(servers.path("secret-key"), "test-key").unwrap();
    assert_eq!((parts(&term).len(), monitor::status(&term.0).deletion_failure), (1, None));
}

/// Forwards each connection to a port at about 50 kB/s in both directions. Without a port, it discards what it receives.
fn slow_proxy(server: Option<u16>) -> u16 {
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
        thread,
    };
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        let mut buffer = [0; 5_000];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && to.write_all(&buffer[..length]).is_ok()
        {
            thread::sleep(Duration::from_micros(20 * length as u64));
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let Some(server) = server else {
                thread::spawn(move || std::io::copy(&mut client, &mut std::io::sink()));
                continue;
            };
            let server = TcpStream::connect(("127.0.0.1", server)).unwrap();
            let (replies, back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            thread::spawn(move || copy(client, server));
            thread::spawn(move || copy(replies, back));
        }
    });
    port
}

#[test]
#[ignore = "needs PostgreSQL and SeaweedFS"]
fn slow_transfers_finish_and_stalled_ones_fail() {
    // One part, which takes over 40 seconds through the proxy.
    const BYTES: usize = 2 << 20;
    let (servers, _store, _term) = start();
    let direct = servers.ports()[1];
    let [fast, slow, silent] = [direct, slow_proxy(Some(direct)), slow_proxy(None)].map(|port| {
        let section =
            servers.section("transfers", LEASE_S).replace(&format!(":{direct}"), &format!(":{port}"));
        Bucket::new(&parse_section(&section).objects).unwrap()
    });
    let [first, second, third] = [(); 3].map(|()| bucket::Object::new(1, BYTES as u64));
    let read = |buffer: &mut [u8], _: u64| {
        buffer.fill(7);
        Ok(())
    };
    block_on(fast.upload(&first, &read)).unwrap();
    let (mut content, mut nothing) = (Vec::new(), Vec::new());
    let (sent, received, unsent, unreceived) = block_on(Box::pin(async {
        tokio::join!(
            slow.upload(&second, &read),
            slow.download(&first, &mut content),
            silent.upload(&third, &read),
            silent.download(&first, &mut nothing)
        )
    }));
    sent.unwrap();
    assert!(received.unwrap() && content == vec![7; BYTES]);
    assert!(block_on(fast.download(&second, &mut nothing)).unwrap());
    assert!(unsent.unwrap_err().to_string().contains("stalled"));
    assert!(unreceived.unwrap_err().to_string().contains("timed out"));
}
