//! Connects to the servers of a configuration, and finds out what they support.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tracing::Level;

use super::keys::Keys;
use super::locks::take_free::Contended;
use super::probe::probe;
use super::topologies::Servers;
use super::topologies::server::ServerConnection;
use super::url::{Config, Place};
use super::{Inner, Redis, RedisConnection, errors};
use crate::base::env::{self, Env, Executor};
use crate::base::error::{Error, ErrorKind, Result};
use crate::store::shared::Hub;

impl Redis {
    /// Opens a store. Commands go to the program's connection `user`, if there is one.
    pub(super) async fn open(config: Config, user: Option<Arc<dyn RedisConnection>>) -> Result<Self> {
        match (Self::open_at(config.clone(), user).await, &config.place) {
            // Some providers have shards behind one address, and no command CLUSTER.
            (Err(error), Place::Cluster { seeds }) if seeds.len() == 1 && !error.is_transient() => {
                match Self::open_at(config.at(&seeds[0]), None).await {
                    Ok(store) if store.0.keys.is_sharded => Ok(store),
                    Ok(_) => {
                        let message =
                            format!("Redis at {} is not a cluster. Use redis://, or rediss:// for TLS", seeds[0]);
                        Err(Error::with_source(ErrorKind::Unsupported, message, error))
                    }
                    Err(_) => Err(error),
                }
            }
            (opened, _) => opened,
        }
    }

    fn open_at(config: Config, user: Option<Arc<dyn RedisConnection>>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let (env, hub, mut keys) = (Env::system(), Hub::new(), Keys::of(&config));
            let executor = if user.is_some() { Executor::Caller } else { Executor::Thread };
            let inbox: Arc<str> = keys.inbox(env.bits()).into();
            let connect = {
                let (env, hub, inbox) = (env.clone(), hub.clone(), inbox.clone());
                move |config, target| {
                    ServerConnection::with_inbox(config, target, env.clone(), hub.clone(), inbox.clone(), user.clone())
                }
            };
            let servers = Servers::open(&config, env, connect).await?;
            let probed = probe(&servers, &config, &keys, &inbox).await.map_err(errors::of_reading)?;
            keys.is_sharded = probed.is_sharded;
            if probed.lacks_common_clock && probed.read_only.is_none() {
                let line = "with names=plain, fences only rise among clients of one prefix until this Redis user gets ~tenure:clock*";
                env::log(Level::WARN, move || tracing::warn!("{line}"));
            }
            // Slower replicas count as gone, because the connection's other commands wait for them.
            let limit = Duration::from_millis(500).min(config.response_timeout / 2).as_millis().max(1) as u64;
            let wait = redis::cmd("WAIT").arg(config.replicas).arg(limit).take();
            Ok(Self(Arc::new(Inner {
                server: config.server,
                common: keys.common().filter(|_| !probed.lacks_common_clock),
                contended: Contended::new(),
                keys,
                hub,
                inbox: if probed.has_pushes { inbox } else { "".into() },
                notifies_holders: AtomicBool::new(false),
                servers,
                replicas: (config.replicas > 0).then_some((config.replicas, wait)),
                is_replica: probed.is_replica.into(),
                probed,
                stale_reads: config.read_replica,
                executor,
            })))
        })
    }
}
