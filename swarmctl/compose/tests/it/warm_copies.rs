//! Tests `x-swarm.warm_copies` and `x-swarm.max_lag`.

use crate::backups::translate;

#[test]
fn a_volume_inherits_or_overrides_the_number_of_copies() {
    for (top, own, expected) in [
        ("", "", [None, None]),
        ("warm_copies: 1", "", [Some((1, 60)), Some((1, 60))]),
        ("warm_copies: '${UNSET:-2}', max_lag: 5m", "warm_copies: 0", [Some((0, 300)), Some((2, 300))]),
        ("", "warm_copies: 3", [Some((3, 60)), None]),
    ] {
        let stack = translate(&format!("x-swarm: {{{top}}}"), &format!("x-swarm: {{{own}}}")).unwrap();
        let copies = |name| stack.warm_copies(name).map(|(count, lag)| (count, lag.as_secs()));
        assert_eq!(["shop_aa", "shop_bb"].map(copies), expected, "{top}; {own}");
        assert_eq!(copies("shop_logs"), None, "a per-node volume has no copies");
    }
}

#[test]
fn errors_name_the_key() {
    for (top, volume, expected) in [
        ("warm_copies: true", "", ["x-swarm.warm_copies", "between 0 and 3"]),
        ("warm_copies: 4", "", ["x-swarm.warm_copies", "between 0 and 3"]),
        ("max_lag: 14s", "", ["x-swarm.max_lag", "between 15s and 24h"]),
        ("", "x-swarm: {warm_copies: -1}", ["volumes.aa.x-swarm.warm_copies", "between 0 and 3"]),
        ("", "external: true, x-swarm: {warm_copies: 1}", ["volumes.aa.x-swarm.warm_copies", "external"]),
    ] {
        let error = translate(&format!("x-swarm: {{{top}}}"), volume).unwrap_err();
        assert!(expected.iter().all(|it| error.contains(it)), "{error}");
    }
}
