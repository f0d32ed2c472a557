//! Hosts that several stacks share, and routes that move between stacks.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    ApiError, ListCertificates, ListRoutes, RemoveService, RemoveStack, RollbackStack,
};
use swarm_model::{CertificateSource, RouteTls, ServiceSpec};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

/// Parses `NAME ROUTE...`. A route is a path, then `!` if it is protected, then `+STACK` for each stack that it shares
/// the host with.
pub fn service(text: &str) -> ServiceSpec {
    let mut words = text.split_whitespace();
    let mut spec = specs::service(words.next().expect("the text has a name"), 1);
    for word in words {
        let mut parts = word.split('+');
        let path = parts.next().expect("the route has a path");
        let mut route = specs::route("shop.example.com", path.trim_end_matches('!'), 8080);
        route.rules.share_with = parts.map(str::to_owned).collect();
        if path.ends_with('!') {
            route.rules.allow = vec!["10.0.0.0/8".parse().expect("the network is valid")];
        }
        spec.routes.push(route);
    }
    spec
}

pub fn error_text(error: &ApiError) -> String {
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

/// Runs one command, e.g. `up a: a1 /+b, a2 /api`. Returns the warnings of a deployment.
pub fn run(world: &mut TestWorld, command: &str) -> Result<Vec<String>, ApiError> {
    let (verb, rest) = command.split_once(' ').expect("the command has an argument");
    let name = rest.to_owned();
    match verb {
        "up" => {
            let (stack, services) = rest.split_once(':').expect("the command names a stack");
            let services: Vec<_> = services.split(',').map(service).collect();
            let stack = specs::stack(stack, &services.iter().collect::<Vec<_>>());
            world.command(deploy_request(&stack)).map(|view| view.warnings)
        }
        "down" => world.command(RemoveStack { name, remove_volumes: None }).map(|view| view.warnings),
        "rollback" => {
            let request = RollbackStack {
                name,
                to_revision: Some(1),
                version: None,
                dry_run: false,
                keep_failed: false,
            };
            world.command(request).map(|view| view.warnings)
        }
        "revert" => world.roll_back(rest, Some(1)).map(|_| Vec::new()),
        "create" => world.try_create(&service(rest)).map(|_| Vec::new()),
        "rm" => world.command(RemoveService(name)).map(|()| Vec::new()),
        _ => panic!("unknown command {command}"),
    }
}

/// Returns the first proxy's routes as `PATH=SERVICE`, with the service whose tasks get the requests.
pub fn table(world: &TestWorld) -> String {
    let tasks = world.agents.iter().flat_map(|agent| agent.tasks().values());
    let names: BTreeMap<_, _> =
        tasks.map(|it| (it.assignment.address, &it.assignment.service_name)).collect();
    let rows = world.agents[0].routes.values().flat_map(|row| &row.routes).map(|(route, backends)| {
        let name = backends.first().and_then(|backend| names.get(backend.address.ip()));
        format!("{}={}", route.path, name.map_or("", |name| name.as_str()))
    });
    let mut rows: Vec<String> = rows.collect();
    rows.sort();
    rows.join(" ")
}

fn world_after(commands: &str) -> TestWorld {
    let mut world = TestWorld::with_agents(940, 1, 2);
    for command in commands.split("; ") {
        run(&mut world, command).unwrap_or_else(|error| panic!("{commands}: {command}: {error:?}"));
        world.run_for(Duration::from_secs(12));
    }
    world
}

#[test]
fn accepted_commands_leave_one_active_route_per_address() {
    for (commands, expected) in [
        ("up a: a1 /+b; up b: b1 /api", "/=a1 /api=b1"),
        ("create x /+b; up b: b1 /api", "/=x /api=b1"),
        ("up a: a1 /+b; up b: b1 /", "/=a1"),
        ("up a: a1 /+b; up b: b1 /; down b", "/=a1"),
        ("up a: a1 /+b; up b: b1 /; up a: a1", "/=b1"),
        ("up a: a1 /+b; up b: b1 /; up a: a1 /old+b", "/=b1 /old=a1"),
        ("up a: a1 /+b; up b: b1 /; up a: a1 /old+b; rollback a", "/=a1"),
        ("up a: a1 /+b+c; up b: b1 /b; up c: c1 /c; down a; up b: b1 /b /", "/=b1 /b=b1 /c=c1"),
        ("up a: a1 /+b; up b: b1 /b; down a; up b: b1 /b+a; up a: a1 /", "/=a1 /b=b1"),
        ("up a: a1 /+b, a2 /x; up b: b1 /b; up a: a1 /, a2 /x+b", "/=a1 /b=b1 /x=a2"),
        ("up a: a1 /, a2 /x+b; up b: b1 /b; up a: a1 /+b, a2 /x", "/=a1 /b=b1 /x=a2"),
        ("up a: a1 /+b, a2 /x; up b: b1 /; up a: a1 /x, a2 /+b", "/=a2 /x=a1"),
        ("up a: a1 /+b; up b: b1 /; up a: a2 /+b", "/=a2"),
        ("up a: a1 /+b, a2 /x; up b: b1 /; down a", "/=b1"),
        ("up a: a1 /+b; up a: a1 /", "/=a1"),
    ] {
        assert_eq!(table(&world_after(commands)), expected, "{commands}");
    }
}

#[test]
fn rejected_commands_name_the_fix_and_change_nothing() {
    const SHARED: &str = "up a: a1 /+b+c, a2 /x; up b: b1 /b /";
    for (commands, rejected, expected) in [
        ("up a: a1 /", "up b: b1 /api", "share it: add `share_with: [STACK]`"),
        ("up a: a1 /", "up b: b1 /", "move the route without a gap"),
        ("up a: a1 /", "up b: b1 /api+a", "does not share the host with stack b"),
        (SHARED, "up d: d1 /d", "does not share the host with stack d"),
        (SHARED, "create x /d", "share_with can name only stacks"),
        (SHARED, "up b: b1 /b+d", "only the owner of host shop.example.com (stack a)"),
        (SHARED, "up c: c1 /b", "route shop.example.com/b is already in use by service \"b1\""),
        (SHARED, "up c: c1 /", "already in use by service \"b1\""),
        (SHARED, "up a: a1 /+b, a2 /", "already in use by service \"a1\""),
        (SHARED, "up a: a1 /+c, a2 /x", "still has routes of stack b"),
        (SHARED, "up a: a2 /x", "still has routes of stack b"),
        (SHARED, "rm a1", "still has routes of stack b"),
        ("up a: a1 /; up a: a1 /+b; up b: b1 /b", "rollback a", "still has routes of stack b"),
        ("up a: a1 /; up a: a1 /+b; up b: b1 /b", "revert a1", "still has routes of stack b"),
        ("up a: a1 /+b+c; up b: b1 /b; up c: c1 /c; down a", "up b: b1 /b+d", "still has routes of stack c"),
        ("up a: a1 /+b; up b: b1 /b; down a", "up a: a1 /+b", "does not share the host with stack a"),
    ] {
        let mut world = world_after(commands);
        let before = table(&world);
        let error = error_text(&run(&mut world, rejected).expect_err(rejected));
        assert!(error.contains(expected), "{commands}; {rejected}: {error}");
        world.run_for(Duration::from_secs(1));
        assert_eq!(table(&world), before, "{commands}; {rejected}");
    }
}

#[test]
fn a_stack_cannot_join_while_the_owner_stops_sharing() {
    let stack = |name, text| deploy_request(&specs::stack(name, &[&service(text)]));
    for joins_first in [true, false] {
        let mut world = world_after("up a: a1 /+b");
        let mut requests = [stack("a", "a1 /"), stack("b", "b1 /b")];
        requests.rotate_left(usize::from(joins_first));
        let sent = requests.map(|request| world.send(request));
        assert_eq!(sent.map(|id| world.wait_reply(id).is_ok()), [true, false], "joins_first: {joins_first}");
    }
}

#[test]
fn a_stack_is_warned_when_its_open_route_gets_paths_that_the_owner_protects() {
    let mut world = world_after("up a: a1 /+b /admin!");
    for (route, expected) in [("/admin/x", true), ("/admin", true), ("/admin/x!", false), ("/api", false)] {
        let warnings = run(&mut world, &format!("up b: b1 {route}")).expect("the host is shared").join("\n");
        assert_eq!(
            warnings.contains("another stack protects shop.example.com/admin"),
            expected,
            "{warnings}"
        );
        world.run_for(Duration::from_secs(12));
    }
}

#[test]
fn a_host_moves_without_a_table_that_lacks_a_backend() {
    for (release, delay) in [("down a", 0), ("up a: a1", 0), ("down a", 8)] {
        let mut world = world_after("up a: a1 /+b");
        world.delay_starts(Duration::from_secs(delay));
        let warnings = run(&mut world, "up b: b1 /").expect("the host is shared");
        assert!(warnings.join("").contains("of service b1 is on standby"), "{warnings:?}");
        world.run_for(Duration::from_secs(2));
        let listed = world.query(ListRoutes).expect("the leader responds");
        let standby =
            listed.iter().filter_map(|it| Some((it.service_name.as_str(), it.standby_for.as_deref()?)));
        assert_eq!(standby.collect::<Vec<_>>(), [("b1", "a1")]);
        run(&mut world, release).expect("the owner can leave");
        world.run_until("the host has moved", |world| {
            let table = table(world);
            assert!(table == "/=a1" || table == "/=b1", "{release}, {delay} s: {table}");
            table == "/=b1"
        });
    }
}

#[test]
fn removed_tasks_serve_an_open_route_only_while_their_protected_paths_stay_protected() {
    for (next, expected) in
        [("up a: a2 / /admin!", "/=a1 /admin=a1"), ("up a: a2 /", "/="), ("up a: a2 / /admin", "/= /admin=")]
    {
        let mut world = world_after("up a: a1 / /admin!");
        world.delay_starts(Duration::from_secs(8));
        run(&mut world, next).expect("the service can be renamed");
        world.run_for(Duration::from_secs(1));
        assert_eq!(table(&world), expected, "{next}");
    }
}

#[test]
fn the_certificate_setting_of_the_owner_wins() {
    let mut world = world_after("up a: a1 /+b; up b: b1 /b");
    crate::route_rules::set_secret(&mut world, "cert", "pem").expect("the secret is valid");
    let secret = RouteTls::Secret("cert".to_owned());
    for (owner, other) in [(secret.clone(), RouteTls::Auto), (RouteTls::Auto, secret.clone())] {
        for (name, tls) in [("a1", &owner), ("b1", &other)] {
            let mut spec = world.service(name).service.spec.clone();
            Arc::make_mut(&mut spec).routes[0].tls = tls.clone();
            world.update(spec);
        }
        let source = world.query(ListCertificates).expect("the leader responds").remove(0).source;
        assert_eq!(matches!(source, Some(CertificateSource::Secret { .. })), owner == secret);
    }
}
