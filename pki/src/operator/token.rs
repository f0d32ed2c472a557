//! The single-use tokens of operators (`SWMOP-1-`) and reusable access tokens (`SWMAPI-1-`). Both have the format of
//! join tokens, and expire.

use std::fmt;
use std::str::FromStr;

use crate::token::{JoinSecret, RootDigest};

const PREFIX: &str = "SWMOP-1-";
const ACCESS_PREFIX: &str = "SWMAPI-1-";
const JOIN_PREFIX: &str = "SWMTKN-";

#[derive(Clone, Copy)]
pub struct OperatorToken {
    pub root: RootDigest,
    pub secret: JoinSecret,
}

/// The reason why an operator token is invalid. Messages never quote the input, which may contain a valid secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseOperatorTokenError {
    #[error(
        "the token must start with {PREFIX}; create one with `swarmctl cluster operator-token` on a \
         manager"
    )]
    Prefix,
    #[error(
        "this is a join token for nodes; create an operator token with `swarmctl cluster \
         operator-token` on a manager"
    )]
    NodeToken,
    #[error(
        "this is a reusable token, which needs no context; set SWARMCTL_TOKEN to the token and \
         SWARM_HOST to a manager's address"
    )]
    Reusable,
    #[error(
        "the token is incomplete or malformed: expected {PREFIX} followed by 50 characters, a \
         hyphen and 25 characters (0-9, a-z)"
    )]
    Malformed,
}

impl OperatorToken {
    /// Returns the token's text, including the secret.
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}-{}", self.root, self.secret.reveal())
    }
}

impl fmt::Debug for OperatorToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-…", self.root)
    }
}

impl FromStr for OperatorToken {
    type Err = ParseOperatorTokenError;

    fn from_str(text: &str) -> Result<Self, ParseOperatorTokenError> {
        use ParseOperatorTokenError::{Malformed, NodeToken, Prefix, Reusable};
        let rest = text.strip_prefix(PREFIX).ok_or(match text {
            _ if text.starts_with(JOIN_PREFIX) => NodeToken,
            _ if text.starts_with(ACCESS_PREFIX) => Reusable,
            _ => Prefix,
        })?;
        let (root, secret) = parse_halves(rest).ok_or(Malformed)?;
        Ok(Self { root, secret })
    }
}

/// A reusable token, which `swarmctl` exchanges for a short-lived certificate.
#[derive(Clone, Copy)]
pub struct AccessToken {
    pub root: RootDigest,
    pub secret: JoinSecret,
}

/// The reason why a reusable token is invalid. Messages never quote the input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseAccessTokenError {
    #[error("a reusable token starts with {ACCESS_PREFIX}")]
    Prefix,
    #[error("this is a join token for nodes, not a reusable token")]
    NodeToken,
    #[error("this is a single-use token for `swarmctl context create`, not a reusable token")]
    SingleUse,
    #[error(
        "the token is incomplete or malformed: expected {ACCESS_PREFIX} followed by 50 characters, \
         a hyphen and 25 characters (0-9, a-z)"
    )]
    Malformed,
}

impl AccessToken {
    /// Returns the token's text, including the secret.
    pub fn reveal(&self) -> String {
        format!("{ACCESS_PREFIX}{}-{}", self.root, self.secret.reveal())
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ACCESS_PREFIX}{}-…", self.root)
    }
}

impl FromStr for AccessToken {
    type Err = ParseAccessTokenError;

    fn from_str(text: &str) -> Result<Self, ParseAccessTokenError> {
        use ParseAccessTokenError::{Malformed, NodeToken, Prefix, SingleUse};
        let rest = text.strip_prefix(ACCESS_PREFIX).ok_or(match text {
            _ if text.starts_with(JOIN_PREFIX) => NodeToken,
            _ if text.starts_with(PREFIX) => SingleUse,
            _ => Prefix,
        })?;
        let (root, secret) = parse_halves(rest).ok_or(Malformed)?;
        Ok(Self { root, secret })
    }
}

fn parse_halves(text: &str) -> Option<(RootDigest, JoinSecret)> {
    let (root, secret) = text.split_once('-')?;
    Some((root.parse().ok()?, secret.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_join_tokens_get_a_distinct_error() {
        let secret = JoinSecret::generate();
        let text = format!("SWMOP-1-{}-{}", "1".repeat(50), secret.reveal());
        let token: OperatorToken = text.parse().unwrap();
        assert_eq!(token.reveal(), text);
        assert!(!format!("{token:?}").contains(&secret.reveal()));
        let bad = |text: &str| text.parse::<OperatorToken>().unwrap_err();
        assert_eq!(bad(&text.replace("SWMOP", "SWMTKN")), ParseOperatorTokenError::NodeToken);
        assert_eq!(bad(&text[..text.len() - 1]), ParseOperatorTokenError::Malformed);
        assert_eq!(bad("alice"), ParseOperatorTokenError::Prefix);
        assert_eq!(bad(&text.replace("SWMOP", "SWMAPI")), ParseOperatorTokenError::Reusable);
    }

    #[test]
    fn reusable_tokens_round_trip_and_other_tokens_get_distinct_errors() {
        let secret = JoinSecret::generate();
        let text = format!("SWMAPI-1-{}-{}", "1".repeat(50), secret.reveal());
        let token: AccessToken = text.parse().unwrap();
        assert_eq!(token.reveal(), text);
        assert!(!format!("{token:?}").contains(&secret.reveal()));
        let bad = |text: &str| text.parse::<AccessToken>().unwrap_err();
        assert_eq!(bad(&text.replace("SWMAPI", "SWMTKN")), ParseAccessTokenError::NodeToken);
        assert_eq!(bad(&text.replace("SWMAPI", "SWMOP")), ParseAccessTokenError::SingleUse);
        assert_eq!(bad(&text[..text.len() - 1]), ParseAccessTokenError::Malformed);
        assert_eq!(bad("alice"), ParseAccessTokenError::Prefix);
    }
}
