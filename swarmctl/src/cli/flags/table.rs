//! The flags for a service's containers, labels, ports and placement, each defined once.
//!
//! `service create` and `run` use them as they are. On `service update`, a list flag becomes `--NAME-add` and
//! `--NAME-rm`.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use swarm_proto::v1;

use super::task::to_micros;
use crate::cli::{load_policy, parse, routes};

type Spec = v1::ServiceSpec;

struct FlagDefinition {
    name: &'static str,
    short: Option<char>,
    /// Docker's other names for the flag, which `service create` and `run` accept.
    aliases: &'static [&'static str],
    /// The value's placeholder in the help text.
    value_name: &'static str,
    kind: FlagKind,
    help: &'static str,
    set: fn(&mut Spec, &str) -> Result<(), String>,
}

enum FlagKind {
    /// `--NAME VALUE`
    Value,
    /// `--NAME[=false]`
    Switch,
    /// `--NAME VALUE` on creation, `--NAME-add VALUE` and `--NAME-rm KEY` on update.
    List {
        key: &'static str,
        /// Removes the entries with the given key, and returns whether any existed.
        remove: fn(&mut Spec, &str) -> bool,
    },
}

type SetFn = fn(&mut Spec, &str) -> Result<(), String>;
type RemoveFn = fn(&mut Spec, &str) -> bool;

const fn value_flag(
    name: &'static str,
    value_name: &'static str,
    help: &'static str,
    set: SetFn,
) -> FlagDefinition {
    FlagDefinition { name, short: None, aliases: &[], value_name, kind: FlagKind::Value, help, set }
}

const fn switch_flag(name: &'static str, help: &'static str, set: SetFn) -> FlagDefinition {
    let kind = FlagKind::Switch;
    FlagDefinition { name, short: None, aliases: &[], value_name: "true|false", kind, help, set }
}

const fn list_flag(
    name: &'static str,
    (value_name, key): (&'static str, &'static str),
    help: &'static str,
    set: SetFn,
    remove: RemoveFn,
) -> FlagDefinition {
    let kind = FlagKind::List { key, remove };
    FlagDefinition { name, short: None, aliases: &[], value_name, kind, help, set }
}

impl FlagDefinition {
    const fn short(self, letter: char) -> Self {
        Self { short: Some(letter), ..self }
    }

    const fn aliases(self, aliases: &'static [&'static str]) -> Self {
        Self { aliases, ..self }
    }
}

