//! Node lists, which clients announce to each other through the servers.
//!
//! Two clients whose lists have too little in common can both get a majority, and hold a lock at the same time (S1). So
//! each client subscribes to a channel whose name encodes its list. Nothing is published there; other clients just list
//! the server's channels. A subscription ends with its connection, so no clean-up is needed.

use std::{collections::BTreeMap, fmt};

/// The prefix of the channel names.
pub(super) const CHANNELS: &str = "redlock-fifo:nodes:";

/// Longer lists are not announced. Most lists are far shorter.
const MAX_NODES: usize = 64;
const MAX_NAME: usize = 64;

/// How many characters of a run id are announced.
const ID: usize = 16;

/// The nodes of one client. Servers that it has no connection to are counted, but not named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeList {
    quorum: usize,
    nodes: usize,
    /// Clients with other prefixes have other locks.
    key_prefix: String,
    /// The names of the servers, by their ids.
    servers: BTreeMap<String, String>,
}

/// Names one run of a server, and the database that a client uses there.
pub(super) fn server_id(run_id: &str, db: i64) -> Option<String> {
    let run = run_id.get(..ID)?;
    run.bytes().all(|byte| byte.is_ascii_alphanumeric()).then(|| format!("{run}/{db}"))
}

impl NodeList {
    pub(super) fn new(quorum: usize, nodes: usize, key_prefix: &str) -> Self {
        let key_prefix = key_prefix.to_owned();
        Self { quorum, nodes, key_prefix, servers: BTreeMap::new() }
    }

    /// Adds a server that the client has connected to.
    pub(super) fn insert(&mut self, id: String, name: &str) {
        let name = name.chars().take(MAX_NAME);
        let plain = |char: char| if char.is_ascii_graphic() { char } else { '_' };
        self.servers.insert(id, name.map(plain).collect());
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.servers.remove(id);
    }

    /// The name of the channel that announces this list.
    pub(super) fn channel(&self) -> Option<String> {
        let Self { quorum, nodes, key_prefix, servers } = self;
        let servers: Vec<_> = servers.iter().map(|(id, name)| format!("{id}={name}")).collect();
        let servers = servers.join(" ");
        (*nodes <= MAX_NODES)
            .then(|| format!("{CHANNELS}{quorum}/{nodes} {servers} prefix={key_prefix}"))
    }

    /// Reads the name of a channel.
    pub(super) fn parse(channel: &str) -> Option<Self> {
        let (sizes, rest) = channel.strip_prefix(CHANNELS)?.split_once(' ')?;
        let (quorum, nodes) = sizes.split_once('/')?;
        let (quorum, nodes) = (quorum.parse().ok()?, nodes.parse().ok()?);
        let (servers, key_prefix) = rest.split_once(" prefix=")?;
        let mut list = Self::new(quorum, nodes, key_prefix);
        for server in servers.split_terminator(' ') {
            let (id, name) = server.split_once('=')?;
            list.insert(id.to_owned(), name);
        }
        let sound = (1..=nodes).contains(&quorum) && nodes <= MAX_NODES;
        (sound && list.servers.len() <= nodes).then_some(list)
    }

    /// Matches the channels of clients with the same key prefix.
    pub(super) fn pattern(&self) -> String {
        let mut pattern = format!("{CHANNELS}* prefix=");
        for char in self.key_prefix.chars() {
            if matches!(char, '*' | '?' | '[' | ']' | '\\') {
                pattern.push('\\');
            }
            pattern.push(char);
        }
        pattern
    }

    /// How many servers the client is connected to.
    pub(super) fn len(&self) -> usize {
        self.servers.len()
    }

    /// Whether both clients can get a quorum at the same time. `other` was found on `server`. A client's disconnected
    /// node could be any of the other client's servers, so it proves nothing. Equal names with different ids count as
    /// one restarted server: the other client has not noticed the restart yet, or is gone.
    pub(super) fn collides(&self, other: &Self, server: &str) -> bool {
        let share = |list: &Self| list.servers.contains_key(server);
        if self.key_prefix != other.key_prefix || !share(self) || !share(other) {
            return false;
        }
        let known = |(id, name): &(&String, &String)| {
            let mut others = other.servers.iter();
            others.any(|(other, its_name)| other == *id || its_name == *name)
        };
        // Names are truncated, so several servers may share one.
        let common = self.servers.iter().filter(known).count().min(other.servers.len());
        let [own, others] = [self, other].map(|list| (list.servers.len() - common, list.unnamed()));
        let (mine, theirs) = (own.0.min(others.1), others.0.min(own.1));
        let neither = (own.1 - theirs).min(others.1 - mine);
        let all = self.nodes + other.nodes - (common + mine + theirs + neither);
        self.quorum + other.quorum <= all
    }

