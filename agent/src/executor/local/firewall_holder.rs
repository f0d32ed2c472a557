//! Whose the firewall's tables are while no daemon runs.
//!
//! They belong to a socket that a process beside this one holds too, so that a flush of the machine's rules harms no task,
//! whatever becomes of this process. A daemon that stops hands them over to nobody in particular, and ends that process, where
//! no container needs it, or where an older version may come next, which could not take them back.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_network::FirewallSocket;
use swarm_runtime::{Held, Holder};
use tokio_util::task::AbortOnDropHandle;

use super::Local;
use crate::error_text::chain;
use crate::pidfd::ended;

/// The socket that the tables belong to, and from now on somebody holds it too.
pub(super) fn socket(node: &Arc<Local>) -> Result<FirewallSocket, String> {
    if let Some(holder) = node.runtime.holder(Held::Firewall) {
        match take_back(&holder) {
            Ok(Some(socket)) => return keep_held(node, holder, socket),
            Ok(None) => {}
            Err(error) => tracing::warn!(
                error,
                "cannot take over the nftables tables from the previous swarmd run; recreating them"
            ),
        }
    }
    let socket = FirewallSocket::open().map_err(|error| chain(&error))?;
    match node.runtime.hold(Held::Firewall, socket.as_fd(), &[]) {
        Ok(holder) => keep_held(node, holder, socket.held()),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot start the firewall helper process that protects swarmd's nftables rules; if `nft flush \
                 ruleset` is run while swarmd is stopped, containers may be left without a firewall"
            );
            Ok(socket)
        }
    }
}

fn take_back(holder: &Holder) -> Result<Option<FirewallSocket>, String> {
    let copy = holder.file().map_err(|error| error.to_string())?;
    FirewallSocket::take_back(copy).map_err(|error| chain(&error))
}

/// What starts another holder whenever somebody ends it. One at a time: two would end each other's.
pub(super) type HolderWatch = Mutex<Option<AbortOnDropHandle<()>>>;

fn keep_held(node: &Arc<Local>, holder: Holder, socket: FirewallSocket) -> Result<FirewallSocket, String> {
    let copy = socket.as_fd().try_clone_to_owned().map_err(|error| error.to_string())?;
    let watch = node.work.spawn(watch(Arc::clone(node), holder, copy));
    *node.holder_watch.lock() = Some(AbortOnDropHandle::new(watch));
    Ok(socket)
}

async fn watch(node: Arc<Local>, mut holder: Holder, socket: OwnedFd) {
    loop {
        let held = tokio::select! {
            () = node.stopping.cancelled() => return,
            ended = ended(holder.pidfd()) => match ended {
                Ok(()) => hold_again(&node, &socket).await,
                Err(error) => Err(error),
            }
        };
        holder = match held {
            Ok(next) => next,
            Err(error) => {
                return tracing::error!(
                    %error,
                    "cannot monitor or restart the firewall helper process, so the nftables tables \
                     may be lost when swarmd exits: restart swarmd"
                );
            }
        };
        tracing::warn!(
            "the firewall helper process, which protects swarmd's nftables rules, exited and was restarted"
        );
    }
}

async fn hold_again(node: &Arc<Local>, socket: &OwnedFd) -> io::Result<Holder> {
    let (node, socket) = (Arc::clone(node), socket.try_clone()?);
    tokio::task::spawn_blocking(move || node.runtime.hold(Held::Firewall, socket.as_fd(), &[])).await?
}

/// Ends the holder when nothing needs it any more.
pub(super) fn end(holder: Option<Holder>) -> Result<(), String> {
    let ended = holder.map_or(Ok(()), Holder::end);
    ended.map_err(|error| format!("cannot stop the firewall helper process: {error}"))
}
