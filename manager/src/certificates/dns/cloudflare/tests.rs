//! Tests the Cloudflare provider against a mock of the documented API, which returns one item per page.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::super::DnsProvider;
use super::*;

type Records = Arc<Mutex<Vec<Value>>>;

async fn respond(request: Request<Incoming>, records: Records) -> (u16, Value) {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let error = |code: u32, message: &str| json!({ "success": false, "errors": [{ "code": code, "message": message }], "result": null });
    match head.headers["authorization"].to_str().unwrap() {
        "Bearer valid" | "Bearer scoped" | "Bearer lagging" => {}
        "Bearer busy" => return (429, error(971, "Please wait and consider throttling your request speed")),
        "Bearer gateway" => return (502, json!("<html>")),
        other => return (403, error(9109, &format!("Invalid access token {other}"))),
    }
    let url = Url::parse(&format!("http://mock{}", head.uri)).unwrap();
    let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
    let page = |items: &[Value]| {
        let is_match = |it: &&Value| {
            ["name", "type"].iter().all(|key| query.get(*key).is_none_or(|value| it[*key] == *value))
        };
        let items: Vec<_> = items.iter().filter(is_match).collect();
        let result: Vec<_> = items.iter().skip(query["page"].parse::<usize>().unwrap() - 1).take(1).collect();
        (
            200,
            json!({ "success": true, "errors": [], "result": result, "result_info": { "total_pages": items.len() } }),
        )
    };
    let zone =
        |id, name, status| json!({ "id": id, "name": name, "status": status, "name_servers": ["ns.test"] });
    let mut records = records.lock();
    match (head.method.as_str(), url.path().strip_prefix("/client/v4/zones").unwrap()) {
        ("GET", "")
            if head.headers["authorization"] == "Bearer scoped" && query["name"] != "shop.co.test" =>
        {
            return (
                403,
                error(0, "Actor requires permission 'com.cloudflare.api.account.zone.list' to list zones"),
            );
        }
        ("GET", "/z/dns_records") if head.headers["authorization"] == "Bearer lagging" => return page(&[]),
        ("GET", "") => {
            return page(&[
                zone("old", "shop.co.test", "moved"),
                zone("z", "shop.co.test", "active"),
                zone("p", "new.test", "pending"),
            ]);
        }
        ("GET", "/z/dns_records") => return page(&records),
        ("POST", "/z/dns_records") => {
            let mut record: Value = serde_json::from_slice(&body).unwrap();
            if records.iter().any(|it| it["name"] == record["name"] && it["content"] == record["content"]) {
                return (400, error(81058, "An identical record already exists."));
            }
            record["id"] = json!(format!("r{}", records.len()));
            records.push(record);
        }
        ("DELETE", path) => records.retain(|it| it["id"].as_str() != path.strip_prefix("/z/dns_records/")),
        _ => return (404, error(7003, "No route for that URI")),
    }
    (200, json!({ "success": true, "errors": [], "result": {} }))
}

async fn start(token: &str, records: &[(&str, &str, &str)]) -> (DnsProvider, Records) {
    let records = records.iter().map(
        |(kind, name, content)| json!({ "id": content, "type": kind, "name": name, "content": content }),
    );
    let records = Arc::new(Mutex::new(records.collect::<Vec<_>>()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, shared) = (listener.local_addr().unwrap(), Arc::clone(&records));
    let service = hyper::service::service_fn(move |request| {
        let response = respond(request, Arc::clone(&shared));
        async move {
            let (status, body) = response.await;
            let body = Full::new(Bytes::from(body.to_string()));
            Ok::<_, Infallible>(Response::builder().status(status).body(body).unwrap())
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    let credentials =
        format!("{TOKEN}={token}\n{BASE_URL}=http://{address}/client/v4/\nDNS_RESOLVER={address}");
    (DnsProvider::parse("cloudflare", &credentials).unwrap(), records)
}

#[tokio::test]
async fn a_name_belongs_to_an_active_zone_unless_it_is_delegated() {
    let records = [
        ("NS", "a.shop.co.test", "ns1.other.test"),
        ("NS", "b.shop.co.test", "ns2.other.test"),
        ("CNAME", "_acme-challenge.alias.shop.co.test", "Target.shop.co.test"),
        ("CNAME", "_acme-challenge.loop.shop.co.test", "_acme-challenge.loop.shop.co.test"),
    ];
    let (provider, _) = start("valid", &records).await;
    assert_eq!(provider.locate("x.y.shop.co.test").await.unwrap(), "_acme-challenge.x.y.shop.co.test");
    assert_eq!(provider.locate("alias.shop.co.test").await.unwrap(), "target.shop.co.test");
    assert!(matches!(provider.locate("loop.shop.co.test").await, Err(DnsError::TooManyAliases(_))));
    for name in ["x.b.shop.co.test", "x.new.test", "x.myshop.co.test"] {
        assert_eq!(provider.zone(name).await.unwrap(), None, "{name}");
    }
    let (scoped, _) = start("scoped", &[]).await;
    assert_eq!(scoped.locate("x.shop.co.test").await.unwrap(), "_acme-challenge.x.shop.co.test");
    assert_eq!(scoped.zone("x.new.test").await.unwrap(), None);
}

#[tokio::test]
async fn changes_are_idempotent_and_keep_other_values() {
    let name = "_acme-challenge.shop.co.test";
    let (provider, records) = start("valid", &[("TXT", name, "other")]).await;
    for (change, value, expected) in [
        (Change::Add, "a", r#"other "a""#),
        (Change::Add, "b", r#"other "a" "b""#),
        (Change::Add, "b", r#"other "a" "b""#),
        (Change::Delete, "a", r#"other "b""#),
        (Change::Delete, "a", r#"other "b""#),
    ] {
        provider.change(change, &(name.to_owned(), value.to_owned())).await.unwrap();
        let values: Vec<_> =
            records.lock().iter().map(|it| it["content"].as_str().unwrap().to_owned()).collect();
        assert_eq!(values.join(" "), expected);
    }
    let (lagging, records) = start("lagging", &[("TXT", name, r#""a""#)]).await;
    lagging.change(Change::Add, &(name.to_owned(), "a".to_owned())).await.unwrap();
    assert_eq!(records.lock().len(), 1);
}

#[tokio::test]
async fn errors_have_the_cause_but_not_the_token() {
    for (token, expected) in [
        ("hunter2", "(code 9109); check that"),
        ("busy", "rate limit of Cloudflare's API is exceeded"),
        ("gateway", "HTTP 502"),
    ] {
        let error = start(token, &[]).await.0.locate("shop.co.test").await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn new_addresses_keep_the_proxy_flag() {
    let (name, set) = ("shop.co.test", |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect());
    let (provider, records) = start("valid", &[("A", name, "192.0.2.1"), ("A", name, "192.0.2.2")]).await;
    records.lock().iter_mut().for_each(|it| it["proxied"] = json!(true));
    let zone = provider.zone(name).await.unwrap().unwrap();
    let super::super::ProviderApi::Cloudflare(api) = provider.api else { panic!("another provider") };
    api.set_addresses(&zone, name, &set("192.0.2.2 2001:db8::3"), &set("192.0.2.1")).await.unwrap();
    assert_eq!(api.addresses(&zone, name).await.unwrap(), set("192.0.2.2 2001:db8::3"));
    assert!(records.lock().iter().all(|it| it["proxied"] == true));
}
