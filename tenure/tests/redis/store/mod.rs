//! The Redis store on a real server.

mod connecting;
mod crowds;
mod faults;
mod hand_offs;
pub(crate) mod holder;
mod hosted;
mod joined;
mod late_answers;
mod listing;
#[cfg(target_os = "linux")]
mod loans;
mod masters;
mod notes;
mod notifications;
mod proxy_errors;
mod refusals;
mod replicas;
mod scripts;
mod strays;
mod thread;
mod user_connection;
mod votes;

/// A short program ends right after it has dropped its guard.
#[test]
fn the_last_guard_of_a_runtime_is_released() {
    let server = testkit::Redis::start();
    for in_task in [false, true].repeat(20) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let client = crate::open(&server.url()).await;
            let work = async move {
                for _ in 0..3 {
                    drop(client.lock("a").await.unwrap());
                }
            };
            if in_task { tokio::spawn(work).await.unwrap() } else { work.await }
        });
        drop(runtime);
        assert_eq!(server.command(&["EXISTS", "tenure:{a}"]), ":0\r\n", "in a spawned task: {in_task}");
    }
}
