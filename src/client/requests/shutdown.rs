//! Shuts the table down, and waits until its requests are cleaned up.

use std::pin::pin;

use super::Requests;
use crate::{request::Request, time::Time};

impl Requests {
    /// Ends all waiting and future requests. Guards are not affected.
    pub(crate) fn shut_down(&self) {
        self.state().shut_down = true;
        self.each(self.all(), |request, cx, ()| {
            request.shut_down(cx.now);
            request.release_anew();
        });
    }

    /// Waits until every ended request is cleaned up, except on a minority of nodes that keep failing.
    pub(crate) async fn idle(&self) {
        let is_done = |request: &Request| request.is_clean_enough() || self.stopped().is_some();
        self.wait_for_all(is_done, None).await;
    }

    /// Waits until every request is released on a quorum or has expired. If `limit` passes first, stops renewing the
    /// leases and returns false.
    pub(crate) async fn drain(&self, limit: Time) -> bool {
        let drained = self.wait_for_all(Request::is_confirmed, Some(limit)).await;
        if !drained {
            self.each(self.all(), |request, cx, ()| request.let_expire(cx.now));
        }
        drained
    }

    /// Waits until every request `is_done` or has expired. Returns false if `limit` comes first.
    async fn wait_for_all(&self, is_done: impl Fn(&Request) -> bool, limit: Option<Time>) -> bool {
        let mut open = Vec::new();
        loop {
            let mut cleaned = pin!(self.cleaned.notified());
            cleaned.as_mut().enable();
            let now = self.nodes.clock.now();
            let is_open = |request: &Request| now < request.expires() && !is_done(request);
            let Some(expires) = self.next_open(&mut open, is_open) else {
                return true;
            };
            if limit.is_some_and(|limit| now >= limit) {
                return false;
            }
            tokio::select! {
                biased;
                () = cleaned => {}
                () = self.nodes.clock.sleep_until(expires.min(limit.unwrap_or(expires))) => {}
            }
        }
    }

    /// Returns the expiry of any request for which `is_open` holds, or `None` if there is none. `open` caches the last
    /// scan, because scanning the table after every release would take quadratic time.
    fn next_open(&self, open: &mut Vec<u64>, is_open: impl Fn(&Request) -> bool) -> Option<Time> {
        let state = self.state();
        let expires = |key: &u64| {
            let request = &state.rows.get(key)?.request;
            is_open(request).then(|| request.expires())
        };
        while open.pop_if(|key| expires(key).is_none()).is_some() {}
        if open.is_empty() {
            open.extend(state.rows.keys().filter(|key| expires(key).is_some()));
        }
        expires(open.last()?)
    }
}
