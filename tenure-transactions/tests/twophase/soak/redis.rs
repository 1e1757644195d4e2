//! Transfers as fenced commits: the accounts and their locks are on one Redis.

use std::collections::BTreeMap;

use tenure::{Client, Lock, Txid};

use super::{Logged, Teller, client, insist, ms};
use crate::arena::{Bank, PATIENCE, Transfer};

pub async fn work(bank: &Bank, teller: &mut Teller) {
    // Balances and outcomes are read through another connection. So the answer may arrive before the request that it is
    // about.
    let (disturbed, direct) = (teller.client().await, client(&bank.redis, ms(1_200)).await);
    let mut data = connection(bank).await;
    loop {
        let transfers = teller.next();
        if transfers.is_empty() {
            return;
        }
        for transfer in transfers {
            transact(bank, teller, &disturbed, &direct, &mut data, &transfer).await;
        }
    }
}

pub async fn connection(bank: &Bank) -> redis::aio::MultiplexedConnection {
    let config =
        redis::AsyncConnectionConfig::new().set_connection_timeout(Some(PATIENCE)).set_response_timeout(Some(PATIENCE));
    redis::Client::open(&*bank.redis).unwrap().get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

pub fn lock(client: &Client, bank: &Bank, n: u32) -> Lock {
    client.lock(format!("{}/{n}", bank.name)).build().unwrap()
}

async fn transact(
    bank: &Bank,
    teller: &mut Teller,
    client: &Client,
    direct: &Client,
    data: &mut redis::aio::MultiplexedConnection,
    transfer: &Transfer,
) {
    let Transfer { entry, from, to, cents } = transfer;
    let both = [lock(client, bank, *from), lock(client, bank, *to)];
    let keys = [from, to].map(|n| bank.key(*n));
    let (guards, [giver, taker]) = insist(async || {
        let guards = client.lock_all(&both).await?;
        let mut ask = redis::cmd("MGET");
        let read: [i64; 2] = guards.protect(ask.arg(&keys).query_async(data)).await?.unwrap();
        Ok((guards, read))
    })
    .await;
    if giver < *cents {
        return;
    }
    teller.size.pause();
    let mut tx = guards.begin_transaction().unwrap();
    // The balances are the same as long as the lock is held, so both ways are correct.
    match cents % 2 {
        0 => tx.set(&*keys[0], (giver - cents).to_string()).set(&*keys[1], (taker + cents).to_string()),
        _ => tx.expect(&*keys[0], giver.to_string()).incr(&*keys[0], -cents).incr(&*keys[1], *cents),
    };
    tx.sadd(bank.ledger(), &**entry);
    let txid = tx.id().clone();
    teller.plan(transfer, &txid.to_string());
    teller.disturb();
    let is_committed = match tx.commit().await {
        Err(error) if error.is_ambiguous() => {
            teller.note(transfer, "unknown");
            insist(async || direct.resolve(&txid).await).await
        }
        committed => committed.is_ok(),
    };
    teller.note(transfer, if is_committed { "committed" } else { "rolled-back" });
}

/// Resolves the transfers without a logged outcome.
pub async fn finish(bank: &Bank, logged: &mut BTreeMap<String, Logged>) {
    let client = client(&bank.redis, ms(1_200)).await;
    for one in logged.values_mut().filter(|one| one.end.is_none()) {
        let txid: Txid = one.id.parse().unwrap();
        let is_committed = insist(async || client.resolve(&txid).await).await;
        one.end = Some(if is_committed { "committed" } else { "rolled-back" }.to_owned());
    }
}
