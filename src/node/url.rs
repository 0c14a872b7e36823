//! Where a node is: a parsed URL, and a name for it that holds no credentials.

use std::{fmt, net::IpAddr};

use redis::{
    ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion, RedisConnectionInfo,
    aio::ConnectionManager, parse_redis_url,
};

/// The port of a sentinel, unless its URL names one.
const SENTINEL_PORT: u16 = 26_379;

/// How many sentinels a client assumes at least, unless its URL has `sentinel_count`. A sentinel
/// that has been reset knows no peers, and must not pass for a majority.
const USUAL_SENTINELS: usize = 3;

/// The parameters that each kind of URL may have.
const SERVER_PARAMETERS: &[&str] = &["protocol"];
const SOCKET_PARAMETERS: &[&str] = &["protocol", "db", "user", "pass"];
const SENTINEL_PARAMETERS: &[&str] = &[
    "protocol",
    "sentinel_username",
    "sentinel_password",
    "sentinel_count",
];

/// A node as the user specified it, which determines how its server is found.
#[derive(Clone)]
pub(crate) enum Target {
    /// A server, a service's address, or a member of a cluster.
    Address(Box<Address>),
    /// `login` holds the credentials for the primary that the sentinels know as `service`.
    Sentinel {
        sentinels: Vec<Address>,
        /// How many sentinels exist at least, whatever they say of each other.
        least: usize,
        service: String,
        login: Box<Address>,
    },
    Cluster(Vec<Address>),
    Supplied(ConnectionManager),
}

impl Target {
    /// The name of the node, which has this `index` in the client's list.
    pub(crate) fn name(&self, index: usize) -> String {
        match self {
            Self::Address(address) => address.name().to_owned(),
            Self::Sentinel {
                sentinels,
                least,
                service,
                login,
            } => {
                let name = format!("{}/{service}/{}", list("sentinel", sentinels), login.db());
                // Clients of one name share their look-ups, so they must need the same majority.
                if *least == usual_count(sentinels) {
                    return name;
                }
                format!("{name}?sentinel_count={least}")
            }
            Self::Cluster(seeds) => list("cluster", seeds),
            Self::Supplied(_) => format!("connection {index}"),
        }
    }

    /// The addresses that may lead into a cluster.
    pub(super) fn seeds(&self) -> &[Address] {
        match self {
            Self::Address(seed) => std::slice::from_ref(seed),
            Self::Cluster(seeds) => seeds,
            Self::Sentinel { .. } | Self::Supplied(_) => &[],
        }
    }

    /// Whether all addresses are on this machine. A supplied connection does not tell.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Sentinel { sentinels, .. } => sentinels.iter().all(Address::is_local),
            Self::Address(_) | Self::Cluster(_) => self.seeds().iter().all(Address::is_local),
            Self::Supplied(_) => false,
        }
    }

    /// Whether the URL names a user but no password. The client would then not log in at all.
    pub(crate) fn lacks_password(&self) -> bool {
        match self {
            Self::Sentinel { login, .. } => login.lacks_password(),
            _ => self.seeds().iter().any(Address::lacks_password),
        }
    }

    /// Whether the crate connects by TLS.
    #[cfg(feature = "tls")]
    pub(crate) fn is_encrypted(&self) -> bool {
        match self {
            Self::Address(address) | Self::Sentinel { login: address, .. } => {
                address.is_encrypted()
            }
            Self::Cluster(seeds) => seeds.iter().any(Address::is_encrypted),
            Self::Supplied(_) => false,
        }
    }
}

/// The URL of several servers, in an order that does not depend on the user's.
fn list(kind: &str, addresses: &[Address]) -> String {
    let mut servers: Vec<_> = addresses.iter().map(Address::server).collect();
    servers.sort_unstable();
    let scheme = if addresses.iter().any(Address::is_encrypted) {
        "rediss"
    } else {
        "redis"
    };
    format!("{scheme}+{kind}://{}", servers.join(","))
}

fn usual_count(sentinels: &[Address]) -> usize {
    sentinels.len().max(USUAL_SENTINELS)
}

