//! Injects a sample of the faults into real processes under load. `tools/test --all chaos` injects every kind.

use swarm_tests::chaos::{Fault, Options, run};

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_killed_leader_a_power_loss_and_an_outage_are_survived() {
    let faults = vec![Fault::KillLeader, Fault::CrashHost, Fault::KillWorkerProcesses];
    assert!(faults.iter().any(|fault| fault.is_outage()));
    let options = Options { rounds: 1, seed: 1, faults, pairs: None, pair_faults: Vec::new(), logs: None };
    let summary = run(&options, |line| println!("{line}")).unwrap_or_else(|error| panic!("{error:?}"));
    assert_eq!(usize::try_from(summary.faults), Ok(options.faults.len()));
    assert!(summary.writes > 100 && summary.requests > 100, "{summary:?}");
}
