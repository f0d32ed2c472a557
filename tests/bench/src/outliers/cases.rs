//! The services and the traffic of the benchmark.

use super::client::Request;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Healthy,
    SomeBad,
    AllBad,
    AllBadWithRetry,
    /// Healthy replicas with requests that look like faults.
    Disturbed,
}

pub struct Case {
    pub name: String,
    pub kind: Kind,
    pub replicas: usize,
    pub flags: String,
    pub rate: u32,
    pub other: fn(u32) -> Option<Request>,
}

/// Returns the cases in groups that run at the same time. The healthy case is the first.
pub fn groups() -> Vec<Vec<Case>> {
    let case = |name: &str, kind| Case {
        name: name.to_owned(),
        kind,
        replicas: 3,
        flags: String::new(),
        rate: 40,
        other: |_| None,
    };
    let disturbed = |name, other| Case { other, ..case(name, Kind::Disturbed) };
    let mut groups = vec![vec![
        case("healthy", Kind::Healthy),
        disturbed("long_polls", |it| (it % 10 == 0).then_some(Request::Other("/sleep/6000"))),
        disturbed("uploads", |it| (it % 3 == 0).then_some(Request::SlowUpload)),
        disturbed("streams", |it| (it % 3 == 0).then_some(Request::Other("/stream"))),
        disturbed("slow_endpoint", |it| (it % 5 == 0).then_some(Request::Other("/sleep/1000"))),
        disturbed("bad_client", |it| (it % 100 < 20).then_some(Request::Other("/fail"))),
    ]];
    let faults = [
        ("fails", "FAIL_PERCENT=100"),
        ("fails_half", "FAIL_PERCENT=50"),
        ("slow", "DELAY_MS=1000"),
        ("hangs", "DELAY_MS=10000"),
    ];
    for (bad, replicas) in [(1, 3), (1, 2), (2, 6)] {
        let with_fault = |(fault, variable)| Case {
            replicas,
            flags: format!("-e SLOT={{{{.Task.Slot}}}} -e BAD_SLOTS={bad} -e {variable}"),
            // Each replica gets the same load with six replicas as with three.
            rate: 40 * bad,
            ..case(&format!("{bad}_of_{replicas}_{fault}"), Kind::SomeBad)
        };
        groups.extend(faults.chunks(4 / bad as usize).map(|it| it.iter().copied().map(with_fault).collect()));
    }
    // Without GET requests, visitors see the failures of a replica on probation.
    let only_posts = |it: &Case| Case {
        name: format!("{}_post", it.name),
        flags: it.flags.clone(),
        other: |_| Some(Request::Post),
        ..*it
    };
    groups.push(groups[1].iter().map(only_posts).collect());
    // A rate of 30% needs more requests for the same precision.
    let shared = |name, kind| Case {
        flags: "-e FAIL_PERCENT=30 --replace-outliers 1s".to_owned(),
        rate: 200,
        ..case(name, kind)
    };
    groups.push(vec![shared("all_bad", Kind::AllBad), shared("all_bad_retry", Kind::AllBadWithRetry)]);
    groups
}
