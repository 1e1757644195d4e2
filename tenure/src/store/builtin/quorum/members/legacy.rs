//! Reads the members as the first release stored them: each with its weight beside its name.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::record::Entry;

pub(super) struct Parts {
    pub(super) epoch: u64,
    pub(super) groups: Vec<Vec<String>>,
    pub(super) weights: BTreeMap<String, u32>,
}

#[derive(Deserialize)]
struct Stored {
    epoch: u64,
    groups: Vec<Vec<Member>>,
}

#[derive(Deserialize)]
struct Member {
    name: String,
    weight: u32,
}

/// The membership in an entry, if the first release wrote it.
pub(super) fn read(entry: &Entry) -> Option<Parts> {
    let Stored { epoch, groups } = serde_json::from_slice(&entry.meta).ok()?;
    // A node refuses an outdated epoch by storing the entry under a later fence. Such an entry does not count.
    if epoch != entry.fence {
        return None;
    }

    let mut weights = BTreeMap::new();
    weights.extend(groups.iter().flatten().map(|member| (member.name.clone(), member.weight)));
    let names_of = |group: Vec<Member>| group.into_iter().map(|member| member.name).collect();
    Some(Parts { epoch, groups: groups.into_iter().map(names_of).collect(), weights })
}
