//! Balances a TCP connection attempt again if its backend has left and does not answer.
//!
//! A scan of conntrack also finds attempts whose answer is on its way. Deleting such an entry would hang or reset an
//! established connection, and the kernel has no conditional deletion of one entry. So each attempt gets time for its
//! answer, and its entry is read again right before the deletion.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use crate::conntrack::{self, ConntrackEntry};
use crate::netlink::{IpFamily, NetlinkError, Socket};

/// The time from a backend's removal to the scan. The removals in this time share one scan.
pub const SCAN_DELAY: Duration = Duration::from_millis(100);
/// The longest time that a healthy backend needs to accept a connection. Clients resend a SYN after a second.
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// The attempts that had no answer during one scan.
pub struct UnansweredAttempts {
    entries: Vec<ConntrackEntry>,
    due: Instant,
}

impl UnansweredAttempts {
    /// Takes tens of milliseconds.
    pub fn find(
        socket: &mut Socket,
        families: &[IpFamily],
        has_left: impl Fn(&SocketAddrV4) -> bool,
    ) -> Result<Self, NetlinkError> {
        let mut entries = conntrack::unreplied_connections(socket, families)?;
        entries.retain(|it| has_left(&it.reply_source));
        let wait = if entries.is_empty() { Duration::ZERO } else { REPLY_TIMEOUT };
        Ok(Self { entries, due: Instant::now() + wait })
    }

    /// Returns how long [`Self::delete`] would wait.
    pub fn remaining_wait(&self) -> Duration {
        self.due.saturating_duration_since(Instant::now())
    }

    /// Waits for the answers, and deletes the entries that still have none.
    pub fn delete(self, socket: &mut Socket) -> Result<(), NetlinkError> {
        std::thread::sleep(self.remaining_wait());
        for entry in self.entries {
            if conntrack::is_still_unreplied(socket, &entry)? {
                conntrack::delete_entries(socket, &[entry])?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;

    use swarm_test_support::require_program;

    use super::*;
    use crate::netlink::Subsystem;
    use crate::netns;

    const TIMEOUT: Duration = Duration::from_secs(60);
    const FAMILIES: &[IpFamily] = &[IpFamily::V4];

    fn shell(script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    /// Finds an attempt to port 80 that leads to a silent port 81, while new attempts lead to port 82.
    fn with_attempt(test: impl FnOnce(UnansweredAttempts, &mut Socket) + Send, answering_port: u16) {
        if !require_program("nft") || !require_program("ip") {
            return;
        }
        let run = || {
            netns::enter_new()?;
            shell(
                "ip link set lo up; nft 'table ip test {
                    chain balance { type nat hook output priority 0; tcp dport 80 dnat to 127.0.0.1:81; }
                    chain silence { type filter hook input priority 0; tcp dport 81 drop; }
                }'",
            );
            let listener = TcpListener::bind(("127.0.0.1", answering_port))?;
            let client =
                std::thread::spawn(|| TcpStream::connect_timeout(&([127, 0, 0, 1], 80).into(), TIMEOUT));
            let mut socket = Socket::open(Subsystem::Netfilter).unwrap();
            let find = || UnansweredAttempts::find(&mut socket, FAMILIES, |it| it.port() == 81).unwrap();
            let mut scans = std::iter::repeat_with(find).take_while(|_| !client.is_finished());
            let attempts = scans.find(|it| !it.entries.is_empty()).unwrap();
            shell(
                "nft 'flush chain ip test balance; add rule ip test balance tcp dport 80 dnat to 127.0.0.1:82'",
            );
            test(attempts, &mut socket);
            let mut client = client.join().unwrap()?;
            client.set_read_timeout(Some(TIMEOUT))?;
            listener.accept()?.0.write_all(b"hello")?;
            let mut greeting = String::new();
            client.read_to_string(&mut greeting)?;
            assert_eq!(greeting, "hello");
            Ok(())
        };
        netns::on_new_thread(run).unwrap();
    }

    #[test]
    fn an_attempt_without_an_answer_moves_to_another_backend() {
        with_attempt(|attempts, socket| attempts.delete(socket).unwrap(), 82);
    }

    #[test]
    fn an_attempt_that_is_answered_after_the_scan_keeps_its_backend() {
        let answer_and_delete = |attempts: UnansweredAttempts, socket: &mut Socket| {
            shell("nft flush chain ip test silence");
            while !conntrack::unreplied_connections(socket, FAMILIES).unwrap().is_empty() {
                std::thread::sleep(SCAN_DELAY);
            }
            attempts.delete(socket).unwrap();
            assert_eq!(conntrack::translated_connections(socket, FAMILIES).unwrap().len(), 1);
        };
        with_attempt(answer_and_delete, 81);
    }
}
