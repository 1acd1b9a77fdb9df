//! Invariant: the aggregate depends only on the set of accepted updates. Their order, duplicates and rejected
//! updates have no effect.

use algorithms::Vectors;

/// Compares the round's `mean` with `again`, which is recomputed from the accepted updates in name order.
/// `counted` lists the announced participants and `accepted` the workers whose updates were accepted, both
/// sorted by name.
///
/// # Errors
/// Fails if the names differ or the means are not bit-identical.
pub fn aggregate(
    mean: &Vectors,
    again: &Vectors,
    counted: &[String],
    accepted: &[String],
) -> Result<(), String> {
    if counted != accepted {
        return Err(format!("counted are {counted:?}, accepted were {accepted:?}"));
    }
    let bits = |vectors: &Vectors| -> Vec<Vec<u32>> {
        vectors.values().map(|vector| vector.iter().map(|value| value.to_bits()).collect()).collect()
    };
    if bits(mean) == bits(again) {
        return Ok(());
    }
    Err(format!("the mean of {counted:?} is {mean:?}, folded anew it is {again:?}"))
}