#[rustfmt::skip]
static DEFINITIONS: &[FlagDefinition] = &[
    // Service-level settings.
    list_flag("label", ("KEY=VALUE", "KEY"), "Service label",
        |spec, text| { let (key, value) = parse::label(text)?; spec.labels.insert(key, value); Ok(()) },
        |spec, key| spec.labels.remove(key).is_some()).short('l'),
    list_flag("publish", ("PORT", "PORT"), "Publish a port, e.g. 8080:80, 8080:80/udp, 127.0.0.1:8080:80 or published=8080,target=80,mode=host; traffic=prefer-local|local-only prefers or requires tasks on the node that receives the connection; proxy-protocol=v2 sends the PROXY protocol header",
        |spec, text| parse::add_ports(&mut spec.ports, text),
        |spec, wanted| parse::remove_ports(&mut spec.ports, wanted)).short('p'),
    list_flag("route", ("HOST[/PATH]:PORT", "HOST[/PATH]"), "Forward HTTPS requests for a host and path prefix to a container port, e.g. shop.example.com:8080, with an automatic certificate; options follow after commas: tls=off for plain HTTP, tls-secret=NAME for a secret with the PEM chain and key, strip-path to remove the prefix, protocol=h2c for gRPC, timeout=60s for the response headers, max-body=10M to limit request bodies; access rules: allow=CIDR, basic-auth=SECRET, forward-auth=http://SERVICE:PORT/PATH, auth-header=NAME, rate-limit=100/m, rate-burst=20; headers: request-header=NAME:VALUE, response-header=NAME:VALUE, hsts, hsts-subdomains, hsts-preload, cors=ORIGIN, cors-method=METHOD, cors-header=NAME, cors-expose=NAME, cors-credentials, cors-max-age=10m; redirects: redirect=TARGET instead of a port, redirect-path=/OLD=/NEW, redirect-status=302, trailing-slash; others: add-prefix=/PATH, compress, sticky, retry, share-with=STACK; repeat an option for several values, and put an option that contains a comma in double quotes",
        |spec, text| routes::add(&mut spec.routes, text),
        |spec, address| routes::remove(&mut spec.routes, address)),
    value_flag("autoscale", "KEY=VALUE,…|off", "Change the replica count with the load, e.g. min=2,max=10,cpu=0.5; min (default 1) and max (required) bound the count; cpu is the target CPUs per task and concurrency the target requests in flight per task, and 0 removes a target; scale-down-after (default 5m) is how long the load must be low before replicas are removed; an update keeps omitted keys",
        load_policy::set_autoscale),
    value_flag("canary", "KEY=VALUE,…|on|off", "Send a growing share of the routes' clients to a new version before it replaces all tasks; steps are percentages (default 5:25:50); interval is the shortest duration of a step (default 1m); promote=manual waits for swarmctl service promote after the last step (default auto); on sets no key; an update keeps omitted keys",
        load_policy::set_canary),
    value_flag("sleep-after", "DURATION|off", "Stop the tasks of the service, and of the dependencies that only it uses, after this long without a request, e.g. 15m; the next request wakes them; needs a route [default: off]",
        load_policy::set_sleep_after),
    value_flag("ready-timeout", "DURATION", "Time that a deployment gives a new task to pass its health check and listen on its ports [default: 10m]",
        load_policy::set_ready_timeout),
    switch_flag("ready-ports", "Count a new task as running only when it listens on its route ports and on the published ports that its predecessor listened on [default: true]",
        |spec, text| { spec.readiness.get_or_insert_default().skip_ports = !parse::boolean(text)?; Ok(()) }),
    switch_flag("ready-requests", "Fail an update whose new tasks fail most requests of the routes while the old tasks did not; set to false e.g. for a maintenance page [default: true]",
        |spec, text| { spec.readiness.get_or_insert_default().ignore_requests = !parse::boolean(text)?; Ok(()) }),
    value_flag("replace-outliers", "DURATION|on|off", "Replace a task without data that the proxies have ejected for this long, because it serves worse than the other replicas; on means 3m; needs a route [default: off]",
        load_policy::set_replace_outliers),
    list_flag("constraint", ("KEY==VALUE", "KEY==VALUE"), "Placement constraint, e.g. node.labels.ssd==true",
        |spec, text| { upsert(&mut placement(spec).constraints, text.to_owned(), |a, b| without_whitespace(a) == without_whitespace(b)); Ok(()) },
        |spec, text| remove_matching(&mut placement(spec).constraints, |old| without_whitespace(old) == without_whitespace(text))),
    list_flag("placement-pref", ("spread=KEY", "spread=KEY"), "Spread tasks over the values of a label, e.g. spread=node.labels.zone",
        |spec, text| { upsert(&mut placement(spec).preferences, text.to_owned(), |a, b| a == b); Ok(()) },
        |spec, text| remove_matching(&mut placement(spec).preferences, |old| old == text)),
    value_flag("placement-group", "NAME", "Placement group name; services in the same group run on the same node; '' for none",
        |spec, text| { text.clone_into(&mut placement(spec).group); Ok(()) }),
    list_flag("generic-resource", ("KIND=NUMBER|all", "KIND"), "Reserve a resource of the node, e.g. gpu=1; the environment variable DOCKER_RESOURCE_GPU tells the task what was reserved",
        |spec, text| { let (kind, amount) = parse::generic_resource(text)?; container(spec).generic_resources.insert(kind, amount); Ok(()) },
        |spec, kind| container(spec).generic_resources.remove(kind).is_some()),
    value_flag("gpus", "NUMBER|all", "Number of the node's GPUs to reserve for each task; 0 for none",
        |spec, text| parse::set_gpus(container(spec), text)),
    switch_flag("follow-tag", "Update the service automatically when its image tag points to a new image",
        |spec, text| { spec.follow_tag = parse::boolean(text)?; Ok(()) }),
    // Dependencies and schedules.
    list_flag("depends-on", ("SERVICE[=healthy]", "SERVICE"), "Start tasks only after the named service is running (db), healthy (db=healthy) or completed (db=completed), or after its container has started (db=launched); append ,restart to restart when that service's tasks are replaced, or ,optional to start even if that service fails",
        |spec, text| { upsert(&mut spec.depends_on, parse::dependency(text)?, |a, b| a.service == b.service); Ok(()) },
        |spec, name| remove_matching(&mut spec.depends_on, |old| old.service == name)),
    value_flag("schedule", "CRON", "Cron schedule of a job, e.g. '0 3 * * *' for 03:00 daily; with '' the job runs when it is updated",
        |spec, text| { if text.is_empty() { spec.schedule = None } else { text.clone_into(&mut spec.schedule.get_or_insert_default().cron) }; Ok(()) }),
    value_flag("schedule-zone", "ZONE", "Time zone of the schedule, e.g. Europe/Berlin [default: UTC]",
        |spec, text| { text.clone_into(&mut spec.schedule.get_or_insert_default().time_zone); Ok(()) }),
    value_flag("schedule-overlap", "skip|queue", "Action when a run is due while the previous run is still active [default: skip]",
        |spec, text| { spec.schedule.get_or_insert_default().overlap = parse::schedule_overlap(text)? as i32; Ok(()) }),
    // The container's process.
    value_flag("entrypoint", "COMMAND", "Override the image's entrypoint; '' for none",
        |spec, text| { container(spec).entrypoint = parse::entrypoint(text)?; Ok(()) }),
    list_flag("env", ("KEY=VALUE", "KEY"), "Environment variable; templates such as {{.Task.Slot}} are expanded",
        |spec, text| { if let Some(it) = parse::container_env(text)? { upsert_variable(&mut container(spec).env, it); } Ok(()) },
        |spec, key| remove_matching(&mut container(spec).env, |entry| variable_name(entry) == key)).short('e'),
    value_flag("workdir", "DIR", "Working directory in the container",
        |spec, text| { text.clone_into(&mut container(spec).workdir); Ok(()) }).short('w'),
    value_flag("user", "USER", "Run as this user: uid[:gid] or name[:group]",
        |spec, text| { text.clone_into(&mut container(spec).user); Ok(()) }).short('u'),
    list_flag("group", ("GROUP", "GROUP"), "Supplementary group",
        |spec, text| { upsert(&mut container(spec).groups, text.to_owned(), |a, b| a == b); Ok(()) },
        |spec, text| remove_matching(&mut container(spec).groups, |old| old == text)),
    value_flag("hostname", "NAME", "Host name of the container; templates such as {{.Task.Slot}} are expanded",
        |spec, text| { text.clone_into(&mut container(spec).hostname); Ok(()) }),
    list_flag("container-label", ("KEY=VALUE", "KEY"), "Container label",
        |spec, text| { let (key, value) = parse::label(text)?; container(spec).labels.insert(key, value); Ok(()) },
        |spec, key| container(spec).labels.remove(key).is_some()),
    switch_flag("init", "Run an init process as PID 1 of the container",
        |spec, text| { container(spec).init = parse::boolean(text)?; Ok(()) }),
    switch_flag("keep-unhealthy", "Report a failing health check instead of replacing the task",
        |spec, text| { container(spec).keep_unhealthy = parse::boolean(text)?; Ok(()) }),
    switch_flag("restart-in-place", "Restart an exited container instead of replacing its task; the replica also keeps its host name and files through stop and start, and a single stop-first replica keeps its IP addresses",
        |spec, text| { spec.task.get_or_insert_default().restart.get_or_insert_default().in_place = parse::boolean(text)?; Ok(()) }),
    switch_flag("tty", "Allocate a TTY, for swarmctl attach",
        |spec, text| { container(spec).tty = parse::boolean(text)?; Ok(()) }).short('t'),
    value_flag("stop-signal", "SIGNAL", "Signal that stops the container [default: the image's, or SIGTERM]",
        |spec, text| { text.clone_into(&mut container(spec).stop_signal); Ok(()) }),
    value_flag("stop-grace-period", "DURATION", "Time between the stop signal and SIGKILL [default: 10s]",
        |spec, text| { container(spec).stop_grace_period = Some(to_micros(parse::duration(text)?)); Ok(()) }),
    value_flag("log-driver", "DRIVER", "Also send the output to syslog or journald; with json-file, local, none or '' it is only kept on the node",
        |spec, text| { parse::set_log_driver(container(spec), text); Ok(()) }),
    value_flag("log-opt", "KEY=VALUE", "Logging driver option, e.g. tag={{.Name}}; KEY= removes it; syslog-address and TLS files require the admin role",
        |spec, text| parse::set_log_option(container(spec), text)),
    // File systems, secrets and devices.
    switch_flag("read-only", "Make the root file system read-only",
        |spec, text| { container(spec).read_only = parse::boolean(text)?; Ok(()) }),
    list_flag("mount", ("MOUNT", "TARGET"), "Mount: type=bind|volume|tmpfs|nfs,source=…,target=…[,readonly]; a volume without a source is deleted with its task; for nfs, source=SERVER:/PATH",
        |spec, text| { upsert(&mut container(spec).mounts, parse::mount(text)?, |a, b| a.target == b.target); Ok(()) },
        |spec, target| remove_matching(&mut container(spec).mounts, |mount| mount.target == target)),
    list_flag("secret", ("SECRET", "NAME"), "Secret: NAME, or source=NAME,target=FILE,uid=0,gid=0,mode=0400, or source=NAME,env=VARIABLE",
        |spec, text| { upsert_file(container(spec), parse::secret(text)?); Ok(()) },
        |spec, name| remove_matching(&mut container(spec).files, |file| file.kind() == v1::FileKind::Secret && file.source == name)),
    list_flag("config", ("CONFIG", "NAME"), "Config: NAME, or source=NAME,target=/FILE,uid=0,gid=0,mode=0444",
        |spec, text| { upsert_file(container(spec), parse::config(text)?); Ok(()) },
        |spec, name| remove_matching(&mut container(spec).files, |file| file.kind() == v1::FileKind::Config && file.source == name)),
    list_flag("device", ("HOST[:CONTAINER[:rwm]]", "HOST"), "Host device, e.g. /dev/fuse, or a CDI device, e.g. nvidia.com/gpu=0; requires the admin role",
        |spec, text| parse::add_device(container(spec), text),
        |spec, name| remove_matching(&mut container(spec).devices, |device| device.path_on_host == name) | remove_matching(&mut container(spec).named_devices, |old| old == name)),
    value_flag("shm-size", "BYTES", "Size of /dev/shm [default: 64m]",
        |spec, text| { container(spec).shm_bytes = parse::bytes(text)?; Ok(()) }),
    // Networking.
    list_flag("network", ("NETWORK", "NAME"), "Network to join: NAME, or name=NAME,alias=ALIAS,ip=ADDRESS (with a fixed address, the service can have only one task, which stops before its replacement starts); service:NAME shares another service's network namespace; none has only loopback; host is the node's network and requires the admin role",
        |spec, text| { let (network, address) = parse::network(text)?; upsert_network(container(spec), network, address); Ok(()) },
        |spec, name| match name {
            "host" => std::mem::take(&mut container(spec).host_network),
            "none" => std::mem::take(&mut container(spec).no_network),
            name if name.strip_prefix("service:").is_some_and(|of| of == container(spec).network_of) => {
                !std::mem::take(&mut container(spec).network_of).is_empty()
            }
            name => {
                container(spec).chosen_addresses.retain(|address| address.network != name);
                if container(spec).primary_network == name {
                    container(spec).primary_network.clear();
                }
                remove_matching(&mut container(spec).networks, |network| network.name == name)
            }
        }),
    value_flag("primary-network", "NAME", "Network to use as eth0; it provides the default route and the address that the container's host name resolves to; '' for none",
        |spec, text| { text.clone_into(&mut container(spec).primary_network); Ok(()) }),
    value_flag("endpoint-mode", "vip|dnsrr", "Whether the service name resolves to a load-balanced virtual IP or to the tasks' addresses [default: vip]",
        |spec, text| { spec.endpoint_mode = parse::endpoint_mode(text)? as i32; Ok(()) }),
    value_flag("session-affinity", "client-ip|none", "Send all connections from one client address to the same task, on published ports and networks [default: none]",
        |spec, text| { spec.session_affinity = parse::session_affinity(text)? as i32; Ok(()) }),
    list_flag("host", ("NAME:ADDRESS", "NAME"), "Entry for /etc/hosts; the special address host-gateway resolves to the task's node and requires the admin role",
        |spec, text| { upsert(&mut container(spec).hosts, parse::host_entry(text)?, |a, b| a == b); Ok(()) },
        |spec, name| remove_matching(&mut container(spec).hosts, |host| host.name == name || format!("{}:{}", host.name, host.address) == name)).aliases(&["add-host"]),
    list_flag("dns", ("ADDRESS", "ADDRESS"), "DNS server to use instead of the node's",
        |spec, text| { upsert(&mut container(spec).dns, text.to_owned(), |a, b| a == b); Ok(()) },
        |spec, text| remove_matching(&mut container(spec).dns, |old| old == text)),
    list_flag("dns-search", ("DOMAIN", "DOMAIN"), "DNS search domain to use instead of the node's; '.' for none",
        |spec, text| { upsert(&mut container(spec).dns_search, text.to_owned(), |a, b| a == b); Ok(()) },
        |spec, text| remove_matching(&mut container(spec).dns_search, |old| old == text)),
    list_flag("dns-option", ("OPTION", "OPTION"), "Resolver option, e.g. ndots:2",
        |spec, text| { upsert(&mut container(spec).dns_options, text.to_owned(), |a, b| a == b); Ok(()) },
        |spec, text| remove_matching(&mut container(spec).dns_options, |old| old == text)),
    // Privileges and namespaces.
    value_flag("cap-add", "CAPABILITY", "Linux capability to add, e.g. NET_ADMIN; many capabilities require the admin role",
        |spec, text| { move_capability(container(spec), text, |it| (&mut it.cap_drop, &mut it.cap_add)); Ok(()) }),
    value_flag("cap-drop", "CAPABILITY", "Linux capability to drop, or ALL",
        |spec, text| { move_capability(container(spec), text, |it| (&mut it.cap_add, &mut it.cap_drop)); Ok(()) }),
    switch_flag("privileged", "Give the container all privileges of the node's root; requires the admin role",
        |spec, text| { container(spec).privileged = parse::boolean(text)?; Ok(()) }),
    value_flag("security-opt", "OPTION", "no-new-privileges stops setuid programs from gaining privileges, and no-new-privileges=false allows it [default: set by cluster update --privileges]; seccomp=unconfined disables the system call filter and requires the admin role",
        |spec, text| parse::apply_security_opt(container(spec), text)),
    value_flag("docker-api", "restricted|read-only|deployer|admin|host", "Access level of the cluster's Docker API for tasks that mount /var/run/docker.sock; restricted is read-only and hides environment values and config contents; host mounts the node's own socket; all levels except restricted require the admin role [default: restricted]",
        |spec, text| { container(spec).docker_api = parse::docker_api(text)? as i32; Ok(()) }),
    value_flag("docker-api-scope", "cluster|node", "Containers that a task sees through /var/run/docker.sock; node shows only those of the task's node [default: cluster]",
        |spec, text| { container(spec).docker_api_node_scope = parse::is_node_scope(text)?; Ok(()) }),
    value_flag("pid", "host|private", "PID namespace; host shares the node's and requires the admin role",
        |spec, text| { container(spec).host_pid = parse::is_host_mode("pid", "private", text)?; Ok(()) }),
    value_flag("userns", "host|private", "User namespace; private maps container root to an unprivileged host UID [default: host]",
        |spec, text| { container(spec).private_users = !parse::is_host_mode("userns", "private", text)?; Ok(()) }),
    // Kernel parameters and cgroup settings.
    list_flag("sysctl", ("KEY=VALUE", "KEY"), "Kernel parameter, e.g. net.core.somaxconn=1024",
        |spec, text| { let (key, value) = parse::key_value(text)?; container(spec).sysctls.insert(key, value); Ok(()) },
        |spec, key| container(spec).sysctls.remove(key).is_some()),
    list_flag("ulimit", ("NAME=SOFT[:HARD]", "NAME"), "Resource limit of each process, e.g. nofile=1024:2048",
        |spec, text| { upsert(&mut container(spec).ulimits, parse::ulimit(text)?, |a, b| a.name == b.name); Ok(()) },
        |spec, name| remove_matching(&mut container(spec).ulimits, |limit| limit.name == name)),
    value_flag("oom-score-adj", "N", "OOM killer preference from -1000 to 1000; higher values are killed first, and negative values require the admin role",
        |spec, text| { container(spec).oom_score_adj = parse::number(text)?; Ok(()) }),
    value_flag("cpu-shares", "N", "Relative CPU weight under contention; 1024 equals one CPU [default: derived from --reserve-cpu]",
        |spec, text| { container(spec).cpu_shares = parse::number(text)?; Ok(()) }),
    value_flag("cpu-burst", "DURATION", "Unused CPU time that a task may save up and spend above --limit-cpu, e.g. 20ms; 0 for none",
        |spec, text| { container(spec).cpu_burst = to_micros(parse::duration(text)?); Ok(()) }),
    value_flag("cpuset-cpus", "CPUS", "CPUs that the container may use, e.g. 0-3,5",
        |spec, text| { text.clone_into(&mut container(spec).cpuset_cpus); Ok(()) }),
    value_flag("cpuset-mems", "NODES", "NUMA memory nodes that the container may use, e.g. 0,1",
        |spec, text| { text.clone_into(&mut container(spec).cpuset_mems); Ok(()) }),
    value_flag("memory-swap", "BYTES", "Limit of memory plus swap; -1 for unlimited swap [default: equal to --limit-memory]",
        |spec, text| { container(spec).memory_swap_bytes = parse::bytes_or_unlimited(text)?; Ok(()) }),
    value_flag("memory-swappiness", "N", "Tendency to swap, from 0 to 100; applies only on nodes with cgroup v1 (-1: the node's setting)",
        |spec, text| { container(spec).memory_swappiness = (text != "-1").then(|| parse::number(text)).transpose()?; Ok(()) }),
    value_flag("blkio-weight", "N", "Relative block I/O weight under contention, from 10 to 1000",
        |spec, text| { container(spec).blkio_weight = parse::number(text)?; Ok(()) }),
];

