//! Reads the URL of any store, in the dialect of that store.
//!
//! ```text
//!   scheme://[user[:password]@]host[:port],host,…[/path][?option=value&…]        scheme:path[?option=value&…]
//! ```
//!
//! A password that was not percent-encoded may end up in any part. So errors never quote the URL, and name a host by its number.

#![cfg_attr(
    not(all(feature = "redis", feature = "postgres", feature = "etcd", feature = "sqlite", feature = "internals")),
    allow(dead_code, reason = "each store uses a part")
)]

use std::fmt;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use super::scheme::{LoginEnd, Scheme, Target};
use crate::base::duration;
use crate::base::error::{Error, Result, invalid};

/// The longest URL, in bytes.
const MAX: usize = 64 * 1024;
/// Options whose value is a URL, which may have secrets of its own.
pub(crate) const NESTED: [&str; 2] = ["node", "listen_url"];

/// The parts of a URL, as they were written.
pub(crate) struct Url<'a> {
    pub(crate) scheme: Scheme,
    /// `user[:password]`, without the `@`.
    pub(crate) login: Option<&'a str>,
    /// `None` if the URL has no `//`.
    pub(crate) hosts: Option<&'a str>,
    /// With its first slash.
    pub(crate) path: &'a str,
    pub(crate) options: Options<'a>,
    /// The URL ends with `#insecure`.
    pub(crate) is_insecure: bool,
}

impl<'a> Url<'a> {
    /// Takes a URL apart. `scheme_of` looks up its scheme.
    pub(crate) fn parse(text: &'a str, scheme_of: fn(&str) -> Result<Scheme>) -> Result<Self> {
        if text.len() > MAX {
            return Err(invalid(format!("the store's URL has {} bytes: give it at most {MAX}", text.len())));
        }
        let scheme = scheme_of(text)?;
        let dialect = scheme.family.dialect;
        // Nobody sees these, and they would lead to another file or prefix, and so to other locks.
        if text.contains(['\r', '\n']) || (dialect.refuses_space_at_end && text.ends_with([' ', '\t'])) {
            return Err(invalid(
                "the store's URL contains a line break or ends with a space, as from a file with Windows line ends. Remove that, \
                 or percent-encode it if it is meant",
            ));
        }
        let rest = text.split_once(':').map_or("", |(_, rest)| rest);
        let Some(rest) = rest.strip_prefix("//").filter(|_| dialect.target != Target::File) else {
            let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
            let options = Options::parse(scheme, query)?;
            return Ok(Self { scheme, login: None, hosts: None, path, options, is_insecure: false });
        };
        let insecure = rest.strip_suffix("#insecure").filter(|_| dialect.reserves_hash || scheme.is_tls);
        let (login, place) = split_login(dialect.login_end, insecure.unwrap_or(rest));
        let (place, query) = place.split_once('?').unwrap_or((place, ""));
        let (hosts, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        let mut ports = hosts.split(',').filter(|host| !host.ends_with(']')).filter_map(|host| host.rsplit_once(':'));
        // The `@` that should end the login is elsewhere.
        let is_cut = hosts.contains('@')
            || (path.contains('@') && !hosts.is_empty() && (!dialect.allows_at_in_path || login.is_none()))
            || (!hosts.is_empty() && path.split_once('@').is_some_and(|(_, rest)| rest.contains([':', '/'])))
            || (query.contains('@') && ports.any(|(_, port)| !port.bytes().all(|byte| byte.is_ascii_digit())))
            || login.is_some_and(|login| login.contains('?') && login.contains("password="));
        if is_cut || (dialect.reserves_hash && insecure.unwrap_or(rest).contains('#')) {
            return Err(unclear(scheme));
        }
        let options = Options::parse(scheme, query)?;
        Ok(Self { scheme, login, hosts: Some(hosts), path, options, is_insecure: insecure.is_some() })
    }

    /// The decoded user, unless it is empty.
    pub(crate) fn user(&self) -> Result<Option<String>> {
        self.written_user().map(|user| decode(user, "user")).transpose()
    }

    pub(crate) fn written_user(&self) -> Option<&'a str> {
        self.login?.split(':').next().filter(|user| !user.is_empty())
    }

