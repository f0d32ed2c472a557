//! The managers' part of route rules: password files, auth services, redirects and older clients.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    ApiError, CreateFile, GetFile, GetOverview, ListRoutes, RemoveFile, RemoveService, StackSpec, UpdateFile,
    check_client_format,
};
use swarm_model::{
    FailureAction, FileContent, FileKind, ForwardAuth, ServiceMode, ServiceSpec, StackState, TaskState,
    UpdateState,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use crate::shared_hosts::{error_text, run, service, table};
use crate::stacks;

const ANN: &str = "ann:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0";
const BOB: &str = "bob:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0";
const PLAINTEXT: &str = "# staff\nann:password";

fn secret(name: &str, text: &'static str) -> CreateFile {
    let (name, content) = (name.to_owned(), FileContent(text.into()));
    CreateFile { kind: FileKind::Secret, name, labels: [].into(), content, is_template: false }
}

/// Creates or updates a secret.
pub fn set_secret(world: &mut TestWorld, name: &str, text: &'static str) -> Result<(), ApiError> {
    let new = secret(name, text);
    let Ok(view) = world.query(GetFile(new.kind, new.name.clone())) else {
        return world.command(new).map(drop);
    };
    let (version, labels, content) = (view.file.version, view.file.labels.clone(), Some(new.content));
    world
        .command(UpdateFile { kind: new.kind, file: new.name, version, labels, content, signal: None })
        .map(drop)
}

fn with_basic_auth() -> ServiceSpec {
    let mut spec = service("shop_web /");
    spec.routes[0].rules.basic_auth = Some("users".to_owned());
    spec
}

fn with_forward_auth(auth: &str) -> ServiceSpec {
    let mut spec = service("shop_web /");
    let (service, path) = (auth.to_owned(), "/".to_owned());
    spec.routes[0].rules.forward_auth =
        Some(ForwardAuth { service, port: 9091, path, copy_headers: Vec::new() });
    spec
}

fn up(world: &mut TestWorld, spec: &ServiceSpec, passwords: &'static str) -> Result<(), ApiError> {
    let stack = StackSpec { files: vec![secret("users", passwords)], ..specs::stack("shop", &[spec]) };
    world.command(deploy_request(&stack)).map(drop)
}

fn sent_passwords(world: &mut TestWorld) -> Vec<String> {
    world.run_for(Duration::from_secs(12));
    let files = world.agents[0].routes.values().flat_map(|row| row.password_files.values());
    files.map(|text| text.reveal().to_owned()).collect()
}

fn auth_backend_count(world: &TestWorld) -> Option<usize> {
    world.agents[0].routes.values().find_map(|row| row.auth_backends.get("auth:9091")).map(Vec::len)
}

fn problems(world: &mut TestWorld) -> String {
    world.run_for(Duration::from_secs(16));
    let view = world.query(GetOverview::default()).expect("the leader responds").expect("it is new");
    view.overview.problems.iter().map(|problem| problem.cause.as_str()).collect()
}

#[test]
fn changed_passwords_reach_the_proxies_without_new_tasks() {
    let (mut world, web) = (TestWorld::with_agents(950, 1, 1), with_basic_auth());
    up(&mut world, &web, ANN).unwrap();
    assert_eq!(sent_passwords(&mut world), [ANN]);
    let tasks = world.running_ids("shop_web");
    up(&mut world, &web, BOB).unwrap();
    assert_eq!(sent_passwords(&mut world), [BOB]);
    stacks::roll_back(&mut world, None).unwrap();
    assert_eq!(sent_passwords(&mut world), [ANN]);
    set_secret(&mut world, "users", BOB).unwrap();
    assert_eq!(sent_passwords(&mut world), [BOB]);
    assert_eq!(world.running_ids("shop_web"), tasks);
    let removal = world.command(RemoveFile { kind: FileKind::Secret, file: "users".to_owned() });
    assert!(removal.unwrap_err().to_string().contains("used by shop_web; change the routes"));
}

#[test]
fn no_command_gives_a_route_an_unusable_password_file() {
    let (mut world, web, open) =
        (TestWorld::with_agents(951, 1, 1), with_basic_auth(), service("shop_web /"));
    let assert_rejected = |result: Result<(), ApiError>| {
        let error = error_text(&result.expect_err("the file has a plaintext password"));
        assert!(error.contains("line 2") && error.contains("htpasswd -nB USER"), "{error}");
    };
    assert!(matches!(world.try_create(&web), Err(ApiError::NotFound { .. })));
    assert_rejected(up(&mut world, &web, PLAINTEXT));
    up(&mut world, &web, ANN).unwrap();
    assert_rejected(up(&mut world, &web, PLAINTEXT));
    assert_rejected(set_secret(&mut world, "users", PLAINTEXT));
    assert_eq!(sent_passwords(&mut world), [ANN]);
    up(&mut world, &open, PLAINTEXT).expect("no route uses the secret afterwards");
    assert_eq!(sent_passwords(&mut world), [""; 0]);
    assert_rejected(world.roll_back("shop_web", Some(1)).map(drop));
    up(&mut world, &web, ANN).expect("the deployment returns to the usable version");
    assert_eq!(sent_passwords(&mut world), [ANN]);
}

#[test]
fn an_unusable_auth_service_is_rejected_in_any_order() {
    type Change = fn(&mut ServiceSpec);
    let cases: [(Change, &str); 5] = [
        (|_| {}, ""),
        (|auth| auth.name = "other".to_owned(), "does not exist"),
        (|auth| auth.mode = ServiceMode::GlobalJob, "is a job"),
        (|auth| auth.task.container.host_network = true, "network mode host or none"),
        (|auth| auth.task.container.no_network = true, "network mode host or none"),
    ];
    for (change, expected) in cases {
        for name in ["shop_auth", "shop_zauth"] {
            let (mut world, mut auth) = (TestWorld::with_agents(952, 1, 1), specs::service(name, 1));
            change(&mut auth);
            let result =
                world.command(deploy_request(&specs::stack("shop", &[&with_forward_auth(name), &auth])));
            let error = result.err().map(|error| error_text(&error)).unwrap_or_default();
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{name}: {error}");
        }
    }
}

#[test]
fn the_table_and_status_follow_the_auth_service() {
    let (mut world, auth, web) =
        (TestWorld::with_agents(953, 1, 1), specs::service("auth", 2), with_forward_auth("auth"));
    let open_ports = |world: &TestWorld| -> usize {
        world.agents[0].tasks().values().filter(|it| it.assignment.route_ports.contains(&9091)).count()
    };
    world.run_service(&auth, 2);
    world.create(&web);
    assert_eq!((problems(&mut world), auth_backend_count(&world)), (String::new(), Some(2)));
    assert_eq!(open_ports(&world), 2);
    world.set_stopped("auth", true);
    assert!(problems(&mut world).contains("its auth service auth is stopped"));
    assert_eq!(auth_backend_count(&world), Some(0));
    world.command(RemoveService("auth".to_owned())).unwrap();
    assert!(problems(&mut world).contains("its auth service auth does not exist"));
    assert!(world.query(ListRoutes).unwrap()[0].auth_failure.is_some());
    assert_eq!(auth_backend_count(&world), None);
    world.update(specs::with_replicas(&web, 2));
    world.create(&auth);
    assert_eq!((problems(&mut world), auth_backend_count(&world)), (String::new(), Some(2)));
    world.update(Arc::new(service("shop_web /")));
    world.run_for(Duration::from_secs(1));
    assert_eq!((auth_backend_count(&world), open_ports(&world)), (None, 0));
}

#[test]
fn a_task_of_an_auth_service_is_drained() {
    let (mut world, auth) = (TestWorld::with_agents(954, 1, 1), specs::service("auth", 2));
    world.run_service(&auth, 2);
    world.run_service(&with_forward_auth("auth"), 1);
    world.agents[0].busy_backends =
        world.agents[0].tasks().values().map(|it| it.assignment.address).collect();
    world.update(specs::with_replicas(&auth, 1));
    for (seconds, containers) in [(20, 3), (15, 2)] {
        world.run_for(Duration::from_secs(seconds));
        let running = world.agents[0].tasks().values().filter(|it| it.state == TaskState::Running);
        assert_eq!((auth_backend_count(&world), running.count()), (Some(1), containers));
    }
}

#[test]
fn a_redirect_needs_no_task_and_no_port() {
    let (mut world, mut web) = (TestWorld::with_agents(955, 1, 1), service("shop_web /"));
    world.run_service(&web, 1);
    let tasks = world.running_ids("shop_web");
    (web.routes[0].port, web.routes[0].rules.redirect) = (0, Some("other.test".to_owned()));
    world.update(Arc::new(web.clone()));
    assert_eq!((problems(&mut world), table(&world)), (String::new(), "/=".to_owned()));
    assert_eq!(world.running_ids("shop_web"), tasks);
    let mut assignments = world.agents[0].tasks().values().map(|it| &it.assignment);
    assert!(assignments.all(|it| it.watched_ports().is_empty()));
    world.update(specs::with_replicas(&web, 0));
    assert_eq!((problems(&mut world), table(&world)), (String::new(), "/=".to_owned()));
}

#[test]
fn an_older_client_cannot_remove_rules() {
    let (mut world, web) = (TestWorld::with_agents(956, 1, 1), service("shop_web /!"));
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&web]));
    assert!(check_client_format(&web, 13).unwrap_err().to_string().contains("upgrade swarmctl"));
    for (text, format) in [("shop_web /", 0), ("shop_web /", 15), ("shop_renamed /", 0)] {
        let mut request = deploy_request(&specs::stack("shop", &[&service(text)]));
        request.client.supported_format = format;
        let error = world.command(request).expect_err(text).to_string();
        assert!(error.contains("upgrade swarmctl"), "{error}");
    }
}

