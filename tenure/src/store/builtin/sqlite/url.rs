//! `sqlite:` URLs.
//!
//! ```text
//!   sqlite:locks.db    sqlite:/var/lib/app/locks.db    sqlite:///var/lib/app/locks.db?busy_timeout=500ms
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::percent_decode_str;

use crate::base::duration::parse;
use crate::base::error::{Error, ErrorKind, Result, invalid};
use crate::store::builtin::parse_url;
use crate::store::shared::url::{Url, short};

/// The file and the options of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    /// Absolute, because some relative names are special to SQLite, and the process may change its folder.
    pub(super) path: PathBuf,
    /// How long an operation waits for transactions of other processes.
    pub(super) busy_timeout: Duration,
    /// Whether the store answers only when a transaction is on the disk.
    pub(super) is_durable: bool,
    pub(super) create: Create,
}

/// What is created if it is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Create {
    Nothing,
    File,
    /// The file, and the folders on the way to it.
    Folders,
}

impl Options {
    pub(super) fn new(path: &Path) -> Result<Self> {
        if path == Path::new(":memory:") {
            return Err(invalid("sqlite::memory: is visible to one connection only. Use memory:"));
        }
        let path = std::path::absolute(path).map_err(|error| {
            let message = format!("invalid path of a SQLite file {path:?}: {error}");
            Error::with_source(ErrorKind::Invalid, message, error)
        })?;
        Ok(Self { path, busy_timeout: Duration::from_millis(1_500), is_durable: false, create: Create::File })
    }

    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid one.
    pub(super) fn parse(url: &str) -> Result<Self> {
        if !url.starts_with("sqlite:") {
            return Err(invalid("invalid URL of a SQLite file: expected sqlite:path"));
        }
        let Url { path, options: mut given, .. } = parse_url(url)?;
        // Messages omit the options, because the command may have added some.
        let url = format!("sqlite:{}", short(path));
        let path = match path.strip_prefix("//") {
            Some(path) if path.starts_with('/') => path,
            Some(_) => {
                return Err(invalid(format!("{url:?} names a host. Use sqlite:path or sqlite:///path")));
            }
            None => path,
        };
        let path =
            percent_decode_str(path).decode_utf8().map_err(|_| invalid(format!("the path in {url:?} is not UTF-8")))?;
        if path.is_empty() {
            return Err(invalid(format!("{url:?} names no file. Use sqlite:path")));
        }
        let usual = Self::new(Path::new(&*path))?;
        let time = |text: &str| parse(text).ok().filter(|time| *time <= Duration::from_secs(60));
        let create = |text: &str| match text {
            "true" | "file" => Some(Create::File),
            "false" | "nothing" => Some(Create::Nothing),
            "all" => Some(Create::Folders),
            _ => None,
        };
        given.keep_last();
        let options = Self {
            busy_timeout: given
                .read("busy_timeout", "a time such as 500ms, up to 60s", time)?
                .unwrap_or(usual.busy_timeout),
            is_durable: given.choice("synchronous", &[("normal", false), ("full", true)])?.unwrap_or(usual.is_durable),
            create: given.read("create", "true or false, or all for the folders too", create)?.unwrap_or(usual.create),
            path: usual.path,
        };
        given.finish().map(|()| options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_relative_or_an_absolute_path() {
        let path = |url: &str| Options::parse(url).unwrap().path;
        assert_eq!(path("sqlite:///var/lib/locks.db"), Path::new("/var/lib/locks.db"));
        assert_eq!(path("sqlite:/var/lib/locks.db"), Path::new("/var/lib/locks.db"));
        assert_eq!(path("sqlite:a/locks.db"), std::env::current_dir().unwrap().join("a/locks.db"));
        assert_eq!(path("sqlite:/a%20b/%25%3F"), Path::new("/a b/%?"));
        let options = Options::parse("sqlite:/x?busy_timeout=250ms&synchronous=full&create=false").unwrap();
        assert_eq!((options.busy_timeout, options.is_durable), (Duration::from_millis(250), true));
        assert_eq!(options.create, Create::Nothing);
    }

    #[test]
    fn an_invalid_url_is_refused_with_the_reason() {
        for (url, names) in [
            ("sqlite:", "no file"),
            ("sqlite://locks.db", "host"),
            ("sqlite::memory:", "memory:"),
            ("sqlite:x?bussy_timeout=1s", "bussy_timeout"),
            ("sqlite:x?busy_timeout=1", "500ms"),
            ("sqlite:x?busy_timeout=1h", "500ms"),
            ("sqlite:x?busy_timeout=61s", "60s"),
            ("sqlite:x?synchronous=off", "normal or full"),
            ("sqlite:x?create=no", "true or false"),
            ("redis://x", "sqlite:"),
        ] {
            let error = Options::parse(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
            assert!(error.to_string().contains(names), "{url}: {error}");
        }
    }
}
