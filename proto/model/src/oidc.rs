//! OIDC trust rules, which decide from the claims of an ID token whether a CI job may act as an account.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::SpecError;
use crate::scope::matches_pattern;

/// The GitHub events that a rule accepts without naming them. Anyone can cause some other events, such as
/// `pull_request_target` and `issue_comment`, and their tokens have the default branch as `ref`.
const DEFAULT_GITHUB_EVENTS: [&str; 7] = [
    "merge_group",
    "pull_request",
    "push",
    "release",
    "repository_dispatch",
    "schedule",
    "workflow_dispatch",
];
const GITHUB_EVENT_CLAIM: &str = "event_name";

/// The CI system, which determines the names of the claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OidcProvider {
    GitHub,
    GitLab,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OidcRule {
    pub provider: OidcProvider,
    /// The issuer's URL, exactly as in the `iss` claim.
    pub issuer: String,
    /// The PEM certificates to trust for the issuer in addition to the system's, or an empty string.
    pub issuer_ca: String,
    pub audience: String,
    /// The GitHub repository or GitLab project. Unlike a name, an ID never passes to another owner.
    pub repository_id: u64,
    /// Pairs of a claim and a pattern. Each listed claim must match one of its patterns.
    pub claims: Vec<(String, String)>,
}

/// The claims of an ID token whose signature is verified. Numbers and booleans are converted to text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OidcClaims {
    pub audiences: Vec<String>,
    pub values: BTreeMap<String, String>,
}

/// The reason why a rule does not accept a job.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OidcMismatch {
    /// The message omits the rule's values, because any repository of the issuer can get this far.
    #[error("the job belongs to another repository: its claim {claim} is {found:?}")]
    Repository { claim: &'static str, found: String },
    #[error("the ID token's audience is {found:?}, but the rule requires {required:?}")]
    Audience { found: Vec<String>, required: String },
    #[error("the ID token has no claim {0}, which the rule requires")]
    MissingClaim(String),
    #[error("the claim {claim} is {found:?}, but the rule requires {}", .patterns.join(" or "))]
    Claim { claim: String, found: String, patterns: Vec<String> },
    #[error("the event {0:?} is accepted only by a rule that was created with --claim event_name={0}")]
    Event(String),
}

impl OidcProvider {
    pub fn default_issuer(self) -> &'static str {
        match self {
            Self::GitHub => "https://token.actions.githubusercontent.com",
            Self::GitLab => "https://gitlab.com",
        }
    }

    fn repository_claim(self) -> &'static str {
        match self {
            Self::GitHub => "repository_id",
            Self::GitLab => "project_id",
        }
    }
}

impl OidcRule {
    const MAX_CLAIMS: usize = 32;
    const MAX_TEXT_BYTES: usize = 512;
    pub const MAX_CA_BYTES: usize = 16 << 10;

    pub fn validate(&self) -> Result<(), SpecError> {
        let invalid = |field, reason: &str| Err(SpecError::Invalid { field, reason: reason.to_owned() });
        check_text("issuer", &self.issuer)?;
        check_text("audience", &self.audience)?;
        if !is_issuer_url(&self.issuer) {
            let reason = "must be an https:// URL, or http:// for a loopback address, without a login, query or \
                          trailing slash";
            return invalid("issuer", reason);
        }
        if self.issuer_ca.len() > Self::MAX_CA_BYTES || self.issuer_ca.contains("PRIVATE KEY") {
            return invalid("issuer CA", "must be at most 16 KiB of certificates, without a private key");
        }
        if self.repository_id == 0 {
            return Err(SpecError::Missing { field: "repository ID" });
        }
        if self.claims.len() > Self::MAX_CLAIMS {
            return invalid("claim", &format!("at most {} are allowed", Self::MAX_CLAIMS));
        }
        for (claim, pattern) in &self.claims {
            check_text("claim", claim)?;
            check_text("claim pattern", pattern)?;
            if let Some(reason) = self.claim_mistake(claim, pattern) {
                return invalid("claim", &format!("{claim}={pattern}: {reason}"));
            }
        }
        Ok(())
    }

