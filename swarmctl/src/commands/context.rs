//! `context create|update|use|ls|show|rm`.

use std::time::SystemTime;

use serde_json::Value;
use swarm_model::MANAGER_PORT;
use swarm_pki::{
    OperatorCredentials, OperatorToken, manager_addresses, port_of, register_operator, with_port,
};
use swarm_proto::v1;

use crate::cli::ContextCommand;
use crate::connection::client::Client;
use crate::connection::context::{ContextEntry, ContextStore, LOCAL_CONTEXT, Target, check_name};
use crate::connection::ssh::Destination;
use crate::display::output::{Format, Row, print, rfc3339};
use crate::failure::{Failure, Result};

pub async fn run(selected: Option<&str>, command: ContextCommand) -> Result<()> {
    let files = ContextStore::open()?;
    match command {
        ContextCommand::Create { name, manager, ssh, token, wait_until, force } => {
            check_name(&name)?;
            if !force && files.names()?.contains(&name) {
                return Err(Failure::failed(format!("context {name:?} already exists"))
                    .hint(format!("choose another name, or: swarmctl context rm {name}")));
            }
            if ssh.is_empty() {
                create(&files, &name, &manager, &token.unwrap_or_default()).await?;
            } else {
                create_ssh(&files, &name, ssh).await?;
            }
            files.set_wait_until(&name, wait_until)?;
            make_current_if_first(&files, &name)
        }
        ContextCommand::Update { name, manager, ssh, wait_until } => {
            if !ssh.is_empty() {
                update_ssh(&files, &name, ssh)?;
            } else if !manager.is_empty() {
                update(&files, &name, &manager)?;
            } else if name != LOCAL_CONTEXT {
                files.entry(&name)?;
            }
            if wait_until.is_some() {
                files.set_wait_until(&name, wait_until)?;
            }
            println!("{name}");
            Ok(())
        }
        ContextCommand::Use { name } => {
            if name == LOCAL_CONTEXT {
                return files.set_current(None);
            }
            files.entry(&name)?;
            files.set_current(Some(&name))?;
            println!("{name}");
            Ok(())
        }
        ContextCommand::Ls(args) => list(&files, selected, &args.format),
        ContextCommand::Show { name, format } => {
            let name = match (name, selected) {
                (Some(name), _) => name,
                (None, Some(selected)) => selected.to_owned(),
                (None, None) => files.current()?.ok_or_else(|| {
                    Failure::failed("no current context is set").hint("swarmctl context ls")
                })?,
            };
            show(&files, &name, format.as_ref())
        }
        ContextCommand::Rm { names } => {
            for name in names {
                files.remove(&name)?;
                println!("{name}");
            }
            Ok(())
        }
    }
}

async fn create(files: &ContextStore, name: &str, managers: &[String], token: &str) -> Result<()> {
    let token: OperatorToken =
        token.parse().map_err(|error| Failure::usage("invalid operator token").cause(format!("{error}")))?;
    let (registration, responding_manager) =
        register_operator(&token, managers).await.map_err(|error| Failure::from(&error))?;
    let credentials = registration.credentials;
    // The addresses that the user gave come first, because they are reachable from here. The cluster may report more.
    let port = port_of(&responding_manager).unwrap_or(MANAGER_PORT);
    let mut all = vec![responding_manager];
    all.extend(managers.iter().map(|specified| with_port(specified, port)));
    all.extend(registration.managers);
    let mut seen = std::collections::BTreeSet::new();
    all.retain(|address| seen.insert(address.clone()));
    files.save(name, &all, &credentials)?;
    let role = credentials.identity().role;
    println!(
        "Created context {name:?} for operator {} ({role}) in cluster {}, valid until {}.",
        credentials.name(),
        credentials.identity().cluster,
        format_expiry(&credentials)
    );
    Ok(())
}

async fn create_ssh(files: &ContextStore, name: &str, ssh: Vec<Destination>) -> Result<()> {
    let mut local = Client::connect(&Target::SshNode(ssh[0].clone())).await?.local("context create")?;
    let cluster = local.status(v1::LocalStatusRequest {}).await?.into_inner().cluster_id;
    if cluster.is_empty() {
        return Err(Failure::failed(format!("{} is not part of a cluster", ssh[0]))
            .hint("swarmctl cluster create USER@HOST..."));
    }
    files.save_entry(name, &ContextEntry::Ssh { ssh, cluster: cluster.clone() })?;
    println!("Created context {name:?} for cluster {cluster}.");
    Ok(())
}

