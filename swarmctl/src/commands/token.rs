//! `token create|ls|update|rm`.

use std::time::Duration;

use swarm_model::OidcRule;
use swarm_proto::v1;

use super::for_each_name;
use super::operator::{
    account_row, print_accounts, print_grants, role_name, scope_text, set_scope, wire_role, with_scope,
};
use crate::cli::{CreateTokenArgs, ListArgs, TokenCommand};
use crate::connection::client::Client;
use crate::connection::oidc::{AUDIENCE_ENV_VAR, OIDC_ENV_VAR};
use crate::connection::selection_variables::HOST_ENV_VAR;
use crate::connection::token_login::TOKEN_ENV_VAR;
use crate::display::output::{rfc3339, short_id};
use crate::failure::{Failure, Result};

const DEFAULT_LIFE: Duration = Duration::from_secs(90 * 24 * 60 * 60);

pub async fn run(client: &Client, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create(args) => create(client, *args).await,
        TokenCommand::Ls(args) => list(client, &args).await,
        TokenCommand::Update(args) => {
            find(&tokens(client).await?, &args.name)?;
            set_scope(client, args).await
        }
        TokenCommand::Rm { tokens: names } => {
            let tokens = tokens(client).await?;
            for_each_name(&names, async |name| remove(client, find(&tokens, name)?).await).await
        }
    }
}

async fn create(client: &Client, args: CreateTokenArgs) -> Result<()> {
    let oidc = args.oidc.to_wire()?;
    let life = args.ttl.or(oidc.is_none().then_some(DEFAULT_LIFE));
    // In the request, 0 means that a rule never expires.
    if life.is_some_and(|life| life.as_millis() == 0) {
        return Err(Failure::usage("invalid token lifetime: --ttl must be greater than 0"));
    }
    let request = v1::CreateTokenRequest {
        name: args.name,
        role: wire_role(args.role) as i32,
        scope: args.scope.to_wire()?,
        life_ms: life.map_or(0, |life| u64::try_from(life.as_millis()).unwrap_or(u64::MAX)),
        oidc,
    };
    let response = client.operators().create_token(request).await?.into_inner();
    let account = response.operator.unwrap_or_default();
    if let Some(rule) = oidc_rule(&account) {
        print_new_rule(&account, &rule, &response.root_digest, &response.managers);
        return Ok(());
    }
    println!("{}", response.token);
    eprintln!(
        "Created the token {} ({}; {}), valid until {}. It cannot be shown again.\nTo use it, set \
         {TOKEN_ENV_VAR} to the token and {HOST_ENV_VAR} to {}.",
        account.name,
        role_name(account.role()),
        scope_text(&account),
        rfc3339(account.token.as_ref().map_or(0, |token| token.expires_at)),
        response.managers.join(",")
    );
    Ok(())
}

fn oidc_rule(account: &v1::Operator) -> Option<OidcRule> {
    account.token.as_ref()?.oidc.clone()?.try_into().ok()
}

fn print_new_rule(account: &v1::Operator, rule: &OidcRule, root_digest: &str, managers: &[String]) {
    let login = format!("{}:{root_digest}", account.name);
    println!("{login}");
    eprintln!(
        "Created the OIDC rule {} ({}; {}) for {rule}.\nTo use it, set {OIDC_ENV_VAR} to the value above, which is \
         not secret, and {HOST_ENV_VAR} to {}.",
        account.name,
        role_name(account.role()),
        scope_text(account),
        managers.join(",")
    );
    if rule.audience != login {
        eprintln!("Set {AUDIENCE_ENV_VAR} on GitHub, or `aud` on GitLab, to {}.", rule.audience);
    }
    if rule.claims.is_empty() {
        eprintln!(
            "warning: without --claim, everyone who can push a branch to the repository can use this rule"
        );
    }
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let row = |account: &v1::Operator| {
        let last_used = account.token.as_ref().map(|token| token.last_used_at).filter(|at| *at != 0);
        let row = account_row(account)
            .column("LAST USED", "LastUsed", last_used.map_or_else(|| "never".to_owned(), rfc3339))
            .field("ID", short_id(&account.id, args.no_trunc));
        let (rule, audience) = oidc_rule(account).map(|it| (it.to_string(), it.audience)).unwrap_or_default();
        with_scope(row, account).column("OIDC", "OIDC", rule).field("Audience", audience)
    };
    let rows = tokens(client).await?.iter().map(row).collect();
    print_accounts(
        rows,
        args,
        &["NAME", "ROLE", "STATE", "EXPIRES", "CREATED BY", "LAST USED", "SCOPE", "OIDC"],
    )
}

async fn remove(client: &Client, account: &v1::Operator) -> Result<()> {
    let request = v1::RemoveOperatorRequest { operator: account.id.clone() };
    let grants = client.operators().remove(request).await?.into_inner();
    println!("{}", account.name);
    print_grants(&account.name, &grants);
    let was_used = account.token.as_ref().is_some_and(|token| token.last_used_at != 0);
    if was_used && account.role() == v1::OperatorRole::Admin {
        eprintln!(
            "warning: {} had the admin role, so it could read the join tokens and the CA key. If it leaked, \
             review `swarmctl events` and `swarmctl node ls`, then run `swarmctl cluster ca --rotate`",
            account.name
        );
    }
    Ok(())
}

async fn tokens(client: &Client) -> Result<Vec<v1::Operator>> {
    let listed =
        client.retry(|| async { client.operators().list(v1::ListOperatorsRequest {}).await }).await?;
    Ok(listed.into_inner().operators.into_iter().filter(|account| account.token.is_some()).collect())
}

fn find<'a>(tokens: &'a [v1::Operator], name: &str) -> Result<&'a v1::Operator> {
    tokens.iter().find(|token| token.name == name || token.id == name).ok_or_else(|| {
        let failure = if name.parse::<swarm_pki::AccessToken>().is_ok() {
            Failure::usage("expected the name of a token, not the token itself")
        } else {
            Failure::failed(format!("token {name:?} not found"))
        };
        failure.hint("swarmctl token ls")
    })
}
