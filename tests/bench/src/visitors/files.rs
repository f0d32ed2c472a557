//! The images and Compose files of the sites. The programs come from a read-only mount of this machine's `/usr`.

use std::fmt;

use serde_json::{Value, json};
use swarm_tests::e2e::{Archive, append, busybox_image};
use swarm_tests::host_programs::postgres_directory;
use tar::EntryType;

pub const MEMBERS: [&str; 3] = ["e1", "e2", "e3"];
pub const PROGRAM_MOUNT: &str = "/usr:/usr:ro";
const FILES: [(&str, &str); 8] = [
    ("app/shop.py", include_str!("app/shop.py")),
    ("app/pool.py", include_str!("app/pool.py")),
    ("app/kv.py", include_str!("app/kv.py")),
    ("app/postgres.sh", include_str!("app/postgres.sh")),
    ("app/etcd.sh", include_str!("app/etcd.sh")),
    ("app/nginx.conf", include_str!("app/nginx.conf")),
    ("etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n"),
    ("etc/group", "root:x:0:\npostgres:x:999:\nnogroup:x:65534:\n"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    First,
    Second,
    Bad,
    Migrated,
}

impl Release {
    /// The image's tag, which is also the body of the application's responses.
    pub fn tag(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Second => "second",
            Self::Bad => "bad",
            Self::Migrated => "migrated",
        }
    }
}

/// The service that has the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Front {
    App,
    Nginx,
}

impl Front {
    fn service(self) -> &'static str {
        match self {
            Self::App => "app",
            Self::Nginx => "nginx",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    pub front: Front,
    pub replicas: usize,
    has_health_check: bool,
}

impl fmt::Display for Shape {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.has_health_check { "-check" } else { "" };
        write!(formatter, "{}-{}{suffix}", self.front.service(), self.replicas)
    }
}

impl Shape {
    pub fn all() -> impl Iterator<Item = Self> {
        let sizes = [Front::App, Front::Nginx].into_iter().flat_map(|front| [(front, 1), (front, 2)]);
        sizes.flat_map(|(front, replicas)| {
            [false, true].map(|has_health_check| Self { front, replicas, has_health_check })
        })
    }

    pub fn parse(name: &str) -> Result<Self, String> {
        let names = || Self::all().map(|it| it.to_string()).collect::<Vec<_>>().join(", ");
        Self::all().find(|it| it.to_string() == name).ok_or_else(|| format!("expected one of {}", names()))
    }

    /// Docker has no routes, and needs a `published_port`.
    pub fn compose_file(self, release: Release, published_port: Option<u16>) -> String {
        let mut services = json!({
            "db": with_volume("postgres", Release::First, "db"),
            "cache": with_volume("redis", Release::First, "cache"),
            "app": stateless("shop", release, &["db", "cache"]),
        });
        // The official images set the same user and stop signals.
        services["db"]["user"] = json!("postgres");
        services["db"]["stop_signal"] = json!("SIGINT");
        if self.front == Front::Nginx {
            services["nginx"] = stateless("nginx", Release::First, &["app"]);
            services["nginx"]["stop_signal"] = json!("SIGQUIT");
        }
        if self.replicas > 1 {
            services["app"]["deploy"] = json!({ "replicas": self.replicas });
        }
        if self.has_health_check {
            services["app"]["healthcheck"] = health_check(8000);
        }
        let (name, front) = (self.to_string(), &mut services[self.front.service()]);
        match published_port {
            Some(port) => front["ports"] = json!([format!("{port}:8000")]),
            None => add_route(front, &name),
        }
        format!("{:#}", json!({ "name": name, "services": services, "volumes": { "db": {}, "cache": {} } }))
    }
}

/// nginx, one application container and Redis. With data, also PostgreSQL and warm copies of three volumes.
pub fn pooled_compose_file(name: &str, has_data: bool) -> String {
    let backends = &["cache", "db"][..1 + usize::from(has_data)];
    let mut file = json!({ "name": name, "services": {
        "nginx": stateless("nginx", Release::First, &["app"]),
        "app": pooled_application(backends),
        "cache": stateless("redis", Release::First, &[]),
    }});
    add_route(&mut file["services"]["nginx"], name);
    if has_data {
        let mut db = with_volume("postgres", Release::First, "db");
        (db["user"], db["stop_signal"]) = (json!("postgres"), json!("SIGINT"));
        db["volumes"] = json!([PROGRAM_MOUNT, "db:/data", "/var/log"]);
        (file["services"]["db"], file["services"]["cache"]) =
            (db, with_volume("redis", Release::First, "cache"));
        (file["volumes"], file["x-swarm"]) = (json!({ "db": {}, "cache": {} }), json!({ "warm_copies": 1 }));
    }
    format!("{file:#}")
}

