//! Files from other platforms and tools reach builds and containers with the right contents.

use std::fs;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, busybox_image};

#[test]
#[ignore = "long; run tools/test --all long"]
fn files_reach_builds_and_containers() {
    let cluster = Cluster::start(1);
    cluster.load(&busybox_image("localhost/busybox:1"));
    cluster.run_in_turn(&[
        a_scratch_context_is_not_pulled,
        variables_are_decoded_and_secrets_stay_bytes,
        a_utf16_dockerignore_excludes_files,
        add_skips_an_archive_entry_without_a_name,
    ]);
}

/// Writes `files` to a new directory and returns its path.
fn write(cluster: &Cluster, name: &str, files: &[(&str, &[u8])]) -> String {
    let directory = cluster.directory().join(name);
    fs::create_dir(&directory).expect("the directory is new");
    for (name, content) in files {
        fs::write(directory.join(name), content).expect("the directory is writable");
    }
    directory.display().to_string()
}

/// Encodes `text` as Windows PowerShell does.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn variables_are_decoded_and_secrets_stay_bytes(cluster: &Cluster) {
    let compose = "services:\n  web:\n    image: localhost/busybox:1\n    init: true\n    command: sleep 100000\n    \
                   environment: {WORD: \"${WORD:-default}\"}\n";
    let files = [
        ("compose.yaml", &utf16(compose)[..]),
        (".env", b"# caf\xe9\nWORD=mine\n"),
        ("app.env", &utf16("WORD=café\n")),
    ];
    let app = write(cluster, "app", &files);
    let up = run_bounded(cluster.ctl_command(1, "up").current_dir(&app).env_remove("WORD")).expect("up ends");
    assert!(up.status.success(), "{up:?}");
    assert_eq!(cluster.ctl_ok("exec app_web sh -c 'echo $WORD'"), "mine\n");

    let file = format!("{app}/app.env");
    cluster.ctl_ok(&["secret", "create", "raw", &file]);
    let create = ["service", "create", "--name", "flag", "--env-file", &file, "--secret", "raw"];
    cluster.ctl_ok(&[&create[..], &["localhost/busybox:1", "sleep", "100000"]].concat());
    let shown = cluster.ctl_ok("exec flag sh -c 'echo $WORD; wc -c < /run/secrets/raw'");
    assert_eq!(shown, format!("café\n{}\n", files[2].1.len()));
}

fn a_utf16_dockerignore_excludes_files(cluster: &Cluster) {
    let dockerfile =
        b"FROM localhost/busybox:1\nCOPY . /c/\nRUN test -e /c/public.txt && test ! -e /c/private.txt\n";
    let files = [
        ("Dockerfile", &dockerfile[..]),
        (".dockerignore", &utf16("private.txt\n")),
        ("private.txt", b"x"),
        ("public.txt", b"x"),
    ];
    cluster.ctl_ok(&["image", "build", "-t", "localhost/t", &write(cluster, "ignored", &files)]);
}

fn a_scratch_context_is_not_pulled(cluster: &Cluster) {
    let source = write(cluster, "source", &[("Dockerfile", b"FROM base\nCOPY Dockerfile /\n")]);
    cluster.ctl_ok(&format!(
        "image build -t localhost/t --build-context base=docker-image://scratch '{source}'"
    ));
    assert!(cluster.ctl_ok("image ls").contains("localhost/t"));
}

fn add_skips_an_archive_entry_without_a_name(cluster: &Cluster) {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in [("", "skipped"), ("f", "kept")] {
        let mut header = tar::Header::new_ustar();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).expect("writes to memory succeed");
    }
    let archive = archive.into_inner().expect("writes to memory succeed");
    let dockerfile = b"FROM localhost/busybox:1\nADD a.tar /\nRUN test \"$(cat /f)\" = kept\n";
    let source = write(cluster, "archive", &[("Dockerfile", dockerfile), ("a.tar", &archive)]);
    cluster.ctl_ok(&["image", "build", "-t", "localhost/t", &source]);
}
