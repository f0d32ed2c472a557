//! Changes records with dynamic updates (RFC 2136) that are signed with TSIG (RFC 8945).
//!
//! The signature of a response is not verified. Only its status is read, and the CA checks the record itself.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use ring::hmac;
use tokio::net::lookup_host;

use super::credentials::Credentials;
use super::query::{self, Resolver, answers, name_text, wire_name};
use super::{Change, DnsError, Zone, ancestors};

const SERVER: &str = "RFC2136_NAMESERVER";
const KEY_NAME: &str = "RFC2136_TSIG_KEY";
const SECRET: &str = "RFC2136_TSIG_SECRET";
const ALGORITHM: &str = "RFC2136_TSIG_ALGORITHM";
pub(super) const KEYS: [&str; 4] = [SERVER, KEY_NAME, SECRET, ALGORITHM];

/// A short TTL keeps the CA's resolver from serving the value of an earlier challenge.
const TTL_SECONDS: u32 = 5;
/// The permitted difference between the clocks of the leader and the server.
const FUDGE_SECONDS: u16 = 300;
const TYPE_TSIG: [u8; 2] = [0, 250];
const CLASS_ANY_AND_ZERO_TTL: [u8; 6] = [0, 255, 0, 0, 0, 0];
const NO_ERROR_AND_NO_OTHER_DATA: [u8; 4] = [0; 4];
/// The offsets in a message's header of the byte with the status, and of the low byte of the additional record count.
const STATUS_OFFSET: usize = 3;
const ADDITIONAL_COUNT_OFFSET: usize = 11;

pub(super) struct Rfc2136 {
    /// The primary server, as `HOST:PORT`.
    server: String,
    key_name: String,
    algorithm_name: String,
    key: hmac::Key,
}

impl Rfc2136 {
    pub fn parse(credentials: &Credentials) -> Result<Self, String> {
        let server =
            credentials.required(SERVER, "a host name or IP address with an optional port", |text| {
                query::parse_server(text).map(|address| address.to_string()).or_else(|| {
                    let (host, port) =
                        text.split_once(':').map_or((text, Ok(query::PORT)), |it| (it.0, it.1.parse()));
                    Some(format!("{}:{}", query::parse_name(host)?, port.ok()?))
                })
            })?;
        let key_name = credentials.required(KEY_NAME, "the name of the TSIG key", query::parse_name)?;
        let names = "hmac-sha1, hmac-sha256, hmac-sha384 or hmac-sha512";
        let algorithm = credentials.optional(ALGORITHM, names, |text| {
            let name = query::parse_name(text)?;
            let algorithm = match name.as_str() {
                "hmac-sha1" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
                "hmac-sha256" => hmac::HMAC_SHA256,
                "hmac-sha384" => hmac::HMAC_SHA384,
                "hmac-sha512" => hmac::HMAC_SHA512,
                _ => return None,
            };
            Some((name, algorithm))
        })?;
        let (algorithm_name, algorithm) = algorithm.unwrap_or(("hmac-sha256".to_owned(), hmac::HMAC_SHA256));
        let secret = credentials.required(SECRET, "the TSIG secret in base64", |text| {
            STANDARD.decode(text).ok().filter(|it| !it.is_empty())
        })?;
        Ok(Self { server, key_name, algorithm_name, key: hmac::Key::new(algorithm, &secret) })
    }

    /// Returns the server's address. IPv4 is preferred, because many hosts have no IPv6 route.
    async fn address(&self) -> Result<SocketAddr, DnsError> {
        let found = lookup_host(self.server.clone()).await;
        let address = found.and_then(|it| it.min().ok_or_else(|| io::Error::other("no address")));
        address.map_err(|error| DnsError::Unreachable(self.server.clone(), error))
    }

    pub async fn resolver(&self) -> Result<Resolver, DnsError> {
        Ok(Resolver(Some(self.address().await?)))
    }

    /// Returns the closest zone around `name`, if the server is authoritative for `name`.
    pub async fn zone(&self, name: &str) -> Result<Option<Zone>, DnsError> {
        let server = self.address().await?;
        for candidate in ancestors(name) {
            let response = match query::query(server, candidate, RecordType::SOA).await {
                Err(DnsError::QueryFailed {
                    code: ResponseCode::Refused | ResponseCode::NotAuth, ..
                }) => break,
                result => result?,
            };
            if !response.metadata.authoritative {
                break;
            }
            if answers(&response, candidate).any(|data| matches!(data, RData::SOA(_))) {
                let response = query::query(server, candidate, RecordType::NS).await?;
                let name_servers = answers(&response, candidate).filter_map(|data| match data {
                    RData::NS(server) => Some(name_text(&server.0)),
                    _ => None,
                });
                return Ok(Some(Zone { id: candidate.to_owned(), name_servers: name_servers.collect() }));
            }
        }
        Ok(None)
    }

    /// Returns the addresses that the primary server has for a name server. The primary keeps its configured port.
    pub async fn name_server_addresses(&self, name_server: &str) -> Vec<SocketAddr> {
        let Ok(primary) = self.address().await else { return Vec::new() };
        let found = Resolver(Some(primary)).addresses(name_server).await.into_iter();
        found.map(|ip| if ip == primary.ip() { primary } else { (ip, query::PORT).into() }).collect()
    }

