//! The options of `token create` that make an OIDC trust rule instead of a secret token.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use swarm_compose::{key_text, text_file};
use swarm_model::OidcRule;
use swarm_proto::v1;
use swarm_proto::v1::oidc_rule::{Claim, Provider};

use crate::cli::parse;
use crate::failure::{Failure, Result};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("repository").args(["github_repository_id", "gitlab_project_id"])))]
pub struct OidcRuleArgs {
    /// Instead of a secret, trust the OIDC tokens of the GitHub Actions jobs of the repository with this numeric ID
    #[arg(long, value_name = "ID")]
    github_repository_id: Option<u64>,
    /// Instead of a secret, trust the OIDC tokens of the GitLab CI jobs of the project with this numeric ID
    #[arg(long, value_name = "ID")]
    gitlab_project_id: Option<u64>,
    /// Require a claim of the OIDC token, e.g. ref=refs/heads/main; * is a wildcard, and a repeated claim has alternatives
    #[arg(long, requires = "repository", value_parser = parse::key_value, value_name = "NAME=PATTERN")]
    claim: Vec<(String, String)>,
    /// OIDC issuer of a self-hosted GitHub or GitLab [default: the issuer of github.com or gitlab.com]
    #[arg(long, requires = "repository", value_parser = NonEmptyStringValueParser::new(), value_name = "URL")]
    issuer: Option<String>,
    /// PEM file with the private CA of the issuer
    #[arg(long, requires = "issuer", value_name = "FILE")]
    issuer_ca: Option<PathBuf>,
    /// Audience that the OIDC token must have [default: a value that is unique to this rule and cluster]
    #[arg(long, requires = "repository", value_parser = NonEmptyStringValueParser::new())]
    audience: Option<String>,
}

impl OidcRuleArgs {
    /// Returns `None` without a repository ID. The managers validate the rule.
    pub fn to_wire(&self) -> Result<Option<v1::OidcRule>> {
        let (provider, repository_id) = match (self.github_repository_id, self.gitlab_project_id) {
            (Some(id), _) => (Provider::Github, id),
            (None, Some(id)) => (Provider::Gitlab, id),
            (None, None) => return Ok(None),
        };
        let read = |path: &PathBuf| {
            let text = std::fs::File::open(path).and_then(|it| text_file::read(it, OidcRule::MAX_CA_BYTES));
            text.map(|text| key_text::trim_lines(&text))
                .map_err(|error| Failure::unreadable(path.display(), error))
        };
        let claims = self.claim.iter().cloned().map(|(name, pattern)| Claim { name, pattern });
        Ok(Some(v1::OidcRule {
            provider: provider as i32,
            issuer: self.issuer.as_deref().map_or("", |url| url.strip_suffix('/').unwrap_or(url)).to_owned(),
            issuer_ca: self.issuer_ca.as_ref().map(read).transpose()?.unwrap_or_default(),
            audience: self.audience.clone().unwrap_or_default(),
            repository_id,
            claims: claims.collect(),
        }))
    }
}
