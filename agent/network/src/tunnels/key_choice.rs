//! Which keys two nodes speak by, while one of them changes its own.

use std::collections::BTreeSet;

use swarm_model::TunnelKey;

use super::Key;

/// A key of this node, by its place, and one of the other's.
pub type Pair = (u16, Key);

/// What is to be done about another node.
#[derive(Debug, PartialEq, Eq)]
pub struct Choice {
    /// By which packets go there.
    pub used: Pair,
    /// With which no session is there yet, and one is wanted.
    pub awaited: Option<Pair>,
}

/// Of these keys, each oldest first, the newest by which both have agreed on a session: only then it is certain that the other node
/// has heard of this one's. Until there is any, the oldest: those are known longest. `None`: the other node has no key.
pub fn choose(own: &[u16], theirs: &[TunnelKey], proven: &BTreeSet<Pair>) -> Option<Choice> {
    let pairs = || own.iter().rev().flat_map(|own| theirs.iter().rev().map(|their| (*own, their.key)));
    let newest = pairs().next()?;
    let used = pairs().find(|pair| proven.contains(pair)).or(pairs().last())?;
    Some(Choice { used, awaited: (used != newest).then_some(newest) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys are letters, places numbers; pairs that are proven, then the one that is used and the one that is awaited.
    fn check(own: &[u16], theirs: &str, proven: &[&str], used: &str, awaited: &str) {
        let pair = |text: &str| Some((text[..1].parse().ok()?, [*text.as_bytes().get(1)?; 32]));
        let theirs: Vec<TunnelKey> =
            (0..).zip(theirs.bytes()).map(|(place, key)| TunnelKey { place, key: [key; 32] }).collect();
        let proven = proven.iter().filter_map(|text| pair(text)).collect();
        let awaited = if awaited.is_empty() { None } else { pair(awaited) };
        assert_eq!(choose(own, &theirs, &proven), pair(used).map(|used| Choice { used, awaited }));
    }

    #[test]
    fn a_new_key_is_used_once_the_other_node_knows_it() {
        check(&[0], "a", &[], "0a", "");
        check(&[0, 1], "a", &["0a"], "0a", "1a");
        check(&[0, 1], "a", &["0a", "1a"], "1a", "");
        check(&[1, 0], "a", &["1a"], "1a", "0a");
    }

    #[test]
    fn both_may_change_at_a_time() {
        check(&[0, 1], "ab", &["0a"], "0a", "1b");
        check(&[0, 1], "ab", &["0a", "1a"], "1a", "1b");
        check(&[0, 1], "ab", &["0a", "0b"], "0b", "1b");
        check(&[0, 1], "ab", &["0a", "1b"], "1b", "");
        check(&[0, 1], "ab", &[], "0a", "1b");
    }

    #[test]
    fn a_node_without_keys_is_not_spoken_to() {
        assert_eq!(choose(&[0], &[], &BTreeSet::new()), None);
        assert_eq!(choose(&[], &[TunnelKey { place: 0, key: [1; 32] }], &BTreeSet::new()), None);
    }
}
