//! Tests that Traefik and Prometheus discover services and tasks through the Docker API.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddrV4, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use swarm_test_support::require_program;
use swarm_tests::e2e::{Cluster, KillOnDrop, Options, eventually};

use super::{IDLE, Shell, start, tool};

const COMPOSE: &str = "
name: app
services:
  traefik:
    image: busybox:1
    command: [/traefik, --global.checknewversion=false, '--entrypoints.web.address=:80',
      --providers.docker.exposedbydefault=false, --providers.swarm.exposedbydefault=false,
      --providers.swarm.refreshseconds=1]
    ports: ['8080:80']
    volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro', 'TRAEFIK:/traefik:ro', '/lib:/lib:ro', 'LOADER:/lib64:ro']
    deploy: {placement: {constraints: [node.role==worker]}}
  container:
    image: demo:1
    labels:
      traefik.enable: 'true'
      traefik.http.routers.container.rule: Host(`container`)
      traefik.http.services.container.loadbalancer.server.port: '80'
  service:
    image: demo:1
    deploy:
      labels:
        traefik.enable: 'true'
        traefik.http.routers.service.rule: Host(`service`)
        traefik.http.services.service.loadbalancer.server.port: '80'
";

fn get(address: SocketAddrV4, host: &str, path: &str) -> Result<String, String> {
    let response = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&address.into(), Duration::from_secs(3))?;
        stream.set_read_timeout(Some(Duration::from_secs(3)))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = response().map_err(|error| error.to_string())?;
    let body = response.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.0 200"));
    body.map(|(_, body)| body.to_owned()).ok_or(response.clone())
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn traefik_and_prometheus_discover_tasks() {
    let Some(traefik) = tool("traefik/bin/traefik", "TRAEFIK") else { return };
    let Some((cluster, sh)) = start(Options { nodes: 2, ..Options::default() }) else { return };
    let compose = COMPOSE.replace("LOADER", if cfg!(target_arch = "x86_64") { "/lib64" } else { "/lib" });
    sh.write("compose.yaml", &compose.replace("TRAEFIK", traefik.canonicalize().unwrap().to_str().unwrap()));
    check_start_before_subscription(&cluster, &sh, &traefik);
    sh.ok("swarmctl up");
    for replicas in [1, 3, 2] {
        sh.ok(&format!("docker service scale -d app_container={replicas} app_service={replicas}"));
        for name in ["container", "service"] {
            eventually(&format!("Traefik balances over {replicas} tasks of {name}"), || {
                let tasks = cluster.running(&format!("app_{name}"));
                let hostname = |id: &str| sh.ok(&format!("docker inspect -f {{{{.Config.Hostname}}}} {id}"));
                let expected: BTreeSet<_> =
                    tasks.iter().map(|task| format!("host={}", hostname(&task.id).trim())).collect();
                let host =
                    |_| Ok(get(cluster.endpoint(1, 8080), name, "/")?.split(' ').next().unwrap().to_owned());
                let seen = (0..6).map(host).collect::<Result<BTreeSet<_>, String>>()?;
                if seen == expected && seen.len() == replicas { Ok(()) } else { Err(format!("{seen:?}")) }
            });
        }
    }
    // Programs find their own container by their host name.
    let task = cluster.running("app_traefik").remove(0).id;
    sh.check(&format!("docker inspect -f {{{{.Id}}}} $(docker exec {task} hostname)"), &task);
    if require_program("prometheus") {
        check_prometheus(&cluster, &sh);
    }
    cluster.finish();
}

/// A socket proxy that holds a request for events back, and sends it on a new connection.
#[derive(Default)]
struct SocketProxy {
    upstream: PathBuf,
    has_subscription: AtomicBool,
    may_subscribe: AtomicBool,
}

