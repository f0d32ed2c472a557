//! Builds a new spec from the flags of `service create` and `run`.

use clap::Args;
use swarm_proto::v1;

use super::mode::Mode;
use super::table::{TableFlags, upsert_variable};
use super::task::TaskFlags;
use crate::cli::parse;

#[derive(Debug, Args)]
pub struct CreateFlags {
    /// Service name [default: derived from the image name]
    #[arg(long)]
    pub name: Option<String>,
    /// Service mode
    #[arg(long, value_enum, default_value = "replicated")]
    mode: Mode,
    /// Publish a port even if a program on a node uses it; on that node, the program keeps the port
    #[arg(long)]
    force: bool,
    /// Read environment variables from a file
    #[arg(long, value_parser = parse::env_file, value_name = "FILE")]
    env_file: Vec<Vec<String>>,
    #[command(flatten)]
    pub options: TableFlags<false>,
    #[command(flatten)]
    pub task: TaskFlags,
    /// Image as NAME[:TAG|@DIGEST], followed by the command to run instead of the image's CMD
    #[arg(required = true, num_args = 1.., trailing_var_arg = true, value_names = ["IMAGE", "COMMAND"])]
    image_and_command: Vec<String>,
}

impl CreateFlags {
    pub fn image(&self) -> &str {
        self.image_and_command.first().map_or("", String::as_str)
    }

    /// Checks that no flags contradict each other.
    pub fn check(&self) -> Result<(), String> {
        let mode = self.mode;
        match (mode, self.task.replicas, self.task.max_concurrent) {
            (Mode::Global | Mode::GlobalJob, Some(_), _) => Err(format!(
                "--replicas cannot be used with --mode {}, which runs one task per eligible node",
                mode.name()
            )),
            (Mode::Replicated | Mode::Global | Mode::GlobalJob, _, Some(_)) => {
                Err("--max-concurrent requires --mode replicated-job".to_owned())
            }
            _ => Ok(()),
        }
    }

    pub fn spec(&self) -> v1::ServiceSpec {
        let image = v1::ImageRef {
            name: self.image().to_owned(),
            no_resolve: self.task.no_resolve_image,
            ..Default::default()
        };
        let mut container = v1::ContainerSpec {
            image: Some(image),
            args: self.image_and_command.iter().skip(1).cloned().collect(),
            ..Default::default()
        };
        for variable in self.env_file.iter().flatten() {
            upsert_variable(&mut container.env, variable.clone());
        }
        let force_update = self.force.into();
        let task = v1::TaskSpec { container: Some(container), force_update, ..Default::default() };
        let name = self.name.clone().unwrap_or_default();
        let mode = Some(self.mode.to_proto());
        let mut spec = v1::ServiceSpec { name, mode, task: Some(task), ..Default::default() };
        self.task.apply(&mut spec);
        self.options.apply(&mut spec);
        spec
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::{Cli, Command, ServiceCommand};

    #[test]
    fn arguments_after_the_image_are_the_container_command() {
        let line = "swarmctl service create --name web alpine ls -d --name x -H unix:///x -e A=1";
        let cli = Cli::parse_from(line.split(' '));
        let Command::Service(command) = cli.command else { panic!("another command") };
        let ServiceCommand::Create { flags, wait, .. } = *command else { panic!("another command") };
        let container = flags.spec().task.and_then(|task| task.container).unwrap_or_default();
        assert_eq!((flags.image(), flags.name.as_deref()), ("alpine", Some("web")));
        assert_eq!(container.args.join(" "), "ls -d --name x -H unix:///x -e A=1");
        assert!(cli.host.is_none() && !wait.detach && container.env.is_empty());
    }

    #[test]
    fn an_unknown_flag_before_the_image_is_rejected() {
        assert!(Cli::try_parse_from(["swarmctl", "run", "--nmae", "web", "alpine"]).is_err());
    }
}
