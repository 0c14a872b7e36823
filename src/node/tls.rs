//! TLS to servers, for `rediss://`: which authorities to trust, and which certificate to show.
//!
//! This module makes the handshake itself, because redis-rs would read the system's certificates
//! for each connection, and needs a crypto provider installed for the whole process. Keys and
//! certificates appear in no output.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::{context::Context, timing::CONNECT, transport::Stream, url::Address};
use crate::{
    error::{BuildError, Cause, Down, WrongServer},
    runtime::lock,
    settings::{TlsIdentity, TlsSettings},
};

/// How many `node_timeout`s a handshake may take. The whole attempt may take six.
const HANDSHAKE_TIMEOUTS: u32 = 4;

const CA: &str = "tls_ca_pem";
const CLIENT: &str = "tls_client_pem";

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

/// Validates `settings`. `is_used` is set if any node has a TLS URL.
pub(crate) fn validate(settings: &TlsSettings, is_used: bool) -> Result<(), BuildError> {
    // Reject unused TLS settings, because the user would believe that the connections are
    // encrypted.
    let unused = "has no effect because no node has a rediss:// URL";
    match settings {
        _ if is_used => {
            let identity = settings.client.as_ref().map(|client| client.get(&()));
            build(settings.ca.as_deref(), identity.as_ref()).map(drop)
        }
        TlsSettings { ca: Some(_), .. } => Err(BuildError::invalid(CA, unused)),
        TlsSettings {
            client: Some(_), ..
        } => Err(BuildError::invalid(CLIENT, unused)),
        _ => Ok(()),
    }
}

/// Opens a socket with `dial`, and makes the handshake. The outer error is a problem of the
/// configuration: this client has refused the server.
pub(super) async fn connect<F: Future<Output = io::Result<Box<dyn Stream>>>>(
    address: &Address,
    dial: impl Fn() -> F,
    context: &Context,
) -> Result<io::Result<Box<dyn Stream>>, Cause> {
    let connector = TlsConnector::from(current(context).map_err(|it| failed(&it.to_string()))?);
    let name = address
        .host()
        .and_then(|(host, _)| ServerName::try_from(host.to_owned()).ok());
    let name = name.ok_or_else(|| failed("no certificate can be for this host name"))?;
    let mut stream = match dial().await {
        Ok(socket) => {
            // A server without TLS waits for the rest of a command. This timeout comes before that
            // of the whole attempt, which could not name the step.
            let limit = context
                .settings
                .timing
                .node_timeout
                .saturating_mul(HANDSHAKE_TIMEOUTS);
            let handshake = timeout(limit.max(CONNECT * 4 / 5), connector.connect(name, socket));
            handshake.await.map_err(|_| Down::NoTlsReply)?
        }
        Err(error) => Err(error),
    };
    // A server that is announced by its IP address may also have a certificate for that.
    if let (
        Some(ip),
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            ..
        })),
    ) = (address.ip(), refusal(&stream))
        && let Ok(socket) = dial().await
    {
        stream = connector.connect(ip.into(), socket).await.or(stream);
    }
    match refusal(&stream) {
        // An alert from the server may be transient, as while its certificates are replaced.
        None | Some(rustls::Error::AlertReceived(_)) => Ok(stream.map(|it| Box::new(it) as _)),
        Some(rustls::Error::InvalidMessage(_)) => Err(failed(
            "the reply is not TLS (if this port has no TLS, use redis://)",
        )),
        Some(cause) => Err(failed(&cause.to_string())),
    }
}

fn refusal<T>(outcome: &io::Result<T>) -> Option<&rustls::Error> {
    outcome.as_ref().err()?.get_ref()?.downcast_ref()
}

/// The configuration with the certificate that is current now. It is built again only when that
/// has changed.
fn current(context: &Context) -> Result<Arc<ClientConfig>, BuildError> {
    let settings = &context.settings.tls;
    let identity = settings.client.as_ref().map(|client| client.get(&()));
    if let Some((_, config)) = lock(&context.tls).as_ref().filter(|it| it.0 == identity) {
        return Ok(config.clone());
    }
    let config = Arc::new(build(settings.ca.as_deref(), identity.as_ref())?);
    *lock(&context.tls) = Some((identity, config.clone()));
    Ok(config)
}

fn build(ca: Option<&[u8]>, identity: Option<&TlsIdentity>) -> Result<ClientConfig, BuildError> {
    let mut roots = RootCertStore::empty();
    if let Some(pem) = ca {
        for certificate in certificates(CA, pem)? {
            roots.add(certificate).map_err(|_| {
                BuildError::invalid(CA, "contains a certificate that cannot be parsed")
            })?;
        }
    } else {
        roots.add_parsable_certificates(SYSTEM_ROOTS.iter().cloned());
    }
    let missing = "has a rediss:// URL, but rustls has no crypto provider: enable the feature \
                   `tls-ring` or `tls-aws-lc-rs`, or install one first";
    let provider = provider().ok_or_else(|| BuildError::invalid("nodes", missing))?;
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|_| BuildError::invalid(CA, "cannot be used: no version of TLS is available"))?
        .with_root_certificates(roots);
    let Some((chain, key)) = identity else {
        return Ok(config.with_no_client_auth());
    };
    let chain = certificates(CLIENT, chain)?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| BuildError::invalid(CLIENT, "contains no private key in PEM format"))?;
    config
        .with_client_auth_cert(chain, key)
        .map_err(|error| BuildError::invalid(CLIENT, unfit(&error)))
}

/// The provider that the process has installed, or else the one that a feature has chosen.
fn provider() -> Option<Arc<CryptoProvider>> {
    let chosen = [
        #[cfg(feature = "tls-aws-lc-rs")]
        rustls::crypto::aws_lc_rs::default_provider(),
        #[cfg(any(feature = "tls-ring", feature = "cli"))]
        rustls::crypto::ring::default_provider(),
    ];
    CryptoProvider::get_default()
        .cloned()
        .or(chosen.into_iter().next().map(Arc::new))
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
