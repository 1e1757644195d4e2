//! `tenure quorum`: shows and changes the members of a quorum or a ring.

use clap::Subcommand;
use serde::Serialize;
use tenure::store::{ChangeStep, Members, NodeStatus, Quorum};

use crate::shared::exit::{Failure, Result};
use crate::shared::help::help;
use crate::shared::output::{Output, table};
use crate::shared::store::{Choice, op_timeout};

/// Show or change the members of a quorum or a ring
#[derive(Clone, Debug, Subcommand)]
#[command(after_help = help!("help.txt"))]
pub(crate) enum Action {
    /// Show the members, whether they are up, and whether they vote
    Status,
    /// Let a new quorum grant locks at once; only before anybody has used it
    Init,
    /// Add a member, while locks are held
    Add {
        /// The node: host and port, or a URL if the store's URL lists URLs
        node: String,
    },
    /// Remove a member
    Remove {
        /// The node, as `status` shows it
        node: String,
    },
    /// Replace a member by another node
    Replace {
        /// The member to remove
        old: String,
        /// The node to add
        new: String,
    },
    /// Finish a change that was interrupted
    Finish,
    /// Undo a change that was interrupted
    Undo,
    /// Make the longest_ttl, members_ttl and retention of this URL those of all clients; locks stop meanwhile
    SetOptions,
}

pub(crate) async fn quorum(store: &Choice, action: &Action, out: Output) -> Result<u8> {
    if !store.is_group() {
        return Err(Failure::usage("only a redlock: or ring: store has members: give its URL with --store"));
    }
    let quorum = op_timeout::connect(|| Quorum::connect(store.url())).await?;
    let report = |step: ChangeStep| out.report(&step, &text(&step));
    if let Action::Init = action {
        quorum.init().await?;
    } else if let Action::SetOptions = action {
        quorum.set_options(report).await?;
    } else if !matches!(action, Action::Status)
        && let Some(members) = changed(quorum.members().await?, &named(action, store.url())?)?
    {
        let members: Vec<&str> = members.iter().map(String::as_str).collect();
        quorum.change_members(&members, report).await?;
    }
    print_status(&quorum, out).await?;
    Ok(0)
}

/// The action, with the port of Redis for hosts without one, as in the store's URL.
fn named(action: &Action, url: &str) -> Result<Action> {
    let (mut action, lists_hosts) =
        (action.clone(), url.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('?')));
    let nodes = match &mut action {
        Action::Add { node } | Action::Remove { node } => vec![node],
        Action::Replace { old, new } => vec![old, new],
        _ => Vec::new(),
    };
    for node in nodes {
        if node.contains('@') || node.to_ascii_lowercase().contains("password=") {
            return Err(Failure::usage(
                "everybody can see the names of the members, so they cannot contain a login: use a store URL of the form \
                 redlock://user:password@host,host, whose login is for all nodes",
            ));
        }
        if lists_hosts && node.rsplit(':').next().is_none_or(|port| port.parse::<u16>().is_err()) {
            *node += ":6379";
        }
    }
    Ok(action)
}

/// The members after `action`, if it changes them.
fn changed(Members { mut members, becoming, .. }: Members, action: &Action) -> Result<Option<Vec<String>>> {
    let (old, new) = match action {
        Action::Add { node } => (None, Some(node)),
        Action::Remove { node } => (Some(node), None),
        Action::Replace { old, new } => (Some(old), Some(new)),
        Action::Finish => return Ok(becoming),
        Action::Undo => return Ok(becoming.map(|_| members)),
        Action::Status | Action::Init | Action::SetOptions => return Ok(None),
    };
    if let Some(new) = new.filter(|new| members.contains(new)) {
        return Err(Failure::usage(format!("{new} is already a member")));
    }
    let Some(old) = old else { return Ok(Some(members.into_iter().chain(new.cloned()).collect())) };
    let Some(place) = members.iter().position(|member| member == old) else {
        return Err(Failure::usage(format!("{old} is not a member: the members are {}", members.join(", "))));
    };
    members.splice(place..=place, new.cloned());
    Ok(Some(members))
}

async fn print_status(quorum: &Quorum, out: Output) -> Result<()> {
    #[derive(Serialize)]
    struct Status {
        #[serde(flatten)]
        members: Members,
        nodes: Vec<NodeStatus>,
    }
    // The members first: they may be others than the URL names.
    let (members, nodes) = (quorum.members().await?, quorum.status().await);
    let row = |node: &NodeStatus| {
        let state = match (&node.error, node.votes) {
            (Some(error), _) => format!("down: {error}"),
            (None, true) => "up".to_owned(),
            (None, false) => "up, but has no vote yet".to_owned(),
        };
        vec![node.name.clone(), state]
    };
    let text = table(&["MEMBER", "STATE"], &nodes.iter().map(row).collect::<Vec<_>>());
    if nodes.iter().any(|node| node.error.is_none() && !node.votes) {
        out.say(
            "a node that is new or lost its data has no vote for a while (60s by default), because it may have forgotten a \
             lock. If nobody has used the quorum yet, `tenure quorum init` ends that",
        );
    }
    if let Some(becoming) = &members.becoming {
        let (old, new) = (members.members.join(", "), becoming.join(", "));
        out.say(&format!(
            "a change from {old} to {new} is in progress or was interrupted. `tenure quorum finish` or `undo` ends it"
        ));
    }
    out.print(&Status { members, nodes }, &text)
}

fn text(step: &ChangeStep) -> String {
    match step {
        ChangeStep::Joint { wait_ms } => {
            format!("old and new members must agree for {} s; locks work meanwhile", wait_ms.div_ceil(1000))
        }
        ChangeStep::Paused { wait_ms } => format!("no lock is granted or renewed for {} s", wait_ms.div_ceil(1000)),
        _ => "the new members are in force".to_owned(),
    }
}
