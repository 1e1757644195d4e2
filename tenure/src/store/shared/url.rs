//! Parses any store's URL, in that store's dialect.
//!
//! ```text
//!   scheme://[user[:password]@]host[:port],host,…[/path][?option=value&…]        scheme:path[?option=value&…]
//! ```
//!
//! A password that wasn't percent-encoded can end up in any part, so errors never quote the URL, and refer to hosts by
//! number.

#![cfg_attr(
    not(all(feature = "redis", feature = "postgres", feature = "etcd", feature = "sqlite")),
    allow(dead_code, reason = "each store uses a part")
)]

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use super::scheme::{Dialect, LoginEnd, Scheme, Target};
use crate::base::duration;
use crate::base::error::{Error, Result, invalid};

const MAX_URL_BYTES: usize = 64 * 1024;
/// How deeply URLs may be nested in options.
const MAX_LEVELS: usize = 8;
/// Options whose value is a URL, which may have secrets of its own.
pub(crate) const OPTIONS_WITH_URLS: [&str; 2] = ["node", "listen_url"];

/// The parts of a URL, as they were written.
pub(crate) struct Url<'a> {
    pub(crate) scheme: Scheme,
    /// `user[:password]`, without the `@`.
    pub(crate) login: Option<&'a str>,
    /// `None` if the URL has no `//`.
    pub(crate) hosts: Option<&'a str>,
    /// Includes the leading slash.
    pub(crate) path: &'a str,
    pub(crate) options: Options<'a>,
    /// Whether the URL ends with `#insecure`, which disables certificate verification.
    pub(crate) is_insecure: bool,
}

impl<'a> Url<'a> {
    /// `scheme_of` looks up the URL's scheme.
    pub(crate) fn parse(text: &'a str, scheme_of: fn(&str) -> Result<Scheme>) -> Result<Self> {
        if text.len() > MAX_URL_BYTES {
            return Err(invalid(format!("the store's URL has {} bytes: the maximum is {MAX_URL_BYTES}", text.len())));
        }

        let scheme = scheme_of(text)?;
        let dialect = scheme.family.dialect;

        // Line breaks and trailing spaces are invisible, but would become part of a file name or prefix, and so select
        // different locks than the user intended.
        let has_line_break = text.contains(['\r', '\n']);
        let has_refused_space = dialect.refuses_space_at_end && text.ends_with([' ', '\t']);
        if has_line_break || has_refused_space {
            return Err(invalid(
                "the store's URL contains a line break or ends with a space, perhaps from a file with Windows line \
                 endings. Remove it, or percent-encode it if it is intentional",
            ));
        }

        let (_, after_colon) = text.split_once(':').unwrap_or_default();
        match after_colon.strip_prefix("//") {
            Some(after_slashes) if dialect.target != Target::File => Self::parse_with_hosts(scheme, after_slashes),
            _ => Self::parse_without_hosts(scheme, after_colon),
        }
    }

    /// Parses `path[?options]`.
    fn parse_without_hosts(scheme: Scheme, text: &'a str) -> Result<Self> {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        let options = Options::parse(scheme, query)?;
        Ok(Self { scheme, login: None, hosts: None, path, options, is_insecure: false })
    }

    /// Parses `[login@]hosts[/path][?options][#insecure]`.
    fn parse_with_hosts(scheme: Scheme, text: &'a str) -> Result<Self> {
        let dialect = scheme.family.dialect;
        let allows_insecure = dialect.reserves_hash || scheme.is_tls;
        let (text, is_insecure) = match text.strip_suffix("#insecure") {
            Some(without_suffix) if allows_insecure => (without_suffix, true),
            _ => (text, false),
        };

        let (login, after_login) = split_login(dialect.login_end, text);
        let (hosts_and_path, query) = after_login.split_once('?').unwrap_or((after_login, ""));
        let (hosts, path) = split_before('/', hosts_and_path);

        let has_stray_hash = dialect.reserves_hash && text.contains('#');
        if has_stray_hash || is_login_unclear(dialect, login, hosts, path, query) {
            return Err(misplaced_separator_error(scheme));
        }

        let options = Options::parse(scheme, query)?;
        Ok(Self { scheme, login, hosts: Some(hosts), path, options, is_insecure })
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
        let Some(login) = self.login else { return Ok(None) };
        let Some((_user, password)) = login.split_once(':') else { return Ok(None) };
        Ok(Some(decode(password, "password")?))
    }

