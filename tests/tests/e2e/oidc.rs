//! Tests `swarmctl up` in a GitHub Actions job that stores no secret, against a mock of GitHub on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};
use swarm_tests::e2e::{Cluster, Laptop, Output};

const COMPOSE: &str = "
name: shop
services:
  web: {image: 'busybox:1', command: [sleep, '1000'], secrets: [db], stop_grace_period: 0s}
secrets:
  db: {file: db.enc}
";

/// Responds to each request with the JSON that `respond` returns for the request's head.
fn serve(listener: TcpListener, respond: impl Fn(&str) -> Value + Send + 'static) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _ =
                write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{}", respond(&head.join("\n")));
        }
    });
}

fn openssl(directory: &Path, arguments: &str) -> String {
    let output = Output::of(Command::new("openssl").current_dir(directory).args(arguments.split(' ')));
    output.assert_code(0);
    output.stdout
}

/// Starts an issuer on the manager's loopback interface, and returns its URL.
fn start_issuer(cluster: &Cluster) -> String {
    openssl(cluster.directory(), "genrsa -out issuer.key 2048");
    let modulus = openssl(cluster.directory(), "rsa -in issuer.key -noout -modulus");
    let modulus = hex::decode(modulus.trim().trim_start_matches("Modulus=")).expect("hexadecimal");
    let listener = cluster.network().run_in_node(1, || TcpListener::bind("127.0.0.1:0"));
    let listener = listener.expect("the node's namespace").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let key = json!({"kty": "RSA", "kid": "1", "n": BASE64_URL_SAFE_NO_PAD.encode(modulus), "e": "AQAB"});
    // One document serves as both the discovery document and the key set.
    let document = json!({"issuer": url, "jwks_uri": format!("{url}/keys"), "keys": [key]});
    serve(listener, move |_| document.clone());
    url
}

fn sign(cluster: &Cluster, claims: &Value) -> String {
    let parts = [&json!({"alg": "RS256", "kid": "1"}), claims];
    let signed = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    cluster.write("signed", &signed);
    openssl(cluster.directory(), "dgst -sha256 -sign issuer.key -out signature signed");
    let signature = std::fs::read(cluster.path("signature")).expect("openssl wrote it");
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

#[test]
fn a_github_job_deploys_with_oidc_and_a_secret_from_a_command() {
    let cluster = Cluster::start(1).with_busybox();
    let issuer = start_issuer(&cluster);
    let login = cluster.ctl_ok(&format!(
        "token create deploy --stack shop --image busybox --github-repository-id 7 --issuer {issuer} \
         --claim ref=refs/heads/main"
    ));
    let login = login.trim();
    let now = jiff::Timestamp::now().as_second();
    let mut claims = json!({
        "iss": issuer, "aud": login, "exp": now + 3600, "repository_id": "7", "repository": "acme/shop",
        "run_id": "42", "actor": "ann", "ref": "refs/heads/main", "event_name": "push",
    });
    let (token, query) = (sign(&cluster, &claims), format!("?v=2&audience={} ", login.replace(':', "%3A")));
    let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/token?v=2", endpoint.local_addr().unwrap());
    serve(
        endpoint,
        move |head| json!({"value": (head.contains(&query) && head.contains("Bearer runner")).then_some(&token)}),
    );
    let (compose, encrypted) = (cluster.write("compose.yaml", COMPOSE), cluster.write("db.enc", "uhagre2"));
    let job = |arguments: &str, id_token: &str| {
        let mut command = Laptop::new(&cluster, "runner").command(arguments);
        command.env("SWARM_HOST", cluster.address(1).to_string()).env("SWARMCTL_OIDC", login);
        command.env("ACTIONS_ID_TOKEN_REQUEST_URL", &url).env("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "runner");
        Output::of(command.env("SWARMCTL_ID_TOKEN", id_token))
    };

    let flags = format!("-f {compose} --secret-command 'db=tr a-z n-za-m <{encrypted}'");
    let deployed = job(&format!("up {flags}"), "");
    deployed.assert_code(0);
    assert!(!format!("{deployed:?}").contains("hunter2"), "{deployed:?}");
    job(&format!("stack plan {flags}"), "").assert_code(0);
    job(&format!("up -f {compose}"), "").assert_exit(1, "requires --secret-command");
    assert_eq!(cluster.ctl_ok("exec shop_web.1 cat /run/secrets/db"), "hunter2");
    let events = cluster.ctl_ok("events --type operator --format json");
    assert_eq!(events.matches("run 42 of acme/shop").count(), 1, "{events}");
    assert!(cluster.ctl_ok("token ls").contains("repository_id=7"));

    // A token in the environment, as on GitLab, takes precedence.
    claims["ref"] = json!("refs/heads/feature");
    job("stack ls", &sign(&cluster, &claims)).assert_exit(5, "the rule requires refs/heads/main");
    cluster.ctl_ok("token rm deploy");
    job("stack ls", "").assert_exit(5, "not found");
    cluster.finish();
}
