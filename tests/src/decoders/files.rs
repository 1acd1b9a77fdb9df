//! Fuzz targets for file decoders: identities, client state and datasets.

use super::InputReader;
use crate::memory_dir;
use algorithms::Vectors;
use data::{
    DataSource, Dataset, FolderKey, ParsedTable, Split, TableOptions, TableSource, TextKey, TrainTestSplit,
    formats::{cifar_binary::CifarBinary, idx::IdxSource, parquet::ParquetSource},
};
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use proto::digest::Digest;
use site::client_state::{ClientStateStore, PendingUpload, UpdateMetadata};
use spec::{
    DataSpec, PartitionSpec,
    names::{RunId, WorkerName},
    schema::{Schema, SiteDescription, negotiate_schema},
};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

fn put(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("a file lies in a folder")).expect("the folder is ours");
    fs::write(path, bytes).expect("the folder is ours");
}

/// Loads the train and test splits, and checks that any split that loads is usable.
fn load(source: &DataSource, sequence: usize) -> bool {
    let mut accepted = false;
    for split in [Split::Train, Split::Test] {
        if let Ok(data) = source.load(split, sequence) {
            assert!(!data.is_empty(), "an empty data set is an error");
            assert_eq!(data.batch(&[0, data.len() - 1], None).size, 2);
            accepted = true;
        }
    }
    let _ = source.info(sequence);
    accepted
}

/// Fuzzes the identity and certificate authority file formats.
pub(super) fn bundle(data: &[u8]) -> bool {
    let dir = memory_dir();
    let file = dir.path().join("identity.pem");
    put(&file, data);
    // A key file that other users can read is rejected before it is parsed.
    fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("the folder is ours");
    let mut accepted = false;
    if let Ok(Some(bundle)) = IdentityBundle::load(&file) {
        accepted = true;
        bundle.save(&file).expect("the folder is ours");
        let again = IdentityBundle::load(&file).expect("it was just written").expect("it is there");
        assert_eq!(again.identity(), bundle.identity());
    }
    let authority = CertificateAuthority::load(&file);
    if let Ok(authority) = &authority {
        assert_eq!(authority.certificate_pem().matches("BEGIN").count(), 1);
    }
    accepted || authority.is_ok()
}

const WORKER: &str = "w";
const RUN: &str = "fuzz-1";

/// Fuzzes the client state file. The checksum is corrected unless the first byte is odd.
pub(super) fn state(data: &[u8]) -> bool {
    let (run, worker): (RunId, WorkerName) = (name(RUN), name(WORKER));
    let Some((first, content)) = data.split_first() else { return false };
    let mut bytes = content.to_vec();
    if first & 1 == 0 {
        bytes.truncate(content.len().saturating_sub(32));
        let digest = Digest::hash(&bytes);
        bytes.extend_from_slice(&digest.0);
    }
    let dir = memory_dir();
    let file = dir.path().join(format!("runs/{RUN}.state"));
    put(&file, &bytes);
    let mut states = ClientStateStore::open(dir.path(), &worker).expect("the folder is ours");
    match states.get(&run, "scaffold", true).map(|durable| durable.clone()) {
        Ok(read) => {
            states.save(&run).expect("the folder is ours");
            drop(states);
            let mut again = ClientStateStore::open(dir.path(), &worker).expect("the folder is ours");
            let again = again.get(&run, "scaffold", true).expect("it was just written");
            // Compare the debug output, because elements may be NaN.
            assert_eq!(format!("{again:?}"), format!("{read:?}"));
            true
        }
        Err(error) => {
            assert!(error.to_string().contains(RUN), "{error}");
            assert_eq!(
                fs::read(&file).expect("it stays"),
                bytes,
                "a file that cannot be read stays as it is"
            );
            false
        }
    }
}

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a valid name")
}

