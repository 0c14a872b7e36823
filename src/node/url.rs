//! Where a node is: a parsed URL, and a name for it that holds no credentials.

use std::{collections::BTreeSet, fmt, net::IpAddr};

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

/// Why a build without the feature `tls` refuses a URL.
pub(super) const NO_TLS_FEATURE: &str =
    "TLS requires the feature `tls-ring` or `tls-aws-lc-rs` of redlock-fifo";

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
                let url = group_url("sentinel", sentinels);
                let name = format!("{url}/{service}/{}", login.db());

                // Clients that name a node alike trust each other's look-ups of the primary. A
                // client that assumes another number of sentinels needs another majority, so its
                // name must differ.
                if *least == usual_count(sentinels) {
                    return name;
                }
                format!("{name}?sentinel_count={least}")
            }
            Self::Cluster(seeds) => group_url("cluster", seeds),
            Self::Supplied(_) => format!("connection {index}"),
        }
    }

    /// The addresses that may lead into a cluster.
    fn seeds(&self) -> &[Address] {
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
fn group_url(kind: &str, addresses: &[Address]) -> String {
    let mut servers: Vec<_> = addresses.iter().map(Address::server).collect();
    servers.sort_unstable();

    let is_encrypted = addresses.iter().any(Address::is_encrypted);
    let scheme = if is_encrypted { "rediss" } else { "redis" };
    format!("{scheme}+{kind}://{}", servers.join(","))
}

/// How many sentinels exist at least, according to a URL without `sentinel_count`.
fn usual_count(sentinels: &[Address]) -> usize {
    sentinels.len().max(USUAL_SENTINELS)
}

/// Splits a list of URLs at its commas, but not at those between the hosts of one URL.
pub(crate) fn split(list: &str) -> Vec<&str> {
    let mut urls = Vec::new();
    let mut start = 0;

    for (comma, _) in list.match_indices(',') {
        if begins_with_scheme(&list[comma + 1..]) {
            urls.push(list[start..comma].trim());
            start = comma + 1;
        }
    }

    let last = list[start..].trim().trim_end_matches(',');
    urls.push(last);
    urls
}

fn begins_with_scheme(text: &str) -> bool {
    let Some((scheme, _)) = text.trim_start().split_once("://") else {
        return false;
    };
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte == b'+';
    scheme.bytes().all(is_allowed)
}

/// Parses the URL of a node. The error says what is wrong, without quoting it.
pub(crate) fn parse(url: &str) -> Result<Target, &'static str> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();

    match scheme.split_once('+') {
        Some((scheme, "sentinel")) => GroupUrl::split(scheme, rest)?.to_sentinels(),
        Some((scheme, "cluster")) => GroupUrl::split(scheme, rest)?.to_cluster(),
        _ => {
            let address = Address::parse(url)?;
            Ok(Target::Address(Box::new(address)))
        }
    }
}

