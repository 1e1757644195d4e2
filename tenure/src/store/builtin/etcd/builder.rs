//! The settings that a URL cannot have.

use futures_util::FutureExt;

use super::connection::Connection;
use super::{Etcd, url};
use crate::base::error::Result;
use crate::store::shared::Password;

/// The settings of an [`Etcd`] store that is not open yet.
#[derive(Clone, Debug)]
#[must_use]
pub struct EtcdBuilder(pub(super) Result<url::Config>);

impl EtcdBuilder {
    /// The password of the URL's user. It replaces one that the URL gives.
    pub fn password(self, password: Password) -> Self {
        Self(self.0.map(|config| url::Config { password: Some(password), ..config }))
    }

    /// Connects.
    ///
    /// # Errors
    ///
    /// As [`Etcd::connect`].
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind.
    pub async fn open(self) -> Result<Etcd> {
        Connection::open(self.0?).boxed().await.map(Etcd::new)
    }
}
