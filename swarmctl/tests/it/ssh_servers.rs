//! Installs on many kinds of servers through a real sshd, and counts the logins. Needs root for its namespaces.

mod old_clusters;

use std::process::Command;

use swarm_model::shell_quote;
use swarm_test_support::{require_program, run_bounded};

const SERVER_SCRIPT: &str =
    concat!(include_str!("../../../tests/src/e2e/servers/overlays.sh"), include_str!("ssh_server.sh"));
const CREATE: &str = "cluster create --accept-new-host-keys --package swarmd.tar.gz root@a";
/// The end of a run in which the probe, the upload, the installation and the relay all worked.
const INSTALLED: &str =
    "root@a: installing\nerror: root@a: remote command failed\n  why: relay started\nexit code 6\n";
const NEEDS_SUDO: &str = "who can run sudo without a password";

/// Runs `ssh_server.sh`, and checks the output and the number of logins.
fn check(setup: &str, arguments: &str, expected: &str, logins: u32) -> String {
    let mut command = Command::new("unshare");
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.env("SWARM_SERVER_TOOLS", std::env::var_os("SWARM_SERVER_TOOLS").unwrap_or_default());
    command.args(["--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-c"]);
    command.args([SERVER_SCRIPT, "sh", env!("CARGO_BIN_EXE_swarmctl"), setup, arguments]);
    let output = run_bounded(&mut command).unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{setup}: {output:?}");
    assert!(text.contains(expected) && text.ends_with(&format!("logins: {logins}\n")), "{setup}:\n{text}");
    text
}

#[test]
fn an_installation_takes_one_login_with_any_login_shell() {
    for shell in ["dash", "bash", "zsh", "tcsh", "fish"].into_iter().filter(|shell| require_program(shell)) {
        let setup = format!(
            r#"shell=$(command -v {shell}); echo 'Authorized use only' >banner; server "Banner $HOME/banner"
               echo 'echo error: noise >&2' >.ssh/rc; mkdir -p .config/fish
               echo 'echo arch=vax; printf "pid=1 \033]0;title"' | tee .bashrc .zshenv .tcshrc >.config/fish/config.fish"#
        );
        check(&setup, CREATE, INSTALLED, 1);
    }
}

#[test]
fn an_installation_takes_one_login_with_any_settings() {
    for setup in [
        "client 'ControlMaster auto' 'ControlPath ~/.ssh/%C'",
        "client 'ControlMaster auto' 'ControlPath ~/.ssh/%C' 'ControlPersist 60'",
        "client 'ControlMaster auto' 'ControlPath ~/missing/%C' 'ControlPersist 60'",
        "client 'ControlMaster auto' 'ControlPath ~/.ssh/%C%C%C' 'ControlPersist 60'",
        "client 'ControlPath ~/.ssh/%C'; start_sshd; ssh -fNM -oStrictHostKeyChecking=no root@a >/dev/null 2>&1",
        "client 'RequestTTY force' 'RemoteCommand tmux' 'ForkAfterAuthentication yes' 'StdinNull yes'",
        "export TMPDIR=/tmp/$(printf %090d 0); mkdir $TMPDIR",
        "export TMPDIR=/tmp/%x; mkdir $TMPDIR",
        "mount -o remount,noexec /tmp; server 'MaxSessions 2'",
    ] {
        check(setup, CREATE, INSTALLED, 1);
    }
}

/// Before uutils 0.13, `dd` cuts a regular output file at its own offset, which is 0 if it has appended nothing.
#[test]
fn an_upload_survives_a_dd_that_truncates_its_output() {
    let setup = r#"program dd '/usr/bin/dd "$@" || exit
        case "$*" in *notrunc*) exit ;; esac
        truncate -s $(sed -n "s/^pos://p" /proc/$$/fdinfo/1) /proc/$$/fd/1'"#;
    check(setup, CREATE, INSTALLED, 1);
}

#[test]
fn a_host_key_is_kept_for_later_commands_although_the_settings_discard_it() {
    let setup = "client 'UserKnownHostsFile /dev/null' 'StrictHostKeyChecking no'";
    check(setup, CREATE, INSTALLED, 1);
    check(
        &format!("{setup}; start_sshd; swarmctl {CREATE} || true"),
        "-H ssh://a node ls",
        "why: relay started",
        2,
    );
}

#[test]
fn a_lost_connection_is_replaced() {
    // The session on the second host ends the connection to the first, and waits until the client has noticed.
    let setup = r"echo 'echo $PPID >>sessions; if [ $(wc -l <sessions) = 2 ]; then
        echo b >/proc/sys/kernel/hostname; kill $(head -n 1 sessions)
        until [ $(ls -d /tmp/swarmctl-* | wc -l) = 1 ]; do sleep 0.01; done; fi' >.bashrc";
    check(
        setup,
        &format!("{CREATE} root@b"),
        "error: root@a: remote command failed\n  why: relay started",
        3,
    );
}

