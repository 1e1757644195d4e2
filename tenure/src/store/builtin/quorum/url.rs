//! The URL of a quorum or a ring.
//!
//! ```text
//!   redlock://[user[:password]@]host[:port],host[:port],…[/database][?option=value&…]     and redlocks:// over TLS
//!   redlock:?node=URL&node=URL&option=value                                               nodes of any kind
//!   ring://…  rings://…  ring:?node=URL&…                                                 the same for a ring
//! ```
//!
//! The name of a node is its host and port, or its URL without user, password and options. A node that becomes a member later
//! is opened in the same way by its name: with the user, password and options of the others. In the second form that is only tried
//! if the node refuses its name alone, and all nodes of its kind have the same login and options.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::node::{Node, named, with_reasons};
use super::{Inner, Quorum, QuorumBuilder};
use crate::base::duration;
use crate::base::error::{ErrorKind, Result, invalid};
use crate::store::builtin::redis::find_replica;
use crate::store::builtin::{open, parse_url};
use crate::store::shared::Store;
use crate::store::shared::scheme::{Replicas, Target};
use crate::store::shared::url::{Address, Options, Url};

/// The URL of the node with a name.
type UrlOf = Arc<dyn Fn(&str) -> String + Send + Sync>;

impl Quorum {
    /// The quorum or ring at `url`. It returns as soon as a majority of the nodes has answered, or one node of a ring. The others
    /// may come later.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) for an invalid URL, else the errors of the nodes' own stores.
    ///
    /// # Cancel safety
    ///
    /// Nothing is left behind when the future is dropped.
    pub async fn connect(url: &str) -> Result<Self> {
        let quorum = parse(url)?.0.build()?;
        quorum.0.reach().await?;
        Ok(quorum)
    }
}

impl Inner {
    /// Opens all nodes, and returns once enough of them were reached.
    async fn reach(&self) -> Result<()> {
        let nodes = self.view().nodes();
        let least = if self.is_ring { 1 } else { nodes.len() / 2 + 1 };
        let open =
            |node: Arc<Node>| async move { node.open().await.map(drop).map_err(|error| (node.name.clone(), error)) };
        let mut pending: FuturesUnordered<_> = nodes.iter().map(|node| open(self.node(*node))).collect();
        let (mut reached, mut errors, mut denied) = (0, Vec::new(), None);
        while reached < least
            && let Some(answer) = pending.next().await
        {
            match answer {
                Ok(()) => reached += 1,
                // The URL is wrong.
                Err((_, error)) if !error.is_transient() && error.kind() != ErrorKind::Denied => return Err(error),
                Err((name, error)) => {
                    errors.push(named(&name, error.clone()));
                    denied = denied.or(Some(error).filter(|error| !error.is_transient()));
                }
            }
            if nodes.len() - errors.len() < least {
                return Err(denied.unwrap_or_else(|| with_reasons("too few nodes answer", &errors)));
            }
        }
        self.executor.spawn(async move { while pending.next().await.is_some() {} });
        Ok(())
    }
}

