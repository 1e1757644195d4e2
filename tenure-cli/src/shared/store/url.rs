//! Splits and encodes store URLs.

/// The parts of `sqlite:PATH?OPTIONS`, which are still encoded.
#[derive(Clone, Copy)]
pub(super) struct SqliteUrl<'a> {
    pub(super) path: &'a str,
    pub(super) options: &'a str,
}

impl<'a> SqliteUrl<'a> {
    pub(super) fn split(url: &'a str) -> Option<Self> {
        let rest = url.strip_prefix("sqlite:")?;
        let (path, options) = rest.split_once('?').unwrap_or((rest, ""));
        Some(Self { path, options })
    }
}

pub(super) fn is_kubernetes(url: &str) -> bool {
    scheme(url).eq_ignore_ascii_case("kubernetes")
}

pub(super) fn scheme(url: &str) -> &str {
    url.split(':').next().unwrap_or_default()
}
