//! The `[secure]` section: secure aggregation, in which the coordinator learns only the sum of a round's
//! updates.
//!
//! Site owners set their own requirements in the
//! worker configuration, because they need not trust the author of the run file.

use super::{RunSpec, SpecError, check::require, masked_noise};
use algorithms::{
    Algorithm,
    fold::{self, ELEMENT_MAX, Weighting},
    ring::NARROW_WEIGHT_MAX,
    sum_format::SumFormat,
    update_range::{EXAMPLES_MAX, VALUE_MAX},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of workers in a round. A larger sum could overflow 64 bits.
pub const MEMBERS_MAX: usize = fold::UPLOADS_MAX;
/// Default minimum number of workers in a round. With only two, each could infer the other's update from the
/// model.
pub(super) const DEFAULT_MIN_MEMBERS: usize = 3;

/// Secure aggregation: how updates are encoded as integers before they are masked.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SecureSpec {
    /// Width of the masked integers: 64 or 32 bits. With 32 bits, updates must fit within `range` and
    /// `weight`, unless the run uses noise shares, which always fit. Default: 64.
    pub bits: u8,
    /// Maximum magnitude of an element of an update, from 0.000001 upwards. With 64 bits it defaults to 128, and can be
    /// up to 10^15. With 32 bits it is required, and can be up to 128. Not allowed if the coordinator or noise shares
    /// add the noise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<f64>,
    /// Maximum number of examples by which an update is weighted. With 64 bits a larger worker declines, and the default
    /// is 2^32 divided by the number of workers, rounded down to a power of two. With 32 bits larger workers are capped
    /// at this weight; omit it if all updates have equal weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u64>,
}

impl Default for SecureSpec {
    fn default() -> Self {
        Self { bits: 64, range: None, weight: None }
    }
}

pub(super) fn check(spec: &RunSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    let Some(secure) = spec.secure else { return Ok(()) };
    check_bits(spec, secure, algorithm)?;
    check_cohort(spec)?;
    masked_noise::check(spec)
}

/// Validates `bits`, and rejects 32-bit settings whose sum could overflow.
fn check_bits(spec: &RunSpec, secure: SecureSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    let SecureSpec { bits, range, weight } = secure;
    require(matches!(bits, 32 | 64), "secure.bits", || format!("{bits}, expected 64 or 32"))?;
    let has_own_scale = spec.has_noise_shares() || (bits == 64 && spec.has_central_noise());
    for (key, is_there) in [("secure.range", range.is_some()), ("secure.weight", weight.is_some())] {
        require(!(has_own_scale && is_there), key, || {
            "the clipping norm of [privacy] already bounds the updates; remove this key".into()
        })?;
    }
    if has_own_scale {
        return Ok(());
    }
    if bits == 64 {
        require(range.is_none_or(|range| (1e-6..=VALUE_MAX).contains(&range)), "secure.range", || {
            format!("{}, expected a number from 0.000001 to {VALUE_MAX:e}", range.unwrap_or_default())
        })?;
        return require(
            weight.is_none_or(|weight| (1..=EXAMPLES_MAX).contains(&weight)),
            "secure.weight",
            || format!("{}, expected 1 to {EXAMPLES_MAX} examples", weight.unwrap_or_default()),
        );
    }
    require(!spec.has_central_noise(), "secure.bits", || {
        "sums to which the coordinator adds noise do not fit into 32 bits; expected 64, or leave the key out"
            .into()
    })?;
    require(range.is_some_and(|range| (1e-6..=ELEMENT_MAX).contains(&range)), "secure.range", || {
        format!(
            "{}, expected the largest change of a parameter that a worker uploads, from 0.000001 to \
             {ELEMENT_MAX}; it sets the precision of `bits = 32`; try 1.0",
            range.map_or("missing".to_owned(), |range| range.to_string())
        )
    })?;
    let counts_examples = spec.folds(algorithm).iter().any(|fold| fold.weighting == Weighting::Examples);
    let is_weight = |weight: u64| (1..=NARROW_WEIGHT_MAX).contains(&weight);
    require(weight.map_or(!counts_examples, is_weight), "secure.weight", || {
        format!(
            "{}, expected the number of training examples of the largest worker, from 1 to \
             {NARROW_WEIGHT_MAX}; larger workers are capped at this weight",
            weight.map_or("missing".to_owned(), |weight| weight.to_string())
        )
    })
}

/// Returns the format of the masked updates in a round with `members` workers.
pub fn sum_format(spec: &RunSpec, members: usize) -> SumFormat {
    match spec.secure {
        Some(SecureSpec { bits: 64, range, weight }) => SumFormat::wide(members, range, weight),
        _ => SumFormat::new(spec.ring(members)),
    }
}

