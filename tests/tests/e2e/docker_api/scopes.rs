//! Tries every gRPC operation and every Docker endpoint as a scoped deployer against a foreign stack.
//!
//! No response may contain a foreign name, ID or value that the request did not contain, and nothing foreign may
//! change. The same gRPC requests must get past the guards for the caller's own stack, which shows that they are valid.

// The manager's own file. A dependency on its crate would rebuild these tests after every change there.
#[expect(dead_code, reason = "the test reads only the table")]
#[path = "../../../../manager/src/operations/permissions.rs"]
mod permissions;
mod raw_call;
mod requests;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use swarm_pki::{OperatorDialler, register_operator};
use swarm_proto::v1;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Options, signal};
use tonic::Code;
use tonic::transport::Channel;

use super::{Shell, start};
use crate::operators::token;
use permissions::{PERMISSIONS, Scoping};
use raw_call::Wait;
use requests::{Expected, Objects, requests};

const SCOPE: [&str; 4] = ["--stack", "shop", "--route-host", "*.shop.test"];
const LAPTOP: &str = "env -u SWARM_HOST -u DOCKER_HOST swarmctl --context team";

/// Each object has a word of its own, so that one name in a request does not excuse another in the response. The
/// foreign stack's name is long enough not to occur in a random ID.
const COMPOSE: &str = r#"
services:
  ledger:
    image: STACK-teller
    build: .
    command: ["sh", "-c", "trap exit TERM; echo $$PASSWORD; httpd; sleep 1d & wait"]
    environment: {PASSWORD: STACK-classified}
    networks: [wires]
    volumes: ["vault:/data"]
    secrets: [pincode]
    configs: [tariff]
    deploy: {update_config: {monitor: 100ms}}
    x-swarm: {routes: [{host: counter.STACK.test, port: 80}]}
networks: {wires: {attachable: true}}
volumes: {vault: {}}
secrets: {pincode: {file: ./value}}
configs: {tariff: {file: ./value}}
"#;

fn deploy(sh: &Shell, swarmctl: &str, stack: &str) {
    std::fs::create_dir(sh.directory.join(stack)).unwrap();
    sh.write(&format!("{stack}/compose.yaml"), &COMPOSE.replace("STACK", stack));
    sh.write(&format!("{stack}/value"), &format!("{stack}-classified"));
    // The base image has no stack, so the test's scope names it.
    sh.write(&format!("{stack}/Dockerfile"), &format!("FROM busybox:1\nENV BUILT={stack}-classified\n"));
    sh.ok(&format!("cd {stack} && {swarmctl} up -d"));
}

/// Reports a foreign text that the response contains and the request does not.
fn find_leak(label: &str, request: &[u8], response: &[u8], foreign: &Objects) -> Option<String> {
    let [request, response] = [request, response].map(String::from_utf8_lossy);
    let text =
        foreign.private_texts().into_iter().find(|it| !request.contains(it) && response.contains(it))?;
    Some(format!("{label} reveals {text}: {response}"))
}

async fn connect(cluster: &Cluster, token: &str) -> Channel {
    let managers = [cluster.address(1).to_string()];
    let (registration, address) = register_operator(&token.parse().unwrap(), &managers).await.unwrap();
    OperatorDialler::new(&registration.credentials, vec![address]).unwrap().connect().await.unwrap()
}