    /// Returns at least one address.
    pub(crate) fn addresses(&self, default_port: u16) -> Result<Vec<Address>> {
        let name = self.scheme.name;
        let Some(hosts) = self.hosts else {
            return Err(invalid(format!("the {name} URL has no '://': expected {name}://host")));
        };

        let mut addresses = Vec::new();
        for (index, host) in hosts.split(',').enumerate() {
            let Some(address) = Address::parse(host, default_port) else {
                let number = index + 1;
                let message = format!("host {number} of the {name} URL is invalid: expected host:port,host:port");
                return Err(invalid(message));
            };
            addresses.push(address);
        }
        Ok(addresses)
    }
}

/// Rejects a URL that still has the quotes from the file it came from.
pub(crate) fn refuse_quotes(text: &str) -> Result<()> {
    if text.starts_with(['"', '\'']) {
        return Err(invalid(
            "the URL begins with a quote. Remove the quotes around it: some env files, such as those of `docker run \
             --env-file`, keep them as part of the value",
        ));
    }
    Ok(())
}

/// Splits off the login, if there is one. `end` determines which `@` ends it.
fn split_login(end: LoginEnd, text: &str) -> (Option<&str>, &str) {
    let text_before = |separators: &[char]| text.split(separators).next().unwrap_or_default();
    let position = match end {
        LoginEnd::FirstBeforePath => text_before(&['/']).find('@'),
        LoginEnd::LastBeforeOptions => text_before(&['?']).rfind('@'),
        LoginEnd::LastBeforeBoth => text_before(&['/', '?']).rfind('@'),
    };
    match position {
        Some(position) => (Some(&text[..position]), &text[position + 1..]),
        None => (None, text),
    }
}

/// Splits the text before the first separator. Without a separator, the second part is empty.
fn split_before(separator: char, text: &str) -> (&str, &str) {
    let position = text.find(separator).unwrap_or(text.len());
    text.split_at(position)
}

/// Whether the login seems meant to end at a different `@`, as happens when a password isn't percent-encoded. Some of
/// the password is then in another part of the URL, which a message might reveal.
fn is_login_unclear(dialect: Dialect, login: Option<&str>, hosts: &str, path: &str, query: &str) -> bool {
    // The password may contain an `@`, as in `user:pass@word@host`.
    if hosts.contains('@') {
        return true;
    }

    // The password may contain a `/`, as in `user:pass/word@host`. Its start is then parsed as the host, and the `@`
    // lands in the path. That can't be the case if there are no hosts.
    if !hosts.is_empty()
        && let Some((_, after_at)) = path.split_once('@')
    {
        let path_may_have_at_sign = dialect.allows_at_in_path && login.is_some();
        // In any dialect, an `@` that is followed by `host:port` or `host/path` was meant to end the login.
        let looks_like_address = after_at.contains([':', '/']);
        if looks_like_address || !path_may_have_at_sign {
            return true;
        }
    }

    // The password may contain a `?`, as in `user:pass?word@host`. Its start is then parsed as a port.
    if query.contains('@') && hosts.split(',').any(has_port_that_is_no_number) {
        return true;
    }

    // The `@` may be in an option, as in `host?password=pass@word`. Everything before it is then parsed as the login.
    let Some(login) = login else { return false };
    login.contains('?') && login.contains("password=")
}

fn has_port_that_is_no_number(host: &str) -> bool {
    // A host that ends with `]` is an IPv6 address without a port.
    if host.ends_with(']') {
        return false;
    }
    let Some((_, port)) = host.rsplit_once(':') else { return false };
    !port.bytes().all(|byte| byte.is_ascii_digit())
}

