//! Follows the guards and the counted votes while a run is under way.

use std::sync::Arc;

use super::{
    history::{Call, Ms, Note, What},
    life::Life,
    server::{Server, place_of},
    world::{Out, Sim, World},
};
use crate::{LockGuard, proto::id};

impl Sim {
    /// Notes which guards have become invalid, and whether the nodes back those that are valid
    /// (S3).
    pub(super) fn look_at_guards(&self) {
        self.look_at(usize::MAX);
    }

    /// Like `look_at_guards`, for the next `most` guards in turn. Returns when to check again.
    pub(super) fn look_at(&self, most: usize) -> Option<Ms> {
        let mut guards = std::mem::take(&mut self.world().guards);
        let others = guards.split_off(most.min(guards.len()));
        let mut next = (!others.is_empty()).then(|| self.now() + 5);
        let mut live = Vec::new();
        for mut out in guards {
            let call = out.call;
            let Some(guard) = out.guard.upgrade() else {
                self.note(What::Over(call));
                continue;
            };
            let (before, left) = (self.now(), guard.remaining());
            let mut world = self.world();
            let client = world.history.call(call).client;
            if world.lives[client].is_dead() {
                continue;
            }
            if left.is_zero() {
                world.ends(call);
                continue;
            }
            world.call_mut(call).valid = before;
            world.check_backing(call);
            let now = world.now();
            let end = now + left.as_millis() as Ms;
            if out.next <= now {
                world.check_whole(call, out.valid_until);
                out.valid_until = end;
                out.next = now + world.history.settings.few();
            }
            let last = (left.as_nanos() as Ms - 1) / 1_000_000;
            let look = out.next.min(now + last.max(1));
            next = Some(next.map_or(look, |next: Ms| next.min(look)));
            live.push(out);
        }
        let mut world = self.world();
        world.guards.extend(others);
        world.guards.extend(live);
        next
    }

    /// Ends a call, dropping its guard if it got one in time.
    pub(super) fn gives_up(&self, call: u16, guard: Option<LockGuard>) {
        let Some(guard) = guard else {
            return self.note(What::Given(call));
        };
        let guard = Arc::new(guard);
        self.follow(call, &guard);
        self.note(What::Releases(call));
        drop(guard);
    }

    /// Follows a guard that has just been handed out.
    pub(super) fn follow(&self, call: u16, guard: &Arc<LockGuard>) {
        self.look_at_guards();
        let token = guard.fencing_token();
        let left = guard.remaining();
        self.with(|world| {
            if left.is_zero() {
                // The task that received the guard passed it on too late.
                let why = "its lease had ended when it came".to_owned();
                return world.note(What::Failed(call, why));
            }
            world.note(What::Had(call, token));
            let now = world.now();
            let few = world.history.settings.few();
            world.call_mut(call).had = Some(now);
            world.call_mut(call).changed = now;
            // Wake the agenda's task, so that it schedules a check of this guard.
            world.rang = true;
            world.guards.push(Out {
                call,
                guard: Arc::downgrade(guard),
                next: now + few,
                valid_until: now + left.as_millis() as Ms,
            });
        });
    }

    /// Follows a guard of several names as one guard for each, so that its one token is judged for
    /// each name.
    pub(super) fn follow_all(&self, calls: &[u16], guard: LockGuard) -> Vec<Arc<LockGuard>> {
        let guards: Vec<_> = guard.split().map(Arc::new).collect();
        assert_eq!(calls.len(), guards.len());
        calls
            .iter()
            .zip(&guards)
            .for_each(|(call, guard)| self.follow(*call, guard));
        guards
    }

