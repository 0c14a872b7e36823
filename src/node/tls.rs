//! TLS to servers, for `rediss://`: which authorities to trust, and which certificate to show.
//!
//! All nodes of a client share one configuration, using rustls with ring. Keys and certificates appear in no output.

use std::{io, sync::Arc};

use tokio::net::TcpStream;
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        self, ClientConfig, RootCertStore,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    },
};

use super::fault;
use crate::{
    config::{TlsSettings, secret::Secret},
    error::{BuildError, NodeError, WrongServer},
};

const CA: &str = "tls_ca_pem";
const CLIENT: &str = "tls_client_pem";

/// How to make a TLS connection.
#[derive(Clone)]
pub(crate) struct Tls {
    roots: Arc<RootCertStore>,
    /// Fetched for each connection, because certificates rotate.
    client: Option<Secret<(Vec<u8>, Vec<u8>)>>,
}

impl Tls {
    /// Validates `settings`. `encrypted` is the number of nodes with TLS URLs; returns `None` if there are none.
    pub(crate) fn prepare(
        settings: &TlsSettings,
        encrypted: usize,
    ) -> Result<Option<Self>, BuildError> {
        if encrypted > 0 {
            let roots = Arc::new(roots(settings.ca.as_deref())?);
            let tls = Self { roots, client: settings.client.clone() };
            tls.config()?;
            return Ok(Some(tls));
        }
        // Reject unused TLS settings, because the user would believe that the connections are encrypted.
        let unused = "has no effect because no node has a rediss:// URL";
        match settings {
            TlsSettings { ca: Some(_), .. } => Err(refuse(CA, unused)),
            TlsSettings { client: Some(_), .. } => Err(refuse(CLIENT, unused)),
            _ => Ok(None),
        }
    }

    fn config(&self) -> Result<ClientConfig, BuildError> {
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|_| refuse(CA, "cannot be used: no version of TLS is available"))?
            .with_root_certificates(self.roots.clone());
        let Some(client) = &self.client else {
            return Ok(builder.with_no_client_auth());
        };
        let (chain, key) = client.tell();
        let chain = certificates(CLIENT, &chain)?;
        let key = PrivateKeyDer::from_pem_slice(&key)
            .map_err(|_| refuse(CLIENT, "contains no private key in PEM format"))?;
        builder.with_client_auth_cert(chain, key).map_err(|error| refuse(CLIENT, unfit(&error)))
    }

    /// Performs the TLS handshake, and verifies the certificate for `host`.
    pub(super) async fn over(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, NodeError> {
        let name =
            server_name(host).ok_or_else(|| failed("the host is not a valid TLS server name"))?;
        let config = self.config().map_err(|error| failed(&error.to_string()))?;
        let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        connected.map_err(|error| why(&error))
    }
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

/// The authorities to trust: those in `pem`, or those of the platform.
fn roots(pem: Option<&[u8]>) -> Result<RootCertStore, BuildError> {
    let mut roots = RootCertStore::empty();
    match pem {
        Some(pem) => {
            for certificate in certificates(CA, pem)? {
                roots
                    .add(certificate)
                    .map_err(|_| refuse(CA, "contains a certificate that cannot be parsed"))?;
            }
        }
        None => {
            // Skip unreadable certificates, and use the rest.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                let none = "is required because the system has no CA certificates";
                return Err(refuse(CA, none));
            }
        }
    }
    Ok(roots)
}

/// The name that the certificate of `host` must have.
pub(super) fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).ok()
}

/// A TLS error means a configuration problem; any other error may be transient.
fn why(error: &io::Error) -> NodeError {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    match cause {
        Some::<&rustls::Error>(cause) => failed(&cause.to_string()),
        None => fault::no_socket(error),
    }
}

fn failed(reason: &str) -> NodeError {
    let reason = reason.to_owned();
    WrongServer::Tls { reason }.into()
}

fn certificates(
    setting: &'static str,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, BuildError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(refuse(setting, "contains no certificate in PEM format")),
    }
}

fn refuse(setting: &'static str, reason: &'static str) -> BuildError {
    BuildError::InvalidSetting { setting, reason }
}
