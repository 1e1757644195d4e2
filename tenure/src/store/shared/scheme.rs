//! How a store describes its URLs. There are no defaults, so every store has to make each choice explicitly.

/// A set of schemes with the same URL format, such as `redis`, `rediss` and `valkey`.
#[derive(Debug)]
pub(crate) struct Family {
    /// The schemes without TLS. The first one names the family.
    pub(crate) names: &'static [&'static str],
    /// The schemes with TLS.
    pub(crate) tls_names: &'static [&'static str],
    /// The text after the colon in an example.
    pub(crate) example: &'static str,
    pub(crate) dialect: Dialect,
    #[cfg_attr(not(feature = "redis"), expect(dead_code, reason = "the URL of a quorum needs that feature"))]
    pub(crate) replicas: Replicas,
}

/// How a URL is parsed. Each store follows its native tools, so that the same URL works for both.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dialect {
    pub(crate) target: Target,
    pub(crate) login_end: LoginEnd,
    /// Whether the word in `scheme://word@host` may be a password, in which case it's never shown.
    pub(crate) user_may_be_password: bool,
    /// The path may contain an `@` if the URL has a login.
    pub(crate) allows_at_in_path: bool,
    /// Whether `#` may only start `#insecure`. If not, it's an ordinary character, and `#insecure` requires TLS.
    pub(crate) reserves_hash: bool,
    /// Whether to reject a trailing space, which would silently select different locks.
    pub(crate) refuses_space_at_end: bool,
    /// The scheme may name a client library after a `+`, which is ignored.
    pub(crate) ignores_library: bool,
}

/// The part of a URL that follows the scheme's colon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// Hosts after `//`. Text without the slashes may be a login, so it is never shown.
    Hosts,
    /// A socket's absolute path, with or without a leading `//`.
    Socket,
    /// The path of a file, even if it begins with `//`. The URL has no login.
    File,
}

/// Which `@` ends the login.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoginEnd {
    /// The first one before the path. A password may contain a `?`.
    FirstBeforePath,
    /// The last one before the options. A password may contain a `/`.
    LastBeforeOptions,
    /// The last one before the path and the options.
    LastBeforeBoth,
}

/// How a quorum finds a replica of a node with this kind of URL.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Replicas {
    None,
    /// The store finds one itself if its URL has `read=replica`.
    ByOption,
    /// The quorum asks the server with `INFO replication`.
    ByInfo,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Scheme {
    /// Lowercase.
    pub(crate) name: &'static str,
    pub(crate) is_tls: bool,
    pub(crate) family: &'static Family,
}

impl Family {
    /// Looks up `given` in this family, ignoring case.
    pub(crate) fn find(&'static self, given: &str) -> Option<Scheme> {
        let wanted = self.without_library(given);
        let mut all_names = self.names.iter().chain(self.tls_names);
        let name = all_names.find(|name| name.eq_ignore_ascii_case(wanted))?;
        Some(Scheme { name, is_tls: self.tls_names.contains(name), family: self })
    }

    /// Removes the `+library` from a scheme of this family, if the dialect ignores it.
    fn without_library<'a>(&self, scheme: &'a str) -> &'a str {
        let Some((name, _library)) = scheme.split_once('+') else { return scheme };
        let is_of_this_family = name.starts_with(self.name());
        if self.dialect.ignores_library && is_of_this_family { name } else { scheme }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.names[0]
    }

    pub(crate) fn example_url(&self) -> String {
        format!("{}:{}", self.name(), self.example)
    }
}
