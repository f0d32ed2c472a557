//! `cluster operator-token` and `cluster operator ls|update|rm`.

use swarm_model::Scope;
use swarm_proto::v1;

use super::print_list;
use crate::cli::{ListArgs, OperatorCommand, OperatorRole, OperatorTokenArgs, SetScopeArgs};
use crate::connection::client::Client;
use crate::display::output::{ANY_VALUE, Row, filter, rfc3339, short_id};
use crate::failure::{Failure, Result};

pub async fn create_token(client: &Client, args: OperatorTokenArgs) -> Result<()> {
    let OperatorTokenArgs { role, name, scope, ttl, quiet } = args;
    let scope = scope.to_wire()?;
    let request = v1::InviteOperatorRequest {
        name: name.unwrap_or_default(),
        role: wire_role(role) as i32,
        token_life_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        scope,
    };
    let response = client.operators().invite(request).await?.into_inner();
    if quiet {
        println!("{}", response.token);
        return Ok(());
    }
    let operator = response.operator.unwrap_or_default();
    println!(
        "To access this cluster as {} ({}), run this command on your machine before {}:\n",
        operator.name,
        role_name(operator.role()),
        rfc3339(operator.token_until)
    );
    let managers = response.managers.join(",");
    println!("    swarmctl context create swarm --manager {managers} --token {}\n", response.token);
    println!(
        "The token can be used once. To revoke access, run 'swarmctl cluster operator rm {}'.",
        operator.name
    );
    Ok(())
}

pub async fn run(client: &Client, command: OperatorCommand) -> Result<()> {
    match command {
        OperatorCommand::Ls(args) => list(client, &args).await,
        OperatorCommand::Update(args) => set_scope(client, args).await,
        OperatorCommand::Rm { operators } => {
            let mut revoked = Vec::new();
            for operator in operators {
                // An earlier argument's removal has already revoked this token.
                if revoked.contains(&operator) {
                    println!("{operator}");
                    continue;
                }
                let request = v1::RemoveOperatorRequest { operator: operator.clone() };
                let grants = client.operators().remove(request).await?.into_inner();
                println!("{operator}");
                print_grants(&operator, &grants);
                revoked.extend(grants.revoked_tokens.into_iter().chain(grants.revoked_reusable_tokens));
            }
            Ok(())
        }
    }
}

pub async fn set_scope(client: &Client, args: SetScopeArgs) -> Result<()> {
    let Some(scope) = args.scope.to_wire()? else {
        return Err(Failure::usage("--stack is required").cause("the flags replace the whole scope"));
    };
    let request = v1::SetOperatorScopeRequest { operator: args.name, scope: Some(scope) };
    let operator = client.operators().set_scope(request).await?.into_inner();
    println!("{}", operator.name);
    eprintln!("The scope is now: {}.", scope_text(&operator));
    Ok(())
}

/// Reports what happened to the tokens, operators and schedules that a removed operator created.
pub fn print_grants(operator: &str, grants: &v1::RemoveOperatorResponse) {
    for name in &grants.revoked_tokens {
        eprintln!("Revoked the unused token {name}, which {operator} created.");
    }
    for name in &grants.revoked_reusable_tokens {
        eprintln!(
            "Revoked the reusable token {name}, which {operator} created. Jobs that use it need a new token."
        );
    }
    for name in &grants.kept_rules {
        eprintln!(
            "warning: the OIDC rule {name}, which {operator} created, keeps access; to revoke it: swarmctl token \
             rm {name}"
        );
    }
    for name in &grants.scheduled_jobs {
        eprintln!(
            "warning: {operator} created or changed the scheduled job {name}, and it keeps running; to remove \
             it: swarmctl service rm {name}"
        );
    }
    for name in &grants.invited_operators {
        eprintln!(
            "warning: operator {name}, whom {operator} invited, keeps access; to revoke it: swarmctl cluster \
             operator rm {name}"
        );
    }
    for v1::remove_operator_response::BackupSchedule { volume, location } in &grants.backup_schedules {
        let (subject, command) = match volume.as_str() {
            "" => ("the cluster".to_owned(), "cluster backup".to_owned()),
            volume => (format!("volume {volume}"), format!("volume backup {volume}")),
        };
        eprintln!(
            "warning: {operator} scheduled backups of {subject} to {location:?}, and they keep running; to \
             stop them: swarmctl {command} --stop-schedule"
        );
    }
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let operators = client.operators().list(v1::ListOperatorsRequest {}).await?.into_inner().operators;
    let rows = operators.iter().map(|operator| operator_row(operator, args.no_trunc)).collect();
    print_accounts(rows, args, &["NAME", "ROLE", "STATE", "EXPIRES", "CREATED BY", "ID", "KIND", "SCOPE"])
}