#[test]
fn a_protected_route_stays_until_a_rollback_has_replaced_its_tasks() {
    let mut world = TestWorld::with_agents(957, 1, 1);
    world.run_service(&service("web /"), 1);
    world.update(specs::with_image(&service("web / /admin!"), "2"));
    world.wait_update("web", UpdateState::Completed);
    world.delay_starts(Duration::from_secs(8));
    world.roll_back("web", None).unwrap();
    world.run_for(Duration::from_secs(2));
    assert_eq!(table(&world), "/=web /admin=web");
    world.wait_update("web", UpdateState::RollbackCompleted);
    assert_eq!(table(&world), "/=web");
}

#[test]
fn an_update_of_the_protocol_and_image_sends_each_task_its_own_protocol() {
    let (mut world, mut web) = (TestWorld::with_agents(958, 1, 1), specs::routed("web", 4, "/"));
    world.run_service(&web, 4);
    world.run_for(Duration::from_secs(1));
    web.routes[0].rules.backend_tls = true;
    world.update(specs::with_image(&web, "2"));
    world.run_until("the update is complete", |world| {
        let (route, backends) =
            &world.agents[0].routes.values().next().expect("the service has a row").routes[0];
        assert!(
            backends.len() >= 2 && backends.iter().all(|it| (it.revision == 2) == route.rules.backend_tls)
        );
        world.update_state("web") == Some(UpdateState::Completed)
    });
}

