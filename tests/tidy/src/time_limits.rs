//! Rejects assertions with an upper bound on elapsed time, because they fail on a busy machine.
//!
//! The check reads source text. It does not find a duration that is stored in a variable before it is compared.

/// Benchmarks run on an idle machine, and the chaos tests check a documented time limit.
const EXEMPT: &[&str] = &["tests/bench", "tests/src/chaos"];

/// The line numbers of assertions that contain `elapsed() <`, with or without a conversion such as `as_secs()`.
fn upper_bounds(source: &str) -> Vec<usize> {
    let is_upper_bound = |rest: &str| {
        let converted = rest.strip_prefix(".as_").and_then(|rest| rest.split_once("()"));
        converted.map_or(rest, |(_, rest)| rest).starts_with('<')
    };
    let assertions = source.match_indices("assert!(").chain(source.match_indices("ensure!("));
    let found = assertions.filter(|(start, _)| {
        let statement = source[*start..].chars().take_while(|character| *character != ';');
        let statement: String = statement.filter(|character| !character.is_whitespace()).collect();
        statement.split(".elapsed()").skip(1).any(is_upper_bound)
    });
    found.map(|(start, _)| source[..start].matches('\n').count() + 1).collect()
}

#[test]
fn no_assertion_has_an_upper_bound_on_elapsed_time() {
    let mut found = Vec::new();
    for (path, source) in crate::rust_files() {
        if !EXEMPT.iter().any(|exempt| path.starts_with(exempt)) {
            found.extend(upper_bounds(&source).iter().map(|line| format!("{}:{line}", path.display())));
        }
    }
    assert!(
        found.is_empty(),
        "assertions with an upper bound on elapsed time:\n{}\n\
         Assert the cause or the order of events, use a simulated clock, or measure the time in swarm-bench. \
         To bound a wait, use Deadline or wait_until from tests/support.",
        found.join("\n")
    );
}

#[test]
fn only_upper_bounds_in_assertions_are_found() {
    let source = r#"
        assert!(start.elapsed() < LIMIT);
        assert!(
            start.elapsed().as_secs() <= 5,
        );
        assert!(start.elapsed() >= LIMIT, "{:?}", start.elapsed());
        while start.elapsed() < LIMIT {}
    "#;
    assert_eq!(upper_bounds(source), [2, 3]);
}
