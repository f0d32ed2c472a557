//! The plans and records of adoptions.

enums! {
    AdoptionPhase: "phase" {
        Copying, StoppingDocker, Deploying, AwaitingTasks, Adopted, CopyingBack, StoppingTasks, ResumingTasks,
        StartingDocker, CheckingDocker, Cleaning, Returned, Replacing, RestoringReplaced
    };
}

messages! {
    Adoption {
        plan, phase, request, since, failure, obstacle, copies_back, stopped_services, has_docker_failed;
        from_wire { replaced: None }
    }
    AdoptionPlan { engines, running, timeout as timeout_micros }
    AdoptedEngine { node, containers, services, volumes, writers, task_paths, task_ports }
    AdoptedContainer { name, restart_policy, max_retries, was_running, was_failing, depth, is_awaited }
    AdoptedService { name, was_running, data_node, anonymous_volumes }
}
