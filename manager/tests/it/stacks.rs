//! Tests of the stack API: deploy, update and remove.

use std::time::Instant;

use swarm_proto::v1;
use swarm_proto::v1::stacks_client::StacksClient;
use tonic::Code;

use crate::support::{Cluster, eventually, spec};

fn stack(services: u32) -> v1::StackSpec {
    let config = v1::CreateFileRequest {
        kind: v1::FileKind::Config as i32,
        name: "shop_conf".to_owned(),
        content: "a = b".into(),
        ..Default::default()
    };
    v1::StackSpec {
        name: "shop".to_owned(),
        services: (0..services).map(|at| spec(&format!("shop_{at}"), "shop/web:1", 1)).collect(),
        networks: vec![v1::CreateNetworkRequest { name: "shop_net".to_owned(), ..Default::default() }],
        files: vec![config],
        ..Default::default()
    }
}

fn deploy(spec: &v1::StackSpec) -> v1::DeployStackRequest {
    v1::DeployStackRequest {
        spec: Some(spec.clone()),
        knows_format: swarm_model::STATE_FORMAT,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_stack_is_deployed_changed_and_removed() {
    let cluster = Cluster::new().await;
    let mut stacks = StacksClient::new(cluster.operator.clone());
    let mut spec = stack(100);
    let done = stacks.deploy(deploy(&spec)).await.unwrap().into_inner();
    assert_eq!((done.changes.len(), done.stack.unwrap().services.len()), (102, 100));

    let started = Instant::now();
    let same = stacks.deploy(deploy(&spec)).await.unwrap().into_inner();
    println!("100 services with nothing changed: {:?}", started.elapsed());
    assert_eq!(same.changes, []);

    // Another spelling of the same image is not a change. A different image is resolved.
    let image = |spec: &mut v1::StackSpec, name: &str| {
        let container = spec.services[7].task.as_mut().unwrap().container.as_mut().unwrap();
        container.image.as_mut().unwrap().name = name.to_owned();
    };
    image(&mut spec, "docker.io/shop/web:1");
    assert_eq!(stacks.deploy(deploy(&spec)).await.unwrap().into_inner().changes, []);
    image(&mut spec, "shop/web:2");
    let plan = stacks.deploy(v1::DeployStackRequest { dry_run: true, ..deploy(&spec) }).await.unwrap();
    let [change] = &plan.into_inner().changes[..] else { panic!("one changes") };
    let field = v1::FieldChange {
        field: "image".to_owned(),
        before: "shop/web:1".to_owned(),
        after: "shop/web:2".to_owned(),
    };
    assert_eq!(
        (change.name.as_str(), change.act(), &change.fields[..]),
        ("shop_7", v1::change::Act::Update, &[field][..])
    );

    image(&mut spec, "Shop/Web");
    let refused = stacks.deploy(deploy(&spec)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let stale = v1::DeployStackRequest { version: 1, ..deploy(&stack(1)) };
    assert_eq!(stacks.deploy(stale).await.unwrap_err().code(), Code::Aborted);

    let name = "shop".to_owned();
    let listed = stacks.list(v1::ListStacksRequest {}).await.unwrap().into_inner().stacks;
    assert_eq!((listed.len(), listed[0].state()), (1, v1::stack::State::Deploying));
    stacks.remove(v1::RemoveStackRequest { name: name.clone(), volumes: false, undo: None }).await.unwrap();
    eventually(|| async {
        let gone = stacks.clone().get(v1::GetStackRequest { name: name.clone() }).await;
        gone.err().filter(|error| error.code() == Code::NotFound)
    })
    .await;
    let files = v1::ListFilesRequest { kind: v1::FileKind::Config as i32 };
    let files = v1::files_client::FilesClient::new(cluster.operator.clone()).list(files).await.unwrap();
    assert_eq!(files.into_inner().files, []);
}
