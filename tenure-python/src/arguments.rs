//! Converts Python's arguments, with errors that name them.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDelta, PyInt, PyString};

pub(crate) type Argument<'a, 'py> = &'a Bound<'py, PyAny>;

/// Converts `value` unless it's `None`.
pub(crate) fn optional<T>(
    convert: fn(&str, Argument<'_, '_>) -> PyResult<T>,
    name: &str,
    value: Argument<'_, '_>,
) -> PyResult<Option<T>> {
    if value.is_none() { Ok(None) } else { convert(name, value).map(Some) }
}

/// Takes seconds or a `timedelta`. Anything too long for a `Duration`, such as `math.inf`, becomes the longest one.
pub(crate) fn duration(name: &str, value: Argument<'_, '_>) -> PyResult<Duration> {
    let seconds = match value.extract::<f64>() {
        Ok(seconds) if !value.is_instance_of::<PyBool>() => seconds,
        _ if value.is_instance_of::<PyDelta>() => value.call_method0("total_seconds")?.extract()?,
        _ => return Err(wrong_type(name, "a number of seconds or a timedelta", value)),
    };
    if seconds.is_nan() || seconds < 0.0 {
        return Err(PyValueError::new_err(format!("{name} must be zero or more seconds, not {seconds}")));
    }
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

pub(crate) fn count(name: &str, value: Argument<'_, '_>) -> PyResult<u32> {
    // The two highest limits stand for other kinds of locks in the store.
    const MAX: u32 = u32::MAX - 2;
    if !value.is_instance_of::<PyInt>() || value.is_instance_of::<PyBool>() {
        return Err(wrong_type(name, "an int", value));
    }
    match value.extract() {
        Ok(count @ 1..=MAX) => Ok(count),
        _ => Err(PyValueError::new_err(format!("{name} must be between 1 and {MAX}, not {value}"))),
    }
}

pub(crate) fn text(name: &str, value: Argument<'_, '_>) -> PyResult<String> {
    let text = value.cast::<PyString>().map_err(|_| wrong_type(name, "a str", value))?;
    // Python's own error would carry the text, which may be a URL with a password.
    let text = text.to_str().map_err(|_| PyValueError::new_err(format!("{name} is not valid Unicode")))?;
    Ok(text.to_owned())
}

pub(crate) fn flag(name: &str, value: Argument<'_, '_>) -> PyResult<bool> {
    value.extract().map_err(|_| wrong_type(name, "True or False", value))
}

fn wrong_type(name: &str, expected: &str, value: Argument<'_, '_>) -> PyErr {
    match value.get_type().name() {
        Ok(actual) => PyTypeError::new_err(format!("{name} must be {expected}, not {actual}")),
        Err(error) => error,
    }
}