    /// Detects conditions that would never match, or would match more jobs than they seem to.
    fn claim_mistake(&self, claim: &str, pattern: &str) -> Option<&'static str> {
        use OidcProvider::{GitHub, GitLab};
        match (self.provider, claim) {
            _ if ["iss", "aud", self.provider.repository_claim()].contains(&claim) => {
                Some("the issuer, audience and repository ID have their own options")
            }
            (GitHub, "ref") | (GitLab, "ref_path") if !pattern.starts_with("refs/") => {
                Some("must be a full ref, e.g. refs/heads/main or refs/tags/v*")
            }
            (GitHub, GITHUB_EVENT_CLAIM) if pattern.contains('*') => Some("must name one event, without '*'"),
            (GitHub, "ref_path") => Some("GitHub names this claim ref"),
            (GitLab, "ref") => {
                Some("a branch and a tag can have the same ref; use ref_path, e.g. ref_path=refs/heads/main")
            }
            (GitHub | GitLab, _) => None,
        }
    }

    pub fn check(&self, claims: &OidcClaims) -> Result<(), OidcMismatch> {
        // For a merge request between GitLab projects, `project_id` is the source, and `job_project_id` runs the job.
        let job_project = claims.values.contains_key("job_project_id").then_some("job_project_id");
        for claim in [self.provider.repository_claim()].into_iter().chain(job_project) {
            if claims.get(claim) != self.repository_id.to_string() {
                return Err(OidcMismatch::Repository { claim, found: claims.get(claim).to_owned() });
            }
        }
        if !claims.audiences.contains(&self.audience) {
            return Err(OidcMismatch::Audience {
                found: claims.audiences.clone(),
                required: self.audience.clone(),
            });
        }
        for (claim, _) in &self.claims {
            let found = claims.get(claim);
            if found.is_empty() {
                return Err(OidcMismatch::MissingClaim(claim.clone()));
            }
            if !self.patterns(claim).any(|pattern| matches_pattern(pattern, found)) {
                let patterns = self.patterns(claim).cloned().collect();
                return Err(OidcMismatch::Claim { claim: claim.clone(), found: found.to_owned(), patterns });
            }
        }
        let event = claims.get(GITHUB_EVENT_CLAIM);
        let is_named = self.patterns(GITHUB_EVENT_CLAIM).next().is_some();
        if self.provider == OidcProvider::GitHub && !is_named && !DEFAULT_GITHUB_EVENTS.contains(&event) {
            return Err(OidcMismatch::Event(event.to_owned()));
        }
        Ok(())
    }

    fn patterns<'a>(&'a self, claim: &'a str) -> impl Iterator<Item = &'a String> {
        self.claims.iter().filter(move |(name, _)| name == claim).map(|(_, pattern)| pattern)
    }

    /// Returns the repository and the run that the claims belong to.
    pub fn job(&self, claims: &OidcClaims) -> CiJob {
        let names = match self.provider {
            OidcProvider::GitHub => ["repository", "run_id", "ref", "actor"],
            OidcProvider::GitLab => ["project_path", "pipeline_id", "ref_path", "user_login"],
        };
        let [repository, run, git_ref, user] =
            names.map(|name| claims.get(name).chars().filter(|it| !it.is_control()).take(128).collect());
        CiJob { repository, run, git_ref, user }
    }
}

/// A CI job that an OIDC rule has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CiJob {
    pub repository: String,
    /// The ID of the GitHub workflow run or the GitLab pipeline.
    pub run: String,
    pub git_ref: String,
    /// The user who started the run.
    pub user: String,
}

impl fmt::Display for CiJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "run {} of {} at {}, started by {}", self.run, self.repository, self.git_ref, self.user)
    }
}

impl fmt::Display for OidcRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}={}", self.issuer, self.provider.repository_claim(), self.repository_id)?;
        self.claims.iter().try_for_each(|(claim, pattern)| write!(f, " {claim}={pattern}"))
    }
}

impl OidcClaims {
    /// Returns an empty string for a missing claim.
    fn get(&self, claim: &str) -> &str {
        self.values.get(claim).map_or("", String::as_str)
    }
}

fn check_text(field: &'static str, text: &str) -> Result<(), SpecError> {
    if text.is_empty() || text.len() > OidcRule::MAX_TEXT_BYTES || text.contains(char::is_control) {
        let reason = format!("must have 1 to {} bytes and no control characters", OidcRule::MAX_TEXT_BYTES);
        return Err(SpecError::Invalid { field, reason });
    }
    Ok(())
}