    fn unnamed(&self) -> usize {
        self.nodes.saturating_sub(self.servers.len())
    }
}

impl fmt::Display for NodeList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.servers.values().map(String::as_str).collect();
        f.write_str(&names.join(", "))?;
        match self.unnamed() {
            0 => Ok(()),
            unnamed => write!(f, " and {unnamed} without a connection"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::Quorum;

    /// Each letter is a connected server, and each dot a disconnected one.
    fn list(letters: &str) -> NodeList {
        of(Quorum::of(letters.len()), letters)
    }

    fn of(quorum: Quorum, letters: &str) -> NodeList {
        let mut list = NodeList::new(quorum.size(), letters.len(), "p");
        for letter in letters.chars().filter(|letter| *letter != '.') {
            list.insert(letter.to_string(), &format!("redis://{letter}"));
        }
        list
    }

    #[test]
    fn a_server_that_was_restarted_is_the_same_node() {
        let (one, mut other) = (list("abc"), list("ab"));
        other.nodes = 3;
        other.insert("x".to_owned(), "redis://c");
        assert!(!one.collides(&other, "a") && !other.collides(&one, "a"));
        other.insert("x".to_owned(), "redis://d");
        assert!(one.collides(&other, "a") && other.collides(&one, "a"));
    }

    #[test]
    fn several_servers_with_one_name_are_no_more_than_the_other_client_has() {
        let (mut one, mut other) = (list("a.."), list("a.."));
        one.insert("x".to_owned(), "long");
        one.insert("y".to_owned(), "long");
        other.insert("z".to_owned(), "long");
        other.nodes = 2;
        assert!(!one.collides(&other, "a") && !other.collides(&one, "a"));
    }

    #[test]
    fn a_prefix_is_no_pattern() {
        let pattern = NodeList::new(1, 1, "a*[b]\\?").pattern();
        assert_eq!(pattern, "redlock-fifo:nodes:* prefix=a\\*\\[b\\]\\\\\\?");
    }

    #[test]
    fn lists_collide_if_their_majorities_can_be_apart() {
        let cases = [
            ("abc", "abc", false),
            ("abc", "abcd", false),
            ("abcd", "abd", false),
            ("abcd", "abcde", false),
            ("abc", "abd", true),
            ("abc", "abcde", true),
            ("abcde", "abcdf", true),
            ("abcde", "abcfg", true),
            ("a", "ab", false),
            // One client's disconnected node may be a server that the other reaches under another name.
            ("abc", "ab.", false),
            ("ab.", "ab.", false),
            ("ab.", "acd", true),
        ];
        for (one, other, collide) in cases {
            assert_eq!(list(one).collides(&list(other), "a"), collide, "{one} {other}");
            assert_eq!(list(other).collides(&list(one), "a"), collide, "{other} {one}");
        }
    }

    #[test]
    fn a_client_between_two_lists_collides_with_neither() {
        let between = of(Quorum::joint(3, 3, 5), "abcde");
        for other in ["abc", "ade"] {
            assert!(!between.collides(&list(other), "a"), "{other}");
        }
        assert!(list("abc").collides(&list("ade"), "a"));
    }

    #[test]
    fn clients_with_other_locks_do_not_collide() {
        let (mut one, other) = (list("abc"), list("abd"));
        assert!(
            !one.collides(&other, "c"),
            "the other does not use that server, or another database of it"
        );
        one.key_prefix = "q".to_owned();
        assert!(!one.collides(&other, "a"));
    }

    #[test]
    fn a_channel_tells_the_list() {
        let mut all = list("ab.");
        all.key_prefix = "of mine: prefix=é".to_owned();
        all.insert("x".to_owned(), "unix:/a path");
        let told = all.channel().expect("short");
        assert_eq!(
            told,
            "redlock-fifo:nodes:2/3 a=redis://a b=redis://b x=unix:/a_path prefix=of mine: prefix=é"
        );
        assert_eq!(NodeList::parse(&told), Some(all));
        let none = list("...");
        assert_eq!(NodeList::parse(&none.channel().expect("short")), Some(none));
        for wrong in [
            "",
            "redlock-fifo:0123",
            "redlock-fifo:nodes:",
            "redlock-fifo:nodes:2/3 a",
            "redlock-fifo:nodes:9/3  prefix=",
            "redlock-fifo:nodes:1/1 a=a b=b prefix=",
        ] {
            assert_eq!(NodeList::parse(wrong), None, "{wrong}");
        }
    }
}