/// Parses `TAG ROUTE...` into the service `shop_web`. The word `basic` or `forward` protects its first route.
fn version(text: &str) -> ServiceSpec {
    let (tag, rest) = text.split_once(' ').expect("the text has a tag");
    let routes: Vec<&str> = rest.split(' ').filter(|word| word.starts_with('/')).collect();
    let mut spec = service(&format!("shop_web {}", routes.join(" ")));
    if rest.contains("basic") {
        spec.routes[0].rules = with_basic_auth().routes.remove(0).rules;
    } else if rest.contains("forward") {
        spec.routes[0].rules = with_forward_auth("auth").routes.remove(0).rules;
    }
    spec.update.failure_action = FailureAction::Rollback;
    spec.update.order = Some(swarm_model::UpdateOrder::StartFirst);
    spec.update.monitor = Duration::from_secs(5);
    (*specs::with_image(&spec, tag)).clone()
}

/// Returns the first proxy's paths, each with `!` if it is protected, or `?` if its authentication is unusable.
fn protection(world: &TestWorld) -> String {
    let rows = world.agents[0].routes.values();
    let paths =
        rows.flat_map(|row| row.routes.iter().map(move |(route, _)| (row, route))).map(|(row, route)| {
            let is_closed =
                route.rules.basic_auth.as_ref().is_some_and(|it| !row.password_files.contains_key(it))
                    || route.rules.forward_auth.is_some() && auth_backend_count(world).unwrap_or(0) == 0;
            let mark = if route.rules.restricts_access() { "!" } else { "" };
            format!("{}{}", route.path, if is_closed { "?" } else { mark })
        });
    let mut paths: Vec<String> = paths.collect();
    paths.sort();
    paths.join(" ")
}

fn world_with_auth() -> TestWorld {
    let mut world = TestWorld::with_agents(959, 1, 1);
    world.run_service(&specs::service("auth", 1), 1);
    world
}

fn world_with_version(text: &str) -> TestWorld {
    let mut world = world_with_auth();
    set_secret(&mut world, "users", ANN).expect("the file is valid");
    world.run_service(&version(text), 1);
    world.run_for(Duration::from_secs(6));
    world
}

fn fail_update(world: &mut TestWorld) {
    world.run_until("the service has rolled back", |world| {
        stacks::break_tasks(world, ":bad");
        world.update_state("shop_web") == Some(UpdateState::RollbackCompleted)
    });
    world.run_for(Duration::from_secs(2));
}

