//! The caller's side of a lock, in the order in which a call passes through it.
//!
//! | module | what it does |
//! |---|---|
//! | [`request`] | The builder and future that `lock` returns. |
//! | [`options`] | Validates the options, and adds a request to the driver's table. |
//! | [`acquisition`] | Waits for one name or several, and makes the guard. |
//! | [`watchdog`] | Releases the leases of a call that is no longer polled. |
//! | [`ticket`] | A place in the queue, for callers that wait later. |
//! | [`guard`] | The held lock. |

pub(crate) mod acquisition;
pub(crate) mod guard;
pub(crate) mod options;
pub(crate) mod request;
pub(crate) mod ticket;
mod watchdog;