impl SocketProxy {
    fn serve(socket: &Path, upstream: PathBuf) -> Arc<Self> {
        let listener = UnixListener::bind(socket).unwrap();
        let proxy = Arc::new(Self { upstream, ..Self::default() });
        let shared = Arc::clone(&proxy);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let proxy = Arc::clone(&shared);
                thread::spawn(move || proxy.forward(client));
            }
        });
        proxy
    }

    /// Traefik's requests have no body, and it sends each in one write.
    fn forward(&self, mut client: UnixStream) -> std::io::Result<()> {
        let (mut buffer, mut previous) = ([0; 4096], None::<UnixStream>);
        loop {
            let length = client.read(&mut buffer)?;
            previous.take().map(|it| it.shutdown(Shutdown::Both)).transpose()?;
            if length == 0 {
                return Ok(());
            }
            if String::from_utf8_lossy(&buffer[..length]).contains("/events") {
                self.has_subscription.store(true, Ordering::SeqCst);
                wait_for_flag("the test releases the subscription", &self.may_subscribe);
            }
            let mut server = UnixStream::connect(&self.upstream)?;
            server.write_all(&buffer[..length])?;
            previous = Some(server.try_clone()?);
            let mut client = client.try_clone()?;
            thread::spawn(move || std::io::copy(&mut server, &mut client));
        }
    }
}

fn wait_for_flag(what: &str, flag: &AtomicBool) {
    eventually(what, || if flag.load(Ordering::SeqCst) { Ok(()) } else { Err("not yet".to_owned()) });
}

/// Starts a container between Traefik's listing and its subscription. No other container exists to give an event.
fn check_start_before_subscription(cluster: &Cluster, sh: &Shell, traefik: &Path) {
    let (socket, address) = (cluster.directory().join("proxy.sock"), cluster.endpoint(1, 9091));
    let proxy = SocketProxy::serve(&socket, sh.socket());
    let line = format!(
        "exec env -u DOCKER_HOST {} --global.checknewversion=false --api.insecure \
         --entrypoints.traefik.address={address} --providers.docker.endpoint=unix://{}",
        traefik.display(),
        socket.display()
    );
    let _traefik = KillOnDrop(cluster.network().spawn(1, &mut sh.command(&line)).unwrap());
    wait_for_flag("Traefik subscribes", &proxy.has_subscription);
    sh.ok(&format!("docker run -d --name late --expose 80 busybox:1 {IDLE}"));
    proxy.may_subscribe.store(true, Ordering::SeqCst);
    eventually("Traefik has a route to the container", || {
        get(address, "traefik", "/api/http/routers/late@docker").map(drop)
    });
    sh.ok("docker rm -f late");
}

/// Checks Prometheus's Swarm discovery. All targets are dropped after discovery, so that nothing is scraped.
fn check_prometheus(cluster: &Cluster, sh: &Shell) {
    let host = format!("unix://{}", sh.socket().display());
    let jobs = ["tasks", "services", "nodes"].map(|role| {
        serde_json::json!({
            "job_name": role,
            "dockerswarm_sd_configs": [{ "host": host, "role": role, "refresh_interval": "5s" }],
            "relabel_configs": [{ "action": "drop" }],
        })
    });
    sh.write("prometheus.yml", &serde_json::json!({ "scrape_configs": jobs }).to_string());
    let address = cluster.endpoint(1, 9090);
    let line = format!(
        "exec prometheus --config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={address}"
    );
    let mut server = KillOnDrop(cluster.network().spawn(1, &mut sh.command(&line)).unwrap());
    // The newest container may be the one that the last scaling removes.
    let id = cluster.running("app_service").remove(0).id;
    let task =
        sh.ok(&format!("docker inspect -f {{{{.NetworkSettings.Networks.app_default.IPAddress}}}} {id}"));
    let expected = [
        format!("\"{task}:80\""),
        format!("\"{}:80\"", cluster.address(2)),
        r#""job":"services""#.to_owned(),
    ];
    eventually("Prometheus finds tasks, nodes and services", || {
        assert_eq!(server.0.try_wait().unwrap(), None, "Prometheus exited");
        let targets = get(address, "prometheus", "/api/v1/targets")?;
        if expected.iter().all(|text| targets.contains(text)) { Ok(()) } else { Err(targets) }
    });
}
