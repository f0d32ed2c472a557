//! Tests the translation of Traefik labels. Each test also loads the printed routes again.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use swarm_compose::traefik::{self, Translation};
use swarm_compose::{LoadOptions, open};

use crate::cases::{MemoryFiles, request};
use crate::route_rules::{load, translate};

const GUIDE: &str = include_str!("../../../../docs/start/from-traefik.md");

/// Translates a file, and checks that the printed text is an override file with the same routes.
fn round_trip(text: &str) -> Translation {
    let translation = traefik::translate(&load(text).unwrap(), &BTreeSet::new());
    if translation.routes.is_empty() {
        assert!(translation.to_string().lines().all(|line| line.starts_with('#')), "{translation}");
        return translation;
    }
    let files = [("/app/a.yaml", text.to_owned()), ("/app/b.yaml", translation.to_string())];
    let options =
        LoadOptions { files: files.iter().map(|(path, _)| (*path).to_owned()).collect(), ..request() };
    let files = MemoryFiles(files.map(|(path, text)| (path.to_owned(), text)).into());
    let project = open(&options, &files).unwrap_or_else(|error| panic!("{error}\n{translation}"));
    let stack = translate(&project).unwrap_or_else(|error| panic!("{error}\n{translation}"));
    for (name, routes) in &translation.routes {
        let loaded = stack.services[name].spec.routes.iter();
        let prefix = format!("{}_", project.project_name);
        let loaded: Vec<_> = loaded.map(|route| route.to_string().replace(&prefix, "")).collect();
        assert_eq!(loaded, Vec::from_iter(routes.iter().map(ToString::to_string)), "{translation}");
    }
    translation
}

/// Translates the labels of a service that exposes port 80. `r.`, `m.` and `s.` stand for the three kinds of section.
fn from_labels(labels: &str) -> (Vec<String>, String) {
    let kinds = BTreeMap::from([("r.", "routers"), ("m.", "middlewares"), ("s.", "services")]);
    let label = |line: &str| match kinds.get(&line[..2]) {
        Some(kind) => format!("traefik.http.{kind}.{}", line[2..].replace('$', "$$")),
        None => line.to_owned(),
    };
    let labels: Vec<_> = labels.split(" ; ").map(|line| label(line.trim())).collect();
    let file = json!({ "services": {
        "web": { "image": "web", "expose": ["80"], "labels": labels },
        "auth": { "image": "auth", "deploy": { "labels": {
            "Traefik.HTTP.Middlewares.SSO.ForwardAuth.Address": "http://auth:9091/verify?rd=https://a.test",
            "traefik.http.middlewares.sso.forwardAuth.authResponseHeaders": "Remote-User, Remote-Groups",
        } } },
    } });
    let translation = round_trip(&file.to_string());
    let routes = translation.routes.values().flatten().map(ToString::to_string).collect();
    (routes, translation.problems.into_values().flatten().collect::<Vec<_>>().join("\n"))
}

#[test]
fn routers_become_routes() {
    for (labels, expected) in [
        ("r.a.rule=Host(`A.test`) ; s.x.loadbalancer.server.port=81", "a.test:81"),
        ("r.a.rule=Host(`a.test`,\"b.test\") ; r.a.entrypoints=web", "a.test:80,tls=off b.test:80,tls=off"),
        ("r.a.rule=Host(`a.test`) && (PathPrefix(`/a/`) || PathPrefix(`/b`))", "a.test/a:80 a.test/b:80"),
        ("r.a.rule=Host(`a.test`) || Host(`b.test`) && PathPrefix(`/b`)", "a.test:80 b.test/b:80"),
        (
            r"r.a.rule=HostRegexp(`^[^.]+\.a\.test$`) || HostRegexp(`{x:[a-z0-9-]+}.b.test`)",
            "*.a.test:80 *.b.test:80",
        ),
        (
            "r.a.rule=Host(`a.test`) && (ClientIP(`10.0.0.0/8`) || ClientIP(`::1`))",
            "a.test:80,allow=10.0.0.0/8,allow=::1",
        ),
        (
            "r.a.rule=Host(`a.test`) ; r.a.tls.certresolver=le ; r.a.tls.domains[0].main=a.test ; \
             r.b.rule=Host(`a.test`) ; r.b.entrypoints=web ; r.b.middlewares=redirect@file ; \
             r.c.rule=HostRegexp(`.+`) ; r.c.entrypoints=http ; r.c.middlewares=s@docker ; m.s.redirectscheme.scheme=https",
            "a.test:80",
        ),
        (
            "r.a.rule=Host(`a.test`) ; s.a.loadbalancer.server.scheme=https ; s.a.loadbalancer.sticky.cookie.name=x",
            "a.test:80,protocol=https,sticky",
        ),
        (
            r"r.a.rule=Host(`a.test`,`www.a.test`) ; r.a.middlewares=z,w ; m.z.compress=true ; m.w.redirectregex.regex=^https?://www\.(.+) ; m.w.redirectregex.replacement=https://${1} ; m.w.redirectregex.permanent=true",
            "a.test:80,compress www.a.test,redirect=https://a.test",
        ),
        (
            r"r.a.rule=Host(`a.test`,`www.a.test`) ; r.a.middlewares=w ; m.w.redirectregex.regex=^https://(?:www\.)?a\.test/(.*)$ ; m.w.redirectregex.replacement=https://www.a.test/$1",
            "a.test,redirect=https://www.a.test,redirect-status=307 www.a.test:80",
        ),
        ("traefik.enable=false ; r.a.rule=Host(`a.test`)", ""),
    ] {
        let (routes, problems) = from_labels(labels);
        assert_eq!((routes.join(" ").as_str(), problems.as_str()), (expected, ""), "{labels}");
    }
}

