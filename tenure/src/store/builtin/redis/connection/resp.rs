//! Finds the replies in the bytes from a server, which speaks RESP2 or RESP3.
//!
//! Each value begins with a line. Its first byte gives the type, and for strings and collections a length follows.

use std::io;

use redis::Value;

const LINE_END: &[u8] = b"\r\n";

/// The first value in `bytes` and its length; `None` if it is incomplete.
pub(super) fn parse(bytes: &[u8]) -> io::Result<Option<(Value, usize)>> {
    let Some(lengths) = measure(bytes) else { return Ok(None) };

    // The most frequent types are read here, because the parser of the `redis` crate takes several times as long for
    // them.
    let type_byte = bytes[0];
    let value = match (type_byte, number(&bytes[..lengths.first_line])) {
        // A string. A negative length means that the string is missing, which the last arm handles.
        (b'$', Some(length)) if length >= 0 => {
            let end_of_string = lengths.whole - LINE_END.len();
            Value::BulkString(bytes[lengths.first_line..end_of_string].to_vec())
        }
        (b':', Some(number)) => Value::Int(number),
        (b'+', _) if bytes.starts_with(b"+OK\r\n") => Value::Okay,
        _ => redis::parse_redis_value(&bytes[..lengths.whole])
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?,
    };
    Ok(Some((value, lengths.whole)))
}

/// How many bytes a value has, with the ends of its lines.
struct Lengths {
    first_line: usize,
    whole: usize,
}

/// The lengths of the first value in `bytes`; `None` if it is incomplete.
fn measure(bytes: &[u8]) -> Option<Lengths> {
    let (mut lengths, mut values_left) = measure_head(bytes)?;

    // With recursion, a deeply nested reply would overflow the stack, which aborts the process.
    while values_left > 0 {
        let (head, nested_values) = measure_head(&bytes[lengths.whole..])?;
        lengths.whole += head.whole;
        values_left = (values_left - 1).saturating_add(nested_values);
    }
    Some(lengths)
}

/// The lengths of the first value without the values in it, and the number of those.
fn measure_head(bytes: &[u8]) -> Option<(Lengths, usize)> {
    let newline_at = bytes.iter().position(|byte| *byte == b'\n')?;
    let first_line = newline_at + 1;
    // RESP2 sends the count -1 for a missing string or array.
    let count = number(&bytes[..first_line]).and_then(|count| usize::try_from(count).ok());

    let type_byte = bytes[0];
    let nested_values = match (type_byte, count) {
        // A string, an error, or a text with a format: the count is that of its bytes.
        (b'$' | b'!' | b'=', Some(count)) => {
            let whole = first_line + count + LINE_END.len();
            return if bytes.len() >= whole { Some((Lengths { first_line, whole }, 0)) } else { None };
        }
        // An array, a set, or a push.
        (b'*' | b'~' | b'>', Some(count)) => count,
        // A map has a key and a value for each entry.
        (b'%', Some(count)) => 2 * count,
        // Attributes are a map, and one more value follows them: the one that they describe.
        (b'|', count) => 2 * count.unwrap_or(0) + 1,
        // All other values, also a missing string or array, consist of their first line.
        _ => 0,
    };
    Some((Lengths { first_line, whole: first_line }, nested_values))
}

/// The number in a line such as `:42`.
fn number(line: &[u8]) -> Option<i64> {
    let digits = line.get(1..)?.strip_suffix(LINE_END)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_complete_at_their_last_byte() {
        for reply in [
            "+OK\r\n",
            ":-7\r\n",
            "$-1\r\n",
            "$0\r\n\r\n",
            "$3\r\na\r\n\r\n",
            "*0\r\n",
            "_\r\n",
            "#t\r\n",
            ",1.5\r\n",
            "-NOPERM no\r\n",
            "!5\r\nERR x\r\n",
            "=5\r\ntxt:a\r\n",
            "*2\r\n:1\r\n*1\r\n$1\r\na\r\n",
            "%1\r\n+a\r\n~1\r\n:1\r\n",
            ">3\r\n+message\r\n+a\r\n+b\r\n",
        ] {
            let bytes = reply.as_bytes();
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]).unwrap(), None, "{reply:?} until {end}");
            }
            let more = [bytes, b":1\r\n"].concat();
            let (value, length) = parse(&more).unwrap().expect(reply);
            assert_eq!((value, length), (redis::parse_redis_value(bytes).unwrap(), bytes.len()));
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let open_arrays = "*1\r\n".repeat(100_000);
        assert_eq!(parse(open_arrays.as_bytes()).unwrap(), None);
        assert!(parse(format!("{open_arrays}:1\r\n").as_bytes()).is_err());
    }
}
