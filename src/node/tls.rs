//! TLS to servers, for `rediss://`: which authorities to trust, and which certificate to show.
//!
//! This module makes the handshake itself, because redis-rs would read the system's certificates
//! for each connection, and needs a crypto provider installed for the whole process. Keys and
//! certificates appear in no output.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{
    context::{CachedTls, Context},
    socket::{self, Stream},
    timing::CONNECT,
    url::Address,
};
use crate::{
    error::{BuildError, Cause, Down, WrongServer},
    runtime::lock,
    settings::{TlsIdentity, TlsSettings},
};

/// How many `node_timeout`s a handshake may take. The whole attempt may take six.
const HANDSHAKE_TIMEOUTS: u32 = 4;

// The names of the settings, for errors.
const CA: &str = "tls_ca_pem";
const CLIENT: &str = "tls_client_pem";

/// The authorities that the platform trusts, once a load has succeeded.
static SYSTEM_ROOTS: OnceLock<Vec<CertificateDer<'static>>> = OnceLock::new();

/// Validates `settings`. `is_used` is set if any node has a TLS URL.
pub(crate) fn validate(settings: &TlsSettings, is_used: bool) -> Result<(), BuildError> {
    if is_used {
        // Build a configuration only to see it fail now, instead of at each attempt to connect.
        let identity = current_identity(settings);
        build(settings.ca.as_deref(), identity.as_ref())?;
        return Ok(());
    }

    // Reject unused TLS settings, because the user would believe that the connections are
    // encrypted.
    let unused = "has no effect because no node has a rediss:// URL";
    if settings.ca.is_some() {
        return Err(BuildError::invalid(CA, unused));
    }
    if settings.client.is_some() {
        return Err(BuildError::invalid(CLIENT, unused));
    }
    Ok(())
}

/// Opens a socket, and makes the TLS handshake. The outer error means that this client has refused
/// the server, or has got no reply, and has a message about TLS. The inner error is the socket's or
/// the server's, and the caller treats it like any other failure to connect.
pub(super) async fn connect(
    address: &Address,
    resolved: &[SocketAddr],
    context: &Context,
) -> Result<io::Result<Box<dyn Stream>>, Cause> {
    let config = current_config(context).map_err(|error| failed(&error.to_string()))?;
    let connector = TlsConnector::from(config);
    let name = server_name(address)?;

    let socket = match socket::dial(address, resolved, context).await {
        Ok(socket) => socket,
        Err(error) => return Ok(Err(error)),
    };
    let handshake = connector.connect(name, socket);
    let Ok(mut outcome) = timeout(handshake_timeout(context), handshake).await else {
        return Err(Down::NoTlsReply.into());
    };

    // A server that is announced by its IP address may have a certificate for that address instead.
    // If this fails too, the first error is reported.
    if let Some(ip) = address.resolved_ip()
        && is_for_another_name(&outcome)
        && let Ok(socket) = socket::dial(address, resolved, context).await
    {
        outcome = connector.connect(ip.into(), socket).await.or(outcome);
    }

    match outcome {
        Ok(stream) => Ok(Ok(Box::new(stream))),
        Err(error) => match refusal(&error) {
            Some(refusal) => Err(refusal),
            None => Ok(Err(error)),
        },
    }
}

/// The name that the certificate of the server at `address` must be for.
fn server_name(address: &Address) -> Result<ServerName<'static>, Cause> {
    let invalid = || failed("no certificate can be for this host name");
    let (host, _port) = address.host().ok_or_else(invalid)?;
    ServerName::try_from(host.to_owned()).map_err(|_| invalid())
}

/// The time limit for a handshake. A server without TLS waits for the rest of a command, and never
/// replies. This limit comes before that of the whole attempt, whose error could not name the step.
fn handshake_timeout(context: &Context) -> Duration {
    let node_timeout = context.settings.timing.node_timeout;
    let limit = node_timeout.saturating_mul(HANDSHAKE_TIMEOUTS);
    limit.max(CONNECT * 4 / 5)
}

/// Whether a handshake has failed because the server's certificate is for another name.
fn is_for_another_name<T>(outcome: &io::Result<T>) -> bool {
    let error = outcome.as_ref().err().and_then(rustls_error);
    let Some(rustls::Error::InvalidCertificate(problem)) = error else {
        return false;
    };
    matches!(problem, CertificateError::NotValidForNameContext { .. })
}

/// Why this client has refused the server, if that is why a handshake failed with `error`.
fn refusal(error: &io::Error) -> Option<Cause> {
    match rustls_error(error)? {
        // An alert from the server may be transient, as while its certificates are replaced.
        rustls::Error::AlertReceived(_) => None,
        rustls::Error::InvalidMessage(_) => Some(failed(
            "the reply is not TLS (if this port has no TLS, use redis://)",
        )),
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => Some(failed(
            "the issuer of the server's certificate is unknown (in a slim image, install the \
             package ca-certificates; for a private authority, set tls_ca_pem)",
        )),
        // rustls has no variant for these two errors of its verifier.
        other if other.to_string().contains("UnsupportedCertVersion") => Some(failed(
            "the server's certificate is not of X.509 version 3 (issue it again, with a \
             subjectAltName for the server's name)",
        )),
        other if other.to_string().contains("CaUsedAsEndEntity") => Some(failed(
            "the server's certificate is that of an authority (issue it again, with \
             basicConstraints=CA:FALSE and a subjectAltName for the server's name)",
        )),
        other => Some(failed(&other.to_string())),
    }
}

