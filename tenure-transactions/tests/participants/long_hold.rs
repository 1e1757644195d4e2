//! Redis after a hold that has left more finished shares than one script should handle.

use tenure::Fence;
use tenure_transactions::participant::{Branch, Participant, RedisParticipant, RedisWork, Vote};

const KEY: &str = "tenure:share:stock:l";

#[tokio::test]
async fn finished_shares_go_in_batches_and_hide_no_staged_one() {
    let branch = |id: u32, fence| Branch {
        id: format!("{id:032x}").parse().unwrap(),
        lock: "l".into(),
        fence: Fence::new(fence),
    };
    let work = Vec::from(RedisWork::new());
    for permission in ["+hscan", "-hscan"] {
        let server = testkit::Redis::start_durable();
        server.command(&["ACL", "SETUSER", "default", permission]);
        let fields = || server.command(&["HLEN", KEY]).trim()[1..].parse::<u32>().unwrap();
        let stock = RedisParticipant::connect("stock", &testkit::patient(&server.url())).await.unwrap();
        let staged = branch(0, 1);
        assert_eq!(stock.prepare(&staged, &work).await.unwrap(), Vote::Prepared);
        let fill = "for n = 1001, 11000 do redis.call('HSET', KEYS[1], string.format('%032x', n), 'c11 ') end";
        server.command(&["EVAL", fill, "1", KEY]);

        assert_eq!(stock.prepare(&branch(1, 2), &work).await.unwrap(), Vote::InDoubt { id: staged.id });
        for lock in [None, Some("l")] {
            server.command(&["CONFIG", "RESETSTAT"]);
            assert_eq!(stock.list(lock).await.unwrap().len(), 1);
            let stats = server.command(&["INFO", "commandstats"]);
            assert!((1..=3).any(|trips| stats.contains(&format!("evalsha:calls={trips},"))), "{stats}");
        }
        stock.rollback(&staged).await.unwrap();
        stock.forget(&staged).await.unwrap();

        for id in 1..=30 {
            assert_eq!(stock.prepare(&branch(id, 2), &work).await.unwrap(), Vote::Prepared);
            if id == 1 && permission == "+hscan" {
                assert!(fields() > 9_000, "one script has deleted too much");
            }
        }
        assert_eq!(fields(), 30 + 3, "only the new shares, `fence`, `clean` and `open` are left");
        assert_eq!(stock.prepare(&staged, &work).await.unwrap(), Vote::Stale { newest: Fence::new(2) });
    }
}
