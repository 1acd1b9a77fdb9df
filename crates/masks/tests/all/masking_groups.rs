//! Tests of the checks that a worker makes before it masks an update. Each check prevents a way of exposing
//! an individual update, and each test fails if its check is removed.

use crate::common::{
    RUN, TASK, digest, identity, introduce, masking_group, members, objection, owner, receipt, terms,
    trained, upload, worker,
};
use masks::{
    FederationSecret, KeyAnnouncement, MaskKey, MaskingGroup, Participant, ProtocolRefusal, RoundParameters,
    UploadSecret, WordWidth, WorkerKeys, WorkerSigningKey, mismatched_neighbours, outlier,
    participant::{GroupPolicy, ParticipantAction, ParticipantEvent, ParticipantRecord},
};
use std::collections::BTreeMap;

const FOUR: [&str; 4] = ["ann", "bob", "cat", "dan"];

#[test]
fn members_are_sorted_and_unique() {
    for names in [["bob", "ann", "cat"], ["ann", "ann", "bob"]] {
        let refused = MaskingGroup::new(terms(0), members(&names));
        assert!(matches!(refused, Err(ProtocolRefusal::Order { .. })), "{refused:?}");
    }
}

#[test]
fn a_key_cannot_appear_twice_in_a_group() {
    let (bob, eve) = (identity("bob"), identity("eve"));
    let twins = [
        KeyAnnouncement::new(RUN, "eve", &eve.mask_key, &bob.vouching_key),
        KeyAnnouncement::new(RUN, "eve", &bob.mask_key, &eve.vouching_key),
    ];
    for twin in twins {
        let refused = MaskingGroup::new(terms(0), vec![introduce(&bob), introduce(&identity("dan")), twin]);
        assert_eq!(refused, Err(ProtocolRefusal::SameKey { worker: "eve".into() }));
    }
}

#[test]
fn a_mask_key_is_signed_for_its_run_and_its_name() {
    let bob = identity("bob");
    let of_another_run = KeyAnnouncement::new("heart-2", "bob", &bob.mask_key, &bob.vouching_key);
    let of_another_worker = KeyAnnouncement { worker: "bob".into(), ..introduce(&identity("eve")) };
    let of_the_coordinator =
        KeyAnnouncement { mask_key: *identity("eve").mask_key.public(), ..introduce(&bob) };
    for wrong in [of_another_run, of_another_worker, of_the_coordinator] {
        let refused = MaskingGroup::new(terms(0), vec![introduce(&identity("ann")), wrong]);
        assert_eq!(refused, Err(ProtocolRefusal::Unsigned { worker: "bob".into() }));
    }
}

#[test]
fn a_low_order_public_key_is_refused() {
    // With a low-order point, the shared secret does not depend on the other key.
    for point in [[0; 32], std::array::from_fn(|at| u8::from(at == 0))] {
        let bob = identity("bob");
        assert_eq!(bob.mask_key.pair(&point, &bob.federation), None);
    }
}

#[test]
fn the_coordinator_cannot_take_part_under_a_workers_name() {
    let forged = KeyAnnouncement::new(
        RUN,
        "bob",
        &MaskKey::new(digest("the coordinator's")),
        &WorkerSigningKey::new(&digest("its other one")),
    );
    let group =
        MaskingGroup::new(terms(0), vec![introduce(&identity("ann")), forged, introduce(&identity("cat"))]);
    let actions = worker("bob").handle(ParticipantEvent::Members(Box::new(group.unwrap())));
    assert_eq!(objection(&actions), Some(&ProtocolRefusal::NotMyKeys { worker: "bob".into() }));
}

#[test]
fn a_worker_with_known_workers_refuses_unknown_members() {
    let key = |name: &str| (name.to_owned(), identity(name).vouching_key.public());
    let known = GroupPolicy { keys: BTreeMap::from(["ann", "cat"].map(key)), is_closed: true, ..owner() };
    let mut bob = Participant::new(identity("bob"), known, ParticipantRecord::default());
    assert!(
        bob.handle(ParticipantEvent::Members(Box::new(masking_group(0, &["ann", "bob", "cat"])))).is_empty()
    );
    let actions = bob.handle(ParticipantEvent::Members(Box::new(masking_group(1, &FOUR))));
    assert_eq!(objection(&actions), Some(&ProtocolRefusal::Stranger { worker: "dan".into() }));
}

