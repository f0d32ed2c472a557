//! Tests of ID token verification against an issuer on loopback. The tests supply the time.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::rsa::{KeyPair, PublicKeyComponents};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use swarm_model::OidcProvider;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::keys::{FETCH_INTERVAL, MAX_AGE, REFRESH_AGE};
use super::*;

const NOW: u64 = 1_800_000_000;
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

struct SigningKey {
    id: &'static str,
    pair: KeyPair,
}

impl SigningKey {
    /// ring cannot generate RSA keys, so this needs `openssl`.
    fn generate(id: &'static str) -> Option<Self> {
        if !swarm_test_support::require_program("openssl") {
            return None;
        }
        let pem = Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output().unwrap().stdout;
        let der = PrivatePkcs8KeyDer::from_pem_slice(&pem).unwrap();
        Some(Self { id, pair: KeyPair::from_pkcs8(der.secret_pkcs8_der()).unwrap() })
    }

    fn public(&self) -> Value {
        let PublicKeyComponents::<Vec<u8>> { n, e } = self.pair.public().into();
        json!({"kty": "RSA", "use": "sig", "kid": self.id, "n": encode(n), "e": encode(e)})
    }

    fn sign(&self, claims: &Value) -> String {
        let signed = signed_part(&json!({"alg": "RS256", "kid": self.id}), claims);
        let (mut signature, random) =
            (vec![0; self.pair.public().modulus_len()], ring::rand::SystemRandom::new());
        self.pair
            .sign(&ring::signature::RSA_PKCS1_SHA256, &random, signed.as_bytes(), &mut signature)
            .unwrap();
        format!("{signed}.{}", encode(signature))
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn signed_part(header: &Value, claims: &Value) -> String {
    format!("{}.{}", encode(header.to_string()), encode(claims.to_string()))
}

#[derive(Default)]
struct Responses {
    /// The status and the body by path. A request for another path gets no response.
    by_path: std::collections::BTreeMap<&'static str, (u16, String)>,
    requests: usize,
}

struct TestIssuer {
    responses: Arc<Mutex<Responses>>,
    rule: OidcRule,
    keys: IssuerKeys,
}

impl TestIssuer {
    async fn start(key: &SigningKey, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let responses = Arc::<Mutex<Responses>>::default();
        let shared = responses.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match &tls {
                    None => respond(stream, &shared).await,
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            respond(stream, &shared).await;
                        }
                    }
                }
            }
        });
        let rule = OidcRule {
            provider: OidcProvider::GitHub,
            issuer: url.clone(),
            issuer_ca: String::new(),
            audience: "swarm".to_owned(),
            repository_id: 7,
            claims: vec![("ref_protected".to_owned(), "true".to_owned())],
        };
        let issuer = Self { responses, rule, keys: IssuerKeys::with_timeout(Duration::from_secs(300)) };
        issuer.set(DISCOVERY_PATH, 200, &json!({"issuer": url, "jwks_uri": format!("{url}/keys")}));
        issuer.publish(key);
        issuer
    }

    fn set(&self, path: &'static str, status: u16, body: &Value) {
        self.responses.lock().by_path.insert(path, (status, body.to_string()));
    }

    fn publish(&self, key: &SigningKey) {
        self.set("/keys", 200, &json!({"keys": [{"kty": "EC", "kid": "other"}, key.public()]}));
    }

    fn requests(&self) -> usize {
        self.responses.lock().requests
    }

    fn claims(&self) -> Value {
        json!({
            "iss": self.rule.issuer, "aud": "swarm", "nbf": NOW, "iat": NOW, "exp": NOW + 10_000,
            "repository_id": "7", "repository": "acme/shop", "run_id": "42", "actor": "ann",
            "ref": "refs/heads/main", "ref_protected": "true", "event_name": "push",
        })
    }

    /// Verifies the token at `after` past [`NOW`], and asserts that the job or the error contains `expected`.
    async fn expect(&self, token: &str, after: Duration, expected: &str) {
        let now = UNIX_EPOCH + Duration::from_secs(NOW) + after;
        let result = verify(&self.keys, &self.rule, token, now).await;
        let text = result.map_or_else(|error| error.to_string(), |job| job.to_string());
        assert!(text.contains(expected), "expected {expected:?}, got {text:?}");
    }
}

