//! Costs of secure aggregation: simulated workers that mask, vote and give shares by the code of real ones, and the
//! coordinator's sum of their updates, on one thread of this process. Beside it the same updates without masks.

use super::round::Size;
use crate::{
    exit::{Code, Failure},
    output, process, table,
};
use algorithms::{
    Vectors,
    fold::{Accumulator, Fold, Scale, UploadFacts, Weighting, accumulators_of, drain_into},
    ring::{self, Bounds, Integers, Ring},
};
use coordinator::MaskedUploads;
use masks::{
    Circle, Closing, FederationSecret, Identity, Introduction, MaskKey, Masks, Opening, Participant, Sign,
    Terms, UploadSecret, VouchingKey, Width, Word, bundle,
    closing::{Action as Step, Event as News},
    participant::{Action, Event, Owner, Record},
};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hint::black_box,
};

const RUN: &str = "bench";
/// Magnitude that no element of the updates has.
const LARGEST: f64 = 0.0625;
const FOLDS: [Fold; 1] =
    [Fold { into: "delta", from: "delta", weighting: Weighting::Examples, scale: Scale::One }];

/// Measures a round of secure aggregation: its workers, the helpers among them and the coordinator.
///
/// No network and no disk. Seconds are processor time of one core. JSON: one object a line for each share of lost workers,
/// with workers, parameters, lost (workers that never upload), client_seconds (of one worker, to mask its update),
/// helper_seconds (of one that helps to take the masks off), coordinator_seconds, client_bytes (that a worker uploads),
/// helper_bytes (that a helper gets and sends), peak_bytes (of this process, which holds one update at a time), bits, and
/// plain_client_seconds, plain_coordinator_seconds, plain_client_bytes, plain_peak_bytes without masks.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Workers in the round
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(3..=4096))]
    workers: u16,
    /// Scalars of the model; k, M and G are thousands, millions and milliards
    #[arg(long, value_name = "P", default_value = "1M")]
    parameters: Size,
    /// Bits of the integers that are summed up, as `secure.bits` in a run file
    #[arg(long, value_name = "BITS", default_value = "64")]
    bits: Bits,
    /// Shares of the workers that are lost, in percent
    #[arg(long, value_name = "PERCENT,…", value_delimiter = ',', default_values = ["0", "10"],
          value_parser = clap::value_parser!(u8).range(0..=50))]
    lost: Vec<u8>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Bits {
    #[value(name = "32")]
    Narrow,
    #[value(name = "64")]
    Wide,
}

/// Measures all and prints.
pub(crate) fn measure(args: &Args) -> Result<(), Failure> {
    let size = args.parameters.get();
    // An update with its integers, and their sum, of which the means are made.
    let needed = size * (4 + 8 + 8);
    if process::available_memory().is_some_and(|free| needed > free / 10 * 9) {
        let message = format!("{size} parameters need about {}: choose fewer", table::bytes(needed));
        return Err(Failure::new(Code::Failed, message));
    }
    let pool = rayon::ThreadPoolBuilder::new().num_threads(1).build().map_err(Failure::internal)?;
    let mut rows = Vec::new();
    for lost in &args.lost {
        let found = pool.install(|| one(args, *lost))?;
        if args.json {
            output::line(&found)?;
        }
        rows.push(row(&found));
    }
    if args.json {
        return Ok(());
    }
    let head = ["lost", "", "s a worker", "s a helper", "s coordinator", "sent by a worker", "peak memory"];
    output::line(table::table(&head, &rows.concat()))
}

fn row(found: &Value) -> [Vec<String>; 2] {
    let seconds = |key: &str| found[key].as_f64().map_or_else(String::new, |seconds| format!("{seconds:.3}"));
    let bytes = |key: &str| table::bytes(found[key].as_u64().unwrap_or_default());
    let line = |lost: String, what: &str, prefix: &str| {
        let key = |name: &str| format!("{prefix}{name}");
        let times =
            ["client_seconds", "helper_seconds", "coordinator_seconds"].map(|name| seconds(&key(name)));
        let sizes = ["client_bytes", "peak_bytes"].map(|name| bytes(&key(name)));
        [vec![lost, what.to_owned()], times.to_vec(), sizes.to_vec()].concat()
    };
    [line(found["lost"].to_string(), "masked", ""), line(String::new(), "plain", "plain_")]
}

