//! Checks that the local Compose files belong to the deployed stack of the same name.
//!
//! Without a project name, a stack is named after its directory, and many directories are called `docker`. One
//! application could then replace another and get its data. Services and volumes are therefore labelled with the origin
//! of their first deployment, and only an explicitly named project may be deployed from elsewhere.

use std::collections::BTreeMap;

use swarm_compose::Project;
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::config_directory::host_names;
use crate::failure::{Failure, Result};

/// Returns the stack's origin (`HOST:FILE` of its first deployment). Fails if another project has the name.
pub async fn check_origin(
    client: &Client,
    project: &Project,
    volumes: &BTreeMap<String, v1::Volume>,
) -> Result<String> {
    let services = client.list_services().await?;
    let service_labels = services.iter().filter_map(|service| Some(&service.spec.as_ref()?.labels));
    // Skip volumes backed by host paths: another project would mount its own directory, not get their data.
    let mut labels = service_labels
        .chain(volumes.values().filter(|it| it.directory.is_none()).map(|volume| &volume.labels));
    let origin = labels.find_map(|labels| {
        let is_ours = labels.get(Stack::LABEL) == Some(&project.project_name);
        labels.origin().filter(|_| is_ours)
    });
    let own: Vec<_> = host_names().iter().map(|host| format!("{host}:{}", project.file)).collect();
    let local_origin = origin.filter(|it| own.contains(it)).unwrap_or(&own[0]).clone();
    // A stack that a runner deployed under its host name keeps that origin.
    let in_repository = repository_origin(&project.file, |name| std::env::var(name).ok());
    let local_origin = in_repository.filter(|_| origin != Some(&local_origin)).unwrap_or(local_origin);
    check(&project.project_name, project.has_explicit_name, origin, local_origin)
}

/// Returns `REPOSITORY:FILE` in a job of GitHub Actions or GitLab, where the host and the directory change between runs.
fn repository_origin(file: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let providers = [("GITHUB_REPOSITORY", "GITHUB_WORKSPACE"), ("CI_PROJECT_PATH", "CI_PROJECT_DIR")];
    providers.into_iter().find_map(|(repository, checkout)| {
        let file = std::path::Path::new(file).strip_prefix(variable(checkout)?).ok()?;
        Some(format!("{}:{}", variable(repository)?, file.display()))
    })
}

fn check(name: &str, is_named: bool, origin: Option<&String>, local_origin: String) -> Result<String> {
    match origin {
        Some(origin) if *origin != local_origin && !is_named => {
            let cause = format!(
                "the stack was deployed from {origin}, not from {local_origin}; both projects get the same \
                 default name from their directories"
            );
            let next = format!(
                "for a different application, choose another name: swarmctl up -p NAME; for the \
                 same application, add `name: {name}` at the top of the Compose file"
            );
            Err(Failure::failed(format!(
                "stack {name} or its remaining volumes belong to another Compose project"
            ))
            .cause(cause)
            .hint(next))
        }
        origin => Ok(origin.cloned().unwrap_or(local_origin)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ci_job_is_identified_by_its_repository() {
        let gitlab = |name: &str| match name {
            "CI_PROJECT_PATH" => Some("acme/shop".to_owned()),
            "CI_PROJECT_DIR" => Some("/builds/7/shop".to_owned()),
            _ => None,
        };
        let origin = repository_origin("/builds/7/shop/docker/compose.yaml", gitlab);
        assert_eq!(origin.as_deref(), Some("acme/shop:docker/compose.yaml"));
        assert_eq!(repository_origin("/srv/compose.yaml", gitlab), None);
        assert_eq!(repository_origin("/srv/compose.yaml", |_| None), None);
    }

    #[test]
    fn projects_in_directories_with_the_same_name_are_not_merged() {
        let origin = "a:/srv/docker/compose.yaml".to_owned();
        let check = |is_named, origin: Option<&String>, local_origin: &str| {
            check("docker", is_named, origin, local_origin.to_owned()).map_err(|failure| failure.to_string())
        };
        assert_eq!(check(false, None, "b:/docker/compose.yaml"), Ok("b:/docker/compose.yaml".to_owned()));
        assert_eq!(check(false, Some(&origin), &origin), Ok(origin.clone()));
        assert_eq!(check(true, Some(&origin), "b:/docker/compose.yaml"), Ok(origin.clone()));
        let refused = check(false, Some(&origin), "a:/srv/docker/other.yaml").expect_err("it is another one");
        assert!(refused.contains("add `name: docker`"), "{refused}");
    }
}