/// The nodes and options in a URL, and what opens a node.
fn parse(text: &str) -> Result<(QuorumBuilder, UrlOf)> {
    let mut url = parse_url(text)?;
    let urls = url.options.take_all("node");
    let listed = urls.clone();
    // A later option overrides an earlier one, so that it can be appended.
    url.options.keep_last();
    let family = url.scheme.family.name();
    let mut builder = with_options(QuorumBuilder::new(family == "ring"), &mut url.options)?;
    let numbers = |text: &str| text.split(',').map(|weight| weight.parse().ok()).collect::<Option<Vec<u32>>>();
    let weights = url.options.read("weights", "a number for each node, such as 1,1,2", numbers)?;
    let all_use_replicas = reads_replica(&mut url.options)?;
    let (names, url_of) = match (family, url.hosts) {
        ("redlock" | "ring", Some(hosts)) if urls.is_empty() => of_hosts(&url, hosts)?,
        ("redlock" | "ring", None) if url.path.is_empty() => url.options.finish().and_then(|()| of_urls(urls))?,
        _ => {
            return Err(invalid(
                "the URL of the quorum cannot be read. Its form is \
                 redlock://user:password@host:port,host:port,host:port/database?option=value, or \
                 redlock:?node=URL&node=URL&option=value with percent-encoded URLs",
            ));
        }
    };
    if weights.as_ref().is_some_and(|weights| weights.len() != names.len()) {
        return Err(invalid(format!(
            "invalid option weights: expected a number for each of the {} nodes",
            names.len()
        )));
    }
    builder.weights = names.iter().cloned().zip(weights.unwrap_or_default()).collect();
    let nodes = names.iter().map(|name| NodeUrl::parse(&url_of(name))).collect::<Result<Vec<_>>>()?;
    builder.nodes = names.into_iter().map(|name| (name, None)).collect();

    let written = url_of.clone();
    let node = move |name: &str| NodeUrl::parse(&written(name));
    if all_use_replicas || nodes.iter().any(|node| node.uses_replica) {
        let node = node.clone();
        builder.find_replica = Some(Arc::new(move |name| {
            let node = node(&name).ok().filter(|node| all_use_replicas || node.uses_replica);
            Box::pin(async move { node?.open_replica().await })
        }));
    }
    let (placed, opened) = (node.clone(), node.clone());
    // Hosts share their options, so clients with other ones have no node in common.
    if url.hosts.is_none() {
        builder.place_of = Some(Arc::new(move |name| placed(name).map(|node| node.place).unwrap_or_default()));
    }
    builder.opener = Some(Arc::new(move |name| {
        let (node, like_others) = (opened(&name), like_others(&listed, &name));
        Box::pin(async move {
            match (open(&node?.master).await, like_others) {
                (Err(error), Some(url)) if !error.is_transient() => open(&url).await,
                (store, _) => store,
            }
        })
    }));
    Ok((builder, Arc::new(move |name| node(name).map_or_else(|_| url_of(name), |node| node.master))))
}

fn with_options(mut builder: QuorumBuilder, options: &mut Options<'_>) -> Result<QuorumBuilder> {
    type Set = fn(QuorumBuilder, Duration) -> QuorumBuilder;
    let times: [(&str, Set); 6] = [
        // The names in the first release, which also allowed a retention of zero.
        ("view_lease", QuorumBuilder::members_ttl),
        ("token_memory", |builder, time| builder.retention(time.max(Duration::from_millis(1)))),
        ("node_timeout", QuorumBuilder::node_timeout),
        ("longest_ttl", QuorumBuilder::longest_ttl),
        ("members_ttl", QuorumBuilder::members_ttl),
        ("retention", QuorumBuilder::retention),
    ];
    for (name, set) in times {
        if let Some(time) = options.read(name, "a time such as 500ms, 2s or 1m", |text| duration::parse(text).ok())? {
            builder = set(builder, time);
        }
    }
    Ok(match options.read("votes", "a number of nodes", |votes| votes.parse().ok())? {
        Some(votes) => builder.votes(votes),
        None => builder,
    })
}

fn reads_replica(options: &mut Options<'_>) -> Result<bool> {
    Ok(options.choice("read", &[("master", false), ("replica", true)])?.unwrap_or(false))
}

/// Redis servers that share the rest of the URL.
fn of_hosts(url: &Url<'_>, hosts: &str) -> Result<(Vec<String>, UrlOf)> {
    let hosts: Vec<&str> = hosts.split(',').filter(|host| !host.is_empty()).collect();
    // It may be a piece of a password, and must not become a name.
    if let Some(wrong) = hosts.iter().position(|host| Address::parse(host, 6379).is_none()) {
        let (n, scheme) = (wrong + 1, url.scheme.name);
        return Err(invalid(format!("host {n} of the {scheme} URL is invalid: expected host:port,host:port")));
    }
    let scheme = if url.scheme.is_tls { "rediss" } else { "redis" };
    let (before, after) = (format!("{scheme}://{}", login(url)), after_hosts(url, ""));
    Ok((hosts.into_iter().map(with_port).collect(), Arc::new(move |name| format!("{before}{name}{after}"))))
}