#[test]
fn middlewares_become_rules() {
    for (labels, expected) in [
        ("m.m.basicauth.users=a:$2y$05$hash", "basic-auth=m-users"),
        (
            "m.m.chain.middlewares=sso@swarm,z ; m.z.compress=true",
            "forward-auth=http://auth:9091/verify?rd=https://a.test,auth-header=Remote-User,auth-header=Remote-Groups,compress",
        ),
        ("m.m.ipwhitelist.sourcerange=10.0.0.0/8, ::1", "allow=10.0.0.0/8,allow=::1"),
        ("m.m.ipallowlist.sourcerange[0]=::1 ; m.m.ipallowlist.sourcerange[1]=::2", "allow=::1,allow=::2"),
        (
            "m.m.ratelimit.average=6 ; m.m.ratelimit.period=1m ; m.m.ratelimit.burst=2",
            "rate-limit=6/m,rate-burst=2",
        ),
        (
            r#"m.m.headers.customRequestHeaders.X-Cost=$5, "a" #b ; m.m.headers.customresponseheaders.Server="#,
            r#""request-header=X-Cost: $5, ""a"" #b",response-header=Server:"#,
        ),
        (
            "m.m.headers.frameDeny=true ; m.m.headers.browserXssFilter=false ; m.m.headers.stsSeconds=60 ; m.m.headers.stsPreload=true",
            "response-header=X-Frame-Options: DENY,hsts=1m,hsts-preload",
        ),
        (
            "m.m.headers.accessControlAllowOriginList=* ; m.m.headers.accessControlAllowMethods=GET,PUT ; \
             m.m.headers.accessControlAllowHeaders=* ; m.m.headers.accessControlMaxAge=100",
            "cors=*,cors-method=GET,cors-method=PUT,cors-max-age=100s",
        ),
        (
            "m.m.redirectregex.regex=https://(.*)/.well-known/(?:card|cal)dav ; m.m.redirectregex.permanent=true ; \
             m.m.redirectregex.replacement=https://${1}/dav/",
            "redirect-path=/.well-known/caldav=/dav/,redirect-path=/.well-known/carddav=/dav/",
        ),
        (
            "m.m.redirectregex.regex=^(https?://[^/]+)/?$ ; m.m.redirectregex.replacement=${1}/admin/",
            "redirect-path=/=/admin/,redirect-status=307",
        ),
        ("m.m.addprefix.prefix=/admin", "add-prefix=/admin"),
        ("m.m.buffering.maxRequestBodyBytes=2000", "max-body=2000"),
    ] {
        let (routes, problems) =
            from_labels(&format!("r.a.rule=Host(`a.test`) ; r.a.middlewares=m ; {labels}"));
        assert_eq!((routes, problems.as_str()), (vec![format!("a.test:80,{expected}")], ""), "{labels}");
    }
    let strip = "r.a.rule=Host(`a.test`) && PathPrefix(`/a`, `/b`) ; r.a.middlewares=m ; m.m.stripprefix.prefixes=/a/";
    assert_eq!(from_labels(strip).0, ["a.test/a:80,strip-path", "a.test/b:80"]);
}

