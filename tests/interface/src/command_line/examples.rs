//! Generates command lines that the current parser accepts. Only the recording of a release uses them.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::parse;

/// The sample values for every argument that accepts neither `x` nor `x=y`.
const COMMON_VALUES: &str = "1 0 -1 1024 0.5 true false 90s 1h30m 48h 64m 2GiB gpu=1 0.0.0.0:2378 /dev/null";

/// Sample values for flags with a special syntax. `--NAME-add` uses the values of `--NAME`.
const SPECIAL_VALUES: &[(&str, &str)] = &[
    ("autoscale", "min=2,max=4,cpu=0.5,concurrency=10,scale-down-after=1m off"),
    ("canary", "steps=5:50,interval=10s,promote=manual promote=auto on off"),
    ("sleep-after", "15m off"),
    ("depends-on", "db=started db=healthy,restart db=completed,optional db=launched"),
    ("detach-keys", "ctrl-a,d"),
    ("device", "/dev/fuse /dev/fuse:/dev/x:rw vendor.com/gpu=0"),
    ("format", "table json {{.ID}} 'table {{.ID}}' '{{json .}}'"),
    ("generic-resource", "gpu=all"),
    ("health-http", "/healthz 8080/healthz"),
    ("host", "db:10.0.0.1"),
    (
        "mount",
        "type=bind,source=/a,target=/b,readonly,bind-propagation=rprivate src=a,dst=/b,ro=false destination=/b \
         type=volume,source=a,target=/b,volume-nocopy,volume-subpath=c,volume-driver=local \
         type=tmpfs,target=/b,tmpfs-size=1m,tmpfs-mode=1777 type=nfs,source=s:/a,target=/b,nfs-opts=ro \
         target=/b,volume-opt=type=nfs,volume-opt=device=:/a,volume-opt=o=addr=s",
    ),
    ("network", "host none service:vpn name=a,alias=b,ip=10.0.0.2,ip6=fd00::2"),
    ("opt", "encrypted encrypted=false com.docker.network.driver.mtu=1400"),
    ("proxy-constraint", "node.role==manager"),
    ("proxy-ports", "8080,8443"),
    ("trusted-proxies", "192.0.2.0/24 192.0.2.1 cloudflare"),
    ("filter", "until=24h"),
    (
        "publish",
        "8080:80 53:53/udp 8000-8001:80-81 published=8080,target=80,protocol=udp,mode=host \
         target=80,mode=ingress,traffic=cluster,proxy-protocol=none target=80,traffic=prefer-local \
         target=80,traffic=local-only,proxy-protocol=v2",
    ),
    (
        "route",
        "a.test:80 a.test/api:80,tls=off,strip-path a.test:80,tls-secret=a,protocol=h2c,timeout=30s,max-body=10M",
    ),
    ("config", "source=a,target=/b,uid=1,gid=1,mode=0400"),
    ("secret", "source=a,target=b,uid=1,gid=1,mode=0400 src=a,dst=b source=a,env=B id=a,src=b id=a,env=B"),
    ("security-opt", "no-new-privileges no-new-privileges=false seccomp=unconfined seccomp=default"),
    ("ulimit", "nofile=1024 nofile=1024:2048"),
    ("volume", "/a:/b /a:/b:ro"),
];

/// Arguments with their values; `None` for a switch.
type Line<'a> = Vec<(&'a Arg, Option<String>)>;

/// Returns the shortest line for the command, for each value of each argument, and lines that combine many arguments.
/// Every argument must have a sample value.
pub(super) fn generate(parser: &mut Command, path: &str, arguments: &[&Arg]) -> Vec<String> {
    let mut complete = |line| complete(parser, path, arguments, line);
    let mut lines: Vec<Line<'_>> = complete(Vec::new()).into_iter().collect();
    let mut combined: Vec<Line<'_>> = Vec::new();
    for &arg in arguments {
        let values = sample_values(arg);
        let first = values.first().cloned().expect("the caller has checked for sample values");
        lines.extend(values.into_iter().filter_map(|value| complete(vec![(arg, value)])));
        if matches!(arg.get_action(), ArgAction::Help | ArgAction::Version) {
            continue;
        }
        let mut is_used = false;
        for line in &mut combined {
            let mut longer = line.clone();
            if !contains_arg(line, arg) {
                longer.push((arg, first.clone()));
            }
            if let Some(longer) = complete(longer) {
                (*line, is_used) = (longer, true);
            }
        }
        if !is_used {
            combined.extend(complete(vec![(arg, first)]));
        }
    }
    lines.iter().chain(&combined).map(|line| format_line(path, line)).collect()
}

