//! How every node notes the number of a semaphore's permits.

use super::subject::{Subject, on_both, resource};

on_both!(the_number_before_is_told_for_a_minute);

async fn the_number_before_is_told_for_a_minute(s: Subject) {
    let note = async |permits| {
        let noted = s.node.note_permits(&resource("r"), permits, s.params().deadline);
        noted.await.expect("carried out").value
    };
    assert_eq!([note(3).await, note(5).await, note(2).await], [0, 3, 5]);
    assert_eq!(s.resources("").await, [""; 0]);
    s.later(61_000);
    assert_eq!(note(2).await, 0);
}