async fn respond(stream: impl AsyncRead + AsyncWrite + Unpin, responses: &Mutex<Responses>) {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head).await.is_ok_and(|length| length > 2) {}
    responses.lock().requests += 1;
    let response = responses.lock().by_path.get(head.split(' ').nth(1).unwrap_or_default()).cloned();
    let Some((status, body)) = response else { return std::future::pending().await };
    let head = format!("HTTP/1.1 {status} X\r\nconnection: close\r\nlocation: /keys\r\n\r\n");
    let _ = stream.write_all((head + &body).as_bytes()).await;
    let _ = stream.shutdown().await;
}

const ACCEPTED: &str = "run 42 of acme/shop at refs/heads/main, started by ann";

#[tokio::test]
async fn each_claim_is_checked() {
    let Some(key) = SigningKey::generate("a") else { return };
    let issuer = TestIssuer::start(&key, None).await;
    for (claim, value, expected) in [
        ("aud", json!(["other", "swarm"]), ACCEPTED),
        ("aud", json!("swarm2"), "audience"),
        ("aud", json!(["other"]), "audience"),
        ("aud", Value::Null, "audience"),
        ("iss", json!(format!("{}/other", issuer.rule.issuer)), "another issuer"),
        ("iss", Value::Null, "another issuer"),
        ("repository_id", json!(7), ACCEPTED),
        ("repository_id", json!("8"), "another repository"),
        ("repository_id", json!(["7"]), "another repository"),
        ("repository_id", Value::Null, "another repository"),
        ("ref_protected", json!(true), ACCEPTED),
        ("ref_protected", json!(false), "the rule requires true"),
        ("event_name", json!("pull_request_target"), "--claim event_name=pull_request_target"),
        ("exp", json!(NOW - 59), ACCEPTED),
        ("exp", json!(NOW - 60), "expired"),
        ("exp", json!("never"), "not a valid"),
        ("exp", Value::Null, "not a valid"),
        ("nbf", json!(NOW + 60), ACCEPTED),
        ("nbf", json!(NOW + 61), "not valid yet"),
        ("nbf", Value::Null, ACCEPTED),
        ("iat", json!(NOW + 61), "not valid yet"),
        ("padding", json!("x".repeat(MAX_TOKEN_BYTES)), "not a valid"),
    ] {
        let mut claims = issuer.claims();
        claims[claim] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        issuer.expect(&key.sign(&claims), Duration::ZERO, expected).await;
    }
    assert_eq!(issuer.requests(), 2, "the keys are fetched once");
}

#[tokio::test]
async fn only_rs256_signatures_of_the_issuer_are_accepted() {
    let (Some(key), Some(other)) = (SigningKey::generate("a"), SigningKey::generate("a")) else { return };
    let issuer = TestIssuer::start(&key, None).await;
    let unsigned = |alg: &str| signed_part(&json!({"alg": alg, "kid": "a"}), &issuer.claims());
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key.pair.public().as_ref());
    let hmac = encode(ring::hmac::sign(&secret, unsigned("HS256").as_bytes()));
    for token in [format!("{}.", unsigned("none")), format!("{}.{hmac}", unsigned("HS256"))] {
        issuer.expect(&token, Duration::ZERO, "must be RS256").await;
    }
    for token in ["", "..", "a.b.c", &unsigned("RS256"), &format!("{}.a", key.sign(&issuer.claims()))] {
        issuer.expect(token, Duration::ZERO, "not a valid").await;
    }
    let foreign = json!({"iss": format!("{}/other", issuer.rule.issuer)});
    issuer.expect(&key.sign(&foreign), Duration::ZERO, "another issuer").await;
    assert_eq!(issuer.requests(), 0);
    let signed = key.sign(&json!({}));
    let copied = format!("{}.{}", unsigned("RS256"), signed.rsplit('.').next().unwrap());
    for token in [format!("{}.", unsigned("RS256")), copied, other.sign(&issuer.claims())] {
        issuer.expect(&token, Duration::ZERO, "signature is invalid").await;
    }
}

