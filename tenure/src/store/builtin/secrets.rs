//! Shows the URL of any store without its secrets, and prepares it for another process. The command needs both.

use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{check, parse_url};
use crate::store::shared::scheme::Target;
use crate::store::shared::url::{NESTED, Pair, Url};

/// A store's URL without its passwords, also those in options and in the URLs of nodes.
pub fn without_secrets(url: &str) -> String {
    let Ok(url) = parse_url(url) else { return "an invalid URL".to_owned() };
    let place = match (url.hosts, url.written_user().filter(|_| !user_may_be_password(&url))) {
        (Some(hosts), Some(user)) => format!("//{user}@{hosts}{}", url.path),
        (Some(hosts), None) => format!("//{hosts}{}", url.path),
        (None, _) => match url.scheme.family.dialect.target {
            Target::File => url.path.to_owned(),
            Target::Socket if url.path.starts_with('/') => url.path.to_owned(),
            // It may be a login whose slashes were forgotten.
            Target::Socket | Target::Hosts => String::new(),
        },
    };
    let mut shown = format!("{}:{place}", url.scheme.name);
    for (n, option) in url.options.left.iter().filter_map(option_without_secrets).enumerate() {
        shown.push(if n == 0 { '?' } else { '&' });
        shown.push_str(&option);
    }
    shown + if url.is_insecure { "#insecure" } else { "" }
}

/// Whether a store's URL contains a password, or may contain one because it cannot be read.
pub fn has_secrets(url: &str) -> bool {
    let Ok(url) = parse_url(url) else { return true };
    url.login.is_some_and(|login| login.contains(':'))
        || user_may_be_password(&url)
        || url.options.left.iter().any(|pair| pair.is_secret() || has_nested_secrets(pair))
}

/// The same URL for a process in another folder: the options that name files have absolute paths. Relative paths begin in
/// `folder`.
pub fn with_absolute_files(text: &str, folder: &Path) -> String {
    const FILES: [&str; 8] = ["ca", "cert", "key", "ssl_ca_certs", "sslrootcert", "sslcert", "sslkey", "sslcrl"];
    let mut changed = text.to_owned();
    for Pair { written, name, value, .. } in parse_url(text).iter().flat_map(|url| &url.options.left).rev() {
        if (FILES.contains(&&**name) || name.ends_with("file"))
            && !value.is_empty()
            && !value.starts_with('/')
            && *written != "sslrootcert=system"
            && let Ok(path) = std::path::absolute(folder.join(&**value))
        {
            let (start, path) = (written.as_ptr().addr() - text.as_ptr().addr(), path.to_string_lossy());
            let option = format!("{name}={}", utf8_percent_encode(&path, NON_ALPHANUMERIC));
            changed.replace_range(start..start + written.len(), &option);
        }
    }
    changed
}

/// The options that name a file without which no connection can be made, each with its path. Like libpq, Postgres goes on without
/// some files of its own options, so those are left out.
pub fn needed_files(url: &str) -> Vec<(String, PathBuf)> {
    let Ok(url) = parse_url(url) else { return Vec::new() };
    let is_needed = |name: &str| match name {
        "ca" | "cert" | "key" | "ssl_ca_certs" => true,
        "sslrootcert" => needs_root_file(&url),
        _ => name.ends_with("password_file"),
    };
    let options = url.options.left.iter().filter(|option| is_needed(&option.name) && !option.value.is_empty());
    options.map(|option| (option.name.to_string(), PathBuf::from(&*option.value))).collect()
}

/// Whether a Postgres URL verifies its server with a file. A Unix socket has no TLS.
fn needs_root_file(url: &Url<'_>) -> bool {
    let option = |name: &str| url.options.left.iter().rfind(|pair| pair.name == name).map(|pair| pair.value.as_str());
    let may_be_socket =
        url.hosts.is_none_or(|hosts| hosts.is_empty() || hosts.contains('%')) || option("host").is_some();
    let is_verified = matches!(option("sslmode"), Some("verify-ca" | "verify-full"));
    is_verified && !may_be_socket && option("sslrootcert") != Some("system")
}

fn user_may_be_password(url: &Url<'_>) -> bool {
    url.scheme.family.dialect.user_may_be_password
        && url.login.is_some_and(|login| !login.is_empty() && !login.contains(':'))
        && !url.options.left.iter().any(|pair| pair.name.starts_with("password"))
}

fn has_nested_secrets(option: &Pair<'_>) -> bool {
    NESTED.contains(&&*option.name) && has_secrets(&option.value)
}

fn option_without_secrets(option: &Pair<'_>) -> Option<String> {
    if has_nested_secrets(option) {
        // In a URL that its store refuses, a password may be anywhere.
        let url = check(&option.value).map(|_| without_secrets(&option.value)).ok()?;
        return Some(format!("{}={}", option.name, utf8_percent_encode(&url, NON_ALPHANUMERIC)));
    }
    (!option.is_secret()).then(|| option.written.to_owned())
}
