//! Tests bad releases on real containers, with a sample of the cases from the simulator's `tests/sim/src/releases.rs`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use swarm_tests::e2e::{Cluster, Output, RouteClient, eventually, try_get};

const SERVE: &str = "mkdir /w; echo ok > /w/index.html; exec httpd -f -h /w -p";
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
enum EntryPoint {
    Route,
    Published(u16),
}

#[derive(Debug, Clone, Copy)]
enum Command {
    Up,
    ServiceUpdate,
}

#[derive(Debug)]
struct Case {
    name: &'static str,
    /// The new version's shell script, or its command if it has no spaces.
    release: String,
    entry: EntryPoint,
    replicas: u32,
    command: Command,
    code: i32,
    expected_message: &'static str,
}

#[test]
fn a_bad_release_fails_no_request_and_a_slow_one_succeeds() {
    use Command::{ServiceUpdate, Up};
    use EntryPoint::{Published, Route};
    let case = |name, release: &str, entry, replicas, command, code, expected_message| Case {
        name,
        release: release.to_owned(),
        entry,
        replicas,
        command,
        code,
        expected_message,
    };
    let cases = [
        case("one", "sleep 6; exit 1", Published(8081), 3, ServiceUpdate, 4, "exit code 1"),
        case("never", "sleep 1d", Published(8082), 1, Up, 4, "nothing listens on container port 80"),
        case("wrong", &format!("{SERVE} 3000"), Route, 3, ServiceUpdate, 4, "the container listens on 3000"),
        case("loopback", &format!("{SERVE} 127.0.0.1:80"), Route, 3, Up, 4, "only on localhost"),
        case("slow", &format!("sleep 20; {SERVE} 80"), Published(8084), 1, Up, 0, "is running"),
    ];
    let cluster = Cluster::start(2).with_busybox();
    std::thread::scope(|scope| cases.iter().for_each(|case| _ = scope.spawn(|| case.check(&cluster))));
    cluster.finish();
}

impl Case {
    fn check(&self, cluster: &Cluster) {
        let first = self.up(cluster, &format!("{SERVE} 80"));
        assert_eq!(first.code, 0, "{self:?}: {first:?}");
        eventually("the first version serves", || self.request(cluster));

        let is_over = AtomicBool::new(false);
        let (output, failures) = std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                let mut failures = Vec::new();
                while !is_over.load(Ordering::Relaxed) {
                    failures.extend(self.request(cluster).err());
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                failures.extend(self.request(cluster).err());
                failures
            });
            let output = match self.command {
                Command::Up => self.up(cluster, &self.release),
                Command::ServiceUpdate => self.update(cluster),
            };
            is_over.store(true, Ordering::Relaxed);
            (output, client.join().expect("no panic"))
        });
        assert!(
            output.code == self.code && output.stderr.contains(self.expected_message),
            "{self:?}: {output:?}"
        );
        assert!(failures.is_empty(), "{self:?}: {failures:?}");
    }

    fn up(&self, cluster: &Cluster, script: &str) -> Output {
        let Self { name, replicas, .. } = self;
        let (ports, routes) = match self.entry {
            EntryPoint::Route => (String::new(), format!("'{name}.test:80,tls=off'")),
            EntryPoint::Published(port) => (format!("'{port}:80'"), String::new()),
        };
        let timeout = if self.code == 0 { "10m" } else { "15s" };
        let text = format!(
            "services: {{web: {{image: 'busybox:1', entrypoint: [sh, -c, '{script}'], stop_signal: KILL, ports: [{ports}], \
             deploy: {{replicas: {replicas}}}, x-swarm: {{routes: [{routes}], readiness: {{timeout: {timeout}}}}}}}}}"
        );
        let file = cluster.directory().join(format!("{name}.yaml"));
        std::fs::write(&file, text).expect("the file is written");
        cluster.ctl(&format!("up --monitor -p {name} -f '{}'", file.display()))
    }

    fn update(&self, cluster: &Cluster) -> Output {
        let release = &self.release;
        let entrypoint = if release.contains(' ') { format!("sh -c '{release}'") } else { release.clone() };
        cluster.ctl(&["service", "update", "--entrypoint", &entrypoint, &format!("{}_web", self.name)])
    }

    fn request(&self, cluster: &Cluster) -> Result<(), String> {
        let body = match self.entry {
            EntryPoint::Route => {
                RouteClient::http(cluster.address(2), &format!("{}.test", self.name)).get("/")?.body
            }
            EntryPoint::Published(port) => try_get(cluster.endpoint(2, port))?,
        };
        if body.trim() == "ok" { Ok(()) } else { Err(body) }
    }
}
