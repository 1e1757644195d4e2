//! One node with a wrong clock changes no time that the quorum reports, also while another node is down.

use crate::*;

const DAY: i64 = 86_400_000_000;

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_shows_in_no_time_of_a_lock() {
    for (wrong, skew) in (0..3).flat_map(|wrong| [(wrong, DAY), (wrong, -DAY)]) {
        let nodes = nodes(3);
        let (holder, waiter, right) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2), &nodes[(wrong + 1) % 3]);
        nodes[wrong].skew(skew);
        let _guard = try_lock(&holder, "a").await;
        let _waiting = tokio::spawn(waiter.lock("a").lock().into_future());
        for fault in [Fault::None, Fault::Refuse] {
            nodes[(wrong + 2) % 3].fault(fault);
            sleep(secs(2)).await;
            let tenure::store::Snapshot { record, now } = holder.quorum.read(&key("a")).await.unwrap();
            assert_eq!((record.holders.len(), record.queue.len()), (1, 1));
            let entries = record.holders.iter().chain(&record.queue);
            for time in entries.flat_map(|entry| [entry.since, entry.until]).chain([now]) {
                assert!(time.abs_diff(right.now()) < 60_000_000, "node {wrong}, {skew}, {fault:?}: {now} {record:?}");
            }
        }
    }
}

/// A node gives a waiter the fence of its own clock. It fails if waiters queue at the node whose clock is ahead.
#[tokio::test(start_paused = true)]
async fn fences_do_not_follow_a_clock_that_is_ahead_and_so_do_not_fall_later() {
    for (wrong, down) in (0..3).flat_map(|wrong| [(wrong, (wrong + 1) % 3), (wrong, (wrong + 2) % 3)]) {
        let nodes = nodes(3);
        let (holder, waiter) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
        nodes[wrong].skew(DAY);
        holder.quorum.init().await.unwrap();
        nodes[down].fault(Fault::Refuse);
        let guard = try_lock(&holder, "a").await;
        let waiting = tokio::spawn(waiter.lock("a").lock().into_future());
        sleep(ms(500)).await;
        guard.release().await.unwrap();
        let guard = waiting.await.unwrap().unwrap();
        let fence = guard.fence();
        guard.release().await.unwrap();
        sleep(3 * LONGEST).await;
        nodes[down].fault(Fault::None);
        nodes[3 - wrong - down].fault(Fault::Refuse);
        assert!(try_lock(&holder, "a").await.fence() > fence, "node {wrong} is wrong, node {down} was down");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_keeps_its_schedule_with_one_wrong_clock_and_one_node_down() {
    for skew in [DAY, -DAY] {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, 1);
        nodes[2].skew(skew);
        client.quorum.init().await.unwrap();
        nodes[0].fault(Fault::Refuse);
        let (job, slots) = (client.locks.job("a").every(secs(1)).ttl(secs(2)), std::sync::Mutex::new(Vec::new()));
        let work = |run: tenure::job::Run| {
            slots.lock().unwrap().push(run.slot().duration_since(std::time::UNIX_EPOCH).unwrap().as_micros() as u64);
            async { Ok(()) }
        };
        job.run_until(sleep(ms(5_500)), work).await.unwrap();
        let slots = slots.into_inner().unwrap();
        assert!(slots.len() == 5 && slots.iter().all(|slot| slot.abs_diff(nodes[1].now()) < 6_000_000), "{slots:?}");
        assert!(!job.info().await.unwrap().unwrap().overdue);
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_ring_a_wrong_clock_makes_no_job_of_another_node_overdue() {
    let nodes = nodes(3);
    let (ring, locks, _) = ring::ring(&nodes, 3, 1);
    for i in 0..8 {
        let job = locks.job(format!("job {i}")).every(secs(600)).ttl(secs(2));
        let _ = job.run_once(|_| async { Ok(()) }).await.unwrap();
    }
    let wrong = ring.nodes_of(&key("job 0"));
    nodes.iter().find(|node| node.name() == wrong[0]).unwrap().skew(DAY);
    for job in locks.jobs().await.unwrap() {
        assert_eq!(job.overdue, ring.nodes_of(&key(&job.name)) == wrong, "{}", job.name);
    }
}

/// A waiter gets its fence from the clock of its home, and a try from that of its client.
#[tokio::test(start_paused = true)]
async fn fences_rise_while_no_node_is_ahead_of_the_clients_by_the_retention() {
    let retention = LONGEST.as_micros() as i64;
    for (lead, rises) in [(retention * 9 / 10, true), (-2 * retention, true), (2 * retention, false)] {
        let nodes = nodes(3);
        let (holder, waiter) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
        for node in &nodes {
            node.skew(lead);
        }
        let fence = fence_after_a_wait(&holder, &waiter).await;
        sleep(LONGEST + ms(10)).await;
        assert_eq!(try_lock(&holder, "a").await.fence() > fence, rises, "the nodes are {lead} µs ahead");
    }
}

/// Clients avoid a home whose clock is far ahead, but only once they have read its time again.
#[tokio::test(start_paused = true)]
async fn one_clock_lowers_a_fence_only_just_after_a_jump_beyond_the_retention() {
    let within = LONGEST.as_micros() as i64 * 9 / 10;
    for (jump, is_seen, can_fall) in
        [(within, false, false), (-DAY, false, false), (DAY, true, false), (DAY, false, true)]
    {
        let mut has_fallen = false;
        for wrong in 0..3 {
            let nodes = nodes(3);
            let (holder, waiter) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
            warm_up(&holder).await;
            warm_up(&waiter).await;
            nodes[wrong].skew(jump);
            if is_seen {
                sleep(2 * MEMBERS_TTL).await;
            }
            let fence = fence_after_a_wait(&holder, &waiter).await;
            sleep(LONGEST + ms(10)).await;
            has_fallen |= try_lock(&holder, "a").await.fence() <= fence;
        }
        assert_eq!(has_fallen, can_fall, "a jump of {jump} µs, seen: {is_seen}");
    }
}

/// A fence from a clock that is ahead looks younger than it is, so the nodes may have forgotten its successors.
#[tokio::test(start_paused = true)]
async fn a_paused_waiter_does_not_get_its_old_fence_after_a_later_one() {
    for pause in 1..=20 {
        let nodes = nodes(3);
        let (paused, other) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
        for node in &nodes {
            node.skew(LONGEST.as_micros() as i64 / 2);
        }
        let guard = try_lock(&other, "a").await;
        let mut waiting = paused.lock("a").lock().into_future();
        tokio::time::timeout(ms(100), &mut waiting).await.unwrap_err();
        guard.release().await.unwrap();

        // The grant at the home expires unused.
        sleep(ms(1_100)).await;
        let fence = fence_after_a_wait(&other, &other).await;
        sleep(secs(pause)).await;
        assert!(waiting.await.unwrap().fence() > fence, "after {pause} s");
    }
}

async fn fence_after_a_wait(holder: &Peer, waiter: &Peer) -> tenure::Fence {
    let guard = try_lock(holder, "a").await;
    let waiting = tokio::spawn(waiter.lock("a").lock().into_future());
    sleep(ms(200)).await;
    guard.release().await.unwrap();
    let guard = waiting.await.unwrap().unwrap();
    let fence = guard.fence();
    guard.release().await.unwrap();
    fence
}