    /// Reports any two conflicting requests that count the same node (R6). With hundreds of
    /// requests, it checks only now and then.
    pub(super) fn look_at_counts(&self) {
        let mut world = self.world();
        if world.skips > 0 {
            world.skips -= 1;
            return;
        }
        let (world, mut counted, mut requests) = (&mut *world, Vec::new(), 0);
        for (client, redlock) in world.clients.iter().enumerate() {
            if world.lives[client].is_dead() {
                continue;
            }
            let lacks = world.history.own[client].lacks;
            redlock.client.table.visit(|request, cx| {
                let (resource, kind) = (place_of(request.resource().name()), request.id().kind());
                let nodes = (0..world.servers.len()).filter(|node| Some(*node) != lacks);
                let nodes = nodes
                    .enumerate()
                    .filter(|(index, _)| request.counts(*index, cx.now));
                if !request.resource().is_semaphore() {
                    let id = request.id().text();
                    counted.extend(
                        nodes.map(|(_, node)| {
                            (resource, node, kind == id::Kind::Shared, id.clone())
                        }),
                    );
                }
                requests += 1;
            });
        }
        world.skips = requests / 32;
        // A writer sorts before the readers of its node.
        counted.sort_unstable();
        for pair in counted.windows(2) {
            let (&(resource, node, reads, ref one), other) = (&pair[0], &pair[1]);
            // A node whose keys were deleted gives its vote twice, and has no grace for that.
            let recent = |meddled: Ms| world.now() < meddled + 2 * world.history.settings.grace;
            if (resource, node) == (other.0, other.1)
                && !reads
                && !world.servers[node].meddled.is_some_and(recent)
            {
                let calls =
                    [one, &other.3].map(|id| world.history.owner(id, resource).unwrap_or(0));
                world.broken(
                    "one count",
                    &calls,
                    format!("calls {calls:?} both count node {node}"),
                );
                world.skips = 100;
            }
        }
    }

    /// Records a change to a guard's ttl or renewal.
    pub(super) fn changes(&self, call: u16, change: impl FnOnce(&mut Call)) {
        self.with(|world| {
            let now = world.now();
            let call = world.call_mut(call);
            change(call);
            call.longest = call.longest.max(call.ttl);
            call.changed = now;
        });
    }
}

impl World {
    /// Records that the lease of a guard has ended.
    fn ends(&mut self, call: u16) {
        self.note(What::Over(call));
        self.check_loss(call);
        if self.watched.get(&call) == Some(&false) {
            self.expect_told(call, self.lives[self.history.call(call).client].clone());
        }
    }

    /// Checks that `lost()` resolves soon after a lease ends, or soon after a paused client
    /// resumes.
    fn expect_told(&mut self, call: u16, life: Life) {
        let paused = life.is_paused();
        // A timer may be late by a millisecond or two.
        self.after(3, move |world| {
            if paused {
                return world.expect_told(call, life);
            }
            let runs = !life.is_dead() && !life.is_paused();
            if runs && world.watched.get(&call) == Some(&false) {
                world.broken(
                    "S3",
                    &[call],
                    "`lost()` did not tell of the end in time".into(),
                );
            }
        });
    }

    /// C3: once a release is confirmed, a quorum no longer has its vote. A node that restarted with
    /// old data is exempt.
    pub(super) fn check_released(&mut self, call: u16) {
        let (resource, now) = (self.history.call(call).resource, self.now());
        let has = |it: &&Server| it.has_key(resource, call, now) && !it.restored.contains(&call);
        let (has, settings) = (
            self.servers.iter().filter(has).count(),
            self.history.settings_of(call),
        );
        if settings.listed() - has < settings.quorum {
            self.broken(
                "C3",
                &[call],
                format!("the release is confirmed, but {has} nodes have its key"),
            );
        }
    }

    /// S3: while a guard is valid, a quorum of the nodes has its key, counting those that lost it
    /// in a restart (S5).
    fn check_backing(&mut self, call: u16) {
        let resource = self.history.call(call).resource;
        let now = self.now();
        let has = |server: &&Server| server.has_key(resource, call, now);
        let lost = |server: &&Server| !has(server) && server.lost_key(resource, call, now);
        let lost = self.servers.iter().filter(lost).count();
        let has = self.servers.iter().filter(has).count();
        // In its last moments, the validity may rest on a node whose clock was moved during the
        // lease.
        let asked = self.history.call(call).asked;
        let moved = |note: &Note| matches!(note.what, What::ClockMoved(_)) && note.at >= asked;
        if has + lost < self.history.settings_of(call).quorum
            && !self.history.notes.iter().any(moved)
        {
            self.broken(
                "S3",
                &[call],
                format!("the guard is valid, but {has} nodes have its key, and {lost} forgot it"),
            );
        }
    }
}
