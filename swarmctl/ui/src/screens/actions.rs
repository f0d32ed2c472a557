//! Turns a submitted form into a `swarmctl` command, and asks whether to run it. Form fields are untrusted.

use maud::html;

use super::Screen;
use super::search::command_offer;
use crate::applications::Application;
use crate::parts::{RenderContext, command_line, headline};
use crate::run_command::CommandRunner;
use crate::view::{Action, View, object_url};

pub fn action_screen(ctx: &RenderContext<'_>, runner: &CommandRunner, action: Action, name: &str) -> Screen {
    let url = object_url(action.object_kind(), name).unwrap_or_default();
    let line = action_command(ctx.view, action, name);
    let stack = Application::of_stack(ctx.overview, name, None);
    let main = html! {
        @match &line {
            Ok(line) => (command_offer(ctx, runner, line, &effect(action, &stack))),
            Err(reason) => (headline(None, "The form is incomplete or invalid", &html! { (reason) })),
        }
        p { a href=(url) { "Back to " (name) } }
    };
    Screen::titled(ctx, vec![(name.to_owned(), url)], line.unwrap_or_default(), main)
}

/// Describes the effect of an action whose command does not show it.
fn effect(action: Action, stack: &Application<'_>) -> String {
    match action {
        Action::StopStack => {
            "All services of the stack stop until you start them. Volumes keep their data.".to_owned()
        }
        Action::StartStack => {
            let idle = stack.services.iter().filter(|it| it.running == 0);
            let names: Vec<&str> = idle.map(|it| it.name.as_str()).collect();
            format!(
                "Stopped and exited services start, including migrations. Not running now: {}.",
                names.join(", ")
            )
        }
        Action::RollBackStack => {
            "All later deployments and changes of scale are undone. The data in volumes is not rolled back."
                .to_owned()
        }
        Action::Scale | Action::RollBackService | Action::BackUp | Action::ListBackups => String::new(),
    }
}

fn action_command(view: &View, action: Action, name: &str) -> Result<String, String> {
    let number = |field: &str| {
        let text = view.field(field);
        text.trim().parse::<u64>().map_err(|_| format!("{text:?} is not a whole number of 0 or more."))
    };
    let rollback = |command: &str| match number("to")? {
        0 => Err("Revision numbers start at 1.".to_owned()),
        revision => Ok(command_line(command, &[("--to", revision.to_string())], name)),
    };
    let with_destination = |command: &str, flag: &'static str| {
        let flags = [
            (flag, "to"),
            ("--endpoint", "endpoint"),
            ("--region", "region"),
            ("--secret", "secret"),
            ("--node", "node"),
        ];
        let options = flags.map(|(flag, field)| (flag, view.field(field).trim().to_owned()));
        if options[0].1.is_empty() {
            return Err(
                "Enter a destination: a directory on the volume's node, or s3://BUCKET/PREFIX.".to_owned()
            );
        }
        Ok(command_line(command, &options, name))
    };
    match action {
        Action::Scale => Ok(command_line("service scale", &[], &format!("{name}={}", number("replicas")?))),
        Action::RollBackService => rollback("service rollback"),
        Action::RollBackStack => rollback("stack rollback"),
        Action::StopStack => Ok(command_line("compose", &[("-p", name.to_owned())], "stop")),
        Action::StartStack => {
            Ok(command_line("compose", &[("-p", name.to_owned())], "start") + " --refuse-mixed-data")
        }
        Action::BackUp => with_destination("volume backup", "--to"),
        Action::ListBackups => with_destination("volume backups", "--from"),
    }
}
