//! `registry login|logout|ls|update`.

use std::io::IsTerminal;

use swarm_compose::{key_text, text_file};
use swarm_proto::v1;
use swarm_proto::v1::update_registry_request::{Credentials, Mirrors};

use super::print_list;
use crate::cli::{ListArgs, LoginArgs, RegistryArgs, RegistryCommand};
use crate::connection::client::Client;
use crate::connection::docker_login;
use crate::display::output::{ANY_VALUE, Row, filter, relative_time, rfc3339, time_ago};
use crate::display::prompt::{self, Echo};
use crate::failure::{Failure, Result};

/// The maximum size of a password or certificate bundle that the managers store.
const MAX_CREDENTIAL_BYTES: usize = 500 << 10;

pub async fn run(client: &Client, command: RegistryCommand) -> Result<()> {
    match command {
        RegistryCommand::Login(args) => login(client, args).await,
        RegistryCommand::Logout { registry } => {
            let existing = list_registries(client).await?;
            let credentials = Some(Credentials::default());
            let request = v1::UpdateRegistryRequest { name: registry, credentials, ..Default::default() };
            let registry = client.registries().update(request).await?.into_inner();
            let had_login = |it: &v1::Registry| it.name == registry.name && !it.username.is_empty();
            if existing.iter().any(had_login) {
                println!("Removed the cluster's login credentials for {}", registry.name);
            } else {
                // As in Docker, logging out without being logged in is not an error.
                println!("The cluster was not logged in to {}: see swarmctl registry ls", registry.name);
            }
            Ok(())
        }
        RegistryCommand::Ls(args) => list(client, &args).await,
        RegistryCommand::Update { registry, args, mirror_add, mirror_rm } => {
            let mut request = update_request(registry, args)?;
            if !mirror_add.is_empty() || !mirror_rm.is_empty() {
                let mut mirrors = mirrors_of(client, &request.name).await?;
                mirrors.retain(|mirror| !mirror_rm.contains(mirror) && !mirror_add.contains(mirror));
                mirrors.extend(mirror_add);
                request.mirrors = Some(Mirrors { mirrors });
            }
            println!("{}", client.registries().update(request).await?.into_inner().name);
            Ok(())
        }
    }
}

async fn login(client: &Client, args: LoginArgs) -> Result<()> {
    let LoginArgs { registry, username, password, password_stdin, credential_helper, args } = args;
    if credential_helper.is_some() {
        let request = v1::UpdateRegistryRequest { credential_helper, ..update_request(registry, args)? };
        return login_with_helper(client, request).await;
    }
    let existing = if username.is_none() { docker_login::find(&registry).await? } else { None };
    let credentials = match (existing, username, password) {
        (Some(login), ..) => {
            println!("Using the credentials of {} from {}", login.username, login.source);
            Credentials { username: login.username, password: login.password }
        }
        (None, Some(username), Some(password)) => {
            eprintln!(
                "warning: --password may be visible to other users of this machine; use \
                 --password-stdin"
            );
            Credentials { username, password }
        }
        (None, Some(username), None) if password_stdin => {
            Credentials { username, password: read_password()? }
        }
        (None, username, _) => prompt_credentials(&registry, username).await?,
    };
    let credentials =
        Credentials { username: key_text::trim(&credentials.username).to_owned(), ..credentials };
    // A password may contain any character, so none is removed.
    if let Some(stray) = key_text::describe_stray(&credentials.password) {
        eprintln!("warning: the password {stray}, which is sent as part of the password");
    }
    let request =
        v1::UpdateRegistryRequest { credentials: Some(credentials), ..update_request(registry, args)? };
    let registry = client.registries().update(request).await?.into_inner();
    println!("Login Succeeded");
    if registry.expires_at > 0 {
        eprintln!(
            "This password is a temporary token (expiry: {}). Nodes cannot pull from {} after it \
             expires. To have the cluster renew it, log in with --credential-helper NAME.",
            relative_time(registry.expires_at),
            registry.name
        );
    }
    Ok(())
}

async fn login_with_helper(client: &Client, request: v1::UpdateRegistryRequest) -> Result<()> {
    let helper = client.registries().update(request).await?.into_inner().credential_helper;
    println!("Login Succeeded");
    eprintln!(
        "The leader renews this login automatically with the credential helper. Install \
         docker-credential-{helper} on every manager."
    );
    Ok(())
}