/// How many sentinels exist at least, according to a URL that lists these.
fn least_sentinels(url: &str, sentinels: &[Address]) -> Result<usize, &'static str> {
    let url = parse_redis_url(url).ok_or("its parameters could not be parsed")?;
    let Some((_, count)) = url.query_pairs().find(|(key, _)| key == "sentinel_count") else {
        return Ok(usual_count(sentinels));
    };

    match count.parse::<u8>().map(usize::from) {
        Ok(count) if count >= sentinels.len() => Ok(count),
        _ => {
            Err("its sentinel_count must be at least the number of listed sentinels, and below 256")
        }
    }
}

/// Refuses the parameters that would be ignored. The error quotes none, since it may be a password.
fn check_parameters(keys: &[String], known: &[&str]) -> Result<(), &'static str> {
    for (index, key) in keys.iter().enumerate() {
        if keys[..index].contains(key) {
            return Err("it has a parameter twice");
        }
        if known.contains(&key.as_str()) {
            continue;
        }

        return Err(match key.as_str() {
            "ssl" | "tls" => {
                "it has an unknown parameter; rediss:// turns TLS on, and redis:// off"
            }
            "db" => "it has an unknown parameter; the database belongs in the path, as in /3",
            _ => "it has an unknown parameter; timeouts and the like are settings of the builder",
        });
    }
    Ok(())
}

/// Splits a list of URLs at its commas, but not at those between the hosts of one URL.
pub(crate) fn split(urls: &str) -> Vec<&str> {
    let is_scheme = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'+')
    };
    let begins_url = |rest: &str| {
        rest.trim_start()
            .split_once("://")
            .is_some_and(|(scheme, _)| is_scheme(scheme))
    };
    let (mut found, mut start) = (Vec::new(), 0);
    for (comma, _) in urls
        .match_indices(',')
        .filter(|(comma, _)| begins_url(&urls[comma + 1..]))
    {
        found.push(urls[start..comma].trim());
        start = comma + 1;
    }
    found.push(urls[start..].trim().trim_end_matches(','));
    found
}

/// Parses the URL of a node. The error says what is wrong, without quoting it.
pub(crate) fn parse(url: &str) -> Result<Target, &'static str> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let Some((scheme, kind @ ("sentinel" | "cluster"))) = scheme.split_once('+') else {
        return Address::parse(url).map(|address| Target::Address(Box::new(address)));
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (login, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
    if authority.contains('#') || path.contains(['@', '#']) || query.contains(['@', '#']) {
        return Err("percent-encode the special characters in its passwords (`/` is %2F)");
    }
    // The path appears in the node's name, so a misplaced password must not pass.
    if path.contains('=') {
        return Err("its parameters must follow a `?`");
    }
    let url_of = |host: &str, db: &str| format!("{scheme}://{login}{}/{db}?{query}", host.trim());
    let hosts: Vec<&str> = hosts.split(',').collect();
    let parameters = if kind == "cluster" {
        SERVER_PARAMETERS
    } else {
        SENTINEL_PARAMETERS
    };
    let mut members = hosts
        .iter()
        .map(|host| Address::parse_with(&url_of(host, ""), parameters))
        .collect::<Result<Vec<_>, _>>()?;
    if kind == "cluster" {
        return if matches!(path, "" | "0") {
            Ok(Target::Cluster(members))
        } else {
            Err("a cluster has only database 0")
        };
    }

    let (service, db) = path.split_once('/').unwrap_or((path, ""));
    if service.is_empty() {
        return Err("it lacks the name of the service, as in redis+sentinel://s1,s2,s3/mymaster");
    }
    let login = Box::new(Address::parse_with(&url_of(hosts[0], db), parameters)?);
    let least = least_sentinels(&url_of(hosts[0], db), &members)?;
    for (sentinel, host) in members.iter_mut().zip(hosts) {
        *sentinel = sentinel
            .of_sentinel(&url_of(host, ""))
            .ok_or("it has an invalid host")?;
    }
    if members.iter().any(Address::lacks_password) {
        return Err("it has a sentinel_username, but no sentinel_password");
    }
    if members
        .iter()
        .enumerate()
        .any(|(index, one)| members[..index].iter().any(|it| it.server == one.server))
    {
        return Err("it lists a sentinel twice");
    }
    Ok(Target::Sentinel {
        sentinels: members,
        least,
        service: service.to_owned(),
        login,
    })
}

