//! The table of a route's options. It drives `--route`, the mappings in Compose files, `Route`'s `Display` and the
//! reference page. An option only parses its value; [`Route::validate`] checks the result.

mod values;

use self::values::*;
use crate::units::{Notation, format_duration};
use crate::{Hsts, Route, RouteTls};

pub struct RouteOption {
    /// The name in `--route`.
    pub name: &'static str,
    /// The key in a Compose file. For `a.b`, `b` is a key of the mapping `a`. If `a` is not a mapping, its value
    /// belongs to the first option whose key is `a` or starts with `a.`.
    pub key: &'static str,
    pub kind: OptionKind,
    /// A valid value, as `--route` takes it.
    pub example: &'static str,
    pub help: &'static str,
    /// Sets or adds a value. An error is the advice for the user.
    pub set: fn(&mut Route, &str) -> Result<(), &'static str>,
    /// Returns the values that [`Self::set`] needs to restore the option. The default has none.
    pub get: fn(&Route) -> Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionKind {
    /// The name alone means `true`.
    Switch,
    Single,
    /// The option repeats in `--route`, and is a list in Compose.
    List,
    /// The option repeats in `--route`, with this separator between key and value. It is a mapping in Compose.
    Map(char),
}

use OptionKind::{List, Map, Single, Switch};

#[rustfmt::skip]
pub static OPTIONS: &[RouteOption] = &[
    RouteOption { name: "tls", key: "tls", kind: Single, example: "off",
        help: "`auto` (default) obtains a certificate; `off` serves plain HTTP",
        set: |it, text| tls(text).map(|tls| it.tls = tls),
        get: |it| texts((it.tls == RouteTls::Off).then_some("off")) },
    RouteOption { name: "tls-secret", key: "tls.secret", kind: Single, example: "certificate",
        help: "a secret with the PEM certificate chain and key",
        set: |it, text| name(text).map(|name| it.tls = RouteTls::Secret(name)),
        get: |it| match &it.tls { RouteTls::Secret(name) => vec![name.clone()], RouteTls::Auto | RouteTls::Off => Vec::new() } },
    RouteOption { name: "strip-path", key: "strip_path", kind: Switch, example: "true",
        help: "remove the route's path before forwarding",
        set: |it, text| boolean(text).map(|is_on| it.strip_path = is_on),
        get: |it| switch(it.strip_path) },
    RouteOption { name: "protocol", key: "protocol", kind: Single, example: "h2c",
        help: "the container's protocol: `http` (default), `h2c` (HTTP/2, e.g. for gRPC), or `https` and `h2` for the same over TLS, whose certificate is not verified",
        set: |it, text| protocol(text).map(|pair| (it.h2c, it.rules.backend_tls) = pair),
        get: |it| texts(Some(it.protocol()).filter(|name| *name != "http")) },
    RouteOption { name: "timeout", key: "timeout", kind: Single, example: "30s",
        help: "the longest wait for the response headers; default: 60s",
        set: |it, text| timeout(text).map(|timeout| it.timeout = timeout),
        get: |it| texts((it.timeout != Route::DEFAULT_TIMEOUT).then(|| format!("{:?}", it.timeout))) },
    RouteOption { name: "max-body", key: "max_body", kind: Single, example: "10M",
        help: "the size limit of a request body; default: no limit",
        set: |it, text| size_limit(text).map(|limit| it.max_body_bytes = limit),
        get: |it| texts(it.max_body_bytes) },
    RouteOption { name: "allow", key: "allow", kind: List, example: "10.0.0.0/8",
        help: "the addresses and networks of the clients that may use the route; default: all",
        set: |it, text| text.split(',').try_for_each(|part| network(part.trim()).map(|net| it.rules.allow.push(net))),
        get: |it| texts(it.rules.allow.iter().map(format_network)) },
    RouteOption { name: "basic-auth", key: "basic_auth.secret", kind: Single, example: "users",
        help: "require a user name and password from this secret, which is in htpasswd format",
        set: |it, text| name(text).map(|name| it.rules.basic_auth = Some(name)),
        get: |it| texts(&it.rules.basic_auth) },
    RouteOption { name: "forward-auth", key: "forward_auth.url", kind: Single, example: "http://auth:9091/verify",
        help: "let a service decide about each request; the URL has the service's name and its container's port",
        set: |it, text| set_auth_url(forward_auth(it), text),
        get: |it| texts(it.rules.forward_auth.as_ref().map(|auth| auth.url())) },
    RouteOption { name: "auth-header", key: "forward_auth.copy_headers", kind: List, example: "Remote-User",
        help: "the headers that are copied from that service's response to the request",
        set: |it, text| name(text).map(|name| forward_auth(it).copy_headers.push(name)),
        get: |it| texts(it.rules.forward_auth.iter().flat_map(|auth| &auth.copy_headers)) },
    RouteOption { name: "rate-limit", key: "rate_limit.rate", kind: Single, example: "100/m",
        help: "the requests per client and node in a period: `s`, `m`, `h` or a duration such as `10s`",
        set: |it, text| set_rate(rate_limit(it), text),
        get: |it| texts(it.rules.rate_limit.as_ref().map(format_rate)) },
    RouteOption { name: "rate-burst", key: "rate_limit.burst", kind: Single, example: "20",
        help: "the requests that a client may send at once; default: the requests of one period",
        set: |it, text| count(text).map(|burst| rate_limit(it).burst = Some(burst)),
        get: |it| texts(it.rules.rate_limit.and_then(|limit| limit.burst)) },
    RouteOption { name: "request-header", key: "request_headers", kind: Map(':'), example: "X-Env: test",
        help: "set headers on requests; an empty value removes the header",
        set: |it, text| add_header(&mut it.rules.request_headers, text),
        get: |it| format_headers(&it.rules.request_headers) },
    RouteOption { name: "response-header", key: "response_headers", kind: Map(':'), example: "X-Frame-Options: DENY",
        help: "set headers on responses; an empty value removes the header",
        set: |it, text| add_header(&mut it.rules.response_headers, text),
        get: |it| format_headers(&it.rules.response_headers) },
    RouteOption { name: "hsts", key: "hsts.max_age", kind: Switch, example: "8760h",
        help: "send `Strict-Transport-Security` with this duration or number of seconds; `true` means one year",
        set: set_hsts,
        get: |it| texts(it.rules.hsts.map(|hsts| if hsts.max_age == Hsts::DEFAULT_MAX_AGE { "true".to_owned() } else { format_duration(hsts.max_age, Notation::SingleUnit) })) },
    RouteOption { name: "hsts-subdomains", key: "hsts.include_subdomains", kind: Switch, example: "true",
        help: "add `includeSubDomains` to that header",
        set: |it, text| boolean(text).map(|is_on| hsts(it).include_subdomains = is_on),
        get: |it| switch(it.rules.hsts.is_some_and(|hsts| hsts.include_subdomains)) },
    RouteOption { name: "hsts-preload", key: "hsts.preload", kind: Switch, example: "true",
        help: "add `preload` to that header",
        set: |it, text| boolean(text).map(|is_on| hsts(it).preload = is_on),
        get: |it| switch(it.rules.hsts.is_some_and(|hsts| hsts.preload)) },
    RouteOption { name: "cors", key: "cors.origins", kind: List, example: "https://app.example.com",
        help: "the origins whose pages may read responses, or `*`; a host may start with `*.`",
        set: |it, text| name(text).map(|origin| cors(it).origins.push(normalize_origin(&origin))),
        get: |it| texts(it.rules.cors.iter().flat_map(|cors| &cors.origins)) },
    RouteOption { name: "cors-method", key: "cors.methods", kind: List, example: "PUT",
        help: "the methods that those pages may use; default: all",
        set: |it, text| name(text).map(|method| cors(it).methods.push(method.to_ascii_uppercase())),
        get: |it| texts(it.rules.cors.iter().flat_map(|cors| &cors.methods)) },
    RouteOption { name: "cors-header", key: "cors.headers", kind: List, example: "Authorization",
        help: "the headers that those pages may send; default: all",
        set: |it, text| name(text).map(|header| cors(it).headers.push(header)),
        get: |it| texts(it.rules.cors.iter().flat_map(|cors| &cors.headers)) },
    RouteOption { name: "cors-expose", key: "cors.expose_headers", kind: List, example: "ETag",
        help: "further response headers that those pages may read",
        set: |it, text| name(text).map(|header| cors(it).expose_headers.push(header)),
        get: |it| texts(it.rules.cors.iter().flat_map(|cors| &cors.expose_headers)) },
    RouteOption { name: "cors-credentials", key: "cors.credentials", kind: Switch, example: "true",
        help: "let those pages send cookies; cannot be used with the origin `*`",
        set: |it, text| boolean(text).map(|is_on| cors(it).credentials = is_on),
        get: |it| switch(it.rules.cors.as_ref().is_some_and(|cors| cors.credentials)) },
    RouteOption { name: "cors-max-age", key: "cors.max_age", kind: Single, example: "10m",
        help: "how long a browser may cache the response to a preflight request",
        set: |it, text| max_age(text).map(|age| cors(it).max_age = Some(age)),
        get: |it| texts(it.rules.cors.as_ref().and_then(|cors| cors.max_age).map(|age| format_duration(age, Notation::SingleUnit))) },
    RouteOption { name: "redirect", key: "redirect", kind: Single, example: "example.com",
        help: "redirect all requests to `[SCHEME://]HOST[/PATH]` or `/PATH`, instead of forwarding them to a port; a path replaces the route's path, and a target with `?` or `#` is used as it is",
        set: |it, text| name(text).map(|target| it.rules.redirect = Some(target)),
        get: |it| texts(&it.rules.redirect) },
    RouteOption { name: "redirect-path", key: "redirect_paths", kind: Map('='), example: "/old=/new",
        help: "redirect single paths, which match exactly",
        set: |it, text| add_redirect(&mut it.rules.redirect_paths, text),
        get: |it| texts(it.rules.redirect_paths.iter().map(|(path, target)| format!("{path}={target}"))) },
    RouteOption { name: "redirect-status", key: "redirect_status", kind: Single, example: "302",
        help: "the status of both kinds of redirect: 301, 302, 303, 307 or 308 (default)",
        set: |it, text| redirect_status(text).map(|status| it.rules.redirect_status = Some(status)),
        get: |it| texts(it.rules.redirect_status) },
    RouteOption { name: "trailing-slash", key: "trailing_slash", kind: Switch, example: "true",
        help: "redirect a GET of the route's path, e.g. `/app`, to `/app/`",
        set: |it, text| boolean(text).map(|is_on| it.rules.trailing_slash = is_on),
        get: |it| switch(it.rules.trailing_slash) },
    RouteOption { name: "add-prefix", key: "add_prefix", kind: Single, example: "/admin",
        help: "put this prefix before the path that the container sees",
        set: |it, text| name(text).map(|prefix| it.rules.add_prefix = Some(normalize_path(&prefix).to_owned())),
        get: |it| texts(&it.rules.add_prefix) },
    RouteOption { name: "compress", key: "compress", kind: Switch, example: "true",
        help: "compress responses",
        set: |it, text| boolean(text).map(|is_on| it.rules.compress = is_on),
        get: |it| switch(it.rules.compress) },
    RouteOption { name: "sticky", key: "sticky", kind: Switch, example: "ip",
        help: "keep a client on one task: by a cookie (`true` or `cookie`), or by its address (`ip`)",
        set: |it, text| sticky(text).map(|mode| it.rules.sticky = mode),
        get: |it| texts(it.rules.sticky.map(format_sticky)) },
    RouteOption { name: "retry", key: "retry", kind: Switch, example: "true",
        help: "repeat a GET or HEAD once on another task after a 500, 502 or 503, for at most 20% of the requests",
        set: |it, text| boolean(text).map(|is_on| it.rules.retry = is_on),
        get: |it| switch(it.rules.retry) },
    RouteOption { name: "share-with", key: "share_with", kind: List, example: "blog",
        help: "the other stacks that may have routes for this host",
        set: |it, text| name(text).map(|stack| it.rules.share_with.extend([stack])),
        get: |it| texts(&it.rules.share_with) },
];

impl RouteOption {
    /// The key in the route's mapping, e.g. `cors` for `cors.origins`.
    pub fn route_key(&self) -> &'static str {
        self.key.split_once('.').map_or(self.key, |(key, _)| key)
    }

    /// The key in the mapping under [`Self::route_key`], if the option has one.
    pub fn nested_key(&self) -> Option<&'static str> {
        self.key.split_once('.').map(|(_, key)| key)
    }
}

impl Route {
    /// The value of the `protocol` option.
    pub fn protocol(&self) -> &'static str {
        match (self.h2c, self.rules.backend_tls) {
            (false, false) => "http",
            (true, false) => "h2c",
            (false, true) => "https",
            (true, true) => "h2",
        }
    }
}

/// Removes a trailing slash, as the managers do with a route's path.
pub fn normalize_path(path: &str) -> &str {
    match path.strip_suffix('/').unwrap_or(path) {
        "" => "/",
        path => path,
    }
}
