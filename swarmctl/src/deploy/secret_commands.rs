//! `--secret-command`: replaces the content of Compose secrets with the output of commands.
//!
//! The Compose files are untrusted, so they affect neither a command nor its directory and environment.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use swarm_compose::Project;
use swarm_model::{SECRET_COMMAND_LABEL, SystemFields};
use swarm_proto::v1;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use crate::cli::SecretCommandArgs;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};

/// The time limit of one command, long enough to type a passphrase or touch a hardware key.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The size limit of a secret.
const MAX_OUTPUT_BYTES: u64 = 500 << 10;
/// Text that identifies the files of sops, age, GnuPG and Ansible Vault.
const ENCRYPTION_MARKERS: [&str; 5] = [
    "ENC[AES256_GCM,",
    "age-encryption.org/v1",
    "-----BEGIN AGE ENCRYPTED FILE-----",
    "-----BEGIN PGP MESSAGE-----",
    "$ANSIBLE_VAULT;",
];

/// Fails if a deployed secret came from a command, and this deployment would replace it with the file's source.
pub async fn check_deployed(client: &Client, project: &Project, args: &SecretCommandArgs) -> Result<()> {
    check_names(project, args)?;
    if without_command(project, args).next().is_none() {
        return Ok(());
    }
    let request = v1::ListFilesRequest { kind: v1::FileKind::Secret as i32 };
    check_sources(project, args, &client.files().list(request).await?.into_inner().files)
}

/// Runs the commands of the secrets that the selected services use, and stores their output in `project`.
pub async fn run(project: &mut Project, args: &SecretCommandArgs) -> Result<()> {
    check_names(project, args)?;
    for (name, secret) in without_command(project, args) {
        if is_encrypted(Path::new(secret.text_of("file"))) {
            eprintln!(
                "warning: the file of secret {name} seems to be encrypted, and is used as it is; to decrypt it, pass \
                 --secret-command '{name}=COMMAND'"
            );
        }
    }
    for (name, command) in &args.secret_command {
        if project.entries("secrets").any(|(used, _)| used == name) {
            // The message omits the command, which may contain a password.
            let failed =
                |cause| Failure::failed(format!("the command for secret {name} failed")).cause(cause);
            let output = read_output(command, COMMAND_TIMEOUT).await.map_err(failed)?;
            project.secret_outputs.insert(name.clone(), output);
        }
    }
    Ok(())
}

/// The secrets whose content comes from their source in the Compose files.
fn without_command<'a>(
    project: &'a Project,
    args: &'a SecretCommandArgs,
) -> impl Iterator<Item = (&'a String, &'a swarm_compose::Node)> {
    project.entries("secrets").filter(|(name, secret)| {
        !secret.is_true("external") && args.secret_command.iter().all(|(given, _)| given != *name)
    })
}

fn check_names(project: &Project, args: &SecretCommandArgs) -> Result<()> {
    let mut seen = BTreeSet::new();
    for (name, command) in &args.secret_command {
        let invalid = |reason: &str| Failure::usage(format!("--secret-command: secret {name:?} {reason}"));
        if !project.declared_secrets.contains(name) {
            let declared: Vec<&str> = project.declared_secrets.iter().map(String::as_str).collect();
            return Err(invalid("not found in the Compose files").hint(match declared.as_slice() {
                [] => "define the secret under the top-level `secrets` key".to_owned(),
                names => format!("available secrets: {}", names.join(", ")),
            }));
        }
        if project.entries("secrets").any(|(used, secret)| used == name && secret.is_true("external")) {
            return Err(invalid("is external, so a deployment does not set its content")
                .hint("define the secret with `file:` or `environment:`"));
        }
        if command.trim().is_empty() {
            return Err(invalid("has an empty command"));
        }
        if !seen.insert(name) {
            return Err(invalid("has more than one command"));
        }
    }
    Ok(())
}

fn check_sources(project: &Project, args: &SecretCommandArgs, deployed: &[v1::FileObject]) -> Result<()> {
    for (name, secret) in without_command(project, args) {
        let full_name = secret.text_of("name");
        if deployed.iter().any(|it| it.name == full_name && it.labels.is_from_command()) {
            return Err(Failure::failed(format!("secret {name} requires --secret-command"))
                .cause("its deployed content came from a command, so its source in the Compose file may be encrypted")
                .hint(format!(
                    "pass --secret-command '{name}=COMMAND'; to deploy the source instead, first run: swarmctl secret \
                     update {full_name} --label-rm {SECRET_COMMAND_LABEL}"
                )));
        }
    }
    Ok(())
}

/// Reads only regular files, because a pipe can be read only once.
fn is_encrypted(path: &Path) -> bool {
    let mut content = Vec::new();
    let read = |file: std::fs::File| file.take(MAX_OUTPUT_BYTES).read_to_end(&mut content);
    if !path.is_file() || std::fs::File::open(path).and_then(read).is_err() {
        return false;
    }
    let text = String::from_utf8_lossy(&content);
    ENCRYPTION_MARKERS.iter().any(|marker| text.contains(marker))
}

/// The command keeps stderr and the terminal for its errors and prompts. Stdin belongs to `-f -` and `compose run`.
async fn read_output(command: &str, timeout: Duration) -> std::result::Result<Vec<u8>, String> {
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = shell.spawn().map_err(|error| format!("cannot start /bin/sh: {error}"))?;
    let mut stdout = child.stdout.take().expect("stdout is piped").take(MAX_OUTPUT_BYTES + 1);
    let finish = async {
        let mut output = Vec::new();
        stdout.read_to_end(&mut output).await.map_err(|error| error.to_string())?;
        if output.len() as u64 > MAX_OUTPUT_BYTES {
            return Err(format!("its output exceeds the limit of {} KiB", MAX_OUTPUT_BYTES >> 10));
        }
        match child.wait().await.map_err(|error| error.to_string())? {
            status if !status.success() => Err(format!("it ended with {status}")),
            _ if output.trim_ascii().is_empty() => Err("its output is empty".to_owned()),
            _ => Ok(output),
        }
    };
    let timed_out = |_| format!("it timed out after {} s", timeout.as_secs());
    tokio::time::timeout(timeout, finish).await.map_err(timed_out)?
}
