//! What each kind of call looks like on the wire.

use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    holder::{ClientId, HolderId},
    runtime::rng::Rng,
};

pub(in crate::node) const HEADER: Header = Header {
    deadline: 11,
    start: 12,
    floor: 13,
    keep: 14,
    unheard: 15,
    waiter_ttl: 16,
    listens: true,
};

pub(in crate::node) fn scripts() -> Scripts {
    Scripts::new(["en", "ex", "re", "in", "ha", "us", "ta"].map(Into::into))
}

pub(in crate::node) fn words(cmd: &Cmd) -> Vec<String> {
    let word = |arg| match arg {
        Arg::Simple(word) => String::from_utf8_lossy(word).into_owned(),
        _ => panic!("a cursor"),
    };
    cmd.args_iter().map(word).collect()
}

pub(in crate::node) fn enqueue(name: &str, number: Option<u64>, room: Option<u64>) -> Enqueue {
    Enqueue {
        resource: Arc::new(Resource::new("", name).expect("valid")),
        id: HolderId::new(Rng.uuid(), &ClientId::new(Rng.uuid(), "me"), 7),
        number,
        ttl: Duration::from_micros(1500),
        room,
        gives_back: number.is_some(),
    }
}

#[test]
fn a_batch_is_one_command_with_a_group_a_request() {
    let batch = [enqueue("a", None, Some(3)), enqueue("b", Some(9), None)];
    let commands = batch.clone().map(Command::Enqueue);
    let request = Encoded::call(Cmd::new(), &scripts(), HEADER, &commands);
    let words = words(&request.cmd);
    assert_eq!(words[..3], ["EVALSHA", "en", "8"]);
    assert_eq!(words[3..7], batch[0].resource.keys()[..]);
    assert_eq!(words[7..11], batch[1].resource.keys()[..]);
    assert_eq!(words[11..17], ["11", "12", "13", "14", "15", "16"]);
    assert_eq!(words[17..22], [&**batch[0].id.text(), "", "2", "3", "0"]);
    assert_eq!(words[22..], [&**batch[1].id.text(), "9", "2", "", "1"]);
}

#[test]
fn a_single_first_request_or_final_release_takes_the_short_form() {
    let args = |command| {
        words(&Encoded::call(Cmd::new(), &scripts(), HEADER, &[command]).cmd).split_off(8)
    };
    for (room, rest) in [(Some(3), "12 14 15 16 3"), (None, "12 14 15 16")] {
        assert_eq!(args(Command::Enqueue(enqueue("a", None, room))), ["2", "11", "13", rest]);
    }
    let Enqueue { resource, id, .. } = enqueue("a", None, None);
    let release = Command::Release(Release { resource, id, is_final: true });
    assert_eq!(args(release), ["11 12 13 14 15 1"]);
}

#[test]
fn only_the_release_of_a_request_that_is_over_has_no_deadline() {
    for (is_final, deadline) in [(true, "0"), (false, "11")] {
        let Enqueue { resource, id, .. } = enqueue("a", None, None);
        let release = Release { resource, id, is_final };
        let request =
            Encoded::call(Cmd::new(), &scripts(), HEADER, &vec![Command::Release(release); 2]);
        assert_eq!(words(&request.cmd)[11..16], [deadline, "12", "13", "14", "15"]);
    }
}