fn is_issuer_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let address = rest.split('/').next().unwrap_or_default();
    let host =
        address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(address, |it| it.0);
    let is_loopback = host == "localhost"
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let is_plain = rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~:/[]".contains(&byte));
    is_plain
        && !host.is_empty()
        && !rest.ends_with('/')
        && (scheme == "https" || scheme == "http" && is_loopback)
}

#[cfg(test)]
mod tests {
    use OidcProvider::{GitHub, GitLab};

    use super::*;

    fn pairs<T: FromIterator<(String, String)>>(text: &str) -> T {
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn rule(provider: OidcProvider, claims: &str) -> OidcRule {
        let (issuer, audience) = (provider.default_issuer().to_owned(), "swarm".to_owned());
        OidcRule {
            provider,
            issuer,
            issuer_ca: String::new(),
            audience,
            repository_id: 7,
            claims: pairs(claims),
        }
    }

    #[test]
    fn a_job_must_match_the_repository_every_claim_and_a_trusted_event() {
        let (main, either) = ("ref=refs/heads/main", "ref=refs/heads/main ref=refs/tags/v* environment=*");
        for (provider, conditions, values, expected) in [
            (GitHub, "", "", true),
            (GitHub, "", "repository_id=70", false),
            (GitHub, "", "repository_id= project_id=7", false),
            (GitHub, main, main, true),
            (GitHub, main, "ref=refs/heads/main2", false),
            (GitHub, main, "", false),
            (GitHub, main, "ref=refs/heads/main event_name=pull_request_target", false),
            (GitHub, main, "ref=refs/heads/main event_name=workflow_run", false),
            (GitHub, "", "event_name=issue_comment", false),
            (GitHub, "", "event_name=", false),
            (GitHub, "event_name=pull_request_target", "event_name=pull_request_target", true),
            (GitHub, "event_name=pull_request", "", false),
            (GitHub, either, "ref=refs/tags/v1 environment=prod", true),
            (GitHub, either, "ref=refs/tags/v1", false),
            (GitHub, either, "ref=refs/heads/v1 environment=prod", false),
            (GitLab, "", "", false),
            (GitLab, "", "project_id=7 event_name=", true),
            (GitLab, "", "project_id=7 job_project_id=7", true),
            (GitLab, "", "project_id=7 job_project_id=8", false),
            (GitLab, "", "project_id=8 job_project_id=7", false),
            (GitLab, "ref_protected=true", "project_id=7 ref_protected=false", false),
        ] {
            let all = pairs(&format!("repository_id=7 event_name=push {values}"));
            let claims = OidcClaims { audiences: vec!["swarm".to_owned()], values: all };
            let rule = rule(provider, conditions);
            assert_eq!(rule.validate(), Ok(()));
            assert_eq!(rule.check(&claims).is_ok(), expected, "{rule} with {values}");
        }
    }

    #[test]
    fn misleading_rules_are_invalid() {
        for (provider, claims) in [
            (GitHub, "ref=main"),
            (GitHub, "ref="),
            (GitHub, "event_name=pull*"),
            (GitHub, "repository_id=*"),
            (GitLab, "aud=*"),
            (GitLab, "ref=main"),
            (GitLab, "ref_path=main"),
        ] {
            assert!(rule(provider, claims).validate().is_err(), "{claims}");
        }
        assert!(OidcRule { repository_id: 0, ..rule(GitHub, "") }.validate().is_err());
        assert!(OidcRule { audience: String::new(), ..rule(GitHub, "") }.validate().is_err());
    }

    #[test]
    fn an_issuer_needs_https_except_on_loopback() {
        for url in [
            "https://git.test:8443/_services/token",
            "http://127.0.0.1:80",
            "http://[::1]",
            "http://localhost",
        ] {
            assert!(is_issuer_url(url), "{url}");
        }
        let plain = [
            "http://git.test",
            "http://localhost.git.test",
            "http://localhost:80@git.test",
            "ftp://localhost",
        ];
        for url in
            plain.into_iter().chain(["git.test", "https://", "https://git.test/", "https://git.test?a"])
        {
            assert!(!is_issuer_url(url), "{url}");
        }
    }
}
