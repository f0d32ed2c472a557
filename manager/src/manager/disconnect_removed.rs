//! Disconnects removed nodes and operators, expired tokens, and accounts whose scope changed.

use std::time::Duration;

use swarm_model::Id;
use swarm_pki::RevocationList;

use crate::engine::Engine;

/// The longest wait for the next token to expire.
const MAX_SLEEP: Duration = Duration::from_secs(60 * 60);

pub(super) async fn disconnect_removed_peers(engine: Engine, revoked: RevocationList) {
    let (mut nodes, mut operators) = (engine.removed_nodes(), engine.operators());
    let mut before = operators.borrow().clone();
    loop {
        let (now, current) = (engine.clock().now(), operators.borrow_and_update().clone());
        let mut removed: Vec<Id> = nodes.borrow_and_update().iter().map(|(node, _)| node.0).collect();
        removed.extend(current.removed().map(|(operator, _)| operator.0));
        let mut sleep = MAX_SLEEP;
        for account in current.accounts() {
            match account.token.as_ref().and_then(|token| token.expires_at) {
                Some(expiry) if expiry <= now => removed.push(account.id.0),
                Some(expiry) => sleep = sleep.min(expiry.since(now)),
                None => {}
            }
            // An open stream keeps the scope that it started with.
            if before.account(account.id).is_some_and(|former| former.scope != account.scope) {
                revoked.disconnect(account.id.0);
            }
        }
        revoked.set(removed);
        before = current;
        let changed = tokio::select! {
            changed = nodes.changed() => changed,
            changed = operators.changed() => changed,
            () = tokio::time::sleep(sleep) => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}
