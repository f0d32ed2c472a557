//! A relay's work: each connection goes on to the program's port on loopback, behind a header that says whose it is. Nothing that comes
//! is looked at.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// At the same time, with 16 KiB each. More wait.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Until a silent client's host is asked whether it is there.
pub const IDLE: Duration = Duration::from_mins(5);
/// For what is on its way when the container ends.
pub const LAST_WORDS: Duration = Duration::from_secs(1);
/// The program's queue is full for so long.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// After files or memory ran out.
const PAUSE: Duration = Duration::from_millis(50);

/// HAProxy's "The PROXY protocol", section 2.2: the signature, then version 2 and the command PROXY.
const BEGINNING: &[u8; 13] = b"\r\n\r\n\0\r\nQUIT\n\x21";
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Until the other end of the pipe `ended` is closed.
pub fn serve(listener: std::net::TcpListener, port: u16, ended: OwnedFd) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (listener, ended) = (TcpListener::from_std(listener)?, pipe::Receiver::from_owned_fd(ended)?);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                _ = ended.readable() => break,
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((client, from)) => drop(connections.spawn(relay(client, from, port))),
                    Err(_) => sleep(PAUSE).await,
                },
            }
        }
        let _ = timeout(LAST_WORDS, connections.join_all()).await;
        Ok(())
    })
}

/// What breaks off on one side does so on the other: a part of an answer must not look like all of it.
async fn relay(mut client: TcpStream, from: SocketAddr, port: u16) {
    let loopback =
        [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].map(|it| SocketAddr::new(it, port));
    let Ok(Ok(mut program)) = timeout(CONNECT_LIMIT, TcpStream::connect(&loopback[..])).await else {
        return reset(&client);
    };
    let passed = async {
        program.set_nodelay(true)?;
        program.write_all(&header(from, SocketAddr::new(client.local_addr()?.ip(), port))).await?;
        copy_bidirectional(&mut client, &mut program).await
    };
    if passed.await.is_err() {
        [&client, &program].into_iter().for_each(reset);
    }
}

/// When it is dropped.
fn reset(stream: &TcpStream) {
    let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
}

fn header(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let wide = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    let (kind, addresses) = match (from.ip().to_canonical(), to.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (TCP_OVER_IPV4, [from.octets(), to.octets()].concat()),
        (from, to) => (TCP_OVER_IPV6, [wide(from), wide(to)].concat()),
    };
    let rest = [&addresses[..], &from.port().to_be_bytes(), &to.port().to_be_bytes()].concat();
    let length = u16::try_from(rest.len()).expect("12 or 36").to_be_bytes();
    [&BEGINNING[..], &[kind], &length, &rest].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_has_the_family_that_the_client_spoke() {
        let rest = |from: &str, to: &str| header(from.parse().unwrap(), to.parse().unwrap()).split_off(12);
        let four = [0x21, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 2, 1, 2, 0, 80];
        assert_eq!(rest("192.0.2.1:258", "10.0.0.2:80"), four);
        assert_eq!(rest("[::ffff:192.0.2.1]:258", "[::ffff:10.0.0.2]:80"), four);
        let six =
            [&[0x21, 0x21, 0, 36, 0xfd][..], &[0; 14], &[1, 0xfd], &[0; 14], &[2, 1, 2, 0, 80]].concat();
        assert_eq!(rest("[fd00::1]:258", "[fd00::2]:80"), six);
    }
}
