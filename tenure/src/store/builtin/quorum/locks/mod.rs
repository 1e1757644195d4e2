//! The operations on locks, each as a vote of the nodes.
//!
//! | | |
//! | --- | --- |
//! | `acquire.rs`, `round.rs` | acquiring, and one round of its votes |
//! | `renew.rs`, `release.rs`, `read.rs` | renewing, releasing and reading |
//! | `lease.rs` | whether a lease still lasts |
//! | `drawn.rs` | fences for readers and permits that others keep outbidding |
//! | `ask.rs`, `votes.rs` | sending a request's operations to the nodes, and counting their answers |
//! | `gather.rs` | asking all nodes the same question |
//! | `copy.rs` | copying a hold to the nodes that lack it, in the background |
//! | `background.rs` | releasing at nodes that a request no longer waits for, also when the client closes |
//! | `requests.rs` | the state of each request at each node |

mod acquire;
mod ask;
pub(super) mod background;
mod copy;
mod drawn;
mod gather;
mod lease;
pub(super) mod read;
mod release;
mod renew;
pub(super) mod requests;
mod round;
mod votes;
