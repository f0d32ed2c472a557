//! `cluster update --autolock`, `cluster unlock-key` and `cluster unlock`: the key that unlocks restarted managers.

use swarm_compose::key_text;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::display::prompt::{self, Echo};
use crate::failure::{Failure, Result};

pub async fn set(client: &Client, autolock: bool) -> Result<()> {
    let before = client.clusters().get_unlock_key(v1::GetUnlockKeyRequest {}).await?.into_inner();
    let key = client.clusters().set_autolock(v1::SetAutolockRequest { autolock }).await?.into_inner();
    match (key.unlock_key.is_empty(), before.id == key.id) {
        (true, true) => println!("Autolock is already disabled."),
        (true, false) => println!("Autolock is disabled. Managers now start without an unlock key."),
        (false, true) => {
            println!(
                "Autolock is already enabled (key ID {}). To show the key: swarmctl cluster unlock-key",
                key.id
            )
        }
        (false, false) => {
            println!("Autolock is enabled.");
            print_key(&key);
        }
    }
    Ok(())
}

pub async fn show_key(client: &Client, quiet: bool, rotate: bool) -> Result<()> {
    let key = if rotate {
        client.clusters().rotate_unlock_key(v1::RotateUnlockKeyRequest {}).await?.into_inner()
    } else {
        client.clusters().get_unlock_key(v1::GetUnlockKeyRequest {}).await?.into_inner()
    };
    if key.unlock_key.is_empty() {
        return Err(Failure::failed("no unlock key is set: autolock is disabled")
            .hint("swarmctl cluster update --autolock=true"));
    }
    if quiet {
        println!("{}", key.unlock_key);
        return Ok(());
    }
    if rotate {
        println!(
            "The unlock key was rotated. Keep the old key for now: a manager that is currently down \
             needs it for its next unlock."
        );
    }
    print_key(&key);
    Ok(())
}

fn print_key(key: &v1::UnlockKey) {
    println!(
        "To unlock a manager after it restarts, run `swarmctl cluster unlock` and enter this key \
         ({}):\n",
        key.id
    );
    println!("    {}\n", key.unlock_key);
    println!(
        "Store the key safely, not on a manager. Without it, a locked manager's data cannot be \
         decrypted."
    );
}

pub async fn unlock(client: &Client) -> Result<()> {
    let local = client.local("cluster unlock")?.status(v1::LocalStatusRequest {}).await?.into_inner();
    if !local.locked {
        println!("This node is not locked.");
        return Ok(());
    }
    let unlock_key = read_key().await?;
    client.local("cluster unlock")?.unlock(v1::UnlockRequest { unlock_key }).await?;
    println!("This manager is unlocked.");
    Ok(())
}

/// Prompts for the unlock key. Empty input is an error.
pub async fn read_key() -> Result<String> {
    match key_text::clean(&prompt::read_line("Unlock key: ", Echo::Off).await?).as_str() {
        "" => Err(Failure::usage("no unlock key was given").hint("swarmctl cluster unlock < FILE")),
        key => Ok(key.to_owned()),
    }
}
