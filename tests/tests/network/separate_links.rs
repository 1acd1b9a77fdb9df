//! Gives each site its own slow link, and cuts links during downloads, uploads and evaluations.

use crate::{
    links::Link,
    network::PORT,
    scenario::{
        COORDINATOR, OPERATOR, RELAY, connect, plain, start_coordinator, start_worker_on, worker_config,
    },
    workflows::start_relay,
};
use masks::FederationSecret;
use proto::event::{RoundMetrics, RunEvent};
use site::secure::SecureConfig;
use starling_tests::memory_dir;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// More than one chunk, so that uploads beyond the memory budget need files.
const PARAMETERS: u64 = 200_000;
const MODEL_BYTES: u64 = 4 * PARAMETERS;
const MASKED: &str = "[secure]\n";

/// The moment at which a link is cut.
#[derive(Debug, Clone, Copy)]
enum Moment {
    /// The site has received half of the first model.
    Download,
    /// The site has sent three quarters of a model.
    Upload,
    /// The first round is committed.
    Evaluation,
}

#[derive(Debug, Clone, Copy)]
struct Outage {
    site: usize,
    moment: Moment,
    duration: Duration,
}

#[derive(Debug, Clone, Default)]
struct Federation {
    megabits: Vec<f64>,
    is_relayed: bool,
    /// The end of the run file, after the keys of `[cohort]`.
    keys: String,
    is_evaluated: bool,
    outages: Vec<Outage>,
}

struct Report {
    metrics: Vec<RoundMetrics>,
    events: Vec<RunEvent>,
    /// The bytes that each site has sent.
    sent: Vec<u64>,
}

impl Federation {
    fn play(&self) -> Report {
        let dir = memory_dir();
        let mut sim = turmoil::Builder::new()
            .tick_duration(Duration::from_millis(10))
            .simulation_duration(Duration::from_mins(10))
            .min_message_latency(Duration::from_millis(10))
            .max_message_latency(Duration::from_millis(10))
            .tcp_capacity(1 << 16)
            .build();
        // One upload fits in memory, and one is aggregated at a time.
        let config = |name| coordinator::Config {
            data_dir: dir.path().join(name),
            uploads_in_flight: 1,
            upload_memory_mib: 0,
            ..coordinator::Config::default()
        };
        start_coordinator(&mut sim, config(COORDINATOR));
        let (upstream, prefix) =
            if self.is_relayed { (RELAY, format!("{RELAY}.")) } else { (COORDINATOR, String::new()) };
        if self.is_relayed {
            start_relay(&mut sim, config(RELAY));
        }
        let name = |site: usize| format!("{prefix}site-{site}");
        let links: Vec<Link> = self.megabits.iter().copied().map(Link::new).collect();
        for (site, link) in links.iter().enumerate() {
            let mut config = worker_config(dir.path(), &name(site), &format!("http://{upstream}:{PORT}"));
            config.secure =
                Some(SecureConfig { required: false, ..SecureConfig::new(FederationSecret([7; 32])) });
            start_worker_on(&mut sim, config, Arc::new(link.clone()));
        }
        let seen = Arc::<Mutex<(Vec<RunEvent>, Vec<RoundMetrics>)>>::default();
        let (shared, spec) = (Arc::clone(&seen), self.spec());
        sim.client(OPERATOR, async move {
            let mut operator = connect(&plain()).await?;
            let run = operator.submit(&spec).await;
            let record = |event: &RunEvent| {
                shared.lock().unwrap().0.push(event.clone());
                event.is_last()
            };
            assert!(operator.follow(&run, &mut Vec::new(), &record).await?);
            let metrics = operator.try_metrics(&run).await?;
            shared.lock().unwrap().1 = metrics;
            Ok(())
        });
        let (mut waiting, mut repairs) = (self.outages.clone(), Vec::new());
        while !sim.step().unwrap_or_else(|error| panic!("{error}: {:#?}", seen.lock().unwrap().0)) {
            let is_committed = |event: &RunEvent| matches!(event, RunEvent::RoundCommitted { .. });
            let is_due = |outage: &mut Outage| match (outage.moment, links[outage.site].bytes()) {
                (Moment::Download, [_, received]) => received > MODEL_BYTES / 2,
                (Moment::Upload, [sent, _]) => sent > MODEL_BYTES * 3 / 4,
                (Moment::Evaluation, _) => seen.lock().unwrap().0.iter().any(is_committed),
            };
            let now = sim.elapsed();
            for outage in waiting.extract_if(.., is_due) {
                sim.partition(name(outage.site), upstream);
                repairs.push((now + outage.duration, outage.site));
            }
            for (_, site) in repairs.extract_if(.., |(at, _)| *at <= now) {
                sim.repair(name(site), upstream);
            }
        }
        let (events, metrics) = std::mem::take(&mut *seen.lock().unwrap());
        assert!(waiting.is_empty(), "not played: {waiting:?}");
        assert!(matches!(events.last(), Some(RunEvent::Finished { .. })), "{events:#?}");
        Report { metrics, events, sent: links.iter().map(|link| link.bytes()[0]).collect() }
    }

