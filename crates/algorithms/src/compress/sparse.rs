//! Sparsification (top-k, random-k and N:M): sends selected values at full precision, with their positions.

use super::{
    CompressError,
    bits::{ByteReader, flag, pack, write_floats},
};
use crate::seed;

/// Size of the seed that precedes random-k values, in four-byte words.
pub(super) const SEED_WORDS: usize = 2;
/// Tag for positions encoded as a list of `u32`.
const LIST: u8 = 0;
/// Tag for positions encoded as a bitmap with one bit per element.
const MAP: u8 = 1;

/// Returns the indices of the k largest magnitudes in ascending order. Ties go to the lower index.
fn largest(x: &[f32], k: usize) -> Vec<usize> {
    let mut places: Vec<usize> = (0..x.len()).collect();
    let order = |a: &usize, b: &usize| x[*b].abs().total_cmp(&x[*a].abs()).then(a.cmp(b));
    if k < places.len() {
        places.select_nth_unstable_by(k, order);
        places.truncate(k);
    }
    places.sort_unstable();
    places
}

/// Returns whether an index list is smaller than a bitmap.
fn is_listed(k: usize, d: usize) -> bool {
    4 * k < d.div_ceil(8)
}

pub(super) fn top_size(k: usize, d: usize) -> usize {
    1 + if is_listed(k, d) { 4 * k } else { d.div_ceil(8) } + 4 * k
}

pub(super) fn encode_top(x: &[f32], k: usize) -> Vec<u8> {
    let places = largest(x, k);
    let mut out = Vec::new();
    if is_listed(k, x.len()) {
        out.push(LIST);
        out.extend(places.iter().flat_map(|place| (*place as u32).to_le_bytes()));
    } else {
        out.push(MAP);
        let mut next = places.iter().peekable();
        pack((0..x.len()).map(|at| next.next_if(|place| **place == at).is_some()), &mut out);
    }
    write_floats(places.iter().map(|place| x[*place]), &mut out);
    out
}

pub(super) fn decode_top(input: &mut ByteReader<'_>, k: usize, d: usize) -> Result<Vec<f32>, CompressError> {
    let places: Vec<usize> = match input.take(1)?[0] {
        LIST => input.chunks(k)?.into_iter().map(|word| u32::from_le_bytes(word) as usize).collect(),
        MAP => {
            let map = input.take(d.div_ceil(8))?;
            (0..d).filter(|at| flag(map, *at)).collect()
        }
        other => return Err(CompressError::Bytes(format!("unknown position encoding {other}"))),
    };
    let ascending = places.is_sorted_by(|a, b| a < b) && places.last().is_none_or(|last| *last < d);
    if places.len() != k || !ascending {
        return Err(CompressError::Bytes(format!(
            "{} positions, expected {k} ascending positions below {d}",
            places.len()
        )));
    }
    let values = input.floats(k)?;
    Ok(scatter(d, &places, &values))
}

fn scatter(d: usize, places: &[usize], values: &[f32]) -> Vec<f32> {
    let mut x = vec![0.0; d];
    for (place, value) in places.iter().zip(values) {
        x[*place] = *value;
    }
    x
}

/// Samples k of d indices in ascending order by selection sampling (Knuth, algorithm S).
pub(super) fn sample_indices(k: usize, d: usize, seed: u64) -> Vec<usize> {
    let key = seed::derive(seed, "random-k", &[]);
    let mut places = Vec::with_capacity(k);
    for at in 0..d {
        let needed = (k - places.len()) as f64;
        let left = (d - at) as f64;
        if seed::unit_interval(seed::mix(key ^ at as u64)) * left < needed {
            places.push(at);
        }
    }
    places
}

pub(super) fn encode_random(x: &[f32], k: usize, factor: f64, seed: u64) -> Vec<u8> {
    let mut out = seed.to_le_bytes().to_vec();
    let places = sample_indices(k, x.len(), seed);
    write_floats(places.iter().map(|place| (f64::from(x[*place]) * factor) as f32), &mut out);
    out
}

pub(super) fn decode_random(
    input: &mut ByteReader<'_>,
    k: usize,
    d: usize,
) -> Result<Vec<f32>, CompressError> {
    let seed = u64::from_le_bytes(input.chunks(1)?[0]);
    let values = input.floats(k)?;
    Ok(scatter(d, &sample_indices(k, d, seed), &values))
}

pub(super) fn encode_groups(x: &[f32], keep: usize, group: usize) -> Vec<u8> {
    let kept: Vec<Vec<usize>> = x.chunks(group).map(|group| largest(group, keep)).collect();
    let mut out = Vec::new();
    let map =
        x.chunks(group).zip(&kept).flat_map(|(group, kept)| (0..group.len()).map(|at| kept.contains(&at)));
    pack(map, &mut out);
    let values = x.chunks(group).zip(&kept).flat_map(|(group, kept)| kept.iter().map(|at| group[*at]));
    write_floats(values, &mut out);
    out
}

pub(super) fn decode_groups(
    input: &mut ByteReader<'_>,
    keep: usize,
    group: usize,
    d: usize,
) -> Result<Vec<f32>, CompressError> {
    let map = input.take(d.div_ceil(8))?;
    let places: Vec<usize> = (0..d).filter(|at| flag(map, *at)).collect();
    let mut counts = vec![0; d.div_ceil(group)];
    for place in &places {
        counts[place / group] += 1;
    }
    let due = |at: usize| keep.min(d - at * group);
    if let Some(at) = (0..counts.len()).find(|at| counts[*at] != due(*at)) {
        return Err(CompressError::Bytes(format!(
            "{} values in group {at}, expected {}",
            counts[at],
            due(at)
        )));
    }
    let values = input.floats(places.len())?;
    Ok(scatter(d, &places, &values))
}
