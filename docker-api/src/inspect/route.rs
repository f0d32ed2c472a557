//! The HTTP routes of a service's spec. Docker has no such type.

use swarm_proto::v1;

use super::object::Object;

/// `Timeout` is in nanoseconds, like Docker's durations. A `MaxBodyBytes` of 0 means no limit.
pub(super) fn route(route: &v1::Route) -> Object {
    let tls = match (route.no_tls, route.tls_secret.is_empty()) {
        (true, _) => "off",
        (false, true) => "auto",
        (false, false) => "secret",
    };
    let protocol = match (route.h2c, route.rules.as_ref().is_some_and(|rules| rules.backend_tls)) {
        (false, false) => "http",
        (true, false) => "h2c",
        (false, true) => "https",
        (true, true) => "h2",
    };
    let object = Object::empty()
        .set("Host", &route.host)
        .set("Path", &route.path)
        .set("Port", route.port)
        .set("TLS", tls)
        .set("TLSSecret", &route.tls_secret)
        .set("StripPath", route.strip_path)
        .set("Protocol", protocol)
        .set("Timeout", route.timeout.saturating_mul(1_000))
        .set("MaxBodyBytes", route.max_body_bytes);
    match route.rules.as_ref().filter(|it| **it != v1::RouteRules::default()) {
        Some(it) => object.set("Rules", rules(it)),
        None => object,
    }
}

fn rules(rules: &v1::RouteRules) -> Object {
    let nanos = |micros: u64| micros.saturating_mul(1_000);
    let forward_auth = rules.forward_auth.as_ref().map(|it| {
        let object = Object::empty().set("Service", &it.service).set("Port", it.port);
        object.set("Path", &it.path).set("CopyHeaders", &it.copy_headers)
    });
    let rate_limit = rules.rate_limit.map(|it| {
        Object::empty().set("Requests", it.requests).set("Period", nanos(it.period)).set("Burst", it.burst)
    });
    let hsts = rules.hsts.map(|it| {
        let object = Object::empty().set("MaxAge", nanos(it.max_age));
        object.set("IncludeSubdomains", it.include_subdomains).set("Preload", it.preload)
    });
    let cors = rules.cors.as_ref().map(|it| {
        Object::empty()
            .set("Origins", &it.origins)
            .set("Methods", &it.methods)
            .set("Headers", &it.headers)
            .set("ExposeHeaders", &it.expose_headers)
            .set("Credentials", it.credentials)
            .set("MaxAge", it.max_age.map(nanos))
    });
    let sticky = match rules.sticky() {
        v1::route_rules::Sticky::Unspecified => "",
        v1::route_rules::Sticky::Cookie => "cookie",
        v1::route_rules::Sticky::ClientIp => "ip",
    };
    Object::empty()
        .set("Allow", &rules.allow)
        .set("BasicAuth", &rules.basic_auth)
        .set("ForwardAuth", forward_auth)
        .set("RateLimit", rate_limit)
        .set("RequestHeaders", &rules.request_headers)
        .set("ResponseHeaders", &rules.response_headers)
        .set("HSTS", hsts)
        .set("CORS", cors)
        .set("Redirect", &rules.redirect)
        .set("RedirectPaths", &rules.redirect_paths)
        .set("RedirectStatus", rules.redirect_status)
        .set("TrailingSlash", rules.trailing_slash)
        .set("AddPrefix", &rules.add_prefix)
        .set("Compress", rules.compress)
        .set("Sticky", sticky)
        .set("Retry", rules.retry)
        .set("ShareWith", &rules.share_with)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn every_option_has_a_key() {
        let wire = v1::Route {
            host: "a.test".to_owned(),
            path: "/api".to_owned(),
            port: 80,
            no_tls: false,
            tls_secret: "cert".to_owned(),
            strip_path: true,
            h2c: true,
            timeout: 2_000_000,
            max_body_bytes: 1_024,
            rules: None,
        };
        assert_eq!(
            Value::from(route(&wire)),
            json!({
                "Host": "a.test", "Path": "/api", "Port": 80, "TLS": "secret", "TLSSecret": "cert", "StripPath": true,
                "Protocol": "h2c", "Timeout": 2_000_000_000, "MaxBodyBytes": 1_024,
            })
        );
        let rules = v1::RouteRules {
            allow: vec!["10.0.0.0/8".to_owned()],
            hsts: Some(v1::Hsts { max_age: 1_000_000, include_subdomains: true, preload: false }),
            backend_tls: true,
            ..Default::default()
        };
        let shown = Value::from(route(&v1::Route { rules: Some(rules), ..wire }));
        assert_eq!((&shown["Protocol"], &shown["Rules"]["Allow"]), (&json!("h2"), &json!(["10.0.0.0/8"])));
        assert_eq!(
            shown["Rules"]["HSTS"],
            json!({ "MaxAge": 1_000_000_000, "IncludeSubdomains": true, "Preload": false })
        );
    }
}
