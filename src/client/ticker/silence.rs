//! What happens to a burst when a node stops answering, and when it answers again.

use super::Ticker;
use crate::{
    client::{
        batch::{self, Commands},
        send_queues::Selected,
        window::Lane,
    },
    quorum::NodeIndex,
};

impl Ticker {
    /// Fails the commands that still wait to be sent to a silent node. Otherwise callers would wait for one timeout
    /// after the other (L4, C3). Of those that may still succeed, the most patient goes out now, and decides for all.
    pub(super) fn fail_unsent(&mut self) {
        for node in 0..self.nodes.list.len() {
            let Some((missed, keys)) = self.send_queues.take_if_silent(node) else { continue };
            if !keys.is_empty() {
                self.silent.insert(node);
            }
            let (keys, mut longest) = (keys.into_iter().map(|key| (key, key)), (None, 0));
            self.requests.each_on([node], keys, |request, cx, key| {
                let timeout = request.on_silence(node, missed, cx);
                longest = if timeout > longest.0 { (timeout, key) } else { longest };
            });
            if let (Some(_), key) = longest {
                let sent = self.nodes.clock.now();
                let (lane, mut probe) = (Lane::Asking, [Commands::new()]);
                let selected = Selected { node, lane, keys: &[key] };
                self.requests.next_commands(&[selected], &mut probe);
                let [probe] = probe;
                for batch in batch::of(node, lane, probe, sent) {
                    self.send(batch, self.nodes.params(sent));
                }
            }
        }
    }

    /// Tells the requests if a node that has just answered was silent before.
    pub(super) fn end_silence(&mut self, node: NodeIndex) {
        if self.silent.remove(&node) {
            self.requests.each(self.requests.all(), |request, _, ()| request.on_recovery(node));
        }
    }
}