/// The address of one server and how to log in there.
#[derive(Clone)]
pub(crate) struct Address {
    info: ConnectionInfo,
    name: String,
    server: String,
    /// The IP address to dial, if the host name in `info` is only for verifying a certificate.
    ip: Option<IpAddr>,
    /// Whether this is a sentinel, whose login is not that of the servers with the data.
    is_sentinel: bool,
}

impl Address {
    /// Parses the URL of one server.
    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        Self::parse_with(url, SERVER_PARAMETERS)
    }

    /// Parses a URL that may have these `parameters`, unless it is that of a socket.
    fn parse_with(url: &str, parameters: &[&str]) -> Result<Self, &'static str> {
        let url = parse_redis_url(url).ok_or_else(|| {
            let scheme = url.split_once("://").map(|(scheme, _)| scheme);
            if scheme.is_some_and(|scheme| parse_redis_url(&format!("{scheme}://a")).is_some()) {
                "its host or port could not be parsed; give each server a URL of its own, and percent-encode special characters in a password (`/` is %2F)"
            } else {
                "it does not start with redis://, rediss://, redis+sentinel://, redis+cluster:// or redis+unix://"
            }
        })?;
        if matches!(url.scheme(), "rediss" | "valkeys") {
            match url.fragment() {
                None => {}
                Some("insecure") => {
                    return Err(
                        "#insecure is not supported: without verification anyone could pose as the server; \
                                trust its certificate authority with tls_ca_pem instead",
                    );
                }
                Some(_) => return Err("it has a fragment"),
            }
            if !cfg!(feature = "tls") {
                return Err(
                    "TLS requires the feature `tls-ring` or `tls-aws-lc-rs` of redlock-fifo",
                );
            }
        }
        if !url.scheme().contains("unix") && url.host_str().is_none_or(str::is_empty) {
            return Err("it has no host");
        }
        // The start of such a password would pass for the port, and so appear in the node's name.
        if url.has_host()
            && [url.query(), url.fragment()]
                .into_iter()
                .flatten()
                .any(|it| it.contains('@'))
        {
            return Err("percent-encode the special characters in its password (`#` is %23)");
        }
        if url.host_str().is_some_and(|host| host.contains(',')) {
            return Err("several hosts need redis+sentinel://, redis+cluster://, or a URL each");
        }
        // The host and a socket's path appear in the node's name, so a misplaced password must not
        // pass.
        if url.host_str().is_some_and(|host| host.contains('=')) || url.path().contains('=') {
            return Err("its parameters must follow a `?`");
        }
        if url.fragment().is_some() {
            return Err("it has a fragment");
        }
        let keys = Vec::from_iter(url.query_pairs().map(|(key, _)| key.into_owned()));
        let is_socket = url.scheme().contains("unix");
        if is_socket && (!url.username().is_empty() || url.password().is_some()) {
            return Err("the login of a socket belongs in the parameters `user` and `pass`");
        }
        check_parameters(
            &keys,
            if is_socket {
                SOCKET_PARAMETERS
            } else {
                parameters
            },
        )?;

        let chosen = url.query_pairs().any(|(key, _)| key == "protocol");
        // redis-rs's own message may quote the URL, so it is not passed on.
        let info = url.into_connection_info();
        let info =
            info.map_err(|_| "its host, database, protocol or credentials could not be parsed")?;
        let settings = info.redis_settings().clone();
        let settings = if chosen {
            settings
        } else {
            settings.set_protocol(ProtocolVersion::RESP3)
        };
        Ok(Self::new(info.set_redis_settings(settings)))
    }

    fn new(info: ConnectionInfo) -> Self {
        let server = match info.addr() {
            ConnectionAddr::Unix(path) => format!("unix:{}", path.display()),
            addr => authority(addr),
        };
        let name = match info.addr() {
            ConnectionAddr::Unix(_) => server.clone(),
            ConnectionAddr::TcpTls { .. } => {
                format!("rediss://{server}/{}", info.redis_settings().db())
            }
            _ => format!("redis://{server}/{}", info.redis_settings().db()),
        };
        Self {
            info,
            name,
            server,
            ip: None,
            is_sentinel: false,
        }
    }

    /// Another server of the same group, with the same login. An empty `host` stands for this
    /// server's.
    pub(super) fn at(&self, host: &str, port: u16) -> Option<Self> {
        let mut addr = match self.info.addr() {
            ConnectionAddr::Unix(_) => ConnectionAddr::Tcp("127.0.0.1".to_owned(), port),
            addr => addr.clone(),
        };
        let (ConnectionAddr::Tcp(own_host, own_port)
        | ConnectionAddr::TcpTls {
            host: own_host,
            port: own_port,
            ..
        }) = &mut addr
        else {
            return None;
        };
        // The name appears in errors and logs, so arbitrary server output must not pass.
        if !host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
        {
            return None;
        }
        match (host, self.ip) {
            ("", None) => {}
            ("", Some(ip)) => *own_host = ip.to_string(),
            _ => host.clone_into(own_host),
        }
        *own_port = port;
        Some(Self::new(self.info.clone().set_addr(addr)))
    }

    /// Lets the certificate of a server that is known by its IP address be for `name` instead.
    pub(super) fn certified_as(self, name: Option<&str>) -> Self {
        match (self.info.addr(), name) {
            (ConnectionAddr::TcpTls { host, port, .. }, Some(name))
                if host.parse::<IpAddr>().is_ok() =>
            {
                let info = self
                    .at(name, *port)
                    .map_or_else(|| self.info.clone(), |it| it.info);
                Self {
                    ip: host.parse().ok(),
                    info,
                    ..self
                }
            }
            _ => self,
        }
    }

    /// The address to dial instead of looking the host name up.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.ip
    }

    /// The sentinel at this host, with the port and the sentinel's login from `url`.
    fn of_sentinel(&self, url: &str) -> Option<Self> {
        let (url, mut login) = (parse_redis_url(url)?, RedisConnectionInfo::default());
        for (key, value) in url.query_pairs() {
            login = match &*key {
                "sentinel_username" => login.set_username(value),
                "sentinel_password" => login.set_password(value),
                _ => login,
            };
        }
        let sentinel = self.at("", url.port().unwrap_or(SENTINEL_PORT))?;
        Some(Self {
            info: sentinel.info.set_redis_settings(login),
            is_sentinel: true,
            ..sentinel
        })
    }

    pub(super) fn is_sentinel(&self) -> bool {
        self.is_sentinel
    }

    fn lacks_password(&self) -> bool {
        let login = self.info.redis_settings();
        login.username().is_some() && login.password().is_none()
    }

    fn is_local(&self) -> bool {
        let (ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. }) = self.info.addr()
        else {
            return true;
        };
        host.eq_ignore_ascii_case("localhost")
            || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    pub(super) fn db(&self) -> i64 {
        self.info.redis_settings().db()
    }

    /// Whether the URL asks for TLS.
    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self.info.addr(), ConnectionAddr::TcpTls { .. })
    }

    /// The display name: scheme, host, port and database.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Identifies the server. The database is left out, because all databases of a server fail
    /// together.
    pub(crate) fn server(&self) -> &str {
        &self.server
    }

    /// The host's name, unless the URL has an IP address or a path.
    pub(super) fn host_name(&self) -> Option<&str> {
        self.host()
            .map(|(host, _)| host)
            .filter(|host| host.parse::<IpAddr>().is_err())
    }

    /// Whether the server is known only by a host name.
    #[cfg(feature = "cli")]
    pub(super) fn needs_dns(&self) -> bool {
        self.ip.is_none() && self.host_name().is_some()
    }

    /// The host and port, unless the URL has a path.
    pub(super) fn host(&self) -> Option<(&str, u16)> {
        match self.info.addr() {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                Some((host, *port))
            }
            _ => None,
        }
    }

    pub(super) fn info(&self) -> &ConnectionInfo {
        &self.info
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Address").field(&self.name).finish()
    }
}

