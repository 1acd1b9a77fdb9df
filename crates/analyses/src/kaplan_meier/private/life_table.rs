//! Survival curves and the log-rank test from noised counts. The delta method adds the noise to each variance.
//!
//! Negative counts are kept, because raising them to zero would invent events.

use crate::{
    distributions::NORMAL_975,
    kaplan_meier::estimate::{CURVE_AND_BOUNDS, LogRank, log_log_interval},
    report::{Cell, CurvePoint, Table},
    rounding::tidy,
    time_grid::Grid,
};

/// The delta method needs a number at risk of at least this many standard deviations of its noise.
const RELIABLE: f64 = 4.0;
/// The log-log interval degenerates if noise moves a curve close to 1. Each side is limited to this multiple of the
/// symmetric interval's.
const MAX_ASYMMETRY: f64 = 3.0;

/// One group's counts, by interval.
#[derive(Debug)]
pub(super) struct NoisedLifeTable {
    pub(super) rows: f64,
    pub(super) events: Vec<f64>,
    pub(super) at_risk: Vec<f64>,
    /// The number of leading intervals with enough rows at risk.
    pub(super) reliable_intervals: usize,
    noise: f64,
}

impl NoisedLifeTable {
    /// Reads a group's part of the sum. `noise` is the standard deviation of each count.
    pub(super) fn new(counts: &[f64], noise: f64, min_count: u64) -> Self {
        let remaining = || (1..counts.len()).step_by(2).map(|word| &counts[word..]);
        let is_reliable = |counts: &&[f64]| {
            counts.iter().sum::<f64>()
                >= (RELIABLE * noise * libm::sqrt(counts.len() as f64)).max(min_count as f64)
        };
        Self {
            rows: counts.iter().sum(),
            events: remaining().map(|counts| counts[0]).collect(),
            at_risk: remaining().map(|counts| counts.iter().sum()).collect(),
            reliable_intervals: remaining().take_while(is_reliable).count(),
            noise,
        }
    }

    /// Estimates the rows whose time is at least the end of a slot. Returns `None` after the end of the curve.
    pub(super) fn remaining(&self, slot: usize) -> Option<f64> {
        let survivors = |interval: usize| self.at_risk[interval] - self.events[interval];
        (slot <= self.reliable_intervals).then(|| slot.checked_sub(1).map_or(self.rows, survivors))
    }

    /// Returns the estimate at time 0 and after each reliable interval, and the noise's share of their variance.
    pub(super) fn curve(&self, grid: Grid) -> (Vec<CurvePoint>, f64) {
        let (mut survival, mut greenwood, mut squared_derivatives) = (1.0, 0.0, 0.0);
        let (mut noise_variance, mut variance) = (0.0, 0.0);
        let mut series = [Vec::new(), Vec::new(), Vec::new()];
        for interval in 0..self.reliable_intervals {
            let at_risk = self.at_risk[interval];
            let survivors = (at_risk - self.events[interval]).max(1e-9);
            survival *= survivors / at_risk;
            // Greenwood's sum is also the derivative of log S by any count of rows that survive this interval.
            greenwood += 1.0 / survivors - 1.0 / at_risk;
            let by_events = greenwood - 1.0 / survivors;
            squared_derivatives += by_events * by_events + greenwood * greenwood;
            let later = 2.0 * (self.events.len() - 1 - interval) as f64 * greenwood * greenwood;
            let noise = survival * self.noise * libm::sqrt(squared_derivatives + later);
            let sampling = survival * libm::sqrt(greenwood.max(0.0));
            let [below, above] = log_log_interval(survival, greenwood.max(0.0)).map(|bound| {
                let side = (bound - survival).abs().min(MAX_ASYMMETRY * NORMAL_975 * sampling);
                libm::hypot(side, NORMAL_975 * noise)
            });
            for (values, value) in
                series.iter_mut().zip([survival, survival.min(1.0) - below, survival + above])
            {
                values.push(value);
            }
            noise_variance += noise * noise;
            variance += noise * noise + sampling * sampling;
        }
        let series = series.map(|values| non_increasing(&values));
        let point = |slot: usize| {
            let value = |values: &Vec<f64>| slot.checked_sub(1).map_or(1.0, |at| values[at].clamp(0.0, 1.0));
            let [survival, lower, upper] = series.each_ref().map(value);
            CurvePoint { time: grid.time(slot), survival, lower, upper }
        };
        ((0..=self.reliable_intervals).map(point).collect(), noise_variance / variance)
    }
}

/// Returns the closest non-increasing sequence, by pooling adjacent violators.
fn non_increasing(values: &[f64]) -> Vec<f64> {
    let mut blocks: Vec<(f64, usize)> = Vec::new();
    for &value in values {
        let (mut mean, mut length) = (value, 1);
        while let Some((earlier, count)) = blocks.pop_if(|block| block.0 < mean) {
            length += count;
            mean += (earlier - mean) * count as f64 / length as f64;
        }
        blocks.push((mean, length));
    }
    blocks.into_iter().flat_map(|(mean, length)| std::iter::repeat_n(mean, length)).collect()
}

/// Returns where the curve and its bounds cross one half. The grid is coarse, so the times are interpolated.
pub(super) fn medians(points: &[CurvePoint]) -> [Cell; 3] {
    CURVE_AND_BOUNDS.map(|value| {
        points.windows(2).find(|pair| value(&pair[1]) <= 0.5).map_or(Cell::Empty, |pair| {
            let share = (value(&pair[0]) - 0.5) / (value(&pair[0]) - value(&pair[1]));
            let width = pair[1].time - pair[0].time;
            // Further digits would only show noise.
            tidy(pair[0].time + libm::round(100.0 * share) / 100.0 * width).into()
        })
    })
}

/// Tests whether the groups have the same hazard. Each group takes part for as long as its curve lasts.
pub(super) fn log_rank(tables: &[NoisedLifeTable]) -> Option<Table> {
    let mut test = LogRank::new(tables.len());
    // For each group, the derivative of all excesses by a count of rows that have been at risk so far.
    let mut by_survivors = vec![vec![0.0; tables.len()]; tables.len()];
    for interval in 0..tables.first()?.events.len() {
        let counts = |table: &NoisedLifeTable| {
            let takes_part = interval < table.reliable_intervals;
            if takes_part { (table.events[interval], table.at_risk[interval]) } else { (0.0, 0.0) }
        };
        let (events, at_risk): (Vec<f64>, Vec<f64>) = tables.iter().map(counts).unzip();
        test.add_interval(&events, &at_risk);
        let total: f64 = at_risk.iter().sum();
        let hazard = events.iter().sum::<f64>() / total;
        for (group, by_survivors) in by_survivors.iter_mut().enumerate() {
            let mut by_events = by_survivors.clone();
            for other in (0..tables.len()).filter(|_| at_risk[group] > 0.0) {
                let direct = f64::from(other == group) - at_risk[other] / total;
                by_survivors[other] -= hazard * direct;
                by_events[other] = by_survivors[other] + direct;
            }
            let variance = tables[group].noise * tables[group].noise;
            test.add_variance(&by_events, variance);
            test.add_variance(by_survivors, variance);
        }
    }
    test.table()
}
