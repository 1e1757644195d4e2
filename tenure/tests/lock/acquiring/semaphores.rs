//! Resizable semaphores, and semaphores that are used up.

use std::sync::Mutex;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use tenure::record::{Entry, Inbox, Op, Permits, Record, Reply, RequestId};
use tenure::store::{Capabilities, Memory, Snapshot, Store, Watch};
use tenure::{Client, ErrorKind, Holder, Key, LockBuilder, Result, Ticket};

use crate::common::{client, ms, two_clients};
use crate::log::Warnings;

fn resizable(client: &Client, limit: u32) -> LockBuilder {
    client.semaphore("a", limit).resizable()
}

async fn percent_in_use(client: &Client) -> Option<f64> {
    client.info("a").await.unwrap().percent_in_use()
}

#[tokio::test(start_paused = true)]
async fn a_resizable_semaphore_grants_exactly_its_limit() -> Result<()> {
    let (client, _) = client();
    for limit in [2, 3, 7, 9_999, 10_000] {
        let most = resizable(&client, limit).permits(limit - 1).await?;
        assert!(resizable(&client, limit).permits(2).try_lock().await?.is_none(), "{limit}");
        let last = resizable(&client, limit).try_lock().await?.expect("one permit is left");
        assert!(resizable(&client, 10_000).try_lock().await?.is_none(), "{limit}");
        assert_eq!(percent_in_use(&client).await, Some(100.0));
        tokio::try_join!(most.release(), last.release())?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_tasks_of_one_client_get_all_permits_and_no_more() -> Result<()> {
    let (client, _) = client();
    for limit in [1, 3, 50] {
        let task = || resizable(&client, limit).keep_for(ms(1_000)).timeout(ms(100)).into_future();
        let guards = try_join_all((0..limit).map(|_| task())).await?;
        assert!(task().await.unwrap_err().is_timeout());
        try_join_all(guards.into_iter().map(tenure::Guard::release)).await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn info_shows_percentages_instead_of_shares() -> Result<()> {
    let (ours, theirs, _) = two_clients();
    assert_eq!(percent_in_use(&ours).await, None);
    let _guards = [resizable(&ours, 3).await?, resizable(&ours, 5).permits(2).await?, resizable(&ours, 10_000).await?];
    let _waiter = tokio::spawn(resizable(&theirs, 2).into_future());
    tokio::time::sleep(ms(10)).await;

    let info = ours.info("a").await?;
    assert_eq!((info.resizable, info.limit, info.percent_in_use()), (true, None, Some(73.34)));
    let requests: Vec<&Holder> = info.holders.iter().chain(&info.waiters).collect();
    let percentages: Vec<_> = requests.iter().filter_map(|request| request.percent()).collect();
    assert_eq!(percentages, [33.33, 40.0, 0.01, 50.0]);
    assert!(requests.iter().all(|request| request.permits == 0));
    assert_eq!(ours.break_lock("a").await?, info.holders);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_the_largest_hold_of_an_owner_is_in_use() -> Result<()> {
    let (ours, theirs, _) = two_clients();
    let _resizable = [resizable(&ours.owner("ann"), 5).await?, resizable(&theirs.owner("ann"), 2).await?];
    assert_eq!(percent_in_use(&ours).await, Some(50.0));
    let _other_half = resizable(&ours, 2).try_lock().await?.expect("the owner takes a half");
    let fixed = |permits| ours.owner("ann").semaphore("b", 8).permits(permits);
    let _fixed = [fixed(3).await?, fixed(2).await?];
    let info = ours.info("b").await?;
    assert_eq!((info.resizable, info.limit, info.percent_in_use()), (false, Some(8), Some(37.5)));
    assert_eq!((info.holders[0].permits, info.holders[0].percent()), (3, None));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lease_keeps_its_share_through_its_ticket() -> Result<()> {
    let (ours, theirs, _) = two_clients();
    let ticket = resizable(&ours, 4).permits(3).lease(ms(1_000)).await?.ticket().encode();
    let mut lease = theirs.resume(Ticket::decode(&ticket)?).await?;
    lease.refresh().await?;
    assert_eq!(percent_in_use(&ours).await, Some(75.0));
    lease.release().await?;
    assert_eq!(percent_in_use(&ours).await, None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn invalid_resizable_requests_are_refused_in_the_numbers_of_the_caller() {
    let (client, _) = client();
    for (builder, words) in [
        (resizable(&client, 10_001), "a limit of 10001. Use at most 10000"),
        (resizable(&client, u32::MAX - 1), "Use at most 10000"),
        (resizable(&client, u32::MAX), "at most 10000"),
        (resizable(&client, 0), "1 permits out of 0"),
        (resizable(&client, 5).permits(0), "0 permits out of 5"),
        (resizable(&client, 5).permits(6), "6 permits out of 5"),
        (client.lock("a").resizable(), "not a semaphore"),
        (client.read("a").resizable(), "not a semaphore"),
    ] {
        let error = builder.build().unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mismatch_between_semaphores_names_the_option() -> Result<()> {
    let (client, _) = client();
    let fixed = |limit| client.semaphore("a", limit);
    for (first, second, ending) in [
        (fixed(2), fixed(5), "every caller must use `.resizable()`, or `--resizable` in the CLI"),
        (resizable(&client, 2), fixed(2), "add `.resizable()`, or `--resizable` in the CLI"),
        (fixed(2), resizable(&client, 2), "Wait until the semaphore is idle, or use a new name"),
        (client.lock("a"), resizable(&client, 2), "cannot be a rate limit or resizable semaphore at the same time"),
    ] {
        let guard = first.await?;
        let error = second.await.unwrap_err();
        assert!(error.kind() == ErrorKind::Mismatch && error.to_string().ends_with(ending), "{error}");
        guard.release().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_fixed_limit_equal_to_the_capacity_shares_the_resizable_semaphore() -> Result<()> {
    let (client, _) = client();
    let capacity = u32::MAX - 1;
    let _half = client.semaphore("a", capacity).permits(capacity / 2).await?;
    let _other_half = resizable(&client, 2).await?;
    assert!(client.semaphore("a", capacity).try_lock().await?.is_none());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn taking_both_semaphores_keeps_the_limit_during_a_switch() -> Result<()> {
    let (client, _) = client();
    let old = || client.semaphore("old", 2);
    let _both = [
        client.lock_all([old(), resizable(&client, 2)]).await?,
        client.lock_all([old(), resizable(&client, 2)]).await?,
    ];
    assert!(old().try_lock().await?.is_none() && resizable(&client, 2).try_lock().await?.is_none());
    Ok(())
}

/// A store with one lock, which has as many holders as a lock can have. Granting them one by one would take seconds.
#[derive(Debug)]
struct FullLock {
    record: Mutex<Record>,
    memory: Memory,
}

impl FullLock {
    fn new(each: Permits) -> Self {
        let until = 1 << 60;
        let holder = |n: usize| Entry {
            id: RequestId::new(n as u128),
            owner: None,
            permits: each.count(),
            since: 1,
            until,
            fence: 1,
            inbox: Inbox::default(),
            meta: Default::default(),
        };
        let holders = (0..Record::MAX_REQUESTS).map(holder).collect();
        let record = Record { limit: each.limit(), expires: until, holders, ..Record::default() };
        Self { record: Mutex::new(record), memory: Memory::new() }
    }
}

#[async_trait]
impl Store for FullLock {
    async fn apply(&self, _: &Key, op: &Op) -> Result<Reply> {
        Ok(self.record.lock().unwrap().apply(op, 2, &Inbox::default()).0)
    }

    async fn read(&self, _: &Key) -> Result<Snapshot> {
        Ok(Snapshot { record: self.record.lock().unwrap().clone(), now: 2 })
    }

    async fn scan(&self) -> Result<Vec<Key>> {
        self.memory.scan().await
    }

    fn watch(&self, key: &Key, id: RequestId) -> Watch {
        self.memory.watch(key, id)
    }

    fn capabilities(&self) -> Capabilities {
        self.memory.capabilities()
    }
}

fn client_of_full_lock(each: Permits) -> Result<Client> {
    let store = std::sync::Arc::new(FullLock::new(each));
    Client::builder(store).env(tenure::internals::Env::simulated(7)).build()
}

#[tokio::test(start_paused = true)]
async fn a_full_semaphore_is_busy_for_a_non_blocking_attempt() -> Result<()> {
    for limit in [10_000, 10_001, 1_000_000] {
        let (warnings, _subscriber) = Warnings::collect();
        let client = client_of_full_lock(Permits::new(1, limit)?)?;
        let semaphore = client.semaphore("a", limit).build()?;
        assert!(semaphore.try_lock().await?.is_none() && semaphore.try_lease(ms(1_000)).await?.is_none());
        assert_eq!(warnings.with("10000 holders and waiters").len(), 1);
        assert_eq!(semaphore.lock().await.unwrap_err().kind(), ErrorKind::Overloaded);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_full_of_readers_is_busy_for_a_writer_and_overloaded_for_a_reader() -> Result<()> {
    let client = client_of_full_lock(Permits::SHARED)?;
    assert!(client.write("a").try_lock().await?.is_none());
    assert_eq!(client.read("a").try_lock().await.unwrap_err().kind(), ErrorKind::Overloaded);
    Ok(())
}