#[tokio::test]
async fn rotated_keys_are_fetched_at_a_limited_rate() {
    let (Some(old), Some(new)) = (SigningKey::generate("a"), SigningKey::generate("b")) else { return };
    let issuer = TestIssuer::start(&old, None).await;
    let (old_token, new_token) = (old.sign(&issuer.claims()), new.sign(&issuer.claims()));
    futures_util::future::join_all((0..20).map(|_| issuer.expect(&old_token, Duration::ZERO, ACCEPTED)))
        .await;
    issuer.publish(&new);
    issuer.expect(&new_token, FETCH_INTERVAL / 2, "try again in 10 s").await;
    assert_eq!(issuer.requests(), 2);
    issuer.expect(&new_token, FETCH_INTERVAL, ACCEPTED).await;
    issuer.expect(&old_token, FETCH_INTERVAL * 2, "does not list").await;
    // A withdrawn key also loses its trust if no token has a newer key.
    issuer.publish(&old);
    issuer.expect(&new_token, FETCH_INTERVAL * 2 + REFRESH_AGE, "does not list").await;
    assert_eq!(issuer.requests(), 8);
}

#[tokio::test]
async fn cached_keys_outlast_a_short_outage_of_the_issuer() {
    let Some(key) = SigningKey::generate("a") else { return };
    let issuer = TestIssuer::start(&key, None).await;
    let token = key.sign(&issuer.claims());
    issuer.expect(&token, Duration::ZERO, ACCEPTED).await;
    issuer.set("/keys", 503, &Value::Null);
    issuer.expect(&token, REFRESH_AGE, ACCEPTED).await;
    issuer.expect(&token, MAX_AGE, "HTTP 503").await;
    issuer.publish(&key);
    issuer.expect(&token, MAX_AGE + FETCH_INTERVAL / 2, "HTTP 503").await;
    issuer.expect(&token, MAX_AGE + FETCH_INTERVAL, ACCEPTED).await;
}

#[tokio::test]
async fn a_faulty_slow_or_unreachable_issuer_admits_no_job() {
    let Some(key) = SigningKey::generate("a") else { return };
    let mut issuer = TestIssuer::start(&key, None).await;
    let (token, url) = (key.sign(&issuer.claims()), issuer.rule.issuer.clone());
    let mut after = Duration::ZERO;
    for (path, status, body, expected) in [
        ("/keys", 200, json!({"keys": [key.public()], "padding": "x".repeat(1 << 20)}), "exceeds the limit"),
        ("/keys", 200, json!("<html>"), "not a valid OIDC document"),
        (DISCOVERY_PATH, 302, Value::Null, "HTTP 302"),
        (DISCOVERY_PATH, 200, json!({"issuer": "other", "jwks_uri": url}), "names another issuer"),
        (
            DISCOVERY_PATH,
            200,
            json!({"issuer": url, "jwks_uri": url.replace("http", "https")}),
            "another server",
        ),
    ] {
        issuer.set(path, status, &body);
        after += FETCH_INTERVAL;
        issuer.expect(&token, after, expected).await;
    }
    issuer.responses.lock().by_path.clear();
    issuer.keys = IssuerKeys::with_timeout(Duration::from_millis(100));
    issuer.expect(&token, after, "timed out").await;
    // A socket that does not listen reserves a port on which connections fail.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    issuer.rule.issuer = format!("http://{}", closed.local_addr().unwrap());
    issuer.expect(&key.sign(&issuer.claims()), after, "cannot get the keys of the issuer").await;
}

#[tokio::test]
async fn a_private_ca_is_trusted_only_for_the_rule_that_names_it() {
    let Some(key) = SigningKey::generate("a") else { return };
    swarm_tls::install_provider();
    let server = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let private = PrivatePkcs8KeyDer::from(server.signing_key.serialize_der());
    let tls = rustls::ServerConfig::builder_with_provider(swarm_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls.with_single_cert(vec![server.cert.der().clone()], private.into()).unwrap();
    let mut issuer = TestIssuer::start(&key, Some(Arc::new(tls).into())).await;
    let token = key.sign(&issuer.claims());
    issuer.rule.issuer_ca = server.cert.pem();
    assert_eq!(check_issuer_ca(&issuer.rule.issuer_ca), Ok(()));
    assert!(check_issuer_ca("not a certificate").is_err());
    issuer.expect(&token, Duration::ZERO, ACCEPTED).await;
    issuer.rule.issuer_ca.clear();
    issuer.expect(&token, Duration::ZERO, "cannot get the keys of the issuer").await;
}
