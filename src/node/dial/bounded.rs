//! A stream that limits the length of answers, and detects when a full server rejects the connection.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::Frames;
use crate::node::health::{FULL, Health, TOO_LONG};

/// A full server sends this before closing. The driver would mistake it for the answer to its first command.
const NO_ROOM: &[u8] = b"-ERR max number of clients";

/// Wraps `stream`, and ends the session if an answer is too long.
#[derive(Debug)]
pub(super) struct Bounded<S> {
    stream: S,
    frames: Frames,
    health: Arc<Health>,
    has_read: bool,
}

impl<S> Bounded<S> {
    pub(super) fn new(stream: S, health: Arc<Health>) -> Self {
        Self { stream, frames: Frames::new(), health, has_read: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Bounded<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        this.health.received();
        let is_first = !std::mem::replace(&mut this.has_read, true);
        if is_first && buf.filled()[before..].starts_with(NO_ROOM) {
            this.health.lose(FULL);
        }
        if this.frames.follow(&buf.filled()[before..]).is_err() {
            // The cause is set first, so that no call sees the broken connection without it.
            this.health.lose(TOO_LONG);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, TOO_LONG)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Bounded<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        Poll::Ready(match ready!(Pin::new(&mut this.stream).poll_write(cx, buf)) {
            // The server closed the connection at once. Ignore that here, so that the next read gets its reason.
            Err(error) if !this.has_read && error.kind() == io::ErrorKind::BrokenPipe => {
                Ok(buf.len())
            }
            written => written,
        })
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
