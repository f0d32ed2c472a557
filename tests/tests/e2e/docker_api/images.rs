//! Tests builds, commits, imports, pushes and prunes with the Docker CLI.

use swarm_tests::e2e::{Cluster, Options, Registry, USER};

use super::{Shell, start};
use crate::secrets::files_containing;

const DANGLING: &str = "docker images -q --no-trunc --filter dangling=true";

#[test]
fn images_are_built_pushed_and_pruned() {
    let Some((cluster, sh)) = start(Options { nodes: 1, ..Options::default() }) else { return };
    let built = check_build(&sh);
    check_commit_and_import(&sh, &built);
    check_client_login(&cluster, &sh);

    sh.check("docker system df --format '{{.Type}} {{.Active}}' | sed -n 1p", "Images 1");
    sh.ok("docker system df -v; docker image prune -f");
    // The container uses the built image, so the prune removes only the committed one.
    sh.check(DANGLING, &built);
    sh.ok("docker system prune -f");
    sh.check(DANGLING, "");
    sh.ok("docker image inspect busybox:1");
    cluster.finish();
}

/// Returns the ID of an untagged image, from which the container `made` has run.
fn check_build(sh: &Shell) -> String {
    sh.ok("mkdir app; echo hello >app/text; echo Dockerfile >app/.dockerignore");
    sh.write("app/Dockerfile", "FROM busybox:1\nCOPY . /app\nRUN grep db /etc/hosts >/app/hosts\n");
    let build = "DOCKER_BUILDKIT=0 docker build --add-host db:10.1.2.3";
    let log = sh.ok(&format!("{build} --memory 1g app"));
    for line in ["[Warning] --memory", "Step 3/3 : RUN grep", "Successfully built"] {
        assert!(log.contains(line), "{log}");
    }
    let built = sh.ok(DANGLING);
    sh.check(&format!("tar -czC app . | {build} -q -"), &built);
    sh.check(
        &format!("docker run --name made {built} sh -c 'cd /app; ls; cat hosts; rm text; touch new'"),
        "hosts\ntext\n10.1.2.3\tdb",
    );
    sh.fails(&format!("printf 'FROM busybox:1\\nRUN exit 7' | {build} -"), "returned a non-zero code: 7");
    built
}

fn check_commit_and_import(sh: &Shell, built: &str) {
    let committed = sh.ok("docker commit -m edited -c 'CMD [\"ls\", \"/app\"]' made");
    sh.check(&format!("docker run --rm {committed}"), "hosts\nnew");
    sh.check(&format!("docker history --format '{{{{.Comment}}}}' {committed} | sed -n 1p"), "edited");
    sh.fails(&format!("docker rmi {built}"), "being used by made");

    let imported = sh.ok("tar -cC app text | docker import -c 'USER ann' -");
    sh.ok(&format!("docker tag {imported} files:1"));
    sh.check("docker image inspect -f '{{.Config.User}} {{.RepoTags}}' files:1", "ann [files:1]");
    sh.check("docker rmi files:1", &format!("Untagged: files:1\nDeleted: {imported}"));
    sh.fails("seq 1000 | docker import -", "cannot read the archive");
}

fn check_client_login(cluster: &Cluster, sh: &Shell) {
    let registry = Registry::start_private(cluster.network(), 1, cluster.directory());
    let (host, (user, password)) = (registry.host(), USER);
    let image = format!("{host}/app:1");
    cluster.ctl_ok(&["registry", "update", "--ca", &cluster.path("private.pem"), &host]);
    let auth = sh.ok(&format!("mkdir login; printf {user}:{password} | base64"));
    sh.write("login/config.json", &format!(r#"{{"auths": {{"{host}": {{"auth": "{auth}"}}}}}}"#));
    sh.ok(&format!("docker tag busybox:1 {image}; docker --config login push {image}; docker rmi {image}"));
    sh.fails(&format!("docker pull {image}"), "credentials are missing");
    sh.ok(&format!("docker --config login pull {image}; docker rmi {image}"));
    sh.ok(&format!("echo FROM {image} | DOCKER_BUILDKIT=0 docker --config login build -t derived -"));
    sh.check(&format!("docker run --rm {image} echo ran"), "ran");
    sh.wait_for_output("docker ps -a --format '{{.Names}}'", "made");
    assert_eq!(files_containing(cluster.directory(), &[password]), [""; 0]);
}
