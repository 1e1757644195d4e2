//! A namespace of Kubernetes, and the API servers that serve it.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use testkit::{Account, Gateway, Kubernetes};

pub(crate) struct Namespace {
    pub(crate) account: Account,
    /// Empty on the shared server.
    own: Vec<Kubernetes>,
    /// The ports to which the balancer leads.
    ready: Arc<Mutex<Vec<u16>>>,
    gateway: Option<Gateway>,
    is_plain: bool,
}

impl Namespace {
    pub(crate) fn on_shared_server() -> Self {
        Self::on(Kubernetes::shared())
    }

    fn on(server: &Kubernetes) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let account = server.account(&format!("promises-{}", NEXT.fetch_add(1, Relaxed)));
        Self { account, own: Vec::new(), ready: Arc::default(), gateway: None, is_plain: false }
    }

    /// Two API servers on one etcd, behind a balancer.
    pub(crate) fn on_two_servers() -> Self {
        let first = Kubernetes::start();
        let (this, own) = (Self::on(&first), vec![first.start_peer(), first]);
        let (ready, turn) = (this.ready.clone(), AtomicUsize::new(0));
        ready.lock().unwrap().extend(own.iter().map(Kubernetes::port));
        let gateway = Gateway::balancer(move || {
            let ready = ready.lock().unwrap();
            ready[turn.fetch_add(1, Relaxed) % ready.len()]
        });
        Self { own, gateway: Some(gateway), ..this }
    }

    pub(crate) fn a_day_ahead() -> Self {
        let this = Self::on_shared_server();
        let proxy = Kubernetes::shared().proxy(&this.account);
        let gateway = Gateway::http(move |request| Gateway::shift_date(&proxy.send(request), 24 * 3600));
        Self { gateway: Some(gateway), is_plain: true, ..this }
    }

    pub(crate) fn port(&self) -> u16 {
        self.gateway.as_ref().map_or(self.account.port, Gateway::port)
    }

    /// The URL, without the address at its end.
    pub(crate) fn url_start(&self) -> String {
        let Account { namespace, ca, token_file, .. } = &self.account;
        match self.is_plain {
            true => format!("kubernetes://{namespace}?skew=0s&server=http://"),
            false => format!("kubernetes://{namespace}?skew=0s&ca={ca}&token_file={token_file}&server=https://"),
        }
    }

    pub(crate) fn server(&self) -> &Kubernetes {
        self.own.first().unwrap_or_else(|| Kubernetes::shared())
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.own.iter().map(Kubernetes::pid).collect()
    }

    /// As in a cluster, the balancer leaves the server out until it is ready again.
    pub(super) fn kill(&mut self, n: usize) {
        self.own[n].kill();
        self.ready.lock().unwrap().retain(|port| *port != self.own[n].port());
    }

    pub(super) fn restart(&mut self, n: usize) {
        self.kill(n);
        self.own[n].restart();
        self.ready.lock().unwrap().push(self.own[n].port());
    }

    /// The URL for an account of another namespace that may only read this one.
    pub(crate) fn add_reader(&self) -> String {
        let (server, namespace) = (self.server(), &self.account.namespace);
        let user = format!("--serviceaccount={namespace}-reader:shop");
        server.kubectl(&["-n", namespace, "create", "role", "reader", "--verb=get,list", "--resource=leases"]);
        server.kubectl(&["-n", namespace, "create", "rolebinding", "reader", "--role=reader", &user]);
        Account { namespace: namespace.clone(), ..server.account(&format!("{namespace}-reader")) }.url() + "&skew=0s"
    }
}
