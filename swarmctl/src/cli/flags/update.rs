//! Applies the flags of `service update` to an existing spec.

use clap::Args;
use swarm_proto::v1;

use super::table::TableFlags;
use super::task::TaskFlags;
use crate::cli::parse;

#[derive(Debug, Args)]
pub struct UpdateFlags {
    /// New image
    #[arg(long)]
    image: Option<String>,
    /// New command arguments
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true, value_parser = parse::split_words)]
    args: Option<Box<[String]>>,
    /// Replace all tasks even if nothing changed
    #[arg(long)]
    force: bool,
    /// Roll back to the previous revision
    #[arg(long)]
    pub rollback: bool,
    #[command(flatten)]
    pub options: TableFlags<true>,
    #[command(flatten)]
    pub task: TaskFlags,
}

impl UpdateFlags {
    pub fn apply(&self, spec: &mut v1::ServiceSpec) {
        self.task.apply(spec);
        self.options.apply(spec);
        let task = spec.task.get_or_insert_default();
        task.force_update += u64::from(self.force);
        let container = task.container.get_or_insert_default();
        if let Some(image) = &self.image {
            let no_resolve = self.task.no_resolve_image;
            container.image = Some(v1::ImageRef { name: image.clone(), no_resolve, ..Default::default() });
        }
        if let Some(args) = &self.args {
            container.args = args.to_vec();
        }
    }

    pub fn would_change(&self, spec: &v1::ServiceSpec) -> bool {
        let mut changed = spec.clone();
        self.apply(&mut changed);
        changed != *spec
    }

    /// Returns a message for each `--NAME-rm` flag that matches nothing.
    pub fn unmatched_removals(&self, spec: &v1::ServiceSpec) -> Vec<String> {
        self.options.unmatched_removals(spec)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        flags: UpdateFlags,
    }

    fn updated(arguments: &[&str]) -> v1::ServiceSpec {
        let mut spec = v1::ServiceSpec {
            ports: crate::cli::parse::ports("8080:80").expect("a port"),
            task: Some(v1::TaskSpec {
                container: Some(v1::ContainerSpec {
                    env: vec!["A=1".into(), "B=2".into()],
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        Command::parse_from(std::iter::once(&"x").chain(arguments)).flags.apply(&mut spec);
        spec
    }

    #[test]
    fn a_second_published_port_keeps_the_first() {
        let spec = updated(&["--publish-add", "8081:80", "--publish-add", "8080:80"]);
        assert_eq!(spec.ports.iter().map(|port| port.published).collect::<Vec<_>>(), [8080, 8081]);
    }

    #[test]
    fn removals_that_match_nothing_are_reported() {
        let spec = updated(&[]);
        let line =
            ["x", "--publish-rm", "8080", "--publish-rm", "80", "--env-rm", "A", "--constraint-rm", "a=b"];
        let messages = Command::parse_from(line).flags.unmatched_removals(&spec);
        assert_eq!(messages.len(), 2, "{messages:?}");
        assert!(
            messages[0].starts_with("--publish-rm 8080") && messages[1].starts_with("--constraint-rm a=b"),
            "{messages:?}"
        );
    }

    #[test]
    fn lists_are_edited_by_key_and_the_rest_stays() {
        let spec =
            updated(&["--env-add", "A=3", "--env-rm", "B", "--publish-rm", "80", "--publish-add", "9090:90"]);
        assert_eq!(spec.task.expect("a task").container.expect("a container").env, ["A=3"]);
        assert_eq!(spec.ports.iter().map(|port| port.published).collect::<Vec<_>>(), [9090]);
        let untouched = updated(&[]);
        assert_eq!(untouched.ports.len(), 1);
        assert_eq!(updated(&["--force"]).task.map(|task| task.force_update), Some(1));
    }
}
