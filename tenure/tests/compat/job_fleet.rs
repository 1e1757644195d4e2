//! A mixed fleet: the command of 5b34e3f and today's library run one job.

use serde_json::Value;
use tenure::block_on;
use tenure::job::{Outcome, Skip};

use crate::version::{THIRD, tenure};

#[test]
#[ignore = "`cargo xtask compat` runs it"]
fn the_third_release_starts_no_slot_too_often_and_sees_no_false_trouble() {
    let server = testkit::Redis::start();
    let url = &server.url();
    let old_run = || tenure(THIRD, url, &["run", "--every=8783h", "--attempts=5", "x", "--", "echo", "ran"]);
    let old_trouble = || {
        let jobs: Vec<Value> = serde_json::from_str(&tenure(THIRD, url, &["jobs", "--json"])).unwrap();
        let is_fine = |job: &&Value| job["failed"] == false && job["overdue"] == false && job["unreadable"].is_null();
        jobs.iter().filter(|job| !is_fine(job)).map(|job| job["last_run"]["error"].to_string()).collect::<Vec<_>>()
    };
    let client = block_on(tenure::open(url)).unwrap();
    let job = client.job("x").every(std::time::Duration::from_secs(8_783 * 3_600)).attempts(5);
    let run = |result: Result<(), &'static str>| block_on(job.run_once(async |_| Ok(result?))).unwrap();

    assert!(matches!(run(Err("disk full")), Outcome::Failed(_)));
    block_on(job.pause("old clients ignore it", None)).unwrap();
    assert_eq!((&*old_run(), &*old_run(), old_trouble()), ("ran\n", "", vec![]));
    block_on(job.retry()).unwrap();
    assert_eq!(old_run(), "");
    assert!(matches!(run(Ok(())), Outcome::Skipped(Skip::Paused)), "their run has not erased the pause");

    block_on(job.resume()).unwrap();
    assert!(matches!(run(Err("again")), Outcome::Failed(_)));
    assert_eq!((&*old_run(), old_trouble()), ("", vec!["\"again\"".to_owned()]));
    block_on(job.retry()).unwrap();
    assert!(matches!(run(Ok(())), Outcome::Succeeded));
    assert_eq!((&*old_run(), old_trouble()), ("", vec![]));
    let runs = block_on(job.history()).unwrap().unwrap().runs;
    assert_eq!(runs.iter().map(|run| run.cause()).collect::<Vec<_>>(), [None, Some("again"), None, Some("disk full")]);
}