pub(super) fn has_sample_value(arg: &Arg) -> bool {
    !sample_values(arg).is_empty()
}

/// Adds the arguments that `line` requires. Returns `None` if the parser still rejects the line.
fn complete<'a>(parser: &mut Command, path: &str, all: &[&'a Arg], mut line: Line<'a>) -> Option<Line<'a>> {
    // Each round adds an argument or returns.
    loop {
        let last = line.iter().filter_map(|(arg, _)| arg.get_index()).max();
        let mut unused = all.iter().copied().filter(|arg| !contains_arg(&line, arg));
        let next = match unused.clone().find(|arg| arg.is_positional() && arg.get_index() < last) {
            Some(skipped) => skipped,
            None => {
                let Err(error) = parse(parser, &format_line(path, &line)) else { return Some(line) };
                let flag = first_missing(&error)?.strip_prefix("--");
                unused.find(|arg| arg.get_long() == flag)?
            }
        };
        line.push((next, sample_values(next).into_iter().next()?));
    }
}

/// The first required argument that `error` reports as missing, e.g. `--token` or `<NAME>`.
fn first_missing(error: &clap::Error) -> Option<&str> {
    match (error.kind(), error.get(ContextKind::InvalidArg)?) {
        (ErrorKind::MissingRequiredArgument, ContextValue::Strings(names)) => {
            names.first()?.split(' ').next()
        }
        _ => None,
    }
}

fn contains_arg(line: &Line<'_>, arg: &Arg) -> bool {
    line.iter().any(|(used, _)| used.get_id() == arg.get_id())
}

fn format_line(path: &str, line: &Line<'_>) -> String {
    let mut line = line.clone();
    line.sort_by_key(|(arg, _)| arg.get_index());
    let mut words = vec![path.to_owned()];
    for (arg, value) in line {
        let flag = arg.get_long().map(|long| format!("--{long}"));
        let flag = flag.or_else(|| arg.get_short().map(|short| format!("-{short}")));
        let value = value.map(|value| if value.contains(' ') { format!("'{value}'") } else { value });
        let parts: Vec<String> = flag.into_iter().chain(value).collect();
        words.push(parts.join(if arg.is_require_equals_set() { "=" } else { " " }));
    }
    words.join(" ")
}

/// Returns the sample values that the value parser of `arg` accepts.
fn sample_values(arg: &Arg) -> Vec<Option<String>> {
    if !arg.get_action().takes_values() {
        return vec![None];
    }
    let alone = Arg::new("value").allow_hyphen_values(true).value_parser(arg.get_value_parser().clone());
    let mut alone = Command::new("test").arg(alone);
    let mut accepts = |value: &str| alone.try_get_matches_from_mut(["test", value]).is_ok();
    let mut values: Vec<String> = match ["x", "x=y"].into_iter().find(|value| accepts(value)) {
        Some(any) => vec![any.to_owned()],
        None => {
            // A value name such as `vip|dnsrr` lists the choices of a custom parser.
            let names = arg.get_value_names().unwrap_or_default().iter().flat_map(|name| name.split('|'));
            COMMON_VALUES.split(' ').chain(names).map(str::to_owned).collect()
        }
    };
    let choices = arg.get_possible_values();
    values.extend(choices.iter().flat_map(|choice| choice.get_name_and_aliases()).map(str::to_owned));
    let flag = arg.get_long().unwrap_or_default().trim_end_matches("-add");
    let special = SPECIAL_VALUES.iter().filter(|(name, _)| *name == flag);
    values.extend(special.flat_map(|(_, values)| shlex::split(values).expect("balanced quotes")));
    values.into_iter().filter(|value| accepts(value)).map(Some).collect()
}
