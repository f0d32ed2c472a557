//! The first screen: applications, problems and nodes. A cluster without services gets a getting-started checklist.

use maud::{Html, html};
use swarm_proto::v1;

use super::Screen;
use crate::applications::ApplicationDetails;
use crate::parts::{
    LiveElements, RenderContext, SeenProblems, StatusMark, application_list, copyable_command, headline,
    latest_changes, node_grid, node_rows, notice_list, operations_in_progress, problem_list,
    runnable_command, usage_summary,
};
use crate::text::pluralize;

/// Clusters with more nodes are drawn as a grid instead of rows.
pub const MAX_NODE_ROWS: usize = 40;

/// The getting-started checklist. A browser tab keeps it until reloaded, and checks off completed steps.
pub struct GettingStarted {
    /// The command that joins another server, or `None` if it is not available to this operator.
    pub join_command: Option<String>,
}

pub fn overview_screen(
    ctx: &RenderContext<'_>,
    live: &mut LiveElements,
    seen: &SeenProblems,
    details: &ApplicationDetails,
    checklist: Option<&GettingStarted>,
) -> Screen {
    let overview = ctx.overview;
    let status_mark = StatusMark::from_problems(&overview.problems);
    let number = overview.problems.len();
    let main = html! {
        @if let Some(checklist) = checklist { (render_checklist(ctx, live, checklist)) }
        @else {
            (live.register(headline(Some(status_mark), &overview.verdict, &html! { (overview.detail) })))
        }
        (problem_list(ctx, live, seen, |_| true))
        (application_list(ctx, live, details))
        div.split {
            div.column.stacked { (live.register(node_list(ctx))) (notice_list(ctx, live)) }
            div.column { (operations_in_progress(ctx, live, |_| true)) (latest_changes(ctx, live, |_| true)) }
        }
    };
    let name = if number > 0 { number.to_string() } else { String::new() };
    let (breadcrumbs, search_text) = (Vec::new(), String::new());
    Screen { name, status_mark, breadcrumbs, command: "swarmctl status".to_owned(), search_text, main }
}

fn node_list(ctx: &RenderContext<'_>) -> Html {
    html! {
        section #nodes {
            h2 { a href="/nodes" { "Nodes" } }
            @if ctx.overview.nodes.len() > MAX_NODE_ROWS { div.fleet { (node_grid(ctx)) } }
            @else { (usage_summary(ctx)) (node_rows(ctx, &ctx.overview.nodes)) }
        }
    }
}

fn render_checklist(ctx: &RenderContext<'_>, live: &mut LiveElements, checklist: &GettingStarted) -> Html {
    let overview = ctx.overview;
    let runs = || overview.services.iter().filter(|it| it.running > 0 && it.running == it.desired);
    let answers = runs().find(|it| !it.answers_on.is_empty());
    let text = if !overview.services.is_empty() {
        "Your cluster is running and has services"
    } else {
        "Your cluster is running, but has no services yet"
    };
    let hint = html! { "Each step below is checked off automatically when you complete it." };
    html! {
        (live.register(headline(Some(StatusMark::from_problems(&overview.problems)), text, &hint)))
        (live.register(html! {
            ol.steps #steps {
                li.done[overview.nodes.len() > 1] { (add_servers_step(ctx, checklist)) }
                li.done[runs().next().is_some()] {
                    h2 { "Start a service" }
                    p { "Try three replicas of a web server with the command below, or deploy a \
                         Compose file: " code { "swarmctl up" } }
                    (runnable_command(ctx, "", "swarmctl service create --name hello --replicas 3 -p 8080:80 nginx"))
                }
                li.done[answers.is_some()] {
                    h2 { "Open the service" }
                    @match answers {
                        Some(it) => p { (it.name) " is published on " (it.answers_on) },
                        None => p.soft { "Once the hello service is running, it is reachable on port 8080 of \
                             every server" }
                    }
                }
            }
        }))
    }
}

fn add_servers_step(ctx: &RenderContext<'_>, checklist: &GettingStarted) -> Html {
    let hostnames: Vec<&str> =
        ctx.overview.nodes.iter().map(|node: &v1::NodeSummary| node.hostname.as_str()).collect();
    html! {
        h2 { "Add servers" }
        p {
            @if let [one] = hostnames[..] { "One server is in the cluster: " (one) ". " } @else { (pluralize(hostnames.len(), "server")) " are in the cluster. " }
            "Run the join command on each server that you want to add."
        }
        @match &checklist.join_command {
            Some(join) => (copyable_command("", join)),
            None => (copyable_command("an admin can print the join command with", "swarmctl cluster join-token worker"))
        }
        p.soft {
            "A cluster with three managers tolerates the failure of one. "
            a href="/find?q=swarmctl+cluster+join-token+manager" { "Add a manager" }
        }
    }
}
