//! Tests approvals, signatures and run summaries, using a real state directory.

use super::{ConsentEvent, ConsentWork, *};
use crate::{admission::JobKind, config::policy::SitePolicy, message::RunOffer};
use identity::SigningKey;
use proto::v1::ApprovalState;
use std::{fs, sync::Arc};
use tempfile::TempDir;

const WARD: &str = "name='ward'\nrounds=3\nmodel={kind='linear'}\n[data]\nname='ward'\n";
const SCHEMA: &str = "[data.schema]\nversion=1\nkind='table'\nlabel={name='ill',kind='yes-no'}\n\
                      columns=[{name='smoker',kind='yes-no'}]\n";
const DP_SGD: &str = "[local]\nsteps=2\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
                      clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";

fn spec(text: &str) -> RunSpec {
    RunSpec::from_toml(text).unwrap()
}

fn run(id: &str) -> RunId {
    id.parse().unwrap()
}

/// A site with one table. The table's file does not exist, so nothing here can have opened it.
fn site(runs: AllowedRuns) -> (TempDir, Config) {
    let folder = tempfile::tempdir().unwrap();
    let text = "name='w'\n[data.ward]\nkind='table'\npath='ward.csv'\nleave_out=['patient']\n";
    let policy = SitePolicy { runs, ..SitePolicy::default() };
    let config = Config { state_dir: folder.path().to_owned(), policy, ..toml::from_str(text).unwrap() };
    (folder, config)
}

fn new_key(folder: &TempDir, name: &str) -> SigningKey {
    SigningKey::create(&folder.path().join(name)).unwrap()
}

fn sign(key: &SigningKey, text: &str) -> RunSignature {
    let spec = spec(text).to_json();
    RunSignature { signature: key.sign(&spec), key: key.public().to_string(), spec }
}

fn offer(
    offers: &mut RunOffers,
    id: &str,
    text: &str,
    signature: Option<RunSignature>,
) -> (ApprovalState, String) {
    let offer = RunOffer { run: run(id), spec: Ok(spec(text)), signature, version: 7 };
    match offers.handle(ConsentWork::Offered(Box::new(offer))).as_slice() {
        [ConsentEvent::Answered(answer)] if answer.version == 7 => (answer.state(), answer.detail.clone()),
        other => panic!("{other:?}"),
    }
}

fn pending(config: &Config) -> Vec<ConsentReview> {
    list(config).unwrap().into_iter().filter(|review| review.state == ReviewState::Pending).collect()
}

fn check(config: &Config, run: &RunId, spec: &RunSpec) -> Result<Option<String>, String> {
    check_job(config, run, spec).map_err(|refusal| refusal.text)
}

#[test]
fn without_either_key_every_run_passes_and_nothing_is_stored() {
    let (folder, config) = site(AllowedRuns::All);
    assert_eq!(check(&config, &run("ward-1"), &spec(WARD)), Ok(None));
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    assert!(matches!(refuse(&config, "ward-1"), Err(ReviewError::NotRequired)));
}

#[test]
fn an_approval_holds_for_one_run_and_its_settings_until_it_is_withdrawn() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let job = |id: &str, text: &str| check(&config, &run(id), &spec(text));
    assert!(job("ward-1", WARD).unwrap_err().contains("waits for the approval"));
    let shown = pending(&config).remove(0);
    assert!(matches!(approve(&config, "ward-1"), Err(ReviewError::NotARequest(_))));
    assert!(job("ward-1", &format!("{WARD}{SCHEMA}")).is_err());
    approve(&config, &shown.id).expect("a measured schema does not change the id");
    assert_eq!(job("ward-1", WARD), Ok(None));
    assert_eq!(job("ward-1", &format!("{WARD}{SCHEMA}")), Ok(None));
    assert_eq!(pending(&config), []);

    assert!(job("ward-2", WARD).is_err(), "another run");
    assert!(job("ward-1", &WARD.replace("rounds=3", "rounds=4")).is_err(), "an extension");
    assert_eq!(pending(&config).len(), 2);
    refuse(&config, &shown.id).unwrap();
    assert!(job("ward-1", WARD).unwrap_err().contains("has refused"));
    approve(&config, &shown.id).unwrap();
    assert_eq!(job("ward-1", WARD), Ok(None));
}

#[test]
fn a_run_that_changes_after_it_was_shown_is_not_approved() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let private = spec(&format!("{WARD}{SCHEMA}{DP_SGD}"));
    let plain = spec(&format!("{WARD}{SCHEMA}"));
    check(&config, &run("ward-1"), &private).unwrap_err();
    let shown = pending(&config).remove(0);
    check(&config, &run("ward-1"), &plain).unwrap_err();
    assert!(matches!(approve(&config, &shown.id), Err(ReviewError::Unknown(_))));
    check(&config, &run("ward-1"), &plain).unwrap_err();
}