#[test]
fn a_worker_remembers_the_members_it_has_seen() {
    let mut bob = worker("bob");
    let met = bob.handle(ParticipantEvent::Members(Box::new(masking_group(0, &["ann", "bob", "cat"]))));
    let key = |name: &str| (name.to_owned(), identity(name).vouching_key.public());
    assert_eq!(met, [ParticipantAction::Remember(BTreeMap::from(["ann", "cat"].map(key)))]);

    let cat = identity("cat");
    let other = KeyAnnouncement::new(RUN, "cat", &cat.mask_key, &WorkerSigningKey::new(&digest("another")));
    let circle =
        MaskingGroup::new(terms(1), vec![introduce(&identity("ann")), introduce(&identity("bob")), other]);
    let actions = bob.handle(ParticipantEvent::Members(Box::new(circle.unwrap())));
    assert_eq!(objection(&actions), Some(&ProtocolRefusal::OtherKey { worker: "cat".into() }));
}

#[test]
fn the_owner_sets_the_minimum_group_size() {
    let accepts = |count: usize, min_updates: usize, least: usize| {
        let names: Vec<String> = (0..count).map(|at| format!("w{at:03}")).collect();
        let members = members(&names.iter().map(String::as_str).collect::<Vec<_>>());
        let group = MaskingGroup::new(RoundParameters { min_updates, ..terms(0) }, members).unwrap();
        let owner = GroupPolicy { least, ..owner() };
        let mut worker = Participant::new(identity("w000"), owner, ParticipantRecord::default());
        objection(&worker.handle(ParticipantEvent::Members(Box::new(group)))).is_none()
    };
    // Each case is (members, the run's `min_updates`, the site owner's `least`).
    let accepted = [(2, 2, 2), (3, 2, 3), (4, 2, 3), (7, 2, 4), (66, 2, 8)];
    // First sums that are too small, then groups in which the tolerated colluders would be too large a
    // fraction.
    let refused = [(2, 2, 3), (4, 2, 4), (66, 2, 9), (6, 4, 4), (66, 30, 9)];
    for (cases, expected) in [(accepted, true), (refused, false)] {
        for (members, min_updates, least) in cases {
            assert_eq!(accepts(members, min_updates, least), expected, "{members}, {min_updates}, {least}");
        }
    }
}

#[test]
fn a_refusal_names_the_smallest_group_that_would_be_accepted() {
    for floor in 3..12 {
        let smallest =
            (2..100).find(|members| masks::participant::is_large_enough(*members, floor, floor)).unwrap();
        let refusal = masks::ProtocolRefusal::TooFew { members: 2, least: 2, floor }.to_string();
        assert!(refusal.contains(&format!("which {smallest} members")), "{refusal}");
    }
}

#[test]
fn different_round_parameters_give_different_masks() {
    let parameters = terms(5);
    let others = [
        RoundParameters { run: "heart-2".into(), ..parameters.clone() },
        RoundParameters { round: 6, ..parameters.clone() },
        RoundParameters { task: [8; 32], ..parameters.clone() },
        RoundParameters { width: WordWidth::Bits32, ..parameters.clone() },
        RoundParameters { length: 4, ..parameters.clone() },
        RoundParameters { min_updates: 4, ..parameters.clone() },
    ];
    let groups = others.map(|terms| {
        let introduce = |name: &&str| {
            let identity = identity(name);
            KeyAnnouncement::new(&terms.run, name, &identity.mask_key, &identity.vouching_key)
        };
        MaskingGroup::new(terms.clone(), FOUR.iter().map(introduce).collect()).unwrap()
    });
    let circle = masking_group(5, &FOUR);
    let honest = receipt(&circle, &upload(&mut worker("ann"), &circle, "a").unwrap());
    for other in groups {
        let misled = receipt(&other, &upload(&mut worker("bob"), &other, "b").unwrap());
        assert_eq!(mismatched_neighbours(&circle, 1, &misled, &BTreeMap::from([(0, honest.clone())])), [0]);
    }
}

#[test]
fn masks_of_a_worker_without_the_federation_secret_do_not_cancel() {
    let circle = masking_group(0, &FOUR);
    let federation = FederationSecret(digest("a guess"));
    let invented = masks::WorkerKeys { federation, ..identity("dan") };
    let mut dan = Participant::new(invented, owner(), ParticipantRecord::default());
    let theirs = receipt(&circle, &upload(&mut dan, &circle, "d").unwrap());
    let honest = [(0, "ann"), (1, "bob"), (2, "cat")]
        .map(|(at, name)| (at, receipt(&circle, &upload(&mut worker(name), &circle, name).unwrap())));
    let honest = BTreeMap::from(honest);
    assert_eq!(mismatched_neighbours(&circle, 0, &honest[&0], &honest), Vec::<usize>::new());
    assert_eq!(mismatched_neighbours(&circle, 3, &theirs, &honest), [0, 1, 2]);

    let two = BTreeMap::from([(0, honest[&0].clone()), (3, theirs.clone())]);
    let mut all = honest;
    all.insert(3, theirs);
    // When only two members disagree, the faulty one cannot be identified.
    assert_eq!([outlier(&circle, &all), outlier(&circle, &two)], [Some(3), None]);
}