    /// The decoded password before the `@`.
    pub(crate) fn password(&self) -> Result<Option<String>> {
        self.login.and_then(|login| login.split_once(':')).map(|(_, password)| decode(password, "password")).transpose()
    }

    /// The hosts, of which there is at least one.
    pub(crate) fn addresses(&self, default_port: u16) -> Result<Vec<Address>> {
        let name = self.scheme.name;
        let hosts =
            self.hosts.ok_or_else(|| invalid(format!("the {name} URL has no '://': expected {name}://host")))?;
        let wrong = |n: usize| invalid(format!("host {n} of the {name} URL is invalid: expected host:port,host:port"));
        (1..)
            .zip(hosts.split(','))
            .map(|(n, host)| Address::parse(host, default_port).ok_or_else(|| wrong(n)))
            .collect()
    }
}

/// The login, and what follows its `@`.
fn split_login(end: LoginEnd, text: &str) -> (Option<&str>, &str) {
    let before = |ends: &[char]| text.split(ends).next().unwrap_or_default();
    let at = match end {
        LoginEnd::FirstBeforePath => before(&['/']).find('@'),
        LoginEnd::LastBeforeOptions => before(&['?']).rfind('@'),
        LoginEnd::LastBeforeBoth => before(&['/', '?']).rfind('@'),
    };
    at.map_or((None, text), |at| (Some(&text[..at]), &text[at + 1..]))
}

fn unclear(Scheme { name, .. }: Scheme) -> Error {
    invalid(format!(
        "the {name} URL has an '@' or a '#' in the wrong place: expected {name}://user:password@host:port, with @ : / ? # % & in a \
         user or password percent-encoded"
    ))
}

/// A server's host and port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// Reads `host`, `host:7000` or `[::1]:7000`.
    pub(crate) fn parse(text: &str, default_port: u16) -> Option<Self> {
        let (host, port) = match text.strip_prefix('[') {
            Some(text) => text.split_once(']')?,
            None => text.split_at(text.find(':').unwrap_or(text.len())),
        };
        let port = if port.is_empty() { default_port } else { port.strip_prefix(':')?.parse().ok()? };
        let host = decode(host, "host").ok()?;
        ((1..=255).contains(&host.len()) && !host.contains(char::is_control)).then_some(Self { host, port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// The options of a URL. A store takes those that it knows, and [`finish`](Self::finish) refuses the rest.
pub(crate) struct Options<'a> {
    scheme: Scheme,
    /// The options that the store has not taken yet.
    pub(crate) left: Vec<Pair<'a>>,
    /// The names that the store has asked for.
    known: Vec<&'static str>,
}

/// One option.
pub(crate) struct Pair<'a> {
    pub(crate) written: &'a str,
    pub(crate) name: String,
    pub(crate) value: String,
    /// It may be a piece of a password that was not percent-encoded.
    is_doubtful: bool,
}

impl Pair<'_> {
    pub(crate) fn is_secret(&self) -> bool {
        let name = self.name.to_ascii_lowercase();
        ["pass", "pwd", "secret", "_token", "_key"].iter().any(|word| name.contains(word)) && !name.ends_with("file")
    }
}

