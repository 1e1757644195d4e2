//! A kube-apiserver with RBAC on an etcd of its own, accounts on it, and kube-scheduler as a program with client-go.

use std::fs::{File, read_to_string, write};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{Certificates, Etcd, eventually, free_port, watch};

/// The verbs of the Role in the manual.
const VERBS: &str = "get, create, update, list, delete";

/// The path of a program such as `kubectl`, in the folder that `KUBERNETES_BIN` names.
pub fn kubernetes_bin(program: &str) -> PathBuf {
    let folder =
        std::env::var_os("KUBERNETES_BIN").expect("KUBERNETES_BIN is not set: run `cargo xtask ci kubernetes`");
    Path::new(&folder).join(program)
}

/// An API server on a free loopback port. It is slow to start, so let tests share it, each with an [`account`](Self::account).
#[derive(Debug)]
pub struct Kubernetes {
    server: Option<Program>,
    port: u16,
    etcd: Arc<Etcd>,
    /// Their folder has all other files too.
    files: Arc<Certificates>,
}

/// A ServiceAccount in a namespace of its own.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its namespace.
    pub namespace: String,
    /// The file with its token.
    pub token_file: String,
    /// The file with the server's authority.
    pub ca: String,
    /// A kubeconfig with the server, the token and the namespace.
    pub kubeconfig: String,
    /// The server's port on 127.0.0.1.
    pub port: u16,
}

impl Account {
    /// The store's URL. It has options, so add further ones with `&`.
    pub fn url(&self) -> String {
        self.url_at(self.port)
    }

    /// The same for another port, such as that of a proxy.
    pub fn url_at(&self, port: u16) -> String {
        let Self { namespace, token_file, ca, .. } = self;
        format!("kubernetes://{namespace}?server=https://127.0.0.1:{port}&ca={ca}&token_file={token_file}")
    }
}

impl Kubernetes {
    /// Starts etcd and the server, and waits until it is ready.
    pub fn start() -> Self {
        let files = Certificates::new();
        files.openssl("genrsa -out accounts.key 2048");
        files.openssl("rand -hex -out admin 16");
        let token = read_to_string(files.path("admin")).expect("it was written");
        write(files.path("tokens"), format!("{},admin,1,system:masters\n", token.trim()))
            .expect("a file can be written");
        Self::start_on(Etcd::start().into(), files.into())
    }