/// Fuzzes MNIST's IDX format. The input is split into an images file and a labels file.
pub(super) fn idx(data: &[u8]) -> bool {
    let mut input = InputReader(data);
    let how = input.byte();
    let cut = usize::from(u16::from_le_bytes(input.array()));
    let (images, labels) = input.0.split_at(cut.min(input.0.len()));
    let ending = if how & 1 == 1 { ".gz" } else { "" };
    let dir = memory_dir();
    for split in ["train", "t10k"] {
        put(&dir.path().join(format!("{split}-images-idx3-ubyte{ending}")), images);
        put(&dir.path().join(format!("{split}-labels-idx1-ubyte{ending}")), labels);
    }
    load(&DataSource::Idx(IdxSource { path: dir.path().into(), ..IdxSource::default() }), 1)
}

/// Fuzzes CIFAR's binary format.
pub(super) fn cifar(data: &[u8]) -> bool {
    let Some((how, data)) = data.split_first() else { return false };
    let (files, classes): (&[&str], _) = match how & 3 {
        0 => (&["train.bin", "test.bin"], 100),
        _ => (
            &[
                "data_batch_1.bin",
                "data_batch_2.bin",
                "data_batch_3.bin",
                "data_batch_4.bin",
                "data_batch_5.bin",
                "test_batch.bin",
            ],
            10,
        ),
    };
    let dir = memory_dir();
    for file in files {
        put(&dir.path().join(file), data);
    }
    load(
        &DataSource::CifarBinary(CifarBinary {
            path: dir.path().into(),
            classes: Some(classes),
            ..CifarBinary::default()
        }),
        1,
    )
}

/// Fuzzes the Parquet image reader.
pub(super) fn parquet(data: &[u8]) -> bool {
    let dir = memory_dir();
    for split in ["train", "test"] {
        put(&dir.path().join(format!("{split}-00000-of-00001.parquet")), data);
    }
    let path: PathBuf = dir.path().into();
    load(&DataSource::Parquet(ParquetSource { path, ..ParquetSource::default() }), 1)
}

/// Fuzzes the image folder reader, using the input for every image.
pub(super) fn images(data: &[u8]) -> bool {
    let dir = memory_dir();
    for file in ["train/a/1.png", "train/b/1.jpg", "test/a/1.png"] {
        put(&dir.path().join(file), data);
    }
    load(
        &DataSource::Folder {
            path: dir.path().into(),
            key: FolderKey::default(),
            size: None,
            mean: None,
            std: None,
        },
        1,
    )
}

/// Fuzzes the CSV reader. The first byte selects whether there is a header and a key column.
pub(super) fn csv(data: &[u8]) -> bool {
    let Some((how, data)) = data.split_first() else { return false };
    let dir = memory_dir();
    let path = dir.path().join("table.csv");
    put(&path, data);
    let header = how & 1 == 0;
    let source = DataSource::Csv {
        path,
        test: None,
        label: if header { "label".into() } else { "0".into() },
        key: (how & 2 == 2).then(|| if header { "key".into() } else { "1".into() }),
        header,
        classes: None,
        mean: None,
        std: None,
    };
    load(&source, 1)
}

/// Fuzzes the table reader. An accepted table must yield a schema with which it can be read again.
pub(super) fn table(data: &[u8]) -> bool {
    let dir = memory_dir();
    let path = dir.path().join("table.csv");
    put(&path, data);
    // Select the `seen` column if there is one, to exercise date parsing.
    let has_dates = data.windows(4).any(|word| word == b"seen");
    let only = if has_dates { vec!["seen".to_owned()] } else { Vec::new() };
    let source = DataSource::Table(TableSource {
        path,
        test: None,
        keys: TableOptions {
            only,
            label: has_dates.then(|| "diagnosis".to_owned()),
            ..TableOptions::default()
        },
    });
    let Ok(TrainTestSplit { train, .. }) = source.load_both(&DataSpec::default()) else { return false };
    let schema = train.schema().cloned();
    assert!(schema.is_some() && !train.is_empty());
    let run = DataSpec { schema, ..DataSpec::default() };
    let all = source.load_new(&run).expect("it was just read by this schema");
    assert!(all.len() >= train.len());
    true
}

