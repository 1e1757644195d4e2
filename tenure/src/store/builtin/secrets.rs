//! Redacts a store's URL for display, and prepares it for use in another process. The CLI needs both.
//!
//! Nothing here opens a store, so `url.options.not_taken` has all of the URL's options.

use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{check_url, parse_url};
use crate::store::shared::scheme::Target;
use crate::store::shared::url::{OPTIONS_WITH_URLS, Pair, Url};

/// Returns a store's URL without its passwords, including those in options and node URLs.
pub fn without_secrets(url: &str) -> String {
    let Ok(url) = parse_url(url) else { return "an invalid URL".to_owned() };

    let mut shown = format!("{}:{}", url.scheme.name, location_without_secrets(&url));
    let options: Vec<String> = url.options.not_taken.iter().filter_map(option_without_secrets).collect();
    if !options.is_empty() {
        shown.push('?');
        shown.push_str(&options.join("&"));
    }
    if url.is_insecure {
        shown.push_str("#insecure");
    }
    shown
}

/// Returns the user, hosts and path, to the extent that they're safe to show.
fn location_without_secrets(url: &Url<'_>) -> String {
    let Some(hosts) = url.hosts else {
        return match url.scheme.family.dialect.target {
            Target::File => url.path.to_owned(),
            Target::Socket if url.path.starts_with('/') => url.path.to_owned(),
            // Here the "path" may really be `user:password@host`, with the `//` forgotten.
            Target::Socket | Target::Hosts => String::new(),
        };
    };

    let Some(user) = url.written_user().filter(|_| !user_may_be_password(url)) else {
        return format!("//{hosts}{}", url.path);
    };
    // Without the colon, a process that opens this URL would take the user for a password.
    let keeps_password = url.options.not_taken.iter().any(|pair| pair.name == "password_file");
    let colon = if url.scheme.family.dialect.user_may_be_password && !keeps_password { ":" } else { "" };
    format!("//{user}{colon}@{hosts}{}", url.path)
}

/// Whether a store's URL contains a password, or might because it can't be parsed.
pub fn has_secrets(url: &str) -> bool {
    let Ok(url) = parse_url(url) else { return true };
    let login_has_password =
        url.login.and_then(|login| login.split_once(':')).is_some_and(|(_, rest)| !rest.is_empty());
    let is_secret_option = |option: &Pair<'_>| option.is_secret() || has_nested_secrets(option);
    login_has_password || user_may_be_password(&url) || url.options.not_taken.iter().any(is_secret_option)
}

/// Makes a SQLite file's path, or the file paths in a URL's options, absolute.
pub fn with_absolute_paths(url: &str) -> String {
    if let Some(path_and_options) = url.strip_prefix("sqlite:")
        && !path_and_options.starts_with('/')
        && check_url(url).is_ok()
        && let Ok(working_directory) = std::env::current_dir()
        && let Some(working_directory) = working_directory.to_str()
    {
        return format!("sqlite:{}/{path_and_options}", encode_sqlite_path(working_directory));
    }
    with_absolute_files(url, Path::new("."))
}

/// Escapes only what a `sqlite:` URL can't contain, so that the path stays readable.
pub fn encode_sqlite_path(path: &str) -> String {
    path.replace('%', "%25").replace('?', "%3F").replace('#', "%23").replace('\r', "%0D").replace('\n', "%0A")
}

/// Makes the file paths in a URL's options absolute, relative to `folder`, so that a process in another directory can
/// use it.
pub fn with_absolute_files(text: &str, folder: &Path) -> String {
    let mut changed = text.to_owned();
    let Ok(url) = parse_url(text) else { return changed };

    // Go backwards, so that a replacement doesn't shift the remaining options.
    for option in url.options.not_taken.iter().rev() {
        if !names_relative_file(option) {
            continue;
        }

        let Ok(path) = std::path::absolute(folder.join(&option.value)) else { continue };
        let replacement = format!("{}={}", option.name, utf8_percent_encode(&path.to_string_lossy(), NON_ALPHANUMERIC));
        // `option.written` is a slice of `text`.
        let start = option.written.as_ptr().addr() - text.as_ptr().addr();
        changed.replace_range(start..start + option.written.len(), &replacement);
    }
    changed
}

fn names_relative_file(option: &Pair<'_>) -> bool {
    const FILE_OPTIONS: [&str; 8] = ["ca", "cert", "key", "ssl_ca_certs", "sslrootcert", "sslcert", "sslkey", "sslcrl"];
    // In Postgres, `system` isn't a path. It means the operating system's CAs.
    if option.written == "sslrootcert=system" {
        return false;
    }

    let names_file = FILE_OPTIONS.contains(&option.name.as_str()) || option.name.ends_with("file");
    let is_relative = !option.value.is_empty() && !option.value.starts_with('/');
    names_file && is_relative
}