async fn try_foreign_stack(channel: &Channel, own: &Objects, foreign: &Objects) {
    let mut failures = Vec::new();
    for (operation, _, _, scoping) in PERMISSIONS {
        let cases = match scoping {
            Scoping::Denied => vec![(Expected::Denied, vec![Vec::new()])],
            Scoping::Open | Scoping::Limited => requests(operation, own, foreign),
        };
        for (number, (expected, messages)) in cases.into_iter().enumerate() {
            let label = format!("{operation} #{number}");
            let is_endless = expected == Expected::Omitted || operation.ends_with("/Watch");
            let wait = if is_endless { Wait::FirstMessage } else { Wait::End };
            let response = raw_call::call(channel, operation, &messages, wait).await;
            let code = response.code;
            let text = String::from_utf8_lossy(&response.bytes);
            let is_expected = match expected {
                // Only a node's local socket serves `Local`.
                Expected::Denied if operation.starts_with("Local/") => code == Code::Unimplemented,
                Expected::Denied => code == Code::PermissionDenied,
                Expected::Rejected | Expected::RejectedUnchecked => response.is_hidden_or_denied(),
                Expected::Filtered | Expected::Omitted => true,
            };
            let wrong = (!is_expected).then(|| format!("{label}: {code:?} {text}"));
            let request = if expected == Expected::Omitted { Vec::new() } else { messages.concat() };
            failures.extend(wrong.or_else(|| find_leak(&label, &request, &response.bytes, foreign)));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Sends the same requests for the caller's own objects. Task streams come first and removals last. The service
/// and its stack are the very last, because their other objects disappear some time after them.
async fn try_own_stack(channel: &Channel, own: &Objects) {
    let mut limited: Vec<&str> =
        PERMISSIONS.iter().filter(|it| it.3 == Scoping::Limited).map(|it| it.0).collect();
    limited.sort_by_key(|operation| {
        let last = ["Services/Remove", "Stacks/Remove"].iter().position(|it| it == operation);
        (last, operation.ends_with("/Remove"), !operation.starts_with("Task"))
    });
    let mut failures = Vec::new();
    for operation in limited {
        for (number, (expected, messages)) in requests(operation, own, own).into_iter().enumerate() {
            if expected == Expected::Rejected {
                let response = raw_call::call(channel, operation, &messages, Wait::FirstMessage).await;
                if response.is_hidden_or_denied() || response.code == Code::InvalidArgument {
                    failures
                        .push(format!("{operation} #{number}: {}", String::from_utf8_lossy(&response.bytes)));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Sends a Docker API request, and returns the whole response.
fn http(socket: &Path, head: &str, body: &str) -> Vec<u8> {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(180))).unwrap();
    stream
        .write_all(format!("{head} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    response
}

/// Tries every path in the router's source with every method, and with each foreign object of the path's kind.
fn try_docker_api(socket: &Path, foreign: &Objects) {
    let source = include_str!("../../../../docker-api/src/routes.rs").split('"');
    let routes = source.filter(|it| it.starts_with('/') && !it.starts_with("//")).map(str::to_owned);
    let files = ["/secrets", "/configs"].map(|it| ["/{id}", "/{id}/update"].map(|end| [it, end].concat()));
    let images = ["json", "history", "get", "tag", "push"].map(|end| format!("/images/{{id}}/{end}"));
    let routes: Vec<String> = routes.chain(files.into_iter().flatten()).chain(images).collect();
    assert!(routes.len() > 70, "{routes:?}");
    let now = jiff::Timestamp::now().as_second() + 1;
    let query = format!("stream=0&stdout=1&all=1&path=/data&since=1&until={now}&repo=shop-copy");
    let mut failures = Vec::new();
    for route in routes.iter().map(|route| route.replace("{*name}", "{id}")) {
        let has_target = route.contains("{id}") && !route.starts_with("/nodes");
        let targets = if has_target { foreign.docker_targets(&route) } else { vec!["node-1".to_owned()] };
        for (target, method) in
            targets.iter().flat_map(|it| ["GET", "POST", "PUT", "DELETE"].map(|m| (it, m)))
        {
            let head = format!("{method} /v1.44{}?{query}", route.replace("{id}", target));
            let response = http(socket, &head, if method == "GET" { "" } else { "{}" });
            // A push reports its errors in the body.
            let is_accepted = has_target
                && response[9] == b'2'
                && !String::from_utf8_lossy(&response).contains("errorDetail");
            failures.extend(is_accepted.then(|| format!("{head}: {}", String::from_utf8_lossy(&response))));
            failures.extend(find_leak(&head, head.as_bytes(), &response, foreign));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn try_docker_references(sh: &Shell) {
    let docker = "docker -H unix://$PWD/team.sock";
    let run = format!("{docker} run --rm --name shop_probe");
    sh.check(&format!("{run} -v shop_vault:/v --network shop_wires shop-teller echo own"), "own");
    for options in ["-v banking_vault:/v", "--network banking_wires", "--volumes-from banking_ledger.1"] {
        sh.run(&format!("{run} {options} shop-teller true")).expect_err(options);
    }
    sh.run(&format!("{run} banking-teller true")).expect_err("a foreign image");
    sh.run(&format!("{docker} commit banking_ledger.1 shop-copy")).expect_err("a foreign container");
    sh.run(&format!("{docker} save banking-teller > saved.tar")).expect_err("a foreign image");
    sh.run(&format!("{docker} network connect shop_wires banking_ledger.1"))
        .expect_err("a foreign container");
}

#[test]
fn a_scoped_deployer_can_neither_read_nor_change_a_foreign_stack() {
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    let scope = [&SCOPE[..], &["--image", "busybox"]].concat();
    let [laptop_token, api_token] = ["team", "api"].map(|name| token(&cluster, name, "deployer", &scope));
    sh.ok(&format!("swarmctl context create team --manager {} --token {laptop_token}", cluster.address(1)));
    deploy(&sh, "swarmctl", "banking");
    deploy(&sh, LAPTOP, "shop");
    for service in ["banking_ledger", "shop_ledger"] {
        cluster.wait_running(service, 1);
    }
    // Unused objects, for the operations that prune.
    sh.ok("swarmctl volume create banking_spare; swarmctl network create banking_spare; swarmctl image tag banking-teller banking-spare");

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let admin = runtime.block_on(cluster.channel(1));
    let [own, foreign] = ["shop", "banking"].map(|stack| runtime.block_on(Objects::read(&admin, stack)));

    let channel = runtime.block_on(connect(&cluster, &api_token));
    runtime.block_on(try_foreign_stack(&channel, &own, &foreign));
    let mut server = sh.background(&format!("{LAPTOP} docker --no-use --socket team.sock"), "served");
    sh.wait_for_output("grep -c Serving served", "1");
    try_docker_references(&sh);
    try_docker_api(&sh.directory.join("team.sock"), &foreign);
    signal(&server.0, Signal::INT);
    assert!(server.0.wait_bounded().unwrap().success());

    for event in sh.ok("swarmctl events --format json").lines().filter(|it| it.contains("banking")) {
        assert!(!event.contains("\"team\"") && !event.contains("\"api\""), "{event}");
    }
    assert_eq!(runtime.block_on(Objects::read(&admin, "banking")), foreign);
    runtime.block_on(try_own_stack(&channel, &own));
    let mut services = v1::services_client::ServicesClient::new(admin);
    runtime.block_on(services.get(v1::GetServiceRequest { service: foreign.service_id })).unwrap();
    cluster.finish();
}
