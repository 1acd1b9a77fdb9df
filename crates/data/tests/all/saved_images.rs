//! Tests one image saved in the formats of cameras, microscopes and editors. Each file must decode like the
//! plain PNG.

use data::{Split, resident::InputStore};
use std::{fs, path::Path};
use tempfile::TempDir;

/// Loads an image folder and returns its pixels and summary.
fn read(folder: &Path) -> Result<(Vec<u8>, String), String> {
    let (_, source) = data::detect(folder).map_err(|error| error.to_string())?;
    let train = source.load(Split::Train, 80).map_err(|error| error.to_string())?;
    let InputStore::Pixels { bytes, .. } = &train.parts().store else { panic!("no pixels") };
    Ok((bytes.clone(), train.summary().unwrap().to_owned()))
}

/// Copies each file into its own class folder.
fn folder(files: &[&Path]) -> TempDir {
    let folder = TempDir::new().unwrap();
    for (class, file) in files.iter().enumerate() {
        let class = folder.path().join(format!("class-{class}"));
        fs::create_dir(&class).unwrap();
        fs::copy(file, class.join(file.file_name().unwrap())).unwrap();
    }
    folder
}

#[test]
fn every_file_shows_the_same_picture() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/saved_images");
    let plain = fixtures.join("plain.png");
    let (expected, _) = read(folder(&[&plain]).path()).unwrap();
    let mut files: Vec<_> = fs::read_dir(&fixtures).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() > 15, "{files:?}");
    for file in files {
        let (pixels, line) = read(folder(&[&file]).path()).unwrap_or_else(|error| panic!("{error}"));
        let differs = |(a, b): (&u8, &u8)| u64::from(a.abs_diff(*b));
        let difference =
            pixels.iter().zip(&expected).map(differs).sum::<u64>() as f64 / expected.len() as f64;
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        // JPEG is lossy, so allow small differences.
        let most = if name.to_lowercase().contains("jp") { 3.0 } else { 0.0 };
        assert!(pixels.len() == expected.len() && difference <= most, "{name}: {difference}, {line}");
        let has_several = name.starts_with("pages") || name.starts_with("animated");
        assert_eq!(line.contains("files with several images: 1"), has_several, "{name}: {line}");
    }
}

#[test]
fn files_beside_the_pictures_are_left_out() {
    let plain = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/saved_images/plain.png");
    let folder = folder(&[&plain, &plain]);
    let (expected, _) = read(folder.path()).unwrap();
    let litter =
        ["README.txt", "labels.csv", ".DS_Store", "Thumbs.db", "class-0/Thumbs.db", "class-1/._plain.png"];
    let unread = ["class-0/a.HEIC", "class-0/b.heic", "class-1/c.dcm"];
    for name in litter.into_iter().chain(unread) {
        fs::write(folder.path().join(name), "no picture").unwrap();
    }
    let (pixels, line) = read(folder.path()).unwrap();
    assert_eq!(pixels, expected);
    assert!(line.ends_with("; warning: skipped 1 .dcm, 2 .heic: save them as PNG or JPEG"), "{line}");
}
