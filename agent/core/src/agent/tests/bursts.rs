//! Network updates while many tasks wait to start.

use super::script::{CONNECTED, ScenarioRunner};

/// Returns an agent on which `a` is starting, 16 tasks wait for it, and a new backend is delayed.
fn with_delayed_backend() -> ScenarioRunner {
    let mut agent = ScenarioRunner::new();
    for line in CONNECTED.lines().filter_map(|line| line.trim().strip_prefix('>')) {
        agent.run(line);
    }
    let tasks: Vec<String> = ('a'..='r').map(|name| format!("{name}=running")).collect();
    agent.run(&format!("delta 1.1 1.2 {}", tasks.join(" ")));
    for name in 'a'..='q' {
        agent.run(&format!("prepared {name}"));
    }
    agent.run("networks 1.1 2");
    agent.run("networks-programmed");
    assert_eq!(agent.run("backends 1.1 1.2 2 3"), [""; 0]);
    agent
}

#[test]
fn new_backends_are_delayed_only_briefly_and_delay_no_other_change() {
    for (event, backends) in [
        ("wait 250", "10.128.4.2 10.128.4.3"),
        ("started a", "10.128.4.2 10.128.4.3"),
        ("prepared r", "10.128.4.2 10.128.4.3"),
        ("backends 1.2 1.3 3", "10.128.4.3"),
        ("networks 1.3 2 3 4", "10.128.4.2 10.128.4.3 10.128.4.4"),
    ] {
        let effects = with_delayed_backend().run(event);
        assert!(effects.contains(&format!("program 1 networks {backends}")), "{event}: {effects:?}");
        assert!(effects.contains(&"write network app".to_owned()), "{event}: {effects:?}");
    }
}
