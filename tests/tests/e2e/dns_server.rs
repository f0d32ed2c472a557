//! Tests that names resolve regardless of the daemon's state, and that the DNS server is neither duplicated nor leaked.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use swarm_tests::e2e::{Cluster, eventually, in_netns, kill};

const TIMEOUT: Duration = Duration::from_secs(30);
const SERVER: &str = "127.0.0.11:53";
/// The test acts as the upstream server at this address in the task's namespace.
const UPSTREAM: &str = "127.0.0.53";

struct TaskNetns(OwnedFd);

impl TaskNetns {
    fn bind(&self, address: (&str, u16)) -> UdpSocket {
        let socket = in_netns(&self.0, || UdpSocket::bind(address))
            .expect("a socket in the task")
            .expect("a socket in the task");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a valid timeout");
        socket
    }

    fn send(&self, name: &str) -> UdpSocket {
        let socket = self.bind(("127.0.0.1", 0));
        socket.send_to(&query(name), SERVER).expect("the datagram is sent");
        socket
    }

    fn query_over_tcp(&self, name: &str) -> Message {
        let mut stream = in_netns(&self.0, || TcpStream::connect(SERVER))
            .expect("a socket in the task")
            .expect("a socket in the task");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a valid timeout");
        let query = query(name);
        stream
            .write_all(
                &[&u16::try_from(query.len()).expect("a short query").to_be_bytes(), &query[..]].concat(),
            )
            .expect("the query is sent");
        let mut length = [0; 2];
        stream.read_exact(&mut length).expect("a response");
        let mut response = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut response).expect("a response");
        Message::from_vec(&response).expect("a DNS message")
    }

    /// Checks that each kind of name resolves. A forwarded query is in flight while `fault` runs.
    fn assert_resolves_during(&self, when: &str, fault: impl FnOnce()) {
        let (upstream, client) = (self.bind((UPSTREAM, 53)), self.send("outside.test."));
        let mut forwarded = [0; 512];
        let (length, server) = upstream.recv_from(&mut forwarded).expect(when);
        fault();
        // Set the QR bit to turn the query into an empty response.
        forwarded[2] |= 0x80;
        upstream.send_to(&forwarded[..length], server).expect("the datagram is sent");
        assert_eq!(receive(&client).metadata.response_code, ResponseCode::NoError, "{when}");
        for name in ["db.", "pg.", "db.1.", "tasks.db."] {
            for response in [receive(&self.send(name)), self.query_over_tcp(name)] {
                assert_eq!(response.answers.len(), 1, "{name} {when}: {response:?}");
            }
        }
    }
}

fn query(name: &str) -> Vec<u8> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).expect("a valid name"), RecordType::A));
    query.to_vec().expect("a valid query")
}

fn receive(socket: &UdpSocket) -> Message {
    let mut response = [0; 512];
    let length = socket.recv(&mut response).expect("a DNS response");
    Message::from_vec(&response[..length]).expect("a DNS message")
}

/// The DNS server processes of the worker.
fn server_pids(cluster: &Cluster) -> Vec<i32> {
    cluster.helpers(2, "answers DNS queries")
}

fn wait_for_new_server(cluster: &Cluster, previous: i32) -> i32 {
    eventually("one new DNS server runs", || match server_pids(cluster)[..] {
        [pid] if pid != previous => Ok(pid),
        ref other => Err(format!("{other:?}")),
    })
}

#[test]
fn names_resolve_while_the_daemon_is_stopped_killed_or_without_a_manager() {
    let mut cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("network create app");
    let create = format!(
        "service create --name db --network name=app,alias=pg --dns {UPSTREAM} --constraint node.role==worker \
         --wait-until ready --update-monitor 1h demo:1"
    );
    cluster.ctl_ok(&create);
    let container = cluster.pid(&cluster.wait_running("db", 1)[0].id);
    let task = TaskNetns(File::open(format!("/proc/{container}/ns/net")).unwrap().into());
    eventually("the task is a backend", || match task.query_over_tcp("tasks.db.") {
        response if response.answers.is_empty() => Err(format!("{response:?}")),
        _ => Ok(()),
    });
    eventually("the worker has stored the backend", || stored_backends(&cluster));

    let crashed = wait_for_new_server(&cluster, 0);
    kill(crashed);
    let first = wait_for_new_server(&cluster, crashed);
    task.assert_resolves_during("after a crash of the server", || {});

    task.assert_resolves_during("while the daemon is killed", || cluster.kill(2));
    cluster.kill(1);
    cluster.restart(2);
    let second = wait_for_new_server(&cluster, first);
    task.assert_resolves_during("without a manager", || {});
    cluster.terminate(2);
    task.assert_resolves_during("after a graceful stop", || {});
    assert_eq!(server_pids(&cluster), [second]);

    kill(container);
    eventually("the server exits with its last task", || match server_pids(&cluster) {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

fn stored_backends(cluster: &Cluster) -> Result<(), String> {
    let files = std::fs::read_dir(cluster.data(2).join("agent/state/networks"))
        .expect("the agent stores networks")
        .flatten();
    let tables: String = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect();
    if tables.contains(r#""backends":[""#) { Ok(()) } else { Err(tables) }
}
