//! Encodes commands word by word, as either raw bytes or `redis` crate commands.

use std::io::Write;

use redis::{Cmd, RedisWrite};

/// A sink for commands. A *word* is a command's name or one of its arguments.
pub(crate) trait Words {
    /// Begins a command. Exactly `word_count` words must follow, or the server misreads all later commands.
    fn command(&mut self, word_count: usize);

    fn concatenated(&mut self, pieces: &[&[u8]]);

    #[inline]
    fn word(&mut self, word: impl AsRef<[u8]>) {
        self.concatenated(&[word.as_ref()]);
    }

    fn number(&mut self, number: impl itoa::Integer) {
        self.word(itoa::Buffer::new().format(number));
    }
}

/// In RESP, a command is an array of strings.
impl Words for Vec<u8> {
    fn command(&mut self, word_count: usize) {
        push_head(self, b'*', word_count);
    }

    #[inline]
    fn concatenated(&mut self, pieces: &[&[u8]]) {
        push_head(self, b'$', pieces.iter().map(|piece| piece.len()).sum());
        for piece in pieces {
            self.extend_from_slice(piece);
        }
        self.extend_from_slice(b"\r\n");
    }
}

#[inline]
fn push_head(bytes: &mut Vec<u8>, type_byte: u8, count: usize) {
    let digit = |number: usize| b'0' + (number % 10) as u8;
    // Most words are short, and copying a fixed number of bytes needs no call to `memcpy`.
    match count {
        0..10 => bytes.extend_from_slice(&[type_byte, digit(count), b'\r', b'\n']),
        10..100 => bytes.extend_from_slice(&[type_byte, digit(count / 10), digit(count), b'\r', b'\n']),
        _ => {
            bytes.push(type_byte);
            bytes.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
            bytes.extend_from_slice(b"\r\n");
        }
    }
}

impl Words for Vec<Cmd> {
    fn command(&mut self, word_count: usize) {
        const USUAL_BYTES_OF_WORD: usize = 32;
        self.push(Cmd::with_capacity(word_count, word_count * USUAL_BYTES_OF_WORD));
    }

    fn concatenated(&mut self, pieces: &[&[u8]]) {
        let mut word = self.last_mut().expect("a command has begun").writer_for_next_arg();
        for piece in pieces {
            // Writing to memory cannot fail.
            let _ = word.write_all(piece);
        }
    }
}
