//! Many processes on one SQLite file. Each is this test program, started again with a role.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use crate::place;
use rusqlite::Connection;
use tenure::store::{Sqlite, Store};
use tenure::{Client, ErrorKind, Key};
use testkit::eventually;
use tokio::runtime::Runtime;

const ROUNDS: usize = 50;

fn start(role: &str, path: &Path) -> Child {
    start_by(Command::new(env::current_exe().expect("this program has a path")), role, path)
}

fn start_by(mut command: Command, role: &str, path: &Path) -> Child {
    command.args(["--exact", "processes::a_child", "--ignored", "--nocapture"]).stdout(Stdio::null());
    command.env("TENURE_TEST_ROLE", role).env("TENURE_TEST_PATH", path).spawn().expect("this program starts again")
}

fn wait_for(mut child: Child) -> ExitStatus {
    let mut status = None;
    eventually("a child ends", || {
        status = child.try_wait().expect("a child can be waited for");
        status.is_some()
    });
    status.expect("it ended")
}

fn number(path: &Path) -> usize {
    fs::read_to_string(path).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The work of a process that a test below has started. Without a role it does nothing.
#[tokio::test]
#[ignore = "the other tests start it"]
async fn a_child() {
    let Ok(role) = env::var("TENURE_TEST_ROLE") else { return };
    let path = PathBuf::from(env::var_os("TENURE_TEST_PATH").expect("it goes with the role"));
    let beside = |name: &str| path.with_file_name(name);
    if role == "open" {
        // All at the same moment.
        fs::write(beside(&format!("ready-{}", std::process::id())), "").unwrap();
        while !beside("go").exists() {
            std::hint::spin_loop();
        }
    }
    let locks = || Client::new(Sqlite::open(&path).unwrap_or_else(|error| panic!("{error:?}")));
    match role.as_str() {
        "open" => locks().lock("fresh").await.unwrap().release().await.unwrap(),
        "come and go" => {
            for _ in 0..ROUNDS {
                let guard = locks().lock("gone").await.unwrap();
                guard.release().await.unwrap();
            }
        }
        "count" => {
            let lock = locks().lock("count").build().unwrap();
            for _ in 0..ROUNDS {
                let guard = lock.lock().await.unwrap();
                let n = number(&beside("number"));
                tokio::task::yield_now().await;
                fs::write(beside("number"), (n + 1).to_string()).unwrap();
                guard.release().await.unwrap();
            }
        }
        "hammer" => {
            let locks = locks();
            for n in 0.. {
                let lock = locks.lock(format!("hammer-{}", n % 7)).ttl(Duration::from_millis(200)).build().unwrap();
                drop(lock.lock().await.unwrap());
                fs::write(beside(&format!("rounds-{}", std::process::id())), n.to_string()).unwrap();
            }
        }
        "hold until killed" => {
            let _guard = locks().lock("a").await.unwrap();
            fs::write(beside("held"), "").unwrap();
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        "hold until awaited" => {
            let guard = locks().lock("pushed").await.unwrap();
            fs::write(beside("held"), "").unwrap();
            while locks().info("pushed").await.unwrap().waiters.is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            guard.release().await.unwrap();
        }
        other => panic!("no role {other}"),
    }
}

#[test]
fn eight_processes_exclude_each_other() {
    let (_folder, path) = place();
    let children: Vec<Child> = (0..8).map(|_| start("count", &path)).collect();
    for child in children {
        assert!(wait_for(child).success());
    }
    assert_eq!(number(&path.with_file_name("number")), 8 * ROUNDS);
}

#[tokio::test]
async fn nobody_enters_beside_a_holder_whose_files_were_partly_removed() {
    for removed in [&["-wal", "-shm"][..], &["-wal"], &["-shm"], &[""]] {
        let (_folder, path) = place();
        let mut holder = start("hold until killed", &path);
        eventually("it holds the lock", || path.with_file_name("held").exists());
        removed.iter().for_each(|end| fs::remove_file(format!("{}{end}", path.display())).unwrap());
        let url = format!("sqlite:{}?busy_timeout=50ms", path.display());
        // The first attempt must leave nothing that lets the second in.
        let attempts = [Sqlite::connect(&url).await, Sqlite::connect(&url).await];
        holder.kill().unwrap();
        holder.wait().unwrap();
        for error in attempts.map(Result::unwrap_err) {
            assert!(error.is_transient() && error.to_string().contains("is missing while"), "{removed:?}: {error}");
        }
        Sqlite::connect(&url).await.expect("nobody uses it any more");
    }
}

#[test]
fn many_processes_may_open_a_new_file_at_once() {
    for _ in 0..5 {
        let (folder, path) = place();
        let children: Vec<Child> = (0..12).map(|_| start("open", &path)).collect();
        eventually("all are ready", || fs::read_dir(folder.path()).unwrap().count() == 12);
        fs::write(folder.path().join("go"), "").unwrap();
        for child in children {
            assert!(wait_for(child).success());
        }
    }
}

#[test]
fn many_threads_may_open_a_new_file_at_once() {
    for _ in 0..20 {
        let (_folder, path) = place();
        let stores = thread::scope(|scope| {
            let threads: Vec<_> = (0..12).map(|_| scope.spawn(|| Sqlite::open(&path))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
        });
        for store in stores {
            store.unwrap();
        }
    }
}

#[test]
fn a_reader_may_come_while_the_file_is_created() {
    for _ in 0..50 {
        let (_folder, path) = place();
        let (url, runtime) = (format!("sqlite:{}?create=false", path.display()), Runtime::new().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| Sqlite::open(&path).unwrap());
            while let Err(error) = runtime.block_on(Sqlite::connect(&url)) {
                assert_eq!(error.kind(), ErrorKind::Missing, "{error}");
            }
        });
    }
}

/// The last to close the file moves its log into it, while the next one opens it.
#[test]
fn processes_may_come_and_go() {
    let (_folder, path) = place();
    let children: Vec<Child> = (0..4).map(|_| start("come and go", &path)).collect();
    for child in children {
        assert!(wait_for(child).success());
    }
}

#[tokio::test]
async fn a_kill_leaves_the_file_sound_and_the_locks_to_others() {
    let (_folder, path) = place();
    for _ in 0..4 {
        let mut children = [(); 2].map(|()| start("hammer", &path));
        for child in &mut children {
            let rounds = path.with_file_name(format!("rounds-{}", child.id()));
            eventually("a child works", || number(&rounds) > 30);
            child.kill().unwrap();
            child.wait().unwrap();
        }
        let locks = Client::new(Sqlite::open(&path).unwrap());
        for n in 0..7 {
            // Holds and waiters of the killed processes expire.
            let lock = locks.lock(format!("hammer-{n}")).build().unwrap();
            lock.lock().timeout(Duration::from_secs(20)).await.unwrap().release().await.unwrap();
        }
        let check = "PRAGMA integrity_check";
        let found: String = Connection::open(&path).unwrap().query_row(check, [], |row| row.get(0)).unwrap();
        assert_eq!(found, "ok");
    }
}

#[tokio::test]
async fn the_mode_of_a_new_file_follows_umask_and_folder() {
    for (umask, folder_mode, file_mode) in [
        ("022", 0o755, 0o600),
        ("002", 0o755, 0o660),
        ("022", 0o770, 0o600),
        ("022", 0o2770, 0o660),
        ("077", 0o2770, 0o660),
    ] {
        let (folder, path) = place();
        // Only root may use a group that it is not in.
        let _ = chown(folder.path(), None, Some(65_534));
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(folder_mode)).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", "umask $0; exec \"$@\"", umask]).arg(env::current_exe().unwrap());
        let child = start_by(shell, "hold until awaited", &path);
        eventually("it is held", || path.with_file_name("held").exists());
        for file in ["locks.db", "locks.db-wal", "locks.db-shm"] {
            let file = fs::metadata(path.with_file_name(file)).unwrap();
            assert_eq!(file.mode() & 0o777, file_mode, "umask {umask}, folder {folder_mode:o}: {file:?}");
            assert!(folder_mode & 0o2000 == 0 || file.gid() == folder.path().metadata().unwrap().gid(), "{file:?}");
        }
        let lock = Client::new(Sqlite::open(&path).unwrap()).lock("pushed").build().unwrap();
        lock.lock().await.unwrap().release().await.unwrap();
        assert!(wait_for(child).success());
    }
}