fn rustls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// The configuration with the client's certificate that is current now. It is built again only when
/// that certificate has changed, or while the platform's authorities fail to load.
fn current_config(context: &Context) -> Result<Arc<ClientConfig>, BuildError> {
    let settings = &context.settings.tls;
    let identity = current_identity(settings);

    if let Some(cached) = &*lock(&context.tls)
        && cached.identity == identity
    {
        return Ok(cached.config.clone());
    }

    // Check this first, because another thread's load may succeed just after this one has failed.
    let has_all_roots = settings.ca.is_some() || SYSTEM_ROOTS.get().is_some();

    let config = Arc::new(build(settings.ca.as_deref(), identity.as_ref())?);
    if has_all_roots {
        *lock(&context.tls) = Some(CachedTls {
            identity,
            config: config.clone(),
        });
    }
    Ok(config)
}

fn current_identity(settings: &TlsSettings) -> Option<TlsIdentity> {
    settings.client.as_ref().map(|client| client.get(&()))
}

/// Builds a configuration that trusts `ca`, and shows the client's `identity` if there is one.
fn build(ca: Option<&[u8]>, identity: Option<&TlsIdentity>) -> Result<ClientConfig, BuildError> {
    let roots = trusted_roots(ca)?;
    let builder = ClientConfig::builder_with_provider(provider()?)
        .with_safe_default_protocol_versions()
        .map_err(|_| {
            BuildError::invalid(
                "nodes",
                "has a rediss:// URL, but the crypto provider lacks TLS 1.2 and 1.3",
            )
        })?
        .with_root_certificates(roots);

    let Some((chain, key)) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates(CLIENT, chain)?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| BuildError::invalid(CLIENT, "contains no private key in PEM format"))?;

    let config = builder.with_client_auth_cert(chain, key);
    config.map_err(|error| BuildError::invalid(CLIENT, unfit(&error)))
}

/// The authorities in `ca`, or else those that the platform trusts.
fn trusted_roots(ca: Option<&[u8]>) -> Result<RootCertStore, BuildError> {
    let mut roots = RootCertStore::empty();
    let Some(pem) = ca else {
        roots.add_parsable_certificates(system_roots());
        return Ok(roots);
    };

    let unparsable = "contains a certificate that cannot be parsed";
    for certificate in certificates(CA, pem)? {
        let added = roots.add(certificate);
        added.map_err(|_| BuildError::invalid(CA, unparsable))?;
    }
    Ok(roots)
}

/// The authorities that the platform trusts, as far as they can be read now. A load is not
/// remembered if it has found none, or if a shortage may have hidden some.
fn system_roots() -> Vec<CertificateDer<'static>> {
    if let Some(roots) = SYSTEM_ROOTS.get() {
        return roots.clone();
    }

    let loaded = rustls_native_certs::load_native_certs();
    if loaded.certs.is_empty() || loaded.errors.iter().any(is_shortage) {
        return loaded.certs;
    }
    SYSTEM_ROOTS.get_or_init(|| loaded.certs).clone()
}

/// Whether `error` comes from a lack of file descriptors or memory. Many systems have a file that
/// can never be read, and that must not cause a load for each connection.
fn is_shortage(error: &rustls_native_certs::Error) -> bool {
    // `io::ErrorKind` lacks these two errors of Unix.
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;

    let rustls_native_certs::ErrorKind::Io { inner, .. } = &error.kind else {
        return false;
    };
    let lacks_descriptors = matches!(inner.raw_os_error(), Some(ENFILE | EMFILE));
    lacks_descriptors || inner.kind() == io::ErrorKind::OutOfMemory
}

/// The crypto provider that the process has installed, or else the one that a feature has chosen.
fn provider() -> Result<Arc<CryptoProvider>, BuildError> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(installed.clone());
    }

    let enabled = [
        #[cfg(feature = "tls-aws-lc-rs")]
        rustls::crypto::aws_lc_rs::default_provider(),
        #[cfg(any(feature = "tls-ring", feature = "cli"))]
        #[allow(deprecated, reason = "ring lacks only post-quantum algorithms")]
        rustls::crypto::ring::default_provider(),
    ];
    let chosen = enabled.into_iter().next().map(Arc::new);

    let missing = "has a rediss:// URL, but rustls has no crypto provider: enable the feature \
                   `tls-ring` or `tls-aws-lc-rs`, or install one first";
    chosen.ok_or_else(|| BuildError::invalid("nodes", missing))
}

/// Explains why rustls rejected a certificate and key.
fn unfit(error: &rustls::Error) -> &'static str {
    match error {
        rustls::Error::InconsistentKeys(_) => "contains a key that does not match the certificate",
        _ => {
            "contains a certificate that cannot be used; an X.509 version 3 certificate is required"
        }
    }
}

fn failed(reason: &str) -> Cause {
    WrongServer::Tls(reason.to_owned()).into()
}

/// Parses the certificates in `pem`, which is the value of `setting`. There must be at least one.
fn certificates(
    setting: &'static str,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, BuildError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(BuildError::invalid(
            setting,
            "contains no certificate in PEM format",
        )),
    }
}
