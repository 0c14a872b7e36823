//! Secrets that may rotate, and are therefore fetched for each new connection.

use std::{fmt, sync::Arc};

/// A user callback that returns a secret. The secret never appears in any output.
pub(crate) struct Secret<T>(Arc<dyn Fn() -> T + Send + Sync>);

impl<T> Secret<T> {
    pub(crate) fn new(tell: impl Fn() -> T + Send + Sync + 'static) -> Self {
        Self(Arc::new(tell))
    }

    /// Returns the current secret.
    pub(crate) fn tell(&self) -> T {
        (self.0)()
    }
}

impl<T> Clone for Secret<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
