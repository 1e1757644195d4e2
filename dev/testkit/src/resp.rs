//! As much of RESP, the protocol of Redis, as it takes to see where a value ends.

/// The length of the first complete value in `bytes`.
pub(crate) fn value_length(bytes: &[u8]) -> Option<usize> {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n")? + 2;
    let count = std::str::from_utf8(&bytes[1..line - 2]).ok().and_then(|text| text.parse::<i64>().ok()).unwrap_or(0);
    let mut length = line;
    match bytes[0] {
        b'$' | b'=' | b'!' if count >= 0 => length += count as usize + 2,
        kind @ (b'*' | b'>' | b'~' | b'%') => {
            let elements = if kind == b'%' { 2 * count } else { count };
            for _ in 0..elements {
                length += value_length(bytes.get(length..)?)?;
            }
        }
        _ => {}
    }
    (length <= bytes.len()).then_some(length)
}

/// Whether the server has sent this value of its own accord, and not as a reply.
pub(crate) fn is_push(value: &[u8]) -> bool {
    value.starts_with(b">")
}