/// The parts of a URL that may have several hosts. redis-rs cannot parse such a URL, so each host
/// gets a URL of its own.
struct GroupUrl<'a> {
    /// The scheme without `+sentinel` or `+cluster`.
    scheme: &'a str,
    /// The user and the password with their `@`, or nothing.
    login: &'a str,
    /// The hosts and their ports, separated by commas.
    hosts: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> GroupUrl<'a> {
    /// Splits the `rest` of a URL, which follows the `://`.
    fn split(scheme: &'a str, rest: &'a str) -> Result<Self, &'static str> {
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let login_length = authority.rfind('@').map_or(0, |at| at + 1);
        let (login, hosts) = authority.split_at(login_length);

        // A special character in a password may have made the URL split at the wrong place.
        if authority.contains('#') || path.contains(['@', '#']) || query.contains(['@', '#']) {
            return Err("percent-encode the special characters in its passwords (`/` is %2F)");
        }

        // The path appears in the node's name, so a misplaced password must not pass.
        if path.contains('=') {
            return Err("its parameters must follow a `?`");
        }

        Ok(Self {
            scheme,
            login,
            hosts,
            path,
            query,
        })
    }

    /// Reads this as `redis+cluster://[login@]seed,seed,…`.
    fn to_cluster(&self) -> Result<Target, &'static str> {
        let seeds = self.addresses(SERVER_PARAMETERS)?;
        if !matches!(self.path, "" | "0") {
            return Err("a cluster has only database 0");
        }
        Ok(Target::Cluster(seeds))
    }

    /// Reads this as `redis+sentinel://[login@]sentinel,sentinel,…/service[/database]`.
    fn to_sentinels(&self) -> Result<Target, &'static str> {
        let addresses = self.addresses(SENTINEL_PARAMETERS)?;

        let (service, db) = self.path.split_once('/').unwrap_or((self.path, ""));
        if service.is_empty() {
            return Err(
                "it lacks the name of the service, as in redis+sentinel://s1,s2,s3/mymaster",
            );
        }

        // The URL's login and database are the primary's. Each look-up replaces the host.
        let any_host = self.hosts().next().unwrap_or_default();
        let primary_url = self.url_of(any_host, db);
        let login = Address::parse_with(&primary_url, SENTINEL_PARAMETERS)?;
        let least = least_sentinels(&primary_url, &addresses)?;

        let mut sentinels = Vec::new();
        for (address, host) in addresses.iter().zip(self.hosts()) {
            let sentinel = address.to_sentinel(&self.url_of(host, ""));
            sentinels.push(sentinel.ok_or("it has an invalid host")?);
        }
        check_sentinels(&sentinels)?;

        Ok(Target::Sentinel {
            sentinels,
            least,
            service: service.to_owned(),
            login: Box::new(login),
        })
    }

    fn hosts(&self) -> impl Iterator<Item = &'a str> {
        self.hosts.split(',').map(str::trim)
    }

    /// The address of each host. The URL may have these `parameters`.
    fn addresses(&self, parameters: &[&str]) -> Result<Vec<Address>, &'static str> {
        let urls = self.hosts().map(|host| self.url_of(host, ""));
        urls.map(|url| Address::parse_with(&url, parameters))
            .collect()
    }

    /// The URL of the database `db` on one `host`.
    fn url_of(&self, host: &str, db: &str) -> String {
        let Self {
            scheme,
            login,
            query,
            ..
        } = self;
        format!("{scheme}://{login}{host}/{db}?{query}")
    }
}

/// How many sentinels exist at least, according to a `url` that lists these `sentinels`. A look-up
/// needs a majority of that number, so too low a `sentinel_count` is refused: it would let a
/// minority name the primary.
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

/// Refuses sentinels whose login is incomplete, or that are listed twice.
fn check_sentinels(sentinels: &[Address]) -> Result<(), &'static str> {
    if sentinels.iter().any(Address::lacks_password) {
        return Err("it has a sentinel_username, but no sentinel_password");
    }

    let servers: BTreeSet<&str> = sentinels.iter().map(Address::server).collect();
    if servers.len() < sentinels.len() {
        return Err("it lists a sentinel twice");
    }
    Ok(())
}

/// The parts of one server's URL that are checked before redis-rs reads it. No error quotes a part,
/// since it may be a password.
struct ServerUrl<'a> {
    scheme: &'a str,
    has_login: bool,
    host: Option<&'a str>,
    path: &'a str,
    query: Option<&'a str>,
    /// The names of the parameters in `query`.
    keys: Vec<String>,
    fragment: Option<&'a str>,
}

