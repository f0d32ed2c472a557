//! Proves that the checks detect bugs: for each mutation, finds a run that fails with it and passes without it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::mutation_scripts::{self, INCOMPLETE, Script};
use super::{Mutation, Violation, run};

/// The error explains why the mutation was not caught.
pub type SearchResult = Result<Detection, String>;

#[derive(Debug)]
pub struct Detection {
    /// The seed of the random run that caught the mutation, or `None` for a script.
    pub seed: Option<u64>,
    pub violation: Violation,
}

#[derive(Debug, Clone, Copy)]
pub struct SeedCounts {
    /// One of this many random runs must catch a mutation that has no script.
    pub search: u64,
    /// A script must catch its mutation with each of this many seeds.
    pub script: u64,
}

/// Returns the number of mutations that were caught. Calls `on_result` after each mutation.
pub fn count_caught(
    mutations: &[Mutation],
    seeds: SeedCounts,
    jobs: usize,
    on_result: impl Fn(Mutation, &SearchResult) + Sync,
) -> usize {
    let (next, caught) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let baseline = vec![OnceLock::new(); seeds.search as usize];
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(&mutation) = mutations.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = match mutation_scripts::script_for(mutation) {
                        Some(script) => check_script(mutation, script, seeds.script),
                        None => find_seed(mutation, &baseline, |seed, it| run(seed, it, false).violation),
                    };
                    on_result(mutation, &result);
                    caught.fetch_add(usize::from(result.is_ok()), Ordering::Relaxed);
                }
            });
        }
    });
    caught.into_inner()
}

fn check_script(mutation: Mutation, script: Script, seed_count: u64) -> SearchResult {
    let check = |seed| {
        let failure =
            |text: &str, trace: &[String]| format!("with seed {seed}, {text}\n{}", trace.join("\n"));
        let intact = mutation_scripts::run(script, seed, None);
        if intact.violation.is_some() {
            return Err(failure("the script fails without the bug", &intact.trace));
        }
        let mutated = mutation_scripts::run(script, seed, Some(mutation));
        let violation = mutated.violation.filter(|it| it.check != INCOMPLETE);
        violation.ok_or_else(|| failure("no check fails in the script", &mutated.trace))
    };
    let violation = check(0)?;
    (1..seed_count).try_for_each(|seed| check(seed).map(drop))?;
    Ok(Detection { seed: None, violation })
}

/// Tries each seed of `baseline`, which caches whether the seed passes without any mutation.
fn find_seed(
    mutation: Mutation,
    baseline: &[OnceLock<bool>],
    run: impl Fn(u64, Option<Mutation>) -> Option<Violation>,
) -> SearchResult {
    let detection = (0..).zip(baseline).find_map(|(seed, passes)| {
        let violation = run(seed, Some(mutation))?;
        passes.get_or_init(|| run(seed, None).is_none()).then_some(Detection { seed: Some(seed), violation })
    });
    detection.ok_or_else(|| {
        format!("none of {} seeds catches the bug; add a script to mutation_scripts.rs", baseline.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_counts_only_within_the_limit_and_if_it_passes_without_the_mutation() {
        let run = |seed, mutation: Option<Mutation>| {
            let fails = seed == 2 || mutation.is_some() && seed == 3;
            fails.then(|| Violation { check: "test", text: String::new() })
        };
        let search = |limit| find_seed(Mutation::SkipSync, &vec![OnceLock::new(); limit], run);
        assert_eq!(search(4).unwrap().seed, Some(3));
        assert!(search(3).is_err());
    }

    #[test]
    fn a_script_counts_only_if_a_check_fails_with_the_mutation_alone_and_with_every_seed() {
        fn fail_if(fails: bool) -> Option<()> {
            assert!(!fails, "a simulated panic in a core");
            Some(())
        }
        let catches = |script: Script| check_script(Mutation::SkipSync, script, 2).is_ok();
        assert!(catches(|world| fail_if(world.mutator.mutation().is_some())));
        assert!(!catches(|world| fail_if(world.mutator.mutation().is_some() && world.seed == 0)));
        assert!(!catches(|_| fail_if(true)));
        assert!(!catches(|world| world.mutator.mutation().is_none().then_some(())));
    }
}
