//! Masks for a sum that needs every member of its group, such as that of an evaluation.
//!
//! There are only pairwise masks and no shares, so no mask can be removed from an incomplete sum. The masks depend only on
//! the group. Its task must therefore contain a fresh nonce of each member, which that member uses for one vector.

use crate::{
    MaskingGroup, Masks, ProtocolRefusal, WorkerKeys,
    hash::keyed,
    membership::{GroupMembership, sign},
};

pub(crate) fn masks(group: &MaskingGroup, keys: &WorkerKeys) -> Result<Masks, ProtocolRefusal> {
    let member = GroupMembership::find(group, keys)?;
    let mut masks = Masks::default();
    for other in group.neighbours(member.index) {
        masks
            .push(keyed(&member.pairwise_key(other)?, "complete sum", group.id()), sign(member.index, other));
    }
    Ok(masks)
}
