//! Verifies the ID token of a CI job against one trust rule. The token is untrusted input from an anonymous caller.
//!
//! Only the rule decides which server is asked for keys. Headers such as `jku` and `jwk` are ignored.

mod keys;
#[cfg(test)]
mod tests;

use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use swarm_model::{CiJob, OidcClaims, OidcMismatch, OidcRule};

pub use keys::{IssuerKeys, check_issuer_ca};

const MAX_TOKEN_BYTES: usize = 16 << 10;
/// The tolerated difference between the clocks of the issuer and the manager, in seconds.
const CLOCK_SKEW_SECS: f64 = 60.0;

/// The reason why an ID token was not accepted. The message never contains the token.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("the ID token is not a valid JSON Web Token")]
    Malformed,
    #[error("the ID token's algorithm is not supported: must be RS256")]
    Algorithm,
    #[error("the ID token has another issuer than the rule: {0:?}")]
    Issuer(String),
    #[error("the ID token has expired, or the manager's clock is wrong")]
    Expired,
    #[error("the ID token is not valid yet, or the manager's clock is wrong")]
    NotYetValid,
    #[error("the ID token was signed with a key that the issuer does not list")]
    UnknownKey,
    #[error("the ID token's signature is invalid")]
    Signature,
    /// The token may be valid, so the caller can try again.
    #[error("cannot get the keys of the issuer {issuer}: {reason}")]
    KeysUnavailable { issuer: String, reason: String },
    #[error(transparent)]
    Mismatch(#[from] OidcMismatch),
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
    /// The extensions that a verifier must implement. This verifier implements none.
    crit: Option<Value>,
}

/// Returns the job that `token` identifies, if the rule accepts the job.
pub async fn verify(
    keys: &IssuerKeys,
    rule: &OidcRule,
    token: &str,
    now: SystemTime,
) -> Result<CiJob, OidcError> {
    let parts = token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES);
    let (signed, signature) = parts.ok_or(OidcError::Malformed)?;
    let (header, payload) = signed.split_once('.').ok_or(OidcError::Malformed)?;
    let (header, payload): (Header, Map<String, Value>) = (decode_json(header)?, decode_json(payload)?);
    if header.alg != "RS256" || header.crit.is_some() {
        return Err(OidcError::Algorithm);
    }
    let issuer = payload.get("iss").and_then(Value::as_str).unwrap_or_default();
    if issuer != rule.issuer {
        return Err(OidcError::Issuer(issuer.chars().take(128).collect()));
    }
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    check_lifetime(&payload, now.as_secs_f64())?;
    let signature = decode(signature)?;
    let key = keys.get(rule, &header.kid, now).await?;
    let algorithm = &ring::signature::RSA_PKCS1_2048_8192_SHA256;
    key.verify(algorithm, signed.as_bytes(), &signature).map_err(|_| OidcError::Signature)?;
    let claims = to_claims(payload);
    rule.check(&claims)?;
    Ok(rule.job(&claims))
}

fn check_lifetime(payload: &Map<String, Value>, now: f64) -> Result<(), OidcError> {
    let time = |name| payload.get(name).map(|it| it.as_f64().ok_or(OidcError::Malformed)).transpose();
    if time("exp")?.ok_or(OidcError::Malformed)? + CLOCK_SKEW_SECS <= now {
        return Err(OidcError::Expired);
    }
    if [time("nbf")?, time("iat")?].into_iter().flatten().any(|start| start - CLOCK_SKEW_SECS > now) {
        return Err(OidcError::NotYetValid);
    }
    Ok(())
}

/// Issuers write IDs and flags as strings or as JSON values, so rules compare text.
fn to_claims(mut payload: Map<String, Value>) -> OidcClaims {
    let text = |value| match value {
        Value::String(text) => Some(text),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let audiences = match payload.remove("aud") {
        Some(Value::Array(list)) => list.into_iter().filter_map(text).collect(),
        single => single.into_iter().filter_map(text).collect(),
    };
    let values = payload.into_iter().filter_map(|(name, value)| Some((name, text(value)?))).collect();
    OidcClaims { audiences, values }
}

fn decode(part: &str) -> Result<Vec<u8>, OidcError> {
    BASE64_URL_SAFE_NO_PAD.decode(part).map_err(|_| OidcError::Malformed)
}

fn decode_json<T: DeserializeOwned>(part: &str) -> Result<T, OidcError> {
    serde_json::from_slice(&decode(part)?).map_err(|_| OidcError::Malformed)
}