async fn prompt_credentials(registry: &str, username: Option<String>) -> Result<Credentials> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(format!(
            "cannot prompt for the credentials for {registry}: stdin is not a terminal"
        ))
        .hint(format!("swarmctl registry login --username USER --password-stdin {registry} < FILE")));
    }
    let username = match username {
        Some(username) => username,
        None => prompt::read_line("Username: ", Echo::On).await?.trim().to_owned(),
    };
    let password = prompt::read_line("Password: ", Echo::Off).await?;
    let password = password.trim_end_matches(['\r', '\n']).to_owned();
    if username.is_empty() || password.is_empty() {
        return Err(Failure::usage("a username and a password are required"));
    }
    Ok(Credentials { username, password })
}

/// Reads the password from stdin. Like Docker, strips the trailing line break.
fn read_password() -> Result<String> {
    let password = text_file::read_strict(std::io::stdin(), MAX_CREDENTIAL_BYTES)
        .map_err(|error| Failure::failed("cannot read the password from stdin").cause(error.to_string()))?;
    match password.trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::usage("the password from stdin is empty")),
        password => Ok(password.to_owned()),
    }
}

/// Builds an update request with the connection settings (`--ca`, `--plain-http`).
fn update_request(
    name: String,
    RegistryArgs { ca, plain_http }: RegistryArgs,
) -> Result<v1::UpdateRegistryRequest> {
    let certificates = match ca.as_deref() {
        None => None,
        Some("") => Some(String::new()),
        Some(path) => {
            let unreadable = |error: std::io::Error| Failure::unreadable(path, error);
            let text = read_pem(path).map_err(unreadable)?;
            if !text.contains("-----BEGIN CERTIFICATE-----") {
                return Err(Failure::failed(format!("no certificate found in {path}"))
                    .hint("specify a PEM file that contains -----BEGIN CERTIFICATE-----"));
            }
            Some(text)
        }
    };
    Ok(v1::UpdateRegistryRequest { name, plain_http, certificates, ..Default::default() })
}

/// Reads a PEM file. Text outside the `BEGIN` and `END` lines is a comment (RFC 7468) and may be invalid UTF-8.
fn read_pem(path: &str) -> std::io::Result<String> {
    let text = key_text::trim_lines(&text_file::read(std::fs::File::open(path)?, MAX_CREDENTIAL_BYTES)?);
    let mut in_block = false;
    text_file::check_lines(&text, |line| {
        in_block = line.starts_with("-----BEGIN") || (in_block && !line.starts_with("-----END"));
        !in_block
    })?;
    Ok(text.replace(text_file::INVALID_UTF8_MARKER, "\u{fffd}"))
}

async fn list_registries(client: &Client) -> Result<Vec<v1::Registry>> {
    Ok(client.registries().list(v1::ListRegistriesRequest {}).await?.into_inner().registries)
}

async fn mirrors_of(client: &Client, name: &str) -> Result<Vec<String>> {
    let existing = list_registries(client).await?.into_iter().find(|registry| registry.name == name);
    Ok(existing.map(|registry| registry.mirrors).unwrap_or_default())
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let rows = list_registries(client).await?.iter().map(registry_row).collect();
    let rows = filter(rows, &args.filter, &[("name", "Name", ANY_VALUE), ("user", "User", ANY_VALUE)])?;
    let headers = ["REGISTRY", "USER", "PASSWORD ENDS", "UPDATED", "CONNECTION", "MIRRORS"];
    print_list(&rows, args, "Name", &headers)
}

fn registry_row(registry: &v1::Registry) -> Row {
    let connection = match (registry.plain_http, registry.certificates.is_empty()) {
        (true, _) => "plain HTTP",
        (false, true) => "TLS",
        (false, false) => "TLS, own CA",
    };
    let updated = registry.meta.map_or(0, |meta| meta.updated_at);
    Row::default()
        .column("REGISTRY", "Name", registry.name.clone())
        .column("USER", "User", registry.username.clone())
        .column("PASSWORD ENDS", "Ends", relative_time(registry.expires_at))
        .column("UPDATED", "Updated", time_ago(updated))
        .column("CONNECTION", "Connection", connection)
        .column("MIRRORS", "Mirrors", registry.mirrors.join(", "))
        .field("CredentialHelper", registry.credential_helper.clone())
        .field("EndsAt", rfc3339(registry.expires_at))
        .field("UpdatedAt", rfc3339(updated))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_files_may_have_invalid_utf8_only_outside_blocks() {
        let read = |content: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            read_pem(file.path().to_str().unwrap()).map_err(|error| error.to_string())
        };
        let text = read(b"\xe9\r\n-----BEGIN X-----\r\nAA\r\n-----END X-----\r\n\xe9").unwrap();
        assert_eq!(text, "\u{fffd}\n-----BEGIN X-----\nAA\n-----END X-----\n\u{fffd}");
        let error = read(b"-----BEGIN X-----\nA\xe9\n-----END X-----\n").unwrap_err();
        assert!(error.starts_with("line 2 contains bytes that are not valid UTF-8"), "{error}");
    }
}