#[test]
fn a_worker_uploads_for_one_group_per_round_even_after_a_restart() {
    let mut bob = worker("bob");
    upload(&mut bob, &masking_group(5, &FOUR), "b").unwrap();
    bob.handle(ParticipantEvent::RoundClosed { round: 5 });
    let mut bob = Participant::new(identity("bob"), owner(), bob.record().clone());
    let refused = upload(&mut bob, &masking_group(5, &["ann", "bob", "cat"]), "again");
    assert_eq!(refused, Err(ProtocolRefusal::AnotherCircle { round: 5 }));
    assert_eq!(
        upload(&mut bob, &masking_group(4, &FOUR), "again"),
        Err(ProtocolRefusal::AnotherCircle { round: 4 })
    );
}

#[test]
fn an_update_is_not_masked_for_a_group_with_a_different_task() {
    let mut bob = worker("bob");
    let misled = MaskingGroup::new(RoundParameters { task: [8; 32], ..terms(0) }, members(&FOUR)).unwrap();
    bob.handle(ParticipantEvent::Members(Box::new(misled)));
    let actions = bob.handle(ParticipantEvent::Trained {
        round: 0,
        task: TASK,
        secret: UploadSecret(digest("drawn for it")),
    });
    assert_eq!(objection(&actions), Some(&ProtocolRefusal::AnotherTask { round: 0 }));
}

#[test]
fn an_upload_is_persisted_before_sending_and_is_identical_after_a_restart() {
    let circle = masking_group(0, &FOUR);
    let mut bob = worker("bob");
    bob.handle(ParticipantEvent::Members(Box::new(circle.clone())));
    let actions = bob.handle(trained(&circle, "b"));
    let [ParticipantAction::Persist(record), upload @ ParticipantAction::Upload { .. }] = &actions[..] else {
        panic!("{actions:?}")
    };

    let read = serde_json::from_str(&serde_json::to_string(record).unwrap()).unwrap();
    let mut restarted = Participant::new(identity("bob"), owner(), read);
    assert_eq!(restarted.handle(ParticipantEvent::Members(Box::new(circle))).last(), Some(upload));
}

#[test]
fn two_uploads_of_one_worker_have_independent_masks() {
    let circle = masking_group(0, &FOUR);
    let [mut first, mut second] = [[0_i64; 3]; 2];
    for (secret, words) in [("first", &mut first), ("second", &mut second)] {
        upload(&mut worker("bob"), &circle, secret).unwrap().masks.apply(0, words);
    }
    let difference: Vec<i64> = first.iter().zip(second).map(|(a, b)| a.wrapping_sub(b)).collect();
    assert!(difference.iter().all(|word| word.unsigned_abs() > 1 << 32), "{difference:?}");
}

#[test]
fn commitments_outlive_the_mask_key() {
    let mut bob = worker("bob");
    upload(&mut bob, &masking_group(3, &FOUR), "b").unwrap();
    let kept = bob.record().clone().without_secret();
    assert_eq!(
        bob.handle(ParticipantEvent::RunOver),
        [ParticipantAction::Persist(kept.clone()), ParticipantAction::EraseKey]
    );
    assert!(
        bob.handle(ParticipantEvent::Members(Box::new(masking_group(4, &FOUR)))).is_empty(),
        "it is over"
    );

    let mask_key = MaskKey::new(digest("another one, for the run that has come back"));
    let identity = WorkerKeys { mask_key, ..identity("bob") };
    let mut members = members(&FOUR);
    members[1] = introduce(&identity);
    let mut bob = Participant::new(identity, owner(), kept);
    let group = |round| MaskingGroup::new(terms(round), members.clone()).unwrap();
    let refused = upload(&mut bob, &group(3), "again");
    assert_eq!(refused, Err(ProtocolRefusal::AnotherCircle { round: 3 }));
    upload(&mut bob, &group(4), "next").unwrap();
}