impl<'a> Options<'a> {
    fn parse(scheme: Scheme, query: &'a str) -> Result<Self> {
        let (mut left, mut is_doubtful) = (Vec::new(), query.contains('@'));
        for written in query.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = written.split_once('=').unwrap_or((written, ""));
            if name.contains('@') && scheme.family.dialect.target != Target::File {
                return Err(unclear(scheme));
            }
            let pair = Pair { written, name: decode(name, "option")?, value: decode(value, "option")?, is_doubtful };
            if NESTED.contains(&&*pair.name) && pair.value.matches("?node=").count() > 8 {
                return Err(invalid("the store's URL has nodes within nodes more than 8 times: use fewer levels"));
            }
            is_doubtful |= pair.is_secret();
            left.push(pair);
        }
        Ok(Self { scheme, left, known: Vec::new() })
    }

    /// All decoded values of an option, in their order.
    pub(crate) fn take_all(&mut self, name: &'static str) -> Vec<String> {
        if !self.known.contains(&name) {
            self.known.push(name);
        }
        self.left.extract_if(.., |pair| pair.name == name).map(|pair| pair.value).collect()
    }

    /// The value of an option that may be given once.
    pub(crate) fn take(&mut self, name: &'static str) -> Result<Option<String>> {
        let mut values = self.take_all(name);
        if values.len() > 1 {
            return Err(invalid(format!(
                "the {} URL contains the option {name:?} twice: remove one",
                self.scheme.name
            )));
        }
        Ok(values.pop())
    }

    /// The same, as `read` understands it. The error quotes the value, so do not use it for secrets.
    pub(crate) fn read<T>(
        &mut self,
        name: &'static str,
        expected: &str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        self.take(name)?.map(|value| read(&value).ok_or_else(|| wrong_value(name, &value, expected))).transpose()
    }

    /// An option that has one of a few values.
    pub(crate) fn choice<T: Copy>(&mut self, name: &'static str, values: &[(&str, T)]) -> Result<Option<T>> {
        let expected = values.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(" or ");
        self.read(name, &expected, |value| Some(values.iter().find(|(word, _)| word.eq_ignore_ascii_case(value))?.1))
    }

    /// An option that is a time within `range`.
    pub(crate) fn duration(&mut self, name: &'static str, range: (Duration, Duration)) -> Result<Option<Duration>> {
        let time = self.read(name, "a time such as 500ms or 2s", |text| duration::parse(text).ok())?;
        time.map(|time| duration::within(name, time, range).map(|()| time)).transpose()
    }

    /// Of an option that is given several times, only the last value counts from now on.
    pub(crate) fn keep_last(&mut self) {
        let mut seen = std::collections::HashSet::new();
        self.left.reverse();
        self.left.retain(|pair| seen.insert(pair.name.clone()));
        self.left.reverse();
    }

    /// The options that were not taken, as they were written, with their secrets.
    pub(crate) fn rest(&self) -> String {
        self.left.iter().map(|pair| pair.written).collect::<Vec<_>>().join("&")
    }

    /// Refuses an option that was not taken, and names the one that was probably meant.
    pub(crate) fn finish(&self) -> Result<()> {
        self.finish_with(&self.known.join(", "))
    }

    /// The same with other words for the `known` options.
    pub(crate) fn finish_with(&self, known: &str) -> Result<()> {
        let Some(Pair { name, is_doubtful, .. }) = self.left.first() else { return Ok(()) };
        let nearest = self.known.iter().map(|known| (distance(&short(name).to_lowercase(), known), known)).min();
        let meant = nearest.filter(|(distance, known)| *distance <= (known.len() / 3).min(2));
        let option = match meant {
            Some((_, known)) => format!("{name:?}. Did you mean {known}?"),
            None if *is_doubtful => "of that name (not shown: percent-encode ? and & in passwords).".to_owned(),
            None => format!("{:?}.", short(name)),
        };
        let scheme = self.scheme.name;
        Err(invalid(format!("{scheme} URLs have no option {option} The options are {known}")))
    }
}

/// The error for an option's value.
pub(crate) fn wrong_value(name: &str, value: &str, expected: &str) -> Error {
    // What comes before an `@` may be the end of a password.
    let value = value.rsplit_once('@').map_or_else(|| value.to_owned(), |(_, rest)| format!("…@{rest}"));
    invalid(format!("invalid option {name}={:?}: expected {expected}", short(&value)))
}

/// Percent-decodes a part of a URL. `part` is its name in the error.
pub(crate) fn decode(text: &str, part: &str) -> Result<String> {
    let text = percent_decode_str(text).decode_utf8();
    Ok(text.map_err(|_| invalid(format!("the {part} in the store's URL is not UTF-8 after percent-decoding")))?.into())
}

/// As much of a user's input as a message should quote.
#[cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports it"))]
pub fn short(text: &str) -> String {
    text.char_indices().nth(200).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// How many bytes have to be added, removed or replaced to make one word of the other.
fn distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (i, a) in one.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, b) in other.bytes().enumerate() {
            let least = (diagonal + usize::from(a != b)).min(row[j] + 1).min(row[j + 1] + 1);
            diagonal = std::mem::replace(&mut row[j + 1], least);
        }
    }
    row[other.len()]
}
