//! Keeps the texts in a note short.

/// The maximum length of a failure's cause or a pause's reason, in characters.
pub(in crate::job) const MAX_TEXT: usize = 200;

/// Shortens the text to `max_chars` by eliding the middle, because a chain of errors ends with the root cause.
pub(in crate::job) fn shorten(text: &str, max_chars: usize) -> String {
    let length = text.chars().count();
    if length <= max_chars {
        return text.to_owned();
    }

    let head_length = max_chars / 2;
    let tail_length = max_chars.saturating_sub(1) / 2;
    let head = text.chars().take(head_length);
    let tail = text.chars().skip(length - tail_length);
    head.chain(['…']).chain(tail).collect()
}