    /// The server that all tests of this process share. It ends with the process.
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<(Kubernetes, Child)> = OnceLock::new();
        let start = || {
            let this = Self::start();
            // A static is never dropped, so a watchman removes the files.
            let watchman = watch(this.pid(), this.files.path("").as_ref());
            (this, watchman)
        };
        &SHARED.get_or_init(start).0
    }

    /// Starts another API server of the same cluster.
    pub fn start_peer(&self) -> Self {
        Self::start_on(self.etcd.clone(), self.files.clone())
    }

    fn start_on(etcd: Arc<Etcd>, files: Arc<Certificates>) -> Self {
        let mut this = Self { server: None, port: free_port(), etcd, files };
        this.write_kubeconfig(&this.admin_kubeconfig(), &this.files.path("admin"), "default");
        this.restart();
        this
    }

    /// Kills it (SIGKILL), and waits until it is gone.
    pub fn kill(&mut self) {
        self.server = None;
    }

    /// Kills it if it still runs, starts it on the same port, and waits until it is ready.
    pub fn restart(&mut self) {
        self.kill();
        let mut command = self.command("kube-apiserver");
        command.args([
            &format!("--etcd-servers=http://127.0.0.1:{}", self.etcd.port()),
            &format!("--secure-port={}", self.port),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--tls-cert-file=server.pem",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://localhost",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        ]);
        let (mut server, begun) = (Program::start(command), Instant::now());
        while !self.run_kubectl(&["get", "--raw=/readyz"], "").status.success() {
            let may_start = server.is_running() && begun.elapsed() < Duration::from_secs(180);
            assert!(may_start, "kube-apiserver did not start: {}", server.log());
            std::thread::sleep(Duration::from_millis(500));
        }
        self.server = Some(server);
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.server.as_ref().expect("it runs").child.id()
    }

    /// The etcd that has its data.
    pub fn etcd(&self) -> &Etcd {
        &self.etcd
    }

    /// Creates the namespace, and applies the manifests of the manual in it.
    pub fn account(&self, namespace: &str) -> Account {
        self.account_with(namespace, VERBS)
    }

    /// The same with other verbs in the Role, such as `get, list`.
    pub fn account_with(&self, namespace: &str, verbs: &str) -> Account {
        let page =
            read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/stores/kubernetes.md")).expect("it exists");
        let manifests =
            page.split("```").find_map(|block| block.strip_prefix("yaml")).filter(|yaml| yaml.contains(VERBS));
        let manifests = manifests.expect("the page begins with the Role").replace(VERBS, verbs);
        self.apply(
            namespace,
            &format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: {namespace}}}\n---{manifests}"),
        );
        let [token_file, kubeconfig] =
            ["token", "kubeconfig"].map(|end| self.files.path(&format!("{namespace}.{end}")));
        write(&token_file, self.kubectl(&["-n", namespace, "create", "token", "shop"])).expect("a file can be written");
        self.write_kubeconfig(&kubeconfig, &token_file, namespace);
        let (user, verb) =
            (format!("--as=system:serviceaccount:{namespace}:shop"), verbs.split(',').next().unwrap_or(verbs));
        let question = ["-n", namespace, "auth", "can-i", verb, "leases.coordination.k8s.io", &user];
        eventually("the Role counts", || self.run_kubectl(&question, "").status.success());
        Account {
            namespace: namespace.to_owned(),
            token_file,
            ca: self.files.path("ca.pem"),
            kubeconfig,
            port: self.port,
        }
    }

    /// Applies manifests as the administrator.
    pub fn apply(&self, namespace: &str, manifests: &str) {
        printed(
            &self.run_kubectl(
                &["-n", namespace, "apply", "--server-side", "--force-conflicts", "--filename=-"],
                manifests,
            ),
        );
    }

    /// What `kubectl` prints for the administrator. It panics if the command fails.
    pub fn kubectl(&self, args: &[&str]) -> String {
        printed(&self.run_kubectl(args, ""))
    }

    /// The `holderIdentity` of a Lease; empty without one.
    pub fn holder(&self, namespace: &str, lease: &str) -> String {
        self.kubectl(&[
            "-n",
            namespace,
            "get",
            "lease",
            lease,
            "--ignore-not-found",
            "-o=jsonpath={.spec.holderIdentity}",
        ])
    }

    /// The path of the administrator's kubeconfig.
    pub fn admin_kubeconfig(&self) -> String {
        self.files.path(&format!("kubeconfig-{}", self.port))
    }

    /// Starts a kube-scheduler that competes for the Lease, with further flags such as `--leader-elect-lease-duration=4s`.
    pub fn scheduler(&self, namespace: &str, lease: &str, flags: &[&str]) -> Scheduler {
        let mut command = self.command("kube-scheduler");
        command.args(["--kubeconfig", &self.admin_kubeconfig(), "--secure-port=0", "--bind-address=127.0.0.1"]);
        command
            .args(["--leader-elect-resource-namespace", namespace, "--leader-elect-resource-name", lease])
            .args(flags);
        Scheduler(Program::start(command))
    }

    /// Starts `kubectl proxy` with the login of the account.
    pub fn proxy(&self, account: &Account) -> KubectlProxy {
        let (mut command, port) = (self.command("kubectl"), free_port());
        command.args(["--kubeconfig", &account.kubeconfig, "proxy", "--address=127.0.0.1", &format!("--port={port}")]);
        let proxy = KubectlProxy { port, _program: Program::start(command) };
        eventually("kubectl listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        proxy
    }

    /// It sees neither the variables nor the home of this process, so it finds no other cluster.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(kubernetes_bin(program));
        command.env_clear().env("HOME", self.files.path("")).current_dir(self.files.path(""));
        command
    }

    fn run_kubectl(&self, args: &[&str], input: &str) -> Output {
        let mut command = self.command("kubectl");
        command.args(["--kubeconfig", &self.admin_kubeconfig(), "--request-timeout=30s"]).args(args);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.expect("kubectl can be started");
        child.stdin.take().expect("it is a pipe").write_all(input.as_bytes()).expect("kubectl reads its input");
        child.wait_with_output().expect("kubectl ends")
    }

    fn write_kubeconfig(&self, path: &str, token_file: &str, namespace: &str) {
        let (port, ca, token) =
            (self.port, self.files.path("ca.pem"), read_to_string(token_file).expect("it was written"));
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             clusters: [{{name: test, cluster: {{server: 'https://127.0.0.1:{port}', certificate-authority: '{ca}'}}}}]\n\
             users: [{{name: test, user: {{token: '{}'}}}}]\n\
             contexts: [{{name: test, context: {{cluster: test, user: test, namespace: {namespace}}}}}]\n",
            token.trim()
        );
        write(path, text).expect("a file can be written");
    }
}

