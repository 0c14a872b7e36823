//! Just enough HTTP to start the web services and call them.

use std::{io, net::SocketAddr};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    net::{TcpListener, TcpStream},
};

/// A response that is still arriving.
pub(crate) struct Response(Lines<BufReader<TcpStream>>);

impl Response {
    pub(crate) async fn status(&mut self) -> crate::Outcome<u16> {
        Ok(self.line("HTTP/1.0 ").await?[..3].parse()?)
    }

    /// Skips to the next line that starts with `prefix`, and returns the rest of that line.
    pub(crate) async fn line(&mut self, prefix: &str) -> io::Result<String> {
        while let Some(line) = self.0.next_line().await? {
            if let Some(rest) = line.strip_prefix(prefix) {
                println!("< {line}");
                return Ok(rest.to_owned());
            }
        }
        Err(io::Error::other(format!("no line starts with `{prefix}`")))
    }

    /// Hangs up, and waits until the service has noticed.
    pub(crate) async fn hang_up(mut self) -> io::Result<()> {
        self.0.get_mut().shutdown().await?;
        assert_eq!(self.0.next_line().await?, None, "the service closes without an answer");
        Ok(())
    }
}

/// Serves `routes` on a free port, until the program ends.
pub(crate) async fn spawn(routes: axum::Router) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(address)
}

pub(crate) async fn get(address: SocketAddr, path: &str) -> io::Result<Response> {
    send(address, "GET", path).await
}

pub(crate) async fn post(address: SocketAddr, path: &str) -> io::Result<Response> {
    send(address, "POST", path).await
}

async fn send(address: SocketAddr, method: &str, path: &str) -> io::Result<Response> {
    println!("> {method} {path}");
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("{method} {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    Ok(Response(BufReader::new(stream).lines()))
}
