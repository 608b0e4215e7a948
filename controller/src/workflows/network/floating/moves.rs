//! The second step of a floating address's move.

use drover_types::DomainId;

use crate::store::Txn;
use crate::workflows::base::context::{Context, Step};

/// Records the nodes that have withdrawn an address. Other steps write the rows of busy domains.
pub(crate) fn steps(cx: &Context<'_>, is_busy: impl Fn(&DomainId) -> bool) -> Vec<Step> {
    let steps = cx.world.moving_floating_addresses().filter_map(|row| {
        let floating = row.value.floating_address.as_ref()?;
        if DomainId::from_name(&floating.domain).is_ok_and(|id| is_busy(&id)) {
            return None;
        }
        let mut record = row.value.clone();
        let has_withdrawn = |node| cx.is_dead(node) || cx.observed.knows(node, row.mod_revision);
        let nodes = row.value.withdrawing_nodes.iter().filter(|node| !has_withdrawn(node));
        record.withdrawing_nodes = nodes.cloned().collect();
        let txn = Txn::new().term_is(cx.term).unchanged(row).put(&record);
        (record != row.value).then(|| Step { subject: floating.name.clone(), txn })
    });
    steps.collect()
}
