//! Shamir's shares of 32 secret bytes over GF(2⁸): any `threshold` of them give the secret, fewer say nothing (Shamir,
//! How to share a secret, 1979).
//!
//! A secret byte is only ever multiplied by a public number (the place of a helper), bit by bit of that number. No
//! table is looked up at a secret place, which a neighbour on the machine could see in its cache. Coefficients may be
//! 0: leaving that out would tell something about the secret.

use crate::hash::Digest;

/// Most helpers: helper `h` holds the polynomial's value at `h + 1`, a byte that is not 0.
pub(crate) const HELPERS_MAX: usize = 255;

/// Remainder of x⁸ modulo x⁸ + x⁴ + x³ + x + 1.
const REDUCTION: u8 = 0x1B;

/// Multiplies each byte by x: a shift, and a reduction where the highest bit was set.
fn double(bytes: &Digest) -> Digest {
    bytes.map(|b| (b << 1) ^ (REDUCTION & 0_u8.wrapping_sub(b >> 7)))
}

/// Multiplies each secret byte by a public number.
fn times(bytes: &Digest, public: u8) -> Digest {
    let mut product = [0; 32];
    let mut power = *bytes;
    for bit in 0..8 {
        if (public >> bit) & 1 == 1 {
            product = add(&product, &power);
        }
        power = double(&power);
    }
    product
}

fn add(a: &Digest, b: &Digest) -> Digest {
    std::array::from_fn(|at| a[at] ^ b[at])
}

/// Product of two public numbers.
fn product(a: u8, b: u8) -> u8 {
    times(&[a; 32], b)[0]
}

/// `1 / a` of a public number: a²⁵⁴, since a²⁵⁵ is 1.
fn inverse(a: u8) -> u8 {
    (0..254).fold(1, |power, _| product(power, a))
}

/// The share of one helper. `coefficients`: those of x¹, x², …, one less than the threshold.
pub(crate) fn share(secret: &Digest, coefficients: &[Digest], helper: usize) -> Digest {
    let at = helper as u8 + 1;
    let above = coefficients.iter().rev().fold([0; 32], |sum, row| times(&add(&sum, row), at));
    add(secret, &above)
}

/// How much the share of each of these helpers counts for the secret: the same for every secret that they share.
#[derive(Debug)]
pub(crate) struct Weights(Vec<u8>);

impl Weights {
    /// Weights of exactly `threshold` different helpers.
    pub(crate) fn of(helpers: &[usize]) -> Self {
        let weight = |&helper: &usize| {
            let others = helpers.iter().filter(|other| **other != helper);
            others.fold(1, |weight, other| {
                let here = helper as u8 + 1;
                let there = *other as u8 + 1;
                product(weight, product(there, inverse(there ^ here)))
            })
        };
        Self(helpers.iter().map(weight).collect())
    }

    /// The secret from a share of each helper, in the order in which they were given.
    pub(crate) fn join(&self, shares: impl Iterator<Item = Digest>) -> Digest {
        self.0
            .iter()
            .zip(shares)
            .fold([0; 32], |secret, (weight, share)| add(&secret, &times(&share, *weight)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_field_is_that_of_the_standard() {
        assert_eq!(product(0x57, 0x83), 0xC1);
        assert!((1..=255).all(|a| product(a, inverse(a)) == 1));
    }

    #[test]
    fn as_many_as_the_threshold_give_the_secret_and_one_less_does_not() {
        let secret = std::array::from_fn(|at| at as u8);
        let coefficients = [[7; 32], [0; 32], std::array::from_fn(|at| 200 - at as u8)];
        let join = |helpers: &[usize]| {
            Weights::of(helpers).join(helpers.iter().map(|h| share(&secret, &coefficients, *h)))
        };
        assert_eq!(join(&[0, 1, 2, 3]), secret);
        assert_eq!(join(&[254, 9, 77, 1]), secret);
        assert_ne!(join(&[0, 1, 2]), secret);
    }
}