pub fn pooled_application(backends: &[&str]) -> Value {
    let mut app = stateless("pool", Release::First, backends);
    app["environment"] = json!({ "BACKENDS": backends.join(" ") });
    app
}

pub fn etcd_compose_file(name: &str, release: Release) -> String {
    let mut file = json!({ "name": name, "services": { "app": stateless("kv", Release::First, &[]) } });
    add_route(&mut file["services"]["app"], name);
    for member in MEMBERS {
        let mut service = with_volume("etcd", release, member);
        service["environment"] = json!({ "MEMBER": member });
        service["healthcheck"] = health_check(2379);
        service["deploy"] = json!({ "placement": { "max_replicas_per_node": 1 } });
        file["services"][member] = service;
        file["volumes"][member] = json!({});
    }
    format!("{file:#}")
}

/// The mount would pin a single replica to its node. Without the mount, `replace` is the default.
fn stateless(program: &str, release: Release, dependencies: &[&str]) -> Value {
    json!({
        "image": image_name(program, release),
        "restart": "always",
        "depends_on": dependencies,
        "volumes": [PROGRAM_MOUNT],
        "x-swarm": { "on_node_loss": "replace" },
    })
}

fn with_volume(program: &str, release: Release, volume: &str) -> Value {
    let volumes = [PROGRAM_MOUNT, &format!("{volume}:/data")];
    json!({ "image": image_name(program, release), "restart": "always", "volumes": volumes })
}

fn health_check(port: u16) -> Value {
    let url = format!("http://127.0.0.1:{port}/health");
    json!({ "test": ["CMD", "busybox", "wget", "-qO-", url], "interval": "5s" })
}

pub fn add_route(service: &mut Value, stack: &str) {
    service["x-swarm"]["routes"] = json!([format!("{stack}.test:8000,tls=off")]);
}

pub fn image_name(program: &str, release: Release) -> String {
    format!("localhost/{program}:{}", release.tag())
}

pub fn images() -> anyhow::Result<Vec<Archive>> {
    use Release::{Bad, First, Migrated, Second};
    let programs: [(&str, &str, &[Release]); 7] = [
        ("shop", "gunicorn --chdir /app --bind :8000 shop:app", &[First, Second, Bad, Migrated]),
        // Without threads, all visitors would queue behind a request that waits for one member.
        ("kv", "gunicorn --chdir /app --bind :8000 --threads 32 kv:app", &[First]),
        ("pool", "gunicorn --chdir /app --bind :8000 --threads 16 pool:app", &[First, Second]),
        ("nginx", "nginx -c /app/nginx.conf", &[First]),
        ("postgres", "sh /app/postgres.sh", &[First]),
        ("redis", "redis-server --dir /data --protected-mode no", &[First]),
        ("etcd", "sh /app/etcd.sh", &[First, Second]),
    ];
    let path = format!("PATH={}:/usr/bin:/usr/sbin:/bin", postgres_directory()?.display());
    let (mut base, mut images) = (busybox_image(""), Vec::new());
    base.layers.push(layer()?);
    for (program, command, releases) in programs {
        images.extend(releases.iter().map(|release| Archive {
            name: image_name(program, *release),
            command: command.split(' ').map(str::to_owned).collect(),
            env: vec![path.clone(), format!("RELEASE={}", release.tag())],
            ..base.clone()
        }));
    }
    Ok(images)
}

fn layer() -> std::io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    let header = |kind, mode| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(mode);
        header
    };
    let parents = ["app", "etc", "run", "var", "var/lib", "var/log"].map(|it| (it, 0o755));
    let writable = ["tmp", "data", "run/postgresql", "var/lib/nginx", "var/log/nginx"].map(|it| (it, 0o1777));
    for (path, mode) in parents.into_iter().chain(writable) {
        tar.append_data(&mut header(EntryType::Directory, mode), path, std::io::empty())?;
    }
    for (path, target) in [("lib", "usr/lib"), ("lib64", "usr/lib64"), ("var/run", "/run")] {
        tar.append_link(&mut header(EntryType::Symlink, 0o777), path, target)?;
    }
    for (path, content) in FILES {
        append(&mut tar, path, content.as_bytes(), 0o644);
    }
    tar.into_inner()
}