/// Fuzzes the JSON formats of a schema and of a site's data description.
pub(super) fn schema(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    if let Ok(schema) = Schema::from_json(&text) {
        assert_eq!(Schema::from_json(&schema.to_json()).as_ref(), Ok(&schema));
        return true;
    }
    let Ok(site) = serde_json::from_str::<SiteDescription>(&text) else { return false };
    site.check().is_ok() && negotiate_schema(vec![site]).is_ok()
}

/// Fuzzes the text reader. The first byte sets the window length and whether to partition by speaker.
pub(super) fn text(data: &[u8]) -> bool {
    let Some((how, data)) = data.split_first() else { return false };
    let dir = memory_dir();
    let path = dir.path().join("text.txt");
    put(&path, data);
    let key = if how & 1 == 1 { TextKey::Speaker } else { TextKey::None };
    load(&DataSource::Text { path, key, encoding: None }, usize::from(how >> 1))
}

/// Fuzzes the LEAF reader. The first byte sets the sequence length.
pub(super) fn leaf(data: &[u8]) -> bool {
    let Some((length, data)) = data.split_first() else { return false };
    let dir = memory_dir();
    let path = dir.path().join("all_data.json");
    put(&path, data);
    load(&DataSource::Leaf { path }, usize::from(*length))
}

/// Fuzzes the partition file reader, on a dataset of twelve examples.
pub(super) fn division(data: &[u8]) -> bool {
    let dir = memory_dir();
    let path = dir.path().join("clients");
    put(&path, data);
    let division = PartitionSpec::File { path: path.to_string_lossy().into_owned() };
    let examples = Dataset::from_labels(vec![0; 12]);
    let Ok(parts) = data::partition(&examples, &division, 2, 0) else { return false };
    assert!(parts.iter().all(|part| !part.is_empty() && part.iter().all(|example| *example < 12)));
    true
}

/// Returns valid seed inputs for the decoder `kind`.
pub(super) fn samples(kind: &str) -> Vec<Vec<u8>> {
    match kind {
        "bundle" => bundles(),
        "state" => vec![a_state()],
        "idx" => {
            let images = [&[0, 0, 8, 3, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 3][..], &[7; 18]].concat();
            let labels = [0, 0, 8, 1, 0, 0, 0, 2, 1, 0];
            vec![[&[0, images.len() as u8, 0][..], &images, &labels].concat()]
        }
        "cifar" => vec![[&[1][..], &[3; 3073]].concat(), [&[0][..], &[3; 3074]].concat()],
        "images" => [vec![a_png()], files_in("images")].concat(),
        "csv" => vec![
            b"\x00x,y,label\n1,2,0\n3,4,1\n5,6.5,1\n-1e3,2,0\n".to_vec(),
            b"\x030,a,1.5\n1,b,2.5\n0,a,3\n".to_vec(),
            b"\x02x,key,label\n1,a,0\n3,b,1\n".to_vec(),
        ],
        "table" => [vec![a_table("", ",", "."), a_table("Report\n\n", ";", ",")], files_in("table")].concat(),
        "schema" => {
            let table = a_table("", ",", ".");
            let keys = TableOptions::default();
            let sheet = ParsedTable::read(table, &keys).expect("a table");
            let description = sheet.infer_types(&keys).expect("a table").describe("a");
            let schema = negotiate_schema(vec![SiteDescription::Table(description.clone())]).expect("one site agrees").schema;
            let letters = br#"{"site":"a","characters":"\n abc\u00e4\u00df"}"#.to_vec();
            vec![schema.to_json().into_bytes(), serde_json::to_vec(&description).expect("JSON"), letters]
        }
        "division" => vec!["a\nb\n".repeat(6).into_bytes(), br#"{"a": [0, 5], "b": [11]}"#.into(), b"[[1, 1], [2]]".into()],
        "text" => vec![
            b"\x09ANNA:\nGood morrow, all.\n\nBERT:\nAnd to you, good Anna, and to all.\n\nANNA:\nFarewell.\n".to_vec(),
        ],
        "leaf" => {
            let numbers = (0..12).map(|i| format!("[{i}, {}]", i * 7 % 5)).collect::<Vec<_>>().join(", ");
            let of = |x: &str, y: &str| format!("\x03{{\"user_data\": {{\"a\": {{\"x\": [{x}], \"y\": [{y}]}}}}}}");
            let texts = of(&["\"abc\""; 12].join(", "), &["\"d\""; 12].join(", "));
            vec![of(&numbers, &["1"; 12].join(", ")).into_bytes(), texts.into_bytes()]
        }
        // Use Parquet files written by pyarrow, covering each codec and encoding.
        _ => {
            let file = "../crates/data/tests/fixtures/parquet/test-00000-of-00001.parquet";
            let fixture = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(file));
            fixture.into_iter().chain(files_in("parquet")).collect()
        }
    }
}