/// With this queue ttl a client asks again only after ten seconds.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn a_release_reaches_another_process_at_once() {
    let (_folder, path) = place();
    let child = start("hold until awaited", &path);
    eventually("it is held", || path.with_file_name("held").exists());
    let store = Sqlite::open(&path).unwrap();
    assert!(store.capabilities().notifications);
    let lock = Client::new(store).lock("pushed").queue_ttl(Duration::from_secs(30)).build().unwrap();
    let start = Instant::now();
    let guard = lock.lock().await.unwrap();
    assert!(guard.is_held() && start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    assert!(wait_for(child).success());
}

/// With these times, a reader asks again only after 200 s.
#[tokio::test(flavor = "multi_thread")]
#[cfg(target_os = "linux")]
async fn many_readers_are_notified_of_one_release() {
    let (_folder, path) = place();
    let (here, there) = (Client::new(Sqlite::open(&path).unwrap()), Client::new(Sqlite::open(&path).unwrap()));
    let time = Duration::from_secs(600);
    let held = there.write("a").ttl(time).await.unwrap();
    let readers: Vec<_> =
        (0..200).map(|_| tokio::spawn(here.read("a").local_queue(false).queue_ttl(time).into_future())).collect();
    while there.info("a").await.unwrap().waiters.len() < readers.len() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    held.release().await.unwrap();
    let guards = futures_util::future::join_all(readers);
    let guards = tokio::time::timeout(Duration::from_secs(60), guards).await.expect("all are notified");
    assert!(guards.iter().all(|guard| guard.as_ref().unwrap().is_ok()));
}

/// Every process on the machine can send to the socket.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn garbage_in_the_inbox_is_ignored() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let (_folder, path) = place();
    let (here, there) = (Client::new(Sqlite::open(&path).unwrap()), Client::new(Sqlite::open(&path).unwrap()));
    let held = there.lock("pushed").await.unwrap();
    let lock = here.lock("pushed").queue_ttl(Duration::from_secs(30)).build().unwrap();
    let waits = tokio::spawn(async move { lock.lock().await });
    let key = Key::new("pushed").unwrap();
    let inbox = loop {
        let record = there.store().read(&key).await.unwrap().record;
        if let Some(entry) = record.queue.first() {
            break entry.inbox.clone();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let (address, socket) =
        (SocketAddr::from_abstract_name(inbox.as_bytes()).unwrap(), UnixDatagram::unbound().unwrap());
    for garbage in [&[][..], &[1], &[0x5a; 23], &[0x5a; 24], &[0x5a; 25], &[0xff; 5_000]] {
        socket.send_to_addr(garbage, &address).unwrap();
    }
    let start = Instant::now();
    held.release().await.unwrap();
    assert!(waits.await.unwrap().unwrap().is_held());
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}
