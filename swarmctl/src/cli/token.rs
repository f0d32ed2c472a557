//! The arguments of `token` and `cluster operator-token`, and the scope flags that they share.

use std::time::Duration;

use clap::{Args, Subcommand};
use swarm_model::Scope;
use swarm_proto::v1;

use super::oidc::OidcRuleArgs;
use super::{ListArgs, OperatorRole};
use crate::cli::parse;
use crate::failure::{Failure, Result};

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a reusable token for SWARMCTL_TOKEN, or an OIDC rule for SWARMCTL_OIDC, and print that value
    Create(Box<CreateTokenArgs>),
    /// List reusable tokens and OIDC rules
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Replace the scope of a token
    Update(SetScopeArgs),
    /// Revoke reusable tokens and OIDC rules immediately
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true, value_name = "NAME")]
        tokens: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct CreateTokenArgs {
    /// Name of the token, which the audit log shows
    pub name: String,
    /// Role of the token
    #[arg(long, value_enum, default_value = "deployer")]
    pub role: OperatorRole,
    #[command(flatten)]
    pub scope: ScopeArgs,
    /// Validity period of the token, at most 3650d [default: 90d; an OIDC rule does not expire]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub oidc: OidcRuleArgs,
}

#[derive(Debug, Args)]
pub struct OperatorTokenArgs {
    /// Role of the operator
    #[arg(long, value_enum, default_value = "admin")]
    pub role: OperatorRole,
    /// Name of the operator [default: a generated name]
    #[arg(long)]
    pub name: Option<String>,
    #[command(flatten)]
    pub scope: ScopeArgs,
    /// Validity period of the single-use token, at most 24h
    #[arg(long, value_parser = parse::duration, value_name = "DURATION", default_value = "15m")]
    pub ttl: Duration,
    /// Print only the token
    #[arg(short, long)]
    pub quiet: bool,
}

#[derive(Debug, Args)]
pub struct SetScopeArgs {
    pub name: String,
    #[command(flatten)]
    pub scope: ScopeArgs,
}

#[derive(Debug, Args)]
pub struct ScopeArgs {
    /// Limit access to the stacks that match, e.g. 'shop-pr-*'; repeatable. Without it, a new account has no scope
    #[arg(long = "stack", value_name = "PATTERN")]
    stacks: Vec<String>,
    /// With --stack, allow routes for the hosts that match, e.g. '*.shop.example.com'; repeatable [default: none]
    #[arg(long = "route-host", value_name = "PATTERN", requires = "stacks")]
    hosts: Vec<String>,
    /// With --stack, also allow the image repositories that match, e.g. 'ghcr.io/acme/shop*'; repeatable
    #[arg(long = "image", value_name = "PATTERN", requires = "stacks")]
    images: Vec<String>,
}

impl ScopeArgs {
    /// Returns `None` without `--stack`.
    pub fn to_wire(&self) -> Result<Option<v1::Scope>> {
        if self.stacks.is_empty() {
            return Ok(None);
        }
        let hosts = self.hosts.iter().map(|host| host.to_ascii_lowercase()).collect();
        let scope = Scope { stacks: self.stacks.clone(), hosts, images: self.images.clone() };
        scope.validate().map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Some(v1::Scope::from(&scope)))
    }
}
