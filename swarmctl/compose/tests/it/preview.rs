//! Tests the derivation of previews.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_compose::cluster::{LocalPathKind, NoteSubject, Stack};
use swarm_compose::{LoadOptions, Preview, PreviewOptions, Project, open};
use swarm_model::{ProxyOptions, ServiceMode, SleepPolicy};

use crate::cases::{MemoryFiles, request};

fn options(name: &str) -> PreviewOptions {
    PreviewOptions { name: name.to_owned(), ..PreviewOptions::default() }
}

fn translate_with(options: PreviewOptions, text: &str) -> Result<(Project, Stack), String> {
    let files = MemoryFiles([("/app/compose.yaml".to_owned(), format!("name: shop\n{text}"))].into());
    let request = LoadOptions { preview: Some(options), ..request() };
    let project = open(&request, &files).map_err(|error| error.to_string())?;
    let stack = Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing);
    Ok((project, stack.map_err(|error| error.to_string())?))
}

fn translate(web: &str, rest: &str) -> Result<Stack, String> {
    let text = format!("services:\n  web: {{image: web, {web}}}\n{rest}");
    translate_with(options("pr-1"), &text).map(|(_, stack)| stack)
}

#[test]
fn any_text_becomes_a_short_stable_and_distinct_name() {
    let (long, longer) = ("a-".repeat(40), "a-".repeat(41));
    let texts =
        ["pr-42", "PR-42", "pr--42", "pr/42", "-pr-42", "feature/X_y", "日本", "中国", &long, &longer];
    let names: BTreeSet<String> = texts.iter().map(|text| Preview::valid_name(text).unwrap()).collect();
    assert!(names.len() == texts.len() && names.contains("pr-42"), "{names:?}");
    for name in names {
        let is_word =
            |word: &str| !word.is_empty() && word.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9'));
        assert!(name.len() <= 32 && name.split('-').all(is_word), "{name}");
        assert_eq!(Preview::valid_name(&name).unwrap(), name);
    }
    assert!(Preview::valid_name(" ").is_err());
}