fn one(args: &Args, lost: u8) -> Result<Value, Failure> {
    let workers = usize::from(args.workers);
    let lost = (workers * usize::from(lost)).div_ceil(100);
    let round = Round::new(workers, lost, args.parameters.get() as usize, args.bits)?;
    let (plain, seen) = measured(|| Ok(round.plain()))?;
    let expected = match args.bits {
        Bits::Narrow => round.narrow_mean()?,
        Bits::Wide => seen,
    };
    let (masked, found) = measured(|| round.masked())?;
    if found != expected {
        return Err(Failure::internal("the mean of masked updates differs from that of the same updates"));
    }
    Ok(json!({
        "workers": workers, "parameters": args.parameters.get(), "lost": lost,
        "bits": if matches!(args.bits, Bits::Narrow) { 32 } else { 64 },
        "client_seconds": masked.client, "helper_seconds": masked.helper,
        "coordinator_seconds": masked.coordinator, "client_bytes": masked.client_bytes,
        "helper_bytes": masked.helper_bytes, "peak_bytes": masked.peak,
        "plain_client_seconds": plain.client, "plain_coordinator_seconds": plain.coordinator,
        "plain_client_bytes": plain.client_bytes, "plain_peak_bytes": plain.peak,
    }))
}

/// Costs of a round: seconds and bytes of one worker and of one helper.
#[derive(Debug, Default)]
struct Cost {
    client: f64,
    helper: f64,
    coordinator: f64,
    client_bytes: usize,
    helper_bytes: usize,
    peak: Option<u64>,
}

/// Digest of the mean that a round has.
type Mean = blake3::Hash;

fn measured(round: impl FnOnce() -> Result<(Cost, Mean), Failure>) -> Result<(Cost, Mean), Failure> {
    process::forget_peak();
    let (cost, sum) = round()?;
    Ok((Cost { peak: process::peak_memory(std::process::id()), ..cost }, sum))
}

/// Adds the processor seconds of some work to those of whoever does it.
fn timed<T>(spent: &mut f64, work: impl FnOnce() -> T) -> T {
    let now = || {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
    };
    let began = now();
    let done = work();
    *spent += now() - began;
    done
}

