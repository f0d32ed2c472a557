//! Decides whether a root is the pinned root or one of its successors, so that a pin survives root rotations. The
//! certificates come from an unverified server.

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::token::RootDigest;

/// Whether `root` is the pinned root, or a chain of cross-signatures leads to it from the pinned root.
/// `former_roots` has the format of [`swarm_model::Cluster::former_roots`].
pub(super) fn descends_from(pinned: RootDigest, former_roots: &[String], root: &CertificateDer<'_>) -> bool {
    let former = former_roots.iter().take(swarm_model::Cluster::MAX_FORMER_ROOTS);
    let former = former.flat_map(|pem| CertificateDer::pem_slice_iter(pem.as_bytes()).take(2).flatten());
    let chain = former.chain([root.clone().into_owned()]);
    let chain: Vec<_> = chain.skip_while(|it| RootDigest::from_der(it) != pinned).collect();
    !chain.is_empty() && chain.windows(2).all(|pair| is_ca_signed_by(&pair[1], &pair[0]))
}

/// Only a CA certificate counts, because a root also signs the certificates of nodes and operators.
fn is_ca_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let (Ok((_, certificate)), Ok((_, issuer))) =
        (X509Certificate::from_der(certificate), X509Certificate::from_der(issuer))
    else {
        return false;
    };
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &*issuer.public_key().subject_public_key.data);
    certificate.is_ca()
        && key.verify(certificate.tbs_certificate.as_ref(), &certificate.signature_value.data).is_ok()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use swarm_model::{ClusterId, NodeId, NodeRole};

    use super::*;
    use crate::{Authority, NodeIdentity, NodeKey, SigningRequest};

    #[test]
    fn a_pin_accepts_exactly_the_roots_that_succeeded_it() {
        let (cluster, now) = (ClusterId::from_u128(2), SystemTime::now());
        let [first, second, third, foreign] = [(); 4].map(|()| Authority::generate(cluster, now).unwrap().0);
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let step = |old: &Authority, new| {
            format!("{}{}", old.root_pem(), old.cross_sign(new, cluster, now).unwrap())
        };
        let accepts = |pinned: &Authority, former: &[String], root: &Authority| {
            descends_from(pinned.root_digest(), former, &der(root.root_pem()))
        };
        let former = [step(&first, &second), step(&second, &third)];
        assert!([&first, &second, &third].iter().all(|pinned| accepts(pinned, &former, &third)));
        assert!(accepts(&first, &[], &first));
        assert!(!accepts(&foreign, &former, &third) && !accepts(&first, &former, &foreign));
        assert!(!accepts(&first, &former[..1], &third) && !accepts(&first, &former[1..], &third));
        assert!(!accepts(&first, &[first.root_pem().to_owned(), step(&foreign, &third)], &third));

        let request =
            SigningRequest::parse(&NodeKey::generate().unwrap().signing_request().unwrap()).unwrap();
        let worker = NodeIdentity { node: NodeId::from_u128(1), role: NodeRole::Worker, cluster };
        let leaf = first.issue(&request, &worker, now, Duration::from_secs(60)).unwrap();
        assert!(!descends_from(first.root_digest(), &[first.root_pem().to_owned()], &der(&leaf)));
    }
}
