//! Lock operations, each of which is a vote among the nodes.
//!
//! | | |
//! | --- | --- |
//! | `acquire.rs`, `round.rs` | acquiring a lock, and one round of voting |
//! | `renew.rs`, `release.rs`, `read.rs` | renewing, releasing and reading |
//! | `lease.rs` | checking whether a lease is still valid |
//! | `drawn.rs` | fencing tokens for readers and permits that keep getting outbid |
//! | `ask.rs`, `votes.rs` | sending a request's operations to the nodes, and counting their replies |
//! | `gather.rs` | sending the same query to every node |
//! | `copy.rs` | copying a hold, in the background, to the nodes that don't have it |
//! | `background.rs` | releasing on nodes that a request has stopped waiting for, including when the client closes |
//! | `requests.rs` | each request's state on each node |
//! | `race.rs` | whether a release that may have overtaken an acquisition must be sent again |

mod acquire;
mod ask;
pub(super) mod background;
mod copy;
mod drawn;
mod gather;
mod lease;
mod race;
pub(super) mod read;
mod release;
mod renew;
pub(super) mod requests;
mod round;
mod votes;