/// The flags from [`DEFINITIONS`] that were given on the command line.
#[derive(Debug, Clone, Default)]
pub struct TableFlags<const UPDATE: bool> {
    /// The values to set, each with its flag's index in [`DEFINITIONS`].
    assignments: Vec<(usize, String)>,
    removals: Vec<(usize, String)>,
}

impl<const UPDATE: bool> TableFlags<UPDATE> {
    pub fn apply(&self, spec: &mut Spec) {
        self.remove_from(spec);
        for (index, text) in &self.assignments {
            (DEFINITIONS[*index].set)(spec, text).expect("it was understood when it was read");
        }
    }

    /// Returns the values that name another service, each with the offset of that name.
    pub fn service_references(&mut self) -> Vec<(&mut String, usize)> {
        let values = self.assignments.iter_mut().chain(&mut self.removals);
        let references = values.filter_map(|(index, text)| match DEFINITIONS[*index].name {
            "depends-on" => Some((text, 0)),
            "network" if text.starts_with("service:") => Some((text, "service:".len())),
            _ => None,
        });
        references.collect()
    }

    /// Returns a message for each `--NAME-rm` flag that matches nothing, which is otherwise easy to overlook.
    pub fn unmatched_removals(&self, spec: &Spec) -> Vec<String> {
        self.remove_from(&mut spec.clone())
    }

