//! A proxy inside the test, which lets the test decide when a write or a revocation reaches etcd, and how often.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use tenure::store::{Etcd, Store};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};

use crate::common::requests::within;

pub(crate) struct Proxy {
    /// The store behind the proxy.
    pub(crate) store: Etcd,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// It gets the next write.
    catcher: Option<oneshot::Sender<CaughtWrite>>,
    revocations: Vec<Call>,
}

/// A request that can be sent to etcd any number of times.
#[derive(Clone)]
pub(crate) struct Call {
    etcd: Channel,
    head: Parts,
    body: Bytes,
}

/// A write that waits in the proxy.
pub(crate) struct CaughtWrite {
    pub(crate) call: Call,
    pass: oneshot::Sender<()>,
}

impl Proxy {
    pub(crate) async fn to(server: &testkit::Etcd) -> Self {
        Self::with_options(server, None).await
    }

    pub(crate) async fn with_options(server: &testkit::Etcd, options: Option<etcd_client::ConnectOptions>) -> Self {
        let etcd = Endpoint::from_shared(format!("http://127.0.0.1:{}", server.port())).unwrap().connect_lazy();
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let service = tower::service_fn(move |request| forward(etcd.clone(), shared.clone(), request));
        let channel = etcd_client::Channel::Custom(BoxCloneSyncService::new(service));
        let client = etcd_client::Client::from_channel(channel, options).await.unwrap();
        Self { store: Etcd::over(client, "tenure"), state }
    }

    /// Catches the next transaction that has conditions, from this call on.
    pub(crate) fn catch_write(&self) -> impl Future<Output = CaughtWrite> + use<> {
        let (catcher, caught) = oneshot::channel();
        self.state.lock().unwrap().catcher = Some(catcher);
        async { within(caught).await.unwrap() }
    }

    /// Delivers all revocations so far. They wait in the proxy until then.
    pub(crate) async fn deliver_revocations(&self) {
        // The store revokes in tasks of their own, which run meanwhile on the test's only thread.
        self.store.ping().await.unwrap();
        let revocations = std::mem::take(&mut self.state.lock().unwrap().revocations);
        for revocation in revocations {
            revocation.deliver().await;
        }
    }
}

impl Call {
    /// Sends a copy, whose reply is lost.
    pub(crate) async fn deliver(&self) {
        within(self.clone().send()).await.unwrap();
    }

    async fn send(self) -> Result<http::Response<Body>, BoxError> {
        let request = http::Request::from_parts(self.head, Body::new(Full::new(self.body)));
        Ok(self.etcd.oneshot(request).await?)
    }
}

impl CaughtWrite {
    /// Sends the copy whose reply the store gets.
    pub(crate) fn pass(self) -> Call {
        self.pass.send(()).unwrap();
        self.call
    }
}

async fn forward(
    etcd: Channel,
    state: Arc<Mutex<State>>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, BoxError> {
    let is_revocation = request.uri().path().ends_with("/LeaseRevoke");
    if !is_revocation && !request.uri().path().ends_with("/Txn") {
        return Ok(etcd.oneshot(request).await?);
    }
    let (head, body) = request.into_parts();
    let call = Call { etcd, head, body: body.collect().await?.to_bytes() };
    if is_revocation {
        state.lock().unwrap().revocations.push(call);
        return std::future::pending().await;
    }
    // After the five bytes of gRPC's frame comes the tag of the first field, which are the conditions.
    let has_conditions = call.body[5] == 0x0a;
    let catcher = state.lock().unwrap().catcher.take_if(|_| has_conditions);
    if let Some(catcher) = catcher {
        let (pass, passed) = oneshot::channel();
        if catcher.send(CaughtWrite { call: call.clone(), pass }).is_ok() {
            passed.await?;
        }
    }
    call.send().await
}
