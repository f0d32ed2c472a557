//! `sim`: runs the simulator. Exits with 0 if all checks passed, and with 1 otherwise.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use mimalloc::MiMalloc;
use swarm_sim::campaign::{self, CampaignReport};
use swarm_sim::hints::{self, SeedHints};
use swarm_sim::mutation_search::{self, SearchResult};
use swarm_sim::{Mutation, RunResult, Violation, run};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs whole clusters in one thread under one seed each, with faults, and checks what must hold.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Replay one seed, and tell what happens
    #[arg(long, conflicts_with_all = ["seeds", "forever", "mutations"])]
    seed: Option<u64>,
    /// Run a range of seeds, as `1..1000`
    #[arg(long, value_parser = parse_range)]
    seeds: Option<std::ops::Range<u64>>,
    /// Run seeds until one fails
    #[arg(long)]
    forever: bool,
    /// Prove that the checkers see: every deliberate bug must make a seed fail
    #[arg(long)]
    mutations: bool,
    /// Write each deliberate bug's catching seed to tests/sim/mutation-seeds.txt; --mutations tries those seeds first
    #[arg(long, requires = "mutations", conflicts_with_all = ["seed", "seeds"])]
    record_seeds: bool,
    /// With one deliberate bug
    #[arg(long, value_parser = parse_mutation)]
    mutation: Option<Mutation>,
    /// Results as JSON, one line each
    #[arg(long, conflicts_with = "mutations")]
    json: bool,
    /// Threads
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    jobs: usize,
    /// Seeds that a deliberate bug may survive
    #[arg(long, default_value_t = 300)]
    most: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A panic in a core is reported as a violation, so the default panic message is suppressed.
    std::panic::set_hook(Box::new(|_| {}));
    let run = |range| campaign::run_seeds(range, arguments.jobs, arguments.mutation, print_progress);
    let tell = |report: &CampaignReport| {
        if arguments.json { print_json_report(report) } else { print_report(report) }
    };
    let passes = match (arguments.seed, arguments.seeds, arguments.mutations, arguments.forever) {
        (Some(seed), ..) => replay(seed, arguments.mutation, arguments.json),
        (None, Some(range), ..) => tell(&run(range)),
        (None, None, true, _) => verify_mutations(arguments.most, arguments.jobs, arguments.record_seeds)
            .unwrap_or_else(|error| {
                eprintln!("error: {error}");
                false
            }),
        (None, None, false, true) => run_until_failure(|range| tell(&run(range))),
        (None, None, false, false) => tell(&run(0..200)),
    };
    if passes { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_progress(runs: u64, elapsed: Duration) {
    eprintln!("{runs} seeds held, {:.1} per second", per_second(runs, elapsed));
}

fn per_second(runs: u64, elapsed: Duration) -> f64 {
    runs as f64 / elapsed.as_secs_f64().max(0.001)
}

fn replay(seed: u64, mutation: Option<Mutation>, json: bool) -> bool {
    let outcome = run(seed, mutation, !json);
    let violated = outcome.violation.as_ref();
    if json {
        let outcome = serde_json::json!({
            "seed": seed,
            "digest": format!("{:016x}", outcome.digest),
            "happenings": outcome.event_count,
            "simulated_s": outcome.simulated_time.as_secs_f64(),
            "violation": violated.map(|it| serde_json::json!({ "check": it.check, "text": it.text })),
        });
        println!("{outcome}");
        return violated.is_none();
    }
    println!(
        "seed {seed}: {} happenings in {:.1} s of the cluster's time, {} log entries, {} answers, digest {:016x}",
        outcome.event_count,
        outcome.simulated_time.as_secs_f64(),
        outcome.log_entries,
        outcome.responses,
        outcome.digest
    );
    match violated {
        Some(violation) => println!("VIOLATED {}: {}", violation.check, violation.text),
        None => println!("everything held"),
    }
    violated.is_none()
}

fn print_report(report: &CampaignReport) -> bool {
    if let Some(failure) = &report.failure {
        print_failure(failure);
    }
    report.missing_commands().iter().for_each(|command| println!("never committed: {command}"));
    println!(
        "{} seeds in {:.1} s, {:.1} per second ({:.1} h of the clusters' time, {} log entries, {} answers): {}",
        report.runs,
        report.elapsed.as_secs_f64(),
        per_second(report.runs, report.elapsed),
        report.simulated_time.as_secs_f64() / 3600.0,
        report.log_entries,
        report.responses,
        if report.has_passed() { "everything held" } else { "VIOLATED" }
    );
    report.has_passed()
}

fn print_json_report(report: &CampaignReport) -> bool {
    let failure = report.failure.as_ref().map(|failure| {
        let violation = failure.violation.as_ref();
        serde_json::json!({
            "seed": failure.seed,
            "check": violation.map(|it| it.check),
            "text": violation.map(|it| &it.text),
            "replay": format!("cargo sim --seed {}", failure.seed),
        })
    });
    let report_json = serde_json::json!({
        "seeds": report.runs,
        "seconds": report.elapsed.as_secs_f64(),
        "seeds_per_s": per_second(report.runs, report.elapsed),
        "simulated_hours": report.simulated_time.as_secs_f64() / 3600.0,
        "log_entries": report.log_entries,
        "answers": report.responses,
        "failure": failure,
        "never_committed": report.missing_commands(),
    });
    println!("{report_json}");
    report.has_passed()
}

fn print_failure(failure: &RunResult) {
    for line in &failure.trace {
        println!("{line}");
    }
    if let Some(violation) = &failure.violation {
        println!("seed {} VIOLATED {}: {}", failure.seed, violation.check, violation.text);
    }
    println!("replay it: cargo sim --seed {}", failure.seed);
}

fn run_until_failure(passes: impl Fn(std::ops::Range<u64>) -> bool) -> bool {
    const SEEDS_PER_ROUND: u64 = 1_000;
    // Derives the first seed from the clock, so that each invocation tries different seeds.
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let mut first = now.as_secs() * 1_000;
    while passes(first..first + SEEDS_PER_ROUND) {
        first += SEEDS_PER_ROUND;
    }
    false
}

fn verify_mutations(max_seed: u64, jobs: usize, record: bool) -> Result<bool, String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(hints::HINTS_FILE);
    let text =
        std::fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let hints: SeedHints = text.parse().map_err(|error| format!("invalid {}: {error}", path.display()))?;
    println!("{:<24} {:>4}  {:<20} WHAT IS WRONG", "DELIBERATE BUG", "SEED", "CAUGHT BY");
    let found = mutation_search::search_all(Mutation::ALL, &hints, max_seed, jobs, print_search_result);
    let detected = found.iter().filter(|result| result.detection.is_some()).count();
    println!("{detected} of {} deliberate bugs were seen within {max_seed} seeds each", found.len());
    let caught = found.iter().filter_map(|result| Some((result.mutation, result.detection.as_ref()?.seed)));
    let current = hints.updated(caught);
    let stale = hints.differences(&current);
    if record {
        std::fs::write(&path, current.to_string())
            .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        println!("wrote {}; seeds changed: {}", path.display(), stale.len());
    } else if !stale.is_empty() {
        println!("stale seeds in {}: {}", path.display(), stale.join(", "));
        println!("to update the file, run: cargo sim --mutations --record-seeds");
    }
    Ok(detected == found.len())
}

fn print_search_result(result: &SearchResult) {
    let (name, description) = (result.mutation.name(), result.mutation.describe());
    match &result.detection {
        Some(caught) => {
            let Violation { check, text } = &caught.violation;
            println!("{name:<24} {:>4}  {check:<20} {description}: {text}", caught.seed);
        }
        None => println!("{name:<24} {:>4}  {:<20} {description}", "-", "NOT SEEN"),
    }
}

fn parse_range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let parse = |text: &str| text.parse().map_err(|_| format!("{text:?} is not a seed"));
    let (first, end) = text.split_once("..").ok_or("a range is written as 1..1000")?;
    let range: std::ops::Range<u64> = parse(first)?..parse(end)?;
    if range.is_empty() { Err("the range is empty".to_owned()) } else { Ok(range) }
}

fn parse_mutation(name: &str) -> Result<Mutation, String> {
    let found = Mutation::ALL.iter().find(|mutation| mutation.name().eq_ignore_ascii_case(name));
    found.copied().ok_or_else(|| {
        let names: Vec<&str> = Mutation::ALL.iter().map(|mutation| mutation.name()).collect();
        format!("there is none; there are {}", names.join(", "))
    })
}
