//! A hash map that cannot be iterated, so that no decision can depend on the order of its buckets.

use std::collections::HashMap;
use std::hash::Hash;

use foldhash::fast::FixedState;

/// A hash map for exact lookups only. The seed is fixed, so the memory layout is the same in every simulator run. That
/// is safe because keys are generated IDs or operators' specs, never untrusted input.
#[derive(Debug, Clone)]
pub(super) struct LookupMap<K, V>(HashMap<K, V, FixedState>);

impl<K, V> Default for LookupMap<K, V> {
    fn default() -> Self {
        Self(HashMap::with_hasher(FixedState::with_seed(0)))
    }
}

impl<K: Eq + Hash, V> LookupMap<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key)
    }

    pub(super) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.0.entry(key).or_default()
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, value)
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn reserve(&mut self, additional: usize) {
        self.0.reserve(additional);
    }
}
