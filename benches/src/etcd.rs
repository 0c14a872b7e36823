//! A client for etcd's lock service. It speaks gRPC over `h2`, because the usual crates need
//! `protoc` to build.
//!
//! The few messages are written by hand. Their fields are numbered as in etcd's `rpc.proto` and
//! `v3lock.proto`.

use bytes::Bytes;
use h2::client::SendRequest;
use tokio::net::TcpStream;

use crate::Result;

/// 3600 s as a varint. The lease outlasts the run, so it needs no keep-alive.
const LEASE_TTL: [u8; 2] = [0x90, 0x1c];

pub struct Etcd {
    connection: SendRequest<Bytes>,
    lease: Vec<u8>,
}

impl Etcd {
    pub async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (connection, driver) = h2::client::handshake(stream).await?;
        tokio::spawn(driver);
        let mut etcd = Self {
            connection,
            lease: Vec::new(),
        };
        let grant = etcd
            .call("etcdserverpb.Lease/LeaseGrant", varint(1, &LEASE_TTL))
            .await?;
        etcd.lease = field(&grant, 2)?.to_vec();
        Ok(etcd)
    }

    /// Waits for the lock, and returns the key that unlocks it.
    pub async fn lock(&self, name: &str) -> Result<Vec<u8>> {
        let request = [short_bytes(1, name.as_bytes()), varint(2, &self.lease)].concat();
        Ok(field(&self.call("v3lockpb.Lock/Lock", request).await?, 2)?.to_vec())
    }

    pub async fn unlock(&self, key: &[u8]) -> Result<()> {
        self.call("v3lockpb.Lock/Unlock", short_bytes(1, key))
            .await
            .map(drop)
    }

    pub async fn is_leader(&self) -> Result<bool> {
        let status = self
            .call("etcdserverpb.Maintenance/Status", Vec::new())
            .await?;
        let (member, leader) = (field(field(&status, 1)?, 2)?, field(&status, 4)?);
        Ok(member == leader)
    }

    async fn call(&self, method: &str, message: Vec<u8>) -> Result<Vec<u8>> {
        let request = http::Request::post(format!("http://etcd/{method}"));
        let request = request
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        // A gRPC message follows a compression flag and its length.
        let frame = [
            &[0][..],
            &u32::try_from(message.len())?.to_be_bytes(),
            &message,
        ]
        .concat();
        let mut connection = self.connection.clone().ready().await?;
        let (response, mut stream) = connection.send_request(request.body(())?, false)?;
        stream.send_data(frame.into(), true)?;

        let (head, mut body) = response.await?.into_parts();
        let mut frame = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            frame.extend(data);
        }
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        match (trailers.get("grpc-status"), frame.get(5..)) {
            (Some(status), Some(message)) if status == "0" => Ok(message.to_vec()),
            _ => Err(format!("{method}: {trailers:?}").into()),
        }
    }
}

fn varint(number: u8, encoded: &[u8]) -> Vec<u8> {
    [&[number << 3], encoded].concat()
}

fn short_bytes(number: u8, bytes: &[u8]) -> Vec<u8> {
    assert!(bytes.len() < 0x80, "the length must fit into one byte");
    [&[number << 3 | 2, bytes.len() as u8], bytes].concat()
}

/// Finds a field among varints and short byte strings. A varint stays encoded.
fn field(mut message: &[u8], number: u8) -> Result<&[u8]> {
    while let [tag, rest @ ..] = message {
        let value_and_rest = match (tag & 7, rest) {
            (0, _) => rest
                .iter()
                .position(|byte| *byte < 0x80)
                .map(|last| rest.split_at(last + 1)),
            (2, [length @ ..0x80, rest @ ..]) => rest.split_at_checked(usize::from(*length)),
            _ => None,
        };
        let (value, rest) = value_and_rest.ok_or("etcd's answer has an unexpected form")?;
        if tag >> 3 == number {
            return Ok(value);
        }
        message = rest;
    }
    Err(format!("etcd's answer has no field {number}").into())
}
