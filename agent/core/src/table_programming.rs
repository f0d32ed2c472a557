//! What of a table is in the kernel. One programming at a time, always of the newest edition: what came meanwhile is done in one
//! go afterwards.

#[derive(Debug)]
pub(crate) struct Programming<E> {
    under_way: Option<E>,
    done: Option<E>,
    /// After a failure nothing is tried before the retry timer.
    paused: bool,
}

impl<E> Default for Programming<E> {
    fn default() -> Self {
        Self { under_way: None, done: None, paused: false }
    }
}

impl<E: PartialEq> Programming<E> {
    /// Whether this edition is to be programmed now; from here on it is.
    pub fn begin(&mut self, edition: E) -> bool {
        let begins = !self.paused && self.under_way.is_none() && self.done.as_ref() != Some(&edition);
        if begins {
            self.under_way = Some(edition);
        }
        begins
    }

    /// What is now in the kernel.
    pub fn succeeded(&mut self) -> Option<&E> {
        self.done = self.under_way.take();
        self.done()
    }

    pub fn failed(&mut self) {
        self.under_way = None;
        self.paused = true;
    }

    pub fn retry(&mut self) {
        self.paused = false;
    }

    pub fn done(&self) -> Option<&E> {
        self.done.as_ref()
    }

    /// The data path was opened anew: it is to be programmed again.
    pub fn begin_anew(&mut self) {
        self.done = None;
    }
}
