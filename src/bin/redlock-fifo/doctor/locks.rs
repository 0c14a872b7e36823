//! Shows the longest waits. A holder that hangs breaks no server, so no other check finds it.

use std::{cmp::Reverse, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use redlock_fifo::{
    Builder, Error,
    admin::{Inspection, RequestInfo},
    unstable,
};

use super::report::{BusyLock, Report};
use crate::text::who;

/// How many locks are inspected in all, and how many at a time.
const MOST_INSPECTED: usize = 1000;
const AT_A_TIME: usize = 50;

const MOST_SHOWN: usize = 5;

/// A holder that has asked this long ago is shown even if nobody waits. Its waiters may have given
/// up, which they do after 12 s by default.
const LONG_HOLD: Duration = Duration::from_secs(10);

/// Adds the busiest locks to the report, or notes that they could not be read.
pub(super) async fn examine(builder: Builder, report: &mut Report) {
    let outcome = find_busy_locks(builder, report).await;
    if outcome.is_err() {
        report.not_checked("the holders and waiters, which `list` could not read now");
    }
}

/// Counts the locks in use, and reports those with the longest waits or the oldest holders.
async fn find_busy_locks(builder: Builder, report: &mut Report) -> Result<(), Error> {
    let admin = unstable::observe(builder).await?;

    let mut names = admin.list().await?;
    let in_use = names.len();
    names.truncate(MOST_INSPECTED);

    let inspect = async |name: String| {
        let inspection = admin.inspect(&name).await?;
        Ok::<_, Error>(summarize(name, &inspection))
    };
    let inspections = stream::iter(names).map(inspect).buffered(AT_A_TIME);
    let mut locks: Vec<BusyLock> = inspections.try_collect().await?;

    locks.retain(|lock| lock.waiting > 0 || lock.holder_asked_ms >= LONG_HOLD.as_millis());
    locks.sort_by_key(|lock| Reverse((lock.longest_wait_ms, lock.holder_asked_ms)));
    locks.truncate(MOST_SHOWN);

    report.locks_in_use = Some(in_use);
    report.busy_locks = locks;
    if in_use > MOST_INSPECTED {
        report.not_checked("the waiters of any but the first 1,000 locks");
    }
    Ok(())
}

fn summarize(name: String, inspection: &Inspection) -> BusyLock {
    BusyLock {
        name,
        held_by: who(inspection.holders()),
        holder_asked_ms: age_of_oldest(inspection.holders()).as_millis(),
        waiting: inspection.queue_length(),
        longest_wait_ms: age_of_oldest(inspection.waiters()).as_millis(),
    }
}

/// How long ago the oldest of `requests` was made, by its client's clock.
fn age_of_oldest(requests: &[RequestInfo]) -> Duration {
    let oldest = requests.iter().filter_map(RequestInfo::requested_at).min();
    let age = oldest.and_then(|requested_at| requested_at.elapsed().ok());
    age.unwrap_or_default()
}
