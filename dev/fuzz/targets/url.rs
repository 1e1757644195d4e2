//! The URL of any store. Two characters come before it, which say where to plant a password and how to nest the URL.

#![no_main]

use std::path::Path;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tenure::internals::{Layout, has_secrets, needed_files, with_absolute_files, without_secrets};
use tenure::store::Lazy;

const PASSWORD: &str = "zq7planted9xv";

libfuzzer_sys::fuzz_target!(|text: &str| {
    // The fuzzer learns the password from comparisons, and would use it as the name of a host.
    if text.contains(PASSWORD) {
        return;
    }
    let mut characters = text.chars();
    let (Some(place), Some(nesting)) = (characters.next(), characters.next()) else { return };
    let Some(url) = plant(characters.as_str(), place) else { return };
    let url = nest(&url, nesting);

    needed_files(&url);
    with_absolute_files(&url, Path::new("/"));
    let redacted = without_secrets(&url);

    // A lazy store does not connect before its first operation. The command shows no URL that is invalid.
    let shown = match Lazy::new(&url) {
        Ok(store) => {
            assert!(has_secrets(&url) || !url.contains(PASSWORD), "the password in {url:?} is overlooked");
            format!("{redacted} {store:?} {:?}", Layout::of(&url))
        }
        Err(error) => format!("{error} {error:#} {error:?}"),
    };
    assert!(!shown.contains(PASSWORD), "{url:?} is shown as {shown:?}");
});

/// `l` plants the password in the login, `m` in a login whose `//` is missing, and `o` in an option. A punctuation mark
/// goes into the middle of the login's password, without the percent-encoding that it should have.
fn plant(url: &str, place: char) -> Option<String> {
    match place {
        'l' => with_login(url, PASSWORD),
        // For SQLite, the result would be the name of a file.
        'm' if !url.starts_with("sqlite:") => Some(with_login(url, PASSWORD)?.replacen("://", ":", 1)),
        'o' => {
            let (location, options) = url.split_once('?').unwrap_or((url, ""));
            location.contains(':').then(|| format!("{location}?password={PASSWORD}&{options}"))
        }
        mark if mark.is_ascii_punctuation() => with_login(url, &format!("{PASSWORD}{mark}{PASSWORD}")),
        _ => Some(url.to_owned()),
    }
}

fn with_login(url: &str, password: &str) -> Option<String> {
    let (scheme, rest) = url.split_once(':')?;
    Some(format!("{scheme}://user:{password}@{}", rest.strip_prefix("//")?))
}

fn nest(url: &str, nesting: char) -> String {
    let encoded = utf8_percent_encode(url, NON_ALPHANUMERIC);
    match nesting {
        'n' => format!("ring:?node={encoded}"),
        'p' => format!("postgres://db/shop?listen_url={encoded}"),
        _ => url.to_owned(),
    }
}
