//! Parses and formats the values of a route's options. Each error is the advice for the user.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use crate::units::{Notation, format_duration};
use crate::{Cors, ForwardAuth, Hsts, RateLimit, Route, RouteTls, Sticky, units};

type Parsed<T> = Result<T, &'static str>;

pub fn texts(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

pub fn switch(is_on: bool) -> Vec<String> {
    texts(is_on.then_some(true))
}

pub fn boolean(text: &str) -> Parsed<bool> {
    text.parse().map_err(|_| "use true or false")
}

pub fn name(text: &str) -> Parsed<String> {
    if text.is_empty() { Err("set a value, or remove the option") } else { Ok(text.to_owned()) }
}

pub fn count(text: &str) -> Parsed<u32> {
    text.parse().ok().filter(|count| *count > 0).ok_or("use a number of at least 1")
}

pub fn tls(text: &str) -> Parsed<RouteTls> {
    match text {
        "auto" | "true" => Ok(RouteTls::Auto),
        "off" | "false" => Ok(RouteTls::Off),
        _ => Err("use auto or off; for your own certificate, use {secret: NAME} or tls-secret=NAME"),
    }
}

/// Returns whether the container uses HTTP/2, and whether it uses TLS.
pub fn protocol(text: &str) -> Parsed<(bool, bool)> {
    match text {
        "http" => Ok((false, false)),
        "h2c" => Ok((true, false)),
        "https" => Ok((false, true)),
        "h2" => Ok((true, true)),
        _ => Err("use http, h2c, https or h2"),
    }
}

/// Rounds to microseconds, the unit of the API.
fn duration(text: &str) -> Option<Duration> {
    let nanos = u64::try_from(units::parse_nanos(text)?).ok()?;
    Some(Duration::from_micros((nanos + 500) / 1_000))
}

/// Rejects 0, which the API would replace with the default.
pub fn timeout(text: &str) -> Parsed<Duration> {
    let timeout = duration(text).filter(|timeout| *timeout >= Duration::from_millis(1));
    timeout.ok_or("use a duration of at least 1ms, e.g. 30s")
}

pub fn max_age(text: &str) -> Parsed<Duration> {
    let seconds = text.parse().ok().map(Duration::from_secs);
    seconds.or_else(|| duration(text)).ok_or("use a duration such as 24h, or a number of seconds")
}

/// A size of 0 means no limit.
pub fn size_limit(text: &str) -> Parsed<Option<u64>> {
    let bytes =
        text.parse().ok().or_else(|| units::parse_size(text)).ok_or("use e.g. 10M, or 0 for no limit")?;
    Ok((bytes > 0).then_some(bytes))
}

pub fn network(text: &str) -> Parsed<IpNet> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "use an IP address or a network, e.g. 192.0.2.7 or 10.0.0.0/8")
}

pub fn format_network(network: &IpNet) -> String {
    let is_address = network.prefix_len() == network.max_prefix_len();
    if is_address { network.addr().to_string() } else { network.to_string() }
}

// Several options share one rule, in any order. The first creates the rule, and validation finds a missing part.

pub fn forward_auth(route: &mut Route) -> &mut ForwardAuth {
    let empty =
        ForwardAuth { service: String::new(), port: 0, path: String::new(), copy_headers: Vec::new() };
    route.rules.forward_auth.get_or_insert(empty)
}

pub fn rate_limit(route: &mut Route) -> &mut RateLimit {
    route.rules.rate_limit.get_or_insert(RateLimit { requests: 0, period: Duration::ZERO, burst: None })
}

pub fn hsts(route: &mut Route) -> &mut Hsts {
    let default = Hsts { max_age: Hsts::DEFAULT_MAX_AGE, include_subdomains: false, preload: false };
    route.rules.hsts.get_or_insert(default)
}

pub fn cors(route: &mut Route) -> &mut Cors {
    route.rules.cors.get_or_insert_default()
}

