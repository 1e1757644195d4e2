//! Many clients want one lock. They do not block each other, each gets its share, and few votes are wasted.

use std::sync::Mutex;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::*;

/// All clients acquire the lock again and again for 20 s. Returns how often each had it.
async fn compete(clients: &[Peer]) -> Vec<usize> {
    let (history, end) = (History::default(), Instant::now() + secs(20));
    let compete = clients.iter().map(|client| {
        let (history, lock) = (history.clone(), client.lock("a"));
        tokio::spawn(async move {
            let mut count = 0;
            while Instant::now() < end {
                let guard = history.lock(&lock, 1, secs(60)).await.unwrap();
                count += 1;
                sleep(ms(5)).await;
                release(guard).await;
            }
            count
        })
    });
    futures_util::future::join_all(compete.collect::<Vec<_>>()).await.into_iter().map(Result::unwrap).collect()
}

#[test]
fn two_clients_with_half_of_the_votes_each_do_not_block_each_other() {
    seeds(60, |seed| async move {
        let does_wait = seed % 3 > 0;
        let nodes = nodes(if does_wait { 2 + seed as usize % 2 * 2 } else { 2 + seed as usize / 3 % 3 });
        let clients = [Peer::of(&nodes, seed * 2), Peer::of(&nodes, seed * 2 + 1)];
        for (i, client) in clients.iter().enumerate() {
            // Each reaches its own half first.
            client.links.iter().enumerate().for_each(|(j, link)| link.delay(ms(if j % 2 == i { 1 } else { 9 })));
        }
        let (history, tries, start) = (History::default(), Arc::new(Mutex::new(0)), Instant::now());
        let mut random = StdRng::seed_from_u64(seed);
        let tasks = clients.map(|client| {
            let (history, tries, mut random) = (history.clone(), tries.clone(), StdRng::from_rng(&mut random));
            tokio::spawn(async move {
                if does_wait {
                    return release(history.lock(&client.lock("a"), 1, secs(10)).await.unwrap()).await;
                }
                loop {
                    *tries.lock().unwrap() += 1;
                    if let Some(guard) = history.try_lock(&client.lock("a"), 1).await.unwrap() {
                        return release(guard).await;
                    }
                    sleep(ms(random.random_range(0..40))).await;
                }
            })
        });
        for task in tasks {
            task.await.unwrap();
        }
        assert!(*tries.lock().unwrap() < 60, "{tries:?} tries");
        assert!(!does_wait || start.elapsed() < secs(1), "{:?}", start.elapsed());
    });
}

/// It fails if waiters vote against each other all the time, or if only chance decides who is next.
#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn each_client_gets_its_share_in_a_few_rounds_of_voting() {
    for contenders in [1, 2, 8, 32] {
        seeds(1, |seed| async move {
            let nodes = nodes(5);
            let clients: Vec<Peer> = (0..contenders).map(|i| Peer::of(&nodes, seed * 100 + i)).collect();
            // Some are farther away.
            clients.iter().zip(0..).for_each(|(client, i)| client.delay(ms(1 + i % 8)));
            let had = compete(&clients).await;
            let rounds: u64 = clients.iter().map(|client| client.quorum.rounds()).sum();
            let each = rounds as f64 / had.iter().sum::<usize>() as f64;
            assert!(each < 4.0, "{contenders} clients: {each:.2} rounds for each acquisition");
            let (least, most) = (had.iter().min().unwrap(), had.iter().max().unwrap());
            assert!(contenders > 8 || (*least > 20 && *most <= 3 * least), "{had:?}");
        });
    }
}

/// A release may not reach a node that is slow, and the process may end before it is repeated.
#[tokio::test(start_paused = true)]
async fn a_hold_that_only_one_node_has_keeps_nobody_out() {
    for left in 0..3 {
        let nodes = nodes(3);
        let client = Peer::of(&nodes, 1);
        warm_up(&client).await;
        _ = nodes[left].apply_now(&key("a"), &stranger(7, secs(9), 1));
        assert!(client.lock("a").try_lock().await.unwrap().is_some(), "node {left}");
        assert!(client.lock("a").lock().timeout(ms(200)).await.is_ok(), "node {left}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_asks_again_at_once_does_not_overtake_the_only_waiter() {
    let nodes = nodes(3);
    let (holder, waiter) = (Peer::of(&nodes, 1), Peer::of(&nodes, 2));
    warm_up(&holder).await;
    warm_up(&waiter).await;
    // Its votes arrive after those of the holder.
    waiter.links.iter().for_each(|link| link.delay(ms(4)));
    let guard = holder.lock("a").lock().await.unwrap();
    let waiting = tokio::spawn(waiter.lock("a").lock().into_future());
    sleep(ms(200)).await;
    guard.release().await.unwrap();
    assert!(holder.lock("a").lock().timeout(ms(1_000)).await.is_err_and(|error| error.is_timeout()));
    assert!(waiting.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_new_reader_does_not_overtake_a_waiting_writer_while_each_node_answers_within_5_ms() {
    for slowest in 0..3 {
        let nodes = nodes(3);
        let [reader, writer, late] = [1, 2, 3].map(|seed| Peer::of(&nodes, seed));
        for peer in [&reader, &writer, &late] {
            warm_up(peer).await;
        }
        late.links[slowest].delay(ms(2));
        let guard = reader.locks.read("a").ttl(secs(10)).await.unwrap();
        let writing = tokio::spawn(writer.locks.write("a").ttl(secs(10)).into_future());
        sleep(ms(200)).await;
        assert!(late.locks.read("a").ttl(secs(10)).try_lock().await.unwrap().is_none());
        let reading = tokio::spawn(late.locks.read("a").ttl(secs(10)).into_future());
        sleep(ms(200)).await;
        guard.release().await.unwrap();
        sleep(ms(200)).await;
        assert!(writing.is_finished() && !reading.is_finished());
    }
}
