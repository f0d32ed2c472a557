//! Serves the dashboard for a fake cluster: `cargo run -p swarm-ui --example sample_cluster [shop|calm|empty|fleet]`.

#[path = "../tests/it/sample_cluster.rs"]
mod sample_cluster;

use swarm_model::OperatorRole;
use swarm_ui::{DashboardConfig, DashboardServer};
use tokio::sync::watch;

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::io::Result<()> {
    let overview = match std::env::args().nth(1).as_deref() {
        Some("calm") => sample_cluster::healthy(),
        Some("empty") => {
            swarm_proto::v1::ClusterOverview { services: Vec::new(), ..sample_cluster::healthy() }
        }
        Some("fleet") => sample_cluster::large(1_000, 100_000),
        _ => sample_cluster::shop(),
    };
    let (_sender, overview) = watch::channel(overview);
    let operator = DashboardConfig {
        cluster: "prod".to_owned(),
        role: OperatorRole::Admin,
        api: swarm_client::Api::new(sample_cluster::serve(overview).await),
        format_error: |status| status.message().to_owned(),
        program: "/bin/echo".into(),
        cluster_args: vec!["would run: swarmctl".to_owned()],
        check_command: |_| Ok(()),
    };
    let page = DashboardServer::listen(0).await?;
    println!("{}", page.url());
    page.serve(operator).await;
    Ok(())
}