pub fn print_accounts(rows: Vec<Row>, args: &ListArgs, headers: &[&str]) -> Result<()> {
    let keys = [
        ("id", "FullID", ANY_VALUE),
        ("name", "Name", ANY_VALUE),
        ("role", "Role", &["read-only", "deployer", "admin"]),
        ("state", "State", &["invited", "active", "expired"]),
    ];
    let mut rows = filter(rows, &args.filter, &keys)?;
    rows.sort_by_key(|row| row.field_text("Name"));
    print_list(&rows, args, "Name", headers)
}

fn operator_row(operator: &v1::Operator, full: bool) -> Row {
    let row = account_row(operator)
        .column("ID", "ID", short_id(&operator.id, full))
        .column("KIND", "Kind", if operator.token.is_some() { "token" } else { "operator" })
        .field("EnrolledAt", rfc3339(operator.enrolled_at));
    with_scope(row, operator)
}

/// Returns the first columns of `operator ls` and `token ls`.
pub fn account_row(operator: &v1::Operator) -> Row {
    let now = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
    let (unexpired_state, until) = match (&operator.token, operator.enrolled_at) {
        (Some(token), _) => ("active", Some(token.expires_at).filter(|at| *at != 0)),
        (None, 0) => ("invited", Some(operator.token_until)),
        (None, _) => ("active", Some(operator.valid_until)),
    };
    let state = if until.is_some_and(|until| until < now) { "expired" } else { unexpired_state };
    Row::default()
        .column("NAME", "Name", operator.name.clone())
        .column("ROLE", "Role", role_name(operator.role()))
        .column("STATE", "State", state)
        .column("EXPIRES", "Expires", until.map_or_else(|| "never".to_owned(), rfc3339))
        .column("CREATED BY", "CreatedBy", operator.created_by.clone())
        .field("FullID", operator.id.clone())
        .field("CreatedAt", rfc3339(operator.created_at))
}

pub fn with_scope(row: Row, operator: &v1::Operator) -> Row {
    let v1::Scope { stacks, hosts, images } = operator.scope.clone().unwrap_or_default();
    row.column("SCOPE", "Scope", scope_text(operator))
        .field("Stacks", stacks)
        .field("RouteHosts", hosts)
        .field("Images", images)
}

pub fn scope_text(operator: &v1::Operator) -> String {
    operator.scope.clone().map_or_else(|| "whole cluster".to_owned(), |scope| Scope::from(scope).to_string())
}

pub fn wire_role(role: OperatorRole) -> v1::OperatorRole {
    match role {
        OperatorRole::ReadOnly => v1::OperatorRole::ReadOnly,
        OperatorRole::Deployer => v1::OperatorRole::Deployer,
        OperatorRole::Admin => v1::OperatorRole::Admin,
    }
}

pub fn role_name(role: v1::OperatorRole) -> &'static str {
    match role {
        v1::OperatorRole::Unspecified => "unknown",
        v1::OperatorRole::ReadOnly => "read-only",
        v1::OperatorRole::Deployer => "deployer",
        v1::OperatorRole::Admin => "admin",
    }
}
