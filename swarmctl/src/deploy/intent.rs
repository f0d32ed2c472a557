//! Turns the flags of `up` into what the managers are to do with the existing tasks.

use swarm_compose::cluster::{Stack, StackService};
use swarm_proto::v1;
use swarm_proto::v1::task_intent::{CountDefaults, Exited};

use crate::cli::StackSpecArgs;

/// `named` are the services on the command line. The `remounted` ones always need new tasks.
pub fn task_intent(
    stack: &Stack,
    args: &StackSpecArgs,
    named: &[String],
    remounted: &[String],
) -> v1::TaskIntent {
    let select = |is_selected: &dyn Fn(&String, &StackService) -> bool| {
        let members = stack
            .services
            .iter()
            .filter(|(name, it)| is_selected(it.pre_start_of.as_ref().unwrap_or(name), it));
        members.map(|(_, member)| member.spec.name.clone()).collect()
    };
    let is_recreated = |name: &String, member: &StackService| {
        // A scheduled job is selected only by its name, because a forced update runs it immediately.
        let is_unscheduled = member.spec.schedule.is_none();
        let is_forced = match named {
            [] => args.force_recreate && is_unscheduled,
            _ if named.contains(name) => args.force_recreate,
            _ => args.up.recreates_dependencies && is_unscheduled,
        };
        is_forced || remounted.contains(name)
    };
    let defaults = stack.tasks_at_other_count.iter().map(|(name, task)| {
        (
            name.clone(),
            CountDefaults {
                restart: Some((&task.restart).into()),
                keep_unhealthy: task.container.keep_unhealthy,
            },
        )
    });
    v1::TaskIntent {
        recreate: select(&is_recreated),
        renew_anonymous_volumes: select(&|name, _| {
            args.up.renews_anonymous_volumes && (named.is_empty() || named.contains(name))
        }),
        no_recreate: args.up.no_recreate,
        no_start: args.up.no_start,
        allows_second_writer: args.allow_second_writer,
        replaces_docker: args.up.adopted.is_some(),
        exited: exited_policy(args).into(),
        other_count_defaults: defaults.collect(),
    }
}

pub fn exited_policy(args: &StackSpecArgs) -> Exited {
    if args.project.mode.starts_containers || args.up.no_start { Exited::Start } else { Exited::Rerun }
}