#[test]
fn each_host_is_one_label_below_one_domain() {
    for (name, domain, routes, url, hosts) in [
        ("pr-1", None, "a.test:80", "https://pr-1.a.test", "pr-1.a.test"),
        ("pr-1", None, "'a.test/x:80,tls=off'", "http://pr-1.a.test/x", "pr-1.a.test"),
        ("pr-1", Some("*.P.test"), "a.test:80", "https://shop-pr-1.p.test", "shop-pr-1.p.test"),
        ("pr-1", None, "api.a.test:80, a.test:80", "https://pr-1.a.test", "pr-1--api.a.test pr-1.a.test"),
        (
            "api",
            None,
            "a.test:80, api.a.test:80",
            "https://shop-api.a.test",
            "shop-api.a.test shop-api--api.a.test",
        ),
        ("x", None, "a.test:80, '*.a.test:80'", "https://shop-x.a.test", "shop-x.a.test shop-x--any.a.test"),
        ("x", None, "'*.a.test:80'", "https://shop-x.a.test", "shop-x.a.test"),
        ("x", None, "'${SWARM_PREVIEW:-www}.a.test:80'", "https://x.a.test", "x.a.test"),
        ("x", None, "'${COMPOSE_PROJECT_NAME}.a.test:80'", "https://shop-x.a.test", "shop-x.a.test"),
        ("x", None, "'${SWARM_PREVIEW_HOST:-a.test}:80'", "https://x.a.test", "x.a.test"),
    ] {
        let text = format!(
            "services: {{web: {{image: a, environment: ['URL=${{SWARM_PREVIEW_URL:?}}'], x-swarm: {{routes: [{routes}]}}}}}}"
        );
        let options = PreviewOptions { domain: domain.map(str::to_owned), ..options(name) };
        let (project, stack) = translate_with(options, &text).unwrap();
        let spec = &stack.services["web"].spec;
        assert_eq!(project.preview.unwrap().url.as_deref(), Some(url), "{routes}");
        assert_eq!(spec.task.container.env, [format!("URL={url}")]);
        assert_eq!(spec.routes.iter().map(|it| &*it.host).collect::<Vec<_>>().join(" "), hosts);
    }
    let stack = translate("x-swarm: {routes: [a.test:80, www.a.test:80, www.b.test:80]}", "").unwrap();
    assert_eq!(stack.services["web"].spec.routes.iter().map(|it| &it.host).collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn flags_override_the_settings_in_the_file() {
    let text = "x-swarm: {preview: {domain: p.test, ttl: 1h, sleep_after: 1m}}\n\
                services: {web: {image: a, x-swarm: {routes: [a.test:80]}}}";
    let (project, stack) = translate_with(options("x"), text).unwrap();
    let preview = project.preview.unwrap();
    assert_eq!(
        (preview.url.unwrap(), preview.ttl),
        ("https://shop-x.p.test".to_owned(), Duration::from_hours(1))
    );
    let sleep = SleepPolicy { after: Duration::from_mins(1), whole_stack: true };
    assert_eq!(stack.services["web"].spec.sleep, Some(sleep));
    assert!(stack.notes.iter().all(|note| note.subject != NoteSubject::LikelyMistake));

    let proxy = ProxyOptions { https_port: 8443, ..ProxyOptions::default() };
    let (domain, sleep_after) = (Some("q.test".to_owned()), Some(Duration::ZERO));
    let (project, stack) =
        translate_with(PreviewOptions { domain, sleep_after, proxy, ..options("x") }, text).unwrap();
    assert_eq!(project.preview.unwrap().url.unwrap(), "https://shop-x.q.test:8443");
    assert_eq!(stack.services["web"].spec.sleep, None);
}

/// The cluster objects and notes as text.
fn describe(stack: &Stack) -> (String, String) {
    let Stack { services, networks, volumes, files, notes, .. } = stack;
    let backups: Vec<_> = stack.backup_schedules().collect();
    (format!("{services:?} {networks:?} {volumes:?} {files:?} {backups:?}"), format!("{notes:?}"))
}

#[test]
fn nothing_of_the_original_remains() {
    // Each row has the keys of `web`, further lines, a text that must appear, one that must not, and a part of a note.
    #[rustfmt::skip]
    let cases = [
        ("volumes: ['dd:/d']", "volumes: {dd: {name: prod}}", "shop-pr-1_dd", "prod", ""),
        ("volumes: ['dd:/d']", "volumes: {dd: {external: true, name: prod}}", "shop-pr-1_dd", "prod", "its own volume"),
        ("volumes: ['dd:/d']", "volumes: {dd: {driver_opts: {type: none, o: bind, device: /prod}}}", "shop-pr-1_dd", "prod", "driver options"),
        ("volumes: ['dd:/d']", "volumes: {dd: {driver_opts: {type: nfs, o: addr=prod, device: ':/x'}}}", "shop-pr-1_dd", "prod", "driver options"),
        ("volumes: ['dd:/d']", "volumes: {dd: {}}\nx-swarm: {backup: {to: /prod, every: 1h}}", "shop-pr-1_dd", "prod", "backup schedules"),
        ("volumes: ['dd:/d']", "volumes: {dd: {x-swarm: {backup: {to: /prod, every: 1h}}}}", "shop-pr-1_dd", "prod", "backup schedules"),
        ("volumes: ['./data:/d']", "", "shop-pr-1.data", "Bind", ""),
        ("volumes: ['/etc/localtime:/etc/localtime:ro']", "", "mounts: []", "Bind", "time zone"),
        ("networks: [n]", "networks: {n: {external: true, name: prod}}", "shop-pr-1_n", "prod", "its own network"),
        ("networks: {n: {ipv4_address: 10.9.0.5}}", "networks: {n: {ipam: {config: [{subnet: 10.9.0.0/24}]}}}", "shop-pr-1_n", "10.9", "fixed addresses"),
        ("secrets: [s]", "secrets: {s: {name: prod, file: s}}", "shop-pr-1_s", "prod", ""),
        ("configs: [c]", "configs: {c: {name: prod, content: c}}", "shop-pr-1_c", "prod", ""),
        ("depends_on: {prod: {condition: service_started, required: false}}", "  prod: {image: a, profiles: [p]}", "depends_on: {}", "prod", ""),
        ("ports: ['8123:80']", "", "ports: []", "8123", "published ports"),
        ("labels: {traefik.http.routers.prod.rule: x, team: a}, deploy: {labels: {caddy: prod}}", "", "team", "prod", "Traefik"),
        ("depends_on: [prod]", "  prod: {image: a, deploy: {mode: replicated-job}, x-swarm: {schedule: '0 3 * * *'}}", "depends_on: {}", "prod", "scheduled jobs"),
        ("x-swarm: {routes: [{host: a.test, port: 80, tls: {secret: prod}}]}", "secrets: {prod: {external: true}}", "tls: Auto", "prod", "automatic certificate"),
        ("x-swarm: {routes: [{host: a.test, port: 80, basic_auth: s, share_with: [prod]}]}", "secrets: {s: {file: s}}", "basic_auth: Some(\"shop-pr-1_s\")", "prod", ""),
        ("x-swarm: {routes: [a.test:80, {host: www.a.test, redirect: 'https://a.test/x'}]}", "", "https://pr-1.a.test/x", "//a.test", ""),
        ("x-swarm: {routes: [{host: a.test, port: 80, allow: [10.0.0.0/8], cors: {origins: ['https://a.test']}}]}", "", "10.0.0.0/8", "//a.test", ""),
        ("environment: {U: 'https://a.test/'}, x-swarm: {routes: [a.test:80]}", "", "U=https://a.test/", "host: \"a.test", "U names the original"),
    ];
    for (web, rest, present, absent, note) in cases {
        let (objects, notes) = describe(&translate(web, rest).unwrap());
        assert!(objects.contains(present) && !objects.contains(absent), "{web}: {objects}");
        assert!(notes.contains(note), "{web}: {notes}");
    }
}

#[test]
fn a_service_has_at_most_one_replica() {
    for (web, replicas) in [
        ("scale: 3", 1),
        ("scale: 0", 0),
        ("deploy: {mode: global}", 1),
        ("x-swarm: {routes: [a.test:80], autoscale: {min: 2, max: 5, concurrency: 10}}", 1),
    ] {
        let spec = translate(web, "").unwrap().services.remove("web").unwrap().spec;
        assert_eq!((spec.mode, spec.autoscale), (ServiceMode::Replicated { replicas }, None), "{web}");
    }
}

#[test]
fn every_built_image_gets_its_own_tag() {
    let text = "services:
  web: {build: ., pre_start: [{command: [migrate]}]}
  same: {image: 'docker.io/library/shop-web:latest'}
  api: {image: 'r.test:5000/app:v1', build: {context: ., tags: [extra]}}
  twin: {image: 'r.test:5000/app:v1', build: {context: ., tags: [extra]}}
  worker: {image: extra}
  db: {image: 'postgres:17'}";
    let (_, stack) = translate_with(options("x"), text).unwrap();
    for (service, image) in [
        ("web", "shop-web:shop-x"),
        ("web-pre-start-1", "shop-web:shop-x"),
        ("same", "shop-web:shop-x"),
        ("api", "r.test:5000/app:shop-x--v1"),
        ("twin", "r.test:5000/app:shop-x--v1"),
        ("worker", "r.test:5000/app:shop-x--v1"),
        ("db", "postgres:17"),
    ] {
        let member = &stack.services[service];
        assert_eq!(member.spec.task.container.image.name, image);
        assert!(
            member.build.iter().all(|build| build.tags.is_empty() && build.stack == "shop-x"),
            "{service}"
        );
    }
}

#[test]
fn access_to_the_node_or_to_other_stacks_is_an_error() {
    for (web, rest, expected) in [
        ("volumes: ['/srv/data:/d:ro']", "", "services.web uses the host path /srv/data"),
        ("volumes: ['/var/run/docker.sock:/var/run/docker.sock']", "", "the Docker socket"),
        ("network_mode: host", "", "the node's network"),
        ("networks: [h]", "networks: {h: {external: true, name: host}}", "the node's network"),
        ("privileged: true", "", "privileged mode"),
        ("pid: host", "", "a namespace of the node"),
        ("devices: ['/dev/sda:/dev/sda']", "", "the node's devices"),
        ("secrets: [s]", "secrets: {s: {external: true}}", "secrets.s is external"),
        ("configs: [c]", "configs: {c: {external: true, name: x}}", "configs.c is external"),
        (
            "x-swarm: {routes: ['pr-1.a.test:80', '${SWARM_PREVIEW}.a.test/x:80']}",
            "",
            "also a host of stack shop",
        ),
        ("", "x-swarm: {preview: {domain: 'a b'}}", "invalid preview domain"),
        ("", "x-swarm: {preview: {ttl: 0}}", "x-swarm.preview.ttl has an invalid value"),
        ("", "x-swarm: {preview: {tll: 1h}}", "x-swarm.preview.tll is an unknown key"),
    ] {
        let error = translate(web, rest).unwrap_err();
        assert!(error.contains(expected), "{web} {rest}: {error}");
    }
}
