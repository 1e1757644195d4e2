//! Passwords that may change while the program runs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::base::env::{call_program, unblock};
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::store::shared::url::{Options, short};

/// Where a store gets its password. The store asks for each new connection, so the password may change at any time.
///
/// ```
/// # async fn new_token() -> std::io::Result<String> { Ok(String::new()) }
/// use tenure::store::Password;
///
/// let mounted = Password::file("/run/secrets/locks");
/// let token = Password::provider(|| async { new_token().await });
/// ```
#[derive(Clone)]
pub struct Password(Source);

#[derive(Clone)]
enum Source {
    Text(Arc<str>),
    File(PathBuf),
    Provider(Arc<dyn Fn() -> BoxFuture<'static, Result<String>> + Send + Sync>),
}

/// The largest file, in bytes. A token has a few thousand.
const MAX_FILE: usize = 64 * 1024;

impl Password {
    /// A password that never changes.
    pub fn new(password: impl Into<String>) -> Self {
        Self(Source::Text(password.into().into()))
    }

    /// The text of a file, without the line break at its end. In a URL, this is the option `password_file`.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        // The process may change its folder.
        let path = path.into();
        Self(Source::File(std::path::absolute(&path).unwrap_or(path)))
    }

    /// The result of a function. If it fails, the store is [`Unavailable`](ErrorKind::Unavailable), and asks again for the next
    /// connection. The message includes the function's error, so keep secrets out of that.
    ///
    /// The function runs in a tokio runtime of tenure, on a thread of its own.
    pub fn provider<F, E>(provide: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        Self(Source::Provider(Arc::new(move || {
            let password = provide();
            Box::pin(async move {
                password.await.map_err(|error| {
                    let error = error.into();
                    Error::with_source(ErrorKind::Unavailable, format!("the password provider failed: {error}"), error)
                })
            })
        })))
    }

    /// The password that a URL gives: either `written` in it, or by the option `password_file`.
    pub(crate) fn of_url(written: Option<String>, options: &mut Options<'_>) -> Result<Option<Self>> {
        match (written, options.take("password_file")?) {
            (Some(text), Some(_)) if !text.is_empty() => {
                Err(invalid("the store's URL has both a password and password_file: remove one"))
            }
            (_, Some(path)) => Ok(Some(Self::file(path))),
            (written, None) => Ok(written.map(Self::new)),
        }
    }

    /// The password as it is now. The caller sets the time limit.
    pub(crate) async fn get(&self) -> Result<String> {
        match self.0.clone() {
            Source::Text(text) => Ok(text.to_string()),
            // The file may be a pipe, or on a network disk that hangs.
            Source::File(path) => unblock(move || read(&path)).await,
            Source::Provider(provide) => call_program(async move { provide().await }).await,
        }
    }
}

fn read(path: &Path) -> Result<String> {
    let failed = |kind, why: &str| {
        Error::new(kind, format!("password_file={}: {why}", short(&path.to_string_lossy()))).because(Cause::BadFile)
    };
    let bytes = super::read_file(path, MAX_FILE).map_err(|error| {
        failed(ErrorKind::Invalid, &format!("{error}. Name a file with the password that this user can read"))
    })?;
    let text = String::from_utf8(bytes).map_err(|_| failed(ErrorKind::Invalid, "expected text in UTF-8"))?;
    match text.trim_end_matches(['\r', '\n']) {
        // Somebody may be writing it just now.
        "" => Err(failed(ErrorKind::Unavailable, "the file is empty. Write the password into it")),
        password => Ok(password.to_owned()),
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}