fn misplaced_separator_error(scheme: Scheme) -> Error {
    let name = scheme.name;
    invalid(format!(
        "the {name} URL has an '@' or a '#' in the wrong place: expected {name}://user:password@host:port, with @ : / ? # % & in a \
         user or password percent-encoded"
    ))
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// Parses `host`, `host:7000` or `[::1]:7000`.
    pub(crate) fn parse(text: &str, default_port: u16) -> Option<Self> {
        /// The longest name that DNS allows.
        const MAX_HOST_BYTES: usize = 255;

        let (written_host, after_host) = match text.strip_prefix('[') {
            Some(after_bracket) => after_bracket.split_once(']')?,
            None => split_before(':', text),
        };
        let port = if after_host.is_empty() {
            default_port
        } else {
            let digits = after_host.strip_prefix(':')?;
            digits.parse().ok()?
        };

        let host = decode(written_host, "host").ok()?;
        let has_valid_length = (1..=MAX_HOST_BYTES).contains(&host.len());
        if !has_valid_length || host.contains(char::is_control) {
            return None;
        }
        Some(Self { host, port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// A URL's options. A store takes the ones it knows, and [`refuse_unknown`](Self::refuse_unknown) rejects the rest.
pub(crate) struct Options<'a> {
    scheme: Scheme,
    pub(crate) not_taken: Vec<Pair<'a>>,
    /// The names that the store has asked for.
    known: Vec<&'static str>,
}

pub(crate) struct Pair<'a> {
    pub(crate) written: &'a str,
    pub(crate) name: String,
    pub(crate) value: String,
    /// Whether this may be part of a password that wasn't percent-encoded. If so, errors must not show its name.
    may_be_part_of_password: bool,
}

impl Pair<'_> {
    /// Whether the option's name suggests that its value is a secret. A file path, as in `password_file`, isn't one.
    pub(crate) fn is_secret(&self) -> bool {
        let name = self.name.to_ascii_lowercase();
        let names_secret = ["pass", "pwd", "secret", "_token", "_key"].iter().any(|word| name.contains(word));
        let is_only_path = name.ends_with("file");
        names_secret && !is_only_path
    }

    /// Rejects URLs that are nested too deeply.
    fn check_nesting(&self) -> Result<()> {
        // Each `?node=` or `?listen_url=` in a nested URL adds a level.
        let is_url = OPTIONS_WITH_URLS.contains(&self.name.as_str());
        let is_too_deep = |name: &&str| self.value.matches(&format!("?{name}=")).count() > MAX_LEVELS;
        if is_url && OPTIONS_WITH_URLS.iter().any(is_too_deep) {
            return Err(invalid(format!(
                "the store's URL nests URLs more than {MAX_LEVELS} levels deep: use fewer levels"
            )));
        }
        Ok(())
    }
}

impl<'a> Options<'a> {
    /// Parses `name=value&…`, flagging options that may really be part of a password so that no error shows them.
    fn parse(scheme: Scheme, query: &'a str) -> Result<Self> {
        let mut pairs = Vec::new();
        // If the query has an `@`, all of it may be the end of a password.
        let mut may_be_part_of_password = query.contains('@');
        for written in query.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = written.split_once('=').unwrap_or((written, ""));
            let may_have_login = scheme.family.dialect.target != Target::File;
            // No option name contains an `@`, so this one probably ends a login whose password contains a `?`.
            if may_have_login && name.contains('@') {
                return Err(misplaced_separator_error(scheme));
            }

            let pair = Pair {
                written,
                name: decode(name, "option")?,
                value: decode(value, "option")?,
                may_be_part_of_password,
            };
            pair.check_nesting()?;

            // A secret may contain an `&`, so any later option may be part of it.
            if pair.is_secret() {
                may_be_part_of_password = true;
            }
            pairs.push(pair);
        }
        Ok(Self { scheme, not_taken: pairs, known: Vec::new() })
    }

    /// Takes all of an option's decoded values, in order, and marks its name as known.
    pub(crate) fn take_all(&mut self, name: &'static str) -> Vec<String> {
        if !self.known.contains(&name) {
            self.known.push(name);
        }
        self.not_taken.extract_if(.., |pair| pair.name == name).map(|pair| pair.value).collect()
    }

    /// Takes the value of an option that may be given once.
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

    /// Takes an option that may be given once, and converts its value with `read`. The error quotes the value, so do
    /// not use this for secrets.
    pub(crate) fn take_parsed<T>(
        &mut self,
        name: &'static str,
        expected: &str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.take(name)? else { return Ok(None) };
        match read(&text) {
            Some(value) => Ok(Some(value)),
            None => Err(wrong_value(name, &text, expected)),
        }
    }

    /// An option that has one of a few values.
    pub(crate) fn take_choice<T: Copy>(&mut self, name: &'static str, values: &[(&str, T)]) -> Result<Option<T>> {
        let expected = values.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(" or ");
        let value_of = |text: &str| {
            let (_, value) = values.iter().find(|(word, _)| word.eq_ignore_ascii_case(text))?;
            Some(*value)
        };
        self.take_parsed(name, &expected, value_of)
    }

    /// An option that is a time within `range`.
    pub(crate) fn take_duration(
        &mut self,
        name: &'static str,
        range: (Duration, Duration),
    ) -> Result<Option<Duration>> {
        let time = self.take_parsed(name, "a time such as 500ms or 2s", |text| duration::parse(text).ok())?;
        if let Some(time) = time {
            duration::check_range(name, time, range)?;
        }
        Ok(time)
    }

    /// Keeps only the last value of each repeated option.
    pub(crate) fn keep_last(&mut self) {
        let mut seen_names = HashSet::new();
        let mut kept = Vec::new();
        for pair in self.not_taken.drain(..).rev() {
            let is_last_of_name = seen_names.insert(pair.name.clone());
            if is_last_of_name {
                kept.push(pair);
            }
        }

        kept.reverse();
        self.not_taken = kept;
    }

    /// Returns the remaining options verbatim, including any secrets.
    pub(crate) fn not_taken_as_query(&self) -> String {
        self.not_taken.iter().map(|pair| pair.written).collect::<Vec<_>>().join("&")
    }

    /// Rejects any option that wasn't taken, suggesting the one that was probably meant.
    pub(crate) fn refuse_unknown(&self) -> Result<()> {
        self.refuse_unknown_and_list(&self.known.join(", "))
    }

    /// Like [`refuse_unknown`](Self::refuse_unknown), with a custom description of the valid options.
    pub(crate) fn refuse_unknown_and_list(&self, valid_options: &str) -> Result<()> {
        let Some(Pair { name, may_be_part_of_password, .. }) = self.not_taken.first() else { return Ok(()) };

        let scheme = self.scheme.name;
        let problem = match self.similar_name(name) {
            // A name this close to a known option is a typo, not part of a password.
            Some(similar) => format!("{scheme} URLs have no option {name:?}. Did you mean {similar}?"),
            None if *may_be_part_of_password => {
                format!("{scheme} URLs have no option of that name (not shown: percent-encode ? and & in passwords).")
            }
            None => format!("{scheme} URLs have no option {:?}.", shorten_for_message(name)),
        };
        Err(invalid(format!("{problem} The options are {valid_options}")))
    }

    /// Returns the known name closest to `unknown`, if it's close enough to be a typo.
    fn similar_name(&self, unknown: &str) -> Option<&'static str> {
        let typed = shorten_for_message(unknown).to_lowercase();
        let (edits, nearest) = self.known.iter().map(|known| (strsim::levenshtein(&typed, known), *known)).min()?;
        let allowed_edits = (nearest.len() / 3).min(2);
        if edits <= allowed_edits { Some(nearest) } else { None }
    }
}

pub(crate) fn wrong_value(name: &str, value: &str, expected: &str) -> Error {
    // The text before an `@` may be the end of a password.
    let shown = match value.rsplit_once('@') {
        Some((_, after_at)) => format!("…@{after_at}"),
        None => value.to_owned(),
    };
    invalid(format!("invalid option {name}={:?}: expected {expected}", shorten_for_message(&shown)))
}

/// Percent-decodes a part of a URL. `part` is its name in the error.
pub(crate) fn decode(text: &str, part: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(invalid(format!("the {part} in the store's URL is not UTF-8 after percent-decoding"))),
    }
}

/// Truncates user input for quoting in a message.
pub fn shorten_for_message(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
