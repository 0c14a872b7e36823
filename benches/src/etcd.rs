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

/// A gRPC message follows a compression flag of one byte and a length of four.
const FRAME_HEADER: usize = 5;

/// Protocol Buffers' wire types, which are the low three bits of a field's tag.
const VARINT: u8 = 0;
const LENGTH_DELIMITED: u8 = 2;

/// The bit that says that a varint has another byte.
const CONTINUES: u8 = 0x80;

pub struct Etcd {
    connection: SendRequest<Bytes>,
    /// The lease's id, as a varint.
    lease: Vec<u8>,
}

impl Etcd {
    pub async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (connection, driver) = h2::client::handshake(stream).await?;
        tokio::spawn(driver);

        let request = varint_field(1, &LEASE_TTL);
        let reply = call(&connection, "etcdserverpb.Lease/LeaseGrant", request).await?;
        let lease = find_field(&reply, 2)?.to_vec();

        Ok(Self { connection, lease })
    }

    /// Waits for the lock, and returns the key that unlocks it.
    pub async fn lock(&self, name: &str) -> Result<Vec<u8>> {
        let mut request = bytes_field(1, name.as_bytes());
        request.extend(varint_field(2, &self.lease));

        let reply = call(&self.connection, "v3lockpb.Lock/Lock", request).await?;
        let key = find_field(&reply, 2)?;
        Ok(key.to_vec())
    }

    pub async fn unlock(&self, key: &[u8]) -> Result<()> {
        let request = bytes_field(1, key);
        call(&self.connection, "v3lockpb.Lock/Unlock", request).await?;
        Ok(())
    }

    pub async fn is_leader(&self) -> Result<bool> {
        let method = "etcdserverpb.Maintenance/Status";
        let reply = call(&self.connection, method, Vec::new()).await?;

        let header = find_field(&reply, 1)?;
        let member_id = find_field(header, 2)?;
        let leader_id = find_field(&reply, 4)?;
        Ok(member_id == leader_id)
    }
}

/// Makes one gRPC call, and returns the reply's message.
async fn call(connection: &SendRequest<Bytes>, method: &str, message: Vec<u8>) -> Result<Vec<u8>> {
    let request = http::Request::post(format!("http://etcd/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len())?.to_be_bytes());
    frame.extend(message);

    let mut connection = connection.clone().ready().await?;
    let (response, mut stream) = connection.send_request(request, false)?;
    stream.send_data(frame.into(), true)?;

    let (head, mut body) = response.await?.into_parts();
    let mut frame = Vec::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        frame.extend(data);
    }

    // A reply without a body has its status in the headers.
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let is_success = trailers
        .get("grpc-status")
        .is_some_and(|status| status == "0");
    if !is_success || frame.len() < FRAME_HEADER {
        return Err(format!("{method}: {trailers:?}").into());
    }
    Ok(frame.split_off(FRAME_HEADER))
}

fn varint_field(number: u8, encoded: &[u8]) -> Vec<u8> {
    [&[number << 3 | VARINT], encoded].concat()
}

fn bytes_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    assert!(
        bytes.len() < CONTINUES.into(),
        "the length must fit into one byte"
    );
    [&[number << 3 | LENGTH_DELIMITED, bytes.len() as u8], bytes].concat()
}

/// Finds a field among varints and short byte strings. A varint stays encoded.
fn find_field(mut message: &[u8], number: u8) -> Result<&[u8]> {
    while let [tag, rest @ ..] = message {
        let Some((value, rest)) = split_value(tag & 7, rest) else {
            return Err("etcd's reply has an unexpected form".into());
        };

        if tag >> 3 == number {
            return Ok(value);
        }
        message = rest;
    }
    Err(format!("etcd's reply has no field {number}").into())
}

/// Splits `bytes` into the value at its start, and the rest.
fn split_value(wire_type: u8, bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match (wire_type, bytes) {
        (VARINT, _) => {
            let last = bytes.iter().position(|&byte| byte < CONTINUES)?;
            Some(bytes.split_at(last + 1))
        }
        (LENGTH_DELIMITED, [length @ ..CONTINUES, rest @ ..]) => {
            rest.split_at_checked(usize::from(*length))
        }
        _ => None,
    }
}
