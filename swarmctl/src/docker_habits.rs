//! What to type instead of Docker's commands and arguments that are others here.

/// What somebody looks for who types a command of Docker's that is another one here.
pub fn of_docker(command: &str) -> Option<&'static str> {
    Some(match command {
        "load" | "rmi" => "swarmctl image load or rm",
        "push" | "save" | "tag" | "history" => "swarmctl image push, save, tag or history",
        "info" | "swarm" => "swarmctl cluster --help",
        "create" | "rm" | "scale" | "update" => "swarmctl service --help",
        "deploy" => "swarmctl stack deploy -c compose.yaml NAME",
        _ => return None,
    })
}

/// What is different about an argument of Docker's, and what to type instead.
pub fn argument_of_docker(argument: &str) -> Option<(&'static str, &'static str)> {
    Some(match argument {
        "--with-registry-auth" => (
            "is not needed: nodes pull as the cluster is logged in",
            "swarmctl registry login REGISTRY, once; then the same command without it",
        ),
        "--log-driver" | "--log-opt" => (
            "is not there: each node keeps the newest 30 MiB that a task wrote",
            "the same command without it; swarmctl service logs -f SERVICE reads them from all nodes",
        ),
        "--watch" => (
            "is for single services: it builds and deploys at every save",
            "swarmctl image build --deploy SERVICE --watch DIRECTORY",
        ),
        "--abort-on-container-exit" | "--exit-code-from" => (
            "is not there: what runs on a cluster does not end with a command",
            "swarmctl run IMAGE COMMAND, which passes its exit code on",
        ),
        "--no-deps" => {
            ("is not there: services that did not change are left alone", "the same command without it")
        }
        "--push" => (
            "is not there: what is built is in the cluster's store, and needs no registry to run",
            "the same command without it; then swarmctl image push NAME",
        ),
        "--cache-from" | "--cache-to" => {
            ("is not there: the node that builds keeps the steps", "the same command without it")
        }
        "--iidfile" => ("is not there", "swarmctl image build -q … > FILE"),
        "--rmi" => ("is not there: images are the cluster's", "swarmctl image prune"),
        _ => return None,
    })
}
