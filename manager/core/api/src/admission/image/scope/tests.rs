//! Tables of the tags that the scope of stack `shop` and its previews may read, write and remove.

use std::sync::Arc;

use swarm_model::{ImageRef, Platform, PullSource, Stack, StackState, StackStatus, Timestamp};

use super::*;
use crate::store::{Action, Payload, StackDeployment};
use swarm_fixtures::{cluster, service};

fn scope() -> Scope {
    let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
    Scope { stacks: texts(&["shop", "shop-pr-*"]), hosts: Vec::new(), images: texts(&["ghcr.io/acme/shop*"]) }
}

fn canonical(name: &str) -> String {
    match name.split_once('/') {
        None => format!("docker.io/library/{name}"),
        Some((first, _)) if first.contains('.') || first == "localhost" => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
    }
}

fn stack(name: &str) -> Action {
    let status = StackStatus {
        second_try: None,
        state: StackState::Done,
        since: Timestamp::ZERO,
        keep_failed: false,
        message: String::new(),
    };
    let (stack, revision) = (name.to_owned(), Some(Arc::default()));
    Action::DeployStack(Box::new(StackDeployment {
        stack,
        base: 0,
        revision,
        status,
        parts: Vec::new(),
        preview: None,
    }))
}

fn image((name, stack): (&str, Option<&str>)) -> Action {
    Action::PutImage(Image {
        name: canonical(name),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: "sha256:1".to_owned(),
        manifest_bytes: 1,
        total_bytes: 1,
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        stack: stack.map(str::to_owned),
        other_platforms: Vec::new(),
        is_private: name.ends_with(":other"),
    })
}

fn user((number, stack, image, digest): (u8, &str, &str, &str)) -> Action {
    let mut service = service(number, &format!("service-{number}"), Vec::new());
    let spec = Arc::make_mut(&mut service.spec);
    spec.labels.insert(Stack::LABEL.to_owned(), stack.to_owned());
    let digest = Some(digest.to_owned());
    spec.task.container.image = ImageRef { name: canonical(image), digest, source: PullSource::Cluster };
    Action::CreateService(Box::new(service))
}

fn store() -> Store {
    let images = [
        ("shop-web:latest", Some("shop")),
        ("shop-lent:latest", Some("shop")),
        ("shop-web:shop-pr-1", Some("shop-pr-1")),
        ("shop-old:latest", None),
        ("shop-moved:latest", Some("other")),
        ("shop-unused:latest", None),
        ("shop-admin-web:latest", Some("shop-admin")),
        ("other-web:latest", Some("other")),
        ("postgres:16", None),
        ("redis:7", None),
        ("ghcr.io/acme/shop:1", None),
        ("ghcr.io/acme/shop:other", Some("other")),
        ("ghcr.io/acme/shop-tools:1", Some("other")),
    ];
    let users = [
        (1, "shop", "shop-web:latest", "sha256:1"),
        (2, "shop", "shop-old:latest", "sha256:1"),
        (3, "shop", "shop-moved:latest", "sha256:0"),
        (4, "shop", "redis:7", "sha256:1"),
        (5, "other", "shop-lent:latest", "sha256:1"),
        (6, "other", "ghcr.io/acme/shop:2", "sha256:2"),
    ];
    let mut actions = vec![Action::CreateCluster(Box::new(cluster()))];
    actions.extend(["shop", "shop-pr-1", "shop-admin", "other"].map(stack));
    actions.extend(images.map(image).into_iter().chain(users.map(user)));
    let mut store = Store::default();
    assert_eq!(store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions }).errors, []);
    store
}

#[test]
fn a_scope_reads_its_own_tags_its_patterns_and_the_images_that_it_runs() {
    let (store, scope) = (store(), scope());
    let found: Vec<_> =
        store.images_readable_by(&scope).map(|it| (it.name.clone(), it.stack.clone())).collect();
    let expected = [
        ("redis:7", None),
        ("shop-lent:latest", Some("shop")),
        ("shop-old:latest", None),
        ("shop-web:latest", Some("shop")),
        ("shop-web:shop-pr-1", Some("shop-pr-1")),
        ("ghcr.io/acme/shop-tools:1", None),
        ("ghcr.io/acme/shop:1", None),
    ];
    assert_eq!(found, expected.map(|(name, stack)| (canonical(name), stack.map(str::to_owned))));
}