fn of_urls(urls: Vec<String>) -> Result<(Vec<String>, UrlOf)> {
    let names = urls.iter().map(|url| name_of(url)).collect::<Result<Vec<_>>>()?;
    let urls: BTreeMap<String, String> = names.iter().cloned().zip(urls).collect();
    Ok((names, Arc::new(move |name| urls.get(name).map_or(name, String::as_str).to_owned())))
}

/// The URL of a new member with the login and the options that all listed nodes of its scheme share, if they do. So no server learns
/// the password of another one. The options must not say where the locks are: other clients may open the member by its name alone.
fn like_others(listed: &[String], name: &str) -> Option<String> {
    let new = parse_url(name).ok()?;
    if name_of(name).ok()? != name || listed.iter().any(|url| name_of(url).is_ok_and(|other| other == name)) {
        return None;
    }
    let others = listed.iter().filter_map(|url| parse_url(url).ok()).filter(|url| url.scheme.name == new.scheme.name);
    let mut urls = others.map(|url| with_hosts(&Url { path: new.path, ..url }, new.hosts, ""));
    let text = urls.next().filter(|first| first != name && urls.all(|other| other == *first))?;
    let (node, mut url) = (NodeUrl::parse(&text).ok()?, parse_url(&text).ok()?);
    let has_address =
        ["host", "hostaddr", "port", "options"].into_iter().any(|name| !url.options.take_all(name).is_empty());
    (node.place.is_empty() && !has_address).then_some(node.master)
}

/// The URL of one node.
struct NodeUrl {
    /// It never has `read=replica`: members and fences must not come from a replica.
    master: String,
    uses_replica: bool,
    /// See [`PlaceOf`](super::members::options::PlaceOf).
    place: String,
}

impl NodeUrl {
    fn parse(text: &str) -> Result<Self> {
        let mut url = parse_url(text)?;
        let uses_replica = reads_replica(&mut url.options)?;
        let master = if text.contains("read=") { with_hosts(&url, url.hosts, "") } else { text.to_owned() };
        if url.options.take_all("names").iter().any(|names| names.eq_ignore_ascii_case("plain")) {
            return Err(invalid(
                "a quorum or ring cannot have names=plain: it remembers the last fence of a free lock in the lock's key, which \
                 others would take for a lock that is held",
            ));
        }
        let mut place = Vec::new();
        for (name, default) in
            [("prefix", "tenure"), ("db", "0"), ("dbname", ""), ("schema", "public"), ("currentSchema", "public")]
        {
            let value = url.options.take_all(name).pop().filter(|value| value != default);
            place.extend(value.map(|value| format!("{name}={value}")));
        }
        Ok(Self { master, uses_replica, place: place.join("&") })
    }

    /// Opens a store that reads from a replica of the node.
    async fn open_replica(self) -> Option<Arc<dyn Store>> {
        let url = parse_url(&self.master).ok()?;
        let replica = match url.scheme.family.replicas {
            Replicas::ByOption => with_hosts(&url, url.hosts, "read=replica"),
            Replicas::ByInfo => {
                let address = find_replica(&self.master).await?;
                with_hosts(&url, Some(&address.to_string()), "")
            }
            Replicas::None => return None,
        };
        open(&replica).await.ok()
    }
}

/// The URL with its secrets, with those hosts, and with one more option.
fn with_hosts(url: &Url<'_>, hosts: Option<&str>, option: &str) -> String {
    let hosts = hosts.map(|hosts| format!("//{}{hosts}", login(url))).unwrap_or_default();
    format!("{}:{hosts}{}", url.scheme.name, after_hosts(url, option))
}

fn login(url: &Url<'_>) -> String {
    url.login.map(|login| format!("{login}@")).unwrap_or_default()
}

fn after_hosts(url: &Url<'_>, option: &str) -> String {
    let (query, end) = (format!("{}&{option}", url.options.rest()), if url.is_insecure { "#insecure" } else { "" });
    match query.trim_matches('&') {
        "" => format!("{}{end}", url.path),
        query => format!("{}?{query}{end}", url.path),
    }
}