#[test]
fn only_a_listed_signature_of_these_settings_is_accepted() {
    let (folder, mut config) = site(AllowedRuns::All);
    let [anna, eve] = ["anna", "eve"].map(|name| new_key(&folder, name));
    config.policy.submitters = vec![anna.public().to_string()];
    let mut offers = RunOffers::new(Arc::new(config.clone()));
    let longer = WARD.replace("rounds=3", "rounds=4");
    for (signature, expected) in [
        (None, "no signature"),
        (Some(sign(&eve, WARD)), "has not listed"),
        (Some(RunSignature { key: anna.public().to_string(), ..sign(&eve, WARD) }), "not valid"),
        (Some(RunSignature { spec: spec(WARD).to_json(), ..sign(&anna, &longer) }), "not valid"),
        (Some(sign(&anna, &longer)), "not valid"),
    ] {
        let (state, detail) = offer(&mut offers, "ward-1", WARD, signature);
        assert!(state == ApprovalState::Refused && detail.contains(expected), "{detail}");
        check(&config, &run("ward-1"), &spec(WARD)).unwrap_err();
        assert_eq!(list(&config).unwrap(), []);
    }
    assert_eq!(offer(&mut offers, "ward-1", WARD, Some(sign(&anna, WARD))).0, ApprovalState::Accepted);
    let completed = spec(&format!("{WARD}{SCHEMA}"));
    assert_eq!(check(&config, &run("ward-1"), &completed), Ok(Some(anna.public().to_string())));
    check(&config, &run("ward-1"), &spec(&longer)).expect_err("the job differs from the offer");

    let mut without_anna = config.clone();
    without_anna.policy.submitters = vec![eve.public().to_string()];
    check(&without_anna, &run("ward-1"), &completed).unwrap_err();
    refuse(&config, "ward-1").unwrap();
    assert!(check(&config, &run("ward-1"), &completed).unwrap_err().contains("has refused"));

    assert!(crate::config::submitters::invalid_submitter(&[anna.public().to_string()]).is_none());
    assert_eq!(
        crate::config::submitters::invalid_submitter(&[eve.public().to_string(), "anna".into()]).unwrap().0,
        2
    );
}

#[test]
fn decisions_change_the_answer_and_ended_runs_leave_the_list() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let mut offers = RunOffers::new(Arc::new(config.clone()));
    for id in ["ward-1", "ward-2", "ward-3"] {
        assert_eq!(offer(&mut offers, id, WARD, None).0, ApprovalState::Pending);
    }
    assert_eq!(offers.poll(), []);
    approve(&config, &pending(&config)[0].id).unwrap();
    let events = offers.poll();
    assert!(
        matches!(&events[..], [ConsentEvent::Answered(a)] if a.state() == ApprovalState::Accepted),
        "{events:?}"
    );
    refuse(&config, "ward-1").unwrap();
    let events = offers.poll();
    assert!(
        matches!(&events[..], [ConsentEvent::Withdrawn(_), ConsentEvent::Answered(a)] if a.state() == ApprovalState::Refused),
        "{events:?}"
    );

    offers.handle(ConsentWork::Ended(run("ward-2")));
    assert_eq!(pending(&config).len(), 1);
    // The third run ends while the worker is away, and an older coordinator sends a job without an offer.
    offers.handle(ConsentWork::Connected);
    check(&config, &run("old-1"), &spec(WARD)).unwrap_err();
    offers.prune().unwrap();
    let [old] = &pending(&config)[..] else { panic!("{:?}", pending(&config)) };
    approve(&config, &old.id).unwrap();
    assert!(matches!(&offers.poll()[..], [ConsentEvent::Reconnect(why)] if why.contains("old-1")));
}

#[test]
fn the_owner_is_not_asked_about_a_run_that_the_configuration_forbids() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let mut offers = RunOffers::new(Arc::new(config.clone()));
    let (state, detail) =
        offer(&mut offers, "ward-1", &format!("{WARD}{}", SCHEMA.replace("smoker", "patient")), None);
    assert!(state == ApprovalState::Refused && detail.contains("patient"), "{detail}");
    assert_eq!(list(&config).unwrap(), []);
}

#[test]
fn stored_requests_are_bounded() {
    let (folder, config) = site(AllowedRuns::Approved);
    let requests = folder.path().join("consent/requests");
    let stored = || fs::read_dir(&requests).unwrap().count();
    check(&config, &run("first"), &spec(WARD)).unwrap_err();
    for number in 0..store::REQUESTS_MAX {
        fs::copy(requests.join("first.json"), requests.join(format!("copy-{number}.json"))).unwrap();
    }
    check(&config, &run("second"), &spec(WARD)).unwrap_err();
    assert_eq!(stored(), store::REQUESTS_MAX);
    fs::File::create(requests.join("large.json")).unwrap().set_len(1 << 30).unwrap();
    check(&config, &run("third"), &spec(WARD)).unwrap_err();
    assert!(requests.join("third.json").exists() && !requests.join("large.json").exists());
}