impl ServerUrl<'_> {
    /// Refuses a URL of which a part would be ignored, or could reveal a password. It may have
    /// these `parameters`, unless it is that of a socket.
    fn check(&self, parameters: &[&str]) -> Result<(), &'static str> {
        if self.is_encrypted() {
            self.check_tls()?;
        }
        self.check_location()?;
        if self.fragment.is_some() {
            return Err("it has a fragment");
        }

        if !self.is_socket() {
            return self.check_parameters(parameters);
        }
        if self.has_login {
            return Err("the login of a socket belongs in the parameters `user` and `pass`");
        }
        self.check_parameters(SOCKET_PARAMETERS)
    }

    fn is_encrypted(&self) -> bool {
        matches!(self.scheme, "rediss" | "valkeys")
    }

    fn is_socket(&self) -> bool {
        self.scheme.contains("unix")
    }

    /// Refuses a URL for TLS that this build cannot connect to as asked.
    fn check_tls(&self) -> Result<(), &'static str> {
        if self.fragment == Some("insecure") {
            return Err(
                "#insecure is not supported: without verification anyone could pose as the \
                 server; trust its certificate authority with tls_ca_pem instead",
            );
        }
        if self.fragment.is_some() {
            return Err("it has a fragment");
        }
        if !cfg!(feature = "tls") {
            return Err(NO_TLS_FEATURE);
        }
        Ok(())
    }

    /// Checks the host and the path. Both may appear in the node's name, so a misplaced password
    /// must not pass.
    fn check_location(&self) -> Result<(), &'static str> {
        let host = self.host.unwrap_or_default();
        if host.is_empty() && !self.is_socket() {
            return Err("it has no host");
        }

        if matches!(host, "0.0.0.0" | "[::]") {
            return Err(
                "its host is an address to listen on; write 127.0.0.1, or the server's name",
            );
        }

        // A `?` or `#` in a password ends the host early, and the start of the password would pass
        // for the port.
        let has_at_sign = |part: Option<&str>| part.is_some_and(|text| text.contains('@'));
        if self.host.is_some() && (has_at_sign(self.query) || has_at_sign(self.fragment)) {
            return Err("percent-encode the special characters in its password (`#` is %23)");
        }

        if host.contains(',') {
            return Err("several hosts need redis+sentinel://, redis+cluster://, or a URL each");
        }
        if host.contains('=') || self.path.contains('=') {
            return Err("its parameters must follow a `?`");
        }
        Ok(())
    }

    /// Refuses a parameter that would be ignored, because it is repeated or not `known`.
    fn check_parameters(&self, known: &[&str]) -> Result<(), &'static str> {
        for (index, key) in self.keys.iter().enumerate() {
            if self.keys[..index].contains(key) {
                return Err("it has a parameter twice");
            }
            if !known.contains(&key.as_str()) {
                return Err(unknown_parameter(key, self.is_socket()));
            }
        }
        Ok(())
    }
}

/// The error for an unknown parameter, with a hint at what the user may have meant.
fn unknown_parameter(key: &str, is_socket: bool) -> &'static str {
    match key {
        _ if is_socket => {
            "it has an unknown parameter; a socket takes only `user`, `pass`, `db` and `protocol`, \
             as in ?pass=password"
        }
        "ssl" | "tls" => "it has an unknown parameter; rediss:// turns TLS on, and redis:// off",
        "db" => "it has an unknown parameter; the database belongs in the path, as in /3",
        "password" | "pass" | "username" | "user" => {
            "it has an unknown parameter; write redis://:password@host or redis://user:password@host"
        }
        "family" => {
            "it has an unknown parameter; the client tries IPv4 and IPv6, so leave `family` out"
        }
        _ if key.starts_with("ssl_") => {
            "it has an unknown parameter; leave those with `ssl_` out: rediss:// always verifies \
             the server, and certificates are settings, such as tls_ca_pem"
        }
        _ => "it has an unknown parameter; timeouts and the like are settings of the builder",
    }
}

