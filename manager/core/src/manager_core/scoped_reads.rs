//! Runs each read on the state that its caller may see. For a scoped caller, that is [`Store::limited_to`].

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{Scope, Timestamp};

use crate::manager_core::ManagerCore;
use crate::overview::OverviewCache;
use crate::queries::{AnyQuery, AnyResponse};
use crate::store::Store;
use crate::views::ApiError;

/// The number of scopes whose state is cached. A further scope replaces the least recently used one.
const MAX_CACHED_SCOPES: usize = 64;
const SCOPE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

struct CachedScope {
    scope: Arc<Scope>,
    store: Store,
    overview: Option<Box<OverviewCache>>,
    used_at: Timestamp,
}

/// The limited stores and overviews of recent scoped callers, least recently used first.
#[derive(Default)]
pub(super) struct ScopeCache(Vec<CachedScope>);

impl ScopeCache {
    /// Removes the scope's entry and brings it up to date with `whole`. [`Self::put`] returns it to the cache.
    fn take(&mut self, scope: &Arc<Scope>, whole: &Store, now: Timestamp) -> CachedScope {
        let cached = self.0.iter().position(|it| it.scope == *scope).map(|at| self.0.remove(at));
        let (store, overview) = cached.map_or((None, None), |it| (Some(it.store), it.overview));
        let store = store.filter(|store| store.applied_index() == whole.applied_index());
        let store = store.unwrap_or_else(|| whole.limited_to(scope));
        CachedScope { scope: Arc::clone(scope), store, overview, used_at: now }
    }

    fn put(&mut self, entry: CachedScope) {
        if self.0.len() >= MAX_CACHED_SCOPES {
            self.0.remove(0);
        }
        self.0.push(entry);
    }

    /// Drops the idle scopes, and returns the overviews of the others.
    pub fn overviews(&mut self, now: Timestamp) -> impl Iterator<Item = &mut Option<Box<OverviewCache>>> {
        self.0.retain(|it| now.since(it.used_at) < SCOPE_IDLE_TIMEOUT);
        self.0.iter_mut().map(|it| &mut it.overview)
    }
}

impl ManagerCore {
    pub(super) fn store_for(&mut self, scope: Option<&Arc<Scope>>) -> Store {
        let Some(scope) = scope else { return self.store.clone() };
        let entry = self.scope_cache.take(scope, &self.store, self.now);
        let store = entry.store.clone();
        self.scope_cache.put(entry);
        store
    }

    pub(super) fn execute_scoped(
        &mut self,
        query: AnyQuery,
        scope: &Arc<Scope>,
    ) -> Result<AnyResponse, ApiError> {
        if !query.allows_scoped_callers() {
            return Err(ApiError::Denied(format!(
                "this request concerns the whole cluster, and your access is limited to {scope}"
            )));
        }
        let mut entry = self.scope_cache.take(scope, &self.store, self.now);
        if query.needs_overview()
            && let Ok(view) = self.leader_view(&entry.store)
        {
            entry.overview.get_or_insert_default().refresh(&view, self.now);
        }
        let result = query.execute(&self.query_input(&entry.store, entry.overview.as_deref()));
        self.scope_cache.put(entry);
        result
    }
}