    pub async fn change(&self, change: Change, zone: &Zone, name: &str, value: &str) -> Result<(), DnsError> {
        let text = TXT::try_new([value.as_bytes()].into_iter());
        let data = RData::TXT(text.map_err(|_| DnsError::InvalidName(name.to_owned()))?);
        self.update(zone, name, "TXT", TTL_SECONDS, vec![(change, data)]).await
    }

    pub async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        let response = query::query(self.address().await?, name, RecordType::TXT).await?;
        let text = |data: &RData| match data {
            RData::TXT(it) => String::from_utf8(it.txt_data.concat()).ok(),
            _ => None,
        };
        Ok(answers(&response, name).filter_map(text).collect())
    }

    pub async fn addresses(&self, name: &str) -> Result<BTreeSet<IpAddr>, DnsError> {
        let (server, mut found) = (self.address().await?, BTreeSet::new());
        for kind in [RecordType::A, RecordType::AAAA] {
            found.extend(answers(&query::query(server, name, kind).await?, name).filter_map(RData::ip_addr));
        }
        Ok(found)
    }

    /// The update is atomic and repeats all wanted addresses, so even a late one leaves the name with records.
    pub async fn set_addresses(
        &self,
        zone: &Zone,
        name: &str,
        wanted: &BTreeSet<IpAddr>,
        obsolete: &BTreeSet<IpAddr>,
    ) -> Result<(), DnsError> {
        let changes = wanted
            .iter()
            .map(|it| (Change::Add, RData::from(*it)))
            .chain(obsolete.iter().map(|it| (Change::Delete, RData::from(*it))));
        let changes = changes.collect();
        self.update(zone, name, "A and AAAA", swarm_model::ProxySettings::DNS_TTL_SECONDS, changes).await
    }

    async fn update(
        &self,
        zone: &Zone,
        name: &str,
        kinds: &str,
        ttl: u32,
        changes: Vec<(Change, RData)>,
    ) -> Result<(), DnsError> {
        // An update has its zone in the question section, and its changes in the authority section.
        let mut update = Message::new(rand::random(), MessageType::Query, OpCode::Update);
        update.add_query(Query::query(wire_name(&zone.id)?, RecordType::SOA));
        for (change, data) in changes {
            let mut record = Record::from_rdata(wire_name(name)?, ttl, data);
            match change {
                Change::Add => {}
                Change::Delete => (record.dns_class, record.ttl) = (DNSClass::NONE, 0),
            }
            update.add_authority(record);
        }
        let request = self.sign(update.to_vec().map_err(|_| DnsError::InvalidName(name.to_owned()))?);
        let response = query::exchange_tcp(self.address().await?, &request).await;
        let response = response.map_err(|error| DnsError::Unreachable(self.server.clone(), error))?;
        let cause = match response.get(STATUS_OFFSET).map(|byte| byte & 0x0f) {
            Some(0) => return Ok(()),
            Some(5) => format!("REFUSED; allow the TSIG key to update the {kinds} records of {name}"),
            Some(9) => format!(
                "NOTAUTH; check {KEY_NAME}, {SECRET} and {ALGORITHM}, that the key may update the {kinds} records of \
                 {name}, and the clocks of the leader and the server"
            ),
            Some(code) => {
                format!("response code {code}; check that the server is the zone's primary, and its log")
            }
            None => "the response is truncated".to_owned(),
        };
        Err(DnsError::UpdateRejected { server: self.server.clone(), zone: zone.id.clone(), cause })
    }

    /// Appends a TSIG record to a message without additional records. The DNS library can sign only with its DNSSEC
    /// code, which every other user of the library would then have to compile.
    fn sign(&self, mut message: Vec<u8>) -> Vec<u8> {
        let (key_name, algorithm) = (encode_name(&self.key_name), encode_name(&self.algorithm_name));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let timers = [&now.to_be_bytes()[2..], &FUDGE_SECONDS.to_be_bytes()].concat();
        let signed = [
            &message[..],
            &key_name,
            &CLASS_ANY_AND_ZERO_TTL,
            &algorithm,
            &timers,
            &NO_ERROR_AND_NO_OTHER_DATA,
        ];
        let mac = with_length(hmac::sign(&self.key, &signed.concat()).as_ref());
        let data = [&algorithm[..], &timers, &mac, &message[..2], &NO_ERROR_AND_NO_OTHER_DATA].concat();
        message[ADDITIONAL_COUNT_OFFSET] = 1;
        [&message[..], &key_name, &TYPE_TSIG, &CLASS_ANY_AND_ZERO_TTL, &with_length(&data)].concat()
    }
}

/// Encodes a name that [`query::parse_name`] has accepted, without compression.
fn encode_name(name: &str) -> Vec<u8> {
    name.split('.')
        .chain([""])
        .flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()))
        .collect()
}

fn with_length(data: &[u8]) -> Vec<u8> {
    [&(data.len() as u16).to_be_bytes()[..], data].concat()
}
