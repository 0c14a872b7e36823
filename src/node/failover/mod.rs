//! Failovers (R14): when the replies of a server count, given that another server may have taken
//! its place. [`docs::failover`](crate::docs::failover) has the argument for these rules.
//!
//! Every decision is made without I/O, and has its tests beside it:
//!
//! | question | decided by |
//! |---|---|
//! | Which kind of server is this? | [`Kind::of`] |
//! | Does a new term begin? | `cause_of_term` in `term.lua` |
//! | When do the term's votes count? | [`member::takeover`], and `open` in `term.lua` |
//! | Is a client admitted? | `admit` in `term.lua`, and [`Member::handle_refresh`](member::Member::handle_refresh) |
//! | May a client leave? | [`Member::may_leave`](member::Member::may_leave) |
//! | May a client check in? | [`Objection::of`](member::Objection::of) |
//! | Does a reply count? | [`Confirmation::covers`](lease::Confirmation::covers) |
//! | Is a look-up due? | `delegate` in `term.lua`, [`Member::must_look_up`](member::Member::must_look_up) and [`look_up::due`] |
//!
//! [`timing`] has the durations, and [`record`] the calls of `term.lua`. Two modules do the I/O:
//! [`primary`] wraps a session so that its replies count only when they may, and [`task`] makes
//! the look-ups and the refreshes.

mod kind;
mod lease;
mod look_up;
pub(crate) mod member;
mod primary;
pub(crate) mod record;
mod task;
pub(crate) mod timing;

#[cfg(doc)]
use self::kind::Kind;
pub(super) use self::{
    primary::Primary,
    task::{Leaving, Task, TermState},
};