/// The error for a URL that redis-rs cannot split into its parts.
fn unparsable(url: &str) -> &'static str {
    // The scheme is not to blame if it works with a valid host.
    if let Some((scheme, _)) = url.split_once("://")
        && parse_redis_url(&format!("{scheme}://a")).is_some()
    {
        return "its host or port could not be parsed; give each server a URL of its own, and \
                percent-encode special characters in a password (`/` is %2F)";
    }

    "it does not start with redis://, rediss://, redis+sentinel://, redis+cluster:// or \
     redis+unix://"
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
        let mut url = parse_redis_url(url).ok_or_else(|| unparsable(url))?;

        // Node.js clients need `family=0` to try both IPv4 and IPv6, which this one always does.
        let pairs = url
            .query_pairs()
            .filter(|(key, value)| !(key == "family" && value == "0"));
        let parts = ServerUrl {
            scheme: url.scheme(),
            has_login: !url.username().is_empty() || url.password().is_some(),
            host: url.host_str(),
            path: url.path(),
            query: url.query(),
            keys: pairs.map(|(key, _)| key.into_owned()).collect(),
            fragment: url.fragment(),
        };
        parts.check(parameters)?;
        let has_protocol = parts.keys.iter().any(|key| key == "protocol");

        // redis-rs reads a TLS URL only with a TLS feature of its own, which this crate leaves off.
        let is_encrypted = parts.is_encrypted();
        if is_encrypted {
            url.set_scheme("redis")
                .map_err(|()| "its scheme could not be parsed")?;
        }

        // redis-rs's own message may quote the URL, so it is not passed on.
        let Ok(mut info) = url.into_connection_info() else {
            return Err("its host, database, protocol or credentials could not be parsed");
        };
        if is_encrypted {
            info = with_tls(info)?;
        }

        // redis-rs defaults to RESP2, which cannot carry pushes.
        let mut settings = info.redis_settings().clone();
        if !has_protocol {
            settings = settings.set_protocol(ProtocolVersion::RESP3);
        }
        Ok(Self::new(info.set_redis_settings(settings)))
    }

    /// The address that `info` describes, with its names for errors and logs.
    fn new(info: ConnectionInfo) -> Self {
        let server = server_of(info.addr());
        let db = info.redis_settings().db();
        let name = match info.addr() {
            ConnectionAddr::Unix(_) => server.clone(),
            ConnectionAddr::TcpTls { .. } => format!("rediss://{server}/{db}"),
            _ => format!("redis://{server}/{db}"),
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
    /// server's. Returns `None` if `host` is not valid.
    pub(super) fn at(&self, host: &str, port: u16) -> Option<Self> {
        // The host appears in errors and logs, so arbitrary server output must not pass.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
        if !host.bytes().all(is_allowed) {
            return None;
        }

        let host = if host.is_empty() {
            self.dialled_host()
        } else {
            host.to_owned()
        };

        let mut addr = self.info.addr().clone();
        match &mut addr {
            // A TLS address is changed in place, so that it keeps its other fields.
            ConnectionAddr::TcpTls {
                host: tls_host,
                port: tls_port,
                ..
            } => {
                *tls_host = host;
                *tls_port = port;
            }
            ConnectionAddr::Tcp(..) | ConnectionAddr::Unix(_) => {
                addr = ConnectionAddr::Tcp(host, port)
            }
            _ => return None,
        }
        Some(Self::new(self.info.clone().set_addr(addr)))
    }

    /// The host to which a connection goes. A Unix socket is on this machine.
    fn dialled_host(&self) -> String {
        if let Some(ip) = self.ip {
            return ip.to_string();
        }
        let host = self.host().map_or("127.0.0.1", |(host, _)| host);
        host.to_owned()
    }

    /// Makes TLS expect a certificate for the host `name`, if this address is an IP address.
    /// Sentinels and clusters announce IP addresses, whereas certificates usually have only host
    /// names.
    pub(super) fn certified_as(mut self, name: Option<&str>) -> Self {
        let Some(name) = name else {
            return self;
        };
        let ConnectionAddr::TcpTls { host, port, .. } = self.info.addr() else {
            return self;
        };
        let Ok(ip) = host.parse() else {
            return self;
        };

        // The client still dials the IP address, and shows it in errors and logs.
        if let Some(named) = self.at(name, *port) {
            self.info = named.info;
        }
        self.ip = Some(ip);
        self
    }

    /// The address to dial instead of looking the host name up.
    pub(super) fn resolved_ip(&self) -> Option<IpAddr> {
        self.ip
    }

    /// The sentinel at this host, with the port and the sentinel's login from `url`.
    fn to_sentinel(&self, url: &str) -> Option<Self> {
        let url = parse_redis_url(url)?;

        // Start from an empty login, because the URL's user and password are the primary's.
        let mut login = RedisConnectionInfo::default();
        for (key, value) in url.query_pairs() {
            match &*key {
                "sentinel_username" => login = login.set_username(value),
                "sentinel_password" => login = login.set_password(value),
                _ => {}
            }
        }

        let port = url.port().unwrap_or(SENTINEL_PORT);
        let mut sentinel = self.at("", port)?;
        sentinel.info = sentinel.info.set_redis_settings(login);
        sentinel.is_sentinel = true;
        Some(sentinel)
    }

    pub(super) fn is_sentinel(&self) -> bool {
        self.is_sentinel
    }

    fn lacks_password(&self) -> bool {
        let login = self.info.redis_settings();
        login.username().is_some() && login.password().is_none()
    }

    /// Whether the server is on this machine, as a Unix socket always is.
    fn is_local(&self) -> bool {
        let Some((host, _)) = self.host() else {
            return true;
        };
        let is_loopback = host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        is_loopback || host.eq_ignore_ascii_case("localhost")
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
        let (host, _) = self.host()?;
        let is_ip = host.parse::<IpAddr>().is_ok();
        (!is_ip).then_some(host)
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

/// The same server and login, but over TLS.
fn with_tls(info: ConnectionInfo) -> Result<ConnectionInfo, &'static str> {
    let ConnectionAddr::Tcp(host, port) = info.addr().clone() else {
        return Err("it has no host");
    };
    Ok(info.set_addr(ConnectionAddr::TcpTls {
        host,
        port,
        insecure: false,
        tls_params: None,
    }))
}

/// The host and port, or the socket, in a canonical form. Two spellings of one server give the same
/// text.
fn server_of(addr: &ConnectionAddr) -> String {
    let (host, port) = match addr {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            (host, *port)
        }
        ConnectionAddr::Unix(path) => return format!("unix:{}", path.display()),
        other => return other.to_string(),
    };

    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_ipv6 = host.contains(':');
    if is_ipv6 {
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
    #[cfg(feature = "tls")]
    fn every_server_behind_a_tls_url_is_encrypted() {
        for scheme in ["rediss", "valkeys", "REDISS"] {
            for rest in ["://a", "+sentinel://a,[::1]/one", "+cluster://a,[::1]"] {
                let url = format!("{scheme}{rest}");
                let addresses = match parse(&url).expect(&url) {
                    Target::Sentinel {
                        sentinels, login, ..
                    } => [sentinels, vec![*login]].concat(),
                    target => target.seeds().to_vec(),
                };

                for listed in addresses {
                    let announced = listed.at("10.0.0.1", 7000).expect("an address");
                    assert!(listed.is_encrypted(), "{url}");
                    assert!(announced.certified_as(Some("a")).is_encrypted(), "{url}");
                }
                assert!(parse(&format!("{url}#insecure")).is_err(), "{url}");
            }
        }
    }

    #[test]
    fn unsupported_tls_options_are_explained() {
        let reason = |url| Address::parse(url).expect_err(url);
        assert!(reason("rediss://a#insecure").contains("tls_ca_pem"));
        assert!(reason("valkeys://a#x").contains("fragment"));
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

    #[test]
    fn a_url_for_another_client_is_accepted_or_the_error_says_what_to_write() {
        for url in [
            "redis://a?family=0",
            "redis+cluster://a,b?family=0",
            "redis+sentinel://a/m?family=0",
        ] {
            assert!(super::parse(url).is_ok(), "{url}");
        }
        for (url, cure) in [
            ("redis://a?family=6", "leave `family` out"),
            ("redis://a?password=x", "redis://:password@host"),
            ("redis+unix:///a.sock?password=x", "?pass=password"),
            ("rediss://a?ssl_cert_reqs=required", "always verifies"),
            ("redis://0.0.0.0", "127.0.0.1"),
        ] {
            assert!(
                super::parse(url).is_err_and(|reason| reason.contains(cure)),
                "{url}"
            );
        }
    }
}