fn check_cohort(spec: &RunSpec) -> Result<(), SpecError> {
    let cohort = &spec.cohort;
    require(cohort.size.is_none_or(|size| size >= 2), "cohort.size", || {
        "with [secure] a round needs at least 2 workers, because a sum of one update reveals that update"
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rest: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!(
            "name='s'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='digits'\n{rest}"
        ))
    }

    #[test]
    fn an_empty_secure_section_is_valid_and_round_trips() {
        let spec = read("[secure]\n").unwrap();
        assert_eq!(spec.secure, Some(SecureSpec::default()));
        assert!(spec.to_json().contains("\"secure\":{\"bits\":64}"), "stored run files keep their bytes");
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert!(!read("").unwrap().to_json().contains("secure"), "stored run files keep their bytes");
    }

    #[test]
    fn a_secure_round_needs_three_updates_unless_two_are_configured() {
        let least = |rest: &str| read(rest).unwrap().required_updates();
        assert_eq!(least(""), 1);
        assert_eq!(least("[secure]"), 3);
        assert_eq!(least("[secure]\n[cohort]\nmin_workers=5"), 3);
        assert_eq!(least("[secure]\n[cohort]\nmin_updates=5"), 5);
        for pair in ["min_workers=2", "min_updates=2", "size=2"] {
            assert_eq!(least(&format!("[secure]\n[cohort]\n{pair}")), 2);
        }
    }

    #[test]
    fn a_secure_run_with_few_workers_gives_a_warning() {
        let note = |rest: &str| read(rest).unwrap().few_workers_warning().unwrap_or_default();
        assert!(note("[secure]\n[cohort]\nmin_workers=2").starts_with("with two workers"));
        assert!(note("[secure]\n").starts_with("with three workers"));
        assert_eq!([note(""), note("[secure]\n[cohort]\nmin_workers=4")], [""; 2]);
    }

    #[test]
    fn masking_without_noise_gives_a_warning_about_noise_shares() {
        assert!(read("[secure]\n").unwrap().masks_without_noise_warning().unwrap().contains("noise shares"));
        assert_eq!(read("").unwrap().masks_without_noise_warning(), None);
    }

    #[test]
    fn updates_are_encoded_as_in_the_vectors_of_the_specification() {
        let page = include_str!("../../../docs/concepts/secure-aggregation.md");
        let updates =
            [("0", [0.5, -0.1], 10, 0.75), ("1", [0.25, 0.3], 20, 0.6), ("3", [-1.0, 0.001], 70, 1.5)];
        for (name, keys) in [("x", ""), ("x32", "bits=32\nrange=1.0\nweight=50")] {
            let spec = read(&format!("[secure]\n{keys}")).unwrap();
            let algorithm = spec.make_algorithm().unwrap();
            let folds = spec.folds(algorithm.as_ref());
            let shapes = spec.summed_vectors(algorithm.as_ref(), 2);
            for (member, values, examples, loss) in updates {
                let metadata = fold::UploadMetadata { examples, steps: 1, lr: 0.5 };
                let words =
                    spec.ring(4).encode(&folds, &shapes, &values, &metadata, Some(loss)).unwrap().widened();
                let words: Vec<String> = words.iter().map(i64::to_string).collect();
                let line = format!("\n{name}[{member}] = {}\n", words.join(" "));
                assert!(page.contains(&line), "docs/concepts/secure-aggregation.md lacks {line}");
            }
        }
    }

    #[test]
    fn what_needs_a_single_update_is_refused_by_name() {
        for (rest, key) in [
            ("[secure]\nbits=32", "secure.range: missing, expected the largest change"),
            ("[secure]\nbits=32\nrange=500.0", "secure.range: 500, expected"),
            ("[secure]\nbits=32\nrange=1.0", "secure.weight: missing, expected the number"),
            ("[secure]\nbits=32\nrange=1.0\nweight=1000000", "secure.weight: 1000000, expected"),
            ("[secure]\nrange=0.0", "secure.range: 0, expected a number from"),
            ("[secure]\nweight=0", "secure.weight: 0, expected 1 to"),
            ("[secure]\nbits=16", "secure.bits: 16, expected"),
            ("[secure]\nbit=64", "did you mean `bits`"),
            ("[secure]\n[algorithm]\nkind='afedpd'", "algorithm.kind: `afedpd`"),
            ("[secure]\n[combiner]\nkind='median'", "combiner: "),
            ("[secure]\n[combiner]\nkind='norm-bounded'\nbound=1.0", "combiner: "),
            ("[secure]\n[async]\nkind='fedbuff'", "async: "),
            ("[secure]\n[compression]\nkind='f16'", "only `random-k`"),
            (
                "[secure]\n[compression]\nkind='random-k'\nratio=0.1\n[personal]\ntensors=['*']",
                "remove one of the three",
            ),
            ("[secure]\n[vetting]\nmax_norm=1.0", "update_validation.max_norm: "),
            ("[secure]\n[history]\nevery=1", "history: "),
            ("[secure]\n[cohort]\nsize=3\nsampler={kind='size-weighted'}", "cohort.sampler: "),
            ("[secure]\n[cohort]\nsize=1", "cohort.size: "),
        ] {
            let error = read(rest).unwrap_err().to_string();
            assert!(error.contains(key), "{rest}: {error}");
        }
        read("[secure]\nbits=32\nrange=1.0\n[combiner]\nkind='mean'").unwrap();
        for allowed in [
            "bits=32\nrange=0.5\nweight=600",
            "[combiner]\nkind='mean'",
            "[algorithm]\nkind='scaffold'",
            "[cohort]\nsize=1000",
            "[compression]\nkind='random-k'\nratio=0.1",
            "[personal]\ntensors=['*']",
        ] {
            read(&format!("[secure]\n{allowed}")).unwrap();
        }
    }
}
