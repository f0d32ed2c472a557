//! Decides which hosts use the automatic certificate of a wildcard route instead of ordering their own.

use swarm_model::{CertificateSource, HostCertificate, IssuedCertificate, Timestamp};

use super::Store;

impl Store {
    /// Returns the wildcard whose automatic certificate replaces the automatic certificate of `host`.
    pub fn covering_wildcard(&self, host: &str) -> Option<String> {
        let wildcard = HostCertificate::wildcard_of(host)?;
        let source = self.certificate_source(&wildcard)?;
        let is_covered = !matches!(source, CertificateSource::Secret { .. })
            && self.certificate_source(host)? == source
            && self.certificate(&wildcard).is_none_or(|record| record.is_dependable());
        is_covered.then_some(wildcard)
    }

    /// Returns the unexpired wildcard certificate that the proxies serve for `host` while it has none of its own. The
    /// wildcard needs no route for that.
    pub fn wildcard_certificate(&self, host: &str, now: Timestamp) -> Option<&IssuedCertificate> {
        let wildcard = self.certificate(&HostCertificate::wildcard_of(host)?)?;
        wildcard.issued.as_ref().filter(|it| now < it.valid_until)
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{Route, RouteTls};

    use super::*;
    use crate::store::{Action, Payload};
    use swarm_fixtures::{cluster, service};

    #[test]
    fn only_a_working_automatic_wildcard_covers_automatic_hosts_one_label_below() {
        let (auto, secret) = (|| RouteTls::Auto, || RouteTls::Secret("tls".to_owned()));
        for (wildcard_tls, failures, host, tls, is_covered) in [
            (auto(), 0, "a.shop.test", auto(), true),
            (auto(), 3, "a.shop.test", auto(), true),
            (auto(), 4, "a.shop.test", auto(), false),
            (auto(), 0, "shop.test", auto(), false),
            (auto(), 0, "a.b.shop.test", auto(), false),
            (auto(), 0, "a.shop.test", secret(), false),
            (secret(), 0, "a.shop.test", auto(), false),
            (secret(), 0, "a.shop.test", secret(), false),
            (RouteTls::Off, 0, "a.shop.test", auto(), false),
        ] {
            let mut web = service(1, "web", Vec::new());
            let route = |host, tls| Route { tls, ..Route::new(host, "/", 80) };
            std::sync::Arc::make_mut(&mut web.spec).routes =
                vec![route("*.shop.test", wildcard_tls), route(host, tls)];
            let mut record = HostCertificate { host: "*.shop.test".to_owned(), ..HostCertificate::default() };
            for _ in 0..failures {
                record.record_failure(CertificateSource::Local, String::new(), Timestamp::ZERO);
            }
            let actions = vec![
                Action::CreateCluster(Box::new(cluster())),
                Action::CreateService(Box::new(web)),
                Action::PutCertificate(Box::new(record)),
            ];
            let mut store = Store::default();
            assert_eq!(store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions }).errors, []);
            assert_eq!(store.covering_wildcard(host).is_some(), is_covered, "{host}");
            assert_eq!(store.covering_wildcard("*.shop.test"), None);
        }
    }
}