#[test]
fn a_scope_writes_private_tags_for_its_stacks_and_shared_tags_in_its_patterns() {
    for (name, requested, stack, is_private) in [
        ("shop-web:latest", Some("shop"), Some("shop"), true),
        ("shop-web:2", None, Some("shop"), true),
        ("shop:1", None, Some("shop"), true),
        ("shop/web:1", None, Some("shop"), true),
        ("shop_web:1", None, Some("shop"), true),
        ("shop-admin:latest", Some("shop"), Some("shop"), true),
        ("localhost/shop/admin-web:1", None, Some("shop"), true),
        ("shop-old:latest", Some("shop"), Some("shop"), true),
        ("shop-pr-1-web:latest", None, Some("shop-pr-1"), true),
        ("shop-pr-2-web:latest", Some("shop-pr-2"), Some("shop-pr-2"), true),
        ("shop-web:shop-pr-1", None, Some("shop-pr-1"), true),
        ("ghcr.io/any/app:shop-pr-2--worker", Some("shop-pr-2"), Some("shop-pr-2"), true),
        ("app:shop-plan-0123abcd", Some("shop"), Some("shop"), true),
        ("untagged.invalid/image:0123", None, Some("shop"), true),
        ("ghcr.io/acme/shop:1", None, None, false),
        ("ghcr.io/acme/shop-web:1", Some("shop"), Some("shop"), false),
    ] {
        let claimed = claim_tag(&store(), &scope(), &canonical(name), requested);
        assert_eq!(claimed, Ok((stack.map(str::to_owned), is_private)), "{name}");
    }
}

#[test]
fn a_scope_writes_no_tag_that_another_stack_has_or_would_choose() {
    let (rename, taken) = ("start the name with the name of your stack", "in use outside the scope");
    for (name, requested, problem) in [
        ("postgres:16", None, rename),
        ("postgres:17", Some("shop"), rename),
        ("redis:7", Some("shop"), rename),
        ("other-web:latest", Some("shop"), rename),
        ("other-web:2", Some("other"), "does not include stack other"),
        ("shopify/cli:1", Some("shop"), rename),
        ("shop-admin-web:latest", Some("shop"), rename),
        ("shop-admin-new:latest", None, rename),
        ("shop-admin/web:1", None, rename),
        ("localhost/shop-admin-web:1", None, rename),
        ("app:shop-admin-1", Some("shop"), rename),
        ("shop-web:2", Some("shop-pr-1"), rename),
        ("ghcr.io/acme/other:1", Some("shop"), rename),
        ("shop-lent:latest", Some("shop"), taken),
        ("shop-moved:latest", Some("shop"), taken),
        ("shop-unused:latest", Some("shop"), taken),
        ("ghcr.io/acme/shop:2", None, taken),
        ("ghcr.io/acme/shop-tools:1", None, taken),
    ] {
        match claim_tag(&store(), &scope(), &canonical(name), requested) {
            Err(ApiError::Denied(text)) => assert!(text.contains(problem), "{name}: {text}"),
            other => panic!("{name}: {other:?}"),
        }
    }
}

#[test]
fn a_scope_removes_only_its_own_tags_that_no_foreign_service_uses() {
    for (name, expected) in [
        ("shop-web:latest", "removed"),
        ("ghcr.io/acme/shop:1", "removed"),
        ("shop-lent:latest", "denied"),
        ("redis:7", "denied"),
        ("ghcr.io/acme/shop-tools:1", "denied"),
        ("other-web:latest", "not found"),
        ("other-wep:latest", "not found"),
        ("postgres:16", "not found"),
    ] {
        let outcome = match check_removal(&store(), &scope(), &canonical(name)) {
            Ok(()) => "removed",
            Err(ApiError::Denied(_)) => "denied",
            Err(ApiError::NotFound { candidates, .. }) if candidates.is_empty() => "not found",
            Err(other) => panic!("{name}: {other:?}"),
        };
        assert_eq!(outcome, expected, "{name}");
    }
}