fn printed(output: &Output) -> String {
    assert!(output.status.success(), "kubectl: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

/// The API server in plain HTTP, for a [`Gateway`](crate::Gateway).
#[derive(Debug)]
pub struct KubectlProxy {
    /// The port on 127.0.0.1.
    pub port: u16,
    _program: Program,
}

impl KubectlProxy {
    /// Sends the text of a request, and returns that of the reply.
    pub fn send(&self, request: &str) -> String {
        let (mut stream, mut reply) =
            (TcpStream::connect(("127.0.0.1", self.port)).expect("it listens"), String::new());
        // With HTTP/1.0, the reply has no chunks and ends the connection.
        stream.write_all(request.replacen("HTTP/1.1", "HTTP/1.0", 1).as_bytes()).expect("it reads");
        stream.read_to_string(&mut reply).expect("it answers");
        reply
    }
}

/// A kube-scheduler. Dropping it kills it (SIGKILL).
#[derive(Debug)]
pub struct Scheduler(Program);

impl Scheduler {
    /// Whether it has begun to ask for the Lease.
    pub fn is_candidate(&self) -> bool {
        self.0.log().to_lowercase().contains("attempting to acquire leader lease")
    }

    /// Whether it has become the leader.
    pub fn has_led(&self) -> bool {
        self.0.log().to_lowercase().contains("successfully acquired lease")
    }

    /// It ends when it loses the Lease.
    pub fn is_running(&mut self) -> bool {
        self.0.is_running()
    }

    /// Asks it to release the Lease and to end (SIGTERM).
    pub fn terminate(&self) {
        kill_process(Pid::from_child(&self.0.child), Signal::TERM).expect("it can be signalled");
    }
}

/// A process with a log. It ends with this value, or with this process.
#[derive(Debug)]
struct Program {
    child: Child,
    watchman: Child,
    dir: TempDir,
}

impl Program {
    fn start(mut command: Command) -> Self {
        let dir =
            tempfile::Builder::new().prefix("tenure-kubernetes-").tempdir().expect("a temporary folder can be made");
        let log = File::create(dir.path().join("log")).expect("a file can be written");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.unwrap_or_else(|error| panic!("{:?} cannot be started: {error}", command.get_program()));
        Self { watchman: watch(child.id(), dir.path()), child, dir }
    }

    fn is_running(&mut self) -> bool {
        self.child.try_wait().is_ok_and(|status| status.is_none())
    }

    fn log(&self) -> String {
        read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        for process in [&mut self.watchman, &mut self.child] {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
