//! Resolves DNS requests from the zones of a task's networks, without I/O.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use rand::seq::SliceRandom;

use crate::zone::Zone;

/// The TTL of local records, in seconds. It is short because tasks change often.
const TTL_SECONDS: u32 = 5;
/// The maximum size of a UDP response, even if the client accepts more.
const MAX_DATAGRAM_BYTES: u16 = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug)]
pub enum Resolution {
    /// The request has a local response, which may be an error.
    Resolved {
        request: Message,
        response: Message,
    },
    NotFound(Message),
    /// The message is not a valid DNS request and gets no response.
    Invalid,
}

/// Answers from the task's networks. A name that exists in the task's `stack` resolves only within that stack. An
/// alias in `links` resolves as the name that it stands for, if that name exists.
pub fn resolve_locally(
    zones: &[Arc<Zone>],
    stack: Option<&str>,
    links: &BTreeMap<String, String>,
    request: &[u8],
) -> Resolution {
    let Ok(request) = Message::from_vec(request) else { return Resolution::Invalid };
    if request.metadata.message_type != MessageType::Query {
        return Resolution::Invalid;
    }
    if request.metadata.op_code != OpCode::Query {
        return reject(request, ResponseCode::NotImp);
    }
    let [query] = request.queries.as_slice() else {
        return reject(request, ResponseCode::FormErr);
    };
    if query.query_class() != DNSClass::IN {
        return Resolution::NotFound(request);
    }
    let own: Vec<_> = zones.iter().filter_map(|zone| zone.stack_zone(stack?)).collect();
    let name = query.name().to_ascii().to_lowercase();
    let name = name.trim_end_matches('.');
    let find = |name: &str| find_records(&own, query, name).or_else(|| find_records(zones, query, name));
    match links.get(name).and_then(|target| find(target)).or_else(|| find(name)) {
        Some(mut records) => {
            records.shuffle(&mut rand::rng());
            let mut response = empty_response(&request, ResponseCode::NoError);
            response.add_answers(records);
            Resolution::Resolved { request, response }
        }
        None => Resolution::NotFound(request),
    }
}

/// Replaces a service's virtual IP with the caller's address if the caller is its only replica, because a task cannot
/// bind the virtual IP. `own` has the caller's address in each of its networks.
pub fn prefer_own_address(response: &mut Message, zones: &[Arc<Zone>], own: &[Ipv4Addr]) {
    for record in &mut response.answers {
        let Some(address) = record.data.ip_addr() else { continue };
        let in_zone =
            |zone: &Arc<Zone>| own.iter().find_map(|task| zone.sole_replica_address(address, *task));
        if let Some(task) = zones.iter().find_map(in_zone) {
            record.data = task.into();
        }
    }
}

fn reject(request: Message, code: ResponseCode) -> Resolution {
    Resolution::Resolved { response: empty_response(&request, code), request }
}

pub fn empty_response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(request.metadata.id, request.metadata.op_code, code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_queries(request.queries.iter().cloned());
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_DATAGRAM_BYTES);
        response.set_edns(edns);
    }
    response
}

/// Encodes a response. If it exceeds the client's size limit, it is truncated and the TC flag is set.
pub fn encode(response: &Message, request: &Message, transport: Transport) -> Option<Vec<u8>> {
    let limit = match transport {
        Transport::Udp => request.max_payload().min(MAX_DATAGRAM_BYTES),
        Transport::Tcp => u16::MAX,
    };
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    response.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Answers `query` with the records of the name `text`. `None` if no network has that name; empty for other record types.
fn find_records(zones: &[Arc<Zone>], query: &Query, text: &str) -> Option<Vec<Record>> {
    let name = query.name();
    let record = |data| Record::from_rdata(name.clone(), TTL_SECONDS, data);
    if query.query_type() == RecordType::PTR
        && let Ok(net) = name.parse_arpa_name()
        && net.prefix_len() == net.max_prefix_len()
    {
        let owner = zones.iter().find_map(|zone| zone.reverse_lookup(net.addr()))?;
        return Some(vec![record(RData::PTR(PTR(Name::from_ascii(owner).ok()?)))]);
    }
    if query.query_type() == RecordType::SRV
        && let Some(targets) = srv_records(zones, text)
    {
        return Some(targets.into_iter().map(|it| record(RData::SRV(it))).collect());
    }
    let by_name = find_zone(zones, text).and_then(|zone| Some((zone, zone.find(text)?)));
    // Container names and host names are tried last, so that they never shadow a service or alias on any network.
    let (zone, found) = by_name
        .or_else(|| zones.iter().find_map(|zone| Some((zone, zone.find_container(text)?))))
        .or_else(|| zones.iter().find_map(|zone| Some((zone, zone.find_host(text)?))))?;
    let ipv4 = || found.iter().map(|it| record(RData::A(A(*it))));
    let ipv6 = || zone.to_ipv6(found).map(|it| record(RData::AAAA(AAAA(it))));
    Some(match query.query_type() {
        RecordType::A => ipv4().collect(),
        RecordType::AAAA => ipv6().collect(),
        RecordType::ANY => ipv4().chain(ipv6()).collect(),
        _ => Vec::new(),
    })
}

/// Returns the first zone that has the name, unless the same service has more tasks on another network, as while it
/// joins or leaves the first. A different service with that name is never chosen instead.
fn find_zone<'a>(zones: &'a [Arc<Zone>], name: &str) -> Option<&'a Arc<Zone>> {
    let first = zones.iter().find(|zone| zone.find(name).is_some())?;
    let Some((service, _)) = first.find_service(name) else { return Some(first) };
    let tasks =
        |zone: &&Arc<Zone>| zone.find_service(name).filter(|(id, _)| *id == service).map(|(_, tasks)| tasks);
    zones.iter().rev().max_by_key(tasks)
}

/// Returns one SRV record per task for a name such as `_8080._tcp.web`.
fn srv_records(zones: &[Arc<Zone>], name: &str) -> Option<Vec<SRV>> {
    let (port, rest) = name.strip_prefix('_')?.split_once('.')?;
    let port = port.parse().ok()?;
    let service = rest.strip_prefix("_tcp.").or_else(|| rest.strip_prefix("_udp."))?;
    let zone = find_zone(zones, service)?;
    let tasks = zone.find_tasks(service)?;
    let to_record = |&address: &Ipv4Addr| {
        let target = Name::from_ascii(zone.reverse_lookup(address.into())?).ok()?;
        Some(SRV::new(0, 0, port, target))
    };
    Some(tasks.iter().filter_map(to_record).collect())
}

#[cfg(test)]
mod tests;
