//! Simulated customers. Their orders run concurrently, because an order on a killed host hangs until its timeout.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_tests::e2e::{Cluster, eventually};

const ORDER_INTERVAL: Duration = Duration::from_millis(200);

pub struct Customers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    orders: Mutex<Vec<Order>>,
}

struct Order {
    node: u16,
    article: String,
    finished_at: Instant,
    outcome: Result<(), String>,
}

impl Customers {
    pub fn start(cluster: &Cluster, nodes: u16) -> Self {
        Self::start_with(cluster, nodes, None)
    }

    /// With a `pause`, each node's customer waits for the response and then pauses, which cannot overload the machine.
    pub fn start_with(cluster: &Cluster, nodes: u16, pause: Option<Duration>) -> Self {
        let (shared, mut threads) = (Arc::new(Shared::default()), Vec::new());
        for node in 1..=nodes {
            let (address, cookies) =
                (cluster.address(node), cluster.directory().join(format!("cookies-{node}")));
            // The certificate may reach the node after `up` has returned.
            eventually("a customer logs in", || post(address, &cookies, "login", "name=ada"));
            let shared = Arc::clone(&shared);
            let order = move |shared: &Shared, number: u32| {
                let article = format!("{address}-{number}");
                let outcome = post(address, &cookies, "orders", &format!("article={article}"));
                shared.orders.lock().push(Order { node, article, finished_at: Instant::now(), outcome });
            };
            threads.push(thread::spawn(move || {
                let (order, shared) = (&order, &*shared);
                thread::scope(|scope| {
                    for number in (0..).take_while(|_| !shared.stop.load(Ordering::Relaxed)) {
                        match pause {
                            Some(_) => order(shared, number),
                            None => drop(scope.spawn(move || order(shared, number))),
                        }
                        thread::sleep(pause.unwrap_or(ORDER_INTERVAL));
                    }
                });
            }));
        }
        Self { shared, threads }
    }

    /// The number of orders that finished after `since`, and the errors of those that failed.
    pub fn orders_since(&self, since: Instant) -> (usize, Vec<String>) {
        let orders = self.shared.orders.lock();
        let orders = || orders.iter().filter(|order| order.finished_at > since);
        (orders().count(), orders().filter_map(|order| order.outcome.clone().err()).collect())
    }

    /// The longest time after `since` in which one of `nodes` confirmed no order.
    pub fn longest_gap(&self, since: Instant, nodes: &[u16]) -> Duration {
        let orders = self.shared.orders.lock();
        let gap = |node: &u16| {
            let confirmed =
                orders.iter().filter(|it| it.node == *node && it.finished_at > since && it.outcome.is_ok());
            let times: Vec<Instant> = [since]
                .into_iter()
                .chain(confirmed.map(|it| it.finished_at))
                .chain([Instant::now()])
                .collect();
            times.windows(2).map(|pair| pair[1] - pair[0]).max()
        };
        nodes.iter().filter_map(gap).max().unwrap_or_default()
    }

    /// Stops ordering, and returns the articles of all confirmed orders.
    pub fn stop(mut self) -> Vec<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        self.confirmed()
    }

    pub fn confirmed(&self) -> Vec<String> {
        let orders = self.shared.orders.lock();
        orders.iter().filter(|order| order.outcome.is_ok()).map(|order| order.article.clone()).collect()
    }
}

impl Drop for Customers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Posts a form with browser-like timeouts: short for connecting, and longer for an accepted request.
fn post(address: Ipv4Addr, cookies: &Path, path: &str, form: &str) -> Result<(), String> {
    let mut curl = Command::new("curl");
    curl.args("-sSk --noproxy * --connect-timeout 1 --max-time 10 -o /dev/null -w %{http_code}".split(' '));
    curl.arg("--resolve").arg(format!("shop.localhost:443:{address}"));
    curl.arg(if path == "login" { "--cookie-jar" } else { "--cookie" }).arg(cookies);
    let output = curl.args(["-d", form]).arg(format!("https://shop.localhost/{path}")).output();
    let output = output.map_err(|error| format!("curl: {error}"))?;
    let response = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if response == "302" { Ok(()) } else { Err(response) }
}