    fn spec(&self) -> String {
        let Self { megabits, is_evaluated, keys, .. } = self;
        format!(
            "name='links'\nrounds=1\nmodel={{kind='flat',parameters={PARAMETERS}}}\ndata.name='digits'\n\
             evaluation={{central=false,federated={is_evaluated}}}\n[cohort]\nmin_workers={}\n{keys}",
            megabits.len()
        )
    }
}

/// Returns the seconds that this many models take on a link.
fn transfer_seconds(models: u64, megabits: f64) -> f64 {
    (8 * models * MODEL_BYTES) as f64 / (megabits * 1e6)
}

#[test]
#[ignore = "slow: runs a federation"]
fn a_round_takes_one_download_and_one_upload() {
    // A masked upload has 8 bytes per parameter.
    for (sites, is_relayed, keys, models) in
        [(32, false, "", 2), (6, false, MASKED, 3), (6, true, "", 2), (6, true, MASKED, 3)]
    {
        let federation =
            Federation { megabits: vec![1.0; sites], is_relayed, keys: keys.into(), ..Federation::default() };
        let round = federation.play().metrics.remove(0);
        let ratio = round.seconds / transfer_seconds(models, 1.0);
        println!("{sites} sites, relayed: {is_relayed}, {keys:?}: {ratio:.3}");
        assert!(round.participants == sites && (0.95..1.15).contains(&ratio), "{ratio}: {federation:?}");
    }
}

#[test]
#[ignore = "slow: runs a federation"]
fn sites_that_vanish_while_uploading_delay_nobody() {
    let vanish = |site| Outage { site, moment: Moment::Upload, duration: Duration::from_hours(1) };
    let federation = Federation {
        megabits: vec![4.0, 4.0, 1.0, 1.0],
        keys: "min_updates=2\nrejoin_s=1\n".into(),
        outages: vec![vanish(0), vanish(1)],
        ..Federation::default()
    };
    let round = federation.play().metrics.remove(0);
    assert!(round.participants == 2 && round.seconds < 1.15 * transfer_seconds(2, 1.0), "{round:?}");
}

#[test]
#[ignore = "slow: runs a federation"]
fn a_site_stays_connected_although_one_chunk_takes_longer_than_the_stall_timeout() {
    let report = Federation { megabits: vec![0.08], ..Federation::default() }.play();
    let is_lost = |event: &RunEvent| matches!(event, RunEvent::WorkerLost { .. });
    assert!(!report.events.iter().any(is_lost), "{:#?}", report.events);
    assert!(report.metrics[0].seconds < 1.15 * transfer_seconds(2, 0.08), "{:?}", report.metrics);
}

#[test]
#[ignore = "slow: runs a federation"]
fn outages_change_neither_models_nor_scores_and_uploads_resume() {
    let outages = [Moment::Download, Moment::Upload, Moment::Evaluation].into_iter().enumerate();
    let outages: Vec<Outage> =
        outages.map(|(site, moment)| Outage { site, moment, duration: Duration::from_secs(6) }).collect();
    for (is_relayed, keys) in [(false, ""), (false, MASKED), (true, ""), (true, MASKED)] {
        let steady = Federation {
            megabits: vec![2.0, 1.0, 4.0, 20.0],
            is_relayed,
            keys: format!("min_updates=4\nrejoin_s=60\n{keys}"),
            is_evaluated: true,
            outages: Vec::new(),
        };
        let broken = Federation { outages: outages.clone(), ..steady.clone() };
        let [steady, found] = [&steady, &broken].map(Federation::play);
        let result = |report: &Report| (report.metrics[0].model_digest, report.metrics[0].federated_loss);
        assert!(result(&steady).1.is_some());
        assert_eq!(result(&found), result(&steady), "{broken:?}");
        assert!(found.metrics[0].seconds > steady.metrics[0].seconds + 5.0, "the outages had no effect");
        // Two whole chunks had arrived, and are not sent again.
        if is_relayed && keys.is_empty() {
            // The coordinator sees only sums. The site's count includes what it sent into the cut link.
            let repeated = found.sent[1].saturating_sub(steady.sent[1]);
            assert!(repeated < MODEL_BYTES / 2, "{repeated} bytes were sent again: {broken:?}");
        } else {
            assert_eq!(found.metrics[0].bytes_up, steady.metrics[0].bytes_up, "{broken:?}");
        }
    }
}