/// A round and its workers, of which some never upload.
struct Round {
    circle: Circle,
    /// Seconds in which a worker checks who else is in the round.
    checking: f64,
    present: Vec<usize>,
    shapes: [(&'static str, usize); 1],
    ring: Ring,
    /// Update of each worker; their numbers of examples differ.
    update: Vec<f32>,
}

impl Round {
    fn new(workers: usize, lost: usize, size: usize, bits: Bits) -> Result<Self, Failure> {
        let weight = facts(workers).examples;
        let (width, ring) = match bits {
            Bits::Narrow => {
                (Width::Bits32, Ring::Narrow(Bounds { members: workers, range: LARGEST, weight }))
            }
            Bits::Wide => (Width::Bits64, Ring::Wide),
        };
        let shapes = [("delta", size)];
        let terms = Terms {
            run: RUN.to_owned(),
            round: 0,
            task: [0; 32],
            width,
            length: ring::length(&FOLDS, &shapes) as u64,
            min_updates: 2,
        };
        let introduce = |index: usize| {
            let Identity { name, mask_key, vouching_key, .. } = identity(index);
            Introduction::new(RUN, &name, &mask_key, &vouching_key)
        };
        let members = (0..workers).map(introduce).collect();
        let mut checking = 0.0;
        let circle = timed(&mut checking, || Circle::new(terms, members)).map_err(Failure::internal)?;
        let silent: BTreeSet<usize> = (0..lost).map(|at| at * workers / lost).collect();
        let present = (0..workers).filter(|index| !silent.contains(index)).collect();
        let update = (0..size).map(|at| (at % 1_013) as f32 * 1e-4 - 0.05).collect();
        Ok(Self { circle, checking, present, shapes, ring, update })
    }

    /// The updates as everybody sees them.
    fn plain(&self) -> (Cost, Mean) {
        let mut cost = Cost { client_bytes: size_of_val(&self.update[..]), ..Cost::default() };
        let mut accumulators = accumulators_of(FOLDS.to_vec(), &self.shapes);
        timed(&mut cost.client, || black_box(blake3::hash(bytemuck::cast_slice(&self.update))));
        for index in &self.present {
            timed(&mut cost.coordinator, || {
                coordinator::fold(&mut accumulators, &self.shapes, &self.update, &facts(*index));
            });
        }
        (cost, digest_by_parts(&mut accumulators[0]))
    }

    /// Mean of the same updates in 32 bits, whose integers are coarser.
    fn narrow_mean(&self) -> Result<Mean, Failure> {
        let mut sum = vec![0_i32; ring::length(&FOLDS, &self.shapes)];
        for index in &self.present {
            i32::combine(&mut sum, self.integers(*index)?.as_ref(), Sign::Plus);
        }
        let decoded = self.ring.decode(&FOLDS, &self.shapes, Integers::Narrow(sum), self.present.len());
        Ok(digest(&decoded.map_err(Failure::internal)?.0))
    }

    fn integers(&self, index: usize) -> Result<Integers, Failure> {
        let words = self.ring.encode(&FOLDS, &self.shapes, &self.update, &facts(index), Some(0.5));
        words.map_err(Failure::internal)
    }

    /// Masks the updates, and takes the masks off their sum.
    fn masked(mut self) -> Result<(Cost, Mean), Failure> {
        let mut cost = Cost::default();
        let mut uploads = MaskedUploads::default();
        let mut records = BTreeMap::new();
        for index in &self.present {
            let (words, sealed, record) = timed(&mut cost.client, || self.upload(*index))?;
            let integers: &[u8] = words.as_ref();
            cost.client_bytes = integers.len() + sealed.len();
            records.insert(*index, record);
            let name = self.circle.name(*index);
            let added = timed(&mut cost.coordinator, || match words {
                Integers::Narrow(words) => uploads.add_parts(&self.circle, name, words, &sealed),
                Integers::Wide(words) => uploads.add_parts(&self.circle, name, words, &sealed),
            });
            added.map_err(Failure::internal)?;
        }
        cost.client = cost.client / self.present.len() as f64 + self.checking;
        // Workers hold the update, and the coordinator does not.
        self.update = Vec::new();
        let masks = self.open(&uploads, records, &mut cost)?;
        let decoded = timed(&mut cost.coordinator, || {
            let mut sum = uploads.into_sum();
            coordinator::unmask(&mut sum, &masks);
            self.ring.decode(&FOLDS, &self.shapes, sum, self.present.len())
        });
        Ok((cost, digest(&decoded.map_err(Failure::internal)?.0)))
    }

    /// Upload of a worker: masked integers, the bytes behind them, and what it remembers of it.
    fn upload(&self, index: usize) -> Result<(Integers, Vec<u8>, Record), Failure> {
        let mut words = self.integers(index)?;
        // By that it knows the update after a restart.
        black_box(blake3::hash(words.as_ref()));
        let mut worker = self.participant(index, Record::default());
        let secret = UploadSecret(key(index, 3));
        let masked = match worker.handle(Event::Trained { round: 0, task: [0; 32], secret }).pop() {
            Some(Action::Upload { masked, .. }) => *masked,
            other => return Err(Failure::internal(format!("a worker does not upload: {other:?}"))),
        };
        match &mut words {
            Integers::Narrow(words) => masked.masks.apply(0, words),
            Integers::Wide(words) => masked.masks.apply(0, words),
        }
        black_box(blake3::Hasher::new().update(words.as_ref()).update(&masked.sealed).finalize());
        Ok((words, masked.sealed, worker.record().clone()))
    }

    /// A worker that has accepted the circle, as it is after each restart.
    fn participant(&self, index: usize, record: Record) -> Participant {
        let owner = Owner { least: 3, keys: BTreeMap::new(), is_closed: false };
        let mut worker = Participant::new(identity(index), owner, record);
        worker.handle(Event::Members(Box::new(self.circle.clone())));
        worker
    }

    /// Lets the helpers that are there vote for the set and give their shares; gives the masks that are left on the sum.
    fn open(
        &self,
        uploads: &MaskedUploads,
        mut records: BTreeMap<usize, Record>,
        cost: &mut Cost,
    ) -> Result<Masks, Failure> {
        let salts = uploads.salts();
        let parts = uploads.parts(&self.circle);
        let begin = || Closing::new(self.circle.clone(), uploads.receipts().clone()).map_err(too_few);
        let closing = timed(&mut cost.coordinator, || {
            let misfit = uploads.misfit(&self.circle);
            misfit.map_or_else(begin, |misfit| Err(Failure::internal(misfit.reason)))
        });
        let mut closing = closing?;
        let helping = self.circle.helping();
        let there = (0..helping.len()).filter(|helper| records.contains_key(&helping[*helper]));
        let mut steps: VecDeque<Step> =
            there.clone().flat_map(|helper| closing.handle(News::Joined(helper))).collect();
        let helpers = there.count();
        let mut helped = 0.0;
        while let Some(step) = steps.pop_front() {
            let (helper, event) = match step {
                Step::AskVote(helper) => (helper, Event::Close { round: 0, salts: salts.clone() }),
                Step::AskShares { helper, votes } => {
                    let sealed = timed(&mut cost.coordinator, || bundle(&self.circle, helper, &parts));
                    cost.helper_bytes = sealed.len();
                    let set = salts.keys().copied().collect();
                    (helper, Event::Open { round: 0, opening: Opening { set, votes, sealed } })
                }
                Step::Unmask(masks) => {
                    cost.helper = helped / helpers as f64;
                    return Ok(masks);
                }
                other => return Err(Failure::internal(format!("the masks stay on the sum: {other:?}"))),
            };
            let record = records.entry(helping[helper]).or_default();
            let answer = timed(&mut helped, || {
                let mut worker = self.participant(helping[helper], record.clone());
                let answer = worker.handle(event).pop();
                *record = worker.record().clone();
                answer
            });
            let news = match answer {
                Some(Action::Vote { signature, .. }) => News::Voted { helper, signature },
                Some(Action::Reveal { shares, .. }) => {
                    cost.helper_bytes += shares.len();
                    News::Revealed { helper, shares }
                }
                other => return Err(Failure::internal(format!("a helper does not help: {other:?}"))),
            };
            steps.extend(timed(&mut cost.coordinator, || closing.handle(news)));
        }
        Err(too_few("they cannot take the masks off"))
    }
}

fn too_few(why: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Failed, format!("too few workers are left, choose a smaller `--lost`: {why}"))
}

fn key(index: usize, purpose: u8) -> [u8; 32] {
    let mut key = [purpose; 32];
    // Curves ignore the first bits.
    key[8..16].copy_from_slice(&(index as u64).to_le_bytes());
    key
}

fn identity(index: usize) -> Identity {
    Identity {
        name: format!("w{index:04}"),
        mask_key: MaskKey::new(key(index, 1)),
        vouching_key: VouchingKey::new(&key(index, 2)),
        federation: FederationSecret([9; 32]),
    }
}

fn facts(index: usize) -> UploadFacts {
    UploadFacts { examples: 100 + index as u64, steps: 1, lr: 0.1 }
}

fn digest(means: &Vectors) -> Mean {
    blake3::hash(bytemuck::cast_slice(&means[FOLDS[0].into]))
}

/// The same of a sum, whose mean is never in memory as a whole: a coordinator moves its model so.
fn digest_by_parts(accumulator: &mut Accumulator) -> Mean {
    let mut hasher = blake3::Hasher::new();
    let (sum, unit) = accumulator.drain().unwrap_or_default();
    for sum in sum.chunks_mut(1 << 16) {
        let mut mean = vec![0.0; sum.len()];
        drain_into(&mut mean, sum, unit);
        hasher.update(bytemuck::cast_slice(&mean));
    }
    hasher.finalize()
}