/// Returns the options that name a file that is required to connect, with their paths.
///
/// For Postgres, that can only be `sslrootcert`. Like libpq, the store carries on without some of its other files.
pub fn needed_files(url: &str) -> Vec<(String, PathBuf)> {
    let Ok(url) = parse_url(url) else { return Vec::new() };
    let is_needed = |name: &str| match name {
        "ca" | "cert" | "key" | "ssl_ca_certs" => true,
        "sslrootcert" => needs_root_file(&url),
        _ => name.ends_with("password_file"),
    };

    let options = url.options.not_taken.iter().filter(|option| is_needed(&option.name) && !option.value.is_empty());
    options.map(|option| (option.name.to_string(), PathBuf::from(&*option.value))).collect()
}

/// Whether a Postgres URL needs its `sslrootcert` file to verify the server. Unix sockets never do, as they have no
/// TLS.
fn needs_root_file(url: &Url<'_>) -> bool {
    // The last value of a repeated option wins.
    let option =
        |name: &str| url.options.not_taken.iter().rfind(|pair| pair.name == name).map(|pair| pair.value.as_str());

    // A socket directory is given as an empty host, a percent-encoded host, or the `host` option.
    let has_network_host = url.hosts.is_some_and(|hosts| !hosts.is_empty() && !hosts.contains('%'));
    let is_tcp = has_network_host && option("host").is_none();
    let is_verified = matches!(option("sslmode"), Some("verify-ca" | "verify-full"));
    is_verified && is_tcp && option("sslrootcert") != Some("system")
}

/// Whether the URL is `scheme://word@host`, and that word may be a password instead of a user.
fn user_may_be_password(url: &Url<'_>) -> bool {
    let login_is_one_word = url.login.is_some_and(|login| !login.is_empty() && !login.contains(':'));
    let has_password_option =
        url.options.not_taken.iter().any(|pair| pair.name.starts_with("password") && !pair.value.is_empty());
    url.scheme.family.dialect.user_may_be_password && login_is_one_word && !has_password_option
}

fn has_nested_secrets(option: &Pair<'_>) -> bool {
    // Unlike a node, `listen_url` may be invalid within a valid URL. A password may then be anywhere in it.
    if option.name == "listen_url" && check_url(&option.value).is_err() {
        return true;
    }
    OPTIONS_WITH_URLS.contains(&option.name.as_str()) && has_secrets(&option.value)
}

/// Returns the redacted option, or `None` if it must be left out entirely.
fn option_without_secrets(option: &Pair<'_>) -> Option<String> {
    if has_nested_secrets(option) {
        // If the nested URL is invalid, a password may be anywhere in it.
        if check_url(&option.value).is_err() {
            return None;
        }
        let url = without_secrets(&option.value);
        return Some(format!("{}={}", option.name, utf8_percent_encode(&url, NON_ALPHANUMERIC)));
    }

    if option.is_secret() { None } else { Some(option.written.to_owned()) }
}

#[cfg(all(test, feature = "postgres", feature = "redis"))]
mod tests {
    use super::{has_secrets, without_secrets};
    use crate::store::Lazy;

    #[test]
    fn the_error_for_a_sqlite_url_with_a_login_has_no_password() {
        for url in ["sqlite://al:s3cret@db/shop", "sqlite://al:s3cret?x@db", "ring:?node=sqlite://al:s3cret@db"] {
            let error = Lazy::new(url).unwrap_err();
            assert!(!format!("{error:?}").contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn a_redis_user_is_still_a_user_without_its_password() {
        for (url, redacted, is_secret) in [
            ("redis://al:@db", "redis://al:@db", false),
            ("redis://al:s3cret@db", "redis://al:@db", true),
            ("redis://al@db?password=s3cret", "redis://al:@db", true),
            ("redis://al@db?password_file=/run/pw", "redis://al@db?password_file=/run/pw", false),
            ("redis://s3cret@db?password=", "redis://db", true),
            ("postgres://al:s3cret@db", "postgres://al@db", true),
        ] {
            assert_eq!((&*without_secrets(url), has_secrets(url)), (redacted, is_secret), "{url}");
        }
    }

    #[test]
    fn only_a_valid_listen_url_is_shown() {
        for invalid in ["postgres:al:s3cret@db", "postgres:/al:s3cret@db", "sqlite://al:s3cret@db"] {
            let url = format!("postgres://pooler/shop?listen_url={invalid}");
            assert_eq!(without_secrets(&url), "postgres://pooler/shop");
            assert!(has_secrets(&url), "{url}");
        }

        let valid = "postgres://pooler/shop?listen_url=postgres://al@db/shop";
        assert_eq!(without_secrets(valid), valid);
    }

    #[test]
    fn deeply_nested_urls_are_refused() {
        for level in ["ring:?node=", "postgres://db/?listen_url="] {
            let error = Lazy::new(format!("{}postgres://db", level.repeat(20))).unwrap_err();
            assert!(error.to_string().contains("fewer levels"), "{error}");
        }
    }
}

#[cfg(test)]
#[test]
fn a_path_is_encoded_for_a_url() {
    assert_eq!(encode_sqlite_path("/a b/100%20?x#y"), "/a b/100%2520%3Fx%23y");
}