#[test]
fn a_damaged_decision_refuses_the_run_without_naming_a_path() {
    let (folder, config) = site(AllowedRuns::Approved);
    check(&config, &run("ward-1"), &spec(WARD)).unwrap_err();
    approve(&config, &pending(&config)[0].id).unwrap();
    fs::write(folder.path().join("consent/decisions/ward-1.json"), "{").unwrap();
    assert_eq!(check(&config, &run("ward-1"), &spec(WARD)), Err(STORE_FAILED.to_owned()));
    assert!(list(&config).unwrap_err().to_string().contains("ward-1.json: damaged"));
}

#[test]
fn the_summary_lists_the_data_read_and_sent() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let custom = "name='c'\nrounds=1\n[model]\nkind='external'\nname='cnn'\noptions={width=8}\n";
    let multiplier = DP_SGD.replace("epsilon=2.0", "noise_multiplier=1.0");
    let trees = "name='t'\nanalysis={kind='trees',outcome='ill',count=50}\nprivacy={run_epsilon=3.0,delta=1e-5,survey=true}\n\
                 data={name='ward',held_out='content',variables={age.range=[0,200],ill.values=['no','yes']}}\n";
    let cases: [(String, &[&str], &[&str]); 7] = [
        (trees.to_owned(), &["Statistics, with noise", "held-out records, with noise"], &["without noise"]),
        (
            format!("{WARD}[evaluation]\nfederated=true\ndetails=true\n"),
            &[
                "ward.csv",
                "any column except \"patient\"",
                "Statistics",
                "up to 3 rounds",
                "not masked",
                "reconstruct records",
                "confusion matrix",
            ],
            &["Initial weights", "ε"],
        ),
        (
            format!("{WARD}{SCHEMA}{DP_SGD}"),
            &[
                "Input columns: \"smoker\"",
                "Label column: \"ill\"",
                "adds noise",
                "each record: ε = 2 at δ = 1e-5",
                "Scores on your held-out records, with noise",
            ],
            &["Statistics", "reconstruct"],
        ),
        (format!("{WARD}{SCHEMA}{DP_SGD}\n[evaluation]\nfederated=false\n"), &["adds noise"], &["Scores"]),
        (format!("{WARD}{SCHEMA}{multiplier}"), &["each record: ε = 2."], &[]),
        (
            format!("{WARD}{SCHEMA}[cohort]\nmin_workers=3\n[secure]\n"),
            &["sums of at least 3", "No noise"],
            &[],
        ),
        (custom.to_owned(), &["{\"width\":8}", "Initial weights"], &["Statistics"]),
    ];
    for (run_file, present, absent) in cases {
        let RunSummary { reads, sends, .. } = RunSummary::new(&config, &spec(&run_file));
        let text = [reads, sends].concat().join("\n");
        assert!(present.iter().all(|part| text.contains(part)), "{present:?}\n{text}");
        assert!(!absent.iter().any(|part| text.contains(part)), "{absent:?}\n{text}");
    }
}

#[test]
fn text_from_the_run_file_cannot_change_the_display() {
    let (_folder, config) = site(AllowedRuns::Approved);
    let hostile = r#""a\"\n\u001b[2K\u009b\u202e""#;
    let table = format!("{WARD}{}", SCHEMA.replace("'smoker'", hostile));
    let custom =
        format!("name='c'\nrounds=1\n[model]\nkind='external'\nname='cnn'\noptions={{x={hostile}}}\n");
    for run_file in [table, custom] {
        let text = RunSummary::new(&config, &spec(&run_file)).reads.concat();
        assert!(text.is_ascii() && !text.contains(char::is_control) && text.contains("202e"), "{text}");
    }
}

fn sign_with(key: &SigningKey, terms: serde_json::Value) -> RunSignature {
    let terms: proto::signature::SignatureTerms = serde_json::from_value(terms).unwrap();
    terms.sign(spec(WARD).to_json(), key.public().to_string(), |text| key.sign(text))
}