/// The names and URLs of a quorum's or a ring's nodes, and the longest ttl that it grants. The URLs have passwords in them.
pub(super) fn quorum_nodes(url: &str) -> Result<(Vec<(String, String)>, Duration)> {
    let (builder, url_of) = parse(url)?;
    let quorum = builder.build()?.0;
    let names = quorum.view().membership.groups.concat();
    Ok((names.into_iter().map(|name| (name.clone(), url_of(&name))).collect(), quorum.longest_ttl))
}

fn with_port(host: &str) -> String {
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    if has_port { host.to_owned() } else { format!("{host}:6379") }
}

/// A URL without its user, password and options. The nodes store this name, so its spelling must never change.
fn name_of(text: &str) -> Result<String> {
    let (url, scheme) = (parse_url(text)?, text.split(':').next().unwrap_or_default());
    let is_file = url.scheme.family.dialect.target == Target::File;
    // The name would have a part of the password in it.
    let is_cut = url.login.is_none() && url.options.rest().contains('@');
    if is_cut || (url.hosts.is_none() && !is_file && !url.path.is_empty()) {
        return Err(invalid(
            "a `node` lacks its // or has an @ after a ?. In a password, write ? as %3F, and in an option, write @ as %40",
        ));
    }
    let place = url.hosts.map_or_else(|| url.path.to_owned(), |hosts| format!("//{hosts}{}", url.path));
    Ok(match place.strip_prefix("//").and_then(|place| place.rsplit_once('@')) {
        Some((_, rest)) => format!("{scheme}://{rest}"),
        None => format!("{scheme}:{place}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_become_nodes_and_secrets_stay_out_of_their_names() {
        let nodes = |url: &str| quorum_nodes(url).unwrap().0;
        let pair = |name: &str, url: &str| (name.to_owned(), url.to_owned());
        assert_eq!(
            nodes("redlock://al:s%40cret@a,b:7000,[::1]:7001/2?node_timeout=3s&prefix=shop"),
            [
                pair("a:6379", "redis://al:s%40cret@a:6379/2?prefix=shop"),
                pair("b:7000", "redis://al:s%40cret@b:7000/2?prefix=shop"),
                pair("[::1]:7001", "redis://al:s%40cret@[::1]:7001/2?prefix=shop"),
            ]
        );
        assert_eq!(
            nodes("ring:?node=redis%3A%2F%2Fal%3As%2540cret%40a%3A1%2F0%3Fprefix%3Dx&node=memory%3A"),
            [pair("redis://a:1/0", "redis://al:s%40cret@a:1/0?prefix=x"), pair("memory:", "memory:")]
        );
    }

    #[test]
    fn a_new_member_gets_only_a_login_that_all_others_of_its_kind_share() {
        for (listed, expected) in [
            (["redis://al:s@a/1?protocol=2", "redis://al:s@b?protocol=2"], Some("redis://al:s@c/2?protocol=2")),
            (["redis://al:s@a", "rediss://bo:t@b"], Some("redis://al:s@c/2")),
            (["redis://al:s@a", "redis://al:t@b"], None),
            (["rediss://al:s@a", "rediss://al:s@b"], None),
            (["redis://al:s@a?prefix=x", "redis://al:s@b?prefix=x"], None),
            (["redis://al:s@a", "redis://al:s@c/2"], None),
        ] {
            assert_eq!(like_others(&listed.map(str::to_owned), "redis://c/2").as_deref(), expected, "{listed:?}");
        }
    }

    #[test]
    fn a_password_with_a_question_mark_has_to_be_encoded() {
        // Digits before the question mark look like a port.
        for (start, advice) in [("s3cr", "password percent-encoded"), ("4711", "%3F")] {
            let url = format!("ring:?node=redis%3A%2F%2Fal%3A{start}%3Fe%3Dt%40a%2F0");
            let error = quorum_nodes(&url).unwrap_err().to_string();
            assert!(error.contains(advice) && !error.contains(start), "{error}");
        }
    }

    #[test]
    fn an_invalid_url_is_refused_without_its_secrets() {
        for url in
            ["redlock:", "redlock://", "redlock://?node_timeout=2s", "redlock://a?node=memory%3A", "redlock:s3cret@a,b"]
        {
            let error = quorum_nodes(url).unwrap_err().to_string();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