#[test]
fn a_restriction_that_is_not_translated_opens_no_route() {
    let restrictions = [
        ("r.a.middlewares=auth@file", "auth@file is not defined"),
        ("r.a.middlewares=sso@file", "sso@file is not defined"),
        ("r.a.middlewares=m ; m.m.chain.middlewares=missing", "missing is not defined"),
        ("r.a.middlewares=m ; m.m.chain.middlewares=m", "more than 100 middlewares"),
        ("r.a.middlewares=m ; m.m.digestauth.users=a:b:hash", "the type digestauth"),
        ("r.a.middlewares=m ; m.m.plugin.geoblock.enabled=true", "the type plugin"),
        ("r.a.middlewares=m ; m.m.ipallowlist.sourcerange=", "has no sourcerange"),
        ("r.a.middlewares=m ; m.m.ipallowlist.sourcerange=lan", "cannot be translated"),
        (
            "r.a.middlewares=m ; m.m.ipallowlist.sourcerange=::1 ; m.m.ipallowlist.ipstrategy.depth=1",
            "ipstrategy",
        ),
        (
            "r.a.middlewares=m,n ; m.m.ipallowlist.sourcerange=::1 ; m.n.ipallowlist.sourcerange=::2",
            "the second",
        ),
        ("r.a.middlewares=m ; m.m.basicauth.users=a:hash ; m.m.basicauth.headerfield=X-User", "headerfield"),
        ("r.a.middlewares=m ; m.m.forwardauth.address=https://sso.example.com", "without TLS"),
        ("r.a.middlewares=sso ; m.sso.forwardauth.address=http://other", "different definitions"),
        (
            "r.a.middlewares=m ; m.m.redirectregex.regex=^https://(.*)/admin ; m.m.redirectregex.replacement=/",
            "redirects neither",
        ),
        ("r.a.tls.options=mtls@file", "tls.options"),
        ("r.a.service=noop@internal", "noop@internal"),
    ];
    let rules = ["PathPrefix(`/admin`)", "Path(`/admin`)", "Method(`POST`)", "!PathPrefix(`/public`)"];
    for (labels, expected) in restrictions {
        let (routes, problems) = from_labels(&format!("r.a.rule=Host(`a.test`) ; {labels}"));
        assert!(
            routes.is_empty() && problems.contains(expected) && !problems.contains("hash"),
            "{labels}: {problems}"
        );
        // The open router of the same host would receive the requests instead. Other hosts are not affected.
        for rule in rules {
            let open = "r.open.rule=Host(`a.test`) ; r.other.rule=Host(`b.test`)";
            let (routes, problems) =
                from_labels(&format!("r.a.rule=Host(`a.test`) && {rule} ; {open} ; {labels}"));
            assert_eq!(routes, ["b.test:80"], "{rule} {labels}: {problems}");
        }
    }
}

#[test]
fn other_labels_are_named_with_a_reason() {
    let nested = format!("r.a.rule={}Host(`a.test`){}", "(".repeat(10_000), ")".repeat(10_000));
    for (labels, expected_routes, expected) in [
        ("r.a.rule=Host(`a.test`) && Header(`X-Key`, `hash`)", "", "the matcher Header"),
        ("r.a.rule=HostRegexp(`.+.a.test`)", "", "HostRegexp(`.+.a.test`)"),
        ("r.a.rule=PathPrefix(`/a`)", "", "has no Host"),
        ("r.a.rule=Host(`a.test`", "", "invalid syntax"),
        (nested.as_str(), "", "invalid syntax"),
        ("r.a.rule=Host(`10.0.0.1`)", "", "invalid host"),
        ("r.a.rule=Host(`a\nservices: {}`)", "", "invalid host"),
        ("r.a.rule=Host(`a.test`) ; r.a.entrypoints=vpn", "", "may be private"),
        ("traefik.enable=true", "", "has no router"),
        ("traefik.frontend.rule=Host:a.test", "", "traefik.frontend.rule: this is not a label of Traefik 2"),
        ("traefik.tcp.routers.a.rule=HostSNI(`*`)", "", "publish the port"),
        (
            "r.a.rule=Host(`a.test`) ; r.a.middlewares=m ; m.m.retry.attempts=3",
            "a.test:80",
            "m.retry.attempts",
        ),
        ("r.a.rule=Host(`a.test`) ; s.a.loadbalancer.healthcheck.path=/", "a.test:80", "`healthcheck`"),
        (
            "r.a.rule=Host(`a.test`) ; r.a.middlewares=m ; m.m.headers.customrequestheaders.Upgrade=websocket",
            "a.test:80",
            "Upgrade cannot be changed",
        ),
        (
            "r.a.rule=Host(`a.test`) ; r.a.priority=99 ; r.a.middlewares=m ; m.m.ipallowlist.sourcerange=::1 ; \
             r.b.rule=Host(`a.test`) && PathPrefix(`/b`)",
            "a.test:80,allow=::1",
            "the router a may restrict",
        ),
        (
            r"r.a.rule=HostRegexp(`^[^.]+\.a\.test$`) && PathPrefix(`/b/`) && ClientIP(`::1`) ; r.b.rule=Host(`x.a.test`)",
            "*.a.test/b:80,allow=::1",
            "the router a may restrict",
        ),
        (
            "r.a.rule=Host(`a.test`) ; r.b.rule=Host(`a.test`) && PathPrefix(`/b`) && ClientIP(`::1`)",
            "a.test:80 a.test/b:80,allow=::1",
            "/b.php are not protected",
        ),
    ] {
        let (routes, problems) = from_labels(labels);
        assert_eq!(routes.join(" "), expected_routes, "{labels}");
        assert!(problems.contains(expected) && !problems.contains("hash"), "{labels}: {problems}");
    }
}