    fn remove_from(&self, spec: &mut Spec) -> Vec<String> {
        let mut missing = Vec::new();
        for (index, text) in &self.removals {
            let FlagDefinition { name, kind: FlagKind::List { key, remove }, .. } = &DEFINITIONS[*index]
            else {
                continue;
            };
            if !remove(spec, text) {
                missing.push(format!(
                    "--{name}-rm {text} matches no entry: specify the {key} as shown by swarmctl \
                     service inspect"
                ));
            }
        }
        missing
    }
}

impl FlagDefinition {
    fn base_arg(&'static self, name: String) -> Arg {
        let set = self.set;
        let validate = move |text: &str| set(&mut Spec::default(), text).map(|()| text.to_owned());
        let argument = Arg::new(name.clone()).long(name).help(self.help).value_name(self.value_name);
        argument.value_parser(validate).action(ArgAction::Append).allow_negative_numbers(true)
    }

    fn clap_args(&'static self, update: bool) -> Vec<Arg> {
        let arg = match &self.kind {
            FlagKind::List { key, .. } if update => {
                let name = format!("{}-rm", self.name);
                let remove = Arg::new(name.clone()).long(name).value_name(*key).action(ArgAction::Append);
                let remove = remove.help(format!("Remove an entry that --{0} or --{0}-add set", self.name));
                return vec![self.base_arg(format!("{}-add", self.name)), remove];
            }
            FlagKind::List { .. } | FlagKind::Value => {
                self.base_arg(self.name.to_owned()).aliases(self.aliases)
            }
            FlagKind::Switch => self
                .base_arg(self.name.to_owned())
                .num_args(0..=1)
                .default_missing_value("true")
                .require_equals(true),
        };
        vec![match self.short {
            Some(letter) => arg.short(letter),
            None => arg,
        }]
    }
}