#[test]
fn the_terms_of_a_signature_cannot_be_removed_changed_or_replayed() {
    let (folder, mut config) = site(AllowedRuns::All);
    let anna = new_key(&folder, "anna");
    config.policy.submitters = vec![anna.public().to_string()];
    let answer =
        |id, signature| offer(&mut RunOffers::new(Arc::new(config.clone())), id, WARD, Some(signature));
    assert_eq!(sign_with(&anna, serde_json::json!({})), sign(&anna, WARD), "the released form");

    let expired = sign_with(&anna, serde_json::json!({"expires": 1}));
    assert!(answer("ward-1", expired.clone()).1.contains("expired at 1970"));
    for terms in ["", "{}", r#"{"expires":99999999999}"#] {
        let signature = [&expired.signature[..64], terms.as_bytes()].concat();
        assert!(answer("ward-1", RunSignature { signature, ..expired.clone() }).1.contains("not valid"));
    }
    let accepted_earlier = ConsentRequest::new(&run("ward-1"), &spec(WARD), Some(expired), true);
    ConsentStore::new(folder.path()).save_request(&accepted_earlier).unwrap();
    assert!(check(&config, &run("ward-1"), &spec(WARD)).unwrap_err().contains("expired"));

    let once = |id: &str| sign_with(&anna, serde_json::json!({"id": id.repeat(64)}));
    let train = |round| record_job(&config, &run("ward-1"), &spec(WARD), round, JobKind::Training);
    for round in [0, 2, 2] {
        assert_eq!(answer("ward-1", once("a")).0, ApprovalState::Accepted);
        train(round).unwrap();
    }
    assert!(answer("ward-2", once("a")).1.contains("already used for run ward-1"));
    assert!(train(0).unwrap_err().text.contains("already used for the rounds up to 2"));
    answer("ward-1", once("b"));
    train(0).unwrap();
}

/// Offers `ward-1` to a restarted site under these terms, and returns the verdict on a job.
fn signed_job(
    config: &Config,
    key: &SigningKey,
    text: &str,
    terms: &str,
    round: u64,
    kind: JobKind,
) -> Result<(), causes::PublicMessage> {
    let mut config = config.clone();
    config.policy.submitters = vec![key.public().to_string()];
    let terms: proto::signature::SignatureTerms = serde_json::from_str(terms).unwrap();
    let signature = terms.sign(spec(text).to_json(), key.public().to_string(), |text| key.sign(text));
    offer(&mut RunOffers::new(Arc::new(config.clone())), "ward-1", text, Some(signature));
    record_job(&config, &run("ward-1"), &spec(text), round, kind)
}

#[test]
fn a_weight_mismatch_refuses_all_jobs_until_other_weights_are_signed() {
    let (folder, config) = site(AllowedRuns::All);
    let anna = new_key(&folder, "anna");
    let refusal = record_weight_mismatch(&config, &run("ward-1"), proto::signature::SignedWeights::Seed);
    for kind in [JobKind::Training, JobKind::Evaluation, JobKind::Schema] {
        let job = |terms: &str| signed_job(&config, &anna, WARD, terms, 1, kind);
        assert_eq!(job(r#"{"weights":"seed"}"#).unwrap_err(), refusal);
        assert_eq!(job("{}").unwrap_err(), refusal);
        job(&serde_json::json!({"weights": {"digest": "a".repeat(64)}}).to_string()).unwrap();
    }
}

#[test]
fn after_the_end_a_single_use_signature_allows_only_a_trailing_evaluation() {
    let (folder, config) = site(AllowedRuns::All);
    let anna = new_key(&folder, "anna");
    let job = |text, id: &str, kind| {
        signed_job(&config, &anna, text, &serde_json::json!({"id": id.repeat(64)}).to_string(), 0, kind)
    };
    let evaluation = WARD.replace("rounds=3", "rounds=1\nevaluation={only=true,federated=true}");
    let jobs = [
        (WARD, "a", JobKind::Training),
        (WARD, "a", JobKind::Schema),
        (&evaluation, "b", JobKind::Evaluation),
    ];
    for ended in ["ward-2", "ward-1"] {
        for (text, id, kind) in jobs {
            job(text, id, kind).unwrap();
        }
        record_end(&config, &[ended.to_owned()]);
    }
    for (text, id, kind) in jobs {
        assert!(job(text, id, kind).unwrap_err().text.contains("has ended"));
    }
    job(WARD, "a", JobKind::Evaluation).unwrap();
    job(WARD, "c", JobKind::Training).unwrap();
}

#[test]
fn the_id_of_a_request_covers_the_bytes_that_were_stored() {
    let request = ConsentRequest::new(&run("ward-1"), &spec(WARD), None, true);
    let stored = serde_json::to_string(&request).unwrap();
    let read = |json: &str| serde_json::from_str::<ConsentRequest>(json).unwrap();
    assert_eq!(read(&stored).id(), request.id());

    let respelled = stored.replacen(r#""name":"#, r#""name": "#, 1);
    let other = read(&respelled);
    assert_eq!(other, request);
    assert_ne!(other.id(), request.id());
    assert_eq!(serde_json::to_string(&other).unwrap(), respelled);
}