fn update_ssh(files: &ContextStore, name: &str, ssh: Vec<Destination>) -> Result<()> {
    let ContextEntry::Ssh { cluster, .. } = files.entry(name)? else {
        return Err(Failure::failed(format!("context {name:?} does not use SSH"))
            .hint("swarmctl context create NAME --ssh USER@HOST"));
    };
    files.save_entry(name, &ContextEntry::Ssh { ssh, cluster })
}

fn make_current_if_first(files: &ContextStore, name: &str) -> Result<()> {
    if files.current()?.is_none() {
        files.set_current(Some(name))?;
        println!("This is now the current context.");
    } else {
        println!("To switch to this context: swarmctl context use {name}");
    }
    Ok(())
}

fn update(files: &ContextStore, name: &str, specified: &[String]) -> Result<()> {
    let ContextEntry::Managers { managers } = files.entry(name)? else {
        return Err(Failure::failed(format!(
            "context {name:?} uses SSH or a local socket, and has no manager addresses"
        )));
    };
    for address in specified {
        manager_addresses(address).map_err(|error| Failure::usage(format!("invalid --manager: {error}")))?;
    }
    let port = managers.first().and_then(|first| port_of(first)).unwrap_or(MANAGER_PORT);
    let managers: Vec<String> = specified.iter().map(|address| with_port(address, port)).collect();
    files.save_managers(name, &managers)
}

fn format_expiry(credentials: &OperatorCredentials) -> String {
    let until = credentials.valid_until().unwrap_or(SystemTime::UNIX_EPOCH);
    let micros = until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    rfc3339(u64::try_from(micros).unwrap_or(u64::MAX))
}

fn list(files: &ContextStore, selected: Option<&str>, format: &Format) -> Result<()> {
    let current = match selected {
        Some(selected) => Some(selected.to_owned()),
        None => files.current()?,
    };
    let rows: Vec<Row> = files
        .names()?
        .iter()
        .map(|name| context_row(files, name, current.as_deref() == Some(name)))
        .collect();
    print(&rows, format, &["NAME", "CURRENT", "OPERATOR", "ROLE", "EXPIRES", "MANAGERS"])
}

/// Builds a context's row. A context that cannot be read is listed with the error.
fn context_row(files: &ContextStore, name: &str, current: bool) -> Row {
    let [mut operator, mut role, mut expires, mut error] = [const { String::new() }; 4];
    let managers = match files.entry(name) {
        Ok(ContextEntry::Socket { endpoint }) => vec![endpoint],
        Ok(ContextEntry::Ssh { ssh, .. }) => ssh.iter().map(|host| format!("ssh://{host}")).collect(),
        Ok(ContextEntry::Managers { managers }) => {
            match files.credentials(name) {
                Ok(credentials) => {
                    credentials.name().clone_into(&mut operator);
                    role = credentials.identity().role.to_string();
                    expires = format_expiry(&credentials);
                }
                Err(failure) => error = failure.to_string(),
            }
            managers
        }
        Err(failure) => {
            error = failure.to_string();
            Vec::new()
        }
    };
    Row::default()
        .column("NAME", "Name", name)
        .column("CURRENT", "Current", if current { "*" } else { "" })
        .column("OPERATOR", "Operator", operator)
        .column("ROLE", "Role", role)
        .column("EXPIRES", "Expires", expires)
        .column("MANAGERS", "Managers", managers.join(", "))
        .field("Error", error)
}

fn show(files: &ContextStore, name: &str, format: Option<&Format>) -> Result<()> {
    let current = files.current()?.as_deref() == Some(name);
    let mut object = serde_json::json!({ "Name": name, "Current": current });
    match files.entry(name)? {
        ContextEntry::Socket { endpoint } => object["Endpoint"] = Value::from(endpoint),
        ContextEntry::Ssh { ssh, cluster } => {
            object["SSH"] = ssh.into_iter().map(String::from).collect();
            object["ClusterID"] = Value::from(cluster);
        }
        ContextEntry::Managers { managers } => {
            let credentials = files.credentials(name)?;
            object["Managers"] = Value::from(managers);
            object["Operator"] = Value::from(credentials.name());
            object["Role"] = Value::from(credentials.identity().role.to_string());
            object["ClusterID"] = Value::from(credentials.identity().cluster.to_string());
            object["Expires"] = Value::from(format_expiry(&credentials));
        }
    }
    object["WaitUntil"] = Value::from(files.wait_until(name)?.unwrap_or_default().name());
    super::print_objects(vec![object], format)
}
