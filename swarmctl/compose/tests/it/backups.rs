//! Tests `x-swarm.backup`.

use swarm_compose::cluster::{LocalPathKind, NoteSubject, Stack};
use swarm_compose::open;

use crate::cases::{MemoryFiles, request};

const DEFAULT: &str = "x-swarm: {backup: {to: 's3://b', secret: s3, every: 6h, keep: 3}}";

/// Translates a file with `top` as line 1, and the keys of the volume `aa` in line 3.
pub fn translate(top: &str, volume: &str) -> Result<Stack, String> {
    let text = format!(
        "{top}\nvolumes:\n  aa: {{{volume}}}\n  bb:\n  logs:\n  outside: {{external: true}}\nname: shop\n\
         secrets: {{s3: {{file: s3}}}}\nservices:\n  db: {{image: db, volumes: ['aa:/a', 'bb:/b', 'outside:/o']}}\n  \
         web: {{image: web, volumes: ['bb:/b']}}\n  agent: {{image: a, volumes: ['logs:/l'], deploy: {{mode: global}}}}\n"
    );
    let files = MemoryFiles([("/app/compose.yaml".to_owned(), text)].into());
    let project = open(&request(), &files).map_err(|error| error.to_string())?;
    Stack::new(&project, &|_: &str, _: bool| LocalPathKind::Missing)
        .map_err(|error| format!("{error}; {}", error.advice.as_deref().unwrap_or_default()))
}

#[test]
fn a_volume_inherits_overrides_or_turns_off_the_default() {
    let b = "shop_bb s3://b 21600s 3 Some(\"shop_s3\")";
    for (top, backup, expected) in [
        (DEFAULT, "true", vec!["shop_aa s3://b 21600s 3 Some(\"shop_s3\")", b]),
        (DEFAULT, "'${UNSET:-false}'", vec![b]),
        (DEFAULT, "{every: 1h}", vec!["shop_aa s3://b 3600s 3 Some(\"shop_s3\")", b]),
        (DEFAULT, "{to: /nas, keep: '5'}", vec!["shop_aa /nas 21600s 5 None", b]),
        ("", "{to: /nas, every: 1d}", vec!["shop_aa /nas 86400s 14 None"]),
        ("x-swarm: {backup: false}", "false", vec![]),
    ] {
        let stack = translate(top, &format!("x-swarm: {{backup: {backup}}}")).unwrap();
        let found = stack.backup_schedules().map(|(name, it)| {
            format!("{name} {} {:?} {} {:?}", it.location, it.every, it.keep, it.location.secret())
        });
        assert_eq!(found.collect::<Vec<_>>(), expected, "{backup}");
        assert_eq!(stack.files.len(), usize::from(top == DEFAULT), "only a secret in use is deployed");
        assert!(stack.notes.iter().all(|note| note.subject != NoteSubject::LikelyMistake), "{backup}");
    }
}

#[test]
fn errors_have_the_line_and_the_key() {
    for (backup, expected) in [
        ("daily", "backup must be a mapping or false"),
        ("{evry: 1h}", "backup.evry is an unknown key"),
        ("{every: 0s}", "backup.every has an invalid value"),
        ("{every: 6}", "backup.every has an invalid value"),
        ("{keep: 0}", "backup.keep has an invalid value"),
        ("{keep_daily: -1}", "backup.keep_daily has an invalid value"),
        ("{to: nas}", "backup.to is invalid"),
        ("{to: '${UNSET:-}'}", "backup.to is invalid"),
        ("{secret: other}", "backup.secret uses \"other\""),
        ("{encrypt_to: '${UNSET:-}'}", "backup.encrypt_to is invalid"),
        ("{encrypt_to: [age1short]}", "backup.encrypt_to is invalid"),
        ("{pre_backup: {service: db}}", "backup.pre_backup is invalid"),
        ("{pre_backup: {command: sync, service: web}}", "backup.pre_backup names a service that does not"),
    ] {
        let error = translate(DEFAULT, &format!("x-swarm: {{backup: {backup}}}")).unwrap_err();
        assert!(error.starts_with("compose.yaml:3:") && error.contains(expected), "{backup}: {error}");
    }
    for (top, volume, expected) in [
        ("", "x-swarm: {backup: true}", "has no `to`"),
        ("x-swarm: {backup: {to: /nas}}", "", "has no `every`"),
        (
            "x-swarm: {backup: {to: /nas, every: 1h, pre_backup: sync}}",
            "",
            "several services mount the volume",
        ),
        (DEFAULT, "external: true, x-swarm: {backup: true}", "is not supported for an external"),
    ] {
        let error = translate(top, volume).unwrap_err();
        assert!(error.starts_with("compose.yaml:") && error.contains(expected), "{error}");
    }
}

#[test]
fn a_misspelled_schedule_gets_a_note() {
    for key in ["x-swarm: {backups: {to: /n}}", "x-swam: {backup: {to: /n}}", "x-swarm.backup: {to: /n}"] {
        for stack in [translate(key, ""), translate("", key)] {
            let notes = stack.unwrap().notes;
            assert!(notes.iter().any(|it| it.text.contains("directly under a volume")), "{key}: {notes:?}");
        }
    }
}

#[test]
fn a_per_slot_volume_is_no_stack_volume_and_must_opt_out_of_the_default_backup() {
    let name = "name: 'data-{{.Task.Slot}}'";
    assert!(translate(DEFAULT, name).unwrap_err().contains("whose name is a template"));
    for (top, more) in [("", ""), (DEFAULT, "x-swarm: {backup: false}"), (DEFAULT, "external: true")] {
        let stack = translate(top, &format!("{name}, {more}")).unwrap();
        assert_eq!(Vec::from_iter(stack.volumes.keys()), ["shop_bb", "shop_logs"]);
    }
}