#[test]
fn a_server_that_cannot_be_used_gets_a_precise_error_and_no_upload() {
    let cloud_image =
        r#"key_options='command="echo Please login as the user \\\"ubuntu\\\" rather than root.; exit 142"'"#;
    let corrected = "next: swarmctl cluster create --accept-new-host-keys --package swarmd.tar.gz ubuntu@a ubuntu@b ops@c\n";
    for (setup, more_hosts, expected, logins) in [
        (cloud_image, "root@b ops@c", corrected, 1),
        ("shell=/usr/sbin/nologin", "", "did not run the command\n  why: This account is currently not", 1),
        ("server 'ForceCommand true'", "", "did not run the command\n  why: exit code 0, and no output", 1),
        ("server 'PermitRootLogin no'; client 'LogLevel QUIET'", "", "Permission denied", 0),
        ("client 'Port 23'", "", "Connection refused", 0),
        ("sudoers ''", "ubuntu@a", NEEDS_SUDO, 2),
        ("sudoers 'ubuntu ALL=(ALL) ALL'", "ubuntu@a", NEEDS_SUDO, 2),
        ("sudoers 'ubuntu ALL=(ALL) NOPASSWD: /usr/bin/true'", "ubuntu@a", NEEDS_SUDO, 2),
        ("", "root@b", "another node has the host name", 2),
        ("", "root@b --advertise-addr 192.0.2.1", "several hosts cannot share one address", 0),
        ("program getconf 'echo glibc 2.9'", "", "or later, but the host has glibc 2.9\n", 1),
        ("program uname 'echo riscv64'", "", "but the host is riscv64\n", 1),
    ] {
        let output = check(setup, &format!("{CREATE} {more_hosts}"), expected, logins);
        assert!(!output.contains("uploading") && output.contains("exit code"), "{output}");
    }
}

#[test]
fn a_locked_package_manager_is_waited_for_and_gets_its_package_lists() {
    let setup = r#"mkdir -p deb/DEBIAN; cp -r swarm deb/usr
        printf '%s\n' 'Package: swarmd' 'Version: 1' 'Architecture: all' 'Maintainer: a' 'Description: a' >deb/DEBIAN/control
        dpkg-deb -Zgzip --build deb swarmd.deb
        program dpkg-query 'exit 1'
        program apt-get 'mkdir /run/tried 2>/dev/null && echo "E: Could not get lock" && exit 100
            [ $1 != update ] || exec touch /run/lists
            [ -e /run/lists ] && [ $NEEDRESTART_SUSPEND ] && cp -r /run/home/swarm/bin /usr/local'"#;
    let create = CREATE.replace(".tar.gz", ".deb");
    check(setup, &create, INSTALLED, 1);
    check(&format!("{setup}; program getconf 'echo glibc 2.9'"), &create, "the host has glibc 2.9\n", 1);
}

#[test]
fn the_scripts_of_a_package_set_up_the_service_and_undo_that() {
    let setup = format!(
        r#"mkdir -p deb/DEBIAN /run/root/var/lib/dpkg; cp -r swarm deb/usr
        printf '%s\n' 'Package: swarmd' 'Version: 1' 'Architecture: all' 'Maintainer: a' 'Description: a' >deb/DEBIAN/control
        printf %s {} >deb/DEBIAN/postinst; printf %s {} >deb/DEBIAN/prerm; chmod +x deb/DEBIAN/p*
        dpkg-deb -Zgzip --build deb swarmd.deb
        program dpkg 'exec /usr/bin/dpkg --root /run/root --log /dev/null --force-script-chrootless "$@"'
        program apt-get 'for file; do :; done; cp -r /run/home/swarm/bin /usr/local; [ $1 = update ] || dpkg -i $file'
        swarmctl() {{ /proc/1/fd/3 "$@" || echo "exit code $?"; grep -q override_rc /etc/needrestart/conf.d/swarmd.conf &&
            dpkg --remove swarmd && [ ! -e /etc/needrestart/conf.d/swarmd.conf ] && echo removed; }}"#,
        shell_quote(include_str!("../../../deploy/packaging/after-install.sh")),
        shell_quote(include_str!("../../../deploy/packaging/before-remove.sh")),
    );
    let output = check(&setup, &CREATE.replace(".tar.gz", ".deb"), INSTALLED, 1);
    assert!(output.contains("remain in /var/lib/swarm") && output.contains("\nremoved\n"), "{output}");
}

#[test]
fn an_unsigned_rpm_installs_where_signatures_are_required() {
    if !require_program("rpmbuild") {
        return;
    }
    let setup = r#"printf '%s\n' 'Name: swarmd' 'Version: 1' 'Release: 1' 'Summary: a' 'License: a' 'AutoReqProv: no' \
            '%global __os_install_post %{nil}' '%global _build_id_links none' %description \
            %install 'mkdir -p %{buildroot}; cp -r ~/swarm %{buildroot}/usr' %files '/usr/bin/*' >spec
        rpmbuild --quiet -bb --define '_binary_payload w1.gzdio' spec; cp rpmbuild/RPMS/*/*.rpm swarmd.rpm
        mkdir -p $bin /usr/local/bin; mknod $bin/dpkg c 0 0
        echo '%_pkgverify_level all' >.rpmmacros
        program rpm '/usr/bin/rpm --dbpath /run/rpmdb "$@" && cp /usr/bin/swarmd /usr/bin/swarmctl /usr/local/bin'"#;
    let create = CREATE.replace(".tar.gz", ".rpm");
    check(setup, &create, INSTALLED, 1);
    check(&format!("{setup}; program getconf 'echo glibc 2.9'"), &create, "the host has glibc 2.9\n", 1);
}
