//! TLS to servers, for `rediss://`: which authorities to trust, and which certificate to show.
//!
//! redis-rs makes the connection. This module validates the settings first, because redis-rs would
//! report a mistake only as a failed connection, in words that may quote the input. Keys and
//! certificates appear in no output.

use std::{error::Error, io, sync::Arc};

use redis::{Client, ClientTlsConfig, ConnectionInfo, RedisError, TlsCertificates};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{
    error::{BuildError, NodeError, WrongServer},
    settings::TlsSettings,
};

const CA: &str = "tls_ca_pem";
const CLIENT: &str = "tls_client_pem";

/// Validates `settings`. `is_used` is set if any node has a TLS URL.
pub(crate) fn validate(settings: &TlsSettings, is_used: bool) -> Result<(), BuildError> {
    // Reject unused TLS settings, because the user would believe that the connections are
    // encrypted.
    let unused = "has no effect because no node has a rediss:// URL";
    match settings {
        _ if is_used => current(settings).map(drop),
        TlsSettings { ca: Some(_), .. } => Err(BuildError::invalid(CA, unused)),
        TlsSettings { client: Some(_), .. } => Err(BuildError::invalid(CLIENT, unused)),
        _ => Ok(()),
    }
}

/// A redis-rs client for one connection attempt, with the certificate that is current now.
pub(super) fn client(info: ConnectionInfo, settings: &TlsSettings) -> Result<Client, NodeError> {
    let certificates = current(settings).map_err(|error| failed(&error.to_string()))?;
    Client::build_with_tls(info, certificates)
        .map_err(|_| failed("the certificates cannot be used"))
}

/// The configuration problem behind a failed connection, if this client refused the server. An
/// alert from the server may be transient, as while its certificates are replaced.
pub(super) fn problem(error: &RedisError) -> Option<NodeError> {
    let cause = error.source()?.downcast_ref::<Arc<dyn Error + Send + Sync>>()?;
    match cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()? {
        rustls::Error::AlertReceived(_) => None,
        cause => Some(failed(&cause.to_string())),
    }
}

/// Fetches and validates the certificates.
fn current(settings: &TlsSettings) -> Result<TlsCertificates, BuildError> {
    let mut roots = RootCertStore::empty();
    if let Some(pem) = &settings.ca {
        for certificate in certificates(CA, pem)? {
            roots.add(certificate).map_err(|_| {
                BuildError::invalid(CA, "contains a certificate that cannot be parsed")
            })?;
        }
    }
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|_| BuildError::invalid(CA, "cannot be used: no version of TLS is available"))?
        .with_root_certificates(roots);
    let root_cert = settings.ca.clone();
    let Some(client) = &settings.client else {
        return Ok(TlsCertificates { client_tls: None, root_cert });
    };
    let (client_cert, client_key) = client.get();
    let chain = certificates(CLIENT, &client_cert)?;
    let key = PrivateKeyDer::from_pem_slice(&client_key)
        .map_err(|_| BuildError::invalid(CLIENT, "contains no private key in PEM format"))?;
    config
        .with_client_auth_cert(chain, key)
        .map_err(|error| BuildError::invalid(CLIENT, unfit(&error)))?;
    Ok(TlsCertificates { client_tls: Some(ClientTlsConfig { client_cert, client_key }), root_cert })
}

/// The crypto provider of this process. Installs ring if there is none, because redis-rs may panic
/// without one.
fn provider() -> Arc<CryptoProvider> {
    // This fails if a provider is installed already, and that one stays.
    let _ = ring::default_provider().install_default();
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring::default_provider()))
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

fn failed(reason: &str) -> NodeError {
    WrongServer::Tls(reason.to_owned()).into()
}

fn certificates(
    setting: &'static str,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, BuildError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(BuildError::invalid(setting, "contains no certificate in PEM format")),
    }
}
