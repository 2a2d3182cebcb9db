//! A member on a thread of its own could go on leading while the rest of its process stands still, and with it the work that is done only where
//! the store leads. So it looks now and then whether that rest runs, and else lets another lead.

use crate::node::Node;
use crate::ticks::Ticks;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Watches over the runtime of whoever has started the member, until that stops. It stands still when it runs nothing new for as long as a request
/// may take.
pub(crate) async fn drive(node: Arc<Node>, runtime: Handle) {
    let leads = || node.leadership.borrow().is_leader;
    let mut ticks = Ticks::every(node.request_timeout, &node.stop);
    while ticks.next().await {
        if leads() && tokio::time::timeout(node.request_timeout, runtime.spawn(async {})).await.is_err() && leads() {
            tracing::warn!("all of this server but its store stands still: another is to lead");
            let members = node.membership();
            let others = members.voter_ids().filter(|voter| *voter != node.id).collect();
            if let Err(error) = node.hand_over_to_one_of(&members, &others).await {
                tracing::warn!(%error, "leadership stays here");
            }
        }
    }
}