pub fn set_auth_url(auth: &mut ForwardAuth, url: &str) -> Parsed<()> {
    const NOT_A_SERVICE: &str =
        "use the name of a service as the host; IP addresses and localhost are not supported";
    let rest = url.strip_prefix("http://").ok_or(if url.starts_with("https://") {
        "use http:// and the service's name: the proxy connects directly to the service's tasks, without TLS"
    } else {
        "use http://SERVICE[:PORT][/PATH], e.g. http://auth:9091/verify"
    })?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (service, port) = authority.rsplit_once(':').unwrap_or((authority, "80"));
    if service.is_empty() || service.starts_with('[') || service == "localhost" || network(service).is_ok() {
        return Err(NOT_A_SERVICE);
    }
    auth.port =
        port.parse().ok().filter(|port| *port != 0).ok_or("use the container's port, from 1 to 65535")?;
    service.clone_into(&mut auth.service);
    auth.path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok(())
}

pub fn set_rate(limit: &mut RateLimit, text: &str) -> Parsed<()> {
    const ADVICE: &str = "use REQUESTS/PERIOD, e.g. 100/s, 100/m, 100/h or 100/10s";
    let (requests, period) = text.split_once('/').ok_or(ADVICE)?;
    let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
    limit.requests = count(requests).map_err(|_| ADVICE)?;
    limit.period = duration(&format!("{one}{period}")).filter(|period| !period.is_zero()).ok_or(ADVICE)?;
    Ok(())
}

pub fn format_rate(limit: &RateLimit) -> String {
    let period = format_duration(limit.period, Notation::SingleUnit);
    let unit = period.strip_prefix('1').filter(|unit| matches!(*unit, "s" | "m" | "h"));
    format!("{}/{}", limit.requests, unit.unwrap_or(&period))
}

pub fn set_hsts(route: &mut Route, text: &str) -> Parsed<()> {
    match boolean(text) {
        Ok(true) => hsts(route).max_age = Hsts::DEFAULT_MAX_AGE,
        Ok(false) => route.rules.hsts = None,
        Err(_) => hsts(route).max_age = max_age(text)?,
    }
    Ok(())
}

/// Returns the origin as browsers send it: in lowercase, without a slash at the end or a default port.
pub fn normalize_origin(text: &str) -> String {
    let origin = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let default_port = if origin.starts_with("https://") { ":443" } else { ":80" };
    origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()
}

pub fn add_header(headers: &mut BTreeMap<String, String>, text: &str) -> Parsed<()> {
    let (name, value) = text.split_once(':').ok_or("use NAME: VALUE, or NAME: to remove the header")?;
    let earlier = headers.insert(name.to_owned(), value.trim_matches(' ').to_owned());
    earlier.map_or(Ok(()), |_| Err("set each header only once"))
}

pub fn format_headers(headers: &BTreeMap<String, String>) -> Vec<String> {
    let separator = |value: &String| if value.is_empty() { ":" } else { ": " };
    texts(headers.iter().map(|(name, value)| format!("{name}{}{value}", separator(value))))
}

pub fn add_redirect(redirects: &mut BTreeMap<String, String>, text: &str) -> Parsed<()> {
    let (path, target) = text.split_once('=').ok_or("use PATH=TARGET, e.g. /old=/new")?;
    let earlier = redirects.insert(path.to_owned(), target.to_owned());
    earlier.map_or(Ok(()), |_| Err("redirect each path only once"))
}

pub fn redirect_status(text: &str) -> Parsed<u16> {
    let status = text.parse().ok().filter(|status| crate::RouteRules::REDIRECT_STATUSES.contains(status));
    status.ok_or("use 301, 302, 303, 307 or 308")
}

pub fn sticky(text: &str) -> Parsed<Option<Sticky>> {
    match text {
        "true" | "cookie" => Ok(Some(Sticky::Cookie)),
        "ip" => Ok(Some(Sticky::ClientIp)),
        "false" => Ok(None),
        _ => Err("use true, cookie, ip or false"),
    }
}

pub fn format_sticky(mode: Sticky) -> &'static str {
    match mode {
        Sticky::Cookie => "true",
        Sticky::ClientIp => "ip",
    }
}
