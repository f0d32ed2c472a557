//! The drawn properties of a site, and the stack that they give: a front end, an application and database members.

use std::time::Duration;

use swarm_manager_core::api::DeployStack;
use swarm_model::{DependencyCondition, NetworkSpec, PullSource, ServiceSpec, UpdateOrder};

use crate::rng::SimRng;
use crate::runtime::Behaviour;
use crate::script::specs::{dependency, deploy_request, route, stack, volume_mount};
use crate::specs;

pub const STACK: &str = "shop";
pub const APP: &str = "shop_app";
pub const MEMBERS: [&str; 3] = ["shop_db1", "shop_db2", "shop_db3"];
pub const DATABASE_PORT: u16 = 2_379;
pub const NETWORK: &str = "shop_net";
const FRONT_PORT: u16 = 80;
const METRICS_PORT: u16 = 9_100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteEvent {
    GoodRelease,
    /// The application moves to another port, and the front end or route follows.
    NewPort,
    /// Each new task fails its requests for some seconds.
    WarmUp,
    /// The new tasks listen only after the wait for their ports has ended.
    SlowStart,
    BadRelease,
    /// The new front end itself answers with 503, and the application that is updated with it works.
    UnavailableFront,
    /// The new tasks listen on the application's port only on localhost.
    LoopbackRelease,
    /// A good release, in which a worker, and the application if it has one, move a metrics port to localhost.
    PrivateWorker,
    /// The new version answers with 503 on purpose.
    MaintenancePage,
    /// A bad release gets its first visitor after the deployment.
    QuietBadRelease,
    CrashingRelease,
    Migration(Migrator),
    MemberUpdate,
    Drain,
    ScaleDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Migrator {
    Exec,
    OneOff,
    Outside,
}

#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub event: SiteEvent,
    pub has_front: bool,
    /// Whether the managers know nothing of the visitors' requests, as behind a published port.
    pub hides_requests: bool,
    /// Whether the application has a second port, which has no clients.
    pub has_metrics: bool,
    /// Whether a second release with the same fault supersedes a loopback release.
    pub repeats_fault: bool,
    /// Whether the front end keeps its connection to a task for as long as that task listens.
    pub keeps_connections: bool,
    /// Whether each release of the application also replaces the front end.
    rebuilds_front: bool,
    depends_on: Option<DependencyCondition>,
    pub replicas: u32,
    pub starts_first: bool,
    start_time: Duration,
    pub requests_per_second: u32,
    pub migration_seconds: u64,
    /// Whether both versions fail in the second half of a migration.
    pub breaks_both: bool,
    /// The time from the event to a crash of the leader.
    pub leader_crash: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub struct Version {
    pub number: u64,
    /// The only schema with which the application works.
    pub schema: u64,
    pub port: u16,
    pub warm_up_seconds: u64,
    pub crashes: bool,
    pub is_on_loopback: bool,
    pub has_unavailable_front: bool,
    pub start_time: Duration,
    pub replicas: u32,
    pub database: u64,
}

impl Shape {
    pub fn draw(rng: &SimRng) -> Self {
        use SiteEvent::*;
        fn pick<T: Copy>(rng: &SimRng, name: &str, values: &[T]) -> T {
            values[rng.substream(name).below(values.len())]
        }
        let flip = |name| rng.substream(name).coin_flip();
        let [exec, one_off, outside] = [Migrator::Exec, Migrator::OneOff, Migrator::Outside].map(Migration);
        let events = [
            GoodRelease,
            NewPort,
            WarmUp,
            BadRelease,
            BadRelease,
            QuietBadRelease,
            CrashingRelease,
            exec,
            one_off,
            outside,
            outside,
            MemberUpdate,
            Drain,
            ScaleDown,
            SlowStart,
            LoopbackRelease,
            MaintenancePage,
        ];
        let (mut crash, event) = (rng.substream("leader"), pick(rng, "event", &events));
        // With a route on the application, the generated releases cover a loopback listener.
        let has_front = pick(rng, "front", &[true, true, false]) || event == LoopbackRelease;
        let blames_front = event == BadRelease && has_front && rng.substream("culprit").per_mille(250);
        let event = match event {
            BadRelease if blames_front => UnavailableFront,
            GoodRelease if rng.substream("worker").per_mille(300) => PrivateWorker,
            event => event,
        };
        Self {
            event,
            has_front,
            hides_requests: event == LoopbackRelease && flip("hidden"),
            has_metrics: matches!(event, LoopbackRelease | PrivateWorker) && flip("metrics"),
            repeats_fault: event == LoopbackRelease && rng.substream("repeat").per_mille(300),
            keeps_connections: has_front && flip("keep-alive"),
            rebuilds_front: flip("rebuild"),
            depends_on: pick(
                rng,
                "dependency",
                &[None, Some(DependencyCondition::Launched), Some(DependencyCondition::Healthy)],
            ),
            replicas: pick(rng, "replicas", &[1, 2]),
            starts_first: !has_front || flip("order"),
            start_time: Duration::from_secs(pick(rng, "start", &[0, 3])),
            requests_per_second: pick(rng, "rate", &[2, 5, 20]),
            migration_seconds: pick(rng, "migration", &[4, 30, 60]),
            breaks_both: flip("schema"),
            leader_crash: crash.per_mille(200).then(|| crash.millis(0..25_000)),
        }
    }

    pub fn first_version(&self) -> Version {
        let replicas = self.replicas + u32::from(self.event == SiteEvent::ScaleDown);
        Version {
            number: 1,
            schema: 1,
            port: 8_000,
            warm_up_seconds: 0,
            crashes: false,
            is_on_loopback: false,
            has_unavailable_front: false,
            start_time: self.start_time,
            replicas,
            database: 1,
        }
    }

    pub fn deployment(&self, version: Version) -> DeployStack {
        let Version { number, schema, port, warm_up_seconds, .. } = version;
        let listens = |port| Behaviour::Listens { port, after: version.start_time };
        let behaviour = if version.crashes {
            Behaviour::Crashes { port, after: Duration::from_secs(25) }
        } else if version.is_on_loopback {
            Behaviour::ListensOnLoopback
        } else {
            listens(port)
        };
        let mut app = server(APP, version.replicas, behaviour);
        app.task.container.env = vec![
            format!("NUMBER={number}"),
            format!("SCHEMA={schema}"),
            format!("WARM_UP={warm_up_seconds}"),
            format!("PORT={port}"),
        ];
        let is_private = self.event == SiteEvent::PrivateWorker && number > 1;
        let metrics = format!("{}={METRICS_PORT}", if is_private { "LOOPBACK_PORT" } else { "EXTRA_PORT" });
        app.task.container.env.extend(self.has_metrics.then_some(metrics));
        let order = Some(if self.starts_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst });
        (app.update.order, app.rollback.order) = (order, order);
        let mut front = server("shop_front", 1, Behaviour::Serves);
        front.task.container.env =
            vec![format!("UPSTREAM={port}"), format!("NUMBER={}", number * u64::from(self.rebuilds_front))];
        front.task.container.env.extend(version.has_unavailable_front.then(|| "UNAVAILABLE=1".to_owned()));
        front.readiness.ignores_requests = self.hides_requests;
        front.depends_on.extend(self.depends_on.map(|it| (APP.to_owned(), dependency(it))));
        let (routed, routed_port) = if self.has_front { (&mut front, FRONT_PORT) } else { (&mut app, port) };
        routed.routes = vec![route("shop.test", "/", routed_port)];
        let members = MEMBERS.map(|name| {
            let mut member = server(name, 1, listens(DATABASE_PORT));
            member.task.container.image.name = format!("docker.io/library/database:{}", version.database);
            member.task.container.mounts = vec![volume_mount(name, "/data")];
            member
        });
        let members = members.iter().filter(|_| self.event == SiteEvent::MemberUpdate);
        let worker = (self.event == SiteEvent::PrivateWorker).then(|| {
            let behaviour = if number == 1 { listens(METRICS_PORT) } else { Behaviour::ListensOnLoopback };
            let mut worker = server("shop_worker", self.replicas, behaviour);
            worker.update.order = order;
            worker
        });
        let services: Vec<_> =
            members.chain(&worker).chain([&app]).chain(self.has_front.then_some(&front)).collect();
        let mut spec = stack(STACK, &services);
        spec.networks = vec![NetworkSpec { name: NETWORK.to_owned(), ..NetworkSpec::default() }];
        deploy_request(&spec)
    }
}

/// Returns a service with the defaults of a Compose file.
pub fn server(name: &str, replicas: u32, behaviour: Behaviour) -> ServiceSpec {
    let mut spec = specs::plain_spec(name, replicas);
    spec.update.monitor = Duration::from_secs(5);
    (spec.task.restart.in_place, spec.task.restart.backoff_reset) = (true, Some(Duration::from_secs(10)));
    let container = &mut spec.task.container;
    (container.args, container.image.source) = (behaviour.arguments(), PullSource::Registry);
    container.networks = [(NETWORK.to_owned(), [].into())].into();
    spec
}
