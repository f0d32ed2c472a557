//! Sends DNS queries. Responses are not authenticated: the CA makes its own queries, so a forged response can only
//! make an order fail.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

use super::DnsError;

pub(super) const PORT: u16 = 53;
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a UDP response to a query without EDNS.
const MAX_UDP_BYTES: usize = 512;
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The C library also uses only the first three servers.
const MAX_SYSTEM_SERVERS: usize = 3;

/// One DNS server, or by default the system's resolver.
#[derive(Clone, Copy, Default)]
pub(in crate::certificates) struct Resolver(pub(super) Option<SocketAddr>);

impl Resolver {
    /// Returns the A and AAAA records of `name`, or nothing if the lookup fails.
    pub async fn addresses(self, name: &str) -> BTreeSet<IpAddr> {
        let Some(server) = self.0 else {
            // The final dot excludes the resolver's search domains.
            let found = timeout(LOOKUP_TIMEOUT, lookup_host(format!("{name}.:0"))).await;
            return found.into_iter().flatten().flatten().map(|address| address.ip()).collect();
        };
        let (ipv4, ipv6) =
            tokio::join!(query(server, name, RecordType::A), query(server, name, RecordType::AAAA));
        let records = ipv4.into_iter().chain(ipv6).flat_map(|response| response.answers);
        records.filter_map(|record| record.data.ip_addr()).collect()
    }

    /// Returns the target of the CNAME record at `name`. The record of a DNS wildcard is ignored, because it stops
    /// matching once `name` has a TXT record.
    pub(super) async fn alias(self, name: &str) -> Result<Option<String>, DnsError> {
        let Some(target) = self.cname(name).await? else { return Ok(None) };
        let wildcard = format!("*.{}", name.split_once('.').map_or("", |(_, parent)| parent));
        Ok((self.cname(&wildcard).await?.as_ref() != Some(&target)).then_some(target))
    }

    pub(super) async fn cname(self, name: &str) -> Result<Option<String>, DnsError> {
        let servers = match self.0 {
            Some(server) => vec![server],
            None => system_servers().await,
        };
        first_cname(&servers, name).await
    }
}

/// Returns the result from the first server that does not fail.
async fn first_cname(servers: &[SocketAddr], name: &str) -> Result<Option<String>, DnsError> {
    let mut result = Ok(None);
    for server in servers {
        result = query(*server, name, RecordType::CNAME).await.map(|response| {
            answers(&response, name).find_map(|data| match data {
                RData::CNAME(target) => Some(name_text(&target.0)),
                _ => None,
            })
        });
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn system_servers() -> Vec<SocketAddr> {
    let text = tokio::fs::read_to_string(RESOLV_CONF).await.unwrap_or_default();
    let servers =
        text.lines().filter_map(|line| parse_server(line.trim().strip_prefix("nameserver")?.trim()));
    servers.take(MAX_SYSTEM_SERVERS).collect()
}

/// Sends a query over UDP, and repeats it over TCP if the response is lost or truncated. Any response code other
/// than NOERROR and NXDOMAIN is an error.
pub(super) async fn query(server: SocketAddr, name: &str, kind: RecordType) -> Result<Message, DnsError> {
    let mut request = Message::query();
    // SOA queries search only the server's own zones, so a failed recursion must not look like a broken zone.
    request.metadata.recursion_desired = kind != RecordType::SOA;
    request.add_query(Query::query(wire_name(name)?, kind));
    let bytes = request.to_vec().map_err(|_| DnsError::InvalidName(name.to_owned()))?;
    let decode = |response: Vec<u8>| {
        let message = Message::from_vec(&response).ok().filter(|it| it.metadata.id == request.metadata.id);
        message.ok_or_else(|| io::Error::other("invalid response"))
    };
    let response = if let Ok(Ok(response)) = timeout(UDP_TIMEOUT, exchange_udp(server, &bytes)).await
        && let Ok(response) = decode(response)
        && !response.metadata.truncation
    {
        response
    } else {
        let response = exchange_tcp(server, &bytes).await.and_then(decode);
        response.map_err(|error| DnsError::Unreachable(server.to_string(), error))?
    };
    match response.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
        code => Err(DnsError::QueryFailed { server, name: name.to_owned(), code }),
    }
}

async fn exchange_udp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(request).await?;
    let mut response = vec![0; MAX_UDP_BYTES];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

pub(super) async fn exchange_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let exchange = async {
        let length = u16::try_from(request.len()).map_err(io::Error::other)?;
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&length.to_be_bytes()[..], request].concat()).await?;
        let mut response = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut response).await?;
        Ok::<_, io::Error>(response)
    };
    timeout(TCP_TIMEOUT, exchange).await?
}

/// Returns the data of the answers that belong to `name` itself, and not to the target of a CNAME record.
pub(super) fn answers<'a>(response: &'a Message, name: &'a str) -> impl Iterator<Item = &'a RData> {
    response.answers.iter().filter(move |record| name_text(&record.name) == name).map(|record| &record.data)
}

pub(super) fn wire_name(name: &str) -> Result<Name, DnsError> {
    Name::from_ascii(format!("{name}.")).map_err(|_| DnsError::InvalidName(name.to_owned()))
}

pub(super) fn name_text(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

/// Validates a name from the settings, and returns it in lower case without a final dot.
pub(super) fn parse_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    (name.split('.').all(is_label) && wire_name(&name).is_ok()).then_some(name)
}

/// Parses an IP address with an optional port.
pub(super) fn parse_server(text: &str) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| Some(SocketAddr::new(text.trim_matches(['[', ']']).parse().ok()?, PORT)))
}

#[cfg(test)]
mod tests {
    use super::super::DnsProvider;
    use super::*;

    /// Starts a server that returns each query as a response with `code` and no records.
    async fn server(code: ResponseCode) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; MAX_UDP_BYTES];
            while let Ok((length, client)) = socket.recv_from(&mut bytes).await {
                (bytes[2], bytes[3]) = (0x80, code.low());
                socket.send_to(&bytes[..length], client).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn a_failing_server_is_skipped_or_reported() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        for (primary, resolver, expected) in [
            (Refused, NXDomain, "is in no zone"),
            (NoError, NoError, "is in no zone"),
            (ServFail, NXDomain, "Server Failure"),
            (Refused, ServFail, "Server Failure"),
            (Refused, Refused, "Query Refused"),
        ] {
            let (primary, resolver) = (server(primary).await, server(resolver).await);
            let credentials = format!(
                "RFC2136_NAMESERVER={primary}\nRFC2136_TSIG_KEY=key\nRFC2136_TSIG_SECRET=a2V5\nDNS_RESOLVER={resolver}"
            );
            let provider = DnsProvider::parse("rfc2136", &credentials).unwrap();
            let error = provider.locate("shop.test").await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let servers = [server(ServFail).await, server(NXDomain).await, server(ServFail).await];
        assert_eq!(first_cname(&servers, "shop.test").await.unwrap(), None);
    }
}
