//! Evidence on sticky routes, where a client's requests all go to one replica and so are not drawn by lot.

const REMEMBERED_URLS: u64 = 64;

/// Hashes that identify a request on a sticky route.
#[derive(Debug, Clone, Copy)]
pub struct Visitor {
    pub client: u64,
    /// Set for a GET or HEAD.
    pub url: Option<u64>,
}

/// Recent URLs, each with the replica that served it well.
#[derive(Default)]
pub struct ServedUrls(Vec<Option<(u64, usize)>>);

impl ServedUrls {
    pub fn insert(&mut self, url: u64, replica: usize) {
        *self.slot(url) = Some((url, replica));
    }

    /// Returns whether another replica has served the URL since its last failure, and forgets the URL.
    pub fn take_from_peer(&mut self, url: u64, replica: usize) -> bool {
        self.slot(url).take_if(|it| it.0 == url).is_some_and(|it| it.1 != replica)
    }

    fn slot(&mut self, url: u64) -> &mut Option<(u64, usize)> {
        self.0.resize(REMEMBERED_URLS as usize, None);
        &mut self.0[(url % REMEMBERED_URLS) as usize]
    }
}
