//! Tests secure aggregation with too many workers for a complete masking graph. Each worker masks with its
//! neighbours in a sparse graph, and a few helpers hold the shares.

use masks::{FederationSecret, KeyAnnouncement, MaskKey, WorkerSigningKey};
use proto::{
    event::RunEvent,
    secure,
    v1::{self, DeclineReason, coordinator_message::Body, worker_message::Body as WorkerBody},
};
use site::secure::SecureConfig;
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    scripted_worker::ScriptedWorker,
    stub_trainers::QuadraticTrainer,
};
use std::time::Duration;
use tokio::task::JoinHandle;

const WORKERS: usize = 70;
const IDLER: &str = "idler";

/// Joins every round but never uploads.
async fn idle(mut peer: ScriptedWorker) {
    while let Ok(message) = peer.next().await {
        match message {
            Body::Introduce(v1::Introduce { run }) => {
                let (mask_key, vouching_key) = (MaskKey::new([1; 32]), WorkerSigningKey::new(&[2; 32]));
                let introduction = KeyAnnouncement::new(&run, IDLER, &mask_key, &vouching_key);
                peer.send_message(WorkerBody::Introduction(secure::introduction_message(
                    &run,
                    &introduction,
                )))
                .await;
            }
            Body::Assignment(v1::Assignment { run, round, .. }) => {
                let reason = DeclineReason::Training.into();
                peer.send_message(WorkerBody::Decline(v1::Decline {
                    run,
                    round,
                    reason,
                    ..v1::Decline::default()
                }))
                .await;
            }
            _ => {}
        }
    }
}

/// Starts many workers, plus one that never uploads.
async fn crowd() -> (TestFederation, JoinHandle<()>) {
    let mut federation = TestFederation::start().await;
    for index in 0..WORKERS {
        let bowl = QuadraticTrainer { centre: index as f32, pause: Duration::ZERO };
        federation.add_with(&format!("w{index:02}"), TrainerKind::Bowl(bowl), |config| {
            config.secure =
                Some(SecureConfig { required: false, ..SecureConfig::new(FederationSecret([7; 32])) });
        });
    }
    let idler = tokio::spawn(idle(ScriptedWorker::join_masking(federation.coordinator.address, IDLER).await));
    federation.wait_for_workers(WORKERS + 1).await;
    (federation, idler)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_large_group_matches_the_unmasked_run_despite_a_dropout() {
    let (mut federation, idler) = crowd().await;
    let mut digests = Vec::new();
    for section in ["", "[secure]\n"] {
        let spec = format!(
            "name='c'\nrounds=1\nseed=3\n[model]\nkind='flat'\nparameters=20\n[data]\nname='digits'\n\
             [evaluation]\nevery=0\n{section}[cohort]\nmin_workers={}\n",
            WORKERS + 1
        );
        let run = federation.operator.submit(&spec).await;
        federation.operator.wait_until_finished(&run).await;
        let counted = federation.operator.metrics(&run).await[0].participants;
        assert_eq!(counted, WORKERS, "{section}");
        digests.push(federation.operator.digests(&run).await);
    }
    assert_eq!(digests[0], digests[1]);
    idler.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_large_group_sums_noise_shares_in_32_bits_despite_a_dropout() {
    let (mut federation, idler) = crowd().await;
    let spec = format!(
        "name='n'\nrounds=1\nmodel={{kind='flat',parameters=20}}\ndata={{name='digits'}}\nlocal={{steps=3,lr=0.1}}\n\
         evaluation={{every=0}}\ncohort={{min_workers={all},population={all},min_updates=60}}\nsecure={{bits=32}}\n\
         [privacy]\nunit='client'\nadjacency='replace_one'\nmechanism='skellam'\nclip_norm=0.7\ndelta=1e-5\n\
         noise_multiplier=1.5\nleast_shares=59\nsampling={{kind='everyone'}}\n",
        all = WORKERS + 1
    );
    let run = federation.operator.submit(&spec).await;
    let events = federation.operator.wait_until_finished(&run).await;
    // Leftover masks would make the sum's norm far larger than noise does, which would void the round.
    assert!(!events.iter().any(|event| matches!(event, RunEvent::RoundVoid { .. })), "{events:#?}");
    assert_eq!(federation.operator.metrics(&run).await[0].participants, WORKERS);
    idler.abort();
}
