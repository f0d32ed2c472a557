//! Tests service dependencies and jobs.

use swarm_tests::e2e::Cluster;

fn column(cluster: &Cluster, service: &str, field: &str) -> String {
    let (filter, format) = (format!("name={service}"), format!("{{{{.{field}}}}}"));
    cluster.ctl_ok(&["service", "ls", "--filter", &filter, "--format", &format]).trim().to_owned()
}

#[test]
fn dependencies_and_jobs_work() {
    Cluster::start(2).with_busybox().run_in_turn(&[
        a_service_starts_once_its_dependency_is_healthy,
        a_job_completes_with_its_tasks_and_runs_again_after_an_update,
    ]);
}

fn a_service_starts_once_its_dependency_is_healthy(cluster: &Cluster) {
    cluster.ctl_ok("service create -d --name web --depends-on db=healthy busybox:1 sleep 1000");
    cluster.wait_task("web", |it| it.error == "waits for db: service not found");
    cluster.ctl_ok(
        "service create -d --name db --health-cmd 'test -e /ready' --health-start-period 30s busybox:1 sh \
         -c 'sleep 2; touch /ready; sleep 1000'",
    );
    cluster.wait_task("web", |it| it.error == "waits for db: that service is not healthy yet");
    cluster.wait_running("web", 1);
    assert_eq!(cluster.running("db").len(), 1);
    cluster.ctl_fails("service update --depends-on-add web db", 1, "dependency cycle");
}

fn a_job_completes_with_its_tasks_and_runs_again_after_an_update(cluster: &Cluster) {
    let output = cluster.ctl(
        "service create --name job --mode replicated-job --replicas 3 --max-concurrent 2 busybox:1 echo done",
    );
    output.assert_exit(0, "3/3 completed");
    assert_eq!(column(cluster, "job", "Replicas"), "0/2 (3/3 completed)");
    cluster.ctl_ok("service update --force job");
    let tasks = cluster.tasks("job");
    assert_eq!(tasks.iter().filter(|task| task.state == "Complete").count(), 6, "{tasks:?}");
    cluster.ctl("service update --schedule '0 3 * * *' job").assert_stderr("runs on a schedule");
}
