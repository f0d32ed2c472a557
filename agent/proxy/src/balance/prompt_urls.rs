//! Remembers the URLs that were answered promptly. A long wait for any other URL may be a long poll.

const REMEMBERED_URLS: u64 = 256;
/// After this many new URLs in a row were answered promptly, the next one is expected to be too.
const TYPICAL_RUN: u64 = 32;

/// What a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestTarget {
    /// The front page, or a page that a browser navigates to. Neither is a long poll.
    Page,
    /// The hash of the path and query.
    Url(u64),
}

#[derive(Clone, Default)]
pub struct PromptUrls {
    urls: Vec<Option<u64>>,
    /// The number of new URLs since the last late response.
    prompt_run: u64,
}

impl PromptUrls {
    pub fn record_response(&mut self, target: RequestTarget, is_prompt: bool) {
        let RequestTarget::Url(url) = target else { return };
        self.prompt_run = if is_prompt { self.prompt_run + u64::from(!self.is_known(url)) } else { 0 };
        if is_prompt != self.is_known(url) {
            self.urls.resize(REMEMBERED_URLS as usize, None);
            self.urls[(url % REMEMBERED_URLS) as usize] = is_prompt.then_some(url);
        }
    }

    pub fn contains(&self, target: RequestTarget) -> bool {
        let RequestTarget::Url(url) = target else { return true };
        self.prompt_run >= TYPICAL_RUN || self.is_known(url)
    }

    fn is_known(&self, url: u64) -> bool {
        self.urls.get((url % REMEMBERED_URLS) as usize) == Some(&Some(url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_url_counts_as_prompt_only_while_other_new_urls_were() {
        let mut urls = PromptUrls::default();
        for (distinct, is_prompt, expected) in [(3, true, false), (50, true, true), (1, false, false)] {
            (0..100).for_each(|it| urls.record_response(RequestTarget::Url(it % distinct), is_prompt));
            assert_eq!(urls.contains(RequestTarget::Url(999)), expected, "{distinct} {is_prompt}");
        }
    }
}
