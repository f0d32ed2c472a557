//! The HTTP routes of a service's spec: the `--route` flags, and the routes for display.

use swarm_compose::route_syntax;
use swarm_model::Route;
use swarm_proto::v1;

/// Converts the service's routes from protobuf. Invalid routes are omitted, but the managers never store any.
pub fn from_service(service: &v1::Service) -> Vec<Route> {
    let routes = service.spec.iter().flat_map(|spec| &spec.routes);
    routes.filter_map(|route| Route::try_from(route.clone()).ok()).collect()
}

/// Whether clients connect to the service's tasks through a route or a published port.
pub fn is_server(service: &v1::Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.routes.iter().any(|it| it.port != 0) || !spec.ports.is_empty())
}

/// Adds the route of a `--route` value. It replaces a route with the same host and path.
pub fn add(routes: &mut Vec<v1::Route>, text: &str) -> Result<(), String> {
    let route = route_syntax::parse(text, None).map_err(|error| match &error.advice {
        Some(advice) => format!("the route {error}; {advice}"),
        None => format!("the route {error}"),
    })?;
    let route = v1::Route::from(&route);
    match routes.iter_mut().find(|old| old.host == route.host && old.path == route.path) {
        Some(old) => *old = route,
        None => routes.push(route),
    }
    Ok(())
}

/// Removes the route at `HOST[/PATH]`. Returns whether the route existed.
pub fn remove(routes: &mut Vec<v1::Route>, address: &str) -> bool {
    let before = routes.len();
    routes.retain(|route| !route_syntax::is_address_of(address, &route.host, &route.path));
    routes.len() < before
}

/// Names the route's rules without their values, except for the target of a redirect.
pub fn summarize_rules(route: &Route) -> String {
    let plain = Route { rules: Default::default(), ..route.clone() };
    let rules = route.options().filter(|(option, _)| (option.get)(&plain) != (option.get)(route));
    let mut words: Vec<String> = rules
        .filter_map(|(option, value)| match option.route_key() {
            "redirect" => Some(format!("redirect to {value}")),
            "protocol" => Some(format!("{value} backend")),
            "redirect_status" => None,
            key => Some(key.replace('_', "-")),
        })
        .collect();
    words.dedup();
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::flags::{CreateFlags, UpdateFlags};

    #[derive(Debug, Parser)]
    struct Create {
        #[command(flatten)]
        flags: CreateFlags,
    }

    #[derive(Debug, Parser)]
    struct Update {
        #[command(flatten)]
        flags: UpdateFlags,
    }

    fn created_spec() -> v1::ServiceSpec {
        let line = "create --route a.test:80 --route a.test/api:81,strip-path --route b.test:82,tls=off web";
        Create::parse_from(line.split(' ')).flags.spec()
    }

    fn route_strings(spec: v1::ServiceSpec) -> Vec<String> {
        from_service(&v1::Service { spec: Some(spec), ..Default::default() })
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn create_accepts_several_routes() {
        assert_eq!(
            route_strings(created_spec()),
            ["a.test:80", "a.test/api:81,strip-path", "b.test:82,tls=off"]
        );
    }

    #[test]
    fn update_replaces_and_removes_by_host_and_path() {
        let line =
            "update --route-add A.test/api/:90 --route-add c.test:91 --route-rm A.test/ --route-rm b.test/x";
        let flags = Update::parse_from(line.split(' ')).flags;
        let mut spec = created_spec();
        assert_eq!(
            flags.unmatched_removals(&spec),
            [
                "--route-rm b.test/x matches no entry: specify the HOST[/PATH] as shown by swarmctl service inspect"
            ]
        );
        flags.apply(&mut spec);
        assert_eq!(route_strings(spec), ["a.test/api:90", "b.test:82,tls=off", "c.test:91"]);
    }

    #[test]
    fn the_help_names_every_option() {
        let command = <Create as clap::CommandFactory>::command();
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some("route")).unwrap();
        let help = flag.get_help().unwrap().to_string();
        let words: Vec<_> = help.split([' ', '=', ',', ';']).collect();
        for option in swarm_model::route_options::OPTIONS {
            assert!(words.contains(&option.name), "{}", option.name);
        }
    }

    #[test]
    fn a_summary_has_no_header_values() {
        let summary = |text| summarize_rules(&route_syntax::parse(text, None).unwrap());
        assert_eq!(summary("a.test:80,strip-path,protocol=h2c"), "");
        assert_eq!(summary("a.test,redirect=b.test,redirect-status=301"), "redirect to b.test");
        assert_eq!(
            summary("a.test:80,protocol=https,allow=::1,allow=::2,request-header=A: token,hsts,hsts-preload"),
            "https backend, allow, request-headers, hsts"
        );
    }

    #[test]
    fn an_error_includes_the_fix() {
        assert_eq!(
            add(&mut Vec::new(), "a.test").unwrap_err(),
            "the route has no container port; use HOST[/PATH]:PORT, e.g. shop.example.com:8080 or shop.example.com/api:8080"
        );
    }
}
