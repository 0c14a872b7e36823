//! Failovers (R14): when the replies of a server count, given that another server may have taken
//! its place. [`docs::failover`](crate::docs::failover) has the argument for these rules.
//!
//! Every decision is made without I/O, and has its tests beside it:
//!
//! | question | decided by |
//! |---|---|
//! | Which kind of server is this? | [`Kind::of`] |
//! | May a holder restore its lease after a restart? | [`Kind::restores_until`] |
//! | Does a new term begin? | `cause_of_term` in `term.lua` |
//! | When do the term's votes count? | [`takeover::takeover`], and `open` in `term.lua` |
//! | Is a client admitted? | `admit` in `term.lua`, and [`Member::handle_refresh`] |
//! | Is a client still a member, and may it leave? | [`Member::after_refresh`] |
//! | May a client check in? | [`Objection::of`] |
//! | Does a reply count? | [`Confirmation::covers`](lease::Confirmation::covers) |
//! | Would a successor have a write? | [`replicas`] |
//! | Is a look-up due? | `delegate` in `term.lua`, [`Member::must_look_up`] and [`look_up::due`] |
//!
//! [`timing`] has the durations, and [`record`] parses the reply of `term.lua`. Two modules do the
//! I/O: [`primary`] wraps a session so that its replies count only when they may, and [`task`] makes
//! the look-ups and the refreshes.

mod kind;
mod lease;
mod look_up;
mod member;
mod primary;
pub(crate) mod record;
mod replicas;
pub(crate) mod takeover;
mod task;
pub(crate) mod timing;

#[cfg(doc)]
use self::kind::Kind;
pub(super) use self::{
    member::{Member, TermState},
    primary::Primary,
    takeover::Objection,
    task::{FinalCounter, Task},
};
