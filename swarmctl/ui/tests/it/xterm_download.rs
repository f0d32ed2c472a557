//! Tests how the build script gets xterm.js, against a registry in a local directory.

#[path = "../../build/npm.rs"]
mod npm;

use std::fs;
use std::process::Command;

use serde_json::json;

#[test]
fn only_the_pinned_package_is_used() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let write = |path: &str, text: &str| {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    };
    let archive = "@a/b/-/b-1.0.0.tgz";
    let publish = |code: &str| {
        write("package/code.js", code);
        write(archive, "");
        let status =
            Command::new("tar").arg("-czf").arg(root.join(archive)).arg("package").current_dir(root).status();
        assert!(status.unwrap().success());
    };
    publish("pinned");
    let entry =
        json!({"version": "1.0.0", "integrity": npm::integrity(&fs::read(root.join(archive)).unwrap())});
    write("package-lock.json", &json!({"packages": {"node_modules/@a/b": entry}}).to_string());
    let package = npm::LockedPackage::read(root, "@a/b").unwrap();
    let download = |to: &str| package.download(&format!("file://{}", root.display()), &root.join(to));
    assert_eq!(fs::read_to_string(download("first").unwrap().join("code.js")).unwrap(), "pinned");

    publish("changed");
    assert!(download("second").unwrap_err().to_string().contains("does not match the hash"));
    assert!(!root.join("second/package").exists());
    fs::remove_file(root.join(archive)).unwrap();
    assert!(download("third").unwrap_err().to_string().starts_with("curl"));

    for (version, is_used) in [("0.9.0", false), ("1.0.0", true)] {
        write("node_modules/@a/b/package.json", &json!({"version": version}).to_string());
        assert_eq!(package.installed_in(root).is_some(), is_used, "{version}");
    }
}

#[test]
fn the_registry_is_chosen_as_by_npm() {
    for (settings, expected) in [
        ("; registry=http://a.test\n@b:registry=http://b.test", "https://registry.npmjs.org"),
        ("registry=http://a.test\nregistry = \"http://b.test/npm/\"", "http://b.test/npm"),
        ("@a:registry=http://a.test\nregistry=http://b.test", "http://a.test"),
    ] {
        assert_eq!(npm::registry("@a", settings), expected);
    }
}
