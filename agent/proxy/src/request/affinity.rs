//! Keeps a client on one version during a canary update, and on one task if the route is sticky.

use http::header::COOKIE;
use http::{HeaderMap, HeaderValue, Request};
use swarm_model::Sticky;

use super::caching::RequestKind;
use super::record::RequestRecord;
use super::response::ResponseEdits;
use crate::balance::Visitor;
use crate::origin::{Origin, Scheme};
use crate::routing::{Affinity, Route, stable_hash};

const BUCKET_COOKIE: &str = "swarm_canary";
const CANARY_BUCKETS: u8 = 100;

/// Reads the client's affinity. If the client has no canary bucket yet, draws one and adds its cookie to `edits`.
pub fn read<B>(request: &Request<B>, route: &Route, origin: &Origin, edits: &mut ResponseEdits) -> Affinity {
    let (mut affinity, headers) = (Affinity::default(), request.headers());
    affinity.visitor = route.rules.spec.sticky.map(|_| Visitor {
        client: stable_hash(0, origin.network().to_string().as_bytes()),
        url: request
            .uri()
            .path_and_query()
            .filter(|_| request.method().is_safe())
            .map(|it| stable_hash(0, it.as_str().as_bytes())),
    });
    match route.rules.spec.sticky {
        None => {}
        Some(Sticky::Cookie) => {
            let name = task_cookie_name(route);
            affinity.task = cookie_values(headers, &name).find_map(|it| u64::from_str_radix(it, 16).ok());
            edits.request_kind = Some(RequestKind::classify(request));
        }
        Some(Sticky::ClientIp) => {
            let address_hash = affinity.visitor.map(|it| it.client);
            let bucket = address_hash.and_then(|it| u8::try_from(it % u64::from(CANARY_BUCKETS)).ok());
            return Affinity { bucket, address_hash, ..affinity };
        }
    }
    if route.spec.canary.is_some_and(|it| it.percent > 0) {
        let mut buckets = cookie_values(headers, BUCKET_COOKIE).filter_map(|it| it.parse().ok());
        affinity.bucket = buckets.find(|it| *it < CANARY_BUCKETS).or_else(|| {
            let bucket = rand::random_range(0..CANARY_BUCKETS);
            edits.request_kind = Some(RequestKind::classify(request));
            edits.affinity_cookies.extend(cookie(&format!("{BUCKET_COOKIE}={bucket}"), origin.scheme, false));
            Some(bucket)
        });
    }
    affinity
}

/// Returns the cookie of a sticky route if another task has responded than the client's cookie names.
pub fn task_cookie(affinity: Affinity, route: &Route, record: &RequestRecord) -> Option<HeaderValue> {
    let backend = record.backend.filter(|_| route.rules.spec.sticky == Some(Sticky::Cookie))?;
    let token = Some(route.task_token(&backend)).filter(|it| affinity.task != Some(*it))?;
    let is_cross_site = route.rules.spec.cors.as_ref().is_some_and(|it| it.credentials);
    cookie(&format!("{}={token:016x}", task_cookie_name(route)), record.origin.scheme, is_cross_site)
}

/// Each service has its own cookie, which all its routes on a host share.
fn task_cookie_name(route: &Route) -> String {
    format!("swarm_task_{:08x}", route.service_hash() >> 32)
}

fn cookie(pair: &str, scheme: Scheme, is_cross_site: bool) -> Option<HeaderValue> {
    let scope = match scheme {
        Scheme::Https if is_cross_site => "None; Secure",
        Scheme::Https => "Lax; Secure",
        Scheme::Http => "Lax",
    };
    format!("{pair}; Path=/; HttpOnly; SameSite={scope}").try_into().ok()
}

fn cookie_values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let cookies = headers.get_all(COOKIE).iter().flat_map(|it| it.as_bytes().split(|it| *it == b';'));
    cookies.filter_map(|it| {
        str::from_utf8(it.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"=")?).ok()
    })
}
