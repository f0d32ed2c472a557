//! Tables of the backups that the scope of stack `shop` may use.

use std::collections::BTreeMap;

use swarm_model::{FileContent, FileId, FileObject, Stack, Timestamp, Volume, VolumeScope};

use super::*;
use crate::store::{Action, NewContent, Payload};
use swarm_fixtures::cluster;

fn labels(stack: Option<&str>) -> BTreeMap<String, String> {
    stack.map(|stack| (Stack::LABEL.to_owned(), stack.to_owned())).into_iter().collect()
}

fn volume((name, stack): (&str, Option<&str>)) -> Action {
    let volume = Volume { labels: labels(stack), ..Volume::new(name.to_owned(), VolumeScope::Single) };
    Action::CreateVolume(Box::new(volume))
}

fn secret((id, name, stack): (u128, &str, Option<&str>)) -> Action {
    let file = FileObject {
        id: FileId::from_u128(id),
        kind: FileKind::Secret,
        name: name.to_owned(),
        version: 0,
        created_at: Timestamp::ZERO,
        updated_at: Timestamp::ZERO,
        labels: labels(stack),
        versions: BTreeMap::new(),
        restored: None,
        is_rotated: false,
    };
    let content =
        NewContent { content: FileContent("key".to_owned().into()), signal: None, is_template: false };
    Action::CreateFile { file: Box::new(file), content }
}

fn check(name: &str, location: &BackupLocation) -> Result<(), ApiError> {
    let volumes = [
        ("shop_db", Some("shop")),
        ("shop.data", Some("shop")),
        ("shop_db_data", Some("shop")),
        ("uploads", Some("shop")),
        ("shop_taken", Some("other")),
        ("shop_manual", None),
        ("other_db", Some("other")),
    ];
    let secrets = [(1, "shop_s3", Some("shop")), (2, "other_s3", Some("other")), (3, "shop_shared", None)];
    let mut actions = vec![Action::CreateCluster(Box::new(cluster()))];
    actions.extend(volumes.map(volume).into_iter().chain(secrets.map(secret)));
    let mut store = Store::default();
    assert_eq!(store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions }).errors, []);
    check_access(&store, &Scope { stacks: vec!["shop".to_owned()], ..Scope::default() }, name, location)
}

#[test]
fn in_a_directory_a_scope_uses_only_backups_that_no_other_stack_can_have_written() {
    for (name, in_shared, in_own) in [
        ("shop_db", true, true),
        ("shop_removed", true, true),
        ("shop.data", true, true),
        ("shop.removed", true, true),
        ("shop_admin.removed", false, true),
        ("other.removed", false, false),
        ("shop_db_data", false, true),
        ("shop_admin_removed", false, true),
        ("uploads", false, true),
        ("shop_taken", false, false),
        ("shop_manual", false, false),
        ("other_db", false, false),
        ("other_removed", false, false),
        ("shop-admin_db", false, false),
        ("removed", false, false),
        ("", false, false),
    ] {
        for (path, is_allowed) in [("/nas", in_shared), ("/nas/other", in_shared), ("/nas/shop", in_own)] {
            match check(name, &BackupLocation::Directory { path: path.to_owned() }) {
                Ok(()) if is_allowed => {}
                Err(ApiError::Denied(_)) if !is_allowed => {}
                other => panic!("{name} in {path}: {other:?}"),
            }
        }
    }
}

#[test]
fn in_a_bucket_a_scope_uses_only_its_own_credentials() {
    for (secret, is_found) in [("shop_s3", true), ("other_s3", false), ("shop_shared", false), ("", false)] {
        let (bucket, prefix, region) = ("backups".to_owned(), String::new(), String::new());
        let location =
            BackupLocation::Bucket { bucket, prefix, endpoint: None, region, secret: secret.to_owned() };
        let not_found = ApiError::NotFound {
            kind: ResourceKind::Secret,
            query: secret.to_owned(),
            candidates: Vec::new(),
        };
        assert_eq!(check("shop_db", &location), if is_found { Ok(()) } else { Err(not_found) });
    }
}
