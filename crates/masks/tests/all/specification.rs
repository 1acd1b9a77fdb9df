//! Checks the labels, sizes, failure probabilities and test vectors in
//! `docs/concepts/secure-aggregation.md` against this crate.

use crate::common::{owner, receipt, reveal, vote};
use masks::{
    Digest, FederationSecret, Fingerprint, GroupSizes, KeyAnnouncement, MaskKey, MaskingGroup, Participant,
    RoundParameters, ShareRequest, UploadMasking, UploadSecret, UploadTrailer, WordWidth, WorkerKeys,
    WorkerSigningKey, bundle,
    participant::{ParticipantAction, ParticipantEvent, ParticipantRecord},
    unmask,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

const PAGE: &str = include_str!("../../../../docs/concepts/secure-aggregation.md");
const RUN: &str = "demo-1";
const ROUND: u64 = 7;
/// Members of the group of four that upload.
const SURVIVORS: [usize; 3] = [0, 1, 3];

/// Returns the text between `heading` and the next heading.
fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("# {heading}\n")).unwrap_or_else(|| panic!("no `{heading}`"));
    rest.split("\n#").next().unwrap()
}

/// Returns the cells of each table row in a section, without the header rows.
fn rows(heading: &str) -> Vec<Vec<&'static str>> {
    let table = section(heading).lines().filter(|line| line.starts_with('|')).skip(2);
    table.map(|line| line.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// Returns the labels that the crate's source passes to a hash or a signature.
fn labels_in_source() -> BTreeSet<String> {
    let mut labels = BTreeSet::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
        let source = fs::read_to_string(entry.unwrap().path()).unwrap();
        for line in source.split("#[cfg(test)]").next().unwrap().lines() {
            let literals = line.split('"').skip(1).step_by(2);
            if line.contains("write_key(") {
                labels.extend(literals.map(|kind| format!("text of a {kind}")));
            } else if ["derive(\"", "keyed", "signed(", "ranked(", ".open("]
                .iter()
                .any(|call| line.contains(call))
            {
                labels.extend(literals.map(str::to_owned));
            }
        }
    }
    labels
}

#[test]
fn the_page_lists_exactly_the_labels_of_the_source() {
    let listed: BTreeSet<String> = rows("Labels").iter().map(|row| row[0].trim_matches('`').into()).collect();
    assert_eq!(listed, labels_in_source());
}

#[test]
fn the_page_has_the_sizes_of_complete_groups() {
    let table = rows("Groups of up to 64");
    assert!(table.len() > 5);
    for row in table {
        let members = row[0].parse().unwrap();
        let sizes = GroupSizes::for_members(members).unwrap();
        let found =
            [sizes.colluding, sizes.threshold(), sizes.min_set_size(members), members - sizes.threshold()];
        assert_eq!(row[1..], found.map(|number| number.to_string()), "{members} members");
    }
}

/// Returns the probability of at least `least` colluders among `drawn` members, when a tenth of all members
/// collude.
fn tail(ln_factorial: &[f64], members: usize, drawn: usize, least: usize) -> f64 {
    let ln_choose = |n: usize, k: usize| ln_factorial[n] - ln_factorial[k] - ln_factorial[n - k];
    let colluders = members / 10;
    let term = |hits: usize| {
        let ways = ln_choose(colluders, hits) + ln_choose(members - colluders, drawn - hits);
        (ways - ln_choose(members, drawn)).exp()
    };
    (least..=drawn.min(colluders)).map(term).sum()
}

#[test]
fn the_page_has_the_sizes_and_failure_probabilities_of_every_sparse_group() {
    let mut ln_factorial = vec![0.0];
    for n in 1..=10_000_u32 {
        ln_factorial.push(ln_factorial.last().unwrap() + f64::from(n).ln());
    }
    let mut next = 65;
    for row in rows("Groups of more than 64") {
        let last: usize = row[0].strip_prefix(&format!("{next} to ")).unwrap().parse().unwrap();
        let sizes = GroupSizes::for_members(last).unwrap();
        let GroupSizes { degree, helpers, colluding } = sizes;
        assert_eq!(
            row[1..5],
            [degree, helpers, sizes.threshold(), colluding].map(|number| number.to_string())
        );
        let mut worst = [0.0_f64; 2];
        for members in next..=last {
            assert_eq!(GroupSizes::for_members(members), Some(sizes));
            let in_gap = (3 * degree).div_ceil(4) - degree / 2;
            worst[0] = worst[0].max(members as f64 * tail(&ln_factorial, members, degree / 2, in_gap));
            worst[1] = worst[1].max(tail(&ln_factorial, members, helpers, colluding + 1));
        }
        assert!(worst.iter().all(|probability| probability.log2() <= -60.0), "{row:?}: {worst:?}");
        let rounded_up =
            |p: f64| if p > 0.0 { format!("2^{:.1}", (p.log2() * 10.0).ceil() / 10.0) } else { "0".into() };
        assert_eq!(row[5..], worst.map(rounded_up));
        next = last + 1;
    }
    assert_eq!(GroupSizes::for_members(next), None);
}