#[test]
fn outdated_tasks_keep_their_access_rules() {
    for (old, new, during, after) in [
        ("1 /!", "2 /", "/!", "/"),
        ("1 / basic", "2 /", "/!", "/"),
        ("1 / forward", "2 /", "/!", "/"),
        ("1 /!", "2 /! /api", "/! /api!", "/! /api"),
        ("1 /admin / forward", "2 /", "/ /admin!", "/"),
        ("1 / /admin!", "2 / /admin", "/ /admin!", "/ /admin"),
        ("1 / forward", "1 /", "/", "/"),
    ] {
        for is_rollback in [false, true] {
            let mut world = world_with_version(if is_rollback { new } else { old });
            if is_rollback {
                world.update(Arc::new(version(old)));
                world.wait_update("shop_web", UpdateState::Completed);
            }
            world.delay_starts(Duration::from_secs(8));
            let view = match is_rollback {
                true => world.roll_back("shop_web", None).unwrap(),
                false => world.update(Arc::new(version(new))),
            };
            let case = format!("{old} to {new}, rollback: {is_rollback}");
            let warns = view.warnings.iter().any(|it| it.contains("is now open to all clients"));
            assert_eq!(warns, !new.contains('!'), "{case}");
            world.run_for(Duration::from_secs(2));
            assert_eq!(protection(&world), during, "{case}");
            world.run_for(Duration::from_secs(30));
            assert_eq!((protection(&world).as_str(), auth_backend_count(&world)), (after, None), "{case}");
        }
    }
}

#[test]
fn a_rollback_protects_what_its_target_protected() {
    for (old, new, obstacle, expected) in [
        ("1 / forward", "bad /", "rm auth", "/?"),
        ("1 /! /old", "bad /", "create other /old", "/! /old"),
        ("1 / /admin! /old", "bad /", "create other /old", "/ /admin! /old"),
        ("1 / /admin!", "bad /", "create other /admin", "/ /admin"),
    ] {
        let mut world = world_with_version(old);
        world.delay_starts(Duration::from_secs(4));
        world.update(Arc::new(version(new)));
        run(&mut world, obstacle).unwrap();
        fail_update(&mut world);
        assert_eq!(protection(&world), expected, "{old}, {obstacle}");
    }
}

#[test]
fn an_automatic_rollback_keeps_access_rules_of_other_changes() {
    for (changes, expected) in [
        (&["bad /", "bad / basic"][..], "/!"),
        (&["bad /", "bad / forward"], "/!"),
        (&["bad /", "bad / /admin!"], "/ /admin!"),
        (&["bad /", "bad /!", "bad /"], "/"),
        (&["1 /!", "bad /!"], "/!"),
        (&["bad / basic"], "/"),
    ] {
        for is_stack in [false, true] {
            let mut world = if is_stack { world_with_auth() } else { world_with_version("1 /") };
            if is_stack {
                stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&version("1 /")]));
            }
            world.delay_starts(Duration::from_secs(6));
            for spec in changes.iter().map(|text| version(text)) {
                match is_stack {
                    true => up(&mut world, &spec, ANN).unwrap(),
                    false => drop(world.update(Arc::new(spec))),
                }
                world.run_for(Duration::from_secs(1));
            }
            let message = if is_stack {
                world.run_until("the stack has rolled back", |world| {
                    stacks::break_tasks(world, ":bad");
                    stacks::get(world).stack.status.state == StackState::RolledBack
                });
                stacks::get(&mut world).stack.status.message.clone()
            } else {
                fail_update(&mut world);
                world.service("shop_web").service.update.clone().unwrap().message
            };
            world.run_for(Duration::from_secs(15));
            let case = format!("{changes:?}, stack: {is_stack}: {message}");
            assert_eq!(protection(&world), expected, "{case}");
            assert!(
                world.service("shop_web").service.spec.task.container.image.name.ends_with(":1"),
                "{case}"
            );
            let is_opened = expected == "/" && changes.last() != Some(&"bad /");
            assert_eq!(
                message.contains("shop.example.com is open to all clients again"),
                is_opened,
                "{case}"
            );
        }
    }
}

#[test]
fn a_stack_change_that_opens_a_route_warns() {
    for (command, is_opened) in [
        ("up a: web / /admin", true),
        ("up a: web /", true),
        ("up a: renamed /", true),
        ("rollback a", true),
        ("up a: web /!", false),
        ("up a: web /, admin /admin!", false),
        ("up a: web /other", false),
        ("down a", false),
    ] {
        let mut world = TestWorld::with_agents(960, 1, 1);
        for earlier in ["up a: web /", "up a: web / /admin!"] {
            run(&mut world, earlier).unwrap();
            world.run_for(Duration::from_secs(12));
        }
        let warnings = run(&mut world, command).unwrap();
        let opened = warnings.iter().filter(|it| it.starts_with("shop.example.com/admin is now open"));
        assert_eq!(opened.count(), usize::from(is_opened), "{command}: {warnings:?}");
    }
}
