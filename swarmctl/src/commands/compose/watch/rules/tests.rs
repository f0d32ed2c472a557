//! Plans the steps for changes in a project on disk.

use std::fs;

use super::*;
use crate::cli::ProjectArgs;
use crate::deploy::project;

const FILES: [&str; 7] = [
    "src/a.js",
    "src/a.css",
    "src/.a.js.swp",
    "src/lib/b.js",
    "src/lib/node_modules/c.js",
    "src/x.log",
    "app.conf",
];

/// Returns the project directory, and the rules of a service with these keys.
fn open(keys: &str) -> (tempfile::TempDir, Result<Vec<Rule>>) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().canonicalize().unwrap();
    fs::create_dir_all(root.join("src/lib/node_modules")).unwrap();
    FILES.iter().for_each(|file| fs::write(root.join(file), "").unwrap());
    fs::write(root.join(".dockerignore"), "**/*.log\napp.conf").unwrap();
    fs::write(root.join("compose.yaml"), format!("{{name: shop, services: {{web: {{{keys}}}}}}}")).unwrap();
    let args =
        ProjectArgs { file: vec![root.join("compose.yaml").display().to_string()], ..Default::default() };
    (directory, read(&project::open(&args).unwrap(), &[]))
}

fn describe(plan: &BTreeMap<&str, Steps<'_>>) -> String {
    let Some(steps) = plan.get("web") else { return String::new() };
    let mut words: Vec<String> = steps.copies.keys().map(|path| format!("+{}", path.display())).collect();
    words.extend(steps.removals.iter().map(|path| format!("-{}", path.display())));
    words.extend(steps.restarts.then(|| "restart".to_owned()));
    words.extend(steps.rebuilds.then(|| "rebuild".to_owned()));
    words.extend(steps.commands.iter().map(|command| command.args.join(",")));
    words.join(" ")
}

#[test]
fn changed_paths_select_the_steps_of_their_rules() {
    let sync = "path: src, target: /app, action: sync";
    for (rule, changed, expected) in [
        (sync.to_owned(), "src/a.js src/gone app.conf", "+/app/a.js -/app/gone"),
        (sync.to_owned(), "src/x.log src/.a.js.swp src/a.js~", ""),
        (format!("{sync}, ignore: [node_modules/]"), "src/lib", "+/app/lib/b.js +/app/lib/node_modules/c.js"),
        (format!("{sync}, ignore: ['**/node_modules']"), "src/lib", "+/app/lib/b.js"),
        (format!("{sync}, ignore: [lib, '!lib/b.js']"), "src/lib", "+/app/lib/b.js"),
        (format!("{sync}, include: '*.js'"), "src src/gone.css", "+/app/a.js"),
        (
            format!("{sync}+exec, exec: {{command: kill -HUP 1}}"),
            "src/a.js src/a.css",
            "+/app/a.css +/app/a.js kill,-HUP,1",
        ),
        (
            "path: app.conf, target: /etc/x.conf, action: sync+restart".to_owned(),
            "app.conf",
            "+/etc/x.conf restart",
        ),
        ("path: gone, target: /, action: sync".to_owned(), "gone", ""),
        ("path: src, action: restart".to_owned(), "src/a.js", "restart"),
        ("path: src, action: rebuild".to_owned(), "src/gone", "rebuild"),
    ] {
        let (directory, rules) = open(&format!("build: ., develop: {{watch: [{{{rule}}}]}}"));
        let changed =
            changed.split(' ').map(|path| directory.path().canonicalize().unwrap().join(path)).collect();
        assert_eq!(describe(&plan(&rules.unwrap(), &changed)), expected, "{rule}");
    }
}

#[test]
fn the_initial_sync_copies_the_files_that_are_not_mounted_and_restarts_nothing() {
    let (_directory, rules) = open(
        "build: ., volumes: ['./src/lib:/app/lib'], develop: {watch: [{path: app.conf, target: /a, action: sync}, \
         {path: src, target: /app, action: sync+restart, initial_sync: true}]}",
    );
    assert_eq!(describe(&plan_initial_sync(&rules.unwrap())), "+/app/a.css +/app/a.js");
}

#[test]
fn a_removal_never_includes_a_volume() {
    let (directory, rules) = open(
        "build: ., volumes: [/app/gone/data], develop: {watch: [{path: src, target: /app, action: sync}]}",
    );
    let root = directory.path().canonicalize().unwrap();
    let changed = ["gone", "gone/data", "other"].map(|path| root.join("src").join(path)).into();
    assert_eq!(describe(&plan(&rules.unwrap(), &changed)), "-/app/other");
}

#[test]
fn rules_that_cannot_work_are_rejected() {
    for (rule, expected) in [
        ("", "none of the selected services"),
        ("{path: src, action: rebuild}", "services.web.develop.watch has the action rebuild"),
        ("{path: src, target: /a, action: sync+exec}", "no exec.command"),
        ("{path: src, action: restart, ignore: ['[']}", "invalid ignore pattern"),
    ] {
        let error = open(&format!("image: web, develop: {{watch: [{rule}]}}")).1.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
