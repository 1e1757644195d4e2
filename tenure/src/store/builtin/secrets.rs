//! Shows the URL of any store without its secrets, and prepares it for another process. The command needs both.

use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{check, parse_url};
use crate::store::shared::scheme::Target;
use crate::store::shared::url::{NESTED, Pair, Url};

/// A store's URL without its passwords, also those in options and in the URLs of nodes.
pub fn without_secrets(url: &str) -> String {
    let Ok(url) = parse_url(url) else { return "an invalid URL".to_owned() };
    let mut shown = format!("{}:{}", url.scheme.name, place_without_secrets(&url));
    let options: Vec<String> = url.options.left.iter().filter_map(option_without_secrets).collect();
    if !options.is_empty() {
        shown.push('?');
        shown.push_str(&options.join("&"));
    }
    if url.is_insecure {
        shown.push_str("#insecure");
    }
    shown
}

/// The part of a URL between its scheme and its options.
fn place_without_secrets(url: &Url<'_>) -> String {
    let Some(hosts) = url.hosts else {
        return match url.scheme.family.dialect.target {
            Target::File => url.path.to_owned(),
            Target::Socket if url.path.starts_with('/') => url.path.to_owned(),
            // The path may be a login whose slashes were forgotten.
            Target::Socket | Target::Hosts => String::new(),
        };
    };
    match url.written_user() {
        Some(user) if !user_may_be_password(url) => format!("//{user}@{hosts}{}", url.path),
        _ => format!("//{hosts}{}", url.path),
    }
}

/// Whether a store's URL contains a password, or may contain one because it cannot be read.
pub fn has_secrets(url: &str) -> bool {
    let Ok(url) = parse_url(url) else { return true };
    let login_has_password = url.login.is_some_and(|login| login.contains(':'));
    let is_secret_option = |option: &Pair<'_>| option.is_secret() || has_nested_secrets(option);
    login_has_password || user_may_be_password(&url) || url.options.left.iter().any(is_secret_option)
}

/// The same URL for a process in another folder: the options that name files have absolute paths. Relative paths begin in
/// `folder`.
pub fn with_absolute_files(text: &str, folder: &Path) -> String {
    let mut changed = text.to_owned();
    let Ok(url) = parse_url(text) else { return changed };
    // The last option comes first, so that a replacement does not move the options that are still to be replaced.
    for option in url.options.left.iter().rev() {
        if !names_relative_file(option) {
            continue;
        }
        let Ok(path) = std::path::absolute(folder.join(&option.value)) else { continue };
        let replacement = format!("{}={}", option.name, utf8_percent_encode(&path.to_string_lossy(), NON_ALPHANUMERIC));
        // `written` is a slice of `text`, so their addresses tell where it begins.
        let start = option.written.as_ptr().addr() - text.as_ptr().addr();
        changed.replace_range(start..start + option.written.len(), &replacement);
    }
    changed
}

fn names_relative_file(option: &Pair<'_>) -> bool {
    const FILES: [&str; 8] = ["ca", "cert", "key", "ssl_ca_certs", "sslrootcert", "sslcert", "sslkey", "sslcrl"];
    // In Postgres, this stands for the system's authorities.
    if option.written == "sslrootcert=system" {
        return false;
    }
    let names_file = FILES.contains(&option.name.as_str()) || option.name.ends_with("file");
    let is_relative = !option.value.is_empty() && !option.value.starts_with('/');
    names_file && is_relative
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
    // A URL names the folder of a socket by no host, by a percent-encoded one, or by the option `host`.
    let has_plain_host = url.hosts.is_some_and(|hosts| !hosts.is_empty() && !hosts.contains('%'));
    let is_tcp = has_plain_host && option("host").is_none();
    let is_verified = matches!(option("sslmode"), Some("verify-ca" | "verify-full"));
    is_verified && is_tcp && option("sslrootcert") != Some("system")
}

/// Whether the URL is `scheme://word@host`, and that word may be a password instead of a user.
fn user_may_be_password(url: &Url<'_>) -> bool {
    let login_is_one_word = url.login.is_some_and(|login| !login.is_empty() && !login.contains(':'));
    let has_password_option = url.options.left.iter().any(|pair| pair.name.starts_with("password"));
    url.scheme.family.dialect.user_may_be_password && login_is_one_word && !has_password_option
}

/// Whether the option's value is a URL with secrets of its own.
fn has_nested_secrets(option: &Pair<'_>) -> bool {
    NESTED.contains(&option.name.as_str()) && has_secrets(&option.value)
}

/// `None` if the whole option has to be left out.
fn option_without_secrets(option: &Pair<'_>) -> Option<String> {
    if has_nested_secrets(option) {
        // In a URL that its store refuses, a password may be anywhere.
        if check(&option.value).is_err() {
            return None;
        }
        let url = without_secrets(&option.value);
        return Some(format!("{}={}", option.name, utf8_percent_encode(&url, NON_ALPHANUMERIC)));
    }
    if option.is_secret() { None } else { Some(option.written.to_owned()) }
}
