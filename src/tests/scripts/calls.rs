//! Whole calls: batches, deadlines, their cost, and the scripts that only read.

use std::{collections::BTreeSet, time::Duration};

use super::subject::{Subject, id, resource_of};
use crate::{
    error::{Cause, WrongServer},
    node::codec::{self, Invocation},
    proto::{
        message::{Command, Reply},
        resource::Resource,
    },
};

#[test]
fn s4_a_call_does_nothing_after_its_deadline() {
    let mut subject = Subject::new();
    subject.play("enqueue a => voted");
    let steps = [
        "release a",
        "give back a #1",
        "enqueue b",
        "repair c",
        "confirm a ttl=60",
    ];
    let commands = steps.map(|step| subject.command(step));

    let past = subject.micros() / 1000 - 1;
    assert_eq!(
        subject.call(&Invocation::batch(&commands, past, 3, "")).1,
        []
    );
    subject.play("state => a:10 |");
}

#[test]
fn a_batch_mixes_commands_and_one_that_fails_spares_the_rest() {
    let mut subject = Subject::new();
    subject.play("redis RPUSH s x\n redis RPUSH {t}:redlock-fifo:seq x");
    let steps = [
        "enqueue a",
        "enqueue a name=s",
        "enqueue a name=t",
        "release a",
        "confirm a",
    ];
    let commands = steps.map(|step| subject.command(step));
    let replies = codec::replies(&subject.batch(&commands));
    assert!(matches!(replies[0], Ok(Reply::Voted { .. })));

    let error = || Err(Cause::NotALock);
    assert_eq!(
        replies[1..],
        [
            error(),
            error(),
            Ok(Reply::Released { found: true }),
            Ok(Reply::Gone)
        ]
    );
    assert_eq!(
        subject.server.number(&["EXISTS", "t"]),
        0,
        "a command that fails leaves no vote"
    );
}

#[test]
fn l2_a_queue_is_served_although_another_has_used_the_budget_of_the_call() {
    let mut subject = Subject::new();
    subject.play(
        "
        enqueue a name=s      => voted
        enqueue B*1100 name=s => 1099 ahead for 10
        enqueue a             => voted
        enqueue b             => 0 ahead for 10",
    );
    let commands = ["release a name=s", "release a"].map(|step| subject.command(step));
    subject.batch(&commands);
    subject.play("state => b:8 |");
}

/// Before Redis 7.2, an expiry that has passed during the script would delete the queue at once.
#[test]
fn a_call_that_outlasts_a_place_keeps_the_queue() {
    let mut subject = Subject::new();
    subject.play("enqueue a => voted");

    let commands = vec![subject.command("enqueue b #1 place=0"); 20_000];
    for reply in codec::replies(&subject.batch(&commands)) {
        assert!(matches!(reply, Ok(Reply::Waiting { .. })), "{reply:?}");
    }
}

/// The commands that a script runs are most of what a lock costs the server.
#[test]
fn the_usual_steps_run_few_commands() {
    let mut subject = Subject::new();
    for (step, most) in [
        ("enqueue a", 5),
        ("enqueue b", 18),
        ("enqueue b #1", 14),
        ("release a", 15),
        ("confirm b", 7),
        ("release b", 4),
    ] {
        // With a hint, whether the counter is written does not depend on the clock.
        let command = Command {
            hint: 1 << 52,
            ..subject.command(step)
        };

        subject.server.command(&["CONFIG", "RESETSTAT"]);
        subject.run(command);
        let mut calls = subject.server.commandstats();
        calls.retain(|name, _| {
            !["evalsha", "info", "client", "config"]
                .iter()
                .any(|command| name.starts_with(command))
        });
        assert!(calls.values().sum::<u64>() <= most, "{step}: {calls:?}");
    }
}

#[test]
fn a_report_has_the_first_thousand_waiters() {
    let mut subject = Subject::new();
    let lock = resource_of(&id("a"), "r");
    let report = subject.inspect(&lock);
    assert_eq!((report.owner, report.waiting), (None, 0));
    subject.play("keys =>\n enqueue a => voted\n enqueue b*1001 => 1000 ahead for 10");
    let report = subject.inspect(&lock);
    assert_eq!((report.waiting, report.queue.len()), (1001, 1000));
    let last = &report.queue[999];
    assert_eq!(last.id, **id("b0999").text());
    assert!(report.queue[998].ticket < last.ticket);
    assert!((4..=5).contains(&(last.remaining.as_secs() / 60)));
}

/// A longer reply would end the connection, and with it the calls of other requests.
#[test]
fn a_foreign_value_is_cut_short() {
    let mut subject = Subject::new();
    let lock = resource_of(&id("a"), "r");
    subject
        .server
        .command(&["SET", "r", &"x".repeat(2 << 20), "PX", "600000"]);
    subject.play(&format!("try a => refused for 10 [{}]", "x".repeat(64)));
    let vote = subject.inspect(&lock).owner.expect("held");
    assert!(vote.id == "x".repeat(1024) && vote.remaining > Duration::from_secs(500));

    subject.server.command(&["PERSIST", "r"]);
    assert_eq!(
        codec::report(&subject.call(&Invocation::inspect(&lock)).1),
        Err(Cause::NotALock)
    );
}

/// The first keys that `list.lua` finds, and in how many pages.
fn resources(subject: &mut Subject, prefix: &str) -> (Vec<String>, usize) {
    let mut keys = BTreeSet::new();
    let mut pages = 0;
    let mut next = Some(0);
    while let Some(cursor) = next {
        let page = codec::page(&subject.call(&Invocation::list(prefix, cursor)).1);
        let (found, cursor) = page.expect("a page");
        keys.extend(found);
        pages += 1;
        next = cursor;
    }
    (keys.into_iter().collect(), pages)
}

#[test]
fn names_with_a_holder_or_a_waiter_are_found() {
    let mut subject = Subject::new();
    subject.play(
        "
        enqueue a name=app:[x]?     => voted
        enqueue a name=app:{tag}ä   => voted
        enqueue a:1/2 name={app:}x  => voted
        enqueue a name=released     => voted
        release a name=released     => released
        redis SET theirs x PX 600000
        redis SET wanted x PX 600000
        enqueue a name=wanted       => 0 ahead for 10
        redis DEL wanted",
    );

    let semaphore = Resource::semaphore("", "{app:}x").expect("a name");
    let all = ["app:[x]?", "app:{tag}ä", "wanted", semaphore.keys()[0]];
    for (prefix, count) in [("", 4), ("app:", 2), ("app:[", 1), ("*", 0)] {
        assert_eq!(resources(&mut subject, prefix).0, all[..count], "{prefix}");
    }
}

#[test]
fn names_are_found_page_by_page_among_many_other_keys() {
    let mut subject = Subject::new();
    let names: Vec<String> = (0..300).map(|n| format!("{n:03}")).collect();
    let commands: Vec<_> = names
        .iter()
        .map(|name| subject.command(&format!("enqueue a name={name}")))
        .collect();

    subject.batch(&commands);
    subject.server.command(&[
        "EVAL",
        "for i = 1, 20000 do redis.call('SET', 'x' .. i, '') end",
        "0",
    ]);
    let (found, pages) = resources(&mut subject, "");
    assert!(
        found == names && pages > 10,
        "{} names in {pages} pages",
        found.len()
    );

    subject.play("redis ACL SETUSER default -scan");
    let refused = codec::page(&subject.call(&Invocation::list("", 0)).1);
    assert_eq!(
        refused,
        Err(WrongServer::MissingRights("scan".to_owned()).into())
    );
}
