//! The methods that stage a transaction's writes in memory.
//!
//! None of them fails. The commit reports an invalid step: a score that is not a number, too many steps, commands for
//! two types on one key.

use std::time::Duration;

use bytes::Bytes;

use super::Transaction;
use crate::store::{CommitStep, collection};

/// The most words that may follow a key in one command.
const WORDS: usize = 250;

/// # Writes
///
/// Keys and values are text or bytes. The writes are carried out in the order in which you stage them.
impl Transaction {
    /// Sets the key to the value, whatever was there, without an expiry.
    pub fn set(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Self {
        self.write("SET", key, [value.into()])
    }

    /// Sets the key to the value, with an expiry of 1 ms to 100 years.
    pub fn set_for(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>, ttl: Duration) -> &mut Self {
        self.write("SET", key, [value.into(), b"PX".to_vec(), millis(ttl)])
    }

    /// Deletes the key, if it exists.
    pub fn del(&mut self, key: impl Into<Vec<u8>>) -> &mut Self {
        self.write("DEL", key, [])
    }

    /// Adds to the whole number under the key. A missing key counts as 0; a negative number subtracts.
    ///
    /// Nothing is committed if the value is not a whole number, or the sum does not fit into 64 bits.
    pub fn incr(&mut self, key: impl Into<Vec<u8>>, by: i64) -> &mut Self {
        self.write("INCRBY", key, [by.to_string().into()])
    }

    /// Sets a field of a hash.
    pub fn hset(&mut self, key: impl Into<Vec<u8>>, field: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Self {
        self.write("HSET", key, [field.into(), value.into()])
    }

    /// Deletes a field of a hash, if it exists.
    pub fn hdel(&mut self, key: impl Into<Vec<u8>>, field: impl Into<Vec<u8>>) -> &mut Self {
        self.write("HDEL", key, [field.into()])
    }

    /// Inserts an item at the start of a list.
    pub fn lpush(&mut self, key: impl Into<Vec<u8>>, item: impl Into<Vec<u8>>) -> &mut Self {
        self.write("LPUSH", key, [item.into()])
    }

    /// Appends an item to a list.
    pub fn rpush(&mut self, key: impl Into<Vec<u8>>, item: impl Into<Vec<u8>>) -> &mut Self {
        self.write("RPUSH", key, [item.into()])
    }

    /// Adds a member to a set.
    pub fn sadd(&mut self, key: impl Into<Vec<u8>>, member: impl Into<Vec<u8>>) -> &mut Self {
        self.write("SADD", key, [member.into()])
    }

    /// Removes a member from a set, if it is there.
    pub fn srem(&mut self, key: impl Into<Vec<u8>>, member: impl Into<Vec<u8>>) -> &mut Self {
        self.write("SREM", key, [member.into()])
    }

    /// Adds a member to a sorted set, or changes its score.
    pub fn zadd(&mut self, key: impl Into<Vec<u8>>, score: f64, member: impl Into<Vec<u8>>) -> &mut Self {
        self.write("ZADD", key, [score.to_string().into(), member.into()])
    }

    /// Sets an expiry of 1 ms to 100 years on the key, if it exists.
    pub fn expire(&mut self, key: impl Into<Vec<u8>>, ttl: Duration) -> &mut Self {
        self.write("PEXPIRE", key, [millis(ttl)])
    }

    /// Commits only if the key has this string before the transaction writes anything.
    pub fn expect(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Self {
        let (key, value) = (Bytes::from(key.into()), Some(value.into().into()));
        self.steps.push(CommitStep::Expect { key, value });
        self
    }

    /// Commits only if the key does not exist before the transaction writes anything.
    pub fn expect_absent(&mut self, key: impl Into<Vec<u8>>) -> &mut Self {
        self.steps.push(CommitStep::Expect { key: Bytes::from(key.into()), value: None });
        self
    }

    fn write<const N: usize>(
        &mut self,
        command: &'static str,
        key: impl Into<Vec<u8>>,
        words: [Vec<u8>; N],
    ) -> &mut Self {
        let (key, words) = (Bytes::from(key.into()), words.map(Bytes::from));
        // Consecutive items of one collection become one command.
        if let Some(CommitStep::Write { command: last, key: of, args }) = self.steps.last_mut()
            && collection(command).is_some()
            && *last == command
            && *of == key
            && args.len() + N <= WORDS
        {
            args.extend(words);
            return self;
        }
        self.steps.push(CommitStep::Write { command, key, args: words.into() });
        self
    }
}

/// In milliseconds, as Redis expects it, rounded up.
fn millis(ttl: Duration) -> Vec<u8> {
    let millis = ttl.as_millis() + u128::from(!ttl.subsec_nanos().is_multiple_of(1_000_000));
    millis.to_string().into()
}