/// Reads the files in a subfolder of `samples/`, sorted by name.
fn files_in(folder: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/decoders/samples").join(folder);
    let entries = fs::read_dir(folder).expect("the folder is part of the sources");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("it can be listed").path()).collect();
    files.sort();
    files.iter().map(|file| fs::read(file).expect("it was just listed")).collect()
}

fn a_table(title: &str, separator: &str, decimal: &str) -> Vec<u8> {
    let row = |i: usize| {
        let crp = format!("{}.{}", i * 7 % 11, i * 3 % 10).replace('.', decimal);
        [&crp, ["f", "m"][i % 2], ["Köln", "Malmö"][i / 3 % 2], ["benign", "malignant"][i / 2 % 2]]
            .join(separator)
    };
    let rows: Vec<String> = (0..24).map(row).collect();
    let names = ["crp", "sex", "town", "diagnosis"].join(separator);
    format!("{title}{names}\n{}\n", rows.join("\n")).into_bytes()
}

fn bundles() -> Vec<Vec<u8>> {
    let valid = ValidityPeriod { from: 1_000_000_000, until: 4_000_000_000 };
    let authority = CertificateAuthority::create("fuzz", valid).expect("an authority");
    let bundle = IdentityBundle::issue(&authority, Role::Worker, WORKER, &[], valid).expect("an identity");
    let dir = memory_dir();
    let files = ["authority.pem", "identity.pem"].map(|name| dir.path().join(name));
    authority.save(&files[0]).expect("the folder is ours");
    bundle.save(&files[1]).expect("the folder is ours");
    files.iter().map(|file| fs::read(file).expect("it was just written")).collect()
}

fn a_state() -> Vec<u8> {
    let (run, worker): (RunId, WorkerName) = (name(RUN), name(WORKER));
    let dir = memory_dir();
    let mut states = ClientStateStore::open(dir.path(), &worker).expect("the folder is ours");
    let vectors = |value: f32| Vectors::from([("c".to_owned(), Arc::new(vec![value; 5]))]);
    let durable = states.get(&run, "scaffold", true).expect("there is no file yet");
    durable.state = vectors(1.0);
    durable.round = Some(3);
    durable.pending = Some(PendingUpload {
        round: 4,
        basis: Digest::hash(b"basis"),
        facts: UpdateMetadata { examples: 10, steps: 5, lr: 0.1, train_loss: 0.5, seconds: 1.0 },
        digest: Digest::hash(b"upload"),
        upload: vectors(2.0),
        next: vectors(3.0),
    });
    states.save(&run).expect("the folder is ours");
    [vec![0], fs::read(dir.path().join(format!("runs/{RUN}.state"))).expect("it was just written")].concat()
}

/// A PNG of 2 × 2 grey pixels.
fn a_png() -> Vec<u8> {
    vec![
        137, 80, 78, 71, 13, 10, 26, 10, 0, 0, 0, 13, 73, 72, 68, 82, 0, 0, 0, 2, 0, 0, 0, 2, 8, 0, 0, 0, 0,
        87, 221, 82, 248, 0, 0, 0, 14, 73, 68, 65, 84, 120, 156, 99, 16, 104, 96, 56, 240, 31, 0, 4, 213, 2,
        80, 42, 11, 186, 50, 0, 0, 0, 0, 73, 69, 78, 68, 174, 66, 96, 130,
    ]
}
