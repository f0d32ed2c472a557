//! Checks that a seed determines its run, so that any failure can be replayed. `cargo sim` runs the large seed ranges.

use swarm_sim::run;

#[test]
fn the_same_seed_produces_the_same_run() {
    let (first, second) = (run(3, None, false), run(3, None, false));
    assert_eq!((first.digest, first.event_count), (second.digest, second.event_count));
    assert_ne!(first.digest, run(4, None, false).digest);
}

#[test]
fn a_move_that_a_remembered_memory_peak_delayed_is_no_harm_of_a_drill() {
    assert_eq!(run(440_915_892, None, false).violation.map(|it| it.text), None);
}