#[test]
fn the_flags_of_traefik_and_unselected_services_are_read() {
    let text = "
services:
  proxy:
    image: docker.io/library/traefik:v3
    command:
      - --entryPoints.public.address=:443
      - --entryPoints.public.http.middlewares=lan@docker
      - --entryPoints.https.address=10.0.0.1:443
    labels: [traefik.http.middlewares.lan.ipallowlist.sourcerange=10.0.0.0/8]
  web:
    image: traefik/whoami
    expose: [80]
    labels:
      traefik.http.routers.a.rule: Host(`a.test`)
      traefik.http.routers.a.entrypoints: public
      traefik.http.routers.b.rule: Host(`b.test`)
      traefik.http.routers.b.entrypoints: https
";
    let mut project = load(text).unwrap();
    project.select(&["web".to_owned()]).unwrap();
    assert!(traefik::runs_traefik(&project) && !traefik::is_traefik("traefik/whoami", [].into_iter()));
    let routes = traefik::translate(&project, &BTreeSet::new()).routes;
    assert_eq!(Vec::from_iter(routes["web"].iter().map(ToString::to_string)), ["a.test:80,allow=10.0.0.0/8"]);
    assert!(traefik::translate(&project, &["a.test", "b.test"].map(str::to_owned).into()).is_empty());
}

#[test]
fn no_route_is_printed_that_the_settings_of_traefik_hide_or_restrict() {
    for (key, setting, expected) in [
        ("command", "--log.level=debug", true),
        ("command", "--providers.docker.exposedByDefault=false", false),
        ("command", "--entrypoints.websecure.http.tls.options=mtls@file", false),
        ("environment", "TRAEFIK_PROVIDERS_SWARM_EXPOSEDBYDEFAULT=false", false),
        ("environment", "TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP_MIDDLEWARES=auth@file", false),
    ] {
        let file = json!({ "services": {
            "proxy": { "image": "traefik", key: [setting] },
            "web": { "image": "web", "expose": ["80"], "labels": ["traefik.http.routers.a.rule=Host(`a.test`)"] },
        } });
        assert_eq!(round_trip(&file.to_string()).routes.contains_key("web"), expected, "{setting}");
    }
}

#[test]
fn the_guide_shows_the_real_output() {
    let blocks: Vec<_> =
        GUIDE.split("```yaml\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert_eq!(round_trip(blocks[0]).to_string(), blocks[1]);
}

#[test]
fn a_port_that_only_the_image_gives_must_be_filled_in() {
    let labels = ["traefik.http.routers.a.rule=Host(`a.test`)", "traefik.http.routers.a.middlewares=zip"];
    let labels = [&labels[..], &["traefik.http.middlewares.zip.compress=true"]].concat();
    let file = json!({ "services": { "web": { "image": "web", "labels": labels } } }).to_string();
    let printed = traefik::translate(&load(&file).unwrap(), &BTreeSet::new()).to_string();
    let pasted = printed.replace("  web:\n", "  web:\n    image: web\n");
    let error = translate(&load(&pasted).unwrap()).unwrap_err().to_string();
    assert!(error.contains("PORT"), "{error}");
    let stack = translate(&load(&pasted.replace("PORT", "81")).unwrap()).unwrap();
    assert_eq!(stack.services["web"].spec.routes[0].to_string(), "a.test:81,compress");
}
