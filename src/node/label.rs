//! The name that a client gives its connections, so that `CLIENT LIST` shows whether all clients agree.
//!
//! Clients of one lock must use the same nodes and the same graces (S1, S5). The name is
//! `redlock-fifo:<prefix>:<nodes>:<restart_grace in ms>:<cold_start_grace as 0 or 1>`. The key prefix and the nodes
//! appear as digests, because a connection's name may contain only printable ASCII without spaces.

use crate::config::Config;

/// The name for the connections of a client with these `nodes`, in any order. Node names contain no credentials.
pub(crate) fn label(config: &Config, mut nodes: Vec<String>) -> String {
    nodes.sort_unstable();
    let [prefix, nodes] = [&config.key_prefix, &nodes.join("\n")].map(|text| digest(text) >> 32);
    let (grace, cold) = (config.restart_grace.as_millis(), u8::from(config.cold_start_grace));
    format!("redlock-fifo:{prefix:08x}:{nodes:08x}:{grace}:{cold}")
}

/// Hashes with FNV-1a, which gives the same result in every process and version.
pub(super) fn digest(text: &str) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions are compared during a rollout.
    #[test]
    fn the_label_is_the_same_in_every_version() {
        let label = label(&Config::default(), vec!["foobar".to_owned()]);
        assert_eq!(label, "redlock-fifo:cbf29ce4:85944171:30000:0");
    }
}
