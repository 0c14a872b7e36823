//! What to do about each cause of a node's failure.

use redlock_fifo::unstable::{Cause, Down, Role, WrongServer};

use super::report::Report;

/// The check that a finding belongs to, and the next step.
struct Advice {
    check: &'static str,
    text: &'static str,
}

const CLUSTER: Advice = Advice {
    check: "reach",
    text: "Check CLUSTER NODES for failed shards, unassigned slots and addresses that clients \
           cannot reach. With cluster-require-full-coverage no, locks survive the loss of another \
           shard.",
};

const NOT_RUNNING: Advice = Advice {
    check: "reach",
    text: "Check that the server is running, and that this URL leads to the primary.",
};

/// Reports why clients cannot use a node.
pub(super) fn unusable(cause: &Cause, report: &mut Report) {
    let advice = for_cause(cause);
    report.error(advice.check, cause, advice.text);
}

fn for_cause(cause: &Cause) -> Advice {
    match cause {
        Cause::WrongServer(problem) => for_wrong_server(problem.root()),
        Cause::Refused(code) => for_refusal(code),
        Cause::Down(down) => for_outage(down),
        Cause::TimedOut => Advice {
            check: "reach",
            text: "Check the network, and whether the server hangs or was paused by CLIENT PAUSE.",
        },
        Cause::Replica => Advice {
            check: "replication",
            text: "List only the primary. A primary and its replicas are one node.",
        },
        _ => NOT_RUNNING,
    }
}

fn for_wrong_server(problem: &WrongServer) -> Advice {
    match problem {
        WrongServer::NeedsAuthentication => Advice {
            check: "rights",
            text: "Put the password in LOCK_PASSWORD or REDISCLI_AUTH, and the username in --user.",
        },
        WrongServer::NeedsSentinelPassword => Advice {
            check: "rights",
            text: "Sentinels get only the sentinel_username and sentinel_password of their URL.",
        },
        WrongServer::MissingRights(_) => Advice {
            check: "rights",
            text: "Allow it with ACL SETUSER. The manual lists all commands.",
        },
        WrongServer::Tls(_) => Advice {
            check: "tls",
            text: "Check the host name and the certificates; see --cacert, --cert and --key.",
        },
        _ => Advice {
            check: "server",
            text: "Change that. The manual lists the servers and URLs that work.",
        },
    }
}

fn for_refusal(code: &str) -> Advice {
    let (check, text) = match code {
        "CLUSTERDOWN" => return CLUSTER,
        "BUSY" => ("reach", "Run SCRIPT KILL to end that script."),
        "LOADING" => ("reach", "Wait until the server has loaded its data."),
        "DENIED" => (
            "rights",
            "Set requirepass. On a private network, set protected-mode no.",
        ),
        "NOPERM" => (
            "rights",
            "Allow the keys ~PREFIX* and ~{PREFIX* with ACL SETUSER.",
        ),
        "OOM" => ("writes", "Free memory, or raise maxmemory."),
        "MISCONF" => (
            "writes",
            "Repair the server's disk, or set stop-writes-on-bgsave-error no.",
        ),
        "NOREPLICAS" => (
            "writes",
            "Bring the replicas back, or set min-replicas-to-write 0.",
        ),
        _ => return NOT_RUNNING,
    };
    Advice { check, text }
}

fn for_outage(down: &Down) -> Advice {
    // A server that replies with an error has been reached, whatever its role.
    if let Some(refusal @ Cause::Refused(_)) = down.underlying().map(Cause::root) {
        return for_cause(refusal);
    }

    match down {
        Down::Dns(_) | Down::SlowDns => Advice {
            check: "dns",
            text: "Check the host name, and this machine's name servers.",
        },
        Down::Closed | Down::TooManyClients => Advice {
            check: "reach",
            text: "Check maxclients, and whether the URL needs rediss://.",
        },
        Down::NoTlsReply => Advice {
            check: "tls",
            text: "Use redis:// for this port, or rediss:// with the server's tls-port.",
        },
        Down::TooFewSentinels { .. }
        | Down::NoMajority {
            role: Role::Sentinel,
            ..
        } => Advice {
            check: "sentinel",
            text: "Check that the URL leads to all sentinels, and that a majority of them is \
                   running and names the present primary.",
        },
        Down::SlotNotServed | Down::NoMajority { .. } => CLUSTER,
        Down::At {
            role: Role::Primary,
            ..
        } => Advice {
            check: "reach",
            text: "Wait for the failover, or have the servers announce addresses that clients can \
                   reach (cluster-announce-ip, replica-announce-ip).",
        },
        _ => down.underlying().map_or(NOT_RUNNING, for_cause),
    }
}