/// Named values, as the page prints them.
#[derive(Default)]
struct Vectors(BTreeMap<String, String>);

impl Vectors {
    /// Reads lines `name = value`. An indented line continues the value before it.
    fn from_page() -> Self {
        let blocks = PAGE.split("```vectors\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        let text = blocks.collect::<String>().replace("\n  ", "");
        let entry =
            |line: &str| line.split_once(" =").map(|(name, value)| (name.into(), value.trim().into()));
        Self(text.lines().map(|line| entry(line).unwrap()).collect())
    }

    fn bytes(&mut self, name: &str, bytes: impl AsRef<[u8]>) {
        let digits: Vec<String> = bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        self.0.insert(name.into(), digits.concat());
    }

    fn numbers(&mut self, name: &str, numbers: &[impl ToString]) {
        self.0.insert(name.into(), numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
    }

    /// Copies an encoded update from the page. A test in the `spec` crate checks the encoding.
    fn input(&mut self, name: &str) -> Vec<i64> {
        let text = Self::from_page().0.remove(name).unwrap();
        let words = text.split(' ').map(|word| word.parse().unwrap()).collect();
        self.0.insert(name.into(), text);
        words
    }
}

fn identity(index: usize) -> WorkerKeys {
    WorkerKeys {
        name: format!("w{index:02}"),
        mask_key: MaskKey::new([index as u8 + 1; 32]),
        vouching_key: WorkerSigningKey::new(&[index as u8 + 101; 32]),
        federation: FederationSecret([255; 32]),
    }
}

fn upload_secret(index: usize) -> Digest {
    [index as u8 + 201; 32]
}

fn group(members: usize, width: WordWidth) -> MaskingGroup {
    let task = masks::task_digest("{}", 0.5, None, &BTreeMap::from([("w", (2, [170; 32]))]));
    let terms = RoundParameters { run: RUN.into(), round: ROUND, task, width, length: 5, min_updates: 3 };
    let introduce = |own: WorkerKeys| KeyAnnouncement::new(RUN, &own.name, &own.mask_key, &own.vouching_key);
    MaskingGroup::new(terms, (0..members).map(identity).map(introduce).collect()).unwrap()
}

fn upload(group: &MaskingGroup, index: usize) -> (Participant, UploadMasking) {
    let mut worker = Participant::new(identity(index), owner(), ParticipantRecord::default());
    worker.handle(ParticipantEvent::Members(Box::new(group.clone())));
    let secret = UploadSecret(upload_secret(index));
    match worker.handle(ParticipantEvent::Trained { round: ROUND, task: group.terms().task, secret }).pop() {
        Some(ParticipantAction::Upload { masked, .. }) => (worker, *masked),
        other => panic!("{other:?}"),
    }
}

fn prf(key: &Digest, label: &str, message: &[u8]) -> Digest {
    blake3::keyed_hash(key, &[label.as_bytes(), &[0], message].concat()).into()
}

fn add_keys(vectors: &mut Vectors, group: &MaskingGroup) {
    let first = identity(0);
    let introduction = &group.members()[0];
    vectors.bytes("A[0]", introduction.mask_key);
    vectors.bytes("V[0]", introduction.vouching_key);
    vectors.bytes("intro[0]", &introduction.signature);
    vectors.bytes("task", group.terms().task);
    vectors.bytes("gid", group.id());
    let pair = first.mask_key.pair(&group.members()[1].mask_key, &first.federation).unwrap();
    vectors.bytes("K[0,1]", pair);
    // The crate does not expose seeds, so derive them here and compare their tags with the crate's.
    let tags = receipt(group, &upload(group, 0).1).tags;
    let seeds =
        [("b[0]", prf(&upload_secret(0), "own", group.id())), ("s[0,1]", prf(&pair, "mask", group.id()))];
    for ((name, seed), tag) in seeds.into_iter().zip(tags) {
        assert_eq!(prf(&seed, "tag", &[])[..16], tag, "{name}");
        vectors.bytes(name, seed);
        vectors.bytes(&format!("tag({name})"), tag);
    }
    vectors.0.insert("secret text".into(), first.federation.text());
    vectors.0.insert("secret fingerprint".into(), first.federation.fingerprint());
    vectors.0.insert("fingerprint[0]".into(), Fingerprint(introduction.vouching_key).to_string());
}

fn add_round(vectors: &mut Vectors, group: &MaskingGroup) {
    let mut workers = BTreeMap::new();
    let mut uploads = BTreeMap::new();
    let mut sum = [0_i64; 5];
    for index in SURVIVORS {
        let (worker, masked) = upload(group, index);
        let mut words = vectors.input(&format!("x[{index}]"));
        masked.masks.apply(0, &mut words);
        sum.iter_mut().zip(&words).for_each(|(sum, word)| *sum = sum.wrapping_add(*word));
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let digest = blake3::hash(&[bytes.as_slice(), &masked.sealed].concat());
        vectors.bytes(&format!("digest[{index}]"), digest.as_bytes());
        if index == 0 {
            vectors.bytes("y[0]", bytes);
        }
        workers.insert(index, worker);
        uploads.insert(index, masked);
    }
    let receipts: BTreeMap<_, _> =
        uploads.iter().map(|(index, sent)| (*index, receipt(group, sent))).collect();
    let salts: BTreeMap<_, _> = receipts.iter().map(|(index, receipt)| (*index, receipt.salt)).collect();
    let parts = uploads
        .iter()
        .map(|(index, sent)| (*index, UploadTrailer::read(group, &sent.sealed).unwrap()))
        .collect();
    vectors.bytes("salt[0]", salts[&0]);
    vectors.bytes("C1[0,1]", &bundle(group, 1, &parts)[16..64]);
    vectors.bytes("sid", group.survivor_set_id(&salts));
    let votes: BTreeMap<_, _> =
        workers.iter_mut().map(|(helper, worker)| (*helper, vote(worker, ROUND, &salts).unwrap())).collect();
    vectors.bytes("vote[0]", &votes[&0]);
    let mut shares = BTreeMap::new();
    for (helper, worker) in &mut workers {
        let opening = ShareRequest {
            set: SURVIVORS.into(),
            votes: votes.clone(),
            sealed: bundle(group, *helper, &parts),
        };
        shares.insert(*helper, reveal(worker, ROUND, opening).unwrap());
    }
    vectors.bytes("shares[1]", &shares[&1]);
    unmask(group, &receipts, &shares).unwrap().masks.apply(0, &mut sum);
    vectors.numbers("sum", &sum);
}

fn add_variants(vectors: &mut Vectors) {
    let narrow = group(4, WordWidth::Bits32);
    vectors.bytes("gid32", narrow.id());
    for index in SURVIVORS {
        let mut words: Vec<i32> =
            vectors.input(&format!("x32[{index}]")).iter().map(|word| *word as i32).collect();
        upload(&narrow, index).1.masks.apply(0, &mut words);
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        vectors.bytes(&format!("y32[{index}]"), bytes);
    }
    let sparse = group(65, WordWidth::Bits64);
    vectors.bytes("gid65", sparse.id());
    vectors.numbers("helpers65", sparse.helper_indices());
    vectors.numbers("N65[0]", &sparse.neighbours(0));
    vectors.bytes("trailer65[0]", blake3::hash(&upload(&sparse, 0).1.sealed).as_bytes());
}

#[test]
fn the_page_has_the_vectors_that_the_crate_computes() {
    let mut computed = Vectors::default();
    let group = group(4, WordWidth::Bits64);
    add_keys(&mut computed, &group);
    add_round(&mut computed, &group);
    add_variants(&mut computed);
    let page = Vectors::from_page();
    let differing = computed.0.iter().filter(|(name, value)| page.0.get(*name) != Some(value));
    let differing: Vec<String> = differing.map(|(name, value)| format!("{name} = {value}")).collect();
    assert!(differing.is_empty(), "the page must have:\n{}", differing.join("\n"));
    assert!(page.0.keys().eq(computed.0.keys()), "the page has a vector that is not checked");
}