impl<const UPDATE: bool> Args for TableFlags<UPDATE> {
    fn augment_args(command: Command) -> Command {
        command.args(DEFINITIONS.iter().flat_map(|definition| definition.clap_args(UPDATE)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const UPDATE: bool> FromArgMatches for TableFlags<UPDATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut options = Self::default();
        options.update_from_arg_matches(matches)?;
        Ok(options)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for (index, definition) in DEFINITIONS.iter().enumerate() {
            let values_of = |name: &str| {
                let values = matches.get_many::<String>(name).into_iter().flatten();
                values.map(|text| (index, text.clone())).collect::<Vec<_>>()
            };
            let name = definition.name;
            if UPDATE && matches!(definition.kind, FlagKind::List { .. }) {
                self.assignments.extend(values_of(&format!("{name}-add")));
                self.removals.extend(values_of(&format!("{name}-rm")));
            } else {
                self.assignments.extend(values_of(name));
            }
        }
        Ok(())
    }
}

fn container(spec: &mut Spec) -> &mut v1::ContainerSpec {
    spec.task.get_or_insert_default().container.get_or_insert_default()
}

fn placement(spec: &mut Spec) -> &mut v1::Placement {
    spec.task.get_or_insert_default().placement.get_or_insert_default()
}

/// Adds an entry, or replaces the entry for which `same` holds.
fn upsert<T>(list: &mut Vec<T>, new: T, same: impl Fn(&T, &T) -> bool) {
    match list.iter_mut().find(|old| same(old, &new)) {
        Some(old) => *old = new,
        None => list.push(new),
    }
}

/// Removes the matching entries, and returns whether any existed.
fn remove_matching<T>(list: &mut Vec<T>, should_remove: impl Fn(&T) -> bool) -> bool {
    let before = list.len();
    list.retain(|entry| !should_remove(entry));
    list.len() < before
}

/// Adds or updates a network. `host` is the node's network, and `service:NAME` is that of another service's tasks.
fn upsert_network(
    container: &mut v1::ContainerSpec,
    mut network: v1::NetworkUse,
    address: v1::ChosenAddress,
) {
    if let Some(service) = network.name.strip_prefix("service:") {
        return service.clone_into(&mut container.network_of);
    }
    match network.name.as_str() {
        "host" => container.host_network = true,
        "none" => container.no_network = true,
        name => {
            // Existing aliases and addresses on the network are kept, unless `--network-rm` is also given.
            if !(address.ipv4.is_empty() && address.ipv6.is_empty()) {
                upsert(&mut container.chosen_addresses, address, |a, b| a.network == b.network);
            }
            for alias in container.networks.iter().filter(|it| it.name == name).flat_map(|it| &it.aliases) {
                upsert(&mut network.aliases, alias.clone(), |a, b| a == b);
            }
            upsert(&mut container.networks, network, |a, b| a.name == b.name);
        }
    }
}

/// Adds a secret or config, replacing any that has the same target in the container.
fn upsert_file(container: &mut v1::ContainerSpec, file: v1::FileUse) {
    upsert(&mut container.files, file, |a, b| (&a.target, &a.env) == (&b.target, &b.env));
}

/// Adds `KEY=VALUE`, replacing any variable of the same name.
pub fn upsert_variable(env: &mut Vec<String>, variable: String) {
    upsert(env, variable, |a, b| variable_name(a) == variable_name(b));
}

fn variable_name(entry: &str) -> &str {
    entry.split('=').next().unwrap_or(entry)
}

fn without_whitespace(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace()).collect()
}

/// Moves a capability between the add and drop lists, so that it is never in both.
fn move_capability(
    container: &mut v1::ContainerSpec,
    name: &str,
    lists: fn(&mut v1::ContainerSpec) -> (&mut Vec<String>, &mut Vec<String>),
) {
    let (from, to) = lists(container);
    remove_matching(from, |old| old.eq_ignore_ascii_case(name));
    upsert(to, name.to_owned(), |a, b| a.eq_ignore_ascii_case(b));
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line<const UPDATE: bool> {
        #[command(flatten)]
        options: TableFlags<UPDATE>,
    }

    fn apply_flags<const UPDATE: bool>(spec: &Spec, line: &str) -> Spec {
        let line = Line::<UPDATE>::try_parse_from(std::iter::once("x").chain(line.split(' ')));
        let mut spec = spec.clone();
        line.unwrap_or_else(|error| panic!("{error}")).options.apply(&mut spec);
        spec
    }

    #[test]
    fn list_entries_are_added_and_removed_by_key() {
        let none = Spec::default();
        for (create, remove) in [
            ("--env A=1", "--env-rm A"),
            ("--label a=1 --container-label b", "--label-rm a --container-label-rm b"),
            ("--mount type=tmpfs,target=/t", "--mount-rm /t"),
            ("--host db:10.0.0.9 --dns 1.1.1.1", "--host-rm db --dns-rm 1.1.1.1"),
            ("--device /dev/fuse", "--device-rm /dev/fuse"),
            ("--generic-resource gpu=2", "--generic-resource-rm gpu"),
            (
                "--sysctl net.core.somaxconn=9 --ulimit nofile=9",
                "--sysctl-rm net.core.somaxconn --ulimit-rm nofile",
            ),
            ("--publish 8080:80", "--publish-rm 80"),
            (
                "--depends-on db=healthy --depends-on init=completed",
                "--depends-on-rm db --depends-on-rm init",
            ),
            ("--network a --network name=b,alias=c", "--network-rm a --network-rm b"),
            ("--network a --primary-network a", "--network-rm a"),
            ("--network service:vpn", "--network-rm service:vpn"),
            ("--endpoint-mode dnsrr", "--endpoint-mode vip"),
            ("--privileged --pid host --network host", "--privileged=false --pid private --network-rm host"),
            ("--log-opt tag=a --log-driver syslog", "--log-driver="),
            ("--userns private", "--userns host"),
            ("--memory-swappiness 0", "--memory-swappiness -1"),
            ("--security-opt seccomp=unconfined", "--security-opt seccomp=default"),
            (
                "--shm-size 1g --oom-score-adj -5 --memory-swap -1",
                "--shm-size 0 --oom-score-adj 0 --memory-swap 0",
            ),
        ] {
            let created = apply_flags::<false>(&none, create);
            assert_ne!(created, none, "{create}");
            let mut remaining = apply_flags::<true>(&created, remove);
            // An empty protobuf message is equivalent to an absent one.
            if remaining.task
                == Some(v1::TaskSpec { container: Some(v1::ContainerSpec::default()), ..Default::default() })
            {
                remaining.task = None;
            }
            assert_eq!(remaining, none, "{remove}");
        }
    }

    #[test]
    fn a_capability_is_either_added_or_dropped() {
        let both = apply_flags::<false>(&Spec::default(), "--cap-drop ALL --cap-add CHOWN --cap-add net_raw");
        let dropped = apply_flags::<true>(&both, "--cap-drop NET_RAW");
        let container = dropped.task.and_then(|task| task.container).unwrap_or_default();
        assert_eq!(
            (container.cap_add, container.cap_drop),
            (vec!["CHOWN".to_owned()], vec!["ALL".to_owned(), "NET_RAW".to_owned()])
        );
    }

    #[test]
    fn invalid_values_are_rejected_during_parsing() {
        for bad in [
            "--device=/dev/a:/dev/b:rwx:1",
            "--network=alias=db",
            "--network=name=app,ip=10.0.0.300",
            "--network=container:vpn",
            "--cpu-shares=many",
            "--env==x",
            "--generic-resource=gpu=0",
        ] {
            assert!(Line::<false>::try_parse_from(["x", bad]).is_err(), "{bad}");
        }
    }
}
