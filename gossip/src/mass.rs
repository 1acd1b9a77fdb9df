//! Push-sum mass (the weight `w`) as an integer multiple of 2⁻⁴⁸. Splitting, sending, refunding and adding
//! never lose a unit, so the total over nodes and links is exactly constant and can be compared for equality.

use crate::mixing::GRID;
use serde::{Deserialize, Serialize};
use std::{
    iter::Sum,
    ops::{Add, AddAssign, Sub, SubAssign},
};

/// Push-sum mass in units of 2⁻⁴⁸. Each node starts with a mass of 1. Only accounts can be negative.
///
/// The mass that a node holds or sends fits in 63 bits for up to 32,767 nodes. Accounts over very many rounds
/// need more bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mass(i128);

impl Mass {
    /// No mass.
    pub const ZERO: Self = Self(0);
    /// The initial mass of a node.
    pub const ONE: Self = Self(1 << 48);

    /// Returns the mass in units of 2⁻⁴⁸.
    pub fn units(self) -> i128 {
        self.0
    }

    /// Creates a mass from units of 2⁻⁴⁸.
    pub fn from_units(units: i128) -> Self {
        Self(units)
    }

    /// Converts the mass to `f64`, which is exact for masses below 32.
    pub fn value(self) -> f64 {
        self.0 as f64 * GRID
    }

    /// Returns the fraction `weight` of the mass, rounded down. `weight` must be a multiple of [`GRID`] from
    /// 0 to 1.
    #[must_use]
    pub fn portion(self, weight: f64) -> Self {
        Self((self.0 * (weight / GRID) as i128) >> 48)
    }
}

impl Add for Mass {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl Sub for Mass {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0 - other.0)
    }
}

impl AddAssign for Mass {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Mass {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

impl Sum for Mass {
    fn sum<I: Iterator<Item = Self>>(masses: I) -> Self {
        masses.fold(Self::ZERO, Self::add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_loses_nothing() {
        let third = Mass::ONE.portion((1.0 / 3.0_f64 / GRID).floor() * GRID);
        assert!((third.value() - 1.0 / 3.0).abs() < 4e-15);
        let rest = Mass::ONE - third - third;
        assert_eq!([third, third, rest].into_iter().sum::<Mass>(), Mass::ONE);
        assert_eq!((Mass::ONE.portion(1.0), Mass::ONE.value()), (Mass::ONE, 1.0));
    }
}
