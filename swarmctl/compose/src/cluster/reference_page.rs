//! Generates `docs/reference/compose.md`, which lists how each key of the Compose specification is handled.

use std::fmt::Write;

use swarm_model::route_options::OPTIONS;

use super::key_support::{KeyHandling, KeyRule};
use super::{build, service, shared_objects};
use crate::keys::{BUILD, CONFIG, NETWORK, SECRET, SERVICE, VOLUME};
use crate::route_syntax::mapping::example_value;
use crate::value_kind::Kind;

const PAGE_HEADER: &str = "\
# Compose files

This page lists how `swarmctl up` handles each Compose key. [Deploying Compose files](../guides/deploy/stacks.md) explains the differences
from Docker Compose, including [local files](project-files.md#local-files-and-directories),
[services with one replica](../guides/deploy/stacks.md#services-with-one-replica) and [rollbacks](../guides/deploy/stacks.md#failures-and-rollback).

| Support | Meaning |
| --- | --- |
| supported | The key works, within any limits given under Details. |
| approximated | The key has a different effect or is ignored. `swarmctl stack plan` prints a [note](deployment-rules.md#notes). |
| rejected | The key causes an error that gives the line number and a fix. |

A row also covers nested keys that have no row of their own. `*` means every entry of a list or mapping.

Extension keys (`x-…`) are ignored, except for `x-swarm`. Under a volume and at the top level, it holds a
[backup schedule](../guides/operate/stack-backups.md) and [`warm_copies`](../concepts/volumes.md#warm-copies), whose
`max_lag` is set at the top level. Under a service, it holds options that Compose has no key for:

```yaml
x-swarm:
  # Cron schedule of a job (deploy.mode: replicated-job or global-job), in UTC.
  schedule: \"0 3 * * *\"
  # Long form. overlap (skip or queue) applies if the previous run has not finished.
  schedule: {cron: \"0 3 * * *\", time_zone: Europe/Berlin, overlap: skip}
  # Options for published ports, by container port and protocol. Same as `--publish …,traffic=…,proxy-protocol=…`.
  ports:
    80/tcp: {traffic: local-only, proxy_protocol: v2}
  # HTTP routes. By default, every node serves them on ports 80 and 443. A later entry replaces one with the same host and path.
  routes:
    - host: shop.example.com
      path: /api       # a prefix of whole segments; default: /
      port: 8080       # the container's port; optional if `expose` and `ports` name exactly one TCP port
      hsts: true       # see the table x-swarm.routes for all options
    # Short form. Same as `--route`.
    - admin.example.com:8081,tls=off
  # When a new task counts as running. Same as `--ready-timeout` and `--ready-ports`. See services.md.
  readiness:
    timeout: 2m  # the time that a deployment gives a new task to become ready; default: 10m
    ports: false # do not wait for listeners on the route ports and the predecessor's ports; default: true
    requests: false # let an update succeed although its tasks fail most requests, like `--ready-requests`; default: true
  # Replace a task that stays ejected for this long; `true` means 3m. Same as `--replace-outliers`. See load-balancing.md.
  replace_outliers: 3m
  # Change the replica count with the load. Without `deploy.replicas`, the count starts at min. Same as `--autoscale`.
  autoscale:
    min: 2               # default: 1; to scale to zero, use `sleep`
    max: 10              # required
    cpu: 0.5             # the target CPUs per task; 0 (default) for no CPU target
    concurrency: 50      # the target requests in flight per task, which needs a route; 0 (default) for no such target
    scale_down_after: 5m # how long the load must be low before replicas are removed; default: 5m
  # Send a growing share of the clients to a new version first. Needs a route and two replicas. Same as `--canary`.
  canary:
    steps: [5, 25, 50] # ascending percentages; default: [5, 25, 50]
    interval: 1m       # the shortest duration of a step; default: 1m
    promote: auto      # auto (default), or manual to wait for `swarmctl service promote` after the last step
  # Stop the tasks while there are no requests. Needs a route. Short form: `sleep: 15m`, same as `--sleep-after`. See sleep.md.
  sleep:
    after: 15m        # the idle period, from 1s to 720h; required
    whole_stack: true # all services of the stack sleep with this one; default: false, only its dependencies
  # Send all connections from one client address to the same task.
  session_affinity: client-ip
  # Report a failing health check instead of replacing the task.
  keep_unhealthy: true
  # Restart an exited container instead of replacing the task.
  restart_in_place: true
  # What to do if the task's node goes down: replace, wait, fence or warm. See volumes.md.
  on_node_loss: wait
  # Access through a mount of /var/run/docker.sock: restricted, read-only, deployer, admin or host. See docker-api.md.
  docker_api: read-only
  # The containers that the task sees through that socket: cluster (default), or node for those of its own node.
  docker_api_scope: node
```

This page is generated from `swarmctl/compose/src/cluster` by `RENEW=1 cargo test -p swarm-compose reference`.
";

pub fn reference_page() -> String {
    let mut page = PAGE_HEADER.to_owned();
    write_table(&mut page, "services", &SERVICE, service::KEY_RULES);
    write_table(&mut page, "services.*.build", &BUILD, build::KEY_RULES);
    write_table(&mut page, "networks", &NETWORK, shared_objects::NETWORK_RULES);
    write_table(&mut page, "volumes", &VOLUME, shared_objects::VOLUME_RULES);
    write_table(&mut page, "secrets", &SECRET, shared_objects::FILE_RULES);
    write_table(&mut page, "configs", &CONFIG, shared_objects::FILE_RULES);
    write_route_table(&mut page);
    page
}

fn write_route_table(page: &mut String) {
    page.push_str(
        "\n## x-swarm.routes\n\n\
         `a.b` means `a: {b: …}`. The first `b` of each `a` has the short form `a: …`, and a list may be one string.\n\
         In `--route`, repeat an option for each value, and put an option that contains a comma in double quotes.\n\n\
         | Key | Example | `--route` option | Details |\n| --- | --- | --- | --- |\n",
    );
    for option in OPTIONS {
        let value = if option.example == "true" { String::new() } else { format!("={}", option.example) };
        let (key, example) = (option.key, example_value(option));
        let _ = writeln!(page, "| `{key}` | `{example}` | `{}{value}` | {} |", option.name, option.help);
    }
}

fn write_table<T>(page: &mut String, title: &str, kind: &Kind, rules: &[KeyRule<T>]) {
    let _ = write!(page, "\n## {title}\n\n| Key | Support | Details |\n| --- | --- | --- |\n");
    let mut rows: Vec<_> = rules.iter().filter(|rule| kind.has_path(rule.path)).collect();
    rows.sort_by_key(|rule| rule.path);
    for KeyRule { path, handling, details } in rows {
        let path = path.replace("#local", "source (relative path)");
        let (support, description) = match handling {
            KeyHandling::Supported(_) => ("supported", String::new()),
            KeyHandling::OnlyValues(values, _) => {
                ("supported", format!("allowed values: {}", values.join(", ")))
            }
            KeyHandling::Approximated(description, _) => ("approximated", (*description).to_owned()),
            KeyHandling::Rejected(reason, alternative) => ("rejected", format!("{reason}; {alternative}")),
        };
        let separator = if description.is_empty() || details.is_empty() { "" } else { "; " };
        let _ = writeln!(page, "| `{path}` | {support} | {description}{separator}{details} |");
    }
}

impl Kind {
    /// Whether the schema has a key at this path. A `*` matches the entries of a list or mapping.
    fn has_path(&self, path: &str) -> bool {
        let (first, rest) = path.split_once('.').map_or((path, None), |(first, rest)| (first, Some(rest)));
        let below = match self.base_kind() {
            Self::Object(keys) | Self::DriverConfig(keys) if first != "*" => {
                keys.iter().find(|key| key.name == first).map(|key| &key.kind)
            }
            Self::Object(keys) if first == "*" => keys.first().map(|key| &key.kind),
            Self::List(kind, _) | Self::Table(kind) if first == "*" => Some(*kind),
            _ => None,
        };
        below.is_some_and(|below| rest.is_none_or(|rest| below.has_path(rest)))
    }

    /// Returns the underlying kind, without wrappers such as optional or short syntax.
    fn base_kind(&self) -> &Self {
        match self {
            Self::Optional(kind) | Self::Unmerged(kind) | Self::ShortSyntax(_, kind) => kind.base_kind(),
            kind => kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the schema keys that have no rule and would be silently ignored.
    fn collect_uncovered<T>(kind: &Kind, rules: &[KeyRule<T>], path: &str, found: &mut Vec<String>) {
        let Kind::Object(keys) = kind.base_kind() else {
            found.push(path.to_owned());
            return;
        };
        for key in keys.iter().filter(|key| !key.name.starts_with('#')) {
            let path = if path.is_empty() { key.name.to_owned() } else { format!("{path}.{}", key.name) };
            let is_above = |rule: &KeyRule<T>| {
                rule.path == path
                    || path.strip_suffix(key.name).is_some_and(|above| rule.path == format!("{above}*"))
            };
            if rules.iter().any(is_above) {
                continue;
            }
            collect_uncovered(&key.kind, rules, &path, found);
        }
    }

    fn assert_covered<T>(kind: &Kind, rules: &[KeyRule<T>]) {
        let mut found = Vec::new();
        collect_uncovered(kind, rules, "", &mut found);
        // A list is covered if its entries have rules.
        found.retain(|path| !rules.iter().any(|rule| rule.path.starts_with(&format!("{path}.*"))));
        assert!(found.is_empty(), "nothing is said of {found:?}");
    }

    #[test]
    fn every_key_has_a_rule_and_every_rule_has_a_key() {
        assert_covered(&SERVICE, service::KEY_RULES);
        assert_covered(&BUILD, build::KEY_RULES);
        assert_covered(&NETWORK, shared_objects::NETWORK_RULES);
        assert_covered(&VOLUME, shared_objects::VOLUME_RULES);
        assert_covered(&SECRET, shared_objects::FILE_RULES);
        assert_covered(&CONFIG, shared_objects::FILE_RULES);
        let unknown_keys: Vec<_> =
            service::KEY_RULES.iter().map(|rule| rule.path).filter(|path| !SERVICE.has_path(path)).collect();
        assert!(unknown_keys.is_empty(), "{unknown_keys:?}");
    }

    #[test]
    fn the_reference_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/compose.md");
        if std::env::var_os("RENEW").is_some() {
            std::fs::write(path, reference_page()).unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            written == reference_page(),
            "docs/reference/compose.md is older than the code: RENEW=1 cargo test -p swarm-compose reference"
        );
    }
}
