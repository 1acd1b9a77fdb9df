//! Gray's test of whether groups have the same cumulative incidence of one cause.
//!
//! Gray, "A class of K-sample tests for comparing the cumulative incidence of a competing risk", Annals of
//! Statistics 1988.

use crate::{
    kaplan_meier::{LifeTable, LogRank},
    report::Cell,
};

/// One group in a slot with events.
#[derive(Debug, Clone, Copy, Default)]
struct GroupStep {
    at_risk: f64,
    events: f64,
    competing: f64,
    /// The probability of no event of any cause, before and after the slot.
    survival: [f64; 2],
    /// The number at risk divided by the survival, which estimates the rows that censoring has not removed.
    uncensored: f64,
    /// The estimated number at risk if rows stayed at risk after a competing event.
    subdistribution_at_risk: f64,
}

fn group_steps(table: &LifeTable, cause: usize, slots: &[usize]) -> Vec<GroupStep> {
    let (mut survival, mut incidence) = (1.0, 0.0);
    let step = |&slot: &usize| {
        let (counts, at_risk, before) = (&table.slots[slot], table.at_risk(slot), survival);
        if at_risk <= 0.0 {
            return GroupStep::default();
        }
        let (events, all) = (counts.by_cause[cause].rows() as f64, counts.events.rows() as f64);
        let uncensored = at_risk / before;
        let subdistribution_at_risk = uncensored * (1.0 - incidence);
        incidence += events / uncensored;
        survival *= 1.0 - all / at_risk;
        GroupStep {
            at_risk,
            events,
            competing: all - events,
            survival: [before, survival],
            uncensored,
            subdistribution_at_risk,
        }
    };
    slots.iter().map(step).collect()
}

/// Returns the variance of a number of events, with the hypergeometric correction for ties.
fn count_variance(events: f64, at_risk: f64) -> f64 {
    if events > 1.0 { events * (at_risk - events) / (at_risk - 1.0) } else { events }
}

/// Returns the statistic, its degrees of freedom and the p-value, if two groups are at risk at an event.
pub(super) fn test(tables: &[LifeTable], cause: usize) -> Option<Vec<Cell>> {
    let has_event = |&slot: &usize| tables.iter().any(|table| table.slots[slot].events.rows() > 0);
    let slots: Vec<usize> = (0..tables.get(1)?.slots.len()).filter(has_event).collect();
    let groups: Vec<Vec<GroupStep>> = tables.iter().map(|table| group_steps(table, cause, &slots)).collect();
    let totals = |value: fn(&GroupStep) -> f64| -> Vec<f64> {
        (0..slots.len()).map(|index| groups.iter().map(|steps| value(&steps[index])).sum()).collect()
    };
    let (events, uncensored) = (totals(|step| step.events), totals(|step| step.uncensored));
    let at_risk = totals(|step| step.subdistribution_at_risk);
    // One minus the incidence that the groups share under the null hypothesis, before each slot.
    let mut unaffected = vec![1.0];
    for index in 0..slots.len() {
        unaffected.push(unaffected[index] - events[index] / uncensored[index]);
    }

    let mut test = LogRank::new(groups.len());
    for (group, steps) in groups.iter().enumerate() {
        // The effect of this group's estimates on each excess through the risk sets of later slots.
        let mut later = vec![0.0; groups.len()];
        for (index, step) in steps.iter().enumerate().rev().filter(|(_, step)| step.at_risk > 0.0) {
            let (events, uncensored, [before, after]) = (events[index], uncensored[index], step.survival);
            let ratio = if after > 0.0 { unaffected[index + 1] / after } else { 0.0 };
            if step.competing > 0.0 {
                let scale = ratio / step.uncensored;
                test.add_variance(&later, scale * scale * count_variance(step.competing, step.at_risk));
            }
            if events == 0.0 {
                continue;
            }
            test.excess[group] += step.events - events * step.subdistribution_at_risk / at_risk[index];
            let mut derivatives = Vec::new();
            for (other, later) in later.iter_mut().enumerate() {
                let direct = step.uncensored
                    * (f64::from(other == group) - groups[other][index].uncensored / uncensored);
                derivatives.push(direct + (1.0 - ratio) * *later);
                *later += direct * events / (uncensored * unaffected[index]);
            }
            test.add_variance(
                &derivatives,
                count_variance(events, uncensored * before) / (uncensored * step.uncensored),
            );
        }
    }
    test.table()?.rows.pop()
}