/// The host and port in canonical form.
fn authority(addr: &ConnectionAddr) -> String {
    let (host, port) = match addr {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            (host, *port)
        }
        other => return other.to_string(),
    };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(url: &str) -> Address {
        Address::parse(url).expect("valid")
    }

    #[test]
    fn a_name_shows_the_address_and_never_the_password() {
        let cases = [
            ("redis://localhost", "redis://localhost:6379/0"),
            (
                "redis://:hunter2@db.example:7000/3",
                "redis://db.example:7000/3",
            ),
            (
                "valkey://ann:hunter2@DB.example",
                "redis://db.example:6379/0",
            ),
            ("redis://[::1]:7000", "redis://[::1]:7000/0"),
            (
                "unix:///run/redis.sock?pass=hunter2&user=ann",
                "unix:/run/redis.sock",
            ),
            ("redis+unix:///run/redis.sock?db=2", "unix:/run/redis.sock"),
        ];
        for (url, name) in cases {
            let address = address(url);
            assert_eq!(address.name(), name);
            assert!(!format!("{address:?}").contains("hunter2"));
        }
    }

    #[test]
    #[cfg(feature = "tls")]
    fn an_encrypted_address_shows_that_it_is() {
        let address = address("rediss://:hunter2@DB.example:7000/3");
        assert_eq!(address.name(), "rediss://db.example:7000/3");
        assert!(address.is_encrypted());
        assert!(!super::tests::address("redis://a").is_encrypted());
    }

    #[test]
    fn unsupported_tls_options_are_explained() {
        let reason = |url| Address::parse(url).expect_err(url);
        assert!(reason("rediss://a#insecure").contains("tls_ca_pem"));
        assert!(reason("valkeys://a#x").contains("fragment"));
        if cfg!(not(feature = "tls")) {
            assert!(reason("rediss://a").contains("the feature `tls-ring`"));
        }
    }

    #[test]
    fn a_parse_error_names_the_bad_part() {
        let reason = |url| Address::parse(url).expect_err(url);
        for url in [
            "redis://a:99999",
            "redis://a:port",
            "redis://a:1,redis://b:1",
        ] {
            assert!(reason(url).contains("host or port"), "{url}");
        }
        for url in ["a:6379", "http://a"] {
            assert!(reason(url).contains("does not start"), "{url}");
        }
    }

    #[test]
    fn one_server_has_one_address_however_it_is_spelt() {
        let same = |a, b| address(a).server() == address(b).server();
        assert!(same("redis://Localhost", "redis://:pw@localhost.:6379/5"));
        assert!(same("unix:///a.sock", "redis+unix:///a.sock?db=1"));
        assert!(!same("redis://a", "redis://a:6380"));
        assert!(!same("redis://a", "redis://b"));
    }

    #[test]
    fn only_loopback_addresses_and_sockets_are_local() {
        let is_local = |url| parse(url).expect(url).is_local();
        for url in [
            "redis://Localhost",
            "redis://127.0.0.9:1",
            "redis://[::1]",
            "unix:///a",
            "redis+cluster://localhost",
        ] {
            assert!(is_local(url), "{url}");
        }
        for url in [
            "redis://redis",
            "redis://localhost.example",
            "redis://10.0.0.1",
            "redis+sentinel://localhost,b/one",
        ] {
            assert!(!is_local(url), "{url}");
        }
    }

    #[test]
    fn resp3_is_spoken_unless_the_url_says_otherwise() {
        let protocol = |url| address(url).info().redis_settings().protocol();
        assert_eq!(protocol("redis://a"), ProtocolVersion::RESP3);
        assert_eq!(protocol("redis://a?protocol=resp3"), ProtocolVersion::RESP3);
        assert_eq!(protocol("redis://a?protocol=2"), ProtocolVersion::RESP2);
        assert_eq!(protocol("unix:///a?protocol=resp2"), ProtocolVersion::RESP2);
    }

    #[test]
    fn a_bad_url_is_refused_without_repeating_it() {
        let urls = [
            "",
            "hunter2",
            "http://:hunter2@a",
            "redis://:hunter2@",
            "redis://:hunter2@a/notanumber",
            "redis://:hunter2@a?protocol=hunter2",
            "redis://:hunter2@0.0.0.0",
            "redis://:hunter2@a:hunter2",
            "redis://ann:123#hunter2@a",
            "redis://:hunter2@a,redis://:hunter2@b",
        ];
        for url in urls {
            assert!(
                !Address::parse(url).expect_err(url).contains("hunter2"),
                "{url}"
            );
        }
    }

    #[test]
    fn nothing_in_a_url_is_ignored() {
        let cases = [
            ("redis://:hunter2@a?ssl=true", "rediss"),
            ("redis://:hunter2@a?db=3", "in the path"),
            ("redis://a?password=hunter2", "unknown parameter"),
            ("redis://a?hunter2", "unknown parameter"),
            ("redis://a?sentinel_password=hunter2", "unknown parameter"),
            ("redis://a?protocol=2&protocol=3", "twice"),
            ("redis://a#hunter2", "fragment"),
            ("redis://a&password=hunter2", "must follow a `?`"),
            ("redis+unix:///a.sock&pass=hunter2", "must follow a `?`"),
            ("redis+cluster://a,password=hunter2", "must follow a `?`"),
            ("redis+sentinel://a,password=hunter2/b", "must follow a `?`"),
            ("redis+unix:///a.sock?password=hunter2", "unknown parameter"),
            ("redis+unix://:hunter2@localhost/a.sock", "`pass`"),
            ("redis+cluster://:hunter2@a,b?tls=true", "rediss"),
            ("redis+cluster://a,b?sentinel_count=3", "unknown parameter"),
            ("redis+sentinel://a/one?db=3", "in the path"),
            (
                "redis+sentinel://a/one?sentinel_username=hunter2",
                "no sentinel_password",
            ),
            (
                "redis+sentinel://a/one?sentinel_count=hunter2",
                "sentinel_count",
            ),
            (
                "redis+sentinel://a,b/one?sentinel_count=1",
                "sentinel_count",
            ),
        ];
        for (url, expected) in cases {
            let reason = parse(url).err().unwrap_or("accepted");
            assert!(
                reason.contains(expected) && !reason.contains("hunter2"),
                "{url}: {reason}"
            );
        }
    }

    #[test]
    fn s9_a_url_stands_for_three_sentinels_or_as_many_as_it_lists_or_says() {
        for (url, expected) in [
            ("redis+sentinel://a/one", 3),
            ("redis+sentinel://a,b,c,d,e/one", 5),
            ("redis+sentinel://a/one?sentinel_count=5", 5),
            ("redis+sentinel://a/one?sentinel_count=1", 1),
        ] {
            let Ok(Target::Sentinel { least, .. }) = parse(url) else {
                panic!("{url}")
            };
            assert_eq!(least, expected, "{url}");
        }
    }

    #[test]
    fn a_list_is_split_between_urls_but_not_between_hosts() {
        let cases: [&[&str]; 5] = [
            &["redis://a"],
            &["redis://a:1", "rediss://b", "redis+unix:///c.sock"],
            &[
                "redis+sentinel://a,b:1,[::1]:2/one",
                "redis+cluster://c,d",
                "valkey://e",
            ],
            &["redis://:pass,word@a", "redis://ann:,@b"],
            &["redis+sentinel://a, b/one?sentinel_password=x,y"],
        ];
        for urls in cases {
            assert_eq!(split(&urls.join(",")), urls);
            assert_eq!(split(&format!(" {} ", urls.join(" , "))), urls);
        }
    }

    #[test]
    fn a_group_has_one_name_however_it_is_spelt() {
        let cases = [
            ("redis+sentinel://a/one", "redis+sentinel://a:26379/one/0"),
            (
                "valkey+sentinel://ann:hunter2@C, b:6379,a.:1/one/3?sentinel_password=hunter2",
                "redis+sentinel://a:1,b:6379,c:26379/one/3",
            ),
            (
                "redis+sentinel://[::2]:1,[::1]/one/",
                "redis+sentinel://[::1]:26379,[::2]:1/one/0",
            ),
            (
                "redis+cluster://:hunter2@b,a:7000",
                "redis+cluster://a:7000,b:6379",
            ),
            (
                "redis+cluster://[::1],[::2]:1/0",
                "redis+cluster://[::1]:6379,[::2]:1",
            ),
            #[cfg(feature = "tls")]
            (
                "rediss+sentinel://a,b/one",
                "rediss+sentinel://a:26379,b:26379/one/0",
            ),
            #[cfg(feature = "tls")]
            ("rediss+cluster://a,b/", "rediss+cluster://a:6379,b:6379"),
        ];
        for (url, name) in cases {
            assert_eq!(parse(url).expect(url).name(0), name);
        }
    }

    #[test]
    fn each_server_of_a_group_gets_its_own_login() {
        fn login_of(address: &Address) -> (Option<&str>, Option<&str>, i64) {
            let settings = address.info().redis_settings();
            (settings.username(), settings.password(), address.db())
        }
        let cases = [
            ("", (None, None, 0)),
            (
                "?protocol=2&sentinel_password=a%26%40%2B",
                (None, Some("a&@+"), 0),
            ),
            (
                "?sentinel_username=bob&sentinel_password=a/b",
                (Some("bob"), Some("a/b"), 0),
            ),
        ];
        for (query, expected) in cases {
            let url = format!("redis+sentinel://ann:p%2F,%40@a,b/one/3{query}");
            let Ok(Target::Sentinel {
                sentinels, login, ..
            }) = parse(&url)
            else {
                panic!("{url}")
            };
            assert_eq!(
                sentinels.iter().map(login_of).collect::<Vec<_>>(),
                [expected; 2]
            );
            let primary = login.at("::1", 7000).expect("an address");
            assert_eq!(primary.name(), "redis://[::1]:7000/3");
            assert_eq!(login_of(&primary), (Some("ann"), Some("p/,@"), 3));
        }
        let Ok(Target::Cluster(seeds)) = parse("redis+cluster://ann:p,%40@a,b") else {
            panic!()
        };
        assert!(
            seeds
                .iter()
                .map(login_of)
                .eq([(Some("ann"), Some("p,@"), 0); 2])
        );
    }

    #[test]
    fn a_bad_url_of_a_group_is_explained_without_repeating_it() {
        let cases = [
            ("redis+sentinel://:hunter2@a,b", "name of the service"),
            ("redis+sentinel://:hunter2@a,b//3", "name of the service"),
            ("redis+sentinel:///one", "no host"),
            ("redis+sentinel://a,,b/one", "no host"),
            ("redis+sentinel://a,b:hunter2/one", "host or port"),
            ("redis+sentinel://::1/one", "host or port"),
            ("redis+sentinel://a,b,A:26379/one", "a sentinel twice"),
            ("redis+sentinel://a/one/hunter2", "database"),
            (
                "redis+sentinel://a/one?password=hunter2",
                "unknown parameter",
            ),
            (
                "redis+sentinel://a/one&sentinel_password=hunter2",
                "must follow a `?`",
            ),
            ("redis+sentinel://ann:1/hunter2@a/one", "percent-encode"),
            ("redis+sentinel://ann:1?hunter2@a/one", "percent-encode"),
            ("redis+sentinel://ann:1#hunter2@a/one", "percent-encode"),
            (
                "redis+sentinel://a/one?sentinel_password=x#hunter2",
                "percent-encode",
            ),
            (
                "redis+sentinel://a/one?sentinel_password=x@hunter2",
                "percent-encode",
            ),
            ("http+sentinel://:hunter2@a/one", "does not start"),
            ("redis+sentinels://:hunter2@a/one", "does not start"),
            ("redis+cluster://:hunter2@a,b/1", "only database 0"),
            ("redis+cluster://a,", "no host"),
            ("redis+cluster://ann:1/hunter2@a", "percent-encode"),
            ("redis://:hunter2@a,b", "several hosts"),
        ];
        for (url, expected) in cases {
            let reason = parse(url).err().unwrap_or("accepted");
            assert!(
                reason.contains(expected) && !reason.contains("hunter2"),
                "{url}: {reason}"
            );
        }
    }
}
